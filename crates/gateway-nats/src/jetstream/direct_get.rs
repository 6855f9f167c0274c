//! `DIRECT.GET`, which responds with the messages themselves: one, a batch from an offset on, or the
//! last one of each of several subjects (NATS ADR-31).

use std::fmt::Display;
use std::time::{Duration, Instant};

use atoll_base::Code;
use atoll_client::pull::{LAST_OF_EACH_MAX, Scanned};
use atoll_client::{Message, Stream};
use atoll_runtime::jetstream_code::JsCode;
use bytes::Bytes;

use super::call::{ApiCall, name_of};
use super::consumer::{count_after, scan};
use super::error::{ApiError, ApiResult, first_broken};
use super::inbox::{Inbox, header_block, subject_of};
use super::json::{format_time, required_time};
use super::messages::{GetRequest, select};
use super::stream_config::StreamConfig;

/// A batch ends after so many bytes, unless the request has a lower limit.
const BATCH_BYTES_MAX: u64 = 64 << 20;
/// A batch that has sent a message ends after this time, since the other calls of its connection wait.
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a batch checks whether its client has read enough for another page.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const NOT_FOUND: &str = "404 Message Not Found";

/// A batch that is being sent.
struct Batch<'a> {
    stream: &'a Stream,
    inbox: &'a Inbox,
    began_at: Instant,
    messages_left: u64,
    bytes_left: u64,
    /// The offset of the last message that was sent; 0 before the first.
    last: u64,
    /// The matches that were not sent.
    pending: u64,
}

/// Serves the call. `subject` is what follows the stream's name in it.
pub(super) async fn respond(
    call: &ApiCall<'_>,
    stream: Stream,
    subject: &str,
    inbox: &Inbox,
) -> ApiResult<()> {
    let request = match parse(call, subject) {
        Ok(request) => request,
        Err(error) => return check_allowed(&stream).await.and(Err(error)),
    };
    if request.batch == 0 && request.multi_last.is_empty() {
        let (allowed, found) = tokio::join!(check_allowed(&stream), request.find(&stream));
        match allowed.and(found)? {
            Some(message) => send(&stream, inbox, &message, &[]),
            None => inbox.status(NOT_FOUND),
        }
        return Ok(());
    }
    check_allowed(&stream).await?;
    let batch = Batch::new(&stream, inbox, &request);
    if request.multi_last.is_empty() {
        return batch.send_next(&request).await;
    }
    batch.send_last_of_each(&request).await
}

fn parse(call: &ApiCall<'_>, subject: &str) -> ApiResult<GetRequest> {
    let request = match subject {
        "" => GetRequest::of(call)?,
        _ => GetRequest::last_of(subject),
    };
    let has_both = !subject.is_empty() && !call.body.is_empty();
    first_broken(&[
        (request.is_empty(), JsCode::BadDirectGet, "Empty Request"),
        (has_both || request.has_conflict(), JsCode::BadDirectGet, "Bad Request"),
    ])?;
    Ok(request)
}

async fn check_allowed(stream: &Stream) -> ApiResult<()> {
    match StreamConfig::of(name_of(stream), &stream.describe().await?)?.config.allow_direct {
        true => Ok(()),
        false => Err(ApiError::new(JsCode::DirectGetNotAllowed, "allow_direct is not set")),
    }
}

fn send(stream: &Stream, inbox: &Inbox, message: &Message, more: &[(&str, &dyn Display)]) {
    let name = name_of(stream);
    let added: [(&str, &dyn Display); 4] = [
        ("Nats-Stream", &name),
        ("Nats-Subject", &subject_of(message, name)),
        ("Nats-Sequence", &message.offset),
        ("Nats-Time-Stamp", &format_time(Some(message.appended_at))),
    ];
    inbox.respond(&header_block(&message.headers, &[&added[..], more].concat()), &message.body);
}

impl<'a> Batch<'a> {
    fn new(stream: &'a Stream, inbox: &'a Inbox, request: &GetRequest) -> Self {
        let or_unlimited = |limit| if limit == 0 { u64::MAX } else { limit };
        let messages_left = or_unlimited(request.batch);
        let bytes_left = or_unlimited(request.max_bytes).min(BATCH_BYTES_MAX);
        Self {
            stream,
            inbox,
            began_at: Instant::now(),
            messages_left,
            bytes_left,
            last: 0,
            pending: 0,
        }
    }

