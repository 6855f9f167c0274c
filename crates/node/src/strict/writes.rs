//! The write path: commands are batched, proposed, applied and acknowledged.
//!
//! The commands that reach a shard in one turn are packed into as few entries as possible. When an
//! entry is applied, the leader matches the replies to its pending requests in order. If leadership
//! is lost before that, callers get `Indeterminate` at once and may retry with their idempotency
//! keys.
//!
//! Where a turn has work for many shards, entries are small and cost more than their commands. A
//! shard with an entry in flight then gathers commands until that is applied, for at most
//! `GATHER_MAX`. A write to a shard without one never waits.
//!
//! A command that conflicts with the intent of a cross-shard transaction waits here, and is
//! proposed first once the intent is resolved. If the intent was still unapplied in the log, the
//! command is rejected at apply time and its caller retries.

mod audit;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use atoll_api::access::count_ranges;
use atoll_api::{
    BatchWriter, Command, CommandId, Guard, IntentOp, KeyEnd, LeaseOp, LockReply, Op, Reply,
    Target, TxnOp, TxnResult, Waits,
};
use atoll_base::{Code, Failure, Happened, LeaseId, LogIndex, NodeId, Revision, Term, Time};
use atoll_cluster::{CallerId, ResponseBody};
use atoll_state_machine::StateMachine;
use bytes::Bytes;

use super::delay::WriteDelay;
use super::lock_waiters::LockWaiters;
use super::pauses::Pauses;
use super::reads::LOCKED_MAX;
use crate::knobs;
use crate::pending_request::{PendingRequest, hash_of};
use crate::turn::TurnContext;

/// How long a `Forget` waits for another command, to save a log write. It holds no locks.
const FORGET_LINGER: Duration = Duration::from_millis(5);

/// How long commands wait for the entry in flight.
const GATHER_MAX: Duration = Duration::from_millis(1);

/// The requests of one proposed entry.
struct Pending {
    term: Term,
    index: LogIndex,
    proposed_at: Time,
    callers: Vec<PendingRequest>,
    /// In the last entry of a proposal: the leases that the proposal revokes.
    revoked: Vec<LeaseId>,
}

/// A shard's pending commands.
#[derive(Default)]
pub(crate) struct Writes {
    queued: Vec<(PendingRequest, Command)>,
    /// Commands of shard 1 that are not validated yet (`catalog_writes`).
    unchecked: VecDeque<(PendingRequest, Command)>,
    /// Commands that wait for locks of transactions, for a large entry, or while writes are delayed.
    aside: Vec<(PendingRequest, Command)>,
    /// When `aside` became non-empty.
    aside_since: Option<Time>,
    pub(crate) delay: WriteDelay,
    pub(super) pauses: Pauses,
    /// The end of the log when a large entry began. Commands with ranges wait until that is applied. They
    /// then share the budget of one entry, instead of filling the log with further large ones.
    pub(crate) ranges_wait_for: Option<LogIndex>,
    /// When `queued` is proposed even though it has only `Forget` commands.
    linger_until: Option<Time>,
    /// When `queued` is proposed even though an entry is in flight.
    gather_until: Option<Time>,
    /// See `Activity::on_proposal`.
    pub(crate) counted_in: Option<u64>,
    pending: VecDeque<Pending>,
    /// The leases that the last `take_queued` revokes.
    revoked: Vec<LeaseId>,
    count: usize,
}

impl Writes {
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    pub(crate) fn push(&mut self, caller: PendingRequest, command: Command) {
        self.count += 1;
        self.queued.push((caller, command));
    }

    pub(crate) fn push_unchecked(&mut self, caller: PendingRequest, command: Command) {
        self.count += 1;
        self.unchecked.push_back((caller, command));
    }

    pub(crate) fn next_unchecked(&self) -> Option<&Op> {
        self.unchecked.front().map(|(_, command)| &command.op)
    }

    /// Queues or refuses the command of `next_unchecked`.
    pub(crate) fn on_checked(&mut self, checked: Result<(), Failure>, turn: &mut TurnContext) {
        let Some((caller, command)) = self.unchecked.pop_front() else { return };
        self.count -= 1;
        match checked {
            Ok(()) => self.push(caller, command),
            Err(failure) => turn.refuse(caller, failure),
        }
    }

    /// Queues the commands that need no validation, ahead of those that wait for it.
    pub(crate) fn pass_unchecked(&mut self, is_valid: impl Fn(&Op) -> bool) {
        for entry in std::mem::take(&mut self.unchecked) {
            if is_valid(&entry.1.op) {
                self.queued.push(entry)
            } else {
                self.unchecked.push_back(entry)
            }
        }
    }

