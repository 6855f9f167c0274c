//! Stream commands, their replies, and the types that readers and workers see.

use atoll_base::{LeaseId, Term, Timestamp};
use bytes::Bytes;

use crate::control_op::ControlOp;
use crate::expiry::Expiry;
use crate::lock_op::Token;
pub use crate::message::{
    DELAY_MS_MAX, Header, JOB_NAME_HEADER, MESSAGE_KEY_BYTES_MAX, Message, NewMessage, YEAR_MS,
    check_delay, job_name,
};
use crate::pull_op::PullOp;
use crate::queue_op::{NamedPublish, QueueOp};
use crate::queued_job::{QueuedJobId, cut_error};

/// Messages of one publish.
pub const MESSAGES_PER_PUBLISH_MAX: u64 = 1000;
/// Bytes of the messages of one publish.
pub const PUBLISH_BYTES_MAX: u64 = 1 << 20;

/// Bytes of the name of a stream, a consumer or a job.
pub const NAME_BYTES_MAX: usize = 256;
/// Tries per message, unless the worker sets another number.
pub const TRIES_DEFAULT: u64 = 5;

/// The name suffix of dead-letter streams.
const DEAD_SUFFIX: &[u8] = b".dead";

/// The name whose shard holds the stream: `jobs.dead` is in the shard of `jobs`.
#[must_use]
pub fn stream_home(name: &Bytes) -> Bytes {
    match name.strip_suffix(DEAD_SUFFIX) {
        Some(home) => name.slice(..home.len()),
        None => name.clone(),
    }
}

/// Returns the name of the dead-letter stream of `stream`.
#[must_use]
pub fn dead_letters_of(stream: &[u8]) -> Bytes {
    Bytes::from([stream, DEAD_SUFFIX].concat())
}

/// Returns the stream that holds a job of `stream`.
#[must_use]
pub fn stream_of_job(stream: &Bytes, job: QueuedJobId) -> Bytes {
    if job.is_dead { dead_letters_of(stream) } else { stream.clone() }
}

/// Whether the name is that of a dead-letter stream.
#[must_use]
pub fn is_dead_letters(name: &[u8]) -> bool {
    name.ends_with(DEAD_SUFFIX)
}

/// When messages are removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retention {
    /// The oldest messages are removed when the stream exceeds a limit.
    Limits,
    /// Messages are removed once every consumer has acknowledged them. A full stream refuses new
    /// ones.
    Work,
}

/// The retention options of a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamOptions {
    /// When messages are removed.
    pub retention: Retention,
    /// Maximum age of messages, milliseconds; not for work streams.
    pub max_age_ms: Option<u64>,
    /// Maximum encoded size of all messages.
    pub max_bytes: u64,
    /// Maximum number of messages.
    pub max_messages: Option<u64>,
}

impl Default for StreamOptions {
    fn default() -> Self {
        Self {
            retention: Retention::Limits,
            max_age_ms: None,
            max_bytes: 1 << 30,
            max_messages: None,
        }
    }
}

/// New limits for a stream. Those that are `None` stay as they are.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct StreamUpdate {
    /// Maximum age of messages, milliseconds; 0 removes the limit. Not for work streams.
    pub max_age_ms: Option<u64>,
    /// Maximum encoded size of all messages, at least 1.
    pub max_bytes: Option<u64>,
    /// Maximum number of messages; 0 removes the limit. Not for dead-letter streams.
    pub max_messages: Option<u64>,
}

/// A client that receives messages for a consumer until it leaves or its lease ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Worker {
    /// Its lease.
    pub lease: LeaseId,
    /// Distinguishes the workers of one lease.
    pub number: u64,
}

