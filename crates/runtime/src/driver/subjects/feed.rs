//! Subjects that feed streams. The node of the publisher queues each matching message, and one task
//! per stream appends what is queued in batches, in order. A message with a reply subject is
//! acknowledged after the commit, in the JSON that JetStream's publish calls expect.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use atoll_api::message_ttl::is_ttl_header;
use atoll_api::refusal::Refusal;
use atoll_base::{Code, Failure, Happened, Retry};
use atoll_client::pull::{Conditional, FILTER_CONDITIONS_MAX, PullOp, PullReply, Rejected, Rollup};
use atoll_client::{Appended, Client, NewMessage, Stream};
use atoll_cluster::catalog::{StreamName, StreamSubjects};
use atoll_cluster::quota::is_delete_marker;
use atoll_cluster::subjects::{Headers, Message, SUBJECT_BYTES_MAX};
use atoll_state_machine::stream::{MESSAGES_PER_PUBLISH_MAX, PUBLISH_BYTES_MAX};
use atoll_transport::memory::scaled;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde_json::json;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::message_ttls::TtlPolicy;
use super::{SubjectConnection, Subjects};
use crate::diagnostics::{Record, SharedWork};
use crate::jetstream_code::{JsCode, SEALED};
use crate::mutex::lock;
use crate::shares::{Budget, Held, Holder};
use crate::spawn::{Scope, spawn_in};

/// Reading from publishers pauses at this many queued bytes for their stream.
const QUEUE_BYTES_HIGH: usize = 4 << 20;
/// The queued bytes of all streams. Each keyspace gets a share.
const NODE_BYTES_MAX: usize = 256 << 20;
/// The largest such share. It leaves a second keyspace room for over a dozen full queues.
const KEYSPACE_BYTES_MAX: usize = 192 << 20;
/// Bytes counted per queued message, in addition to its content.
const MESSAGE_OVERHEAD: u64 = 512;
/// A feed frees the memory for its work after so long without a message.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// How the reply subjects end with which clients begin or continue a fast batch.
const FAST_BATCH_SUFFIX: &str = ".$FI";
/// The header with the deduplication id.
const ID_HEADER: &str = "Nats-Msg-Id";
/// The header with the stream that must store the message.
const STREAM_HEADER: &str = "Nats-Expected-Stream";
/// The header with the subjects that a condition is about, if not that of its message.
const FILTER_HEADER: &str = "Nats-Expected-Last-Subject-Sequence-Subject";
/// How the other headers begin with which JetStream's clients ask for what streams here can't do.
const UNSUPPORTED_HEADERS: [&str; 6] = [
    "Nats-Expected-",
    "Nats-Rollup",
    "Nats-Incr",
    "Nats-Batch-",
    "Nats-Schedule",
    "Nats-Required-Api-Level",
];

/// The streams that have subjects.
#[derive(Default)]
pub(super) struct Feeds {
    table: Mutex<Table>,
    added: Notify,
    queued_bytes: QueuedBytes,
}

struct QueuedBytes(Arc<Budget>);

impl Default for QueuedBytes {
    fn default() -> Self {
        Self(Arc::new(Budget::new(scaled(NODE_BYTES_MAX))))
    }
}

impl QueuedBytes {
    /// Returns an empty queue that counts against the share of a keyspace.
    fn queue_of(&self, keyspace: &str) -> Mutex<Queue> {
        let mut bytes = Held::new(self.0.clone(), 0);
        bytes.add_holder(Holder::keyspace(keyspace));
        Mutex::new(Queue { messages: VecDeque::new(), bytes, is_closed: false })
    }
}

#[derive(Default)]
struct Table {
    source: StreamSubjects,
    feeds: BTreeMap<StreamName, Arc<Feed>>,
    /// Feeds without a task yet.
    new: Vec<Arc<Feed>>,
}

/// The message queue of one stream.
#[derive(Default)]
pub(super) struct Feed {
    pub(super) name: StreamName,
    /// How the response to a stored message begins.
    ack_prefix: String,
    queue: Mutex<Queue>,
    /// Its publishers get no responses, as of the stream's last reply.
    is_silent: AtomicBool,
    filled: Notify,
    drained: Notify,
}

