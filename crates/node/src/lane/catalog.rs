//! Creates, updates and removes replicas according to the catalog.
//!
//! A replica is created, from any recovered log, when a descriptor lists this node. It is deleted
//! only when the catalog marks it `dropped` or by a retire request (`retire`), never because its
//! descriptor is missing (known failure T15).
//!
//! The descriptor of epoch 1 bootstraps a group: its members have that configuration before any log
//! entry, and store it apart from later descriptors (`bootstrap`). A replica created at a later
//! epoch without local state is uninitialized: it has no configuration, neither votes nor
//! campaigns, and waits for a snapshot. So new members and members that lost their disks can't
//! outvote those that have the data. The exception is an initial member that missed the first
//! descriptor or the split (SHARD-6): it votes if `Lane::has_complete_log`. A replica that lost
//! its state but not its log votes too: elections compare only logs. The module `start_case` has
//! all cases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_api::{Event, EventKind, KeyValue, Record};
use atoll_base::{Epoch, KeyspaceId, LogIndex, NodeId, ShardId, Term, Time, injected_bug};
use atoll_cluster::descriptor::CHILD_EPOCH;
use atoll_cluster::{Descriptor, Protocol};
use atoll_raft::{Config, Input, Membership, ReadError};
use atoll_replica::raft_group::{GroupStart, RaftGroup};
use atoll_state_machine::{MachineError, StateMachine};
use atoll_storage::{
    Engine, LogReaderHandle, LogRecord, RecoveredShard, ShardLog, StartReason, StoredLogLoss,
};

use super::bootstrap::{Configurations, is_initial_member, is_witness_of_child};
use super::merge::MERGED;
use super::start_case::{EngineState, Facts, HardStateRecord, Stored};
use crate::config::LaneConfig;
use crate::error_text::text_of;
use crate::lane::Lane;
use crate::output::Output;
use crate::records::{self, Held, INITIAL_EPOCH, RecordsError};
use crate::strict::catalog_writes::read_catalog;
use crate::strict::replica::{Replica, ReplicaState};
use crate::strict::snapshot::staged as staged_snapshot;
use crate::strict::snapshot::staged::StagedSnapshot;

/// Why a lane can't start.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The replica records can't be read.
    #[error("lane can't start")]
    Records(#[from] RecordsError),
    /// A required part of a shard's log can't be read.
    #[error("lane can't start: log of shard {shard}")]
    Log {
        /// The shard.
        shard: ShardId,
        /// The cause.
        #[source]
        source: ReadError,
    },
}

/// The storage and recovered state for [`Lane::open`].
pub struct LaneStart {
    /// Stores applied state.
    pub engine: Arc<dyn Engine>,
    /// Reads log entries that were evicted from memory.
    pub log: LogReaderHandle,
    /// The recovered logs of this lane's shards.
    pub recovered: BTreeMap<ShardId, RecoveredShard>,
    /// Describes a lost log section that may have held all records of a shard. If set, local
    /// replicas that are missing from `recovered` count as damaged.
    pub lost: Option<String>,
    /// Shards known without a catalog: shard 1 with its initial members.
    pub founding: Vec<Descriptor>,
}

impl Lane {
    /// Starts every replica that this node has in this lane.
    ///
    /// # Errors
    /// [`OpenError`]. A damaged replica is rebuilt and does not fail the lane.
    pub fn open(config: LaneConfig, now: Time, start: LaneStart) -> Result<Self, OpenError> {
        let lane = u64::from(config.lane.0);
        let lanes = u64::from(config.lanes);
        let is_own = |descriptor: &Descriptor| descriptor.shard.0 % lanes == lane;
        let founding = start.founding.into_iter().filter(is_own);
        let mut known: BTreeMap<ShardId, Descriptor> = founding.map(|it| (it.shard, it)).collect();
        for descriptor in records::descriptors(start.engine.as_ref())?.into_iter().filter(is_own) {
            known.insert(descriptor.shard, descriptor);
        }
        if start.lost.is_some() {
            records::persist_lost_section(start.engine.as_ref())?;
        }
        let mut this = Self::empty(config, start.engine, start.log, now);
        this.undescribed = start.recovered;
        this.opened_with_loss = start.lost.is_some();
        this.lost = start.lost;
        for descriptor in known.into_values() {
            this.create(descriptor)?;
        }
        // Replicas that are created from now on had no records in the engine, so they never voted
        // here and lost nothing with the log section. A child is the exception (SHARD-6).
        this.lost = None;
        this.resume_deletions()?;
        this.emit_catalog();
        Ok(this)
    }

