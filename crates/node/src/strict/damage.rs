//! What a replica does when it can't read a value.
//!
//! Its lane fetches the value from another member, or else has the replica rebuilt from a voter
//! ([`DamagedShards`](crate::DamagedShards)). That leaves three cases:
//!
//! | replica | what it does |
//! |---|---|
//! | the only one with data | It gives the value up when a command meets it. |
//! | the sender of a snapshot, if no other member has data | It gives the value up, and begins the snapshot again. |
//! | beside a learner with data, or a voter that is down or behind | It waits, since that replica would apply the entry differently. |
//!
//! It also waits after an error that is no damage, such as too many open files. A leader that waits
//! hands its leadership over.
//!
//! A command may meet a damaged table after it has changed something. So the only replica with data
//! drops the batch, and refuses that command when it applies the entry again. It skips its own work in
//! the same way, and tries that again after a pause. If that is not safe, it refuses all requests
//! until the read succeeds. It is never safe for a write of an earlier term, which may have been
//! acknowledged before a restart (DAMAGE-9).

use atoll_api::control_op::{ControlId, ControlKind, ControlOp};
use atoll_api::{
    BatchReader, CHILD_START, HistoryOp, IntentOp, LeaseOp, MergeOp, Op, Proposer, StreamOp,
};
use atoll_base::{Code, Entry, EntryKind, Failure, LogIndex, NodeId, Retry, Time, injected_bug};
use atoll_cluster::RequestBody;
use atoll_cluster::report::WAITING_FOR_DAMAGED_DATA;
use atoll_raft::{Progress, Role, SendState};
use atoll_state_machine::{ApplyBatch, MachineError, OwnWork, StateMachine};
use atoll_storage::EngineError;
use atoll_storage::engine::DamagedValue;

use super::replica::{Replica, ReplicaState};
use super::skipped_work::OWN_WORK_PAUSE;
use super::timers::Due;
use crate::error_text::text_of;
use crate::rebuild_source::{READ_RETRY_PAUSE, Source};
use crate::turn::TurnContext;

/// An interim leader, which has no state, gives up within so many election timeouts.
const INTERIM_TIMEOUTS_MAX: u32 = 5;

impl Replica {
    /// The other members that hold data, or are about to.
    pub(super) fn data_peers(&self) -> impl Iterator<Item = NodeId> {
        let core = self.group.core();
        let membership = core.membership();
        let members = membership.members.iter().chain(membership.outgoing.iter().flatten());
        let with_data = members.filter(|(_, role)| **role != Role::Witness);
        with_data.map(|(node, _)| *node).filter(move |node| *node != core.id())
    }

    pub(crate) fn rebuild_source(&self, turn: &TurnContext) -> Source {
        if self.has_intact_voter(turn) {
            Source::Ready
        } else if !self.is_member(turn.config.node) {
            Source::None
        } else if self.data_peers().next().is_some() {
            Source::Missing
        } else {
            Source::OnlyCopy
        }
    }

    /// Whether another voter is up that has the state, and needs no snapshot from this replica.
    fn has_intact_voter(&self, turn: &TurnContext) -> bool {
        let core = self.group.core();
        let is_up = |node: NodeId| turn.peers.get(&node) != Some(&false);
        if !core.is_leader() {
            let interim_max = turn.config.raft.election_timeout_min * INTERIM_TIMEOUTS_MAX;
            let has_state = turn.now.since(self.known_term.1) >= interim_max;
            return has_state && core.leader().is_some_and(is_up);
        }
        core.progress().iter().any(|(node, it)| {
            *node != core.id()
                && is_up(*node)
                && core.membership().can_lead(*node)
                && !core.is_out_of_sync(*node)
                && it.state == SendState::Replicate
                && !(it.is_stateless || it.is_unconfirmed || it.recovery_target.is_some())
        })
    }

    /// Whether commands may treat a damaged value as lost (DAMAGE-6).
    pub(super) fn may_give_up_values(&self) -> bool {
        let core = self.group.core();
        core.membership().can_lead(core.id())
            && self.data_peers().next().is_none()
            && !injected_bug!(DamagedValueStopsReplica)
    }

