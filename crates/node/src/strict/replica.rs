//! One replica: its replication group, its state machine and its pending requests.

mod audit;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_api::{BatchReader, BatchWriter, Command, KeyRange, Op, TxnStep};
use atoll_base::{
    Code, Epoch, Failure, Happened, LogIndex, NodeId, Revision, ShardId, Term, Time, injected_bug,
};
use atoll_cluster::{Catalog, Descriptor, ReportedState};
use atoll_raft::{CoreRole, Input, LogLoss, Output, ProposalOutcome, ReadContext, Role};
use atoll_replica::RaftGroup;
use atoll_state_machine::{OnDamage, StateMachine};
use bytes::Bytes;

use super::reads::Reads;
use super::reservations::Reservations;
use super::skipped_work::SkippedWork;
use super::snapshot::state::{SnapshotReceiver, SnapshotSender};
use super::state::{
    FirstCampaigns, KeyExpiry, Lagging, LeaderContact, Members, Reshaping, Retention, Unfinished,
};
use super::timers::Timers;
use super::usage::{LoadSample, SizeCount};
use super::watches::Watches;
use super::writes::Writes;
use crate::config::Limits;
use crate::health::TimeTrust;
use crate::log_hold::LogHold;
use crate::offload::TaskState;
use crate::pending_request::PendingRequest;
use crate::records::{self, Held};
use crate::turn::TurnContext;

/// How often the deadlines of pending requests are checked.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// What a replica can do at the moment.
pub(crate) enum ReplicaState {
    /// It applies and serves. Only a task shares the state machine, to copy it.
    Serving(Arc<StateMachine>),
    /// It votes, acknowledges and holds no data (`witness`).
    Witness,
    /// Its state is missing or damaged, and it waits for a snapshot.
    Rebuilding {
        /// The cause.
        reason: String,
    },
    /// Its core failed an assertion: it does nothing until the node is restarted.
    Quarantined {
        /// The panic message.
        reason: String,
    },
}

/// A replica of this lane.
pub(crate) struct Replica {
    pub(crate) descriptor: Descriptor,
    /// The keys that it holds; changed by the log and by snapshots only.
    pub(crate) held: Held,
    pub(crate) reshaping: Reshaping,
    pub(crate) first_campaigns: Option<FirstCampaigns>,
    pub(crate) group: RaftGroup,
    pub(crate) condition: ReplicaState,
    /// Work on another thread, which applies the next entry or opens an installed snapshot.
    pub(crate) task: Option<TaskState>,
    pub(crate) writes: Writes,
    pub(crate) reads: Reads,
    pub(crate) size: Option<SizeCount>,
    pub(crate) load: LoadSample,
    pub(crate) watches: Watches,
    pub(crate) reservations: Reservations,
    pub(crate) leader_contact: LeaderContact,
    pub(crate) timers: Timers,
    pub(crate) key_expiry: KeyExpiry,
    pub(crate) retention: Retention,
    pub(crate) unfinished: Unfinished,
    pub(crate) outgoing: BTreeMap<NodeId, SnapshotSender>,
    pub(crate) log_holds: BTreeMap<NodeId, LogHold>,
    pub(crate) lagging: Lagging,
    pub(crate) incoming: Option<SnapshotReceiver>,
    /// A snapshot replaced the catalog, so the lane must emit all of it again.
    pub(crate) catalog_changed: bool,
    /// On the leader of shard 1: the catalog that writes are validated against.
    pub(crate) catalog: Option<Box<Catalog>>,
    /// On the leader of shard 1: the latest requests for in-sync records, each with the entry that
    /// it was queued for. They keep a repeated request from being logged again.
    pub(super) in_sync_writes: Vec<(LogIndex, TxnStep)>,
    /// The epoch, term, index of the configuration and leader from which `changed_partners` last
    /// computed the partners. While these stay the same, so do the partners.
    pub(crate) partners_version: Option<(Epoch, Term, LogIndex, Option<NodeId>)>,
    /// The term whose leader knows that this follower has watches, and when to tell it again.
    pub(crate) commits_awaited: Option<(Term, Time)>,
    /// The last entry that the state machine has applied.
    pub(crate) applied: LogIndex,
    /// The last applied entry that is durable in the engine. The log is compacted no further
    /// (LANE-4).
    pub(crate) persisted: LogIndex,
    /// The last entry that may be applied: it is committed, and durable in the local log (LANE-2).
    pub(super) commit: LogIndex,
    /// The bytes of this replica's last engine batch. While the engine's write buffer is full, they
    /// add up over all batches.
    pub(super) written_lately: usize,
    pub(super) written_at: Time,
    /// When to continue to apply entries, after a pause for lack of space in the write buffer.
    pub(super) apply_at: Option<Time>,
    /// When to try an entry again whose application could not read a value.
    pub(super) read_retry_at: Option<Time>,
    /// The commit index when such a value paused the replica. Keepalives may wait until it is
    /// applied.
    pub(crate) paused_through: LogIndex,
    pub(super) skipped: SkippedWork,
    /// The newest epoch in a message of another replica.
    pub(crate) peer_epoch: Epoch,
    /// The current term, and since when this replica knows it.
    pub(crate) known_term: (Term, Time),
    /// The current term, while this replica is the leader and serves. An interim leader only passes
    /// its log on, and has `None`.
    pub(super) led: Option<Term>,
    /// The request for a leadership transfer that is in progress, and its target.
    pub(crate) transfer: Option<(PendingRequest, NodeId)>,
    pub(crate) members: Members,
    /// The members whose disks are full.
    pub(crate) full_members: BTreeSet<NodeId>,
    /// The index before the first entry, if no applied configuration was stored at startup.
    unrecorded: Option<LogIndex>,
    /// It joined an existing group and awaits its first snapshot.
    pub(crate) is_uninitialized: bool,
    /// When to look for requests past their deadline; `None` while no request waits.
    sweep_at: Option<Time>,
    /// Its deadline in the lane's timer set.
    pub(crate) timer: Option<Time>,
    /// Whether it is in the lane's list of replicas that have work. It must not be listed twice.
    pub(crate) touched: bool,
    /// Entries through this index pin an old segment and are compacted once persisted.
    pub(crate) pinned_through: LogIndex,
    /// The last entry that this leader has proposed to upgrade the shard's rules to a newer format.
    pub(crate) upgrade_proposed: Option<(Term, LogIndex)>,
    /// The revision before a command that may delete keys while the shard lacks space.
    pub(crate) deleting_since: Option<Revision>,
}