    /// Emits the whole catalog as events, to initialize the node's view of it.
    pub(crate) fn emit_catalog(&mut self) {
        let Some(replica) = self.replicas.get(&ShardId::SYSTEM) else { return };
        let Some(state_machine) = replica.state_machine() else { return };
        match read_catalog(state_machine, self.turn.engine.as_ref()) {
            Ok(records) => self.turn.catalog.extend(records.into_iter().map(put_event)),
            Err(failure) => tracing::error!(%failure, "catalog can't be read"),
        }
    }

    pub(crate) fn on_catalog(&mut self, descriptors: Vec<Descriptor>, output: &mut Output) {
        let mut dropped: BTreeSet<KeyspaceId> = BTreeSet::new();
        descriptors.iter().for_each(|descriptor| self.splits.update(descriptor));
        let is_new_child = |it: &&Descriptor| it.parent.is_some() && it.epoch == CHILD_EPOCH;
        let children: Vec<Descriptor> = descriptors.iter().filter(is_new_child).cloned().collect();
        for descriptor in descriptors {
            if descriptor.shard == ShardId::SYSTEM {
                self.note_catalog_voters(&descriptor);
            }
            if descriptor.merged_into().is_some() {
                self.on_merged(descriptor);
                continue;
            }
            if descriptor.dropped {
                dropped.insert(descriptor.keyspace);
                self.turn.scrubs.on_keyspace_dropped(descriptor.keyspace);
            }
            if !self.owns(descriptor.shard) {
                continue;
            }
            if descriptor.dropped {
                self.turn.in_sync.remove(&descriptor.shard);
                self.destroy(&descriptor);
            } else {
                self.describe(descriptor);
            }
        }
        children.iter().for_each(|child| self.tell_parent(child));
        self.retry_waiting();
        dropped.retain(|keyspace| !self.keyspace_drops.is_in_progress(*keyspace));
        output.dropped.extend(dropped);
    }

    fn note_catalog_voters(&mut self, system: &Descriptor) {
        let voters = system.members.iter().filter(|m| m.role.votes());
        self.turn.catalog_voters = voters.map(|m| m.node).collect();
        for replica in self.replicas.values_mut() {
            replica.group.set_catalog_voters(self.turn.catalog_voters.clone());
        }
    }

    pub(crate) fn describe(&mut self, descriptor: Descriptor) {
        let shard = descriptor.shard;
        if let Some(replica) = self.replicas.get(&shard) {
            if replica.descriptor.epoch < descriptor.epoch {
                records::put_descriptor(&mut self.turn.applied, &descriptor);
                self.guarded(shard, |replica, turn| replica.describe(descriptor, turn));
            }
            return;
        }
        if let Some(epoch) = self.leaderless.epoch(shard) {
            if epoch < descriptor.epoch {
                records::put_descriptor(&mut self.turn.applied, &descriptor);
                self.leaderless.describe(descriptor, &mut self.turn);
            }
            return;
        }
        if self.waits_for_opening(&descriptor) {
            return;
        }
        if self.bootstrap_replicas.is_waiting(shard) {
            return self.update_bootstrap(descriptor);
        }
        if self.retirements.postpone(&descriptor) {
            atoll_base::cov_mark!("a replica was described again while it retired");
            return;
        }
        let node = self.turn.config.node;
        // A removed replica is opened too, and shows in the status until it is retired.
        let has_log = self.undescribed.contains_key(&shard);
        let is_member = descriptor.members.iter().any(|m| m.node == node);
        // An initial member that has missed the first descriptor votes too, or a new shard could
        // stay without a majority. Like the others, it waits for a persist first (`bootstrap`).
        let missed_bootstrap = is_initial_member(&descriptor, node)
            && descriptor.parent.is_none()
            && descriptor.protocol != Protocol::Leaderless;
        let made = match (has_log, is_member) {
            (false, false) => return self.stop_waiting(&descriptor),
            (false, true) if descriptor.epoch == INITIAL_EPOCH => self.bootstrap(descriptor),
            (false, true) if is_witness_of_child(&descriptor, node) => self.bootstrap(descriptor),
            _ if self.waits_for_keys(&descriptor) => return,
            (false, true) if missed_bootstrap => return self.create_when_persisted(descriptor),
            _ if self.start_opening(&descriptor) => return,
            _ => self.create(descriptor).map(|()| self.begin_child(shard)),
        };
        if let Err(e) = made {
            tracing::error!(shard = shard.0, error = %e, "replica can't be created");
        }
    }