/// Adds a worker to a consumer, creating the consumer if needed. Joining again changes the worker's
/// prefetch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinOp {
    /// The stream.
    pub stream: Bytes,
    /// The consumer.
    pub consumer: Bytes,
    /// The worker.
    pub worker: Worker,
    /// How many unacknowledged messages it may have.
    pub prefetch: u64,
    /// Where a new consumer begins; `None`: at the first message of a work stream, else after the
    /// last one.
    pub from: Option<u64>,
    /// Whether messages of one key are processed one at a time, in order. Fixed when the consumer
    /// is created.
    pub by_key: bool,
    /// After how many failures a message of this worker goes to the dead-letter stream; 0: never.
    /// `None`: 5. Before format 8 it applies to all workers, and `None` leaves it unchanged.
    pub tries: Option<u64>,
    /// The acknowledgement timeout, milliseconds; 0 or `None`: none. Before format 8 it is shared
    /// like `tries`.
    pub hold_ms: Option<u64>,
    /// Whether the worker sends a [`WorkerReport`] about the messages that its program gets.
    /// Otherwise the program counts as having each message from its assignment on. Since format 4.
    pub reports: bool,
    /// With `reports`: the worker reserves the deliveries that count against a rate, so they may
    /// lapse while it is silent (STREAM-17). Since format 6.
    pub may_lapse: bool,
    /// The worker applies `tries` and `hold_ms` itself, and the shard only shows them. Since format 8.
    pub is_runner: bool,
}

/// What a worker's program has received. A program gets its deliveries in the order of their tokens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WorkerReport {
    /// The stream.
    pub stream: Bytes,
    /// The consumer.
    pub consumer: Bytes,
    /// The worker.
    pub worker: Worker,
    /// Counts the worker's reports from 1. One that arrives after a later one does not change
    /// whether the worker is busy.
    pub number: u64,
    /// The program has received the deliveries up to this token. Their holds begin.
    pub started: Token,
    /// What the program does now.
    pub state: WorkerState,
}

/// The state of a worker's program.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WorkerState {
    /// It asks for messages.
    Asking,
    /// It does not ask for messages. The worker is assigned no more, and those that wait may go to
    /// idle workers, the oldest first. So the worker must reserve the next one.
    Busy,
    /// It asks for messages and is about to get this delivery. Refused unless the worker still has
    /// it.
    Reserving(Token),
    /// It has ended without closing the worker. This has the effect of the end of the lease.
    Crashed,
}

/// Identifies one delivery of a message to a worker.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DeliveryId {
    /// The stream.
    pub stream: Bytes,
    /// The consumer.
    pub consumer: Bytes,
    /// The message.
    pub offset: u64,
    /// The delivery's token; one of an earlier delivery is refused.
    pub token: Token,
}

/// A command on streams.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StreamOp {
    /// Creates a stream. Nothing happens if it exists with options that match.
    Create {
        /// Its name.
        stream: Bytes,
        /// The retention options of a stream.
        options: StreamOptions,
    },
    /// Deletes a stream with its messages, consumers and dead letters.
    Delete {
        /// Its name.
        stream: Bytes,
    },
    /// Appends messages: all or none.
    Publish {
        /// The stream.
        stream: Bytes,
        /// 1 to [`MESSAGES_PER_PUBLISH_MAX`].
        messages: Vec<NewMessage>,
    },
    /// Adds a worker.
    Join(JoinOp),
    /// Removes a worker. Its messages are reassigned without counting a failure.
    Leave {
        /// The stream.
        stream: Bytes,
        /// The consumer.
        consumer: Bytes,
        /// The worker.
        worker: Worker,
    },
    /// Acknowledges a message.
    Ack(DeliveryId),
    /// A message could not be processed; it is delivered again after a backoff.
    Nak {
        /// The delivery.
        delivery: DeliveryId,
        /// The backoff, milliseconds; `None`: one that doubles with each failure.
        pause_ms: Option<u64>,
    },
    /// The backoff after a failure is over. Proposed by the leader only.
    EndBackoff {
        /// The delivery that failed.
        delivery: DeliveryId,
        /// The proposing leader's term; the command is refused in an entry of another term.
        term: Term,
    },
    /// A delivery was not acknowledged in time. Proposed by the leader only.
    EndHold {
        /// The delivery.
        delivery: DeliveryId,
        /// The proposing leader's term; the command is refused in an entry of another term.
        term: Term,
    },
    /// Deletes a consumer.
    DeleteConsumer {
        /// The stream.
        stream: Bytes,
        /// The consumer.
        consumer: Bytes,
    },
    /// Changes the limits of a stream. Since format 3.
    Update {
        /// The stream.
        stream: Bytes,
        /// The new limits.
        update: StreamUpdate,
    },
    /// Moves the oldest dead letters to the end of their stream, as many as fit into it and into
    /// one publish. The reply has their new offsets. Since format 3.
    Redrive {
        /// The stream, not its dead-letter stream.
        stream: Bytes,
        /// Dead letters from this offset on stay.
        before: u64,
        /// Maximum number of messages.
        limit: u64,
    },
    /// Says which messages a worker's program has received. Since format 4.
    Report(WorkerReport),
    /// A command for JetStream's API. Its reply is [`Reply::Pull`](crate::Reply::Pull). Since
    /// format 3.
    Pull {
        /// The stream.
        stream: Bytes,
        /// The command.
        op: PullOp,
    },
    /// A command on a pause, on limits or on a schedule. Since format 5.
    Control {
        /// The stream.
        stream: Bytes,
        /// The consumer or the schedule.
        name: Bytes,
        /// The command.
        op: ControlOp,
    },
    /// A `Nak` with its reason. Since format 6.
    Fail {
        /// The delivery.
        delivery: DeliveryId,
        /// As in a `Nak`.
        pause_ms: Option<u64>,
        /// It becomes the job's last error.
        reason: String,
    },
    /// A command on jobs. Since format 6.
    Queue {
        /// The stream.
        stream: Bytes,
        /// The command.
        op: QueueOp,
    },
    /// Makes a job a dead letter, whatever tries it has left. Since format 7.
    Reject {
        /// The delivery.
        delivery: DeliveryId,
        /// It becomes the job's last error.
        reason: String,
    },
    /// Gives a job back until a time, without a failure. Since format 7.
    Postpone {
        /// The delivery.
        delivery: DeliveryId,
        /// When the job is due again.
        until: Expiry,
    },
}

