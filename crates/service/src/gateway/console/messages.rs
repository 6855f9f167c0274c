//! Lists the messages of a stream, and redrives its dead letters.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::stream_home;
use atoll_client::pull::Select;
use atoll_client::{Action, Code, Message, Stream, rfc3339};
use axum::extract::State;
use axum::response::Json;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::error::ApiError;
use super::escape::{preview, unescape};
use super::keys::PAGE_ROWS;
use super::queue::count_dead_letters;
use super::{ConsoleUser, Live};

/// The headers of a message that a list shows.
const HEADERS_MAX: usize = 16;
/// Stands for the offset of the last page, which may take a search.
const LAST_PAGE: &str = "last";
/// How long that search may take.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
pub(super) struct Selection {
    keyspace: String,
    stream: String,
    /// An offset, or the `next` or `last` of another page.
    #[serde(default)]
    from: String,
}

impl Selection {
    fn open(&self, caller: &ConsoleUser, action: Action) -> Result<Stream, ApiError> {
        caller.stream(&self.keyspace, unescape(&self.stream)?, action)
    }
}

/// Returns a page of messages, oldest first. Reading them changes no consumer.
pub(super) async fn list(
    State(live): State<Arc<Live>>,
    caller: ConsoleUser,
    Json(selection): Json<Selection>,
) -> Result<Json<Value>, ApiError> {
    let stream = selection.open(&caller, Action::Read)?;
    let _permit = live.reads.acquire().await;
    let read = stream.read().skip_removed();
    let mut reader = match selection.from.parse::<u64>() {
        Ok(offset) => read.from(offset).start(),
        Err(_) if selection.from.is_empty() => read.start(),
        Err(_) if selection.from == LAST_PAGE => read.from(last_page(&stream).await?).start(),
        Err(_) => read.resume(selection.from.parse()?).start(),
    };
    let mut rows = Vec::new();
    while let Some(page) = reader.next_page().await {
        let page = match page {
            Ok((page, _)) => page,
            // The stream of dead letters exists only from the first one on.
            Err(failure) if failure.code == Code::NotFound => {
                let home = stream_home(stream.name());
                caller.stream(&selection.keyspace, home, Action::Read)?.counts().await?;
                break;
            }
            Err(failure) => return Err(failure.into()),
        };
        let partition = reader.partition();
        for message in &page.messages {
            if rows.len() < PAGE_ROWS {
                rows.push(message_json(message, partition));
                continue;
            }
            let next = reader.position().map(|it| it.with_next(partition, message.offset));
            let next = next.map(|it| it.to_string());
            let last = partition.is_none().then_some(LAST_PAGE);
            return Ok(Json(json!({ "rows": rows, "next": next, "last": last })));
        }
    }
    let dead = count_dead_letters(&stream).await?;
    Ok(Json(json!({ "rows": rows, "dead": dead })))
}

/// Finds the first offset from which all messages fit into a page. Offsets may have gaps of any size.
async fn last_page(stream: &Stream) -> Result<u64, ApiError> {
    let (status, _) = stream.counts().await?;
    let rows = PAGE_ROWS as u64;
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    // Without gaps these bounds are equal.
    let mut low = status.info.first + status.messages.saturating_sub(rows);
    let mut high = status.info.next.saturating_sub(rows);
    while low < high {
        let middle = low.midpoint(high);
        let mut from = middle;
        let mut count = 0;
        while count <= rows
            && from < status.info.next
            && let Some(scanned) =
                stream.scan(Select::Filters(Vec::new()), from, 0, None, deadline).await?
        {
            count += scanned.more;
            from = scanned.counted_to.max(from + 1);
        }
        match count > rows {
            true => low = middle + 1,
            false => high = middle,
        }
    }
    Ok(low)
}

/// Moves all dead letters back to their stream.
pub(super) async fn redrive(
    caller: ConsoleUser,
    Json(selection): Json<Selection>,
) -> Result<Json<Value>, ApiError> {
    let moved = selection.open(&caller, Action::ReadWrite)?.redrive(None).await?;
    Ok(Json(json!({ "moved": moved })))
}

fn message_json(message: &Message, partition: Option<u32>) -> Value {
    let headers = message.headers.iter().take(HEADERS_MAX);
    let headers = headers.map(|(name, value)| format!("{}: {}", preview(name), preview(value)));
    let time = std::time::UNIX_EPOCH + Duration::from_millis(message.appended_at.0);
    json!({
        "offset": message.offset.to_string(),
        "partition": partition,
        "time": rfc3339(time),
        "subject": preview(&message.subject),
        "key": preview(&message.key),
        "headers": headers.collect::<Value>(),
        "header_count": message.headers.len(),
        "body": preview(&message.body),
        "bytes": message.body.len(),
    })
}
