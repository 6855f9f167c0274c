//! A call of the table, and the objects that earlier calls have returned.

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_client_lite::{Backoff, Bytes, Failure, Keys, QueuedJobId};
use serde_json::{Value, json};
use tokio::sync::Mutex;

pub(crate) type Outcome<T = Value> = Result<T, Failure>;

thread_local! {
    static OBJECTS: RefCell<Vec<Rc<dyn Any>>> = RefCell::default();
}

/// Its getters take the name of an option, or the position of an argument, such as `"0"`.
pub(crate) struct Call {
    json: Value,
    unread_options: RefCell<BTreeSet<String>>,
}

impl Call {
    pub(crate) fn new(json: Value) -> Self {
        let options = json["options"].as_object().expect("a call has options");
        Self { unread_options: RefCell::new(options.keys().cloned().collect()), json }
    }

    pub(crate) fn kind(&self) -> &str {
        self.json["on"]["type"].as_str().unwrap_or_default()
    }

    pub(crate) fn name(&self) -> &str {
        self.json["call"].as_str().unwrap_or_default()
    }

    pub(crate) fn this<T: Any>(&self) -> Rc<T> {
        object(&self.json["on"])
    }

    /// Returns the object for a method that consumes it.
    pub(crate) fn take<T: Any>(&self) -> T {
        let this = self.this();
        let _ = self.drop_this();
        Rc::into_inner(this).expect("no other call uses the object")
    }

    pub(crate) fn drop_this(&self) -> Outcome {
        OBJECTS.with_borrow_mut(|all| all[index(&self.json["on"])] = Rc::new(()));
        Ok(Value::Null)
    }

    pub(crate) fn arguments(&self) -> &[Value] {
        self.json["arguments"].as_array().expect("a call has arguments")
    }

    pub(crate) fn get(&self, name: &str) -> &Value {
        self.unread_options.borrow_mut().remove(name);
        name.parse().map_or(&self.json["options"][name], |at: usize| &self.json["arguments"][at])
    }

    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.get(name).as_str()
    }

    pub(crate) fn data(&self, name: &str) -> Bytes {
        self.text(name).unwrap_or_default().to_owned().into()
    }

    pub(crate) fn texts(&self, name: &str) -> Vec<String> {
        serde_json::from_value(self.get(name).clone()).unwrap_or_default()
    }

    pub(crate) fn pairs(&self, name: &str) -> impl Iterator<Item = (String, String)> {
        let pairs = self.get(name).as_object().into_iter().flatten();
        pairs.map(|(name, value)| (name.clone(), value.as_str().unwrap_or_default().to_owned()))
    }

    pub(crate) fn is(&self, name: &str) -> bool {
        self.get(name) == true
    }

    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        self.get(name).as_u64()
    }

    pub(crate) fn seconds(&self, name: &str) -> Option<Duration> {
        self.get(name).as_f64().map(Duration::from_secs_f64)
    }

    pub(crate) fn millis(&self, name: &str) -> Option<u64> {
        self.seconds(name).map(|it| it.as_millis() as u64)
    }

    pub(crate) fn time(&self, name: &str) -> Option<SystemTime> {
        self.seconds(name).map(|it| UNIX_EPOCH + it)
    }

    pub(crate) fn job(&self, name: &str) -> Outcome<QueuedJobId> {
        self.text(name).unwrap_or_default().parse()
    }

    pub(crate) fn backoff(&self) -> Option<Backoff> {
        let given = self.group("backoff")?;
        let default = Backoff::default();
        let first = given.seconds("first").unwrap_or(default.first);
        let max = given.seconds("max").unwrap_or(first.max(default.max));
        Some(Backoff { first, max, jitter: given.get("jitter").as_f64().unwrap_or(default.jitter) })
    }

    /// An option that consists of further options.
    pub(crate) fn group(&self, name: &str) -> Option<Self> {
        self.get(name).as_object().map(|options| Self::new(json!({"options": options})))
    }

    pub(crate) fn keys(&self) -> Keys {
        match (self.text("prefix"), self.text("start"), self.text("end")) {
            (Some(_), ..) => Keys::prefix(self.data("prefix")),
            (.., Some(_)) => Keys::between(self.data("start"), self.data("end")),
            (_, Some(_), _) => Keys::from(self.data("start")),
            _ => Keys::all(),
        }
    }

    /// Waits for the next item of a feed, up to the option `timeout`.
    pub(crate) async fn within<T>(&self, next: impl Future<Output = T>) -> Option<T> {
        tokio::time::timeout(self.seconds("timeout").unwrap_or(Duration::MAX), next).await.ok()
    }

    pub(crate) fn has_no_options(&self) -> bool {
        self.json["options"] == json!({})
    }

    pub(crate) fn check_options(&self) {
        let unread = self.unread_options.borrow();
        assert!(unread.is_empty(), "the runner has ignored the options {unread:?}");
    }

    pub(crate) fn unknown(&self) -> ! {
        panic!("the runner has no call {}.{}", self.kind(), self.name())
    }
}

/// Applies options to a builder.
pub(crate) trait With: Sized {
    fn with<T>(self, values: impl IntoIterator<Item = T>, set: impl Fn(Self, T) -> Self) -> Self {
        values.into_iter().fold(self, set)
    }

    fn when(self, is_given: bool, set: impl Fn(Self) -> Self) -> Self {
        if is_given { set(self) } else { self }
    }
}

impl<T> With for T {}

/// Stores an object, and returns its handle.
pub(crate) fn keep(kind: &str, value: impl Any) -> Value {
    OBJECTS.with_borrow_mut(|all| {
        all.push(Rc::new(value));
        json!({"handle": all.len() - 1, "type": kind})
    })
}

/// As [`keep`], for an object that its calls change.
pub(crate) fn feed(kind: &str, value: impl Any) -> Value {
    keep(kind, Mutex::new(value))
}

pub(crate) fn object<T: Any>(handle: &Value) -> Rc<T> {
    let found = OBJECTS.with_borrow(|all| Rc::clone(&all[index(handle)]));
    found.downcast().expect("the object has this type, and was not consumed")
}

pub(crate) fn forget_objects() -> Value {
    OBJECTS.take();
    json!([])
}

pub(crate) fn none<T>(outcome: Outcome<T>) -> Outcome {
    outcome.map(|_| Value::Null)
}

pub(crate) fn text(bytes: impl AsRef<[u8]>) -> String {
    String::from_utf8_lossy(bytes.as_ref()).into_owned()
}

pub(crate) fn pairs<T: AsRef<[u8]>>(pairs: &[(T, T)]) -> Value {
    pairs.iter().map(|(name, value)| json!([text(name), text(value)])).collect()
}

fn index(handle: &Value) -> usize {
    handle["handle"].as_u64().expect("the argument is a handle") as usize
}
