//! Logic shared by splits and merges. The leader proposes the step that its descriptor requires,
//! and every replica takes its range from the log or a snapshot.

use std::time::Duration;

use atoll_api::{Command, HistoryOp, IntentOp, LockReply, MergeOp, Op, Reply, Target};
use atoll_base::{Code, Epoch, Failure, Happened, LogIndex, Time, injected_bug};
use atoll_cluster::report::{WAITING_FOR_DAMAGED_DATA, WAITING_FOR_RESIZE};
use atoll_cluster::{RequestBody, StreamQuery};
use atoll_state_machine::OwnWork;

use super::replica::Replica;
use crate::error_text::text_of;
use crate::turn::TurnContext;

/// A split or merge that waits for transactions refuses new ones for one second in this many.
const DRAIN_PERIOD_SECS: u64 = 10;
/// How often a split or merge that waits for transactions moves the new change records.
const MOVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a replica checks whether the shard that it absorbs has stopped.
pub(crate) const STOP_POLL: Duration = Duration::from_millis(5);
/// How long a leader waits between committing and applying a split or a step of a merge.
const APPLY_DELAY: Duration = Duration::from_millis(5);

impl Replica {
    /// Proposes the split or merge step that the descriptor requires. Returns `false` if none.
    pub(crate) fn follow_range(&mut self, turn: &mut TurnContext) -> bool {
        let draining_since = self.reshaping.draining_since.take();
        let Some(state_machine) = self.state_machine() else { return false };
        if state_machine.shape_epoch() >= self.descriptor.epoch {
            return false;
        }
        let merge = self.ordered_merge(state_machine).map(Op::Merge);
        let Some(op) = merge.or_else(|| self.ordered_split().map(Op::Split)) else { return false };
        // The first key that leaves this shard. The other steps of a merge give no keys away.
        let leaving_from = match &op {
            Op::Split(split) => Some(&split.key),
            Op::Merge(MergeOp::Close(_)) => Some(&self.held.range.start),
            _ => None,
        };
        let gives_keys_away = leaving_from.is_some();
        // A step that has met a damaged block is not tried again at once. It can wait, because no
        // other shard has acted on it yet.
        if gives_keys_away && self.skipped.paused_until(OwnWork::Reshaping, turn.now).is_some() {
            self.members.waits_for = WAITING_FOR_DAMAGED_DATA.to_owned();
            return true;
        }
        // The change records of the leaving keys are moved beforehand, in entries of their own.
        // Otherwise the split or merge would move all of the history in one entry.
        let epoch = self.descriptor.epoch;
        let move_from = leaving_from.filter(|_| !state_machine.is_closed()).cloned();
        let must_move =
            move_from.as_ref().is_some_and(|key| !state_machine.has_moved_changes(key, epoch));
        let must_wait = gives_keys_away && state_machine.has_open_transactions();
        if gives_keys_away {
            // New transactions are refused only once the change records have been moved.
            self.reshaping.draining_since = draining_since.or((!must_move).then_some(turn.now));
        }
        // Writes continue while the step waits for transactions, and their records are moved too.
        let is_move_due = must_move || must_wait && self.reshaping.move_again_at <= turn.now;
        if let Some(key) = move_from
            && is_move_due
            // The moves follow each other without a gap, so no barrier would succeed among them.
            && self.writes.pauses.until().is_none()
            && !self.is_pending(self.reshaping.moving)
            && !self.is_pending(self.reshaping.proposed)
        {
            self.reshaping.move_again_at = turn.now.after(MOVE_INTERVAL);
            let op = Op::History(HistoryOp::MoveChanges { key, epoch });
            self.reshaping.moving = self.propose_op(op, turn).ok();
        }
        if must_wait {
            self.members.waits_for = "open transactions, before a split or merge".to_owned();
            return true;
        }
        self.members.waits_for = WAITING_FOR_RESIZE.to_owned();
        if !must_move && !self.is_pending(self.reshaping.proposed) {
            if let Op::Split(_) = op {
                // A grant that is still queued would be logged behind the split. Its lease would
                // then exist only in the left half, and a lock in the right half would not find it.
                let text = format!("shard {} is being split", self.shard());
                self.writes.refuse_keyless(&Failure::new(Code::StaleEpoch, text), turn);
            }
            // A rejected proposal is retried in the next turn.
            self.reshaping.proposed = self.propose_op(op, turn).ok();
            self.reshaping.apply_at = None;
        }
        true
    }

    /// Whether change records were moved in this turn, so that the next step is due.
    pub(crate) fn has_moved_changes(&mut self) -> bool {
        !self.is_pending(self.reshaping.moving) && self.reshaping.moving.take().is_some()
    }

    /// Whether the leader first lets the commit index of its split or merge reach the followers.
    /// Applying moves the shard's records and blocks the lane, which sends nothing meanwhile.
    /// Without the delay, followers would start when the leader is done, doubling the pause.
    pub(crate) fn delays_apply(&mut self, commit: LogIndex, now: Time) -> bool {
        let is_next = |(_, index)| self.applied < index && index <= commit;
        if !self.reshaping.proposed.is_some_and(is_next) {
            return false;
        }
        let at = *self.reshaping.apply_at.get_or_insert(now.after(APPLY_DELAY));
        if now < at {
            self.reshaping.retry_at = Some(at);
        }
        now < at
    }

