//! The leader's timers for leases, lock waits, lock delays, message redelivery and the controls of
//! streams.
//!
//! The state machine stores durations. This module keeps the deadlines in memory, on the lane's
//! monotonic clock, for one term. When one passes, the leader proposes an expiry, and the state
//! machine checks at apply time whether it is still valid.
//!
//! * **TIMER-1** Deadlines belong to a term. A new leader restarts every timer in full (known
//!   failure T29). A deposed leader drops its timers, and neither proposes nor forwards expiries
//!   (T28).
//! * **TIMER-2** A keep-alive is a linearizable read: it succeeds only after leadership is
//!   confirmed. So no successor was elected before it arrived, and the client's deadline is earlier
//!   than any successor's.
//! * **TIMER-3** A lease can't be renewed once its expiry is proposed: that may be committed.
//! * **TIMER-4** A timer whose proposed expiry had no effect, as when a transaction locks a key of
//!   the lease, fires again shortly.
//! * **TIMER-5** A shard may have over a million timers, so a new leader starts them in several
//!   turns. Later effects wait behind them. Those of leases never wait: a keep-alive needs its timer.
//! * **TIMER-6** A prepared transaction keeps the sessions of its guards alive. So while a session
//!   should end, the leader prepares no more of them. Overlapping ones could keep its locks forever.

mod audit;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use atoll_api::control_op::{ControlId, ControlKind};
use atoll_api::refusal::Refusal;
use atoll_api::{DeliveryId, DeliveryState, LeaseOp, LockOp, Op, StreamOp};
use atoll_base::{
    Code, Epoch, Failure, LeaseId, LogIndex, Revision, Term, Time, Timestamp, injected_bug,
};
use atoll_cluster::lease_walk::LeaseExtent;
use atoll_cluster::{Include, KeepAliveResponse, LeaseStatus, RequestBody, ResponseBody};
use atoll_state_machine::{Effect, Lease, StateMachine, StreamEffect};
use bytes::Bytes;

use super::deliveries::Deliveries;
use super::history::HistoryHolds;
use super::lock_waiters::LockWaiters;
use super::schedules::WaitingSchedules;
use crate::knobs;
use crate::pending_request::PendingRequest;
use crate::turn::{CLOCK_POLL, TurnContext};

/// Leases in one page of a list, at most. Callers take a shorter page for the last.
const LEASES_PER_PAGE: usize = 10_000;
/// Locks in one response.
const LOCKS_PER_PAGE: u32 = 1000;
/// The delay before a rejected proposal is retried.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(100);
/// How long a session counts as ending after an attempt to end it. The next attempt comes sooner.
const ENDING_FOR: Duration = Duration::from_secs(1);
/// The minimum interval between entries that trigger stream retention.
const CLEANING_PAUSE_MS: u64 = 1000;
/// The maximum number of keys in a lease's status.
const LISTED_KEYS_MAX: usize = 10_000;

/// Identifies a timer. Its numbers are never reused, so a recreated lease or lock gets a new timer.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Due {
    Lease {
        id: LeaseId,
        birth: u64,
    },
    Wait {
        lock: Bytes,
        place: u64,
    },
    Delay {
        lock: Bytes,
        number: u64,
    },
    Backoff(DeliveryId),
    Hold(DeliveryId),
    /// The leader looks at the control, and proposes what is due.
    Control(ControlId),
    /// Stream retention is due.
    Clean,
}

impl Due {
    fn of_lease(id: LeaseId) -> RangeInclusive<Self> {
        Self::Lease { id, birth: 0 }..=Self::Lease { id, birth: u64::MAX }
    }

    /// The expiry command. Stream retention needs only an empty entry, and the command of a control
    /// depends on its state.
    pub(crate) fn op(&self, term: Term) -> Option<Op> {
        Some(match self.clone() {
            Self::Lease { id, birth } => Op::Lease(LeaseOp::Expire { id, birth, term }),
            Self::Wait { lock, place } => Op::Lock(LockOp::ExpireWait { lock, place, term }),
            Self::Delay { lock, number } => Op::Lock(LockOp::EndDelay { lock, number, term }),
            Self::Backoff(delivery) => Op::Stream(StreamOp::EndBackoff { delivery, term }),
            Self::Hold(delivery) => Op::Stream(StreamOp::EndHold { delivery, term }),
            Self::Clean | Self::Control(_) => return None,
        })
    }