    fn bootstrap(&mut self, descriptor: Descriptor) -> Result<(), OpenError> {
        // A retired replica must not return as an initial voter with an empty log.
        match records::replica_tombstone(self.turn.engine.as_ref(), descriptor.shard)? {
            Some(_) => atoll_base::cov_mark!("a tombstone blocked a bootstrap descriptor"),
            None => self.begin_bootstrap(descriptor),
        }
        Ok(())
    }

    /// Returns the shard's recovered log, and whether all of it may have been lost.
    pub(crate) fn log_of(&mut self, shard: ShardId) -> (RecoveredShard, bool) {
        let recovered = self.undescribed.remove(&shard);
        let lost = recovered.is_none().then(|| self.suspected_loss(shard)).flatten();
        let may_be_lost = lost.is_some();
        let tail_bytes = self.turn.config.raft.tail_bytes_max;
        let mut recovered = recovered.unwrap_or_else(|| RecoveredShard {
            hard_state: None,
            log: ShardLog::new(shard, tail_bytes, Some(self.log.clone())),
            damaged: lost,
            forgot: StoredLogLoss::None,
        });
        recovered.log.limit_payload_bytes(tail_bytes);
        (recovered, may_be_lost)
    }

    /// Creates the replica for `descriptor` from its state in the log and the engine. The module
    /// `start_case` decides whether it serves and votes.
    pub(crate) fn create(&mut self, descriptor: Descriptor) -> Result<(), OpenError> {
        let shard = descriptor.shard;
        let engine = self.turn.engine.clone();
        let tombstone = records::replica_tombstone(engine.as_ref(), shard)?;
        if self.apply_tombstone(&descriptor, tombstone)? {
            return Ok(());
        }
        if descriptor.protocol == Protocol::Leaderless {
            self.open_leaderless(descriptor);
            return Ok(());
        }

        // Read what the log and the engine hold.
        let (mut recovered, may_be_lost) = self.log_of(shard);
        let has_complete_log = self.has_complete_log(&descriptor, &recovered)?
            && !(descriptor.parent.is_some() && injected_bug!(MissedSplitCostsVote));
        let damage = recovered.damaged.take();
        if let Some(state) = recovered.hard_state.as_mut().filter(|_| damage.is_some()) {
            // The lost records may have replaced some of the entries that are left, so the stored
            // commit index may count entries that were never committed.
            state.commit = LogIndex::ZERO;
        }
        let recorded = records::held(engine.as_ref(), shard)?;
        let held = recorded.unwrap_or_else(|| Held::described(&descriptor));
        let state = self.load_state(&descriptor, &held)?;
        let stored = Stored {
            engine: engine_state(&state),
            is_engine_behind_log: state.as_ref().is_ok_and(|it| it.ends_before(&recovered.log)),
            is_log_damaged: damage.is_some(),
            has_complete_log,
            hard_state: hard_state_record(&recovered),
            has_tombstone: tombstone.is_some(),
        };
        let is_vote_damaged = may_be_lost || recovered.forgot == StoredLogLoss::Votes;
        let staged =
            if stored.can_resume_snapshot() { self.unfinished_snapshot(shard)? } else { None };

        // Make the log continue the engine, and log what the next start has to know.
        let (mut condition, applied, log_state) =
            self.recover_state(state, damage, tombstone, &mut recovered)?;
        if matches!(condition, ReplicaState::Serving(_)) && !may_be_lost {
            super::stopped_log::clear_false_loss(&mut recovered, applied);
        }
        if may_be_lost {
            atoll_base::cov_mark!("a lost log section may have held all of a shard");
            self.turn.sink.batch.records.push(marked_damaged(shard, &recovered.log));
        }
        if stored.missed_start() && self.bootstrap_replicas.removed.contains(&shard) {
            // The descriptor no longer names this initial member, but its group still needs its
            // vote. After a restart only this record shows that the replica has lost no vote.
            let state = *recovered.hard_state.get_or_insert_default();
            self.turn.sink.batch.records.push(LogRecord::HardState { shard, state });
        }

        let before_log = recovered.log.first_index().prev();
        let Configurations { initial, before_log: membership, is_recorded } =
            self.configurations(&descriptor, stored.log_start(before_log))?;
        let start = GroupStart { shard, epoch: descriptor.epoch, recovered, membership, applied };
        let Some(group) = self.start_group(&descriptor, start)? else {
            // The log has turned out to be damaged, which changes the facts.
            return self.create(descriptor);
        };
        let facts = Facts {
            stored,
            before_log,
            is_engine_ahead_of_log: log_state == LogState::Lost,
            is_state_usable: !matches!(condition, ReplicaState::Rebuilding { .. }),
            is_vote_damaged,
            has_base_configuration: is_recorded || !initial.members.is_empty(),
            knows_members: !group.core().membership().members.is_empty(),
        };

        if facts.is_new() {
            atoll_base::cov_mark!("a new replica waits for its first snapshot");
        }
        if let Some(reason) = facts.rebuild_reason() {
            condition = ReplicaState::Rebuilding { reason: reason.to_owned() };
        }
        self.record(&descriptor, &initial, tombstone);
        let limits = &self.turn.config.limits;
        let mut replica = Replica::new(descriptor, held, group, condition, limits);
        replica.is_uninitialized = facts.is_uninitialized();
        if !is_recorded {
            replica.mark_unrecorded(before_log);
        }
        self.start_replica(replica, facts.case().first_input(), staged);
        Ok(())
    }

