//! State shared by a lane's replicas during one turn.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_api::{Event, KeyRange, Unsettled};
use atoll_base::{
    ClusterFormat, Code, Failure, KeyspaceId, NodeId, Retry, ShardId, Time, Timestamp, injected_bug,
};
use atoll_cluster::report::WAITING_FOR_DISK;
use atoll_cluster::{Descriptor, ReplicaStatus, ResponseBody, ShardResponse};
use atoll_raft::InSyncRecord;
use atoll_replica::{DiskState, Sink};
use atoll_state_machine::StateMachine;
use atoll_state_machine::stream::Now;
use atoll_storage::{Engine, WriteBatch};

use crate::activity::Activity;
use crate::catch_ups::CatchUps;
use crate::config::LaneConfig;
use crate::flow_control::FlowControl;
use crate::health::{ClockReading, Health, TimeTrust};
use crate::knobs;
use crate::offload::{Outcome, TaskState, Tasks};
use crate::pending_request::PendingRequest;
use crate::scrubs::Scrubs;
use crate::stream_views::StreamViews;

/// The environment and the accumulated output of a turn.
pub(crate) struct TurnContext {
    pub(crate) config: LaneConfig,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) now: Time,
    /// The time of `clock`, which dates changes.
    pub(crate) wall: Timestamp,
    pub(crate) clock: ClockReading,
    /// Messages and log records.
    pub(crate) sink: Sink,
    /// One engine batch for everything that the turn applied.
    pub(crate) applied: WriteBatch,
    /// Responses that may be sent immediately.
    pub(crate) answers: Vec<ShardResponse>,
    /// Responses that wait until `applied` is in the engine.
    pub(crate) held: Vec<ShardResponse>,
    /// See `Output::replicated`.
    pub(crate) replicated: Vec<Duration>,
    /// The catalog's changes, from shard 1.
    pub(crate) catalog: Vec<Event>,
    /// Transactions over several shards that seem abandoned.
    pub(crate) unsettled: Vec<(Unsettled, Option<Arc<str>>)>,
    /// See `Output::marks_to_sweep`.
    pub(crate) marks_to_sweep: Vec<ShardId>,
    /// See `Output::described`.
    pub(crate) described: Vec<Descriptor>,
    /// The newest in-sync record of each primary-backup shard that belongs to this lane.
    pub(crate) in_sync: BTreeMap<ShardId, InSyncRecord>,
    /// See `Output::in_sync`.
    pub(crate) in_sync_requests: Vec<(ShardId, InSyncRecord)>,
    /// What the turn applied should be persisted without delay.
    pub(crate) wants_persist: bool,
    pub(crate) tasks: Tasks,
    pub(crate) scrubs: Scrubs,
    pub(crate) stream_views: StreamViews,
    pub(crate) activity: Activity,
    pub(crate) flows: FlowControl,
    pub(crate) catch_ups: CatchUps,
    /// `Input::LogBudget`, or less if the entries take too much memory.
    pub(crate) log_budget: usize,
    /// How many replicas have work in this turn.
    pub(crate) replicas: usize,
    /// Bytes that the turn's reads have visited.
    pub(crate) bytes_read: u64,
    /// The cost of the entries that the turn has applied.
    pub(crate) apply_cost: u64,
    /// The engine's count of passed tombstones when this phase of the turn began.
    tombstones_before: u64,
    /// The last reported liveness of each peer.
    pub(crate) peers: BTreeMap<NodeId, bool>,
    pub(crate) health: Health,
    /// The members of shard 1 that vote.
    pub(crate) catalog_voters: Vec<NodeId>,
    /// The shards whose leaders need the size of their keys.
    pub(crate) sizes_wanted: BTreeSet<ShardId>,
    /// The cluster format. Commands of a newer one are refused.
    pub(crate) format: ClusterFormat,
    /// See `Input::CatalogSummary`.
    pub(crate) catalog_format: ClusterFormat,
    pub(crate) jobs_keyspace: Option<KeyspaceId>,
    /// Why new writes are refused, while the disk is (nearly) full.
    pub(crate) disk_full: Option<Failure>,
    /// See `Input::OverQuota`.
    pub(crate) over_quota: BTreeMap<ShardId, Failure>,
}

/// What a row of the engine counts against that besides its bytes, and what an item of a list does.
pub(crate) const ROW_BYTES: u64 = 512;
pub(crate) const ITEM_BYTES: u64 = 64;

