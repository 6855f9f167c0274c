//! A lock, semaphore or election gives the results of a simple queue, and has its state.
//!
//! Source: LOCK-1 to LOCK-6 and docs/locks.md. The model gets the commands in the order in which
//! they were applied. It learns each token from the first reply or read that shows it.

use std::collections::{BTreeMap, VecDeque};

use atoll_api::{
    AcquireOp, Leadership, LockHolder, LockInfo, LockOp, LockReply, LockRequestId, Mode, Reply,
    Token,
};
use atoll_base::{Code, Failure, LeaseId};
use atoll_cluster::ResponseBody;

use super::{Violation, require};

pub(crate) const CHECKER: &str = "semaphores";

/// What a command must return.
#[derive(Clone, Copy, Debug)]
enum Expected {
    Done,
    Busy,
    /// The token of the request with this number.
    Acquired(u64),
    Refused(Code),
}

/// One lock. Its requests have unique numbers.
#[derive(Default)]
pub(crate) struct LockModel {
    limit: Option<u64>,
    /// In the order of their grants.
    holders: Vec<AcquireOp>,
    queue: VecDeque<AcquireOp>,
    /// A request that was sent, and that no read has found in the queue yet.
    arriving: Option<AcquireOp>,
    tokens: BTreeMap<u64, Token>,
    last_token: Token,
    /// The requests that were taken out by a release, a cancel, a lower limit or the end of their
    /// session, and the errors with which their waits end.
    removed: BTreeMap<u64, Code>,
}

impl LockModel {
    pub(crate) fn is_semaphore(&self) -> bool {
        self.limit.is_some()
    }

    /// The holders whose tokens are known.
    pub(crate) fn holders(&self) -> impl Iterator<Item = (LockRequestId, Token)> {
        let with_token = |it: &AcquireOp| Some((it.claim.clone(), self.token_of(it)?));
        self.holders.iter().filter_map(with_token)
    }

    pub(crate) fn waiters(&self) -> Vec<LockRequestId> {
        self.queue.iter().map(|it| it.claim.clone()).collect()
    }

    /// Whether a request in this mode is valid and has to wait.
    pub(crate) fn is_busy_for(&self, mode: Mode) -> bool {
        self.refusal(mode).is_none() && !(self.queue.is_empty() && self.fits(mode))
    }

    /// A request was sent that has to wait. No command may follow until a read has found it.
    pub(crate) fn expect_waiter(&mut self, acquire: AcquireOp) {
        self.arriving = Some(acquire);
    }

    /// Applies a command that does not wait, and checks its result.
    pub(crate) fn on_command(
        &mut self,
        op: &LockOp,
        result: &Result<ResponseBody, Failure>,
    ) -> Result<(), Violation> {
        let expected = self.apply(op);
        self.grant_waiters();
        let is_right = match (expected, lock_reply(result)) {
            (Expected::Done, Some(LockReply::Done))
            | (Expected::Busy, Some(LockReply::Busy(_))) => true,
            (Expected::Acquired(request), Some(LockReply::Acquired { token })) => {
                self.learn_token(request, *token)
            }
            (Expected::Refused(code), _) => result.as_ref().is_err_and(|it| it.code == code),
            _ => false,
        };
        require(is_right, CHECKER, || format!("{op:?} returned {result:?}, not {expected:?}"))
    }

    pub(crate) fn end_session(&mut self, session: LeaseId) {
        let ended = self.holders.extract_if(.., |it| it.claim.session == session);
        self.removed.extend(ended.map(|it| (it.claim.request, Code::NotFound)));
        self.remove_waiters(Code::NotFound, |it| it.claim.session == session);
        self.grant_waiters();
    }

    /// Checks the state of the lock. Returns whether all requests that were sent have arrived.
    pub(crate) fn on_read(&mut self, info: Option<&LockInfo>) -> Result<bool, Violation> {
        let holders = info.map_or(&[][..], |it| &it.busy.holders);
        let waiting = info.map_or(0, |it| it.busy.waiting as usize);
        let has_grown = waiting > self.queue.len();
        self.queue.extend(self.arriving.take_if(|_| has_grown));
        let mut is_right = holders.len() == self.holders.len();
        for (LockHolder { session, token, mode }, known) in holders.iter().zip(self.holders.clone())
        {
            is_right &= (*session, *mode) == (known.claim.session, known.mode);
            is_right &= self.learn_token(known.claim.request, *token);
        }
        is_right &= waiting == self.queue.len()
            && info.and_then(|it| it.limit) == self.limit
            && info.and_then(|it| it.leadership.clone()) == self.leadership();
        require(is_right, CHECKER, || {
            let Self { limit, holders, queue, .. } = self;
            format!("read {info:?}, not limit {limit:?}, holders {holders:?} and queue {queue:?}")
        })?;
        Ok(self.arriving.is_none())
    }

