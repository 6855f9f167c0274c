//! The outcomes of jobs, and joins.

use atoll_client_lite::{Bytes, Code, Failure, JobStatus, NamedJob, NewMessage, Stream};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::call::{Call, Outcome, With, feed, object};
use crate::streams::new_message;

/// The statuses of a name, as the other libraries iterate them.
struct Follower {
    stream: Stream,
    name: Bytes,
    last: Option<JobStatus>,
}

pub(crate) async fn stream(stream: &Stream, call: &Call) -> Outcome {
    let name = call.data("0");
    Ok(match call.name() {
        "job_status" => json!(stream.job_status(name).await?.as_ref().map(status)),
        "job_result" => parsed(&stream.job_result(name).await?),
        "follow_job" => feed("Follower", Follower { stream: stream.clone(), name, last: None }),
        _ => {
            let each = call.group("each").unwrap_or_else(|| Call::new(json!({"options": {}})));
            let job = |body: String| NewMessage { body: body.into(), ..new_message(&each, "0") };
            let jobs = call.texts("1").into_iter().map(job).collect();
            let last_name = call.text("name").map_or(name.clone(), |_| call.data("name"));
            let last = NamedJob::new(last_name, new_message(call, "3"))
                .with(call.seconds("keep"), |it, time| it.keep(time));
            stream.publish_join(name, jobs, &object(call.get("2")), last).await?.into()
        }
    })
}

pub(crate) async fn follow(call: &Call) -> Outcome {
    let this = call.this::<Mutex<Follower>>();
    let mut follower = this.lock().await;
    if call.name() == "next" {
        return Ok(json!(next(&mut follower).await?));
    }
    let mut statuses = Vec::new();
    while let Some(status) = next(&mut follower).await? {
        statuses.push(status);
    }
    Ok(statuses.into())
}

/// Uses `Stream` and `JobState`.
async fn next(follower: &mut Follower) -> Outcome<Option<Value>> {
    let name = follower.name.clone();
    let found = match &follower.last {
        None => follower.stream.job_status(name).await?,
        Some(last) if last.state.has_ended() => return Ok(None),
        Some(last) => follower.stream.next_job_status(name, last).await?,
    };
    let found = found.ok_or_else(|| Failure::new(Code::NotFound, "the name has no status"))?;
    Ok(Some(status(follower.last.insert(found))))
}

/// Also uses `JobState`.
fn status(it: &JobStatus) -> Value {
    json!({
        "state": it.state.name(), "progress": it.progress.as_deref().map(parsed),
        "result": parsed(&it.result), "error": it.error,
    })
}

fn parsed(stored: &[u8]) -> Value {
    serde_json::from_slice(stored).unwrap_or_default()
}