#[derive(Default)]
struct Queue {
    messages: VecDeque<(Conditional, Publisher)>,
    bytes: Held,
    /// The stream has no subjects any more.
    is_closed: bool,
}

/// Who waits for a queued message.
struct Publisher {
    reply: String,
    /// With the size of the message.
    record: Option<(Record, u64)>,
}

/// Why a message was not stored: JetStream's code and description.
#[derive(Clone)]
pub(super) struct NotStored(JsCode, String);

impl Feeds {
    pub(super) fn matching(&self, subject: &str) -> Vec<Arc<Feed>> {
        let table = lock(&self.table);
        let mut names =
            Vec::from_iter(table.source.overlapping(subject).into_iter().map(|it| it.1));
        names.sort_unstable();
        names.dedup();
        names.into_iter().filter_map(|name| table.feeds.get(name).cloned()).collect()
    }
}

impl Subjects {
    /// Follows the catalog. A stream that keeps any subjects keeps its queue, and so its order.
    pub(super) fn set_feeds(&self, source: &StreamSubjects) {
        let mut table = lock(&self.feeds.table);
        let old = std::mem::replace(&mut table.source, source.clone());
        if old == *source {
            return;
        }
        for name in source.changed_since(&old) {
            if source.of(name).is_empty() {
                table.feeds.remove(name).inspect(|feed| feed.close());
            } else if !table.feeds.contains_key(name) {
                let stream = json!(String::from_utf8_lossy(&name.1));
                let feed = Arc::new(Feed {
                    name: name.clone(),
                    ack_prefix: format!(r#"{{"stream":{stream},"seq":"#),
                    queue: self.feeds.queued_bytes.queue_of(&name.0),
                    ..Feed::default()
                });
                table.new.push(feed.clone());
                table.feeds.insert(name.clone(), feed);
            }
        }
        self.changed();
        self.feeds.added.notify_one();
    }

    /// Appends queued messages to their streams, until it is dropped.
    ///
    /// The future is boxed, so that it is compiled in this crate, which is optimized for speed.
    pub fn feed_streams(self: Arc<Self>, client: Client) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut tasks = JoinSet::new();
            loop {
                while tasks.try_join_next().is_some() {}
                for feed in std::mem::take(&mut lock(&self.feeds.table).new) {
                    let feed = feed.run(self.clone(), client.clone());
                    spawn_in(&mut tasks, Scope::Shared("the feed of a stream"), feed);
                }
                self.feeds.added.notified().await;
            }
        })
    }
}

impl Feed {
    /// Queues a message. Returns whether its publisher has to wait for [`Self::has_space`].
    pub(super) fn push(
        &self,
        message: &Message<'_>,
        record: Option<Record>,
        check_purge: impl Fn(&StreamName) -> Result<(), Failure>,
    ) -> Result<bool, Failure> {
        let stored = stream_message(message, &self.name.1)?;
        let traceparent = || {
            let mut headers = stored.message.headers.iter();
            headers.find(|(name, _)| name.eq_ignore_ascii_case(b"traceparent")).map(|it| &it.1[..])
        };
        let record = record.map(|it| (it.traced(traceparent), message.size() as u64));
        let queued = (stored, Publisher { reply: message.reply.to_owned(), record });
        if queued.0.rollup == Rollup::All {
            check_purge(&self.name)?;
        }
        let bytes = size(&queued) as usize;
        let mut queue = lock(&self.queue);
        if queue.is_closed {
            return Err(Failure::new(Code::NotFound, "the stream no longer takes this subject"));
        }
        let share = queue.bytes.share();
        let limit = share.limit().min(scaled(KEYSPACE_BYTES_MAX));
        if share.own + bytes > limit {
            let (waiting, keyspace) = (share.own, &self.name.0);
            let text =
                format!("{waiting} bytes wait for streams of keyspace {keyspace}, limit {limit}");
            return Err(Failure::new(Code::Overloaded, text));
        }
        if queue.messages.is_empty() {
            self.filled.notify_one();
        }
        let queued_bytes = queue.bytes.amount() + bytes;
        queue.bytes.resize(queued_bytes);
        queue.messages.push_back(queued);
        Ok(queued_bytes >= scaled(QUEUE_BYTES_HIGH))
    }