impl Replica {
    pub(crate) fn new(
        descriptor: Descriptor,
        held: Held,
        mut group: RaftGroup,
        condition: ReplicaState,
        limits: &Limits,
    ) -> Self {
        group.coalesce_heartbeats();
        group.limit_replays();
        let applied = group.core().applied();
        let revision = match &condition {
            ReplicaState::Serving(state_machine) => state_machine.revision(),
            _ => Revision::ZERO,
        };
        let watches = Watches::new(revision, limits.watches_per_shard_max);
        Self {
            descriptor,
            held,
            reshaping: Reshaping::default(),
            first_campaigns: None,
            group,
            condition,
            task: None,
            writes: Writes::default(),
            reads: Reads::default(),
            size: None,
            load: LoadSample::default(),
            watches,
            reservations: Reservations::default(),
            leader_contact: LeaderContact::default(),
            peer_epoch: Epoch::ZERO,
            known_term: Default::default(),
            timers: Timers::default(),
            key_expiry: KeyExpiry::default(),
            retention: Retention::default(),
            unfinished: Unfinished::default(),
            outgoing: BTreeMap::new(),
            log_holds: BTreeMap::new(),
            lagging: Lagging::default(),
            incoming: None,
            catalog_changed: false,
            catalog: None,
            in_sync_writes: Vec::new(),
            partners_version: None,
            commits_awaited: None,
            applied,
            persisted: applied,
            commit: applied,
            written_lately: 0,
            written_at: Time::ZERO,
            apply_at: None,
            read_retry_at: None,
            paused_through: LogIndex::ZERO,
            skipped: SkippedWork::default(),
            led: None,
            transfer: None,
            members: Members::default(),
            full_members: BTreeSet::new(),
            unrecorded: None,
            is_uninitialized: false,
            sweep_at: None,
            timer: None,
            touched: false,
            pinned_through: LogIndex::ZERO,
            upgrade_proposed: None,
            deleting_since: None,
        }
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.descriptor.shard
    }

    pub(crate) fn key_range(&self) -> KeyRange {
        self.held.range.clone()
    }

