//! The calls that read and remove single messages, and purge streams.

use atoll_base::{Code, Failure};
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
use super::inbox::{header_block, subject_of};
use super::json::{NO_TIME, Unknown, format_time, required_time};
use super::stream_config::StreamConfig;

/// The body of `STREAM.MSG.GET` and of `DIRECT.GET`.
#[derive(Deserialize, Default, PartialEq)]
#[serde(default)]
pub(super) struct GetRequest {
    pub(super) seq: u64,
    pub(super) last_by_subj: String,
    pub(super) next_by_subj: String,
    pub(super) start_time: Option<String>,
    /// This field and the following ones are for batches, which only `DIRECT.GET` returns.
    pub(super) batch: u64,
    pub(super) max_bytes: u64,
    pub(super) multi_last: Vec<String>,
    pub(super) up_to_seq: u64,
    pub(super) up_to_time: Option<String>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct DeleteRequest {
    seq: u64,
    /// Without it the caller asks that the message's bytes leave the disks.
    no_erase: bool,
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
    let request = GetRequest::of(call)?;
    let is_batch = request.batch > 0 || request.max_bytes > 0 || !request.multi_last.is_empty();
    if is_batch || request.is_empty() || request.has_conflict() {
        return Err(ApiError::bad_request("bad request"));
    }
    let found = request.find(&stream).await?;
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

impl GetRequest {
    pub(super) fn of(call: &ApiCall<'_>) -> ApiResult<Self> {
        let mut request: Self = call.request()?;
        request.unknown.refuse().map_err(ApiError::bad_request)?;
        for time in [&mut request.start_time, &mut request.up_to_time] {
            time.take_if(|it| it == NO_TIME);
        }
        Ok(request)
    }

    pub(super) fn last_of(subject: &str) -> Self {
        Self { last_by_subj: subject.to_owned(), ..Self::default() }
    }

    /// Whether it names no message.
    pub(super) fn is_empty(&self) -> bool {
        self.seq == 0
            && self.start_time.is_none()
            && self.last_by_subj.is_empty()
            && self.next_by_subj.is_empty()
            && self.multi_last.is_empty()
    }

    /// Whether two of its fields exclude each other.
    pub(super) fn has_conflict(&self) -> bool {
        let (has_last, has_next) = (!self.last_by_subj.is_empty(), !self.next_by_subj.is_empty());
        let (has_time, has_many) = (self.start_time.is_some(), !self.multi_last.is_empty());
        (self.seq > 0 && has_time)
            || (has_last && (self.seq > 0 || has_time || has_next || has_many || self.batch > 0))
            || (has_next && has_many)
            || (self.up_to_seq > 0 && self.up_to_time.is_some())
    }

    /// The offset from which it reads.
    pub(super) async fn start(&self, stream: &Stream) -> ApiResult<u64> {
        match &self.start_time {
            Some(time) => Ok(stream.offset_since(required_time(time)?).await?),
            None => Ok(self.seq),
        }
    }

    /// The filter of a read from an offset on.
    pub(super) fn filter(&self) -> Option<Bytes> {
        Some(Bytes::from(self.next_by_subj.clone())).filter(|it| !it.is_empty())
    }

    /// Reads a single message.
    pub(super) async fn find(&self, stream: &Stream) -> ApiResult<Option<Message>> {
        if !self.last_by_subj.is_empty() {
            return Ok(stream.last_of(self.last_by_subj.clone().into()).await?);
        }
        let (from, filter) = (self.start(stream).await?, self.filter());
        if filter.is_some() || self.start_time.is_some() {
            return Ok(nth(stream, &filter, from, 0).await?);
        }
        let first = scan(stream, select(&None), from, 1).await?.fresh.pop();
        Ok(first.filter(|it| it.offset == from))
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

pub(super) fn select(filter: &Option<Bytes>) -> Select {
    Select::Filters(filter.iter().cloned().collect())
}

pub(super) async fn delete(call: &ApiCall<'_>, stream: Stream) -> ApiResult {
    let name = name_of(&stream);
    let DeleteRequest { seq, no_erase, mut unknown } = call.request()?;
    unknown.refuse().map_err(ApiError::bad_request)?;
    let described = stream.describe().await?;
    let config = StreamConfig::of(name, &described)?.config;
    first_broken(&[
        (config.sealed, JsCode::StreamSealed, SEALED),
        (config.deny_delete, JsCode::DeleteFailed, "message delete not permitted"),
        (seq >= described.next, JsCode::DeleteFailed, "stream store EOF"),
        (seq < described.first, JsCode::DeleteFailed, "no message found"),
    ])?;
    // The first request survives a crash before the response. The second one is for an erasure that
    // has begun between the two.
    let request_erasure = async || if no_erase { Ok(()) } else { erase_later(call, &stream).await };
    request_erasure().await?;
    if remove(&stream, &None, seq, seq + 1).await? == 0 {
        return Err(ApiError::new(JsCode::SequenceNotFound, format!("sequence {seq} not found")));
    }
    request_erasure().await?;
    Ok(json!({ "success": true }))
}

async fn erase_later(call: &ApiCall<'_>, stream: &Stream) -> Result<(), Failure> {
    let (ctx, name) = (call.login.access().ctx.clone(), stream.keyspace().name().to_owned());
    let added = tokio::task::spawn_blocking(move || ctx.erasures.add_keyspaces(&[&name])).await;
    added.map_err(std::io::Error::other).flatten().map_err(|error| {
        Failure::new(Code::Internal, format!("the erasure can't be recorded: {error}"))
    })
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
