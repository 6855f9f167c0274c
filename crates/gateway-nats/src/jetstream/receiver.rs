//! Who a dispatcher delivers to: a pull request, or a subscription that is bound to a push consumer.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::message_ttl::format_seconds;
use atoll_client::pull::PullInfo;
use atoll_cluster::subjects::Message;
use atoll_runtime::driver::Subjects;
use atoll_runtime::shares::Held;
use serde::Deserialize;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::Instant;

use super::super::client::NatsClient;
use super::super::open_pulls::OpenPull;
use super::consumer::Consumer;
use super::consumer_config::ConsumerConfig;
use super::error::is_denial;
use super::inbox::Inbox;
use super::json::{Unknown, limit, parse};

const HEARTBEAT_MIN: Duration = Duration::from_millis(10);
/// How much longer a request lives while the first read for it is in progress.
const FIRST_READ_GRACE: Duration = Duration::from_secs(1);
/// With flow control, a response is requested after so many bytes. Delivery stops at twice as many.
const FLOW_BYTES: u64 = 2 << 20;
/// On this status clients ask again at once.
pub(super) const LEADERSHIP_CHANGE: &str = "409 Leadership Change";
/// On this one they ask again when they have reconnected.
const SERVER_SHUTDOWN: &str = "409 Server Shutdown";

/// What a pull request holds while it waits.
pub(super) struct PullPermit {
    pub(super) open: Arc<OpenPull>,
    /// Whether the node is stopping.
    pub(super) stop: watch::Receiver<bool>,
    /// Counts it against the limit of its node and the share of its user.
    pub(super) _counted: (OwnedSemaphorePermit, Option<Held>),
}

/// The body of `CONSUMER.MSG.NEXT`. Durations are nanoseconds.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(super) struct PullRequest {
    batch: i64,
    max_bytes: i64,
    expires: i64,
    idle_heartbeat: u64,
    no_wait: bool,
    #[serde(flatten)]
    unknown: Unknown,
}

/// Whether a receiver was checked against the consumer's configuration.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Admission {
    New,
    /// The read in progress began after it arrived.
    Reading,
    Admitted,
}

/// What a receiver still takes.
#[derive(Clone, Copy, Default)]
pub(super) struct Demand {
    pub(super) messages: u64,
    pub(super) bytes: u64,
}

pub(super) struct Receiver {
    pub(super) inbox: Inbox,
    pub(super) admission: Admission,
    kind: Kind,
    heartbeat: Option<Duration>,
    /// When it last got a message or a heartbeat.
    sent_at: Instant,
    /// It takes nothing more.
    is_closed: bool,
}

enum Kind {
    Pull(Pull),
    /// With the state of flow control, if the consumer has it.
    Push(Option<Flow>),
}

struct Pull {
    request: PullRequest,
    messages_left: u64,
    bytes_left: Option<u64>,
    expires_at: Option<Instant>,
    permit: PullPermit,
}

/// Positions in the bytes that were delivered.
#[derive(Default)]
struct Flow {
    sent: u64,
    confirmed: u64,
    /// The position and the reply subject of the open request.
    requested: Option<(u64, String)>,
}

impl PullRequest {
    /// Reads an empty body, a number or JSON. The error is a status.
    pub(super) fn parse(body: &[u8]) -> Result<Self, String> {
        let bad = |why: &str| format!("400 Bad Request - {}", why.escape_debug());
        let mut request: Self = match str::from_utf8(body).map(|it| it.trim().parse()) {
            Ok(Ok(batch)) => Self { batch, ..Self::default() },
            _ => parse(body).map_err(|error| bad(&error.description))?,
        };
        request.unknown.refuse().map_err(|why| bad(&why))?;
        if request.idle_heartbeat.saturating_mul(2) > limit(request.expires).unwrap_or(0) {
            return Err(bad("heartbeat value too large"));
        }
        request.batch = request.batch.max(1);
        Ok(request)
    }

    /// Whether it waits for messages much longer than a commit takes.
    pub(super) fn waits_long(&self) -> bool {
        let is_long = |nanos| Duration::from_nanos(nanos) >= Duration::from_millis(500);
        !self.no_wait && limit(self.expires).is_none_or(is_long)
    }
}

impl Receiver {
    pub(super) fn pull(
        inbox: Inbox,
        request: PullRequest,
        arrived_at: Instant,
        permit: PullPermit,
    ) -> Self {
        let heartbeat = request.idle_heartbeat;
        let pull = Pull {
            messages_left: request.batch.unsigned_abs(),
            bytes_left: limit(request.max_bytes),
            expires_at: limit(request.expires).map(|it| arrived_at + Duration::from_nanos(it)),
            request,
            permit,
        };
        Self::new(inbox, Admission::New, Kind::Pull(pull), heartbeat)
    }

    pub(super) fn push(inbox: Inbox, config: &ConsumerConfig) -> Self {
        let kind = Kind::Push(config.flow_control.then(Flow::default));
        Self::new(inbox, Admission::Admitted, kind, config.idle_heartbeat)
    }