    /// Whether the timer is still needed. Timers of leases and locks are removed by effects
    /// instead.
    fn is_live(&self, state_machine: &StateMachine) -> bool {
        match self {
            Self::Backoff(delivery) => {
                state_machine.delivery_state(delivery) == DeliveryState::Retrying
            }
            Self::Hold(delivery) => state_machine.delivery_state(delivery) == DeliveryState::Held,
            Self::Lease { .. } | Self::Wait { .. } | Self::Delay { .. } | Self::Control(_) => true,
            Self::Clean => false,
        }
    }
}

struct Timer {
    length: Duration,
    /// The deadline; `None` once the expiry is proposed.
    at: Option<Time>,
    /// Until when its lease is ending (TIMER-6).
    ending_until: Time,
}

/// The timers of one replica while it leads, and the requests and holds that end with time.
#[derive(Default)]
pub(crate) struct Timers {
    pub(crate) lock_waiters: LockWaiters,
    pub(crate) history: HistoryHolds,
    pub(crate) deliveries: Deliveries,
    pub(crate) waiting_schedules: WaitingSchedules,
    /// The term that the timers belong to (TIMER-1).
    pub(crate) term: Option<Term>,
    /// Nothing expires before this time.
    pub(crate) paused_until: Time,
    timers: BTreeMap<Due, Timer>,
    order: BTreeSet<(Time, Due)>,
    /// Proposed expiries, by log index.
    proposed: BTreeMap<LogIndex, Vec<Due>>,
    /// Applied, but not yet in the engine.
    held: Vec<Effect>,
    /// The effects that have yet to start or stop their timers (TIMER-5).
    backlog: VecDeque<Effect>,
    /// The timers from before a split or merge that the backlog has not started again yet.
    before_reshape: BTreeMap<Due, Timer>,
    /// The time of the log's clock for which [`Due::Clean`] is set.
    cleaning_at: Option<Timestamp>,
    /// A split or a step of a merge was applied in this turn.
    is_reshaped: bool,
}

impl Timers {
    /// Buffers the effects of applied commands until after the turn's engine write.
    pub(crate) fn hold(&mut self, effects: Vec<Effect>) {
        self.held.extend(effects);
    }

    pub(crate) fn note_reshaped(&mut self) {
        self.is_reshaped = true;
    }

    /// Starts the timers of all leases in full, and as many others as one turn may.
    fn start_all(&mut self, state_machine: &StateMachine, turn: &TurnContext) {
        self.backlog = state_machine.timed().into();
        while let Some(effect) = self.backlog.pop_front_if(|it| is_of_lease(it)) {
            self.count(&effect, turn.now);
        }
        self.work_off_backlog(0, turn);
    }

    /// `added` is the number of this turn's effects, so that the backlog shrinks under any load.
    fn work_off_backlog(&mut self, added: usize, turn: &TurnContext) {
        for _ in 0..turn.config.limits.inline_rows_max.max(1).saturating_add(added as u64) {
            let Some(effect) = self.backlog.pop_front() else { break };
            self.count(&effect, turn.now);
        }
        if self.backlog.is_empty() {
            self.backlog.shrink_to_fit();
            self.before_reshape.clear();
        }
    }

    /// Whether the next turn has timers to start.
    pub(crate) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Rebuilds the timers after a split or merge. Existing ones keep their deadline or stay
    /// proposed (TIMER-3); new ones get their full duration.
    fn recount(&mut self, state_machine: &StateMachine, turn: &TurnContext) {
        self.timers.remove(&Due::Clean);
        self.before_reshape.append(&mut self.timers);
        self.order.clear();
        self.start_all(state_machine, turn);
    }