    pub(crate) fn state_machine(&self) -> Option<&StateMachine> {
        match &self.condition {
            ReplicaState::Serving(state_machine) => Some(state_machine),
            _ => None,
        }
    }

    /// The revision that readers see here.
    pub(crate) fn revision(&self) -> Revision {
        self.state_machine().map_or(Revision::ZERO, StateMachine::revision)
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        matches!(self.condition, ReplicaState::Quarantined { .. })
    }

    /// Steps the core and handles its output.
    pub(crate) fn step(&mut self, input: Input, turn: &mut TurnContext) {
        self.group.step(turn.now, input, &mut turn.sink);
        self.drain_output(turn);
    }

    /// Handles the core's output other than messages and log writes.
    pub(crate) fn drain_output(&mut self, turn: &mut TurnContext) {
        let output = self.group.output();
        if let Some(commit) = output.commit.take() {
            self.commit = commit;
        }
        let confirmed_reads = std::mem::take(&mut output.reads);
        let failed_reads = std::mem::take(&mut output.reads_failed);
        let snapshots_wanted = std::mem::take(&mut output.snapshots_wanted);
        let offered = output.snapshot_offered.take();
        output.role_changed = false;
        let members_changed = output.membership.take().is_some();
        if members_changed {
            self.members.unsettle();
            self.restart_large_entry();
        }
        for (context, index) in confirmed_reads {
            self.reads.confirmed(context.0, index);
        }
        for (context, leader) in failed_reads {
            self.reads.failed(context.0, leader, turn);
        }
        self.follow_leadership(turn);
        self.request_in_sync(turn);
        self.want_snapshots(snapshots_wanted);
        if let Some(offer) = offered {
            self.start_incoming(offer, turn);
        }
        if members_changed {
            self.follow_role(turn);
        }
    }

    fn follow_leadership(&mut self, turn: &mut TurnContext) {
        let core = self.group.core();
        // An interim leader has no state to serve from, so for clients it does not lead.
        let leading_term = (core.is_leader() && !core.is_interim()).then(|| core.term());
        let leader = core.leader();
        if self.known_term.0 != core.term() {
            self.known_term = (core.term(), turn.now);
        }
        // Comparing terms also notices a leader that has lost one term and won a later one.
        if leading_term != self.led {
            if self.led.is_some() {
                self.writes.leadership_lost(leader, turn);
                self.reads.leadership_lost(leader, turn);
                self.reservations.clear(turn);
                self.stop_awaiting_members(leader, turn);
                if !self.is_member(turn.config.node) {
                    self.watches.end_all(turn);
                }
            }
            self.members.unsettle();
            self.catalog = None;
            self.in_sync_writes.clear();
            self.led = leading_term;
            self.hand_over_outgoing(turn);
        }
        self.follow_transfer(turn);
    }

    /// Proposes the turn's queued writes and requests a read index for its reads.
    pub(crate) fn flush(&mut self, turn: &mut TurnContext) {
        self.writes.pauses.end_old(turn.now);
        self.await_commits(turn);
        self.keep_leases_during_large_entry(turn);
        self.propose_expiries(turn);
        self.propose_key_expiry(turn);
        // The delay also ends on a replica that is rebuilding. Its timer would otherwise stay
        // overdue, and the lane would spin until the snapshot arrives.
        self.writes.delay.end_old(turn.now);
        self.reservations.expire(turn);
        self.validate_catalog_writes(turn);
        if let ReplicaState::Serving(state_machine) = &self.condition {
            self.writes.set_aside(state_machine, turn.now);
        }
        if self.writes.is_batch_due(turn) {
            if injected_bug!(AnsweredUnapplied) {
                self.writes.answer_puts(self.revision().next(), turn);
            }
            self.extend_queued_compaction(turn);
            let (payloads, callers) = self.writes.take_queued(turn);
            match self.propose(payloads, turn) {
                Ok((term, first)) => {
                    self.writes.appended(callers, (term, first), turn.now);
                    self.defer_commit_notices(first, turn);
                }
                Err(failure) => self.writes.refused(callers, &failure, turn),
            }
        }
        if let Some(context) = self.reads.take_queued(turn.now) {
            self.step(Input::Read(ReadContext(context)), turn);
        }
    }