impl TurnContext {
    /// Whether the turn should apply the entries of no further shard.
    pub(crate) fn has_applied_enough(&self) -> bool {
        self.apply_cost + self.tombstone_bytes() >= knobs::apply_cost_per_turn()
    }

    /// Whether the turn should serve no more reads.
    pub(crate) fn has_read_enough(&self) -> bool {
        self.bytes_read + self.tombstone_bytes() >= knobs::bytes_read_per_turn()
    }

    /// Begins a phase of the turn. The tombstones that it passes count only against its own budget.
    pub(crate) fn begin_phase(&mut self) {
        self.tombstones_before = self.engine.passed_tombstones();
    }

    fn tombstone_bytes(&self) -> u64 {
        ROW_BYTES * self.engine.passed_tombstones().saturating_sub(self.tombstones_before)
    }

    /// Counts a scan that does not report what it has visited, and whose limit is a few megabytes.
    pub(crate) fn count_scan(&mut self) {
        self.bytes_read += knobs::bytes_read_per_turn() / 64;
    }

    pub(crate) fn new(config: LaneConfig, engine: Arc<dyn Engine>) -> Self {
        Self {
            catch_ups: CatchUps::new(&config),
            log_budget: 0,
            config,
            engine,
            now: Time::ZERO,
            wall: Timestamp::default(),
            clock: ClockReading::default(),
            sink: Sink::default(),
            applied: WriteBatch::new(),
            answers: Vec::new(),
            held: Vec::new(),
            replicated: Vec::new(),
            catalog: Vec::new(),
            unsettled: Vec::new(),
            marks_to_sweep: Vec::new(),
            described: Vec::new(),
            in_sync: BTreeMap::new(),
            in_sync_requests: Vec::new(),
            wants_persist: false,
            tasks: Tasks::default(),
            scrubs: Scrubs::default(),
            stream_views: StreamViews::default(),
            activity: Activity::default(),
            flows: FlowControl::default(),
            replicas: 0,
            bytes_read: 0,
            apply_cost: 0,
            tombstones_before: 0,
            peers: BTreeMap::new(),
            health: Health::default(),
            catalog_voters: Vec::new(),
            sizes_wanted: BTreeSet::new(),
            format: ClusterFormat::OLDEST,
            catalog_format: ClusterFormat::OLDEST,
            jobs_keyspace: None,
            disk_full: None,
            over_quota: BTreeMap::new(),
        }
    }

    /// Opens a stored state machine on another thread, if it has many records.
    pub(crate) fn open_if_large(
        &mut self,
        shard: ShardId,
        keyspace: KeyspaceId,
        range: KeyRange,
    ) -> Option<TaskState> {
        let rows_max = self.config.limits.inline_rows_max;
        if !StateMachine::has_more_records(shard, rows_max, &*self.engine) {
            return None;
        }
        atoll_base::cov_mark!("a large state machine was opened on another thread");
        let limits = self.config.limits.state_machine.clone();
        Some(self.tasks.start(shard, move |engine| {
            let opened = StateMachine::open(shard, keyspace, range, limits, engine)?;
            Ok(Outcome::Opened(Box::new(opened)))
        }))
    }

    pub(crate) fn set_clock(&mut self, clock: ClockReading) {
        self.clock = clock;
        self.wall = clock.time;
    }

    /// Whether the node has heard another clock, or its cluster has none.
    pub(crate) fn has_compared_clocks(&self) -> bool {
        !matches!(self.health.time, TimeTrust::Pending | TimeTrust::Unconfirmed)
    }

    /// The time up to which things have expired (HEALTH-4). Nothing has while the node has only its
    /// own clock.
    pub(crate) fn expiry_time(&self) -> Timestamp {
        if self.has_compared_clocks() { self.clock.earliest() } else { Timestamp(0) }
    }

    /// The time by which an entry of this turn ends the delays, pauses and ages of streams.
    pub(crate) fn stream_time(&self) -> Timestamp {
        Timestamp(self.wall.0.saturating_sub(self.clock.dispute.earlier_ms))
    }

    /// The times that an entry of this turn holds possible.
    pub(crate) fn stream_now(&self) -> Now {
        Now { earliest: self.stream_time(), latest: self.wall }
    }

    /// Whether the true time may be later than the node's, so that no duration may begin (HEALTH-4).
    pub(crate) fn may_be_behind(&self) -> bool {
        (self.clock.dispute.later_ms > 0 || self.health.time == TimeTrust::Pending)
            && !injected_bug!(DisputedTimeUsed)
    }