    pub(super) async fn has_space(&self) {
        loop {
            let drained = self.drained.notified();
            if lock(&self.queue).bytes.amount() < scaled(QUEUE_BYTES_HIGH) {
                return;
            }
            drained.await;
        }
    }

    fn close(&self) {
        lock(&self.queue).is_closed = true;
        self.filled.notify_one();
    }

    pub(super) fn is_silent(&self) -> bool {
        self.is_silent.load(Relaxed)
    }

    async fn run(self: Arc<Self>, subjects: Arc<Subjects>, client: Client) {
        loop {
            self.filled.notified().await;
            // Boxed, so that an idle feed stays small. A node may have tens of thousands.
            Box::pin(self.append_until_idle(&subjects, &client)).await;
            let queue = lock(&self.queue);
            if queue.is_closed && queue.messages.is_empty() {
                return;
            }
        }
    }

    async fn append_until_idle(&self, subjects: &Arc<Subjects>, client: &Client) {
        let mut connection = SubjectConnection::new(subjects.clone());
        let stream = client.keyspace(&self.name.0).stream(self.name.1.clone());
        while let Some((messages, publishers)) = self.take() {
            if messages.is_empty() {
                match tokio::time::timeout(IDLE_AFTER, self.filled.notified()).await {
                    Ok(()) => continue,
                    Err(_) => return,
                }
            }
            let (work, results) = SharedWork::run(async {
                match messages.iter().any(has_ttl) {
                    true => publish_with_ttls(self, &stream, messages).await,
                    false => publish(self, &stream, messages).await,
                }
            })
            .await;
            let now = Instant::now();
            for (Publisher { reply, record }, result) in publishers.into_iter().zip(results) {
                connection.report_stored(self, &reply, result);
                record.into_iter().for_each(|(record, bytes)| work.finish(record, bytes, now));
            }
            connection.end_batch().await;
        }
    }

    /// Dequeues a batch for one publish; `None` once the queue is closed and empty.
    fn take(&self) -> Option<(Vec<Conditional>, Vec<Publisher>)> {
        let mut queue = lock(&self.queue);
        if queue.is_closed && queue.messages.is_empty() {
            return None;
        }
        let (mut count, mut bytes, mut filters) = (0, 0, 0);
        for queued in queue.messages.iter().take(MESSAGES_PER_PUBLISH_MAX as usize) {
            filters += usize::from(queued.0.subject_filter.is_some());
            // An oversized message is sent alone, so that its rejection affects no others.
            let is_full = count > 0 && bytes + size(queued) > PUBLISH_BYTES_MAX;
            if is_full || filters > FILTER_CONDITIONS_MAX {
                break;
            }
            (count, bytes) = (count + 1, bytes + size(queued));
        }
        let queued_bytes = queue.bytes.amount() - bytes as usize;
        queue.bytes.resize(queued_bytes);
        self.drained.notify_waiters();
        Some(queue.messages.drain(..count).unzip())
    }

