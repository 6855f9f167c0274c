//! Read-only queries on streams.

use atoll_api::control_op::{ScheduleRange, StreamControls};
use atoll_api::pull_query::{PullQuery, PullResponse};
use atoll_api::queue_op::{FindJob, FoundJob, FoundJobs, JobsQuery};
use atoll_api::stream_op::HeldDeliveries;
use atoll_api::{Delivery, MessagePage, StreamStatus, Token, Worker};
use bytes::Bytes;

/// A read of a stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StreamQuery {
    /// A page of messages.
    Messages(MessagesQuery),
    /// Long-polls for messages newly assigned to a worker; the response is empty on timeout. A
    /// worker always has one such request in flight.
    Deliveries {
        /// The stream.
        stream: Bytes,
        /// The consumer.
        consumer: Bytes,
        /// The polling worker.
        worker: Worker,
        /// The last token seen; deliveries come in the order of tokens.
        after: Token,
    },
    /// The tokens of a worker's deliveries. A node of 0.5.0 takes it for `Deliveries`.
    Held {
        /// The stream.
        stream: Bytes,
        /// The consumer.
        consumer: Bytes,
        /// The worker.
        worker: Worker,
        /// Only a node of 0.5.0 reads it.
        after: Token,
    },
    /// One job. Since format 8.
    Job {
        /// The stream.
        stream: Bytes,
        /// The job.
        which: FindJob,
    },
    /// The state of the stream and its consumers.
    Info {
        /// The stream.
        stream: Bytes,
        /// Leaves out the offsets of unacknowledged messages.
        counts_only: bool,
        /// Leaves out the offsets of deferred messages, which no worker has.
        without_deferred: bool,
    },
    /// The pauses, limits and schedules of the stream.
    Controls {
        /// The stream.
        stream: Bytes,
        /// Asks only for the controls of this name. Such a consumer is listed even without any.
        only: Option<Bytes>,
        /// Without `only`: the schedules to list.
        range: ScheduleRange,
    },
    /// The jobs of a consumer.
    Jobs {
        /// The stream.
        stream: Bytes,
        /// The query.
        query: JobsQuery,
    },
    /// The birth of the stream, which those who may only publish can ask for too. Since format 8.
    Birth {
        /// The stream.
        stream: Bytes,
        /// Unless this is 0, a stream that never had a message at this offset is not found.
        reached: u64,
    },
    /// The names of the shard's streams.
    List,
    /// A query for JetStream's API. A scan that waits gets empty `Deliveries` on timeout.
    Pull {
        /// The stream.
        stream: Bytes,
        /// The query.
        query: PullQuery,
    },
    /// The shard's pull consumers whose target is one of these subjects.
    Targets(Vec<Bytes>),
}

/// Which messages are read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MessagesQuery {
    /// The stream.
    pub stream: Bytes,
    /// Identifies the stream for a resuming reader; a recreated stream of that name is refused.
    pub birth: Option<u64>,
    /// Where to begin.
    pub from: ReadFrom,
    /// The page size.
    pub limit: u64,
    /// Whether to wait for a message when there is none yet.
    pub waits: bool,
}

/// Where a reader begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadFrom {
    /// At this offset, or the first one that is kept.
    Offset(u64),
    /// At the first message that is at most so old, milliseconds.
    Age(u64),
    /// At the first message appended at this time or later, milliseconds since 1970.
    Time(u64),
    /// After the last message.
    End,
}

impl StreamQuery {
    /// The stream that it reads, if any.
    #[must_use]
    pub fn stream(&self) -> Option<&Bytes> {
        match self {
            Self::Messages(MessagesQuery { stream, .. })
            | Self::Deliveries { stream, .. }
            | Self::Pull { stream, .. }
            | Self::Controls { stream, .. }
            | Self::Jobs { stream, .. }
            | Self::Job { stream, .. }
            | Self::Held { stream, .. }
            | Self::Birth { stream, .. }
            | Self::Info { stream, .. } => Some(stream),
            Self::List | Self::Targets(_) => None,
        }
    }

    /// Whether it may wait until its deadline.
    #[must_use]
    pub fn may_wait(&self) -> bool {
        match self {
            Self::Messages(query) => query.waits,
            Self::Deliveries { .. } => true,
            Self::Pull { query: PullQuery::Scan { unless, .. }, .. } => unless.is_some(),
            Self::Info { .. }
            | Self::Controls { .. }
            | Self::Jobs { .. }
            | Self::Job { .. }
            | Self::Held { .. }
            | Self::Birth { .. }
            | Self::List
            | Self::Pull { .. }
            | Self::Targets(_) => false,
        }
    }
}

/// The response to a [`StreamQuery`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StreamQueryResponse {
    /// Messages.
    Messages {
        /// The page.
        page: MessagePage,
        /// The offset that the next page begins with.
        resume: u64,
    },
    /// The messages assigned to a worker.
    Deliveries(Vec<Delivery>),
    /// A stream.
    Info(StreamStatus),
    /// Its controls.
    Controls(StreamControls),
    /// Jobs, or their counts.
    Jobs(FoundJobs),
    /// One job.
    Job(Box<FoundJob>),
    /// The tokens of a worker's deliveries.
    Held(HeldDeliveries),
    /// The birth of a stream.
    Birth(u64),
    /// Names, in order.
    Names(Vec<Bytes>),
    /// The response to `Pull` or `Targets`.
    Pull(PullResponse),
}