    /// Refuses requests that have to wait for a split or merge.
    pub(crate) fn check_reshaping(&self, body: &RequestBody, now: Time) -> Result<(), Failure> {
        let shard = self.shard();
        let is_range_changing = self.held.range.end != self.descriptor.end;
        // Requests without a key rely on the descriptor's range. A keep-alive continues while a
        // split waits: its response reports the range.
        let is_misrouted = match body {
            RequestBody::Command(command) => {
                // A new leader may have inherited a split that its descriptor does not show yet.
                let may_change_range = is_range_changing || self.has_inherited_entries();
                may_change_range && command.op.describe().needs_whole_range
            }
            RequestBody::Lease { .. }
            | RequestBody::Leases { .. }
            | RequestBody::Locks { .. }
            | RequestBody::Stream(StreamQuery::List | StreamQuery::Targets(_)) => is_range_changing,
            RequestBody::KeepAlive { .. } | RequestBody::LeaseOutside { .. } => {
                !self.held.range.includes(&self.descriptor.range())
            }
            _ => false,
        };
        if is_misrouted {
            let text = format!("shard {shard} is being split or merged");
            return Err(Failure::new(Code::StaleEpoch, text));
        }
        let RequestBody::Command(command) = body else { return Ok(()) };
        // A split or merge waits for a moment without open transactions. Under steady load that
        // comes only if new ones are refused, which happens in the first second of each period.
        let is_draining = |since| now.since(since).as_secs().is_multiple_of(DRAIN_PERIOD_SECS);
        let is_prepare = matches!(command.op, Op::Intent(IntentOp::Prepare { .. }));
        if is_prepare && self.reshaping.draining_since.is_some_and(is_draining) {
            let text = format!("shard {shard} prepares no transaction until it is split or merged");
            return Err(Failure::new(Code::Overloaded, text));
        }
        let state_machine = self.state_machine().filter(|_| !injected_bug!(ClosedShardWrites));
        state_machine.map_or(Ok(()), |state_machine| state_machine.check_open())
    }

    /// Whether entries of an earlier leader are yet to be applied. One of them may be a split that
    /// this replica's descriptor does not show yet.
    pub(super) fn has_inherited_entries(&self) -> bool {
        let core = self.group.core();
        self.applied < core.last_index()
            && core.term_at(self.applied.next()).is_some_and(|term| term < core.term())
    }

    /// The response that replaces `refusal` if the command may repeat an earlier copy.
    ///
    /// That copy may have been applied before a split divided its keys, before the disk became
    /// full, or under other limits. The refusal would then wrongly say that nothing has happened.
    /// Returns `None` if the refusal stands.
    pub(crate) fn stored_response(
        &self,
        body: &RequestBody,
        user: Option<&str>,
        refusal: &Failure,
        turn: &TurnContext,
    ) -> Option<Reply> {
        let RequestBody::Command(Command { id: Some(id), op }) = body else { return None };
        let has_many_keys = matches!(op, Op::Guarded(_))
            || matches!(op.describe().target, Target::Txn(_) | Target::Delete(_));
        let is_divided = refusal.code == Code::StaleEpoch && has_many_keys;
        let lacks_space =
            refusal.code == Code::DiskFull && !injected_bug!(RepeatRefusedWithoutSpace);
        if !is_divided && !lacks_space && !self.may_deny_repeat(body, refusal) {
            return None;
        }
        let stored = match self.state_machine()?.stored_reply(turn.engine.as_ref(), id, user) {
            // A stored "queued" is no response, since the caller would still have to wait for its
            // lock. So the caller gets the refusal.
            Ok(Some(Reply::Lock(LockReply::Queued { .. }))) => return None,
            // A missing reply proves nothing while an earlier copy may be queued or proposed, or
            // may be among the entries that a new leader has yet to apply. The caller retries.
            Ok(None) if !is_divided && self.writes.may_have(id) => {
                let text = "write refused for now: an earlier copy of it may be in progress";
                let failure = Failure::new(Code::Overloaded, text).with_happened(Happened::Maybe);
                return Some(Reply::Failed(failure));
            }
            Ok(None) if !is_divided && self.has_inherited_entries() => {
                // Nothing shows that there is such a copy. A caller that has sent one knows that
                // itself, and one that has not keeps a certain outcome.
                let text = "write refused for now: an earlier copy of it may be in the log";
                return Some(Reply::Failed(Failure::new(Code::Overloaded, text)));
            }
            stored => stored.transpose()?,
        };
        let unknown = |error| Reply::Failed(Failure::new(Code::Indeterminate, text_of(&error)));
        Some(stored.map_or_else(unknown, |reply| op.reply_to_retry(reply)))
    }

    /// A split or a step of a merge was applied in this turn.
    pub(crate) fn on_reshaped(&mut self, turn: &mut TurnContext) {
        self.members.unsettle();
        self.timers.note_reshaped();
        self.reads.paged.clear();
        let text = format!("shard {} was split or merged during the request", self.shard());
        self.reads.refuse_keyless(&Failure::new(Code::StaleEpoch, text), turn);
        // The next step waits until this one is on disk.
        turn.wants_persist = true;
    }

    /// Requests a persist if a merge waits for this replica's first state on disk. The merge would
    /// be cancelled before the periodic persist. A new replica may apply its first entry before or
    /// after it learns of the merge, so both events call this.
    pub(crate) fn persist_for_merge(&self, turn: &mut TurnContext) {
        turn.wants_persist |= self.descriptor.merge.is_some() && self.persisted == LogIndex::ZERO;
    }

    /// The epoch of the last split or step of a merge; zero until that survives a power loss.
    pub(crate) fn persisted_shape(&self) -> Epoch {
        let is_persisted = |index| index <= self.persisted || injected_bug!(MergedUnpersisted);
        let persisted = self.state_machine().filter(|state| is_persisted(state.shape_index()));
        persisted.map_or(Epoch::ZERO, |state| state.shape_epoch())
    }
}