    /// The queued command, if no other one is queued or in the log.
    pub(crate) fn only_queued(&mut self) -> Option<&mut Op> {
        let is_only = self.count == 1;
        self.queued.first_mut().filter(|_| is_only).map(|(_, command)| match &mut command.op {
            Op::Owned(owned) => &mut owned.op,
            op => op,
        })
    }

    /// Whether the requests of this entry have not got its replies yet.
    pub(crate) fn awaits(&self, index: LogIndex) -> bool {
        self.pending.iter().any(|it| it.index == index)
    }

    /// Whether a command with this id may be queued, or proposed and not yet applied.
    pub(crate) fn may_have(&self, id: &CommandId) -> bool {
        let hash = Some(hash_of(id));
        let queued = self.queued.iter().chain(&self.aside).chain(&self.unchecked).map(|it| &it.0);
        let proposed = self.pending.iter().flat_map(|it| &it.callers);
        self.count > knobs::searched_writes_max()
            || queued.chain(proposed).any(|it| it.command == hash)
    }

    pub(crate) fn has_unproposed(&self) -> bool {
        !self.queued.is_empty() || !self.aside.is_empty()
    }

    /// Whether the queued commands are proposed in this turn.
    pub(crate) fn is_batch_due(&mut self, turn: &TurnContext) -> bool {
        if self.pauses.until().is_some() {
            self.gather_until = None;
            return false;
        }
        let (now, lingered, gathered) =
            (turn.now, self.linger_until.take(), self.gather_until.take());
        if self.queued.is_empty() {
            return false;
        }
        if !self.pending.is_empty() && self.queued.len() < knobs::gather_commands_max() {
            let is_large =
                turn.replicas >= knobs::gather_replicas_min() || turn.activity.is_assumed_busy;
            let begun = is_large.then(|| now.after(GATHER_MAX));
            self.gather_until = gathered.or(begun).filter(|until| now < *until);
            if self.gather_until.is_some() {
                atoll_base::cov_mark!("commands were gathered behind an entry in flight");
            }
        }
        let until = lingered.unwrap_or(now.after(FORGET_LINGER));
        let mut ops = self.queued.iter().map(|(_, command)| command.op.without_user());
        let lingers =
            now < until && ops.all(|op| matches!(op, Op::Intent(IntentOp::Forget { .. })));
        self.linger_until = lingers.then_some(until);
        !lingers && self.gather_until.is_none()
    }

    /// Whether commands were gathered for an entry that is applied now.
    pub(crate) fn has_gathered(&self) -> bool {
        self.gather_until.is_some() && self.pending.is_empty()
    }