    /// The refusal of a write that must wait until the time is known.
    pub(crate) fn time_disputed(&self) -> Failure {
        atoll_base::cov_mark!("a write waited because the time was disputed");
        let text = format!(
            "write refused for now: the time of node {} may be behind, because a clock has jumped or \
             is not compared yet",
            self.config.node
        );
        Failure::new(Code::Overloaded, text)
    }

    /// Whether the link to a peer is known to be down.
    pub(crate) fn is_down(&self, node: NodeId) -> bool {
        self.peers.get(&node) == Some(&false)
    }

    /// Whether the voters that are up, apart from `node`, are no majority.
    pub(crate) fn majority_needs(
        &self,
        node: NodeId,
        voters: impl Iterator<Item = NodeId> + Clone,
    ) -> bool {
        voters.clone().filter(|it| *it != node && !self.is_down(*it)).count() <= voters.count() / 2
    }

    /// Whether this node's disk hangs.
    pub(crate) fn is_disk_hanging(&self) -> bool {
        self.health.of(self.config.node).disk == DiskState::Hanging
    }

    /// The refusal of a request that needs this node's disk, while that hangs.
    pub(crate) fn check_disk(&self) -> Result<(), Failure> {
        let text = || format!("the disk of node {} hangs", self.config.node);
        if self.is_disk_hanging() { Err(Failure::new(Code::NotLeader, text())) } else { Ok(()) }
    }

    /// Refuses a change of a keyspace that the engine can no longer compact, so that the others go on.
    pub(crate) fn check_not_stalled(&self, descriptor: &Descriptor) -> Result<(), Failure> {
        let Descriptor { shard, keyspace, .. } = *descriptor;
        if !self.flows.has_stalled_keyspace()
            || shard == ShardId::SYSTEM
            || !self.engine.stalled_keyspaces().contains(&keyspace)
        {
            return Ok(());
        }
        let text = format!(
            "write refused: the keyspace of shard {shard} has a damaged table on node {}, and can't \
             be compacted; save what can be read, then drop and restore the keyspace",
            self.config.node
        );
        Err(Failure::new(Code::Damaged, text).with_retry(Retry::Never))
    }

    /// Refuses a request, with the advice to retry, while this node switches to the catalog's format.
    pub(crate) fn check_format_is_current(&self) -> Result<(), Failure> {
        if self.format >= self.catalog_format {
            return Ok(());
        }
        let (node, format) = (self.config.node, self.catalog_format);
        let text = format!("node {node} is switching to cluster format {format}");
        Err(Failure::new(Code::Overloaded, text))
    }

    /// Takes `Input::DiskFull`.
    pub(crate) fn on_disk_full(&mut self, failure: Option<Failure>) {
        match failure {
            Some(_) => self.stream_views.on_disk_full(),
            None => self.stream_views.on_disk_free(),
        }
        self.disk_full = failure;
    }

    pub(crate) fn answer(&mut self, caller: PendingRequest, body: ResponseBody) {
        self.answers.push(caller.answer(Ok(body)));
    }

    pub(crate) fn answer_status(&mut self, caller: PendingRequest, mut status: ReplicaStatus) {
        if self.is_disk_hanging() {
            WAITING_FOR_DISK.clone_into(&mut status.waits_for);
        }
        self.answer(caller, ResponseBody::Status(status));
    }

    pub(crate) fn refuse(&mut self, caller: PendingRequest, failure: Failure) {
        self.answers.push(caller.answer(Err(failure)));
    }
}

/// The time between two batches, unless the first one left expired keys.
pub(crate) const BATCH_PAUSE: Duration = Duration::from_millis(100);
/// The wall clock is read at least this often while keys wait, since it may be set.
pub(crate) const CLOCK_POLL: Duration = Duration::from_secs(5);

/// When to compare the expiry time with `time` next; now if it has come.
pub(crate) fn wake_for(time: Timestamp, turn: &TurnContext) -> Time {
    wake_after(time.0.saturating_sub(turn.expiry_time().0), turn)
}

/// When to look at the wall clock next, if something is due after this many milliseconds.
pub(crate) fn wake_after(ms: u64, turn: &TurnContext) -> Time {
    turn.now.after(Duration::from_millis(ms).min(CLOCK_POLL))
}
