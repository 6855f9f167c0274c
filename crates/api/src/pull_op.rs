//! The commands behind JetStream's API: streams with an index by subject, conditional publishes,
//! removal of messages, and pull consumers. Since format 3.
//!
//! A *pull consumer* has no workers. A client reads its next messages with
//! [`PullQuery::Scan`](crate::pull_query::PullQuery::Scan), claims them with [`PullOp::Take`] and
//! reports the outcome with [`PullOp::Settle`].

use atoll_base::Feature;
use bytes::Bytes;

use crate::stream_op::{Appended, NewMessage, StreamOptions};

/// Bytes of [`Extras::metadata`] and of [`PullOptions::metadata`].
pub const METADATA_BYTES_MAX: usize = 4096;
/// Filters of a consumer or a scan.
pub const FILTERS_MAX: usize = 16;
/// Bytes of a filter, of a target, and of a subject in a stream with [`Extras`].
pub const SUBJECT_BYTES_MAX: usize = 1024;
/// Entries of [`PullOptions::wait_ms`].
pub const WAITS_MAX: usize = 64;
/// Offsets of one [`PullOp::Take`], and messages of one scan.
pub const TAKEN_MAX: usize = 1000;
/// Verdicts of one [`PullOp::Settle`].
pub const VERDICTS_MAX: usize = 1000;
/// Messages that one [`PullOp::Report`] claims.
pub const REPORTED_MAX: usize = 256;
/// The time for which [`PullOp::Report`] claims them, milliseconds.
pub const REPORT_WAIT_MS: u64 = 15_000;
/// Messages of one [`PullOp::Publish`] that have a [`Conditional::subject_filter`].
pub const FILTER_CONDITIONS_MAX: usize = 10;
/// Subjects that the search for the last match of such a filter reads.
pub const CONDITION_SUBJECTS_MAX: usize = 10_000;
/// Bytes by which a single message of a [`PullOp::Publish`] may exceed the limit of a publish. They
/// are for its subject and id, which NATS does not count in its payload. Since format 6.
pub const EXTRA_MESSAGE_BYTES: u64 = 64 << 10;
/// Bytes of the id in [`Rejected::LastId`].
pub const REJECTED_ID_BYTES_MAX: usize = 64;

/// Which messages a stream keeps within its limits.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Keep {
    /// All of them.
    #[default]
    Limits,
    /// A message is removed when a consumer whose filters match it has settled it.
    UntilAcked,
    /// A message is removed when no consumer whose filters match it has yet to settle it.
    WhileWanted,
}

/// The options that [`PullOp::Configure`] adds to a stream. A limit of 0 is no limit.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Extras {
    /// Which messages are kept. From format 6 on it may change, unless it is or becomes
    /// [`Keep::UntilAcked`].
    pub keep: Keep,
    /// A full stream refuses new messages instead of removing its oldest ones.
    pub discard_new: bool,
    /// Messages of one subject.
    pub per_subject_max: u64,
    /// A full subject refuses new messages instead of removing its oldest one.
    pub discard_new_per_subject: bool,
    /// The deduplication window, milliseconds; 0: two minutes.
    pub dedup_ms: u64,
    /// Bytes of a message's body and headers, the headers as NATS encodes them.
    pub message_bytes_max: u64,
    /// Pull consumers of the stream.
    pub consumers_max: u64,
    /// Whether messages may have a [`Rollup`].
    pub allows_rollup: bool,
    /// Whether messages expire by their [`MessageTtl`](crate::message_ttl::MessageTtl). Once it is
    /// set, a `Configure` leaves it so. Since format 5.
    pub allows_ttl: bool,
    /// When the last message of a subject expires, a *marker* with this time to live takes its
    /// place; 0: none does. It needs `allows_ttl`.
    pub marker_ttl_seconds: u64,
    /// The stream refuses new messages. Since format 5.
    pub is_sealed: bool,
    /// Stored for the caller.
    pub metadata: Bytes,
}

impl Extras {
    /// The later addition to [`Feature::JetStream`] that the options use, if they use one.
    #[must_use]
    pub fn extension(&self) -> Option<Feature> {
        (self.allows_ttl || self.is_sealed).then_some(Feature::Format5)
    }