    /// Starts the group, which reads its whole log. If that was damaged after its recovery, the log
    /// is put back as lost, with its hard state, and `None` is returned.
    fn start_group(
        &mut self,
        descriptor: &Descriptor,
        start: GroupStart,
    ) -> Result<Option<RaftGroup>, OpenError> {
        let shard = start.shard;
        let RecoveredShard { hard_state, forgot, ref log, .. } = start.recovered;
        let before = log.first_index().prev();
        let has_entries = log.last_index() >= log.first_index();
        let term = log.term(before).unwrap_or_default();
        let config = raft_config(&self.turn.config, descriptor, self.turn.now);
        match RaftGroup::new(config, self.turn.now, start) {
            Ok(group) => Ok(Some(group)),
            Err(error @ ReadError::Damaged { .. }) if has_entries => {
                atoll_base::cov_mark!("a log was damaged before its replica was created");
                let mut log = ShardLog::new(shard, 0, Some(self.log.clone()));
                log.reset(before, term);
                let damaged = Some(text_of(&error));
                self.undescribed.insert(shard, RecoveredShard { hard_state, log, damaged, forgot });
                Ok(None)
            }
            Err(source) => Err(OpenError::Log { shard, source }),
        }
    }

    /// Adds a replica to the lane and steps its core with the first input.
    fn start_replica(
        &mut self,
        mut replica: Replica,
        input: Input,
        staged: Option<StagedSnapshot>,
    ) {
        let shard = replica.shard();
        let engine = self.turn.engine.clone();
        if self.opened_with_loss {
            // A split among these entries may create a child again whose votes were in the lost
            // section of the log.
            replica.reshaping.suspect_through = replica.group.last_index();
        }
        self.replicas.insert(shard, replica);
        self.guarded(shard, |replica, turn| {
            replica.report_down_peers(turn);
            replica.follow_faults(turn);
            replica.step(input, turn);
            match staged {
                Some(staged_snapshot) => replica.resume_incoming(staged_snapshot, turn),
                None => staged_snapshot::forget(engine.as_ref(), &mut turn.applied, shard),
            }
            replica.follow_role(turn);
            replica.load_in_sync(turn);
        });
    }

