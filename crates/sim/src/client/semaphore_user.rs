//! Clients of one name that is a semaphore at some times, and a lock or an election at others. They
//! wait, cancel, proclaim, change the limit and end their sessions. After each command they read
//! the state of the lock.

use std::collections::BTreeSet;

use atoll_api::{AcquireOp, LeaseOp, LockOp, LockRequestId, Mode, Op, Token, Wait};
use atoll_base::{Failure, LeaseId, Rng};
use atoll_cluster::{RequestBody, ResponseBody};

use super::ClientContext;
use super::sequential::{BACKGROUND_MAX, Call, ENDLESS_TTL_MS, Name, Next, Workload};
use crate::check::semaphores::{CHECKER, LockModel};
use crate::check::{Violation, require};

const SESSIONS: usize = 3;
/// A reply lists all holders while there are so few.
const HOLDERS_MAX: usize = 6;
/// The commands after the faults. Only then are waits not repeated, so that a lost wake-up shows.
const CLOSING_COMMANDS: u32 = 20;

pub(crate) struct SemaphoreUser {
    rng: Rng,
    lock: Name,
    model: LockModel,
    sessions: Vec<LeaseId>,
    last_session: LeaseId,
    last_request: u64,
    /// The requests whose calls wait for a response.
    waiting: BTreeSet<u64>,
    /// The responses to such calls. They are checked when the model has caught up with the lock.
    responses: Vec<(u64, Result<ResponseBody, Failure>)>,
    must_read: bool,
    /// The commands that free the lock, the last one first. They have any result.
    cleanup: Vec<Op>,
    closing_commands: u32,
    has_closed: bool,
}

impl SemaphoreUser {
    pub(crate) fn new(number: u32, lock: Name, rng: Rng) -> Self {
        Self {
            rng,
            lock,
            model: LockModel::default(),
            sessions: Vec::new(),
            last_session: LeaseId(u64::from(number) << 32),
            last_request: 0,
            waiting: BTreeSet::new(),
            responses: Vec::new(),
            must_read: false,
            cleanup: Vec::new(),
            closing_commands: 0,
            has_closed: false,
        }
    }

    fn lock_command(&self, op: LockOp) -> Call {
        self.lock.command(Op::Lock(op))
    }

    fn choose(&mut self) -> Next {
        let lock = self.lock.key.clone();
        // A client that has not heard of its grant can't use it.
        let holders = self.model.holders().filter(|it| !self.waiting.contains(&it.0.request));
        let holders: Vec<(LockRequestId, Token)> = holders.collect();
        let holder = self.rng.pick(&holders).cloned();
        // Sometimes a token that does not hold the lock.
        let error = u64::from(self.rng.chance(1, 8));
        let waiter = self.rng.pick(&self.model.waiters()).cloned();
        let has_room = self.model.holders().count() < HOLDERS_MAX;
        Next::Call(match (self.rng.below(20), holder, waiter) {
            (0, ..) => {
                let at = self.rng.below(SESSIONS as u64) as usize;
                self.lock.command(Op::Lease(LeaseOp::Revoke { id: self.sessions[at] }))
            }
            (1 | 2, ..) => {
                let limit = self.rng.below(6).saturating_sub(1);
                self.lock_command(LockOp::SetSemaphore { lock, limit })
            }
            (3..6, _, Some(claim)) | (6, Some((claim, _)), _) => {
                let request = claim.request - error;
                self.lock_command(LockOp::Cancel(LockRequestId { request, ..claim }))
            }
            (7 | 8, Some((LockRequestId { session, .. }, token)), _) => {
                let (token, value) = (Token(token.0 - error), self.rng.below(1000).to_string());
                self.lock_command(LockOp::Proclaim { lock, session, token, value: value.into() })
            }
            (choice, Some((LockRequestId { session, .. }, token)), _)
                if (9..13).contains(&choice) || !has_room =>
            {
                self.lock_command(LockOp::Release { lock, session, token: Token(token.0 - error) })
            }
            _ => return self.acquire(),
        })
    }