impl StreamOp {
    /// Returns the name of the stream.
    #[must_use]
    pub fn stream(&self) -> &Bytes {
        match self {
            Self::Create { stream, .. }
            | Self::Delete { stream }
            | Self::Publish { stream, .. }
            | Self::Join(JoinOp { stream, .. })
            | Self::Leave { stream, .. }
            | Self::Report(WorkerReport { stream, .. })
            | Self::Ack(DeliveryId { stream, .. })
            | Self::Nak { delivery: DeliveryId { stream, .. }, .. }
            | Self::EndBackoff { delivery: DeliveryId { stream, .. }, .. }
            | Self::EndHold { delivery: DeliveryId { stream, .. }, .. }
            | Self::Update { stream, .. }
            | Self::Redrive { stream, .. }
            | Self::Pull { stream, .. }
            | Self::Queue { stream, .. }
            | Self::Fail { delivery: DeliveryId { stream, .. }, .. }
            | Self::Reject { delivery: DeliveryId { stream, .. }, .. }
            | Self::Postpone { delivery: DeliveryId { stream, .. }, .. }
            | Self::Control { stream, .. }
            | Self::DeleteConsumer { stream, .. } => stream,
        }
    }
}

/// A step of a transaction on a stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StreamStep {
    /// Appends a message.
    Publish {
        /// The stream.
        stream: Bytes,
        /// The message.
        message: NewMessage,
    },
    /// Acknowledges a message.
    Ack(DeliveryId),
    /// Gives a message back, as [`StreamOp::Nak`] does. Since format 5.
    Nak {
        /// The delivery.
        delivery: DeliveryId,
        /// The backoff, milliseconds; `None`: one that doubles with each failure.
        pause_ms: Option<u64>,
    },
    /// A `Nak` with its reason. Since format 6.
    Fail {
        /// The delivery.
        delivery: DeliveryId,
        /// As in a `Nak`.
        pause_ms: Option<u64>,
        /// It becomes the job's last error.
        reason: String,
    },
    /// Removes a job unless a worker has it. Its result is that of a delete, whose count is 0 if it
    /// came too late. Since format 6.
    Cancel {
        /// The stream.
        stream: Bytes,
        /// The job.
        job: QueuedJobId,
    },
    /// Appends a message that is due at a time. Since format 6.
    PublishAt {
        /// The stream.
        stream: Bytes,
        /// Its own delay is ignored.
        message: NewMessage,
        /// The time.
        due: Timestamp,
    },
    /// Makes a job a dead letter, whatever tries it has left. Since format 7.
    Reject {
        /// The delivery.
        delivery: DeliveryId,
        /// It becomes the job's last error.
        reason: String,
    },
    /// Gives a job back until a time, without a failure. Since format 7.
    Postpone {
        /// The delivery.
        delivery: DeliveryId,
        /// When the job is due again.
        until: Expiry,
    },
    /// Appends a named job. Its result is that of a publish. Since format 7.
    PublishNamed {
        /// The stream.
        stream: Bytes,
        /// The job.
        job: Box<NamedPublish>,
    },
    /// Removes the jobs of a name that no worker has. Its result is that of a delete of so many
    /// jobs. Since format 7.
    CancelNamed {
        /// The stream.
        stream: Bytes,
        /// The name.
        name: Bytes,
    },
    /// In an intent, it takes the place of a named job that this job has kept out. No worker gets
    /// this job until the intent is resolved. Clients can't send it. Since format 7.
    #[doc(hidden)]
    KeepJob {
        /// The stream.
        stream: Bytes,
        /// The job.
        offset: u64,
    },
}