    /// Whether the stream has JetStream's option `deny_delete`.
    #[must_use]
    pub fn denies_delete(&self) -> bool {
        self.has_in_metadata(r#""deny_delete":true"#)
    }

    /// Whether the stream has JetStream's option `deny_purge`.
    #[must_use]
    pub fn denies_purge(&self) -> bool {
        self.has_in_metadata(r#""deny_purge":true"#)
    }

    /// Whether the stream has JetStream's option `no_ack`.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.has_in_metadata(r#""no_ack":true"#)
    }

    /// The seconds to which a shorter time to live of a message is raised. Otherwise it could expire
    /// before an older one of its subject, and leave no marker. `None` without `allow_msg_ttl`.
    #[must_use]
    pub fn ttl_seconds_min(&self) -> Option<u64> {
        let is_allowed = self.allows_ttl || self.has_in_metadata(r#""allow_msg_ttl":true"#);
        is_allowed.then_some(if self.per_subject_max == 1 { 0 } else { self.marker_ttl_seconds })
    }

    /// Released builds store these options only in the JSON of the configuration, and could not
    /// read a new flag. A user's text can't look like such a field, since JSON escapes its quotes.
    fn has_in_metadata(&self, field: &str) -> bool {
        str::from_utf8(&self.metadata).is_ok_and(|json| json.contains(field))
    }
}

/// The earlier messages that a new one removes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Rollup {
    /// None.
    #[default]
    None,
    /// Those of its subject.
    Subject,
    /// All of the stream.
    All,
}

/// A message that is appended if its conditions hold.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Conditional {
    /// The message.
    pub message: NewMessage,
    /// The expected last offset of the stream; 0: it never had a message.
    pub last: Option<u64>,
    /// The expected last offset of the message's subject; 0: it has no message.
    pub last_of_subject: Option<u64>,
    /// `last_of_subject` is about the subjects that this [`matches()`], instead of the message's
    /// own. Since format 6.
    pub subject_filter: Option<Bytes>,
    /// The expected id of the last message. An id is known during the deduplication window.
    pub last_id: Option<Bytes>,
    /// The earlier messages that it removes.
    pub rollup: Rollup,
}

/// Why a message was not appended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Rejected {
    /// The last offset of the stream, or of the subject, is this one.
    Last(u64),
    /// The last message has this id, cut to [`REJECTED_ID_BYTES_MAX`]; empty if none is known.
    LastId(Bytes),
    /// The stream has its maximum number of messages.
    Messages,
    /// The message would exceed the stream's maximum bytes.
    Bytes,
    /// The subject has its maximum number of messages.
    PerSubject,
    /// The message exceeds [`Extras::message_bytes_max`], or its subject [`SUBJECT_BYTES_MAX`].
    TooLarge,
    /// The stream allows no rollup.
    Rollup,
    /// A rollup of over 10,000 messages or 64 MiB, `last_of_subject` without [`Extras`], or a
    /// `subject_filter` beyond its limits.
    Unsupported,
    /// The stream is sealed.
    Sealed,
}

/// Where a new consumer begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Start {
    /// At this offset, or the nearest one from the first message to the next.
    Offset(u64),
    /// At the first message appended at this time or later, milliseconds since 1970.
    Time(u64),
    /// At the last message that its filters match.
    Last,
    /// After the last message.
    New,
    /// With the last message of each subject. Needs [`Extras`].
    LastPerSubject,
}

/// How the messages of a consumer are settled.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Acks {
    /// When they are taken.
    None,
    /// An acknowledgement also settles all earlier messages.
    All,
    /// One by one.
    #[default]
    Explicit,
}

/// The options of a pull consumer. A limit of 0 is no limit.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct PullOptions {
    /// It gets the messages that one of these [`matches()`]; none: all messages.
    pub filters: Vec<Bytes>,
    /// How its messages are settled. Fixed when the consumer is created.
    pub acks: Acks,
    /// Time from the first, second, ... delivery of a message until it is due again, milliseconds.
    /// The last entry repeats. Only [`Acks::None`] needs none.
    pub wait_ms: Vec<u64>,
    /// Deliveries of one message.
    pub deliveries_max: u64,
    /// Messages that are taken and not settled.
    pub pending_max: u64,
    /// The consumer is deleted after so long without a command, milliseconds. From format 4 on, the
    /// time begins no earlier than the end of the wait of any open message.
    pub idle_ms: u64,
    /// The subject to which a gateway delivers; may be empty.
    pub target: Bytes,
    /// Stored for the caller.
    pub metadata: Bytes,
}

/// The outcome of a delivery.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The message was processed.
    Ack,
    /// It is due again.
    Nak {
        /// After so many milliseconds.
        delay_ms: u64,
    },
    /// It is still being processed: its wait begins again.
    Progress,
    /// It can't be processed. Settles this message alone, also with [`Acks::All`].
    Term,
}