    fn set(&mut self, due: Due, length_ms: u64, now: Time) {
        atoll_base::work::add(1);
        self.unset(&due);
        let length = Duration::from_millis(length_ms);
        let at = now.after(if injected_bug!(LeasesCutShort) { length / 4 } else { length });
        let old = self.before_reshape.remove(&due);
        let old = old.filter(|old| old.at.is_none() || (old.length == length && length_ms > 0));
        let at = old.map_or(Some(at), |old| old.at);
        self.order.extend(at.map(|at| (at, due.clone())));
        self.timers.insert(due, Timer { length, at, ending_until: Time::default() });
    }

    pub(crate) fn unset(&mut self, due: &Due) {
        if let Some(Timer { at: Some(at), .. }) = self.timers.remove(due) {
            self.order.remove(&(at, due.clone()));
        }
    }

    fn unset_all(&mut self, range: RangeInclusive<Due>) {
        for (due, timer) in self.timers.extract_if(range, |_, _| true) {
            if let Some(at) = timer.at {
                self.order.remove(&(at, due));
            }
        }
    }

    /// Resets a timer to `at`, or to its full duration.
    pub(crate) fn rearm(&mut self, due: &Due, at: Option<Time>, now: Time) {
        let Some(timer) = self.timers.get_mut(due) else { return };
        if let Some(at) = timer.at {
            self.order.remove(&(at, due.clone()));
        }
        let at = at.unwrap_or(now.after(timer.length));
        timer.at = Some(at);
        self.order.insert((at, due.clone()));
    }

    /// Handles leader changes and applied effects. Called after the turn's engine write.
    pub(crate) fn follow(
        &mut self,
        led: Option<Term>,
        applied: LogIndex,
        state_machine: Option<&StateMachine>,
        turn: &mut TurnContext,
    ) {
        let (Some(term), Some(state_machine)) = (led, state_machine) else {
            return self.stop(turn);
        };
        let held = std::mem::take(&mut self.held);
        if self.term != Some(term) {
            self.stop(turn);
            self.term = Some(term);
            self.history.begin(turn.now, turn.config.maintenance.history_hold);
            self.start_all(state_machine, turn);
            self.deliveries.counts.restart(state_machine, turn);
            if !self.timers.is_empty() {
                atoll_base::cov_mark!("a new leader started a deadline in full");
            }
        } else {
            if self.has_backlog() {
                self.work_off_backlog(held.len(), turn);
            }
            for effect in held {
                match self.has_backlog() && !is_of_lease(&effect) {
                    true => self.backlog.push_back(effect.clone()),
                    false => self.count(&effect, turn.now),
                }
                match effect {
                    Effect::Stream(effect) => self.deliveries.note(effect),
                    effect => self.lock_waiters.notify(effect, turn),
                }
            }
        }
        if std::mem::take(&mut self.is_reshaped) {
            self.recount(state_machine, turn);
            self.lock_waiters.on_reshaped(state_machine, turn);
            self.deliveries.note_reshaped();
            self.deliveries.counts.restart(state_machine, turn);
        }
        self.lock_waiters.look_up(state_machine, turn);
        self.deliveries.serve(state_machine, turn);
        self.rearm_applied(applied, state_machine, turn.now);
        self.set_cleaning(state_machine, turn);
    }

    /// Restarts the timers whose proposed expiry had no effect (TIMER-4).
    fn rearm_applied(&mut self, applied: LogIndex, state_machine: &StateMachine, now: Time) {
        if self.proposed.first_key_value().is_none_or(|(index, _)| *index > applied) {
            return;
        }
        let later = self.proposed.split_off(&applied.next());
        for due in std::mem::replace(&mut self.proposed, later).into_values().flatten() {
            if let Some(old) = self.before_reshape.get_mut(&due) {
                old.at = old.at.or(Some(now.after(RETRY_AFTER)));
            }
            if self.timers.get(&due).is_none_or(|timer| timer.at.is_some()) {
                continue;
            }
            if due.is_live(state_machine) {
                atoll_base::cov_mark!("an expiry had no effect and its timer restarted");
                // A closed shard rejects every expiry until its merge ends.
                let at = (!state_machine.is_closed()).then(|| now.after(RETRY_AFTER));
                self.rearm(&due, at, now);
                if let Due::Lease { id, .. } = due {
                    self.note_ending(id, now);
                }
            } else {
                self.unset(&due);
            }
        }
    }