impl StreamStep {
    /// A `Fail`, or a `Nak` if the reason is empty.
    #[must_use]
    pub fn nak_with_reason(delivery: DeliveryId, pause_ms: Option<u64>, reason: &str) -> Self {
        match cut_error(reason) {
            "" => Self::Nak { delivery, pause_ms },
            reason => Self::Fail { delivery, pause_ms, reason: reason.to_owned() },
        }
    }

    /// A `Reject` with the part of the reason that is kept.
    #[must_use]
    pub fn reject(delivery: DeliveryId, reason: &str) -> Self {
        Self::Reject { delivery, reason: cut_error(reason).to_owned() }
    }

    /// Returns the message that the step appends.
    #[must_use]
    pub fn message(&self) -> Option<&NewMessage> {
        match self {
            Self::Publish { message, .. } | Self::PublishAt { message, .. } => Some(message),
            Self::PublishNamed { job, .. } => Some(&job.message),
            Self::Ack(_)
            | Self::Nak { .. }
            | Self::Fail { .. }
            | Self::Reject { .. }
            | Self::Postpone { .. }
            | Self::Cancel { .. }
            | Self::CancelNamed { .. }
            | Self::KeepJob { .. } => None,
        }
    }

    /// Returns the name of the job that the step publishes or cancels.
    #[must_use]
    pub fn job_name(&self) -> Option<&Bytes> {
        if let Self::PublishNamed { job, .. } = self {
            return Some(&job.name);
        }
        if let Self::CancelNamed { name, .. } = self { Some(name) } else { None }
    }

    /// Returns the stream and the offset of the job that no worker may get while the step is prepared.
    #[must_use]
    pub fn locked_job(&self) -> Option<(Bytes, u64)> {
        if let Self::Cancel { stream, job } = self {
            return Some((stream_of_job(stream, *job), job.offset));
        }
        if let Self::KeepJob { stream, offset } = self {
            Some((stream.clone(), *offset))
        } else {
            None
        }
    }

    /// Returns the delivery that the step ends.
    #[must_use]
    pub fn delivery(&self) -> Option<&DeliveryId> {
        match self {
            Self::Publish { .. }
            | Self::PublishAt { .. }
            | Self::PublishNamed { .. }
            | Self::Cancel { .. }
            | Self::CancelNamed { .. }
            | Self::KeepJob { .. } => None,
            Self::Ack(delivery)
            | Self::Nak { delivery, .. }
            | Self::Fail { delivery, .. }
            | Self::Reject { delivery, .. }
            | Self::Postpone { delivery, .. } => Some(delivery),
        }
    }

    /// Returns the name of the stream.
    #[must_use]
    pub fn stream(&self) -> &Bytes {
        match self {
            Self::Publish { stream, .. }
            | Self::PublishAt { stream, .. }
            | Self::PublishNamed { stream, .. }
            | Self::CancelNamed { stream, .. }
            | Self::KeepJob { stream, .. }
            | Self::Cancel { stream, .. } => stream,
            Self::Ack(delivery)
            | Self::Nak { delivery, .. }
            | Self::Fail { delivery, .. }
            | Self::Reject { delivery, .. }
            | Self::Postpone { delivery, .. } => &delivery.stream,
        }
    }
}