    fn new(inbox: Inbox, admission: Admission, kind: Kind, heartbeat_nanos: u64) -> Self {
        let heartbeat = Duration::from_nanos(heartbeat_nanos).max(HEARTBEAT_MIN);
        let heartbeat = (heartbeat_nanos > 0).then_some(heartbeat);
        Self { inbox, admission, kind, heartbeat, sent_at: Instant::now(), is_closed: false }
    }

    pub(super) fn is_open(&self) -> bool {
        !self.is_closed && !self.inbox.has_ended()
    }

    pub(super) fn is_pull(&self) -> bool {
        matches!(self.kind, Kind::Pull(_))
    }

    /// Whether it is a request for the messages that are there now.
    pub(super) fn is_no_wait(&self) -> bool {
        matches!(&self.kind, Kind::Pull(pull) if pull.request.no_wait)
    }

    /// Ends it. A pull request gets the status.
    pub(super) fn close(&mut self, status: &str) {
        self.end(Some(status));
    }

    /// The only way in which it ends (JETSTREAM-8).
    fn end(&mut self, status: Option<&str>) {
        if !std::mem::replace(&mut self.is_closed, true)
            && let Kind::Pull(pull) = &self.kind
        {
            pull.permit.open.end(|| _ = status.inspect(|it| self.inbox.status(it)));
        }
    }

    /// As [`Self::close`], with the part of the request that was not served.
    pub(super) fn close_with_rest(&mut self, status: &str) {
        if let Kind::Pull(Pull { messages_left, bytes_left, .. }) = self.kind {
            let bytes = bytes_left.unwrap_or(0);
            self.close(&format!(
                "{status}\r\nNats-Pending-Messages: {messages_left}\r\nNats-Pending-Bytes: {bytes}"
            ));
        }
    }

    /// Admits or refuses a pull request, behind `waiting` others.
    pub(super) fn admit(&mut self, config: &ConsumerConfig, waiting: usize) {
        self.admission = Admission::Admitted;
        let Kind::Pull(Pull { request, .. }) = &self.kind else { return };
        let exceeds = |value, max| max > 0 && limit(value).is_some_and(|it| it > max);
        let refusal = if config.is_push() {
            "Consumer is push based".to_owned()
        } else if exceeds(request.batch, config.max_batch) {
            format!("Exceeded MaxRequestBatch of {}", config.max_batch)
        } else if exceeds(request.expires, config.max_expires) {
            let max = Duration::from_nanos(config.max_expires);
            let is_whole = max.subsec_nanos() == 0;
            let max = if is_whole { format_seconds(max.as_secs()) } else { format!("{max:?}") };
            format!("Exceeded MaxRequestExpires of {max}")
        } else if exceeds(request.max_bytes, config.max_bytes) {
            format!("Exceeded MaxRequestMaxBytes of {}", config.max_bytes)
        } else if waiting >= config.max_waiting {
            return self.refuse_as_one_too_many();
        } else {
            return;
        };
        self.close(&format!("409 {refusal}"));
    }

    /// Ends a pull request because too many others are waiting.
    pub(super) fn refuse_as_one_too_many(&mut self) {
        match self.heartbeat {
            // Its client asks again when the heartbeats fail. On a status it would do so at once,
            // and without end.
            Some(_) => self.end(None),
            None => self.close("409 Exceeded MaxWaiting"),
        }
    }

    /// Returns what it takes now. Closes it if its user may no longer consume (JETSTREAM-5).
    pub(super) fn demand(&mut self, consumer: &Consumer) -> Demand {
        if !self.is_open() || !self.inbox.has_space() {
            return Demand::default();
        }
        if let Err(failure) = self.inbox.check_rights(&consumer.stream) {
            if is_denial(&failure) {
                self.inbox.report_denial();
                self.close("403 Permission Denied");
            }
            return Demand::default();
        }
        let messages = self.inbox.messages_left();
        match &self.kind {
            Kind::Pull(pull) => Demand {
                messages: messages.min(pull.messages_left),
                bytes: pull.bytes_left.unwrap_or(u64::MAX),
            },
            Kind::Push(Some(flow)) if flow.is_stalled() => Demand::default(),
            Kind::Push(_) => Demand { messages, bytes: u64::MAX },
        }
    }

    /// Buffers a delivery, and returns whether it was taken. Call [`Self::end_batch`] soon.
    pub(super) fn deliver(&mut self, message: &Message<'_>) -> bool {
        let is_taken = self.inbox.put(message);
        match &mut self.kind {
            Kind::Pull(pull) => {
                pull.messages_left = pull.messages_left.saturating_sub(1);
                pull.bytes_left = pull.bytes_left.map(|it| it.saturating_sub(size(message)));
                match (pull.messages_left, pull.bytes_left) {
                    (0, None) | (_, Some(0)) => self.end(None),
                    // A client that counts bytes would wait for the rest.
                    (0, Some(_)) => self.close_with_rest("409 Batch Completed"),
                    _ => {}
                }
            }
            Kind::Push(Some(flow)) => flow.sent += size(message),
            Kind::Push(None) => {}
        }
        is_taken
    }

