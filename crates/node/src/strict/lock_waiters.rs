//! Lock waiters and election observers.
//!
//! An acquire call returns when its lock request is granted or leaves the queue. The queue is
//! replicated state, so a retry keeps its position, also at a new leader.

mod audit;

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::{KeyEnd, Leadership, LockReply, LockRequestId, LockRequestState, Reply, Token};
use atoll_base::Retry;
use atoll_base::{Code, Failure, Happened, Time};
use atoll_cluster::{CallerId, ResponseBody, ShardResponse, WATCH_CREDIT};
use atoll_state_machine::{Effect, LeaveReason, StateMachine};
use bytes::Bytes;

use crate::pending_request::PendingRequest;
use crate::turn::TurnContext;

/// Observers of names longer than the first number have at most the second number of bytes together.
const LONG_NAME_BYTES: usize = 1 << 10;
const LONG_NAMES_BYTES_MAX: usize = 16 << 20;

struct Observer {
    credit: u32,
    /// The latest change that is unsent for lack of credit. Earlier ones are skipped.
    unsent: Option<Option<Leadership>>,
}

/// The waiters and observers at one shard's leader.
#[derive(Default)]
pub(crate) struct LockWaiters {
    waiting: BTreeMap<LockRequestId, Vec<PendingRequest>>,
    /// Requests whose state must be looked up: their `Queued` reply may be a stale, cached one.
    fresh: Vec<LockRequestId>,
    observers: BTreeMap<(Bytes, CallerId, u64), Observer>,
    observed: BTreeMap<(CallerId, u64), Bytes>,
}

impl LockWaiters {
    /// The number of waiting lock requests.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Parks a call until its lock request is granted or leaves the queue.
    pub(crate) fn wait(&mut self, mut claim: LockRequestId, caller: PendingRequest) {
        // The name would keep its log entry in memory.
        claim.lock = Bytes::copy_from_slice(&claim.lock);
        self.fresh.push(claim.clone());
        self.waiting.entry(claim).or_default().push(caller);
    }

    /// Responds to newly parked calls whose lock requests are no longer queued.
    pub(crate) fn look_up(&mut self, state_machine: &StateMachine, turn: &mut TurnContext) {
        for claim in std::mem::take(&mut self.fresh) {
            if let Err(moved) = state_machine.check_serves(&claim.lock, &KeyEnd::Single) {
                // The request keeps its place in the shard that has the lock.
                self.respond(&claim, Err(moved.with_happened(Happened::Maybe)), turn);
                continue;
            }
            match state_machine.claim_place(&claim) {
                LockRequestState::Waits => {}
                LockRequestState::Holds(token) => self.respond(&claim, Ok(token), turn),
                LockRequestState::Nowhere => {
                    let (session, request) = (claim.session, claim.request);
                    let lock = claim.lock.escape_ascii();
                    let text = format!(
                        "request {request} of session {session} no longer waits for lock {lock}"
                    );
                    self.respond(&claim, Err(Failure::new(Code::NotFound, text)), turn);
                }
            }
        }
    }

    /// Redirects the callers whose locks this shard no longer serves.
    pub(crate) fn on_reshaped(&mut self, state_machine: &StateMachine, turn: &mut TurnContext) {
        self.fresh.extend(self.waiting.keys().cloned());
        for ((origin, id), lock) in self.observed.clone() {
            if let Err(moved) = state_machine.check_serves(&lock, &KeyEnd::Single) {
                self.cancel(origin, id);
                turn.refuse(
                    PendingRequest { origin, user: None, command: None, id, deadline: Time::MAX },
                    moved,
                );
            }
        }
    }

    fn respond(
        &mut self,
        claim: &LockRequestId,
        result: Result<Token, Failure>,
        turn: &mut TurnContext,
    ) {
        let acquired = |token| ResponseBody::Command(Reply::Lock(LockReply::Acquired { token }));
        for caller in self.waiting.remove(claim).unwrap_or_default() {
            turn.answers.push(caller.answer(result.clone().map(acquired)));
        }
    }

    /// Notifies the waiters or observers that `effect` concerns.
    pub(crate) fn notify(&mut self, effect: Effect, turn: &mut TurnContext) {
        match effect {
            Effect::Granted { claim, token, .. } => self.respond(&claim, Ok(token), turn),
            Effect::LeftQueue { claim, why, .. } => {
                self.respond(&claim, Err(left(&claim, why)), turn);
            }
            Effect::Leads { lock, leadership } => self.notify_observers(&lock, &leadership, turn),
            _ => {}
        }
    }