    /// Returns whether the replica tombstone forbids the replica, and then deletes its leftovers.
    fn apply_tombstone(
        &mut self,
        descriptor: &Descriptor,
        tombstone: Option<Epoch>,
    ) -> Result<bool, OpenError> {
        let shard = descriptor.shard;
        let engine = self.turn.engine.clone();
        if tombstone == Some(MERGED) {
            return Ok(true);
        }
        let has_log = self.undescribed.contains_key(&shard);
        let has_state = StateMachine::is_stored(shard, engine.as_ref());
        let has_only_state = !has_log && has_state.map_err(RecordsError::from)?;
        // The tombstone is durable before the log drops the shard. While the log is still there,
        // the replica is opened again, and a repeated retire request deletes it.
        if tombstone.is_some_and(|epoch| descriptor.epoch <= epoch) && !has_log {
            atoll_base::cov_mark!("a tombstone blocked an old descriptor");
            let stored = records::descriptor(engine.as_ref(), shard)?;
            let stored = stored.filter(|stored| stored.protocol != Protocol::Leaderless);
            if has_only_state || stored.is_some() {
                let described = || Held::described(stored.as_ref().unwrap_or(descriptor));
                let held = records::held(engine.as_ref(), shard)?.unwrap_or_else(described);
                self.clear_leftover(descriptor.clone(), &held);
            }
            return Ok(true);
        }
        Ok(false)
    }

    /// Returns the fully staged snapshot whose installation a restart interrupted, if any.
    fn unfinished_snapshot(&self, shard: ShardId) -> Result<Option<StagedSnapshot>, RecordsError> {
        atoll_base::cov_mark!("a replica restarted in the middle of a snapshot");
        staged_snapshot::whole(self.turn.engine.as_ref(), shard)
    }

    /// Calls [`classify`], and redoes a snapshot's log reset if a power loss prevented it.
    fn recover_state(
        &mut self,
        held: Result<State, MachineError>,
        damage: Option<String>,
        replica_tombstone: Option<Epoch>,
        recovered: &mut RecoveredShard,
    ) -> Result<(ReplicaState, LogIndex, LogState), RecordsError> {
        let log = &mut recovered.log;
        let shard = log.shard();
        let snapshot = records::installed(self.turn.engine.as_ref(), shard)?;
        // Without hard state the replica never voted or acknowledged, unless its log was dropped
        // when it was removed.
        let is_log_accounted_for = recovered.hard_state.is_some() || replica_tombstone.is_none();
        // The last snapshot explains an engine that is ahead of its log only if that log is intact.
        let is_log_intact =
            is_log_accounted_for && damage.is_none() && !injected_bug!(SnapshotEndForgotten);
        let snapshot = snapshot.filter(|_| is_log_intact);
        let (condition, applied, log_state) = classify(held, damage, snapshot, log);
        if log_state == LogState::NotReset {
            let state = recovered.hard_state.get_or_insert_default();
            atoll_base::cov_mark!("power was lost between a snapshot and the start of its log");
            let first = log.first_index();
            let prev_term = log.last_term();
            let reason = StartReason::Snapshot;
            let start = LogRecord::LogStart { shard, first, prev_term, reason };
            if state.term < prev_term {
                // The snapshot's term was not durable either, so no vote was given in it.
                state.term = prev_term;
                state.vote = None;
                let state = *state;
                self.turn.sink.batch.records.push(LogRecord::HardState { shard, state });
            }
            self.turn.sink.batch.records.push(start);
        }
        Ok((condition, applied, log_state))
    }

