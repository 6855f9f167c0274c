//! Makes the calls of the libraries' contract. `scenarios/README.md` defines the protocol.
//!
//! The check of coverage reads these files. A method counts as called if a function calls it by
//! name, and names its type in its code or its comment.

mod call;
mod keys;
mod locks;
mod outcomes;
mod streams;
mod work;

use atoll_client_lite::{
    Cancellation, Client, Copies, Delivery, KeyspaceSpec, Options, Protocol, Publication, Received,
    Secret, Stream, SubjectMessage, Subscription, Transaction,
};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::sync::{Mutex, mpsc};
use tokio::task::{LocalSet, spawn_local};

use crate::call::{Call, Outcome, With, feed, keep, none, object, pairs, text};

/// There is one thread, so that a loop which does not yield stops the renewals.
#[tokio::main(flavor = "current_thread")]
async fn main() {
    let (sender, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        std::io::stdin().lines().map_while(Result::ok).try_for_each(|it| sender.blocking_send(it))
    });
    let serve = async {
        while let Some(line) = lines.recv().await {
            spawn_local(answer(serde_json::from_str(&line).expect("the driver sends JSON")));
        }
    };
    LocalSet::new().run_until(serve).await;
}

async fn answer(request: Value) {
    let calls = request["calls"].as_array().cloned().unwrap_or_default();
    let results = spawn_local(join_all(calls.into_iter().map(|it| perform(it, None)))).await;
    let mut response = match results.map(|it| it.into_iter().collect::<Outcome<Vec<_>>>()) {
        Ok(Ok(values)) => json!({"values": values}),
        Ok(Err(it)) => {
            let happened = format!("{:?}", it.happened).to_lowercase();
            json!({"code": it.code.name(), "happened": happened, "message": it.message})
        }
        Err(panic) => json!({"code": "crash", "message": panic.to_string()}),
    };
    response["id"] = request["id"].clone();
    println!("{response}");
}

async fn perform(json: Value, txn: Option<&Transaction>) -> Outcome {
    let call = &Call::new(json);
    let value = match call.kind() {
        "atoll" if call.name() == "reset" => call::forget_objects(),
        "atoll" => Box::pin(connect(call)).await?,
        "Client" | "Stream" if call.name().starts_with("work") => {
            Box::pin(work::start(call)).await?
        }
        "Runner" => Box::pin(work::runner(call)).await?,
        "Client" => Box::pin(client(&call.this(), call)).await?,
        "Subscription" => Box::pin(subscription(call)).await?,
        "Transaction" => Box::pin(step(txn.expect("a step is in a transaction"), call)).await?,
        "Publication" | "Cancellation" => step_result(call),
        "Keyspace" => Box::pin(keys::keyspace(&call.this(), call)).await?,
        "Scan" => Box::pin(keys::scan(call.take(), call)).await?,
        "Watch" => Box::pin(keys::watch(call)).await?,
        "Snapshot" => Box::pin(keys::snapshot(call)).await?,
        "Cache" => Box::pin(keys::cache(&call.this(), call)).await?,
        "Stream" => Box::pin(streams::stream(&call.this(), call)).await?,
        "Follower" => Box::pin(outcomes::follow(call)).await?,
        "Reader" | "Worker" | "Delivery" => Box::pin(streams::receive(call)).await?,
        _ => Box::pin(locks::handle(call)).await?,
    };
    call.check_options();
    Ok(value)
}

/// Uses `ClientBuilder`.
async fn connect(call: &Call) -> Outcome {
    let endpoints = [call.text("endpoints").unwrap_or_default()];
    let Some(timeout) = call.seconds("timeout") else {
        return Ok(keep("Client", Client::connect(endpoints).await?));
    };
    let options = Options { timeout, ..Options::default() };
    let login = call.text("user").zip(call.text("password").map(Secret::new));
    let builder = Client::builder().with(login, |it, (user, password)| it.login(user, password));
    Ok(keep("Client", builder.addresses(endpoints).options(options).connect().await?))
}