    /// Notes an attempt to end a lease, which a prepared transaction may prevent (TIMER-6).
    pub(crate) fn note_ending(&mut self, id: LeaseId, now: Time) {
        for (_, timer) in self.timers.range_mut(Due::of_lease(id)) {
            timer.ending_until = now.after(ENDING_FOR);
        }
    }

    pub(crate) fn is_ending(&self, id: LeaseId, now: Time) -> bool {
        self.timers.range(Due::of_lease(id)).any(|(_, timer)| now < timer.ending_until)
    }

    /// Schedules the next run of stream retention.
    fn set_cleaning(&mut self, state_machine: &StateMachine, turn: &TurnContext) {
        let at = state_machine.next_stream_cleaning();
        if at == self.cleaning_at && self.timers.contains_key(&Due::Clean) == at.is_some() {
            return;
        }
        self.cleaning_at = at;
        match at {
            None => self.unset(&Due::Clean),
            // Work is left.
            Some(Timestamp(0)) => self.set(Due::Clean, 0, turn.now),
            // The minimum prevents a busy loop under clock skew.
            Some(at) => {
                let wait = at.0.saturating_sub(turn.wall.0).min(CLOCK_POLL.as_secs() * 1000);
                self.set(Due::Clean, wait.max(CLEANING_PAUSE_MS), turn.now);
            }
        }
    }

    /// Drops all timers and fails the pending requests.
    pub(crate) fn stop(&mut self, turn: &mut TurnContext) {
        self.held.clear();
        self.lock_waiters.leadership_lost(turn);
        self.deliveries.leadership_lost(turn);
        // Timers exist only while `term` is set.
        if self.term.take().is_some() {
            self.timers.clear();
            self.order.clear();
            self.proposed.clear();
            self.backlog = VecDeque::new();
            self.before_reshape.clear();
            self.waiting_schedules = WaitingSchedules::default();
        }
    }

    fn count(&mut self, effect: &Effect, now: Time) {
        match effect {
            Effect::LeaseGranted { id, birth, ttl_ms } => {
                self.set(Due::Lease { id: *id, birth: *birth }, *ttl_ms, now);
            }
            Effect::LeaseEnded { .. } if injected_bug!(EndedLeaseKeepsTimer) => {}
            Effect::LeaseEnded { id } => {
                let due = |birth| Due::Lease { id: *id, birth };
                self.unset_all(due(0)..=due(u64::MAX));
            }
            Effect::Waits { claim, place, wait_ms: Some(ms) } => {
                self.set(Due::Wait { lock: claim.lock.clone(), place: *place }, *ms, now);
            }
            Effect::Granted { claim, place, .. } | Effect::LeftQueue { claim, place, .. } => {
                self.unset(&Due::Wait { lock: claim.lock.clone(), place: *place });
            }
            Effect::Delayed { lock, number, delay_ms } => {
                let due = |number| Due::Delay { lock: lock.clone(), number };
                self.unset_all(due(0)..=due(u64::MAX));
                self.set(due(*number), *delay_ms, now);
            }
            Effect::DelayEnded { lock, number } => {
                self.unset(&Due::Delay { lock: lock.clone(), number: *number });
            }
            Effect::Stream(StreamEffect::Retrying { delivery, pause_ms }) => {
                self.set(Due::Backoff(delivery.clone()), *pause_ms, now);
            }
            Effect::Stream(StreamEffect::Held { delivery, hold_ms }) => {
                self.set(Due::Hold(delivery.clone()), *hold_ms, now);
            }
            Effect::Stream(StreamEffect::HoldEnded { delivery }) => {
                self.unset(&Due::Hold(delivery.clone()));
            }
            Effect::Stream(StreamEffect::ControlDue(id)) => {
                self.set(Due::Control(id.clone()), 0, now)
            }
            Effect::Waits { wait_ms: None, .. } | Effect::Leads { .. } | Effect::Stream(_) => {}
        }
    }

