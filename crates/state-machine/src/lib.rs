//! The state machine of a shard: applies the commands that its replicas have committed.
//!
//! A [`StateMachine`] is a function of its log: it takes entries in order, through an
//! [`ApplyBatch`], and produces replies, watch events, effects for the leader and one
//! [`WriteBatch`](atoll_storage::WriteBatch) for the engine. It owns no thread, clock or file; the
//! lane that owns the replica drives it.
//!
//! Invariants, named by asserts, checks and tests:
//! - **APPLY-1** The same log gives the same bytes in the engine and the same replies, regardless
//!   of batch boundaries, restarts and snapshots.
//! - **APPLY-2** A command that changes keys adds one revision; one that does not adds none, except
//!   [`Op::DropHistory`]. A refused one changes nothing but its client's session.
//! - **APPLY-3** A command that carries an id takes effect at most once; a retry gets the first
//!   reply, byte for byte, or an error that the reply is no longer kept.
//! - **APPLY-4** Every change from the compact revision on can be replayed, in revision order, with
//!   its previous value.
//! - **APPLY-5** All state is bounded by [`MachineLimits`].
//! - **APPLY-6** The applied index is in the same engine batch as the entries' writes.
//!
//! Reading order: [`command`] and [`reply`] (input and output), [`state_machine`] and [`apply`]
//! (the loop), `kv` (the data model), `session` (exactly once), [`watch`], [`snapshot`]; `lease`
//! and `lock`, and `locks_and_leases` for their effect on keys; `intent` for transactions over
//! several shards; [`stream`]; `shape`, split and merge. [`versions`] is separate: the storage of
//! leaderless shards.

pub mod apply;
pub mod batch;
mod check;
pub mod command;
mod command_codec;
mod counters;
mod effect;
mod error;
mod event;
mod expiry;
mod intent;
mod keys;
mod kv;
mod lease;
mod lease_names;
mod lease_op;
mod limits;
mod load;
mod load_op;
mod lock;
mod lock_codec;
mod lock_op;
mod locks_and_leases;
mod overlay;
pub mod query;
mod record;
mod recovery;
pub mod refusal;
pub mod reply;
mod reply_codec;
mod session;
mod shape;
pub mod snapshot;
mod state;
pub mod state_machine;
pub mod stream;
mod stream_codec;
mod stream_op;
pub mod versions;
pub mod watch;

pub use apply::{Applied, ApplyBatch};
pub use batch::{BatchReader, BatchWriter};
pub use command::{
    Command, CommandId, Compare, CompareTarget, Decision, DeleteOp, GuardedOp, IntentOp, Op,
    PartKey, PutOp, Relation, TxnId, TxnOp, TxnStep,
};
pub use effect::{Effect, LeaveReason, StreamEffect};
pub use error::MachineError;
pub use event::{Event, EventKind};
pub use expiry::{Expiries, Expiry};
pub use intent::Unsettled;
pub use lease::Lease;
pub use lease_op::{LeaseOp, LeaseReply};
pub use limits::{CATALOG_TXN_PARTS_MAX, MachineLimits};
pub use load_op::{ConsumerPosition, LoadData, LoadOp};
pub use lock_op::{
    AcquireOp, Busy, Guard, Leadership, ListedLock, LockHolder, LockInfo, LockOp, LockReply,
    LockRequestId, LockRequestState, Mode, Token, Wait,
};
pub use query::{KeyEnd, KeyRange, RangePage, RangeQuery};
pub use record::{KeyValue, Record};
pub use reply::{IntentReply, Reply, TxnResult};
pub use shape::{AbsorbOp, AppliedSplit, CHILD_START, MergeOp, SplitOp};
pub use snapshot::{Chunk, SnapshotHead, SnapshotReader, SnapshotWriter};
pub use state_machine::StateMachine;
pub use stream_op::{
    Appended, ConsumerInfo, Delivery, DeliveryId, DeliveryState, Header, JoinOp, Message,
    MessagePage, NewMessage, Retention, StreamInfo, StreamOp, StreamOptions, StreamReply,
    StreamStatus, StreamStep, StreamUpdate, Worker, dead_letters_of, is_dead_letters, stream_home,
};
pub use versions::{
    Replaces, Row, UpdatePlace, Version, VersionBatch, VersionId, VersionStore, Write, WritesWriter,
};
pub use watch::{
    Poll, PollLimits, WatchBatch, WatchEnd, WatchHub, WatchId, WatchLimits, WatchRequest,
};