/// Also uses `Keyspace` and `CacheBuilder`.
async fn client(db: &Client, call: &Call) -> Outcome {
    let name = call.text("0").unwrap_or_default();
    let second = call.text("1").unwrap_or_default();
    Ok(match call.name() {
        "close" => {
            db.close().await;
            Value::Null
        }
        "keyspace" => {
            let keyspace = db.keyspace(name).with(call.text("copies"), |it, copies| match copies {
                "auto" => it.copies(Copies::Auto),
                "one" => it.copies(Copies::One),
                "quorum" => it.copies(Copies::Quorum),
                "all" => it.copies(Copies::All),
                _ => it.local_copies(),
            });
            keep("Keyspace", keyspace)
        }
        "create_keyspace" => {
            let mut spec = KeyspaceSpec::new(name);
            let protocol = Protocol::ALL.iter().find(|it| Some(it.name()) == call.text("protocol"));
            spec.protocol = protocol.copied().unwrap_or(spec.protocol);
            spec.replicas = call.number("replicas").map(|it| it as u32);
            spec.shards = call.number("shards").map(|it| it as u32);
            spec.split_keys = call.texts("split").into_iter().map(Into::into).collect();
            match call.text("settings_of") {
                Some(model) => none(db.create_replacement(&spec, model).await)?,
                None => none(db.create_keyspace(&spec).await)?,
            };
            keep("Keyspace", db.keyspace(name))
        }
        "drop_keyspace" => none(db.drop_keyspace(name).await)?,
        "rename_keyspace" if call.is("replace") => none(db.replace_keyspace(name, second).await)?,
        "rename_keyspace" => none(db.rename_keyspace(name, second).await)?,
        "keyspaces" => {
            db.usable_keyspaces().await?.into_iter().map(|it| it.keyspace.name).collect()
        }
        "snapshot" => match call.time("as_of") {
            Some(time) => keep("Snapshot", db.snapshot_as_of([name], time).await?),
            None => keep("Snapshot", db.snapshot([name]).await?),
        },
        "resume_snapshot" => {
            keep("Snapshot", db.resume_snapshot(object::<Vec<_>>(call.get("0")).to_vec()).await?)
        }
        "cache" => {
            let cache = db.cached(name).prefix(call.data("prefix"));
            let cache = cache.with(call.seconds("max_age"), |it, age| it.max_age(age));
            let cache = cache.with(call.number("memory"), |it, bytes| it.memory(bytes as usize));
            keep("Cache", cache.start().await?)
        }
        "transaction" => {
            let attempt = |txn| async move {
                let mut results = Vec::new();
                for step in call.arguments() {
                    results.push(Box::pin(perform(step.clone(), Some(&txn))).await?);
                }
                Ok(Value::from(results))
            };
            db.transaction(attempt).await?
        }
        _ => subjects(db, name, call).await?,
    })
}

/// Uses `PublishBuilder`, `RequestBuilder` and `SubscribeBuilder`.
async fn subjects(db: &Client, subject: &str, call: &Call) -> Outcome {
    let headers = call.pairs("headers");
    match call.name() {
        "publish" => {
            let publish = db.publish(subject, call.data("1"));
            let publish = publish.with(call.text("reply"), |it, reply| it.reply(reply));
            none(publish.with(headers, |it, (name, value)| it.header(name, value)).await)
        }
        "request" => {
            let request = db.request(subject, call.data("1"));
            let request = request.with(call.seconds("timeout"), |it, time| it.timeout(time));
            request.with(headers, |it, (name, value)| it.header(name, value)).await.map(message)
        }
        "subscribe" => {
            let builder = db.subscribe(subject).with(call.text("queue"), |it, name| it.queue(name));
            Ok(feed("Subscription", (builder.start().await?, 0_u64)))
        }
        "flush" => none(db.flush().await),
        _ => call.unknown(),
    }
}