    /// Proposes a command of the leader's own as one entry.
    pub(crate) fn propose_op(
        &mut self,
        op: Op,
        turn: &mut TurnContext,
    ) -> Result<(Term, LogIndex), Failure> {
        let mut batch = BatchWriter::new(turn.wall);
        batch.push(&Command::anonymous(op));
        self.propose(vec![batch.finish()], turn)
    }

    /// Whether this leader has proposed the entry and not yet applied it.
    pub(crate) fn is_pending(&self, entry: Option<(Term, LogIndex)>) -> bool {
        entry.is_some_and(|(term, index)| Some(term) == self.led && index > self.applied)
    }

    /// Proposes one entry per payload. Returns the term and index of the first.
    ///
    /// All commands enter the log here. An entry that can't be decoded would stop every replica for
    /// good, so it is rejected.
    pub(crate) fn propose(
        &mut self,
        payloads: Vec<Bytes>,
        turn: &mut TurnContext,
    ) -> Result<(Term, LogIndex), Failure> {
        let shard = self.shard();
        if let Err(error) = payloads.iter().try_for_each(BatchReader::check) {
            tracing::error!(shard = shard.0, %error, "an undecodable entry was not proposed");
            let text = format!("shard {shard} rejects an entry that it could not read: {error}");
            return Err(Failure::new(Code::Internal, text).with_happened(Happened::No));
        }
        turn.check_not_stalled(&self.descriptor)?;
        // Entries carry this node's wall clock, and a wrong one could erase history.
        if turn.health.time == TimeTrust::Pending {
            let text =
                format!("shard {shard} rejects writes until its node has compared its clock");
            return Err(Failure::new(Code::Overloaded, text));
        }
        let payloads: Vec<_> =
            payloads.into_iter().map(|payload| turn.clock.dispute.add_to(payload)).collect();
        self.load.meter.written_bytes += payloads.iter().map(|it| it.len() as u64).sum::<u64>();
        self.group.step(turn.now, Input::Propose(payloads), &mut turn.sink);
        let outcome = self.group.output().proposal.take();
        self.drain_output(turn);
        match outcome {
            Some(ProposalOutcome::Appended { term, first }) => Ok((term, first)),
            Some(ProposalOutcome::NotLeader { leader }) => Err(not_leader(shard, leader)),
            Some(ProposalOutcome::Refused) | None => {
                let limit = turn.config.raft.uncommitted_bytes_max;
                let text = format!(
                    "shard {shard} rejects writes for now: {limit} bytes are uncommitted, or \
                     leadership is being transferred"
                );
                Err(Failure::new(Code::Overloaded, text))
            }
        }
    }

    /// Advances to an installed snapshot. If it replaced the log, the commit index drops to the
    /// core's until the entries are replicated again.
    pub(crate) fn jump_to(&mut self, index: LogIndex) {
        self.applied = index;
        self.persisted = index;
        self.reads.paged.clear();
        // A snapshot may end before entries that this replica knew to be committed. With the old
        // commit index it would look for them in the new log, take their absence for damage, and be
        // rebuilt again and again.
        self.commit = self.commit.min(self.group.core().commit()).max(index);
    }

    /// Serves reads and watches after the turn's engine write. Returns whether work remains.
    pub(crate) fn serve(&mut self, turn: &mut TurnContext) -> bool {
        self.serve_outgoing(turn);
        self.follow_leases(turn);
        self.keep_leases_during_large_entry(turn);
        self.key_expiry.wake_at = self.next_key_expiry(turn);
        self.report_unsettled(turn);
        let has_more = self.serve_state(turn);
        self.check_leader_contact(turn);
        self.run_retention(turn);
        let is_discarding = self.discard_state_before_split(turn);
        self.has_moved_changes() || has_more || is_discarding || self.timers.has_backlog()
    }