    /// Checks the response to a call that has waited. A read must have followed the last command.
    pub(crate) fn on_wait_over(
        &self,
        request: u64,
        result: &Result<ResponseBody, Failure>,
    ) -> Result<(), Violation> {
        let is_right = match (lock_reply(result), result) {
            (Some(LockReply::Acquired { token }), _) => self.tokens.get(&request) == Some(token),
            // A call that is repeated after the removal learns only that its request is gone.
            (_, Err(failure)) => self
                .removed
                .get(&request)
                .is_some_and(|code| [*code, Code::NotFound].contains(&failure.code)),
            _ => false,
        };
        require(is_right, CHECKER, || {
            format!("the wait of request {request} ended with {result:?}")
        })
    }

    fn apply(&mut self, op: &LockOp) -> Expected {
        match op {
            LockOp::Acquire(acquire) => match self.refusal(acquire.mode) {
                Some(code) => Expected::Refused(code),
                None if self.is_busy_for(acquire.mode) => Expected::Busy,
                None => {
                    self.holders.push(acquire.clone());
                    Expected::Acquired(acquire.claim.request)
                }
            },
            LockOp::Release { session, token, .. } | LockOp::Proclaim { session, token, .. } => {
                let is_meant = |it: &AcquireOp| {
                    it.claim.session == *session && self.token_of(it) == Some(*token)
                };
                let Some(at) = self.holders.iter().position(is_meant) else {
                    return Expected::Refused(Code::PreconditionFailed);
                };
                match op {
                    LockOp::Proclaim { value, .. } => self.holders[at].value = value.clone(),
                    // A guessed token may be that of a holder whose call still waits.
                    _ => {
                        self.removed.insert(self.holders.remove(at).claim.request, Code::NotFound);
                    }
                }
                Expected::Done
            }
            LockOp::Cancel(claim) if self.holders.iter().any(|it| it.claim == *claim) => {
                Expected::Acquired(claim.request)
            }
            LockOp::Cancel(claim) if self.waiters().contains(claim) => {
                self.remove_waiters(Code::PreconditionFailed, |it| it.claim == *claim);
                Expected::Done
            }
            LockOp::Cancel(_) => Expected::Refused(Code::NotFound),
            LockOp::SetSemaphore { .. } if !self.is_semaphore() && !self.holders.is_empty() => {
                Expected::Refused(Code::AlreadyExists)
            }
            LockOp::SetSemaphore { limit, .. } => {
                self.limit = Some(*limit);
                self.remove_waiters(Code::InvalidArgument, |it| permits_of(it.mode) > *limit);
                Expected::Done
            }
            other => unreachable!("no client sends {other:?}"),
        }
    }

    fn refusal(&self, mode: Mode) -> Option<Code> {
        match (mode, self.limit) {
            (Mode::Permits(_), None) => Some(Code::NotFound),
            (Mode::Permits(permits), Some(limit)) if permits <= limit => None,
            (_, limit) => limit.map(|_| Code::InvalidArgument),
        }
    }

    /// LOCK-2.
    fn fits(&self, mode: Mode) -> bool {
        let mut held = self.holders.iter().map(|it| it.mode);
        match mode {
            Mode::Exclusive => self.holders.is_empty(),
            Mode::Shared => held.all(|it| it == Mode::Shared),
            Mode::Permits(more) => Some(held.map(permits_of).sum::<u64>() + more) <= self.limit,
        }
    }

    /// LOCK-3. A semaphore without permits ends with its last holder.
    fn grant_waiters(&mut self) {
        while self.queue.front().is_some_and(|it| self.fits(it.mode)) {
            self.holders.extend(self.queue.pop_front());
        }
        self.limit.take_if(|limit| *limit == 0 && self.holders.is_empty());
    }

    fn remove_waiters(&mut self, code: Code, is_removed: impl Fn(&AcquireOp) -> bool) {
        let removed = self.queue.iter().filter(|it| is_removed(it));
        self.removed.extend(removed.map(|it| (it.claim.request, code)));
        self.queue.retain(|it| !is_removed(it));
    }

    /// Whether `token` is the request's token, or larger than all earlier ones (LOCK-1).
    fn learn_token(&mut self, request: u64, token: Token) -> bool {
        match self.tokens.insert(request, token) {
            Some(known) => known == token,
            None => std::mem::replace(&mut self.last_token, token) < token,
        }
    }

    fn token_of(&self, holder: &AcquireOp) -> Option<Token> {
        self.tokens.get(&holder.claim.request).copied()
    }

    fn leadership(&self) -> Option<Leadership> {
        let leader = self.holders.first().filter(|it| it.mode == Mode::Exclusive)?;
        let (session, value) = (leader.claim.session, leader.value.clone());
        Some(Leadership { session, token: self.token_of(leader)?, value })
    }
}

fn permits_of(mode: Mode) -> u64 {
    if let Mode::Permits(permits) = mode { permits } else { 0 }
}

fn lock_reply(result: &Result<ResponseBody, Failure>) -> Option<&LockReply> {
    match result {
        Ok(ResponseBody::Command(Reply::Lock(reply))) => Some(reply),
        _ => None,
    }
}