    /// When commands that are held back become due.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let batch_due = Time::earliest([self.linger_until, self.gather_until]);
        Time::earliest([self.delay.until(), self.pauses.until().or(batch_due)])
    }

    /// Until when a snapshot or a barrier needs the shard to stand still.
    pub(crate) fn held_until(&self) -> Option<Time> {
        self.delay.until().max(self.pauses.until())
    }

    /// Whether a command has to wait: for a lock, for a large entry, or while writes are delayed.
    /// Steps of transactions over several shards never do.
    fn must_wait(&self, op: &Op, state_machine: &StateMachine, now: Time) -> bool {
        let op = op.without_user();
        match op.describe().waits {
            Waits::Never => false,
            _ if self.ranges_wait_for.is_some() && has_range(op) => true,
            Waits::ForDelay => self.delay.is_on(now),
            Waits::ForDelayAndLocks => self.delay.is_on(now) || state_machine.is_locked_for(op),
        }
    }

    /// Sets queued commands aside that have to wait.
    pub(crate) fn set_aside(&mut self, state_machine: &StateMachine, now: Time) {
        if self.delay.until().is_none()
            && !state_machine.has_unsettled()
            && self.ranges_wait_for.is_none()
        {
            return;
        }
        let (aside, queued): (Vec<_>, Vec<_>) = std::mem::take(&mut self.queued)
            .into_iter()
            .partition(|(_, command)| self.must_wait(&command.op, state_machine, now));
        self.queued = queued;
        if !aside.is_empty() {
            atoll_base::cov_mark!("a command waited for the lock of a transaction");
            self.aside.extend(aside);
            self.aside_since = self.aside_since.or(Some(now));
        }
    }

    /// Whether `part` must yield to commands that have waited too long.
    pub(crate) fn have_waited_for(&self, part: &TxnOp, guards: &[Guard], now: Time) -> bool {
        self.aside_since.is_some_and(|since| now.since(since) >= LOCKED_MAX)
            && self
                .aside
                .iter()
                .any(|(_, command)| part.would_stop(guards, command.op.without_user()))
    }

    /// Moves unblocked commands to the front of the queue. Returns whether there were any.
    pub(crate) fn release(&mut self, state_machine: &StateMachine, now: Time) -> bool {
        if self.aside.is_empty() {
            return false;
        }
        let (aside, mut free): (Vec<_>, Vec<_>) = std::mem::take(&mut self.aside)
            .into_iter()
            .partition(|(_, command)| self.must_wait(&command.op, state_machine, now));
        self.aside = aside;
        self.aside_since.take_if(|_| self.aside.is_empty());
        let has_free = !free.is_empty();
        free.append(&mut self.queued);
        self.queued = free;
        has_free
    }

    /// Refuses the unproposed commands that rely on the shard's whole range.
    pub(crate) fn refuse_keyless(&mut self, failure: &Failure, turn: &mut TurnContext) {
        for commands in [&mut self.queued, &mut self.aside] {
            for (caller, _) in commands.extract_if(.., |(_, it)| it.op.describe().needs_whole_range)
            {
                self.count -= 1;
                turn.refuse(caller, failure.clone());
            }
        }
        self.aside_since.take_if(|_| self.aside.is_empty());
    }

    /// Injected bug: acknowledges puts before they are applied, with a guessed revision.
    pub(crate) fn answer_puts(&mut self, revision: Revision, turn: &mut TurnContext) {
        for (caller, command) in &mut self.queued {
            if let Op::Put(_) = command.op {
                turn.answer(
                    *caller,
                    ResponseBody::Command(Reply::Put { revision, previous: None }),
                );
                caller.id = EXPIRED;
            }
        }
    }

    /// The queued commands as entry payloads of about `entry_bytes_max` each, and the requests
    /// in each.
    pub(crate) fn take_queued(
        &mut self,
        turn: &TurnContext,
    ) -> (Vec<Bytes>, Vec<Vec<PendingRequest>>) {
        let limit = turn.config.limits.entry_bytes_max;
        let (mut payloads, mut entry_callers) = (Vec::new(), Vec::new());
        let mut batch = BatchWriter::new(turn.wall);
        let mut callers = Vec::with_capacity(self.queued.len());
        self.revoked.clear();
        for (caller, command) in self.queued.drain(..) {
            if let Op::Lease(LeaseOp::Revoke { id }) = command.op.without_user() {
                self.revoked.push(*id);
            }
            batch.push(&command);
            callers.push(caller);
            if batch.len() >= limit {
                atoll_base::cov_mark!("a turn's commands took several entries");
                let full = std::mem::replace(&mut batch, BatchWriter::new(turn.wall));
                payloads.push(full.finish());
                entry_callers.push(std::mem::take(&mut callers));
            }
        }
        if !callers.is_empty() {
            payloads.push(batch.finish());
            entry_callers.push(callers);
        }
        (payloads, entry_callers)
    }

    /// Tracks a proposal whose entries start at `first`.
    pub(crate) fn appended(
        &mut self,
        proposal: Vec<Vec<PendingRequest>>,
        (term, first): (Term, LogIndex),
        proposed_at: Time,
    ) {
        for (offset, callers) in proposal.into_iter().enumerate() {
            let index = first.plus(offset as u64);
            self.pending.push_back(Pending {
                term,
                index,
                proposed_at,
                callers,
                revoked: Vec::new(),
            });
        }
        if let Some(last) = self.pending.back_mut() {
            last.revoked.append(&mut self.revoked);
        }
    }

    /// Tracks an entry with so many commands. The caller gets the reply to the last one.
    pub(super) fn appended_for_one(
        &mut self,
        caller: PendingRequest,
        commands: usize,
        place: (Term, LogIndex),
        proposed_at: Time,
    ) {
        let mut callers = vec![PendingRequest { id: EXPIRED, ..caller }; commands - 1];
        callers.push(caller);
        self.count += commands;
        self.revoked.clear();
        self.appended(vec![callers], place, proposed_at);
    }

    /// The leases whose revoke is proposed and not yet applied.
    pub(crate) fn revoking(&self) -> BTreeSet<LeaseId> {
        self.pending.iter().flat_map(|it| &it.revoked).copied().collect()
    }

    /// Fails the requests of a rejected proposal, which had no effect.
    pub(crate) fn refused(
        &mut self,
        callers: Vec<Vec<PendingRequest>>,
        failure: &Failure,
        turn: &mut TurnContext,
    ) {
        for caller in callers.into_iter().flatten() {
            self.count -= 1;
            turn.refuse(caller, failure.clone());
        }
    }

    /// Takes the requests of the entry at `(term, index)`, and fails those of overwritten entries.
    pub(crate) fn applied(
        &mut self,
        term: Term,
        index: LogIndex,
        turn: &mut TurnContext,
    ) -> Vec<PendingRequest> {
        while let Some(front) = self.pending.pop_front_if(|it| it.index <= index) {
            self.count -= front.callers.len();
            if front.index == index && front.term == term {
                turn.replicated.push(turn.now.since(front.proposed_at));
                return front.callers;
            }
            atoll_base::cov_mark!("a proposed entry was replaced by another leader's");
            let lost = Failure::new(Code::Indeterminate, "entry was replaced by another leader's");
            for caller in front.callers.into_iter().filter(|caller| caller.id != EXPIRED) {
                turn.refuse(caller, lost.clone().with_happened(Happened::No));
            }
        }
        Vec::new()
    }

    /// Fails all requests. The outcome of those already proposed is unknown.
    pub(crate) fn leadership_lost(&mut self, leader: Option<NodeId>, turn: &mut TurnContext) {
        let maybe = Failure::new(Code::Indeterminate, "leadership changed before the outcome")
            .with_leader(leader);
        for pending in std::mem::take(&mut self.pending) {
            atoll_base::cov_mark!("leadership ended under proposed writes");
            self.count -= pending.callers.len();
            for caller in pending.callers.into_iter().filter(|caller| caller.id != EXPIRED) {
                turn.refuse(caller, maybe.clone());
            }
        }
        let not_leader =
            Failure::new(Code::NotLeader, "this replica does not lead").with_leader(leader);
        let waiting = self.aside.drain(..).chain(self.unchecked.drain(..));
        for (caller, _) in std::mem::take(&mut self.queued).into_iter().chain(waiting) {
            self.count -= 1;
            turn.refuse(caller, not_leader.clone());
        }
    }

    /// Fails requests past their deadline. Proposed commands may still be applied.
    pub(crate) fn expire(&mut self, turn: &mut TurnContext) {
        let late = Failure::new(Code::DeadlineExceeded, "deadline passed while the write waited");
        let now = turn.now;
        for (caller, _) in self.aside.extract_if(.., |(caller, _)| caller.deadline <= now) {
            self.count -= 1;
            let awaited = if self.ranges_wait_for.is_some() {
                "a large command"
            } else {
                "the lock of a transaction"
            };
            let text = format!("deadline passed while the write waited for {awaited}");
            let late = Failure::new(Code::DeadlineExceeded, text);
            turn.refuse(caller, late.with_happened(Happened::No));
        }
        self.unchecked.retain(|(caller, _)| {
            if caller.deadline <= now {
                self.count -= 1;
                turn.refuse(*caller, late.clone().with_happened(Happened::No));
            }
            caller.deadline > now
        });
        for pending in &mut self.pending {
            for caller in &mut pending.callers {
                if caller.deadline <= now && caller.id != EXPIRED {
                    atoll_base::cov_mark!("a write's deadline passed while it waited");
                    turn.refuse(*caller, late.clone());
                    caller.id = EXPIRED;
                }
            }
        }
    }
}