/// The result of publishing one message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Appended {
    /// Its offset.
    pub offset: u64,
    /// The id was a duplicate; `offset` is that of the original message.
    pub duplicate: bool,
}

/// The reply to a command on streams.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StreamReply {
    /// The command succeeded.
    Done,
    /// The messages were appended.
    Published(Vec<Appended>),
    /// The worker joined.
    Joined {
        /// The next offset that the consumer reads from the stream.
        cursor: u64,
    },
}

/// A message assigned to a worker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Delivery {
    /// The token to acknowledge it with; later deliveries have larger ones.
    pub token: Token,
    /// How often it has failed before.
    pub failures: u64,
    /// The message.
    pub message: Message,
    /// The acknowledgement timeout that the shard applies, milliseconds; 0: none.
    pub hold_ms: u64,
    /// As [`ConsumerInfo::by_key`].
    pub by_key: bool,
    /// A worker crashed while its program may have had the message.
    pub is_suspect: bool,
    /// The consumer has a rate, so the worker should report at once when its program gets it.
    pub is_rate_limited: bool,
    /// The [checksum](crate::stream_id::stream_checksum) in the ids of the stream's jobs.
    pub stream_checksum: u32,
}

/// The deliveries that a worker has, without their messages.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct HeldDeliveries {
    /// Their tokens, ascending.
    pub tokens: Vec<Token>,
    /// The shard knows that the program has got those up to this token.
    pub started: Token,
    /// The consumer is paused or above a limit, so the program should begin no more of them.
    pub is_over_limit: bool,
}

/// The state of a delivery.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeliveryState {
    /// The worker has the message.
    Held,
    /// It failed, and the backoff is not over.
    Retrying,
    /// Neither: the delivery has ended.
    Over,
}

/// One page of a stream's messages, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MessagePage {
    /// Distinguishes the stream from an earlier one with the same name.
    pub birth: u64,
    /// The first offset that is kept.
    pub first: u64,
    /// The offset of the next message that is published.
    pub next: u64,
    /// The messages, as many as fit.
    pub messages: Vec<Message>,
}

/// The state of a consumer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConsumerInfo {
    /// Its name.
    pub name: Bytes,
    /// The next offset that the consumer reads from the stream.
    pub cursor: u64,
    /// The offsets below the cursor that are not acknowledged, ascending. Of the messages that wait
    /// for their due time, their key or their turn after that, all consumers together list at most
    /// 200,000.
    pub unacknowledged: Vec<u64>,
    /// Messages that are due and not assigned to a worker yet.
    pub waiting: u64,
    /// Messages assigned to workers and not acknowledged yet.
    pub held: u64,
    /// Messages that wait for their next try. This is unrelated to a pause of the consumer.
    pub paused: u64,
    /// Delayed messages that are not due yet.
    pub delayed: u64,
    /// Messages without tries left that wait for space in the dead-letter stream.
    pub spent: u64,
    /// Messages that retention removed before they were acknowledged.
    pub lost: u64,
    /// Failures so far.
    pub failures: u64,
    /// Workers.
    pub workers: u64,
    /// Whether messages of one key are processed in order.
    pub by_key: bool,
    /// The tries of the worker that has joined last; 0: no limit.
    pub tries: u64,
    /// The acknowledgement timeout of that worker, milliseconds; 0: none.
    pub hold_ms: u64,
}

/// The state of a stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StreamInfo {
    /// The retention options of a stream.
    pub options: StreamOptions,
    /// Distinguishes the stream from an earlier one with the same name.
    pub birth: u64,
    /// The first offset that is kept.
    pub first: u64,
    /// The offset of the next message that is published.
    pub next: u64,
    /// Total encoded size of its messages.
    pub bytes: u64,
    /// When the first message that is kept was appended.
    pub oldest: Option<Timestamp>,
    /// Its consumers, by name.
    pub consumers: Vec<ConsumerInfo>,
}

/// The state of a stream, with the number of its messages.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct StreamStatus {
    /// Its options, offsets and consumers.
    pub info: StreamInfo,
    /// Messages that are kept. In a work stream, acknowledged ones leave gaps between the offsets.
    pub messages: u64,
}

impl StreamStatus {
    /// Combines the two parts.
    #[must_use]
    pub fn new(info: StreamInfo, messages: u64) -> Self {
        Self { info, messages }
    }
}
