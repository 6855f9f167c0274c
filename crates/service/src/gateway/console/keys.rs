//! Lists, reads and edits keys, and lists their versions.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_client::{Action, Code, Keys, Revision, rfc3339};
use axum::extract::State;
use axum::response::Json;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::error::ApiError;
use super::escape::{as_plain_text, escape, preview, unescape};
use super::{ConsoleUser, Live};

/// The largest value that can be edited.
pub(super) const VALUE_BYTES_MAX: usize = 1 << 20;
/// Rows in one page of a list.
pub(super) const PAGE_ROWS: usize = 100;
/// A page of keys ends early once its values add up to this.
const PAGE_BYTES: usize = 16 << 20;
/// A page asks for the concurrent values of so many keys at once.
const CONCURRENT_READS: usize = 8;
const CONCURRENT_READS_TIMEOUT: Duration = Duration::from_secs(10);

/// Selects a page of keys, locks or streams by name.
#[derive(Deserialize)]
pub(super) struct Selection {
    pub(super) keyspace: String,
    #[serde(default)]
    prefix: String,
    /// The `next` of the previous page.
    #[serde(default)]
    from: String,
}

#[derive(Deserialize)]
pub(super) struct GetRequest {
    keyspace: String,
    key: String,
}

#[derive(Deserialize)]
pub(super) struct EditRequest {
    keyspace: String,
    key: String,
    /// The revision that the user saw; 0 for a new key. Text, because it may exceed 53 bits.
    mod_revision: String,
    change: Change,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Change {
    Text(String),
    Escaped(String),
    Delete,
}

impl Selection {
    pub(super) fn keys(&self) -> Result<Keys, ApiError> {
        let prefix = Keys::prefix(unescape(&self.prefix)?);
        let start = unescape(&self.from)?.max(prefix.start().clone());
        Ok(match prefix.end() {
            Some(end) => Keys::between(start, end.clone()),
            None => Keys::from(start),
        })
    }
}

pub(super) async fn list(
    State(live): State<Arc<Live>>,
    caller: ConsoleUser,
    Json(selection): Json<Selection>,
) -> Result<Json<Value>, ApiError> {
    let range = caller.range(&selection.keyspace, selection.keys()?)?;
    let _permit = live.reads.acquire().await;
    let mut scan = range.scan().limit(PAGE_ROWS as u64 + 1);
    let (mut page, mut bytes, mut next) = (Vec::new(), 0, None);
    while let Some(kv) = scan.next().await? {
        if page.len() == PAGE_ROWS || bytes >= PAGE_BYTES {
            next = Some(escape(&kv.key));
            break;
        }
        bytes += kv.value.len();
        page.push(kv);
    }
    let (range, deadline) = (&range, Instant::now() + CONCURRENT_READS_TIMEOUT);
    let rows = stream::iter(page).map(|kv| async move {
        let value = match timeout_at(deadline, range.concurrent_values(&kv.key)).await {
            Ok(Ok(values)) if values.len() <= 1 => preview(&kv.value),
            Ok(Ok(values)) => {
                let previews: Vec<_> = values.iter().map(|it| preview(it)).collect();
                format!("{} concurrent values:\n{}", values.len(), previews.join("\n"))
            }
            _ => format!("{}\n(not checked for concurrent values)", preview(&kv.value)),
        };
        json!({
            "key": escape(&kv.key),
            "value": value,
            "bytes": kv.value.len(),
            "mod_revision": kv.mod_revision.to_string(),
        })
    });
    let rows: Vec<Value> = rows.buffered(CONCURRENT_READS).collect().await;
    Ok(Json(match next {
        Some(next) => json!({ "rows": rows, "next": next }),
        None => json!({ "rows": rows }),
    }))
}

/// Returns a key with its value, or `null`.
pub(super) async fn get(
    State(live): State<Arc<Live>>,
    caller: ConsoleUser,
    Json(request): Json<GetRequest>,
) -> Result<Json<Value>, ApiError> {
    let key = caller.key(&request.keyspace, unescape(&request.key)?, Action::Read)?;
    let _permit = live.reads.acquire().await;
    let (found, expires_at) = key.get().await?;
    let Some(kv) = found.kv else { return Ok(Json(Value::Null)) };
    let ttl = expires_at.map(|time| time.duration_since(SystemTime::now()).unwrap_or_default());
    let (form, value) = match as_plain_text(&kv.value) {
        _ if kv.value.len() > VALUE_BYTES_MAX => ("preview", preview(&kv.value)),
        Some(text) => ("text", text.to_owned()),
        None => ("escaped", escape(&kv.value)),
    };
    Ok(Json(json!({
        "value": value,
        "form": form,
        "bytes": kv.value.len(),
        "version": kv.version,
        "mod_revision": kv.mod_revision.to_string(),
        "lease": kv.lease.map(|lease| lease.0.to_string()),
        "ttl_ms": ttl.map(|ttl| ttl.as_millis() as u64),
    })))
}

/// Returns the newest versions of a key, and whether it has older ones.
pub(super) async fn history(
    State(live): State<Arc<Live>>,
    caller: ConsoleUser,
    Json(request): Json<GetRequest>,
) -> Result<Json<Value>, ApiError> {
    let key = caller.key(&request.keyspace, unescape(&request.key)?, Action::Read)?;
    let _permit = live.reads.acquire().await;
    let page = key.history(None).await?;
    let has_more = match page.last() {
        Some(last) => match key.history(Some(last.revision)).await {
            // The page has ended before a version whose value is lost.
            Err(failure) if failure.code == Code::Damaged => true,
            older => !older?.is_empty(),
        },
        None => false,
    };
    let rows = page.into_iter().map(|version| {
        json!({
            "time": version.time.map(rfc3339),
            "revision": version.revision.to_string(),
            "value": version.kv.map(|kv| preview(&kv.value)),
        })
    });
    Ok(Json(json!({ "rows": rows.collect::<Vec<_>>(), "has_more": has_more })))
}

/// Changes a key unless it has changed since the user saw it. The key keeps its lease.
pub(super) async fn edit(
    caller: ConsoleUser,
    Json(request): Json<EditRequest>,
) -> Result<Json<Value>, ApiError> {
    let key = caller.key(&request.keyspace, unescape(&request.key)?, Action::ReadWrite)?;
    let seen = request.mod_revision.parse().map(Revision).map_err(|error| {
        ApiError::new(Code::InvalidArgument, format!("mod_revision refused: {error}"))
    })?;
    let value = match request.change {
        Change::Text(text) => Some(within_limit(text.into())?),
        Change::Escaped(text) => Some(within_limit(unescape(&text)?)?),
        Change::Delete => None,
    };
    let response = key.replace(seen, value).await?;
    if !response.succeeded {
        let text = format!("edit refused: the key has changed since revision {seen}");
        return Err(ApiError::new(Code::PreconditionFailed, text));
    }
    Ok(Json(json!({ "revision": response.revision.to_string() })))
}

fn within_limit(value: Bytes) -> Result<Bytes, ApiError> {
    if value.len() > VALUE_BYTES_MAX {
        let text = format!("value of {} bytes refused, limit {VALUE_BYTES_MAX}", value.len());
        return Err(ApiError::new(Code::TooLarge, text));
    }
    Ok(value)
}
