//! Lists keyspaces, streams and jobs.

use std::sync::Arc;

use atoll_client::{Action, Code, ConsumerInfo, StreamStatus};
use axum::extract::State;
use axum::response::Json;
use serde_json::{Value, json};

use super::error::ApiError;
use super::escape::escape;
use super::keys::{PAGE_ROWS, Selection};
use super::{ConsoleUser, Live};

/// Names the keyspaces in which the caller may read some key.
pub(super) async fn readable(caller: ConsoleUser) -> Result<Json<Value>, ApiError> {
    let (_, readable) = caller.readable().await?;
    Ok(Json(readable.into_iter().map(|(name, _)| name).collect()))
}

pub(super) async fn streams(
    caller: ConsoleUser,
    Json(selection): Json<Selection>,
) -> Result<Json<Value>, ApiError> {
    let keys = selection.keys()?;
    let keyspace = caller.open(&selection.keyspace, Action::Read, &keys)?;
    let mut names = keyspace.streams().await?;
    names.retain(|name| name >= keys.start() && keys.end().is_none_or(|end| name < end));
    let mut rows = Vec::new();
    for name in names.iter().take(PAGE_ROWS) {
        match keyspace.stream(name.clone()).counts().await {
            Ok((status, _)) => rows.push(stream_json(name, &status)),
            // Deleted since it was listed.
            Err(failure) if failure.code == Code::NotFound => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    Ok(Json(json!({ "rows": rows, "next": names.get(PAGE_ROWS).map(|name| escape(name)) })))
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

fn stream_json(name: &[u8], StreamStatus { info, messages, .. }: &StreamStatus) -> Value {
    let consumer = |consumer: &ConsumerInfo| {
        json!({
            "name": escape(&consumer.name),
            "workers": consumer.workers,
            "backlog": consumer.waiting + consumer.paused + consumer.spent,
            "held": consumer.held,
            "failures": consumer.failures,
        })
    };
    json!({
        "name": escape(name),
        "messages": messages,
        "bytes": info.bytes,
        "consumers": info.consumers.iter().map(consumer).collect::<Vec<_>>(),
    })
}