    fn serve_state(&mut self, turn: &mut TurnContext) -> bool {
        let ReplicaState::Serving(state_machine) = &self.condition else { return false };
        // Commands on ranges wait behind a large entry. They continue once the entries of that time
        // are applied, or nothing is left to apply.
        let is_idle = self.applied >= self.commit;
        self.writes.ranges_wait_for.take_if(|index| is_idle || *index <= self.applied);
        let has_released =
            self.writes.release(state_machine, turn.now) || self.writes.has_gathered();
        let has_reads = self.reads.serve(
            self.applied,
            state_machine,
            &self.reservations,
            &mut self.timers,
            turn,
        ) || self.timers.deliveries.has_more();
        let has_copies = self.data_peers().next().is_some();
        let on_damage = if has_copies { OnDamage::Fail } else { OnDamage::Skip };
        match self.watches.serve(state_machine, on_damage, turn) {
            Ok(more) => more || has_released || has_reads || self.can_validate(),
            Err(e) => {
                self.damaged(format!("history can't be read: {e}"), turn);
                false
            }
        }
    }

    /// Drops the state machine, and with it the result of a task (OFFLOAD-2).
    pub(super) fn give_up_state(&mut self, condition: ReplicaState) {
        self.condition = condition;
        self.task = None;
    }

    /// Logs corruption and starts a rebuild.
    pub(crate) fn damaged(&mut self, reason: String, turn: &mut TurnContext) {
        tracing::error!(
            shard = self.shard().0,
            reason,
            "replica is damaged, rebuilding from peers"
        );
        self.start_rebuild(reason, turn);
    }

    /// Discards the state, treats the log as lost and waits for a snapshot.
    pub(crate) fn start_rebuild(&mut self, reason: String, turn: &mut TurnContext) {
        self.give_up_state(ReplicaState::Rebuilding { reason });
        self.reads.forget_age();
        self.drop_incoming(turn);
        self.step(Input::Damaged(LogLoss::Entries), turn);
    }

    /// Discards the state and waits for a snapshot. The log and the hard state stay valid.
    pub(crate) fn state_lost(&mut self, reason: String, turn: &mut TurnContext) {
        tracing::warn!(shard = self.shard().0, reason, "replica waits for another snapshot");
        self.give_up_state(ReplicaState::Rebuilding { reason });
        self.reads.forget_age();
        self.step(Input::StateLost, turn);
    }

    /// Fails requests past their deadline.
    pub(crate) fn sweep(&mut self, turn: &mut TurnContext) {
        self.reads.paged.expire(turn.now);
        let is_due = self.sweep_at.is_some_and(|at| at <= turn.now);
        if is_due {
            self.writes.expire(turn);
            self.reads.expire(turn);
            self.timers.lock_waiters.expire(turn);
            self.timers.deliveries.expire(turn);
            self.expire_transfer(turn);
            self.expire_members(turn);
        }
        let has_waiting_requests = self.writes.len() + self.reads.len() + self.timers.waiting() > 0
            || self.transfer.is_some()
            || !self.members.callers.is_empty();
        if !has_waiting_requests {
            self.sweep_at = None;
        } else if is_due || self.sweep_at.is_none() {
            self.sweep_at = Some(turn.now.after(SWEEP_INTERVAL));
        }
    }

    fn expire_transfer(&mut self, turn: &mut TurnContext) {
        if let Some((caller, _)) = self.transfer.take_if(|(caller, _)| caller.deadline <= turn.now)
        {
            let text = format!("shard {} did not change its leader in time", self.descriptor.shard);
            turn.refuse(caller, Failure::new(Code::DeadlineExceeded, text));
        }
    }

