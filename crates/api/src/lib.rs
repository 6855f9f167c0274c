//! What clients and shards exchange: commands, queries, replies and events, with their encodings.
//!
//! Data only, so that a client builds without the state machine and the storage engine. The
//! encodings are those of the log (`docs/formats/commands.md`).
//!
//! This crate is internal. Only the types that `atoll-client` re-exports are public API. [`Op`],
//! [`StreamOp`] and [`Reply`] are not among them and gain variants; see
//! `docs/design/adding-a-command.md`.
//!
//! - [`command`], [`query`], [`reply`], [`event`]: the input and output of a shard.
//! - [`description`]: the properties of each command, which all rules about commands read.
//! - [`refusal`]: the reasons of failures that callers distinguish.
//! - [`batch`]: the commands of one log entry.
//! - [`lease_op`], [`lock_op`], [`stream_op`], [`load_op`], [`shape_op`], [`history_op`],
//!   [`mark_op`]: one kind of command each.
//! - [`pull_op`], [`pull_query`], [`pull_load`]: what JetStream's API needs of streams.
//! - [`control_op`], [`consumer_control`], [`schedule`], [`unused_times`]: the pauses, limits and
//!   schedules of streams.
//! - [`queue_op`], [`queued_job`]: single jobs of a queue.
//! - [`stream_id`]: tells a stream from an earlier one with its name.
//! - [`stream_view`]: how a backup reads the streams of a shard at one moment.
//! - [`compare`], [`access`], [`resource`]: the conditions of a transaction, and what it locks.
//! - [`version`], [`write`](mod@write): the values and writes of leaderless keyspaces.

pub mod access;
pub mod batch;
pub mod command;
pub mod command_codec;
pub mod compare;
pub mod consumer_control;
pub mod control_op;
pub mod description;
pub mod event;
mod expiry;
pub mod history_op;
pub mod increment;
mod increment_result;
pub mod job_headers;
pub mod lease_op;
pub mod load_op;
mod lock_codec;
pub mod lock_op;
pub mod mark_op;
mod message;
pub mod message_ttl;
mod owner;
mod past;
mod place;
mod pull_codec;
pub mod pull_load;
pub mod pull_op;
pub mod pull_query;
mod pull_query_codec;
mod put_series;
pub mod query;
pub mod queue_op;
pub mod queued_job;
pub mod record;
pub mod refusal;
pub mod reply;
mod reply_codec;
pub mod resource;
pub mod schedule;
pub mod shape_op;
pub mod stream_codec;
pub mod stream_id;
pub mod stream_op;
pub mod stream_view;
pub mod unused_times;
pub mod version;
pub mod write;

pub use atoll_base::Direction;
pub use batch::{BatchReader, BatchWriter, TimeDispute};
pub use command::{
    CATALOG_TXN_PARTS_MAX, Command, CommandId, CommitOnceOp, Compare, CompareTarget, Decision,
    DeleteOp, GuardedOp, IntentOp, Op, OpenTxn, PartKey, PutOp, PutSeries, Relation, TxnId, TxnOp,
    TxnStep, Unsettled,
};
pub use description::{Description, Proposer, Right, Space, StepTarget, Target, Waits};
pub use event::{Event, EventKind};
pub use expiry::{Expiries, Expiry};
pub use history_op::{HistoryLimits, HistoryOp, ShardHistory};
pub use lease_op::{LeaseOp, LeaseReply};
pub use load_op::{ConsumerPosition, LoadData, LoadLeaseOp, LoadOp};
pub use lock_op::{
    AcquireOp, Busy, Guard, Leadership, ListedLock, LockHolder, LockInfo, LockOp, LockReply,
    LockRequestId, LockRequestState, Mode, Token, Wait,
};
pub use mark_op::{MarkOp, Swept, ValidTokens};
pub use owner::{LeaseOwner, OwnedGrant, OwnedOp, Owner, UserHash};
pub use past::{CLOCK_SKEW_MAX_MS, DatedVersion, PastRevisions};
pub use place::{Place, Refused};
pub use query::{KeyEnd, KeyRange, RangePage, RangeQuery};
pub use record::{KeyValue, Record};
pub use reply::{CommitRecord, IntentReply, Reply, TxnResult};
pub use shape_op::{AbsorbOp, CHILD_START, MergeOp, SplitOp};
pub use stream_op::{
    Appended, ConsumerInfo, Delivery, DeliveryId, DeliveryState, Header, JoinOp, Message,
    MessagePage, NewMessage, Retention, StreamInfo, StreamOp, StreamOptions, StreamReply,
    StreamStatus, StreamStep, StreamUpdate, Worker, WorkerReport, WorkerState, dead_letters_of,
    is_dead_letters, stream_home,
};
pub use version::{ListPage, ListQuery, Version, VersionId};
pub use write::{Replaces, Write, WritesWriter};