    /// Returns to the state before a batch in which a read has failed, and applies it again later.
    /// `place` is the number of the commands of `entry` that came before the failure.
    pub(super) fn retry_apply(
        &mut self,
        entry: &Entry,
        place: usize,
        work: Option<OwnWork>,
        error: &MachineError,
        turn: &mut TurnContext,
    ) -> Result<(), MachineError> {
        let Some(limits) = self.state_machine().map(|it| it.limits().clone()) else {
            return Ok(());
        };
        let is_replayed = self.is_replayed(entry);
        let needs_damaged_data = error.is_table_damage() || is_replayed && error.is_damage();
        let has_no_remedy = needs_damaged_data && self.may_give_up_values();
        let is_skipped = has_no_remedy && self.try_skip(entry, place, work, turn.now);
        if has_no_remedy && !is_skipped {
            let mut reason = text_of(error);
            if is_replayed {
                let index = entry.index;
                reason = format!(
                    "entry {index} may have been acknowledged, and can't be applied: {reason}"
                );
            }
            self.skipped.stopped_by = Some(reason);
            // Their clients ask again, and then learn the reason.
            self.writes.leadership_lost(None, turn);
            self.reads.stop(turn);
        }
        if is_skipped {
            self.read_retry_at = Some(turn.now);
        } else if self.read_retry_at.replace(turn.now.after(READ_RETRY_PAUSE)).is_none() {
            let error = text_of(error);
            tracing::warn!(
                shard = self.shard().0,
                error,
                "replica waits until it can read a value"
            );
        }
        let (shard, keyspace) = (self.shard(), self.held.keyspace);
        let reopened =
            StateMachine::open(shard, keyspace, self.key_range(), limits, &*turn.engine)?;
        self.condition = ReplicaState::Serving(reopened.into());
        Ok(())
    }

    /// Whether an earlier leader, such as this node before a restart, may have applied the entry.
    fn is_replayed(&self, entry: &Entry) -> bool {
        self.led() != Some(entry.term)
    }

    /// Leaves out the work or the command that has met a damaged table. Returns whether it may.
    fn try_skip(&mut self, entry: &Entry, place: usize, work: Option<OwnWork>, now: Time) -> bool {
        if let Some(work) = work {
            self.skipped.pause(work, entry.index, now);
            return true;
        }
        let Some(op) = op_at(entry, place) else { return false };
        // A dropped batch of this term has already sent its replies. Its reads have succeeded a
        // moment ago, so the error may pass.
        let is_answered = !self.writes.awaits(entry.index);
        match op {
            Op::Compact { .. } | Op::DropHistory => {
                self.skipped.pause(OwnWork::History, entry.index, now);
            }
            Op::History(HistoryOp::MoveChanges { .. }) => {
                self.skipped.pause(OwnWork::Reshaping, entry.index, now)
            }
            // Clients or other shards may have acted on its result. That includes timers: the end of
            // a lease decides whether a later write gets a lock or creates a key.
            _ if self.is_replayed(entry) => return false,
            Op::ExpireKeys => self.skipped.pause(OwnWork::KeyExpiry, entry.index, now),
            Op::Lease(LeaseOp::Expire { .. })
            | Op::Stream(StreamOp::EndBackoff { .. } | StreamOp::EndHold { .. }) => {
                if let Some(due) = self.timers.proposed_timer(entry.index, &op) {
                    self.timers.rearm(&due, Some(now.after(OWN_WORK_PAUSE)), now);
                }
            }
            _ if let Some(due) = control_timer(&op) => {
                self.timers.rearm(&due, Some(now.after(OWN_WORK_PAUSE)), now);
            }
            Op::Split(_) | Op::Merge(MergeOp::Close(_)) => {
                self.skipped.pause(OwnWork::Reshaping, entry.index, now);
            }
            // No other shard has acted on this step. A refused commit aborts its transaction. A part
            // that is not resolved keeps its locks, and the anchor keeps the decision (TXN-4).
            Op::Intent(_) if self.writes.awaits(entry.index) => {}
            _ if is_answered || !is_refusable(&op) => return false,
            _ => {}
        }
        self.skipped.refuse(entry.index, place);
        true
    }

    /// Why this replica serves nothing, if it is the only copy. No other one can then take over.
    fn stop_reason(&self) -> Option<&str> {
        let reason = match &self.condition {
            ReplicaState::Serving(_) => self.skipped.stopped_by.as_ref()?,
            ReplicaState::Rebuilding { reason } if self.incoming.is_none() => reason,
            _ => return None,
        };
        let core = self.group.core();
        let mut described = self.descriptor.members.iter().filter(|it| it.role != Role::Witness);
        let is_only_copy = core.membership().can_lead(core.id())
            && self.data_peers().next().is_none()
            && described.all(|it| it.node == core.id());
        let awaits_split = self.descriptor.parent.is_some() && core.last_index() <= CHILD_START;
        (is_only_copy && !awaits_split).then_some(reason)
    }

