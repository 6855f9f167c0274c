//! Lets a node see the requests that its internal client sends for one call of a gateway.

use std::fmt::Debug;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::refusal::is_beyond_share;
use atoll_base::{Failure, ShardId};
use atoll_cluster::{RequestBody, ResponseBody};
pub use atoll_wire::v1::StageTimes;

/// The first and the longest pause of a stream that waits for memory.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The result of one attempt.
pub type Response = Result<ResponseBody, Failure>;

/// Gets the result of one attempt. It is dropped without a call if the attempt is cancelled.
pub type OnResponse = Box<dyn FnOnce(&Response) + Send>;

/// Sees each attempt that a task makes within [`observed`]. Watches are no attempts.
pub trait Observer: Send + Sync {
    /// An attempt begins.
    fn on_request(&self, shard: ShardId, body: &RequestBody) -> Option<OnResponse>;

    /// Returns the failure that replaces a response for which the node has no memory.
    fn refusal(&self, _shard: ShardId, _response: &ResponseBody) -> Option<Failure> {
        None
    }

    /// Whether the call may take so many more bytes of events or messages for its client.
    fn has_room(&self, _bytes: usize, _fetch: Fetch) -> bool {
        true
    }

    /// Counts bytes that wait for the call's client.
    fn hold(&self, _bytes: usize) -> HeldBytes {
        HeldBytes::default()
    }

    /// The call watches this shard.
    fn on_watch(&self, _shard: ShardId) {}

    /// An attempt has ended. It has no response if it was cancelled.
    fn on_end(&self, response: Option<&Response>, stages: StageTimes);

    /// Whether a client's call waits for only this request. It holds memory that all clients share,
    /// so the request is not retried when a rate quota refuses it.
    fn is_awaited(&self) -> bool {
        false
    }

    /// The user that the commands name. It owns their sessions and transactions.
    fn user_of_commands(&self) -> Option<Arc<str>> {
        None
    }

    /// The user against whose shares of a shard the paged reads, watches and waiting calls count.
    fn user_with_share(&self) -> Option<Arc<str>> {
        None
    }

    /// Counts a watch or a waiting call at a replica of this node.
    ///
    /// # Errors
    /// `Overloaded` if it would exceed the user's share.
    fn take_share(&self, _shard: ShardId, _body: &RequestBody) -> Result<HeldBytes, Failure> {
        Ok(HeldBytes::default())
    }

    /// Returns an observer that has the same user, but records nothing.
    fn user_only(&self) -> Option<Arc<dyn Observer>> {
        None
    }
}

/// How a stream gets its events or messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fetch {
    /// It reads them ahead of its client.
    Ahead,
    /// They are pushed into a queue that has a small limit of its own.
    Pushed,
}

/// Bytes of responses, or a part of a user's share, that a node counts until this is dropped.
#[derive(Debug, Default)]
pub struct HeldBytes {
    _guard: Option<AssertUnwindSafe<Box<dyn Debug + Send + Sync>>>,
}

/// The memory of one call of a gateway. Outside such a call it counts nothing and has no limit.
#[derive(Clone, Default)]
pub struct CallMemory(Option<Arc<dyn Observer>>);

impl HeldBytes {
    /// Wraps the guard that releases the bytes.
    pub fn new(guard: impl Debug + Send + Sync + 'static) -> Self {
        Self { _guard: Some(AssertUnwindSafe(Box::new(guard))) }
    }
}

impl CallMemory {
    /// Returns the memory of the call that the current task serves.
    #[must_use]
    pub fn current() -> Self {
        Self(current())
    }

    /// Counts against the keyspace of this shard from now on.
    #[must_use]
    pub fn watching(self, shard: ShardId) -> Self {
        self.0.as_ref().inspect(|it| it.on_watch(shard));
        self
    }

    /// Runs `work` as a part of the call.
    pub fn scope<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        observed(self.0.clone(), work)
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.0.is_some()
    }

    /// Returns [`Observer::has_room`].
    #[must_use]
    pub fn has_room(&self, bytes: usize, fetch: Fetch) -> bool {
        self.0.as_ref().is_none_or(|it| it.has_room(bytes, fetch))
    }

    /// Counts bytes, with or without room for them.
    #[must_use]
    pub fn hold(&self, bytes: usize) -> HeldBytes {
        self.0.as_ref().map(|it| it.hold(bytes)).unwrap_or_default()
    }

    /// Waits for room to read so many bytes ahead, and counts them. So only as many of the waiting
    /// streams read again as there is memory for. Cancel safe: yes.
    pub async fn reserve(&self, bytes: usize) -> HeldBytes {
        let mut pause = PAUSE_MIN;
        while !self.has_room(bytes, Fetch::Ahead) {
            tokio::time::sleep(pause).await;
            pause = PAUSE_MAX.min(2 * pause);
        }
        self.hold(bytes)
    }
}