    /// Writes a replica's records, and deletes its tombstone if the descriptor is newer.
    fn record(
        &mut self,
        descriptor: &Descriptor,
        initial: &Membership,
        replica_tombstone: Option<Epoch>,
    ) {
        let applied = &mut self.turn.applied;
        records::put_descriptor(applied, descriptor);
        if !initial.members.is_empty() {
            records::put_initial(applied, descriptor.shard, initial);
        }
        if replica_tombstone.is_some_and(|epoch| descriptor.epoch > epoch) {
            records::remove_replica_tombstone(applied, descriptor.shard);
        }
    }

    /// Loads the replica's state from the engine.
    fn load_state(
        &mut self,
        descriptor: &Descriptor,
        held: &Held,
    ) -> Result<Result<State, MachineError>, RecordsError> {
        let shard = descriptor.shard;
        let engine = self.turn.engine.as_ref();
        if let Some((applied, term)) = records::witness(engine, shard)? {
            return Ok(Ok(State::Witness { applied, term }));
        }
        let range = held.range.clone();
        let limits = self.turn.config.limits.state_machine.clone();
        let opened = match self.opening.remove(&shard).and_then(|it| it.task.into_opened()) {
            Some(opened) => Ok(opened),
            None => StateMachine::open(shard, descriptor.keyspace, range, limits, engine),
        };
        Ok(opened.map(|state_machine| State::Machine(Arc::new(state_machine))))
    }
}

/// The state of a replica in the engine.
enum State {
    /// A replica with data.
    Machine(Arc<StateMachine>),
    /// A witness's last applied entry.
    Witness { applied: LogIndex, term: Term },
}

impl State {
    /// The last applied entry.
    fn applied(&self) -> (LogIndex, Term) {
        match self {
            Self::Machine(state_machine) => (state_machine.applied(), state_machine.applied_term()),
            Self::Witness { applied, term } => (*applied, *term),
        }
    }

    /// Whether `log` no longer has the entry that follows the last applied one.
    fn ends_before(&self, log: &ShardLog) -> bool {
        self.applied().0 < log.first_index().prev()
    }
}

fn engine_state(state: &Result<State, MachineError>) -> EngineState {
    match state {
        Ok(State::Machine(machine)) if machine.applied() == LogIndex::ZERO => EngineState::Empty,
        Ok(State::Machine(_) | State::Witness { .. }) => EngineState::Present,
        Err(MachineError::SnapshotUnfinished { .. }) => EngineState::PartialSnapshot,
        Err(_) => EngineState::Unreadable,
    }
}

fn hard_state_record(recovered: &RecoveredShard) -> HardStateRecord {
    match recovered.hard_state.map(|state| state.log_loss) {
        None => HardStateRecord::Missing,
        Some(StoredLogLoss::None) => HardStateRecord::Clean,
        Some(StoredLogLoss::Entries | StoredLogLoss::Votes) => HardStateRecord::Loss,
    }
}

/// The state of a recovered log, compared with the engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LogState {
    /// No loss was detected.
    Intact,
    /// Power failed after a snapshot was installed and before the log was reset. Nothing
    /// acknowledged is lost.
    NotReset,
    /// Entries were lost.
    Lost,
}

/// Compares engine and log at startup. Returns the replica's state, the core's applied index and
/// the log's state. `snapshot` is the last entry of the latest installed snapshot.
fn classify(
    held: Result<State, MachineError>,
    damage: Option<String>,
    snapshot: Option<(LogIndex, Term)>,
    log: &mut ShardLog,
) -> (ReplicaState, LogIndex, LogState) {
    let before_log = log.first_index().prev();
    let held = match held {
        Ok(held) => held,
        Err(e) => {
            let reason = text_of(&e);
            return (ReplicaState::Rebuilding { reason }, before_log, LogState::Intact);
        }
    };
    let (applied, term) = held.applied();
    let last = log.last_index();
    let mut log_state = LogState::Intact;
    // A snapshot also replaces a longer log whose uncommitted entries conflict with it.
    let conflicts = log.term(applied).is_some_and(|logged| logged != term);
    if applied > last || conflicts && !injected_bug!(ConflictingLogKept) {
        log_state =
            if snapshot == Some((applied, term)) { LogState::NotReset } else { LogState::Lost };
        log.reset(applied, term);
    }
    let reason = if applied < before_log {
        atoll_base::cov_mark!("an engine ended before its log began");
        format!("its engine ends at entry {applied}, its log begins after {before_log}")
    } else if log_state == LogState::Lost {
        atoll_base::cov_mark!("an engine was ahead of its log");
        // Durable entries were lost (known failure T3). The replica may have acknowledged more than
        // the engine has.
        format!("its engine is at entry {applied}, its log ends at {last}")
    } else if let Some(reason) = damage {
        atoll_base::cov_mark!("a replica found its log damaged");
        reason
    } else {
        return match held {
            State::Machine(state_machine) => {
                (ReplicaState::Serving(state_machine), applied, log_state)
            }
            State::Witness { .. } => (ReplicaState::Witness, applied, log_state),
        };
    };
    (ReplicaState::Rebuilding { reason }, log.first_index().prev(), log_state)
}

