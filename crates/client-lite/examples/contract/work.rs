//! Runners, with a handler that does what the body of its job says.

use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use atoll_client_lite::{
    Client, Code, Failure, HandlerError, Increment, NeverRetry, RetryLater, Runner, RunnerBuilder,
    RunningJob, Stream, Transaction,
};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::call::{Call, Outcome, With, keep, object, text};

#[derive(Clone)]
struct Script {
    log: Arc<Mutex<Value>>,
    is_released: watch::Sender<bool>,
}

/// Logs that a handler was told to stop, unless it has a body no more.
struct Waiting(Script, Option<String>);

/// Uses `Client`, `Stream` and `RunnerBuilder`.
pub(crate) async fn start(call: &Call) -> Outcome {
    let log = json!({
        "begun": [], "jobs": [], "joins": [], "traces": [], "told": [], "errors": [], "dead": [],
    });
    let script = Script { log: Arc::new(Mutex::new(log)), is_released: watch::Sender::new(false) };
    let (first, second, third) = (script.clone(), script.clone(), script.clone());
    let plain = move |job| handle(first.clone(), None, job);
    let in_transaction = move |txn, job| handle(second.clone(), Some(txn), job);
    let streams = || {
        let handles = call.get("0").as_array().into_iter().flatten();
        handles.map(|it| Stream::clone(&object(it)))
    };
    let builder: RunnerBuilder = match (call.kind(), call.name()) {
        ("Stream", "work") => call.this::<Stream>().work(plain),
        ("Stream", _) => call.this::<Stream>().work_in_transaction(in_transaction),
        (_, "work") => call.this::<Client>().work(streams(), plain),
        _ => call.this::<Client>().work_in_transaction(streams(), in_transaction),
    };
    let weights = serde_json::from_value::<Vec<f64>>(call.get("weights").clone()).ok();
    let builder = builder
        .with(call.number("concurrency"), |it, handlers| it.concurrency(handlers))
        .with(call.text("consumer"), |it, name| it.consumer(name.to_owned()))
        .with(weights, |it, weights| it.weights(weights))
        .with(call.number("tries"), |it, tries| it.tries(tries))
        .with(call.backoff(), |it, backoff| it.backoff(backoff))
        .with(call.text("on_dead"), |it, mode| {
            let (script, mode) = (script.clone(), mode.to_owned());
            it.on_dead(move |txn, job, error| ready(on_dead(&script, &mode, &txn, &job, &error)))
        })
        .with(call.seconds("hold"), |it, time| it.hold(time))
        .with(call.seconds("ttl"), |it, ttl| it.ttl(ttl))
        .when(call.is("by_key"), |it| it.by_key())
        .on_error(move |_, job| {
            third.note("errors", json!(job.map(|it| text(&it.message().body))))
        });
    Ok(keep("Runner", (builder.start().await?, script)))
}

pub(crate) async fn runner(call: &Call) -> Outcome {
    let this = call.this::<(Runner, Script)>();
    let (runner, script) = &*this;
    let grace = call.seconds("grace").unwrap_or(Duration::from_secs(30));
    match call.name() {
        "stop" => runner.stop(grace).await,
        "begin_stop" => runner.begin_stop(grace),
        "wait" => runner.wait().await,
        "release" => _ = script.is_released.send_replace(true),
        "log" => return Ok(script.log.lock().expect("no holder panics").clone()),
        _ => call.unknown(),
    }
    Ok(Value::Null)
}

fn on_dead(
    script: &Script,
    mode: &str,
    txn: &Transaction,
    job: &RunningJob,
    error: &str,
) -> Result<(), HandlerError> {
    script.note("dead", json!([text(&job.message().body), error]));
    txn.increment(job.stream().keyspace().name(), Increment::new("died", 1));
    if mode == "fail" { Err("hook".into()) } else { Ok(()) }
}

/// Also uses `Message`.
async fn handle(
    script: Script,
    txn: Option<Transaction>,
    job: RunningJob,
) -> Result<(), HandlerError> {
    let body = text(&job.message().body);
    script.note("begun", json!(body));
    script
        .note("jobs", json!([text(job.stream().name()), job.job_id().to_string(), job.failures()]));
    let joined = job.message().joined();
    script.note("joins", json!(joined.map(|it| json!({"jobs": it.jobs, "dead": it.dead}))));
    script.note("traces", json!(job.message().traceparent()));
    let keyspace = job.stream().keyspace().name();
    if let Some(txn) = &txn {
        txn.increment(keyspace, Increment::new("done", 1));
    }
    let (verb, rest) = body.split_once(' ').unwrap_or((&body, ""));
    let seconds = Duration::try_from_secs_f64(rest.parse().unwrap_or(0.0)).unwrap_or_default();
    let filler = || "x".repeat(rest.parse().unwrap_or(0));
    let error = NeverRetry::new("outer").caused_by("inner");
    match verb {
        "progress" => job.progress(rest.to_owned()).await?,
        "return" => job.set_result(rest.to_owned()),
        "text" => job.set_result(json!(filler()).to_string()),
        "put" => txn.ok_or("there is no transaction")?.put(keyspace, "value", filler()),
        _ => {}
    }
    match verb {
        "wait" | "progress" => {
            let mut waiting = Waiting(script.clone(), Some(body.clone()));
            script.is_released.subscribe().wait_for(|it| *it).await?;
            waiting.1 = None;
            Ok(())
        }
        // The wrapper has the text and the cause of `error`, but not its type.
        "fail" => Err(std::io::Error::other(error).into()),
        "never" => Err(error.into()),
        "code" => {
            let code = Code::ALL.iter().find(|it| it.name() == rest).ok_or("it is no code")?;
            Err(Failure::new(*code, "outer").into())
        }
        "after" => Err(RetryLater::after(seconds).into()),
        "at" => Err(RetryLater::at(UNIX_EPOCH + seconds).into()),
        _ => Ok(()),
    }
}

impl Script {
    fn note(&self, list: &str, item: Value) {
        let mut log = self.log.lock().expect("no holder panics");
        log[list].as_array_mut().expect("the log has this list").push(item);
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if let Some(body) = self.1.take() {
            self.0.note("told", json!(body));
        }
    }
}
