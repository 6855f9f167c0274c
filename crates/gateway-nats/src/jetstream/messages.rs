//! The calls that read and remove single messages, and purge streams.

use atoll_base::Failure;
use atoll_client::pull::{PullOp, PullReply, Select, TAKEN_MAX};
use atoll_client::{Message, Stream};
use atoll_runtime::jetstream_code::{JsCode, SEALED};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;

use super::call::{ApiCall, name_of};
use super::consumer::scan;
use super::error::{ApiError, ApiResult, first_broken, unexpected_reply};
use super::inbox::{Inbox, header_block, subject_of};
use super::json::{Unknown, format_time};
use super::stream_config::StreamConfig;

#[derive(Deserialize, Default)]
#[serde(default)]
struct GetRequest {
    seq: u64,
    last_by_subj: String,
    next_by_subj: String,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct DeleteRequest {
    seq: u64,
    /// Without it the caller asks that the message's bytes are overwritten on disk. Here they go
    /// when the log and the data are compacted, in both cases.
    #[serde(rename = "no_erase")]
    _no_erase: bool,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct PurgeRequest {
    filter: String,
    /// The first message that stays.
    seq: u64,
    keep: u64,
    #[serde(flatten)]
    unknown: Unknown,
}

pub(super) async fn get(call: &ApiCall<'_>, stream: Stream) -> ApiResult {
    let name = name_of(&stream);
    let found = find(&stream, call.request()?).await?;
    let it = found.ok_or_else(|| ApiError::new(JsCode::MessageNotFound, "no message found"))?;
    let time = format_time(Some(it.appended_at));
    let mut message = json!({ "subject": subject_of(&it, name), "seq": it.offset, "time": time });
    for (field, bytes) in [("hdrs", &header_block(&it.headers, &[])[..]), ("data", &it.body)] {
        if !bytes.is_empty() {
            message[field] = BASE64_STANDARD.encode(bytes).into();
        }
    }
    Ok(json!({ "message": message }))
}

/// Responds with the message itself. `subject` is what follows the stream's name in the call.
pub(super) async fn get_directly(
    call: &ApiCall<'_>,
    stream: Stream,
    subject: &str,
    inbox: &Inbox,
) -> ApiResult<()> {
    let name = name_of(&stream);
    let request = match (subject.is_empty(), call.body.is_empty()) {
        (true, true) => return Err(ApiError::new(JsCode::BadDirectGet, "Empty Request")),
        (true, false) => call.request()?,
        (false, true) => GetRequest { last_by_subj: subject.to_owned(), ..GetRequest::default() },
        (false, false) => return Err(ApiError::new(JsCode::BadDirectGet, "Bad Request")),
    };
    let (described, found) = tokio::join!(stream.describe(), find(&stream, request));
    if !StreamConfig::of(name, &described?)?.config.allow_direct {
        return Err(ApiError::new(JsCode::DirectGetNotAllowed, "allow_direct is not set"));
    }
    let Some(it) = found? else {
        inbox.status("404 Message Not Found");
        return Ok(());
    };
    let headers = header_block(
        &it.headers,
        &[
            ("Nats-Stream", &name),
            ("Nats-Subject", &subject_of(&it, name)),
            ("Nats-Sequence", &it.offset),
            ("Nats-Time-Stamp", &format_time(Some(it.appended_at))),
        ],
    );
    inbox.respond(&headers, &it.body);
    Ok(())
}

async fn find(stream: &Stream, mut request: GetRequest) -> ApiResult<Option<Message>> {
    request.unknown.refuse().map_err(ApiError::bad_request)?;
    let GetRequest { seq, last_by_subj: last, next_by_subj: next, .. } = request;
    match (seq, last.is_empty(), next.is_empty()) {
        (0, false, true) => Ok(stream.last_of(last.into()).await?),
        (_, true, false) => Ok(nth(stream, &Some(next.into()), seq, 0).await?),
        (1.., true, true) => {
            let first = scan(stream, Select::Filters(Vec::new()), seq, 1).await?.fresh.pop();
            Ok(first.filter(|it| it.offset == seq))
        }
        _ => Err(ApiError::bad_request("bad request")),
    }
}

/// Returns the match that follows `skipped` others from offset `from` on.
async fn nth(
    stream: &Stream,
    filter: &Option<Bytes>,
    mut from: u64,
    mut skipped: u64,
) -> Result<Option<Message>, Failure> {
    loop {
        let limit = skipped.saturating_add(1).min(TAKEN_MAX as u64);
        let mut page = scan(stream, select(filter), from, limit).await?;
        if skipped < page.fresh.len() as u64 {
            return Ok(Some(page.fresh.swap_remove(skipped as usize)));
        }
        if page.resume >= page.seen.next || page.resume <= from {
            return Ok(None);
        }
        (from, skipped) = (page.resume, skipped - page.fresh.len() as u64);
    }
}

fn select(filter: &Option<Bytes>) -> Select {
    Select::Filters(filter.iter().cloned().collect())
}

pub(super) async fn delete(call: &ApiCall<'_>, stream: Stream) -> ApiResult {
    let name = name_of(&stream);
    let DeleteRequest { seq, mut unknown, .. } = call.request()?;
    unknown.refuse().map_err(ApiError::bad_request)?;
    let described = stream.describe().await?;
    let config = StreamConfig::of(name, &described)?.config;
    first_broken(&[
        (config.sealed, JsCode::StreamSealed, SEALED),
        (config.deny_delete, JsCode::DeleteFailed, "message delete not permitted"),
        (seq >= described.next, JsCode::DeleteFailed, "stream store EOF"),
        (seq < described.first, JsCode::DeleteFailed, "no message found"),
    ])?;
    match remove(&stream, &None, seq, seq + 1).await? {
        0 => Err(ApiError::new(JsCode::SequenceNotFound, format!("sequence {seq} not found"))),
        _ => Ok(json!({ "success": true })),
    }
}

pub(super) async fn purge(call: &ApiCall<'_>, stream: Stream) -> ApiResult {
    let name = name_of(&stream);
    let PurgeRequest { filter, seq, keep, mut unknown } = call.request()?;
    unknown.refuse().map_err(ApiError::bad_request)?;
    let described = stream.describe().await?;
    let config = StreamConfig::of(name, &described)?.config;
    first_broken(&[
        (seq > 0 && keep > 0, JsCode::BadRequest, "bad request"),
        (config.sealed, JsCode::StreamSealed, SEALED),
        (config.deny_purge, JsCode::PurgeFailed, "stream purge not permitted"),
    ])?;
    let filter = Some(Bytes::from(filter)).filter(|it| !it.is_empty());
    let (first, next) = (described.first, described.next);
    let before = if keep > 0 {
        let (mut count, mut from) = (0, first);
        while from < next {
            let page = scan(&stream, select(&filter), from, 0).await?;
            (count, from) = (count + page.more, page.counted_to.max(from + 1));
        }
        // If messages were removed meanwhile, the first one to keep may not be found.
        nth(&stream, &filter, first, count.saturating_sub(keep)).await?.map_or(0, |it| it.offset)
    } else if seq > 0 {
        seq.min(next)
    } else {
        next
    };
    Ok(json!({ "success": true, "purged": remove(&stream, &filter, first, before).await? }))
}

/// Removes the matches in a range of offsets, and returns their number.
async fn remove(
    stream: &Stream,
    filter: &Option<Bytes>,
    mut from: u64,
    before: u64,
) -> Result<u64, Failure> {
    let mut removed = 0;
    while from < before {
        let op = PullOp::Remove { from, before, filter: filter.clone() };
        let PullReply::Removed { count, resume } = stream.pull_command(op).await? else {
            return Err(unexpected_reply());
        };
        (removed, from) = (removed + count, resume.max(from + 1));
    }
    Ok(removed)
}
