//! Encodes and buffers messages for a NATS subscriber.

use std::fmt::NumBuffer;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};

use atoll_cluster::auth::Protection;
use atoll_cluster::subjects::{Message, Pattern};
use atoll_gateway::access::Login;
use atoll_runtime::driver::Subscriber;
use atoll_runtime::mutex::lock;
use atoll_transport::outbox::{Appended, Fill, Outbox};
use bytes::Bytes;
use tokio::sync::Notify;

use super::connection_stats::ConnectionStats;
use super::open_pulls::OpenPulls;

/// How much of a subject or a reason an error shows. Clients limit the length of a line.
pub(super) const TEXT_CHARS_MAX: usize = 200;

/// The buffer of a client's connection.
pub(super) struct NatsClient {
    pub(super) outbox: Outbox,
    /// Bytes of JetStream messages that are being claimed for the buffer.
    pub(super) reserved_bytes: AtomicUsize,
    /// The client supports headers.
    pub(super) has_headers: AtomicBool,
    /// Notified when the client reads too slowly.
    pub(super) is_too_slow: Notify,
    /// The credentials of the last CONNECT.
    pub(super) login: Mutex<Login>,
    pub(super) pulls: Arc<OpenPulls>,
    pub(super) stats: ConnectionStats,
}

impl Subscriber for NatsClient {
    fn deliver(&self, name: &str, message: &Message<'_>) -> Appended {
        let has_headers = self.has_headers.load(Relaxed);
        let size = message.size() + message.subject.len() + message.reply.len() + 64;
        let appended = self.outbox.append(size, |buffer| {
            write_message(buffer, name, message, has_headers);
            let header_bytes = if has_headers { message.headers.len() } else { 0 };
            self.stats.sent.add(header_bytes + message.payload.len());
        });
        if appended == Appended::Full {
            // nats-server also disconnects slow consumers.
            self.is_too_slow.notify_one();
        }
        appended
    }

    fn may_receive(&self, protection: &Protection, pattern: &Pattern) -> bool {
        lock(&self.login).may_receive(protection, pattern)
    }

    fn may_consume(&self, keyspace: &str, stream: &Bytes) -> bool {
        lock(&self.login).check_consumer(keyspace, stream).is_ok()
    }

    fn flush(&self) -> Fill {
        self.outbox.flush()
    }

    fn lost(&self, _name: &str, _count: Option<u64>) {
        // The protocol cannot report lost messages.
    }
}

/// Formats a subject for an error.
pub(super) fn quoted(text: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(text).chars().take(TEXT_CHARS_MAX).collect::<String>())
}

/// Writes `MSG subject sid [reply] size` or `HMSG subject sid [reply] header-size total-size`, and
/// what follows.
fn write_message(buffer: &mut Vec<u8>, name: &str, message: &Message<'_>, has_headers: bool) {
    let headers = if has_headers { message.headers } else { &[] };
    let mut put = |bytes: &[u8]| buffer.extend_from_slice(bytes);
    put(if headers.is_empty() { b"MSG " } else { b"HMSG " });
    put(message.subject.as_bytes());
    put(b" ");
    put(name.as_bytes());
    put(b" ");
    if !message.reply.is_empty() {
        put(message.reply.as_bytes());
        put(b" ");
    }
    let mut digits = NumBuffer::new();
    if !headers.is_empty() {
        put(headers.len().format_into(&mut digits).as_bytes());
        put(b" ");
    }
    put((headers.len() + message.payload.len()).format_into(&mut digits).as_bytes());
    put(b"\r\n");
    put(headers);
    put(message.payload);
    put(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_left_out_for_clients_that_do_not_know_them() {
        let written = |reply, headers, has_headers| {
            let message = Message { subject: "a.b", reply, headers, payload: b"12" };
            let mut buffer = Vec::new();
            write_message(&mut buffer, "7", &message, has_headers);
            String::from_utf8(buffer).unwrap()
        };
        assert_eq!(written("", b"", true), "MSG a.b 7 2\r\n12\r\n");
        assert_eq!(written("r", b"", true), "MSG a.b 7 r 2\r\n12\r\n");
        let headers = b"NATS/1.0\r\n\r\n";
        assert_eq!(written("r", headers, true), "HMSG a.b 7 r 12 14\r\nNATS/1.0\r\n\r\n12\r\n");
        assert_eq!(written("", headers, false), "MSG a.b 7 2\r\n12\r\n");
    }
}