    /// Returns the expired timers, as many as fit one entry.
    pub(crate) fn due(&self, state_machine: &StateMachine, now: Time) -> Vec<Due> {
        let (mut keys, mut bytes) = (0, 0);
        let mut all = Vec::new();
        for (_, due) in self.order.iter().take_while(|(at, _)| *at <= now) {
            if let Due::Lease { id, .. } = due
                && let Some(lease) = state_machine.lease(*id)
            {
                (keys, bytes) = (keys + lease.keys, bytes + lease.bytes);
            }
            let is_too_large =
                keys > knobs::expired_keys_per_entry() || bytes > knobs::expired_bytes_per_entry();
            if all.len() >= knobs::expiries_per_entry() || (is_too_large && !all.is_empty()) {
                break;
            }
            all.push(due.clone());
        }
        all
    }

    pub(crate) fn proposed(&mut self, all: Vec<Due>, index: LogIndex) {
        for due in &all {
            if let Some(timer) = self.timers.get_mut(due)
                && let Some(at) = timer.at.take()
            {
                self.order.remove(&(at, due.clone()));
            }
        }
        self.proposed.insert(index, all);
    }

    /// Whether a batch of schedules is proposed and not applied yet.
    pub(super) fn awaits_schedules(&self) -> bool {
        let mut all = self.proposed.values().flatten();
        all.any(|due| matches!(due, Due::Control(id) if id.kind == ControlKind::ScheduleIndex))
    }

    /// The timer for which `op` was proposed in the entry `index`.
    pub(super) fn proposed_timer(&self, index: LogIndex, op: &Op) -> Option<Due> {
        let term = self.term?;
        self.proposed.get(&index)?.iter().find(|due| due.op(term).as_ref() == Some(op)).cloned()
    }

    /// The number of requests that wait for locks or messages.
    pub(crate) fn waiting(&self) -> usize {
        self.lock_waiters.len() + self.deliveries.len()
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.order.first().map(|(at, _)| *at)
    }

    /// Serves a query whose read index is confirmed and applied (TIMER-2).
    pub(crate) fn answer(
        &mut self,
        caller: PendingRequest,
        question: RequestBody,
        state_machine: &StateMachine,
        turn: &TurnContext,
    ) -> Result<ResponseBody, Failure> {
        if self.term.is_none() {
            atoll_base::cov_mark!("leadership ended during a lease query");
            // Leadership was lost after the confirmation, and the timers with it.
            let text = "leadership changed before the request was served";
            return Err(Failure::new(Code::NotLeader, text));
        }
        Ok(match question {
            RequestBody::KeepAlive { leases } => {
                atoll_base::work::add(leases.len());
                let kept = leases.iter().map(|id| self.keep_alive(*id, state_machine, turn.now));
                with_extent(ResponseBody::KeptAlive(kept.collect()), &leases, state_machine)
            }
            RequestBody::Lease { id, keys } => {
                let status = self.lease_status(id, keys, state_machine, turn)?;
                with_extent(ResponseBody::Lease(status), &[id], state_machine)
            }
            RequestBody::LeaseOutside { id, ranges } => {
                let mut status = self.lease_status(id, Include::No, state_machine, turn)?;
                let engine = turn.engine.as_ref();
                status.keys.extend(state_machine.lease_name_outside(engine, id, &ranges)?);
                let body = match state_machine.lease_user(id) {
                    Some(user) => ResponseBody::OwnedLease(status, user.to_owned()),
                    None => ResponseBody::Lease(status),
                };
                with_extent(body, &[id], state_machine)
            }
            RequestBody::Leases { after, limit } => {
                let limit = limit.min(LEASES_PER_PAGE);
                let leases = state_machine.leases_after(after, limit).map(|(id, _)| id).collect();
                ResponseBody::Leases(leases)
            }
            RequestBody::Lock { lock } => ResponseBody::Lock(state_machine.lock(&lock)),
            RequestBody::Locks { from, limit } => {
                let limit = limit.min(LOCKS_PER_PAGE) as usize;
                ResponseBody::Locks(state_machine.locks_from(from).take(limit).collect())
            }
            RequestBody::LeaseOwners { name } => ResponseBody::LeaseOwners(
                state_machine.lease_owners(turn.engine.as_ref(), name, turn.wall)?,
            ),
            RequestBody::Observe { lock } => {
                let max = turn.config.limits.watches_per_shard_max;
                self.lock_waiters.observe(caller, &lock, max)?;
                let info = state_machine.lock(&lock);
                ResponseBody::Observed(info.and_then(|info| info.leadership))
            }
            RequestBody::KeepHistory { from, .. } => {
                let from = if from == Revision::ZERO { state_machine.revision() } else { from };
                if from < state_machine.compact_revision() {
                    let oldest = state_machine.compact_revision();
                    let text = format!("revision {from} is compacted, the oldest kept is {oldest}");
                    return Err(Failure::new(Code::Compacted, text));
                }
                self.history.keep(from, turn.now, turn.config.maintenance.history_hold);
                ResponseBody::HistoryKept { from }
            }
            RequestBody::ValidTokens => {
                ResponseBody::ValidTokens(Box::new(state_machine.valid_tokens()))
            }
            // `Replica::dispatch` queues only those above.
            _ => return Err(Failure::new(Code::Internal, "the request is not a query")),
        })
    }

