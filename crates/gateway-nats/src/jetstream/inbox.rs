//! A subscription to which responses and stored messages go, and their form on the wire.

use std::any::Any;
use std::fmt::Display;
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use atoll_base::Failure;
use atoll_client::{Header, Stream};
use atoll_cluster::subjects::{Message, check_subject};
use atoll_runtime::driver::{Subjects, Subscription};
use atoll_runtime::mutex::lock;
use atoll_transport::outbox::Fill;

use super::super::client::{NatsClient, quoted};
use super::consumer_config::ConsumerConfig;
use super::error::is_denial;

/// No messages are claimed for a client while so many bytes wait in its buffer.
const BUFFER_BYTES_HIGH: usize = 2 << 20;

/// A subscription of a NATS client of this node.
pub(super) struct Inbox {
    subjects: Arc<Subjects>,
    pub(super) client: Arc<NatsClient>,
    pub(super) subscription: Arc<Subscription>,
    /// The subject of responses and statuses.
    subject: String,
}

/// Bytes of a client's buffer that are free again when this is dropped.
pub(super) struct Reserved(Arc<NatsClient>, usize);

impl Inbox {
    /// Returns the subscription of `client` for a reply subject: the most specific one, since the
    /// client may also subscribe to everything.
    pub(super) fn of_reply(
        subjects: &Arc<Subjects>,
        client: &Arc<NatsClient>,
        reply: &str,
    ) -> Option<Self> {
        let own = Self::matching(subjects, reply).filter(|it| Arc::ptr_eq(&it.client, client));
        own.max_by_key(|it| it.subscription.interest.pattern.as_str().len())
    }

    /// Returns the subscriptions that a consumer of `stream` pushes to.
    pub(super) fn bound_to(
        subjects: &Arc<Subjects>,
        stream: &Stream,
        config: &ConsumerConfig,
    ) -> Vec<Self> {
        let ConsumerConfig { deliver_subject: subject, deliver_group: group, .. } = config;
        let is_bound = |it: &Self| {
            let interest = &it.subscription.interest;
            interest.pattern.as_str() == subject
                && interest.queue.as_deref().unwrap_or("") == group
                && !it.check_rights(stream).is_err_and(|failure| is_denial(&failure))
        };
        Self::matching(subjects, subject).filter(is_bound).collect()
    }

    /// Returns the subscriptions of NATS clients that match a subject.
    pub(super) fn matching(subjects: &Arc<Subjects>, subject: &str) -> impl Iterator<Item = Self> {
        subjects.local(subject).into_iter().filter_map(move |subscription| {
            let subscriber: Arc<dyn Any + Send + Sync> = subscription.subscriber().clone();
            let (subjects, subject) = (subjects.clone(), subject.to_owned());
            Some(Self { subjects, client: subscriber.downcast().ok()?, subscription, subject })
        })
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.subscription, &other.subscription)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.subscription.has_ended()
    }

    /// Whether the client reads fast enough for more messages.
    pub(super) fn has_space(&self) -> bool {
        let bytes = self.client.outbox.bytes() + self.client.reserved_bytes.load(Relaxed);
        bytes < BUFFER_BYTES_HIGH && self.client.outbox.fill_at(bytes) == Fill::Low
    }

    /// Counts bytes against [`Self::has_space`] before they are buffered.
    pub(super) fn reserve(&self, bytes: usize) -> Reserved {
        self.client.reserved_bytes.fetch_add(bytes, Relaxed);
        Reserved(self.client.clone(), bytes)
    }

    pub(super) fn messages_left(&self) -> u64 {
        self.subscription.messages_left()
    }

    /// Checks that the client may consume a stream.
    pub(super) fn check_rights(&self, stream: &Stream) -> Result<(), Failure> {
        lock(&self.client.login).check_consumer(stream.keyspace().name(), stream.name())
    }

    /// Tells the client that it may no longer get messages here.
    pub(super) fn report_denial(&self) {
        deny(&self.client, "Subscription", &self.subject);
        self.flush();
    }

    /// Buffers a message, and returns whether it was taken. Call [`Self::flush`] soon.
    pub(super) fn put(&self, message: &Message<'_>) -> bool {
        self.subjects.deliver_to(&self.subscription, message)
    }

    /// Buffers a response. Call [`Self::flush`] soon.
    pub(super) fn respond(&self, headers: &[u8], payload: &[u8]) {
        self.put(&Message { subject: &self.subject, reply: "", headers, payload });
    }

    pub(super) fn flush(&self) {
        self.client.outbox.flush();
    }

    /// Sends a status: a number and a text, then any lines of headers.
    pub(super) fn status(&self, status: impl Display) {
        self.status_with_reply(status, "");
    }

    pub(super) fn status_with_reply(&self, status: impl Display, reply: &str) {
        // Without its headers, a status would look like an empty message.
        if self.client.has_headers.load(Relaxed) {
            let headers = format!("NATS/1.0 {status}\r\n\r\n");
            let headers = headers.as_bytes();
            self.put(&Message { subject: &self.subject, reply, headers, payload: b"" });
            self.flush();
        }
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.0.reserved_bytes.fetch_sub(self.1, Relaxed);
    }
}

/// Buffers the error with which NATS reports a lack of rights.
pub(super) fn deny(client: &NatsClient, operation: &str, subject: &str) {
    let subject = quoted(subject.as_bytes());
    let line = format!("-ERR 'Permissions Violation for {operation} to {subject}'\r\n");
    client.outbox.append(line.len(), |it| it.extend_from_slice(line.as_bytes()));
}

/// Returns the subject of a stored message. Atoll's own API allows any bytes there; then the name of
/// the stream stands in.
pub(super) fn subject_of<'a>(message: &'a atoll_client::Message, stream: &'a str) -> &'a str {
    str::from_utf8(&message.subject).ok().filter(|it| check_subject(it).is_ok()).unwrap_or(stream)
}

/// Returns the block of the stored and the added headers; empty if there are none. Line breaks,
/// which Atoll's own API allows, become spaces.
pub(super) fn header_block(stored: &[Header], added: &[(&str, &dyn Display)]) -> Vec<u8> {
    if stored.is_empty() && added.is_empty() {
        return Vec::new();
    }
    let in_line = |byte: &u8| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte };
    let mut block = b"NATS/1.0\r\n".to_vec();
    // Clients read the first header of a name, so a stored one must not precede an added one.
    for (name, value) in stored.iter().filter(|it| added.iter().all(|(name, _)| it.0 != *name)) {
        block.extend(name.iter().map(in_line).chain(*b": ").chain(value.iter().map(in_line)));
        block.extend(b"\r\n");
    }
    for (name, value) in added {
        let _ = write!(block, "{name}: {value}\r\n");
    }
    block.extend(b"\r\n");
    block
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_headers_can_not_break_the_block() {
        let stored = [("a".into(), "1\r\n\r\nx".into()), ("Nats-Sequence".into(), "9".into())];
        let block = header_block(&stored, &[("Nats-Sequence", &2)]);
        assert_eq!(block, b"NATS/1.0\r\na: 1    x\r\nNats-Sequence: 2\r\n\r\n");
    }
}