async fn subscription(call: &Call) -> Outcome {
    if call.name() == "close" {
        return call.drop_this();
    }
    let this = call.this::<Mutex<(Subscription, u64)>>();
    let (subscription, gaps) = &mut *this.lock().await;
    if call.name() == "gaps" {
        return Ok(json!(gaps));
    }
    loop {
        match call.within(subscription.next()).await.transpose()? {
            Some(Received::Message(it)) => return Ok(message(it)),
            Some(Received::Lost(_)) => *gaps += 1,
            None => return Ok(Value::Null),
        }
    }
}

fn message(it: SubjectMessage) -> Value {
    let headers = pairs(&it.headers);
    json!({"subject": it.subject, "body": text(it.payload), "reply": it.reply, "headers": headers})
}

/// Also uses `TransactionScan`.
async fn step(txn: &Transaction, call: &Call) -> Outcome {
    let keyspace = call.text("0").unwrap_or_default();
    let delivery = || object::<Delivery>(call.get("0"));
    match call.name() {
        "get" => return Ok(json!(txn.get(keyspace, call.data("1")).await?.map(text))),
        "scan" => {
            let scan = txn.scan(keyspace, call.keys());
            let scan = scan.with(call.number("limit"), |it, keys| it.limit(keys));
            let scan = scan.when(call.is("reverse"), |it| it.descending());
            let scan = scan.when(call.is("keys_only"), |it| it.keys_only());
            return Ok(pairs(&scan.collect().await?));
        }
        "put" if call.has_no_options() => txn.put(keyspace, call.data("1"), call.data("2")),
        "put" => {
            let put = keys::put(call, "1", "2");
            match (call.seconds("ttl"), call.time("until"), put.lease) {
                (Some(ttl), ..) => txn.put_op_with_ttl(keyspace, put, ttl),
                (_, Some(time), _) => txn.put_op_until(keyspace, put, time),
                (.., Some(lease)) => txn.put_with_lease(keyspace, put.key, put.value, lease),
                _ => txn.put_with(keyspace, put),
            }
        }
        "increment" => txn.increment(keyspace, keys::increment(call, "1", "2")),
        "delete" => txn.delete(keyspace, call.data("1")),
        "delete_range" => txn.delete_range(keyspace, call.keys()),
        "guarded_by" => txn.guarded_by(locks::guard(call)),
        "ack" => txn.ack(&delivery()),
        "nak" => match call.text("reason") {
            Some(reason) => txn.nak_with_reason(&delivery(), call.seconds("delay"), reason),
            None => txn.nak(&delivery(), call.seconds("delay")),
        },
        "reject" => txn.reject(&delivery(), call.text("1").unwrap_or_default()),
        "postpone" => match call.time("at") {
            Some(time) => txn.postpone_until(&delivery(), time),
            None => txn.postpone(&delivery(), call.seconds("delay").unwrap_or_default()),
        },
        _ => return stream_step(txn, &object(call.get("0")), call),
    }
    Ok(Value::Null)
}

/// Also uses `Keyspace`.
fn stream_step(txn: &Transaction, stream: &Stream, call: &Call) -> Outcome {
    let keyspace = stream.keyspace().name();
    let name = stream.name().clone();
    let message = streams::new_message(call, "1");
    Ok(match (call.name(), call.time("at")) {
        ("publish", _) if call.text("name").is_some() => keep(
            "Publication",
            txn.publish_named_job(keyspace, name, streams::named_job(call, "1")),
        ),
        ("cancel_named_job", _) => {
            keep("Cancellation", txn.cancel_named_job(keyspace, name, call.data("1")))
        }
        ("publish", Some(at)) => keep("Publication", txn.publish_at(keyspace, name, message, at)),
        ("publish", None) => keep("Publication", txn.publish_with_result(keyspace, name, message)),
        ("cancel_job", _) => keep("Cancellation", txn.cancel_job(keyspace, name, call.job("1")?)),
        _ => call.unknown(),
    })
}

fn step_result(call: &Call) -> Value {
    match call.name() {
        "is_cancelled" => json!(call.this::<Cancellation>().is_cancelled()),
        "job_id" => json!(call.this::<Publication>().job_id().map(|it| it.to_string())),
        field => json!(call.this::<Publication>().appended().map(streams::appended))[field].take(),
    }
}