    /// Registers an observer. Its first response, the current leader, uses one credit.
    pub(crate) fn observe(
        &mut self,
        caller: PendingRequest,
        lock: &Bytes,
        max: usize,
    ) -> Result<(), Failure> {
        let at_limit = |text: String| {
            let retry = Retry::After(Duration::from_secs(1));
            Err(Failure::new(Code::Overloaded, text).with_retry(retry))
        };
        if self.observed.len() >= max {
            return at_limit(format!("{max} calls observe elections, which is the limit"));
        }
        if lock.len() > LONG_NAME_BYTES {
            let names = self.observed.values().chain([lock]).map(Bytes::len);
            let bytes: usize = names.filter(|it| *it > LONG_NAME_BYTES).sum();
            if bytes > LONG_NAMES_BYTES_MAX {
                let max = LONG_NAMES_BYTES_MAX;
                return at_limit(format!(
                    "the observers of long names would have {bytes} bytes, limit {max}"
                ));
            }
        }
        // The name would keep a whole frame of requests in memory.
        let lock = Bytes::copy_from_slice(lock);
        if self.observed.insert((caller.origin, caller.id), lock.clone()).is_some() {
            let text = format!("call {} observes an election already", caller.id);
            return Err(Failure::new(Code::AlreadyExists, text));
        }
        let observer = Observer { credit: WATCH_CREDIT - 1, unsent: None };
        self.observers.insert((lock, caller.origin, caller.id), observer);
        Ok(())
    }

    fn notify_observers(
        &mut self,
        lock: &Bytes,
        leadership: &Option<Leadership>,
        turn: &mut TurnContext,
    ) {
        let from = (lock.clone(), CallerId(0), 0);
        for ((of, origin, call), observer) in self.observers.range_mut(from..) {
            if of != lock {
                break;
            }
            if observer.credit == 0 {
                observer.unsent = Some(leadership.clone());
                continue;
            }
            observer.credit -= 1;
            let body = Ok(ResponseBody::Observed(leadership.clone()));
            turn.answers.push(ShardResponse { origin: *origin, id: *call, body, place: None });
        }
    }

    /// Returns one credit to an observer, or spends it on the unsent change.
    pub(crate) fn credit(&mut self, origin: CallerId, call: u64, turn: &mut TurnContext) {
        let Some(lock) = self.observed.get(&(origin, call)) else { return };
        let Some(observer) = self.observers.get_mut(&(lock.clone(), origin, call)) else { return };
        match observer.unsent.take() {
            Some(leadership) => {
                let body = Ok(ResponseBody::Observed(leadership));
                turn.answers.push(ShardResponse { origin, id: call, body, place: None });
            }
            None => observer.credit = (observer.credit + 1).min(WATCH_CREDIT),
        }
    }

    pub(crate) fn cancel(&mut self, origin: CallerId, call: u64) {
        if let Some(lock) = self.observed.remove(&(origin, call)) {
            self.observers.remove(&(lock, origin, call));
        }
    }

    /// Drops a disconnected caller. Its lock requests stay queued until their session ends.
    pub(crate) fn caller_gone(&mut self, origin: CallerId) {
        self.waiting.retain(|_, callers| {
            callers.retain(|caller| caller.origin != origin);
            !callers.is_empty()
        });
        self.observed.retain(|(of, _), _| *of != origin);
        self.observers.retain(|(_, of, _), _| *of != origin);
    }

    /// Fails calls past their deadline. Their lock requests stay queued.
    pub(crate) fn expire(&mut self, turn: &mut TurnContext) {
        let text = "deadline passed while waiting for a lock; on retry the request keeps its place";
        let late = Failure::new(Code::DeadlineExceeded, text);
        let now = turn.now;
        self.waiting.retain(|_, callers| {
            let expired = callers.extract_if(.., |caller| caller.deadline <= now);
            expired.for_each(|caller| turn.refuse(caller, late.clone()));
            !callers.is_empty()
        });
    }

    /// Fails all waiters and observers; they retry at the next leader.
    pub(crate) fn leadership_lost(&mut self, turn: &mut TurnContext) {
        self.fresh.clear();
        self.observed.clear();
        if self.waiting.is_empty() && self.observers.is_empty() {
            return;
        }
        let text = "leadership changed while the request waited for a lock; it keeps its place";
        let maybe = Failure::new(Code::Indeterminate, text);
        for caller in std::mem::take(&mut self.waiting).into_values().flatten() {
            turn.refuse(caller, maybe.clone());
        }
        let gone = Failure::new(Code::NotLeader, "this replica is no longer the leader");
        for (_, origin, id) in std::mem::take(&mut self.observers).into_keys() {
            turn.refuse(
                PendingRequest { origin, user: None, command: None, id, deadline: Time::MAX },
                gone.clone(),
            );
        }
    }
}

/// The error for a request that left the queue.
fn left(claim: &LockRequestId, why: LeaveReason) -> Failure {
    let (session, request) = (claim.session.0, claim.request);
    let lock = &claim.lock.escape_ascii().to_string();
    let (code, reason) = match why {
        LeaveReason::WaitOver => (Code::DeadlineExceeded, "timed out"),
        LeaveReason::Cancelled => (Code::PreconditionFailed, "was cancelled"),
        LeaveReason::SessionEnded => return Refusal::SessionLost { request, session, lock }.into(),
        LeaveReason::LimitShrunk => {
            (Code::InvalidArgument, "asks for more permits than there are now")
        }
    };
    let text = format!("request {request} of session {session} for lock {lock} {reason}");
    Failure::new(code, text).with_happened(Happened::No)
}