    /// The earliest of this replica's timers.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        if self.is_quarantined() {
            return None;
        }
        let incoming = self.incoming.as_ref().map(SnapshotReceiver::retry_at);
        let watches = self.state_machine().and_then(|_| self.watches.next_deadline());
        let campaigns = self.first_campaigns.map(|it| it.next_at);
        Time::earliest([
            self.group.core().next_deadline(),
            self.sweep_at,
            self.apply_at,
            campaigns,
            self.reshaping.retry_at,
            incoming,
            self.lagging.next_deadline(),
            watches,
            self.leader_contact.give_up_at.filter(|_| !self.watches.is_empty()),
            self.timers.next_deadline(),
            self.key_expiry.wake_at,
            self.retention.wake_at,
            self.reads.paged.next_deadline(),
            self.unfinished.next_deadline(),
            self.writes.next_deadline(),
            self.reservations.next_deadline(),
            self.state_machine().and_then(|_| self.reads.queues.next_deadline()),
        ])
    }

    /// Adopts a newer descriptor from the catalog.
    pub(crate) fn describe(&mut self, descriptor: Descriptor, turn: &mut TurnContext) {
        self.group.advance_epoch(descriptor.epoch);
        let held = &self.held.range;
        if descriptor.start != held.start || descriptor.end != held.end {
            // Only the log changes the range that the replica holds. After a restart that range
            // could no longer be derived from the descriptor, so it gets a record of its own.
            records::put_held(&mut turn.applied, self.shard(), &self.held);
        }
        self.descriptor = descriptor;
        self.persist_for_merge(turn);
        self.release_keys_as_witness(turn);
        self.members.unsettle();
        self.members.probe = None;
        self.follow_faults(turn);
        let Descriptor { shard, epoch, .. } = self.descriptor;
        let text = format!("shard {shard} went to epoch {epoch} meanwhile");
        self.members.refuse_all(&Failure::new(Code::StaleEpoch, text), turn);
        if !self.leads() && !self.is_member(turn.config.node) {
            // A removed replica receives no more events.
            self.watches.end_all(turn);
        }
    }

    /// Whether the descriptor names `node`.
    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        self.descriptor.members.iter().any(|m| m.node == node)
    }

    /// Notes that the configuration at `start` is the initial one, which no entry recorded.
    pub(crate) fn mark_unrecorded(&mut self, start: LogIndex) {
        self.unrecorded = Some(start);
    }

    /// Whether the current configuration came from a log entry or a snapshot.
    pub(crate) fn is_recorded(&self) -> bool {
        self.unrecorded.is_none_or(|start| self.group.core().membership_index() > start)
    }

    /// The current term, if this replica is the leader.
    pub(crate) fn led(&self) -> Option<Term> {
        self.led
    }

    pub(crate) fn leads(&self) -> bool {
        self.led.is_some()
    }

    /// The state shown in status output.
    pub(crate) fn reported_state(&self, node: NodeId) -> ReportedState {
        let core = self.group.core();
        match (&self.condition, &self.incoming, core.role()) {
            (ReplicaState::Quarantined { .. }, _, _) => ReportedState::Quarantined,
            (_, Some(_), _) => ReportedState::Installing,
            (_, _, CoreRole::Leader) => ReportedState::Leader,
            _ if !self.is_member(node) => ReportedState::Removed,
            _ if self.is_uninitialized => ReportedState::Joining,
            (ReplicaState::Witness, _, _) => ReportedState::Witness,
            (ReplicaState::Rebuilding { .. }, _, _) => ReportedState::Rebuilding,
            // A replica that has lost entries counts as rebuilding only beside a leader. Without
            // one it would keep that state for good, and a forced recovery would refuse the one
            // replica that still has the data.
            _ if core.is_reporting_loss() => ReportedState::Rebuilding,
            _ if core.membership().role(node) == Some(Role::Learner) => ReportedState::Learner,
            (_, _, CoreRole::Follower) => ReportedState::Follower,
            (_, _, CoreRole::PreCandidate | CoreRole::Candidate) => ReportedState::Candidate,
        }
    }

    /// Stops the replica after a failed assertion and wakes its group.
    pub(crate) fn quarantine(&mut self, reason: String, turn: &mut TurnContext) {
        tracing::error!(shard = self.shard().0, reason, "replica is quarantined");
        self.wake_peers(turn);
        self.abandon(reason, turn);
    }

    /// Stops the replica, discards the core's output and fails pending requests.
    pub(crate) fn abandon(&mut self, reason: String, turn: &mut TurnContext) {
        *self.group.output() = Output::default();
        self.give_up_state(ReplicaState::Quarantined { reason });
        let gone = not_leader(self.shard(), None);
        if let Some((caller, _)) = self.transfer.take() {
            turn.refuse(caller, gone.clone());
        }
        self.members.refuse_all(&gone, turn);
        self.writes.leadership_lost(None, turn);
        self.reservations.clear(turn);
        // This includes confirmed reads, whose index a stopped replica never applies (LANE-5).
        self.reads.stop(turn);
        self.timers.stop(turn);
        self.watches.end_all(turn);
    }
}

pub(crate) fn not_leader(shard: ShardId, leader: Option<NodeId>) -> Failure {
    match leader {
        Some(node) => Failure::new(Code::NotLeader, format!("shard {shard} is led by node {node}"))
            .with_leader(leader),
        None => Failure::new(Code::NoLeader, format!("shard {shard} has no known leader")),
    }
}