impl Debug for CallMemory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CallMemory").finish_non_exhaustive()
    }
}

/// Wraps times, so that a link can deliver them in one batch with their response.
pub fn as_reply(it: &StageTimes) -> (u64, Response) {
    (it.id, Ok(ResponseBody::Stages([it.queue_us, it.disk_us, it.apply_us])))
}

tokio::task_local! {
    static OBSERVER: Option<Arc<dyn Observer>>;
}

/// Shows the attempts of `work` to `observer`.
pub fn observed<F: Future>(
    observer: Option<Arc<dyn Observer>>,
    work: F,
) -> impl Future<Output = F::Output> {
    OBSERVER.scope(observer, work)
}

/// Passes the observer of the current task on to `work`, which will run in another task.
pub fn inherited<F: Future>(work: F) -> impl Future<Output = F::Output> {
    observed(current(), work)
}

/// Passes only the user of the current task on to `work`, which may outlast the call. Its watches and
/// waiting calls then count against that user's shares.
pub fn for_same_user<F: Future>(work: F) -> impl Future<Output = F::Output> {
    observed(current().and_then(|it| it.user_only()), work)
}

/// Returns [`Observer::is_awaited`] of the current task's observer; false without one.
pub fn is_awaited() -> bool {
    OBSERVER.try_with(|it| it.as_ref().is_some_and(|it| it.is_awaited())).unwrap_or(false)
}

/// Returns [`Observer::user_of_commands`] of the current task's observer.
pub fn user_of_commands() -> Option<Arc<str>> {
    current()?.user_of_commands()
}

/// Returns [`Observer::user_with_share`] of the current task's observer.
pub fn user_with_share() -> Option<Arc<str>> {
    current()?.user_with_share()
}

/// Whether a watch that has not started yet ends with this failure. A gateway leaves it to its client
/// to wait for a share, because the retries of all users have one budget.
pub fn ends_new_watch(failure: &Failure) -> bool {
    is_beyond_share(failure) && user_with_share().is_some()
}

/// Returns [`Observer::take_share`] of the current task's observer.
///
/// # Errors
/// `Overloaded` if the request would exceed the user's share.
pub fn take_share(shard: ShardId, body: &RequestBody) -> Result<HeldBytes, Failure> {
    current().map_or_else(|| Ok(HeldBytes::default()), |it| it.take_share(shard, body))
}

fn current() -> Option<Arc<dyn Observer>> {
    OBSERVER.try_with(Clone::clone).ok().flatten()
}

/// An attempt that is reported when it ends or is dropped.
pub(crate) struct Attempt {
    shard: ShardId,
    observer: Option<Arc<dyn Observer>>,
    on_response: Option<OnResponse>,
}

impl Attempt {
    pub(crate) fn begin(shard: ShardId, body: &RequestBody) -> Self {
        let observer = current();
        let on_response = observer.as_ref().and_then(|it| it.on_request(shard, body));
        Self { shard, observer, on_response }
    }

    /// Keeps a share until the attempt ends.
    pub(crate) fn keep(&mut self, share: HeldBytes) {
        let on_response = self.on_response.take();
        self.on_response = Some(Box::new(move |response| {
            drop(share);
            if let Some(on_response) = on_response {
                on_response(response);
            }
        }));
    }

    pub(crate) fn end(mut self, mut response: Response, stages: StageTimes) -> Response {
        if let Some(on_response) = self.on_response.take() {
            on_response(&response);
        }
        if let Some(observer) = self.observer.take() {
            if let Ok(body) = &response
                && let Some(failure) = observer.refusal(self.shard, body)
            {
                response = Err(failure);
            }
            observer.on_end(Some(&response), stages);
        }
        response
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if let Some(observer) = &self.observer {
            observer.on_end(None, StageTimes::default());
        }
    }
}