/// Replaces the id of a request that timed out. The request keeps its slot, so that the entry's
/// replies still line up.
const EXPIRED: u64 = u64::MAX;

/// Matches replies to requests, and buffers the responses until after the turn's engine write.
/// Returns the callers whose commands have deleted keys.
pub(crate) fn hold_replies(
    callers: Vec<PendingRequest>,
    replies: Vec<Reply>,
    lock_waiters: &mut LockWaiters,
    turn: &mut TurnContext,
) -> Vec<CallerId> {
    let mut deleters = Vec::new();
    if callers.is_empty() {
        return deleters;
    }
    assert_eq!(callers.len(), replies.len(), "one reply per command");
    for (caller, reply) in callers.into_iter().zip(replies) {
        deleters.extend(has_deleted(&reply).then_some(caller.origin));
        if caller.id == EXPIRED {
            continue;
        }
        match reply {
            Reply::Lock(LockReply::Queued { claim }) => lock_waiters.wait(claim, caller),
            reply => turn.held.push(caller.answer(Ok(ResponseBody::Command(reply)))),
        }
    }
    deleters
}

fn has_deleted(reply: &Reply) -> bool {
    fn in_step(result: &TxnResult) -> bool {
        match result {
            TxnResult::Txn { results, .. } => results.iter().any(in_step),
            _ => matches!(result, TxnResult::Delete { deleted: 1.., .. }),
        }
    }
    match reply {
        Reply::Txn { results, .. } => results.iter().any(in_step),
        _ => matches!(reply, Reply::Delete { deleted: 1.., .. }),
    }
}

fn has_range(op: &Op) -> bool {
    match op.describe().target {
        Target::Delete(delete) => delete.end != KeyEnd::Single,
        Target::Txn(txn) | Target::Part(txn) => count_ranges(txn) > 0,
        Target::Shard | Target::Put(_) | Target::Name(_) | Target::Stream(_) => false,
    }
}