/// A command on one stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PullOp {
    /// Creates a stream with an index by subject, or changes its options.
    Configure {
        /// Its limits; the retention must be `Limits`.
        options: StreamOptions,
        /// Its other options.
        extras: Extras,
        /// Whether the stream is to be created. Then nothing happens if it exists with equal
        /// options, and other options are `AlreadyExists`.
        creates: bool,
    },
    /// Appends messages, within the limits of a publish. Each succeeds or fails alone. If
    /// a stream without [`Extras`] has no space before any is appended, the command fails.
    Publish(Vec<Conditional>),
    /// Removes messages of a stream with [`Extras`]. Looks at 1,000 messages and 8 MiB at most.
    Remove {
        /// The first offset.
        from: u64,
        /// The offset after the last one.
        before: u64,
        /// Only messages that it [`matches()`] are removed.
        filter: Option<Bytes>,
    },
    /// Creates a pull consumer, or changes its options.
    PutConsumer {
        /// Its name.
        name: Bytes,
        /// Its options.
        options: PullOptions,
        /// Where it begins, if it is new.
        start: Start,
        /// Its expected version; `None`: it must be new. Otherwise `PreconditionFailed`.
        replaces: Option<u64>,
    },
    /// Claims messages that a scan returned. With no offsets and cursor 0 it only keeps the
    /// consumer from expiring, whatever its version.
    Take {
        /// The consumer.
        consumer: Bytes,
        /// Its version in the scan. Another one is `PreconditionFailed`.
        version: u64,
        /// The due messages, then the fresh ones in ascending order and without leaving one out.
        offsets: Vec<u64>,
        /// The consumer has no further message below this offset.
        cursor: u64,
    },
    /// Reports the outcome of deliveries. Offsets that are not open are ignored.
    Settle {
        /// The consumer.
        consumer: Bytes,
        /// The verdicts with their offsets.
        verdicts: Vec<(u64, Verdict)>,
    },
    /// Records that messages were reported as *used up*, and claims the next ones to report: those
    /// whose last wait is over. The claim extends that wait by [`REPORT_WAIT_MS`], after which
    /// another caller gets them. Since format 4.
    Report {
        /// The consumer.
        consumer: Bytes,
        /// The offsets of an earlier reply. Those that are not used up are ignored.
        reported: Vec<u64>,
    },
    /// Sets [`Extras::allows_ttl`]. Since format 5.
    AllowTtl,
    /// As [`Self::Settle`]. A stream that is restored or created again gives old offsets to new
    /// messages. It ignores a verdict on an earlier message at such an offset. Since format 6.
    SettleDated {
        /// The consumer.
        consumer: Bytes,
        /// The verdicts with their offsets, and when their messages were appended: milliseconds
        /// since 1970, or 0 if that is unknown.
        verdicts: Vec<(u64, Verdict, u64)>,
    },
    /// As [`Self::Take`]. The consumer keeps the times, so that [`Self::SettleDated`] reads no
    /// message. Since format 6.
    TakeDated {
        /// The consumer.
        consumer: Bytes,
        /// The version that the scan saw.
        version: u64,
        /// The offsets, and when their messages were appended: milliseconds since 1970.
        messages: Vec<(u64, u64)>,
        /// Where the next scan begins.
        cursor: u64,
    },
    /// As [`Self::Configure`] for a new stream, whose offsets don't begin at 1. Since format 6.
    CreateAt {
        /// Its limits.
        options: StreamOptions,
        /// Its other options.
        extras: Extras,
        /// The offset of its first message.
        first: u64,
    },
}

/// One delivery of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sent {
    /// Counts the consumer's deliveries, from 1.
    pub sequence: u64,
    /// Counts the message's deliveries, from 1.
    pub deliveries: u64,
}

/// The reply to a [`PullOp`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PullReply {
    /// The command succeeded.
    Done,
    /// The result of each message.
    Published(Vec<Result<Appended, Rejected>>),
    /// Messages were removed.
    Removed {
        /// How many.
        count: u64,
        /// The `from` of the next command; `before` if none is needed.
        resume: u64,
    },
    /// The delivery of each offset; `None` if the message is removed, settled or not due. From
    /// format 4 on, [`Acks::None`] also delivers a message that was removed since the scan.
    Taken(Vec<Option<Sent>>),
    /// The messages to report, each as its offset and its number of deliveries.
    UsedUp(Vec<(u64, u64)>),
    /// As [`Self::Published`], from a stream that [is silent](Extras::is_silent). Since format 6.
    PublishedSilently(Vec<Result<Appended, Rejected>>),
}

/// Whether some subject [`matches()`] both filters.
#[must_use]
pub fn filters_overlap(one: &[u8], other: &[u8]) -> bool {
    let [mut one, mut other] = [one, other].map(|it| it.split(|byte| *byte == b'.').peekable());
    loop {
        match (one.next(), other.next()) {
            (None, None) => return true,
            (Some(b">"), Some(_)) if one.peek().is_none() => return true,
            (Some(_), Some(b">")) if other.peek().is_none() => return true,
            (Some(a), Some(b)) if a == b || a == b"*" || b == b"*" => {}
            _ => return false,
        }
    }
}

/// Whether a filter matches a subject. The token `*` matches one token, a final `>` one or more.
#[must_use]
pub fn matches(filter: &[u8], subject: &[u8]) -> bool {
    let is_dot = |byte: &u8| *byte == b'.';
    let (mut wanted, mut tokens) = (filter.split(is_dot).peekable(), subject.split(is_dot));
    loop {
        match (wanted.next(), tokens.next()) {
            (None, None) => return true,
            (Some(b">"), Some(_)) if wanted.peek().is_none() => return true,
            (Some(one), Some(token)) if one == b"*" || one == token => {}
            _ => return false,
        }
    }
}