    /// Tells clients not to wait for an only copy that has stopped.
    pub(super) fn check_not_stopped(&self, body: &RequestBody) -> Result<(), Failure> {
        let Some(reason) = self.stop_reason() else { return Ok(()) };
        if matches!(body, RequestBody::CancelWatch { .. }) {
            return Ok(());
        }
        let text = format!(
            "the only copy of shard {} has stopped: {reason}; if a restart does not help, save \
             what can be read, then drop and restore the keyspace",
            self.shard()
        );
        Err(Failure::new(Code::Damaged, text).with_retry(Retry::Never))
    }

    /// What its status shows as the cause of a wait.
    pub(super) fn waits_for(&self) -> &str {
        self.stop_reason().map_or(&self.members.waits_for, |_| WAITING_FOR_DAMAGED_DATA)
    }

    /// Ends the pause after a failed read.
    pub(crate) fn on_value_repaired(&mut self, now: Time) {
        self.read_retry_at = self.read_retry_at.map(|_| now);
    }

    /// Whether a peer has lost its data or never had any. One that is silent or behind may have it.
    fn lacks_data(&self, peer: NodeId) -> bool {
        let has_said_so = |it: &Progress| it.is_stateless || it.recovery_target.is_some();
        let mut progress = self.group.core().progress().iter();
        progress.any(|(node, it)| *node == peer && has_said_so(it))
            && self.outgoing.get(&peer).is_some_and(|it| !it.may_be_installed())
    }

    /// Gives up the damaged values that a snapshot has met, so that the next one has placeholders.
    ///
    /// # Errors
    /// If a value must be kept, because another replica may have it.
    pub(crate) fn give_up_sent_values(
        &mut self,
        values: &[DamagedValue],
        turn: &mut TurnContext,
    ) -> Result<(), String> {
        for value in values {
            let kept = || format!("a value is damaged: {}", value.reason);
            let stored = match turn.engine.get(value.tree, &value.key) {
                Err(EngineError::DamagedValue(now))
                    if self.data_peers().all(|it| self.lacks_data(it)) =>
                {
                    // Other snapshots may have read the value while it was intact.
                    self.outgoing.values_mut().for_each(|it| it.has_damage = true);
                    self.restart_large_entry();
                    now.placeholder()
                }
                // The cache may still have the value, so writing it again repairs the damage.
                Ok(Some(intact)) => intact,
                Ok(None) => continue,
                Err(_) => return Err(kept()),
            };
            turn.applied.put(value.tree, value.key.clone(), stored);
            turn.wants_persist = true;
        }
        Ok(())
    }
}

/// Prepares the batch of an only copy for an entry that may have been acknowledged. Other replicas
/// may have applied the entries up to `members_since`, the last change of members.
pub(super) fn mark_earlier_term(
    batch: &mut ApplyBatch<'_>,
    index: LogIndex,
    members_since: LogIndex,
) {
    if index > members_since {
        batch.mark_replayed(index);
    } else {
        batch.forbid_refusals(index);
    }
}

pub(crate) fn op_at(entry: &Entry, place: usize) -> Option<Op> {
    if entry.kind != EntryKind::Commands {
        return None;
    }
    let mut op = BatchReader::new(entry.payload.clone()).ok()?.nth(place)?.ok()?.op;
    op.take_user();
    Some(op)
}

/// The timer that proposes `op`, if that wakes a consumer or runs a schedule.
fn control_timer(op: &Op) -> Option<Due> {
    let Op::Stream(StreamOp::Control { stream, name, op }) = op else { return None };
    let kind = match op {
        ControlOp::Wake => ControlKind::Consumer,
        ControlOp::Advance(_) => ControlKind::Schedule,
        ControlOp::AdvanceBatch(_) => ControlKind::ScheduleIndex,
        _ => return None,
    };
    Some(Due::Control(ControlId::new(stream, kind, name)))
}

/// A leader would propose its own command again at once, and a transaction that is prepared must be
/// able to end on all its shards alike.
fn is_refusable(op: &Op) -> bool {
    match op {
        Op::Intent(step) => matches!(step, IntentOp::Prepare { .. }),
        _ => op.describe().proposer == Proposer::Client,
    }
}