    /// The response to a publisher.
    pub(super) fn acknowledgement(&self, result: Result<Appended, NotStored>) -> String {
        match result {
            Ok(Appended { offset, duplicate }) => {
                let end = if duplicate { r#","duplicate":true}"# } else { "}" };
                [self.ack_prefix.as_str(), offset.to_string().as_str(), end].concat()
            }
            Err(NotStored(code, text)) => {
                let stream = String::from_utf8_lossy(&self.name.1);
                let error = json!({
                    "code": code.status(),
                    "err_code": code.err_code(),
                    "description": text,
                });
                json!({ "error": error, "stream": stream, "seq": 0 }).to_string()
            }
        }
    }
}

impl From<&Failure> for NotStored {
    fn from(failure: &Failure) -> Self {
        let code = match (failure.code, failure.happened) {
            (Code::NotFound, Happened::No) => JsCode::StreamNotFound,
            (Code::TooLarge, Happened::No) => JsCode::MessageTooLarge,
            _ if Refusal::of(failure) == Some(Refusal::OtherStreamExpected) => {
                return Self(JsCode::WrongStream, failure.message.clone());
            }
            (Code::Unsupported, Happened::No) => JsCode::BadRequest,
            (_, Happened::No) => JsCode::StoreFailed,
            _ => JsCode::Unavailable,
        };
        Self(code, failure.to_string())
    }
}

impl From<Rejected> for NotStored {
    /// Clients match these texts.
    fn from(rejected: Rejected) -> Self {
        let full = |what| Self(JsCode::StoreFailed, format!("maximum {what} exceeded"));
        match rejected {
            Rejected::Last(last) => {
                Self(JsCode::WrongLastSequence, format!("wrong last sequence: {last}"))
            }
            Rejected::LastId(id) => Self(
                JsCode::WrongLastId,
                format!("wrong last msg ID: {}", String::from_utf8_lossy(&id)),
            ),
            Rejected::Messages => full("messages"),
            Rejected::Bytes => full("bytes"),
            Rejected::PerSubject => full("messages per subject"),
            Rejected::TooLarge => {
                Self(JsCode::MessageTooLarge, "message size exceeds maximum allowed".into())
            }
            Rejected::Rollup => Self(JsCode::RollupFailed, "rollup not permitted".into()),
            Rejected::Sealed => Self(JsCode::StreamSealed, SEALED.into()),
            Rejected::Unsupported => {
                let text = "message not stored: a rollup removes at most 10000 messages and 64 MiB, \
                            a condition on a subject needs a stream created through JetStream's \
                            API, and its wildcard may span at most 10000 subjects";
                Self(JsCode::BadRequest, text.into())
            }
        }
    }
}

fn has_ttl(it: &Conditional) -> bool {
    it.message.headers.iter().any(is_ttl_header)
}

/// As [`publish`], but refuses the messages whose time to live the stream does not allow.
async fn publish_with_ttls(
    feed: &Feed,
    stream: &Stream,
    messages: Vec<Conditional>,
) -> Vec<Result<Appended, NotStored>> {
    let policy = TtlPolicy::prepare(stream).await;
    let (mut refusals, mut admitted) = (Vec::new(), Vec::new());
    for mut it in messages {
        let refusal = match &policy {
            Ok(policy) => {
                let refusal = policy.apply(&mut it.message.headers).err();
                refusal.map(|(code, text)| NotStored(code, text.into()))
            }
            Err(failure) => has_ttl(&it).then(|| failure.into()),
        };
        admitted.extend(refusal.is_none().then_some(it));
        refusals.push(refusal);
    }
    let results =
        if admitted.is_empty() { Vec::new() } else { publish(feed, stream, admitted).await };
    let mut results = results.into_iter();
    refusals.into_iter().filter_map(|it| it.map(Err).or_else(|| results.next())).collect()
}

/// Returns the result of each message. If a byte quota refuses the batch, its deletes are sent again
/// by themselves.
async fn publish(
    feed: &Feed,
    stream: &Stream,
    messages: Vec<Conditional>,
) -> Vec<Result<Appended, NotStored>> {
    let count = messages.len();
    let markers = messages.iter().enumerate().filter(|(_, it)| is_delete_marker(it));
    let (places, markers): (Vec<_>, Vec<_>) = markers.map(|(at, it)| (at, it.clone())).unzip();
    let failure = match publish_batch(feed, stream, messages).await {
        Ok(results) => return results,
        Err(failure) => failure,
    };
    let mut results = vec![Err((&failure).into()); count];
    let is_over_quota = (failure.code, failure.happened, failure.retry)
        == (Code::DiskFull, Happened::No, Retry::Never);
    if is_over_quota && (1..count).contains(&markers.len()) {
        let again = publish_batch(feed, stream, markers).await;
        let again = again.unwrap_or_else(|failure| vec![Err((&failure).into()); places.len()]);
        for (at, result) in places.into_iter().zip(again) {
            results[at] = result;
        }
    }
    results
}

async fn publish_batch(
    feed: &Feed,
    stream: &Stream,
    messages: Vec<Conditional>,
) -> Result<Vec<Result<Appended, NotStored>>, Failure> {
    let count = messages.len();
    let reply = stream.pull_command(PullOp::Publish(messages)).await?;
    feed.is_silent.store(matches!(reply, PullReply::PublishedSilently(_)), Relaxed);
    match reply {
        PullReply::Published(all) | PullReply::PublishedSilently(all) if all.len() == count => {
            Ok(all.into_iter().map(|it| it.map_err(NotStored::from)).collect())
        }
        _ => Err(Failure::new(Code::Internal, "the reply to a publish does not fit its messages")),
    }
}

fn size((it, Publisher { reply, .. }): &(Conditional, Publisher)) -> u64 {
    let conditions: usize = it.last_id.iter().chain(&it.subject_filter).map(Bytes::len).sum();
    it.message.cost() + (conditions + reply.len()) as u64 + MESSAGE_OVERHEAD
}

/// Checks a header, and adds what it asks for to the message.
fn apply_header(
    (name, value): (&str, &str),
    stream: &[u8],
    to: &mut Conditional,
) -> Result<(), Failure> {
    let is = |other: &str| name.eq_ignore_ascii_case(other);
    let begins_with = |it: &&str| name.get(..it.len()).is_some_and(|n| n.eq_ignore_ascii_case(it));
    let refused = |why: &str| {
        Failure::new(Code::Unsupported, format!("message not stored: header {name:.64} {why}"))
    };
    let number = || value.parse().map(Some).map_err(|_| refused("is not a number"));
    if is(STREAM_HEADER) {
        if value.as_bytes() != stream {
            return Err(Refusal::OtherStreamExpected.into());
        }
    } else if is("Nats-Expected-Last-Sequence") {
        to.last = number()?;
    } else if is("Nats-Expected-Last-Subject-Sequence") {
        to.last_of_subject = number()?;
    } else if is(FILTER_HEADER) {
        if value.len() > SUBJECT_BYTES_MAX {
            return Err(refused(&format!("has {} bytes, limit {SUBJECT_BYTES_MAX}", value.len())));
        }
        to.subject_filter = Some(Bytes::copy_from_slice(value.as_bytes()));
    } else if is("Nats-Expected-Last-Msg-Id") {
        to.last_id = Some(Bytes::copy_from_slice(value.as_bytes()));
    } else if is("Nats-Rollup") {
        to.rollup = match value.to_ascii_lowercase().as_str() {
            "sub" => Rollup::Subject,
            "all" => Rollup::All,
            _ => return Err(refused("is neither sub nor all")),
        };
    } else if UNSUPPORTED_HEADERS.iter().any(begins_with) {
        return Err(refused("is not supported"));
    }
    Ok(())
}

fn stream_message(message: &Message<'_>, stream: &[u8]) -> Result<Conditional, Failure> {
    let unsupported = |why| Failure::new(Code::Unsupported, format!("message not stored: {why}"));
    if message.reply.ends_with(FAST_BATCH_SUFFIX) {
        return Err(unsupported("batch publish is not supported"));
    }
    let headers = Headers::decode(message.headers)
        .map_err(|error| Failure::new(Code::InvalidArgument, error.to_string()))?;
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    let id = headers.iter().find(|(name, value)| *name == ID_HEADER && !value.is_empty());
    let message = NewMessage {
        subject: bytes(message.subject),
        id: id.map(|(_, id)| bytes(id)),
        headers: headers.iter().map(|(name, value)| (bytes(name), bytes(value))).collect(),
        body: Bytes::copy_from_slice(message.payload),
        ..NewMessage::default()
    };
    // The shard would refuse the whole batch.
    message.check_key()?;
    let mut conditional = Conditional { message, ..Conditional::default() };
    for header in headers.iter().filter(|(_, value)| !value.is_empty()) {
        apply_header(header, stream, &mut conditional)?;
    }
    if conditional.subject_filter.is_some() && conditional.last_of_subject.is_none() {
        return Err(unsupported("missing sequence for expected last sequence per subject"));
    }
    Ok(conditional)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspace_that_fills_its_share_leaves_space_for_another() {
        let all = QueuedBytes::default();
        let [slow, other] =
            ["a", "b"].map(|it| Feed { queue: all.queue_of(it), ..Feed::default() });
        let payload = vec![0; 1 << 20];
        let message = Message { subject: "s", reply: "", headers: b"", payload: &payload };
        let fill = |feed: &Feed| {
            (0..).take_while(|_| feed.push(&message, None, |_| Ok(())).is_ok()).count()
        };
        assert_eq!([fill(&slow), fill(&other)], [191, 58]);
    }
}