    fn acquire(&mut self) -> Next {
        self.last_request += 1;
        let session = *self.rng.pick(&self.sessions).expect("there are sessions");
        let claim =
            LockRequestId { lock: self.lock.key.clone(), session, request: self.last_request };
        let mode = match (self.model.is_semaphore() != self.rng.chance(1, 10), self.rng.below(3)) {
            (true, permits) => Mode::Permits(permits + 1),
            (false, 0) => Mode::Exclusive,
            (false, _) => Mode::Shared,
        };
        let value = self.last_request.to_string().into();
        let mut acquire = AcquireOp { claim, mode, wait: Wait::No, value };
        let may_wait = self.waiting.len() < BACKGROUND_MAX && self.rng.chance(5, 6);
        if !may_wait || !self.model.is_busy_for(mode) {
            return Next::Call(self.lock_command(LockOp::Acquire(acquire)));
        }
        acquire.wait = Wait::Forever;
        self.waiting.insert(self.last_request);
        self.model.expect_waiter(acquire.clone());
        self.must_read = true;
        Next::Background(self.lock_command(LockOp::Acquire(acquire)))
    }

    fn on_command(
        &mut self,
        op: &Op,
        result: Result<ResponseBody, Failure>,
    ) -> Result<(), Violation> {
        match op {
            Op::Lock(LockOp::Acquire(AcquireOp { claim, wait: Wait::Forever, .. })) => {
                self.waiting.remove(&claim.request);
                self.responses.push((claim.request, result));
                return Ok(());
            }
            _ if self.cleanup.pop().is_some() => return Ok(()),
            Op::Lock(op) => self.model.on_command(op, &result)?,
            _ => require(result.is_ok(), CHECKER, || format!("{op:?} returned {result:?}"))?,
        }
        if let Op::Lease(LeaseOp::Revoke { id }) = op {
            self.sessions.retain(|it| it != id);
            self.model.end_session(*id);
        }
        self.must_read = true;
        Ok(())
    }

    /// Whether a request has left the queue, and the response to its call is not checked yet. The
    /// end of its session would hide a grant that never reaches the caller.
    fn has_unchecked_waits(&self) -> bool {
        self.waiting.len() > self.model.waiters().len() || !self.responses.is_empty()
    }

    fn plan_cleanup(&mut self) {
        self.cleanup
            .insert(0, Op::Lock(LockOp::SetSemaphore { lock: self.lock.key.clone(), limit: 0 }));
        self.cleanup.extend(self.sessions.drain(..).map(|id| Op::Lease(LeaseOp::Revoke { id })));
    }
}

impl Workload for SemaphoreUser {
    fn next(&mut self, ctx: &mut ClientContext<'_>) -> Next {
        if let Some(op) = self.cleanup.last() {
            return Next::Call(self.lock.command(op.clone()));
        }
        if self.has_closed {
            return Next::Done;
        }
        if self.must_read || ctx.record.is_closing && self.has_unchecked_waits() {
            return Next::Call(self.lock.call(RequestBody::Lock { lock: self.lock.key.clone() }));
        }
        if self.closing_commands == CLOSING_COMMANDS {
            if let Some(&id) = self.sessions.last() {
                return Next::Call(self.lock.command(Op::Lease(LeaseOp::Revoke { id })));
            }
            self.has_closed = true;
            self.plan_cleanup();
            return self.next(ctx);
        }
        self.closing_commands += u32::from(ctx.record.is_closing);
        if self.sessions.len() == SESSIONS {
            return self.choose();
        }
        self.last_session.0 += 1;
        self.sessions.push(self.last_session);
        let id = Some(self.last_session);
        let grant = LeaseOp::Grant { id, ttl_ms: ENDLESS_TTL_MS, lock_delay_ms: 0 };
        Next::Call(self.lock.command(Op::Lease(grant)))
    }

    fn on_result(
        &mut self,
        request: &RequestBody,
        result: Result<ResponseBody, Failure>,
        _: &mut ClientContext<'_>,
    ) -> Result<(), Violation> {
        match (request, result) {
            (RequestBody::Command(command), result) => self.on_command(&command.op, result),
            (_, Ok(ResponseBody::Lock(info))) => {
                self.must_read = !self.model.on_read(info.as_ref())?;
                let mut responses = self.responses.drain(..);
                responses
                    .try_for_each(|(request, result)| self.model.on_wait_over(request, &result))
            }
            (_, other) => Err(Violation::new(CHECKER, format!("a read returned {other:?}"))),
        }
    }

    fn restart(&mut self) {
        self.plan_cleanup();
        self.model = LockModel::default();
        self.waiting.clear();
        self.responses.clear();
        self.must_read = true;
    }
}
