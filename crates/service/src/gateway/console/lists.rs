//! Lists keyspaces, streams and jobs.

use std::sync::Arc;

use atoll_api::KeyRange;
use atoll_client::json::{consumer_control_json, schedule_json};
use atoll_client::{Code, ConsumerInfo, Keys, ScheduleStatus, StreamControls, StreamStatus};
use axum::extract::State;
use axum::response::Json;
use serde_json::{Value, json};

use super::error::ApiError;
use super::escape::escape;
use super::keys::{PAGE_ROWS, Selection};
use super::queue::count_dead_letters;
use super::{ConsoleUser, Live};

/// The schedules of a stream that the list shows.
const SCHEDULES_MAX: usize = 20;

/// Names the keyspaces in which the caller may read some key, each with the first prefix that it
/// may list, or else an empty one.
pub(super) async fn readable(caller: ConsoleUser) -> Result<Json<Value>, ApiError> {
    let readable = caller.readable().await?;
    let with_prefix = |(name, ranges): (String, Vec<KeyRange>)| {
        let is_prefix = |it: &&KeyRange| Keys::prefix(it.start.clone()).end() == it.end.as_ref();
        (name, ranges.iter().find(is_prefix).map(|it| escape(&it.start)).unwrap_or_default())
    };
    Ok(Json(readable.into_iter().map(with_prefix).collect()))
}

pub(super) async fn streams(
    caller: ConsoleUser,
    Json(selection): Json<Selection>,
) -> Result<Json<Value>, ApiError> {
    let range = caller.range(&selection.keyspace, selection.keys()?)?;
    let streams = range.streams(PAGE_ROWS + 1).await?;
    let mut rows = Vec::new();
    for stream in streams.iter().take(PAGE_ROWS) {
        match tokio::try_join!(stream.counts(), stream.controls(), count_dead_letters(stream)) {
            Ok(((status, _), controls, dead)) => {
                let mut row = stream_json(stream.name(), &status, &controls);
                row["dead"] = json!(dead);
                rows.push(row);
            }
            // Deleted since it was listed.
            Err(failure) if failure.code == Code::NotFound => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    let next = streams.get(PAGE_ROWS).map(|stream| escape(stream.name()));
    Ok(Json(json!({ "rows": rows, "next": next })))
}

/// Lists jobs, newest first.
pub(super) async fn jobs(
    State(live): State<Arc<Live>>,
    caller: ConsoleUser,
) -> Result<Json<Value>, ApiError> {
    let _permit = live.reads.acquire().await;
    let jobs = caller.jobs()?.list().await?;
    let rows: Vec<_> =
        jobs.iter().rev().map(|(id, job)| atoll_client::json::job_json(*id, job)).collect();
    Ok(Json(json!({ "rows": rows })))
}

fn stream_json(
    name: &[u8],
    StreamStatus { info, messages, .. }: &StreamStatus,
    controls: &StreamControls,
) -> Value {
    let schedule = |status: &ScheduleStatus| {
        let mut object = schedule_json(status);
        object["paused"] = status.is_paused.into();
        object["name"] = escape(&status.name).into();
        object
    };
    let consumer = |consumer: &ConsumerInfo| {
        let control = controls.consumers.iter().find(|it| it.name == consumer.name);
        json!({
            "name": escape(&consumer.name),
            "workers": consumer.workers,
            "backlog": consumer.waiting + consumer.paused + consumer.spent,
            "held": consumer.held,
            "failures": consumer.failures,
            "control": control.map(consumer_control_json),
        })
    };
    json!({
        "name": escape(name),
        "messages": messages,
        "bytes": info.bytes,
        "consumers": info.consumers.iter().map(consumer).collect::<Vec<_>>(),
        "schedules": controls.schedules.iter().take(SCHEDULES_MAX).map(schedule).collect::<Vec<_>>(),
        "schedule_count": controls.schedule_count,
    })
}
