//! Subjects that feed streams. The node of the publisher queues each matching message, and one task
//! per stream appends what is queued in batches, in order. A message with a reply subject is
//! acknowledged after the commit, in the JSON that JetStream's publish calls expect.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use atoll_base::{Code, Failure, Happened};
use atoll_client::{Appended, Client, NewMessage};
use atoll_cluster::catalog::{StreamName, StreamSubjects};
use atoll_cluster::subjects::{Headers, Message, Pattern};
use atoll_state_machine::stream::{MESSAGES_PER_PUBLISH_MAX, PUBLISH_BYTES_MAX};
use atoll_transport::fatal::supervised;
use bytes::Bytes;
use serde_json::json;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::{SubjectConnection, Subjects};
use crate::mutex::lock;

/// Reading from publishers pauses at this many queued bytes for their stream.
const QUEUE_BYTES_HIGH: u64 = 4 << 20;
/// Messages are rejected at this many queued bytes for all streams.
const NODE_BYTES_MAX: u64 = 256 << 20;
/// Bytes counted per queued message, in addition to its content.
const MESSAGE_OVERHEAD: u64 = 256;
/// The header with the deduplication id.
const ID_HEADER: &str = "Nats-Msg-Id";
/// The header with the stream that must store the message.
const STREAM_HEADER: &str = "Nats-Expected-Stream";
/// How the headers begin with which JetStream's clients ask for what streams here can't do.
const UNSUPPORTED_HEADERS: [&str; 7] = [
    "Nats-Expected-",
    "Nats-Rollup",
    "Nats-TTL",
    "Nats-Incr",
    "Nats-Batch-",
    "Nats-Schedule",
    "Nats-Required-Api-Level",
];
const OTHER_STREAM: &str = "expected stream does not match";

/// The streams that have subjects.
#[derive(Default)]
pub(super) struct Feeds {
    table: Mutex<Table>,
    added: Notify,
    queued_bytes: Arc<AtomicU64>,
}

#[derive(Default)]
struct Table {
    source: StreamSubjects,
    feeds: BTreeMap<StreamName, (Vec<Pattern>, Arc<Feed>)>,
    /// Feeds without a task yet.
    new: Vec<Arc<Feed>>,
}

/// The message queue of one stream.
#[derive(Default)]
pub(super) struct Feed {
    pub(super) name: StreamName,
    queue: Mutex<Queue>,
    node_bytes: Arc<AtomicU64>,
    filled: Notify,
    drained: Notify,
}

#[derive(Default)]
struct Queue {
    /// With their reply subjects.
    messages: VecDeque<(NewMessage, String)>,
    bytes: u64,
    /// The stream has no subjects any more.
    is_closed: bool,
}

impl Feeds {
    pub(super) fn matching(&self, subject: &str) -> Vec<Arc<Feed>> {
        let table = lock(&self.table);
        let found =
            table.feeds.values().filter(|(all, _)| all.iter().any(|it| it.matches(subject)));
        found.map(|(_, feed)| feed.clone()).collect()
    }
}

impl Subjects {
    /// Follows the catalog. A stream that keeps any subjects keeps its queue, and so its order.
    pub(super) fn set_feeds(&self, source: &StreamSubjects) {
        let mut table = lock(&self.feeds.table);
        if table.source == *source {
            return;
        }
        table.source = source.clone();
        let mut old = std::mem::take(&mut table.feeds);
        for (name, patterns) in source.iter() {
            let feed = old.remove(name).map(|(_, feed)| feed).unwrap_or_else(|| {
                let node_bytes = self.feeds.queued_bytes.clone();
                let feed = Arc::new(Feed { name: name.clone(), node_bytes, ..Feed::default() });
                table.new.push(feed.clone());
                feed
            });
            table.feeds.insert(name.clone(), (patterns.to_vec(), feed));
        }
        for (_, feed) in old.values() {
            lock(&feed.queue).is_closed = true;
            feed.filled.notify_one();
        }
        self.changed();
        self.feeds.added.notify_one();
    }

    /// Appends queued messages to their streams, until it is dropped.
    pub(crate) async fn feed_streams(self: Arc<Self>, client: Client) {
        let mut tasks = JoinSet::new();
        loop {
            while tasks.try_join_next().is_some() {}
            for feed in std::mem::take(&mut lock(&self.feeds.table).new) {
                let feed = feed.run(SubjectConnection::new(self.clone()), client.clone());
                tasks.spawn(supervised("the feed of a stream", feed));
            }
            self.feeds.added.notified().await;
        }
    }
}

