//! Streams changes of keys. Each line carries the position from which the page can resume.

use std::sync::Arc;

use atoll_client::{Event, EventKind, ShardId};
use axum::extract::State;
use axum::response::{Json, Response};
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::ApiError;
use super::escape::{escape, preview};
use super::keys::Selection;
use super::{ConsoleUser, Live};

/// The page shows this many changes; of a larger batch the earlier ones are only counted.
const EVENTS_MAX: usize = 200;

#[derive(Deserialize)]
pub(super) struct WatchRequest {
    #[serde(flatten)]
    selection: Selection,
    position: Option<String>,
}

pub(super) async fn start(
    State(live): State<Arc<Live>>,
    caller: ConsoleUser,
    Json(WatchRequest { selection, position }): Json<WatchRequest>,
) -> Result<Response, ApiError> {
    let range = caller.range(&selection.keyspace, selection.keys()?)?;
    let mut builder = range.watch().with_progress();
    if let Some(position) = position {
        builder = builder.resume(position.parse()?);
    }
    let mut watch = builder.start().await?;
    live.view(|lines| async move {
        // Its client must live as long as the watch.
        let _caller = caller;
        let mut line = json!({ "events": [], "count": 0 });
        loop {
            line["position"] = watch.position().to_string().into();
            if lines.send(format!("{line}\n").into()).await.is_err() || !line["code"].is_null() {
                return;
            }
            let Some(next) = watch.next().await else { return };
            line = match next {
                Ok(batch) => batch_json(batch.shard, &batch.events),
                Err(failure) => ApiError::from(failure).to_json(),
            };
        }
    })
}

fn batch_json(shard: ShardId, events: &[Event]) -> Value {
    let newest = events[events.len().saturating_sub(EVENTS_MAX)..].iter().map(|event| {
        let (kind, value) = match &event.kind {
            EventKind::Put(record) => ("put", preview(&record.value)),
            EventKind::Delete => ("delete", String::new()),
        };
        let (revision, key) = (event.revision.to_string(), escape(&event.key));
        json!({ "shard": shard.0, "revision": revision, "kind": kind, "key": key, "value": value })
    });
    json!({ "events": newest.collect::<Vec<_>>(), "count": events.len() })
}