    pub(super) fn end_batch(&mut self, consumer: &Consumer) {
        self.sent_at = Instant::now();
        self.request_flow(consumer);
        self.inbox.flush();
    }

    fn request_flow(&mut self, consumer: &Consumer) {
        if let Kind::Push(Some(flow)) = &mut self.kind
            && flow.requested.is_none()
            && flow.sent - flow.confirmed >= FLOW_BYTES
        {
            let (stream, name) = consumer.names();
            let reply = format!("$JS.FC.{stream}.{name}.{}", flow.sent);
            self.inbox.status_with_reply("100 FlowControl Request", &reply);
            flow.requested = Some((flow.sent, reply));
        }
    }

    /// Takes the client's response to the flow control request for a position.
    pub(super) fn on_flow(&mut self, consumer: &Consumer, position: u64) {
        if let Kind::Push(Some(flow)) = &mut self.kind
            && flow.requested.take_if(|(it, _)| *it == position).is_some()
        {
            flow.confirmed = position;
            self.request_flow(consumer);
        }
    }

    /// Ends a request that does not wait, since there are no more messages for now. If it has an
    /// expiry, it waits for its first message.
    pub(super) fn on_drained(&mut self) {
        let Kind::Pull(pull) = &self.kind else { return };
        if !pull.request.no_wait || self.admission != Admission::Admitted {
            return;
        }
        if pull.has_messages() || pull.expires_at.is_none() {
            self.close("404 No Messages");
        }
    }

    /// Ends a request that does not wait, if it has had a message, or if the `ahead` messages that
    /// other requests ask for are more than the `held` ones that `max_ack_pending` holds back.
    /// Returns what it still asks for.
    pub(super) fn on_held_back(&mut self, held: u64, ahead: u64) -> u64 {
        let Kind::Pull(pull) = &self.kind else { return 0 };
        if !self.is_open() || self.admission != Admission::Admitted {
            return 0;
        }
        if pull.request.no_wait && (pull.has_messages() || ahead > held) {
            self.close(if pull.has_messages() {
                "404 No Messages"
            } else {
                "408 Requests Pending"
            });
            return 0;
        }
        pull.messages_left
    }

    fn expires_at(&self) -> Option<Instant> {
        let Kind::Pull(pull) = &self.kind else { return None };
        let is_admitted = self.admission == Admission::Admitted;
        pull.expires_at.map(|it| if is_admitted { it } else { it + FIRST_READ_GRACE })
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.heartbeat.map(|it| self.sent_at + it).into_iter().chain(self.expires_at()).min()
    }

    /// Expires it or sends a heartbeat, if that is due. Without `info` the consumer is unreachable,
    /// and the missing heartbeats tell the client.
    pub(super) fn on_time(&mut self, now: Instant, info: Option<&PullInfo>) {
        if self.expires_at().is_some_and(|it| it <= now) {
            return self.close_with_rest("408 Request Timeout");
        }
        if self.heartbeat.is_none_or(|it| now < self.sent_at + it) {
            return;
        }
        self.sent_at = now;
        let Some(info) = info.filter(|_| self.is_open()) else { return };
        let (sequence, offset) = (info.sequence, info.cursor.saturating_sub(1));
        let mut status = format!(
            "100 Idle Heartbeat\r\nNats-Last-Consumer: {sequence}\r\nNats-Last-Stream: {offset}"
        );
        if let Kind::Push(Some(flow @ Flow { requested: Some((_, reply)), .. })) = &self.kind
            && flow.is_stalled()
        {
            status += &format!("\r\nNats-Consumer-Stalled: {reply}");
        }
        self.inbox.status(status);
    }
}

impl Drop for Receiver {
    /// An open request is dropped only with its dispatcher: when the node stops, or by a panic.
    fn drop(&mut self) {
        if let Kind::Pull(pull) = &self.kind {
            let is_stopping = *pull.permit.stop.borrow();
            self.close(if is_stopping { SERVER_SHUTDOWN } else { LEADERSHIP_CHANGE });
        }
    }
}

/// Ends the open pull requests of a connection that is about to close (JETSTREAM-8).
pub(crate) fn end_pulls(subjects: &Arc<Subjects>, client: &Arc<NatsClient>) {
    client.pulls.end_all(|reply| {
        Inbox::of_reply(subjects, client, reply).inspect(|it| it.status(SERVER_SHUTDOWN));
    });
}

impl Pull {
    fn has_messages(&self) -> bool {
        self.messages_left < self.request.batch.unsigned_abs()
    }
}

impl Flow {
    fn is_stalled(&self) -> bool {
        self.sent - self.confirmed >= 2 * FLOW_BYTES
    }
}

/// The bytes that a delivery counts against `max_bytes`.
pub(super) fn size(message: &Message<'_>) -> u64 {
    (message.subject.len() + message.reply.len() + message.size()) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_pull_request() {
        let sample = r#"{"batch": 5, "expires": 9000, "idle_heartbeat": 10, "max_bytes": 1}"#;
        atoll_fuzz::check_from([sample, "3"], |bytes| PullRequest::parse(&bytes));
    }
}
