//! The parts of a lane's state that belong to one feature each. The modules of the features change
//! them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use atoll_base::{Epoch, KeyspaceId, LogIndex, LogWriteId, NodeId, ShardId, Time, Timestamp};
use atoll_cluster::ConfirmedMembers;
use atoll_cluster::{Descriptor, ShardResponse};
use atoll_state_machine::SnapshotWriter;

use super::queue_monitor::QueueMonitor;
use crate::knobs;
use crate::offload::TaskState;
use crate::pending_request::PendingRequest;

/// Initial replicas that wait for their configuration to be persisted.
#[derive(Default)]
pub(crate) struct BootstrapReplicas {
    pub(crate) waiting: BTreeMap<ShardId, Descriptor>,
    /// Shards whose initial range is recorded, because a later descriptor has a different one.
    pub(crate) reshaped: BTreeSet<ShardId>,
    /// Shards whose initial member this node is, although a later descriptor no longer says so.
    pub(crate) removed: BTreeSet<ShardId>,
}

impl BootstrapReplicas {
    pub(crate) fn is_waiting(&self, shard: ShardId) -> bool {
        self.waiting.contains_key(&shard)
    }

    /// Cancels a bootstrap. Returns whether one was pending.
    pub(crate) fn cancel(&mut self, shard: ShardId) -> bool {
        self.removed.remove(&shard);
        self.waiting.remove(&shard).is_some()
    }
}

/// What a lane knows of full disks.
#[derive(Default)]
pub(crate) struct FullDisks {
    /// When each node, also this one, last said that it is full.
    pub(crate) announced: BTreeMap<NodeId, Time>,
    /// When to announce and to update the replicas; `None` while no node is full.
    pub(crate) update_at: Option<Time>,
}

impl FullDisks {
    pub(crate) fn on_announcement(&mut self, node: NodeId, now: Time) {
        if self.announced.insert(node, now).is_none() {
            self.update_at = Some(now);
        }
    }
}

/// A shard of a dropped keyspace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Dropped {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) shard: ShardId,
}

/// The keyspace deletions in progress on one lane.
#[derive(Default)]
pub(crate) struct KeyspaceDrops {
    /// Shards that wait for the log write that removes them.
    pub(crate) logged: VecDeque<(LogWriteId, Dropped)>,
    pub(crate) in_progress: BTreeSet<Dropped>,
}

impl KeyspaceDrops {
    /// Whether this lane may still hold data of the keyspace.
    pub(crate) fn is_in_progress(&self, keyspace: KeyspaceId) -> bool {
        let first = self.in_progress.range(Dropped { keyspace, shard: ShardId(0) }..).next();
        first.is_some_and(|it| it.keyspace == keyspace)
    }
}

/// The engine is persisted early when it has been nearly idle for this long.
const PAUSE: Duration = Duration::from_millis(500);
/// The idle timer restarts when the unpersisted bytes grow by one part in this many, so a few
/// writes after a burst don't keep the burst in memory. A steady load looks idle only after twelve
/// seconds, which is beyond the default interval.
const PAUSE_ENDS_AT: u64 = 24;

/// The work that waits for one persist of the engine.
#[derive(Default)]
pub(crate) struct AfterPersist {
    /// The applied index of each replica when the request was made.
    pub(crate) applied: Vec<(ShardId, LogIndex)>,
    /// Replicas whose snapshot was complete when the request was made.
    pub(crate) installed: Vec<ShardId>,
    /// Refusals because of damage. Until then a crash could let their writes take effect (DAMAGE-8).
    pub(crate) refusals: Vec<ShardResponse>,
    /// Retire requests to acknowledge afterwards.
    pub(crate) retired: Vec<PendingRequest>,
    /// Replicas to delete once their tombstones are persisted.
    pub(crate) pending_retirements: Vec<PendingRetirement>,
    /// Initial replicas to start once their configuration is persisted.
    pub(crate) bootstrapped: Vec<ShardId>,
    /// Shards of dropped keyspaces whose tombstones this persist covers.
    pub(crate) dropped: Vec<Dropped>,
    /// Merged shards whose tombstones this persist covers.
    pub(crate) merged: Vec<ShardId>,
}

/// The state of a lane's background work.
#[derive(Default)]
pub(crate) struct LaneMaintenance {
    /// Bytes written to the engine since the last persist request.
    pub(crate) applied_bytes: u64,
    /// `applied_bytes` and the time when the idle timer last restarted.
    pub(crate) grown_to: u64,
    grown_at: Time,
    pub(crate) leaders_changed: Vec<(ShardId, Option<NodeId>)>,
    pub(crate) last_request: u64,
    pub(crate) requested_at: Time,
    /// What waits for `last_request`, while that is in progress.
    pub(crate) persisting: Option<AfterPersist>,
    /// What waits for the next request.
    pub(crate) next: AfterPersist,
    pub(crate) release: Vec<(ShardId, LogIndex)>,
    pub(crate) sessions_at: Time,
    /// The time by which sessions have expired at `sessions_at`.
    pub(crate) sessions_time: Option<Timestamp>,
    pub(crate) archives_at: Time,
    /// Persist without delay, for example because a shard's log pins a segment.
    pub(crate) pinned: bool,
    /// See `Input::LogBudget`.
    pub(crate) log_budget: usize,
    /// Some replica may have a snapshot that is complete.
    pub(crate) may_have_installed: bool,
    interval: Duration,
}

impl LaneMaintenance {
    pub(crate) fn new(now: Time, interval: Duration) -> Self {
        Self {
            grown_at: now,
            requested_at: now,
            sessions_at: now,
            archives_at: now,
            interval,
            ..Self::default()
        }
    }

