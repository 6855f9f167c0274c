//! The configuration of a lane.

use std::time::Duration;

use atoll_base::{LaneId, NodeId};
use atoll_cluster::request::HISTORY_KEPT_FOR;
use atoll_state_machine::MachineLimits;

/// Settings of one lane.
#[derive(Clone, Debug)]
pub struct LaneConfig {
    /// The node.
    pub node: NodeId,
    /// This lane.
    pub lane: LaneId,
    /// How many lanes the node has; a shard belongs to lane `shard % lanes`.
    pub lanes: u16,
    /// Seed of everything random in the lane.
    pub seed: u64,
    /// Raft settings.
    pub raft: RaftSettings,
    /// Request limits.
    pub limits: Limits,
    /// When logs are compacted and the engine is persisted.
    pub maintenance: Maintenance,
}

/// Timing and windows of Raft groups; see `atoll_raft::Config`.
#[derive(Clone, Debug)]
pub struct RaftSettings {
    /// Shortest election timeout.
    pub election_timeout_min: Duration,
    /// Time between heartbeats.
    pub heartbeat_interval: Duration,
    /// Bytes of entries in one append.
    pub append_bytes_max: usize,
    /// Appends in flight to one follower.
    pub inflight_messages_max: usize,
    /// Bytes in flight to one follower.
    pub inflight_bytes_max: usize,
    /// Bytes proposed and not yet committed, per shard.
    pub uncommitted_bytes_max: usize,
    /// Bytes of recent entries cached per shard. Entries that are applied and on every follower may
    /// use a quarter of it.
    pub tail_bytes_max: usize,
    /// Quiesces idle groups. The driver must then send [`Input::PeerLiveness`] for every change of
    /// every peer, however brief.
    ///
    /// [`Input::PeerLiveness`]: crate::Input::PeerLiveness
    pub quiesce: bool,
}

/// Limits on the size and number of requests.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The state machine's hard limits, equal on all nodes.
    pub state_machine: MachineLimits,
    /// Bytes of a key that this node lets clients write; at most the state machine's.
    pub key_bytes_max: u64,
    /// Bytes of a value, likewise.
    pub value_bytes_max: u64,
    /// Compares and steps of a transaction, nested ones included, likewise.
    pub txn_parts_max: u64,
    /// Target size of a log entry, in bytes.
    pub entry_bytes_max: usize,
    /// Pending requests per shard; reads and writes count separately.
    pub requests_per_shard_max: usize,
    /// Calls that wait on one shard; those for locks and those for messages count separately.
    pub waits_per_shard_max: usize,
    /// Soft limit on the bytes applied per shard and turn.
    pub apply_bytes_per_turn: usize,
    /// An entry that may visit more rows is applied on another thread, and a state machine with more
    /// records is opened there.
    pub inline_rows_max: u64,
    /// Target size of a snapshot chunk, in bytes.
    pub snapshot_chunk_bytes: usize,
    /// A replica that lacks more than this many bytes catches up alone. Others share this amount.
    pub catch_up_bytes: u64,
    /// How many bytes flow control counts for each one that is written. The simulator raises it,
    /// because its writes are small.
    pub write_weight: usize,
    /// Watches on one shard.
    pub watches_per_shard_max: usize,
}

/// When the lane compacts logs and persists the engine.
#[derive(Clone, Debug)]
pub struct Maintenance {
    /// Persist after this many bytes of applied commands.
    pub persist_bytes: u64,
    /// Persist after this long, if anything was applied.
    pub persist_interval: Duration,
    /// Entries retained below a shard's persisted index, for lagging followers.
    pub log_keep_entries: u64,
    /// Revisions of history kept per shard, unless its keyspace overrides this.
    pub history_revisions: u64,
    /// Bytes of history kept per shard, unless its keyspace has a limit of its own.
    pub history_bytes: Option<u64>,
    /// For how long shards with these limits keep more, so that a large mistake can be undone.
    pub undo_window: Duration,
    /// How long one request of a snapshot reader protects history from compaction.
    pub history_hold: Duration,
}

impl Default for RaftSettings {
    fn default() -> Self {
        Self {
            election_timeout_min: Duration::from_millis(200),
            heartbeat_interval: Duration::from_millis(40),
            append_bytes_max: 1 << 20,
            inflight_messages_max: 256,
            inflight_bytes_max: 16 << 20,
            uncommitted_bytes_max: 64 << 20,
            tail_bytes_max: 4 << 20,
            quiesce: false,
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        let state_machine = MachineLimits::default();
        Self {
            key_bytes_max: 4 << 10,
            value_bytes_max: state_machine.value_bytes_max,
            txn_parts_max: state_machine.txn_parts_max,
            state_machine,
            entry_bytes_max: 512 << 10,
            requests_per_shard_max: 16_384,
            waits_per_shard_max: 32_768,
            apply_bytes_per_turn: 4 << 20,
            inline_rows_max: 16_384,
            snapshot_chunk_bytes: 256 << 10,
            catch_up_bytes: 32 << 20,
            write_weight: 1,
            watches_per_shard_max: 20_000,
        }
    }
}

/// The default of [`Maintenance::history_bytes`].
pub(crate) const HISTORY_BYTES: u64 = 64 << 20;

impl Default for Maintenance {
    fn default() -> Self {
        Self {
            persist_bytes: 64 << 20,
            persist_interval: Duration::from_secs(10),
            log_keep_entries: 10_000,
            history_revisions: 100_000,
            history_bytes: Some(HISTORY_BYTES),
            undo_window: Duration::from_hours(1),
            history_hold: HISTORY_KEPT_FOR,
        }
    }
}