impl Feed {
    /// Queues a message. Returns whether its publisher has to wait for [`Self::has_space`].
    pub(super) fn push(&self, message: &Message<'_>) -> Result<bool, Failure> {
        let queued = (stream_message(message, &self.name.1)?, message.reply.to_owned());
        let (bytes, waiting) = (size(&queued), self.node_bytes.load(Relaxed));
        if waiting + bytes > NODE_BYTES_MAX {
            let text = format!("{waiting} bytes wait for streams, limit {NODE_BYTES_MAX}");
            return Err(Failure::new(Code::Overloaded, text));
        }
        let mut queue = lock(&self.queue);
        if queue.is_closed {
            return Err(Failure::new(Code::NotFound, "the stream no longer takes this subject"));
        }
        if queue.messages.is_empty() {
            self.filled.notify_one();
        }
        self.node_bytes.fetch_add(bytes, Relaxed);
        queue.bytes += bytes;
        queue.messages.push_back(queued);
        Ok(queue.bytes >= QUEUE_BYTES_HIGH)
    }

    pub(super) async fn has_space(&self) {
        loop {
            let drained = self.drained.notified();
            if lock(&self.queue).bytes < QUEUE_BYTES_HIGH {
                return;
            }
            drained.await;
        }
    }

    async fn run(self: Arc<Self>, mut connection: SubjectConnection, client: Client) {
        let stream = client.keyspace(&self.name.0).stream(self.name.1.clone());
        while let Some((messages, replies)) = self.take() {
            if messages.is_empty() {
                self.filled.notified().await;
                continue;
            }
            let appended = stream.publish_all(messages).await;
            for (at, reply) in replies.iter().enumerate() {
                connection.report_stored(&self, reply, appended.as_ref().map(|all| all[at]));
            }
            connection.end_batch().await;
        }
    }

    /// Dequeues a batch for one publish; `None` once the queue is closed and empty.
    fn take(&self) -> Option<(Vec<NewMessage>, Vec<String>)> {
        let mut queue = lock(&self.queue);
        if queue.is_closed && queue.messages.is_empty() {
            return None;
        }
        let (mut count, mut bytes) = (0, 0);
        for queued in queue.messages.iter().take(MESSAGES_PER_PUBLISH_MAX as usize) {
            // An oversized message is sent alone, so that its rejection affects no others.
            if count > 0 && bytes + size(queued) > PUBLISH_BYTES_MAX {
                break;
            }
            (count, bytes) = (count + 1, bytes + size(queued));
        }
        queue.bytes -= bytes;
        self.node_bytes.fetch_sub(bytes, Relaxed);
        self.drained.notify_waiters();
        Some(queue.messages.drain(..count).unzip())
    }

    /// The response to a publisher.
    pub(super) fn acknowledgement(&self, result: Result<Appended, &Failure>) -> String {
        let stream = json!(String::from_utf8_lossy(&self.name.1));
        match result {
            Ok(Appended { offset, duplicate }) => {
                let duplicate = if duplicate { r#","duplicate":true"# } else { "" };
                format!(r#"{{"stream":{stream},"seq":{offset}{duplicate}}}"#)
            }
            Err(failure) => {
                // JetStream's codes: stream not found, too large, other stream, bad request, store
                // failed, unavailable.
                let (code, err_code) = match (failure.code, failure.happened) {
                    (Code::NotFound, Happened::No) => (404, 10059),
                    (Code::TooLarge, Happened::No) => (400, 10054),
                    _ if failure.message == OTHER_STREAM => (400, 10060),
                    (Code::Unsupported, Happened::No) => (400, 10003),
                    (_, Happened::No) => (503, 10077),
                    _ => (503, 10008),
                };
                let text = failure.to_string();
                let error = json!({ "code": code, "err_code": err_code, "description": text });
                json!({ "error": error, "stream": stream, "seq": 0 }).to_string()
            }
        }
    }
}

fn size((message, reply): &(NewMessage, String)) -> u64 {
    message.cost() + reply.len() as u64 + MESSAGE_OVERHEAD
}

fn check_header(name: &str, value: &str, stream: &[u8]) -> Result<(), Failure> {
    let begins_with = |it: &&str| name.get(..it.len()).is_some_and(|n| n.eq_ignore_ascii_case(it));
    if name.eq_ignore_ascii_case(STREAM_HEADER) {
        if !value.is_empty() && value.as_bytes() != stream {
            return Err(Failure::new(Code::PreconditionFailed, OTHER_STREAM));
        }
    } else if !value.is_empty() && UNSUPPORTED_HEADERS.iter().any(begins_with) {
        let text = format!("message not stored: header {name:.64} is not supported");
        return Err(Failure::new(Code::Unsupported, text));
    }
    Ok(())
}

fn stream_message(message: &Message<'_>, stream: &[u8]) -> Result<NewMessage, Failure> {
    let headers = Headers::decode(message.headers)
        .map_err(|error| Failure::new(Code::InvalidArgument, error.to_string()))?;
    headers.iter().try_for_each(|(name, value)| check_header(name, value, stream))?;
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    let id = headers.iter().find(|(name, value)| *name == ID_HEADER && !value.is_empty());
    Ok(NewMessage {
        subject: bytes(message.subject),
        id: id.map(|(_, id)| bytes(id)),
        headers: headers.iter().map(|(name, value)| (bytes(name), bytes(value))).collect(),
        body: Bytes::copy_from_slice(message.payload),
        ..NewMessage::default()
    })
}