    /// Requests a persist at the next opportunity.
    pub(crate) fn persist_soon(&mut self) {
        self.pinned = true;
    }

    /// Requests a persist soon, and returns the work to do after it.
    pub(crate) fn after_persist(&mut self) -> &mut AfterPersist {
        self.persist_soon();
        &mut self.next
    }

    /// Counts bytes written to the engine.
    pub(crate) fn note_applied(&mut self, bytes: u64, now: Time) {
        self.applied_bytes += bytes;
        if (self.applied_bytes - self.grown_to) * PAUSE_ENDS_AT >= self.applied_bytes {
            (self.grown_to, self.grown_at) = (self.applied_bytes, now);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let waits = self.applied_bytes > 0 && self.persisting.is_none();
        waits.then(|| self.due_at())
    }

    /// The deadline for the next persist.
    pub(crate) fn due_at(&self) -> Time {
        let due = self.requested_at.after(self.interval);
        match self.applied_bytes >= knobs::early_persist_bytes() {
            true => due.min(self.grown_at.after(PAUSE)),
            false => due,
        }
    }
}

/// The newest epoch and unfinished child of each shard, in any lane, that was seen splitting.
#[derive(Default)]
pub(crate) struct Splits(pub(super) BTreeMap<ShardId, (Epoch, Option<ShardId>)>);

impl Splits {
    pub(crate) fn update(&mut self, parent: &Descriptor) {
        let known = self.0.get(&parent.shard);
        if parent.dropped {
            self.0.remove(&parent.shard);
        } else if known.map_or(parent.child.is_some(), |(epoch, _)| *epoch < parent.epoch) {
            self.0.insert(parent.shard, (parent.epoch, parent.child));
        }
    }
}

/// What a lane keeps between reports.
#[derive(Default)]
pub(crate) struct Reporting {
    pub(crate) is_disk_low: bool,
    pub(super) queues: QueueMonitor,
    /// Leaders whose size the last report lacked.
    pub(crate) uncounted: Vec<ShardId>,
    /// Replicas whose history or rows the last measurement lacked.
    pub(crate) unmeasured: Vec<ShardId>,
    pub(crate) count_at: Time,
    /// The bytes written to the engine since the last step of a count.
    pub(crate) written_bytes: u64,
}

impl Reporting {
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        (!self.uncounted.is_empty() || !self.unmeasured.is_empty()).then_some(self.count_at)
    }
}

/// A replica whose data is being deleted.
pub(crate) struct Retiring {
    /// The log write that removes the shard.
    pub(crate) logged: LogWriteId,
    pub(crate) writer: Option<SnapshotWriter>,
    pub(crate) callers: Vec<PendingRequest>,
    /// Its last descriptor, emitted afterwards to wake replicas that wait for its range.
    pub(crate) descriptor: Descriptor,
    /// A descriptor that arrived during the deletion.
    pub(crate) later: Option<Descriptor>,
}

/// A retire request that waits for its replica tombstone to be persisted.
pub(crate) struct PendingRetirement {
    pub(crate) shard: ShardId,
    pub(crate) caller: PendingRequest,
    pub(crate) members: ConfirmedMembers,
    /// The tombstone's epoch.
    pub(crate) tombstone: Epoch,
}

/// The retirements in progress on one lane.
#[derive(Default)]
pub(crate) struct Retirements {
    pub(crate) in_progress: BTreeMap<ShardId, Retiring>,
    /// Per shard, the last log write that may belong to a removed replica.
    pub(crate) gone: BTreeMap<ShardId, LogWriteId>,
    /// The newest log write that is durable.
    pub(crate) durable: LogWriteId,
}

impl Retirements {
    /// Whether all deletions have finished or only wait for a log write.
    pub(crate) fn is_idle(&self) -> bool {
        let waits =
            |retiring: &Retiring| retiring.writer.is_none() && self.durable < retiring.logged;
        self.in_progress.values().all(waits)
    }

    /// Defers a descriptor while its shard's old replica is being deleted. Returns whether it did.
    pub(crate) fn postpone(&mut self, descriptor: &Descriptor) -> bool {
        let Some(retiring) = self.in_progress.get_mut(&descriptor.shard) else { return false };
        retiring.later = Some(descriptor.clone());
        true
    }

    /// Drops the deferred descriptor of a merged shard. Returns whether a deletion is in progress.
    pub(crate) fn cancel_return(&mut self, shard: ShardId) -> bool {
        self.in_progress.get_mut(&shard).map(|retiring| retiring.later.take()).is_some()
    }

    /// The log writes up to `ticket` have completed.
    pub(crate) fn on_durable(&mut self, ticket: LogWriteId) {
        self.durable = self.durable.max(ticket);
        self.gone.retain(|_, last| {
            *last > ticket || atoll_base::injected_bug!(RemovedReplicaRemembered)
        });
    }

    /// Whether a log write belongs to a removed replica.
    pub(crate) fn is_gone(&self, shard: ShardId, ticket: LogWriteId) -> bool {
        self.gone.get(&shard).is_some_and(|last| ticket <= *last)
    }
}

/// A log write that is not yet durable.
pub(crate) struct InFlight {
    pub(crate) ticket: LogWriteId,
    pub(crate) writes: Vec<atoll_replica::CoreWrite>,
}

/// A shard whose replica is created once another thread has opened its state.
pub(crate) struct Opening {
    pub(crate) task: TaskState,
    /// Its descriptors so far, oldest first.
    pub(crate) descriptors: Vec<Descriptor>,
}