    fn timer_of(&self, id: LeaseId, state_machine: &StateMachine) -> Option<(Due, &Timer)> {
        let birth = state_machine.lease(id).filter(|lease| !lease.is_lost)?.birth;
        let due = Due::Lease { id, birth };
        let timer = self.timers.get(&due)?;
        Some((due, timer))
    }

    /// Renews a lease for its TTL, unless it has ended or its expiry is proposed (TIMER-3).
    pub(super) fn keep_alive(
        &mut self,
        id: LeaseId,
        state_machine: &StateMachine,
        now: Time,
    ) -> KeepAliveResponse {
        let found = self
            .timer_of(id, state_machine)
            .filter(|(_, timer)| timer.at.is_some() || injected_bug!(KeptAliveTooLate));
        let found = found.map(|(due, timer)| (due, timer.length));
        if found.is_none() && state_machine.lease(id).is_some() {
            atoll_base::cov_mark!("a keep-alive came after the expiry was proposed");
        }
        if let Some((due, _)) = &found {
            self.rearm(due, None, now);
        }
        KeepAliveResponse { id, ttl: found.map(|(_, length)| length) }
    }

    fn lease_status(
        &self,
        id: LeaseId,
        keys: Include,
        state_machine: &StateMachine,
        turn: &TurnContext,
    ) -> Result<LeaseStatus, Failure> {
        let Some(lease) = state_machine.lease(id) else {
            return Err(Refusal::LeaseNotFound { lease: id.0 }.into());
        };
        let at = self.timer_of(id, state_machine).and_then(|(_, timer)| timer.at);
        let keys = match keys {
            Include::Yes => {
                state_machine.lease_keys(turn.engine.as_ref(), id, None, LISTED_KEYS_MAX)?
            }
            Include::No => Vec::new(),
        };
        Ok(LeaseStatus {
            id,
            ttl: Duration::from_millis(lease.ttl_ms),
            left: at.map_or(Duration::ZERO, |at| at.since(turn.now)),
            attached: lease.keys,
            keys,
        })
    }
}

fn is_of_lease(effect: &Effect) -> bool {
    matches!(effect, Effect::LeaseGranted { .. } | Effect::LeaseEnded { .. })
}

/// Adds to a response where these leases have other copies.
fn with_extent(body: ResponseBody, ids: &[LeaseId], state_machine: &StateMachine) -> ResponseBody {
    let mut leases = ids.iter().filter_map(|id| state_machine.lease(*id));
    if state_machine.shape_epoch() == Epoch::ZERO
        && !leases.any(|lease| lease.has_copy_before || lease.has_copy_after)
    {
        return body;
    }
    let those = |has: fn(Lease) -> bool| {
        ids.iter().copied().filter(|id| state_machine.lease(*id).is_some_and(has)).collect()
    };
    let extent = LeaseExtent {
        keys: state_machine.key_range().clone(),
        before: those(|lease| lease.has_copy_before),
        after: those(|lease| lease.has_copy_after),
    };
    ResponseBody::LeaseCopies(Box::new((body, extent)))
}