    /// Sends the matches from the request's start on.
    async fn send_next(mut self, request: &GetRequest) -> ApiResult<()> {
        let (select, mut from) = (select(&request.filter()), request.start(self.stream).await?);
        while self.has_space().await {
            let page = scan(self.stream, select.clone(), from, self.messages_left).await?;
            if page.fresh.is_empty() && from < page.resume && page.resume < page.seen.next {
                // A count would search the same messages as the next scans.
                from = page.resume;
                continue;
            }
            let later = count_after(self.stream, &select, &page, 0).await?;
            if !self.send_page(&page, later) {
                break;
            }
            from = page.resume;
        }
        match self.last {
            0 => self.inbox.status(NOT_FOUND),
            _ => self.end(""),
        }
        Ok(())
    }

    /// Sends the last message of each subject. Unless the request names an end, each page reads to
    /// the stream's end, since a newer message may have displaced one that is yet to be sent.
    async fn send_last_of_each(mut self, request: &GetRequest) -> ApiResult<()> {
        let filters: Vec<Bytes> = request.multi_last.iter().cloned().map(Bytes::from).collect();
        let before = match &request.up_to_time {
            Some(time) => Some(self.stream.offset_since(required_time(time)?).await?),
            None => (request.up_to_seq > 0).then(|| request.up_to_seq.saturating_add(1)),
        };
        let stream = self.stream;
        let read = |from, limit| {
            stream.last_of_each(filters.clone(), from..before.unwrap_or(u64::MAX), limit)
        };
        let is_empty = |page: &Scanned| page.fresh.is_empty() && page.more == 0;
        let (mut from, mut end) = (request.seq, 1);
        while self.has_space().await {
            let page = match read(from, self.messages_left).await {
                Err(it) if it.code == Code::TooLarge || filters.len() > LAST_OF_EACH_MAX => {
                    self.inbox.status("413 Too Many Results");
                    return Ok(());
                }
                page => page?,
            };
            end = before.unwrap_or(page.seen.next);
            // A client that continues an earlier batch gets an end even if nothing is left.
            let has_no_match =
                self.last == 0 && is_empty(&page) && (from == 0 || is_empty(&read(0, 1).await?));
            if end > page.seen.next || has_no_match {
                self.inbox.status("404 No Results");
                return Ok(());
            }
            if !self.send_page(&page, page.more) {
                break;
            }
            from = page.resume;
        }
        self.end(&format!("\r\nNats-UpTo-Sequence: {}", end - 1));
        Ok(())
    }

    /// Waits until the client has read enough for another page. Returns false if the batch ends.
    async fn has_space(&self) -> bool {
        self.inbox.flush();
        let is_late = || self.last > 0 && self.began_at.elapsed() > BATCH_TIMEOUT;
        while !self.inbox.has_ended() && !is_late() {
            if self.inbox.has_space() {
                return true;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        false
    }

    /// Sends the messages of a page, after which `later` matches follow. Returns whether the batch
    /// goes on.
    fn send_page(&mut self, page: &Scanned, later: u64) -> bool {
        self.pending = page.fresh.len() as u64 + later;
        for message in &page.fresh {
            self.pending -= 1;
            let position: [(&str, &dyn Display); 2] =
                [("Nats-Num-Pending", &self.pending), ("Nats-Last-Sequence", &self.last)];
            send(self.stream, self.inbox, message, &position);
            let headers = header_block(&message.headers, &[]);
            let bytes = message.subject.len() + headers.len() + message.body.len();
            self.bytes_left = self.bytes_left.saturating_sub(bytes as u64);
            self.messages_left -= 1;
            self.last = message.offset;
            if self.messages_left == 0 || self.bytes_left == 0 {
                return false;
            }
        }
        later > 0
    }

    /// Sends the end of the batch, with further lines of headers.
    fn end(&self, headers: &str) {
        let Self { pending, last, .. } = self;
        self.inbox.status(format_args!(
            "204 EOB\r\nNats-Num-Pending: {pending}\r\nNats-Last-Sequence: {last}{headers}"
        ));
    }
}