/// The damage mark that becomes the first record of a replica whose log may be lost.
fn marked_damaged(shard: ShardId, log: &ShardLog) -> LogRecord {
    let first = log.first_index();
    let prev_term = log.term(first.prev()).unwrap_or_default();
    LogRecord::LogStart { shard, first, prev_term, reason: StartReason::Damaged }
}

fn put_event(kv: KeyValue) -> Event {
    let record = Record {
        mod_revision: kv.mod_revision,
        create_revision: kv.create_revision,
        version: kv.version,
        lease: kv.lease,
        value: kv.value,
    };
    Event { revision: kv.mod_revision, key: kv.key, kind: EventKind::Put(record), previous: None }
}

fn raft_config(config: &LaneConfig, descriptor: &Descriptor, now: Time) -> Config {
    let NodeId(node) = config.node;
    let seed = config.seed ^ node.rotate_left(40) ^ descriptor.shard.0.rotate_left(20) ^ now.0;
    let raft = &config.raft;
    let mut made = Config::new(config.node, seed);
    made.election_timeout_min = raft.election_timeout_min;
    made.heartbeat_interval = raft.heartbeat_interval;
    made.append_bytes_max = raft.append_bytes_max;
    made.inflight_messages_max = raft.inflight_messages_max;
    made.inflight_bytes_max = raft.inflight_bytes_max;
    made.uncommitted_bytes_max = raft.uncommitted_bytes_max;
    made.tail_bytes_max = raft.tail_bytes_max;
    made.quiesce = raft.quiesce;
    made.primary_backup = descriptor.protocol == Protocol::PrimaryBackup;
    made.lease_reads = descriptor.options.lease_reads;
    made.lease_margin = raft.election_timeout_min / 5;
    made
}

#[cfg(test)]
mod tests {
    use atoll_cluster::Catalog;

    use super::*;
    use crate::lane::bootstrap::initial_members;
    use crate::strict::members::desired_members;

    #[test]
    fn unlisted_node_is_no_initial_member() {
        let bootstrap_replicas = [NodeId(1), NodeId(2)];
        let descriptor = Catalog::system_descriptor(&bootstrap_replicas);
        assert_eq!(initial_members(&descriptor, NodeId(2)), desired_members(&descriptor));
        assert_eq!(initial_members(&descriptor, NodeId(3)), Membership::default());
        let later = Descriptor { epoch: Epoch(2), ..descriptor };
        assert_eq!(initial_members(&later, NodeId(2)), Membership::default());
    }

    #[test]
    fn engine_ahead_of_log_is_classified() {
        let place = (LogIndex(5), Term(2));
        let found = |snapshot| {
            let held = Ok(State::Witness { applied: place.0, term: place.1 });
            let mut log = ShardLog::new(ShardId(7), 1 << 20, None);
            let (condition, applied, log_state) = classify(held, None, snapshot, &mut log);
            assert_eq!((applied, log.first_index()), (LogIndex(5), LogIndex(6)));
            (matches!(condition, ReplicaState::Witness), log_state)
        };
        assert_eq!(found(Some(place)), (true, LogState::NotReset));
        assert_eq!(found(Some((LogIndex(4), Term(2)))), (false, LogState::Lost));
        assert_eq!(found(None), (false, LogState::Lost));
    }
}
