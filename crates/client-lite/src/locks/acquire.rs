//! The lifecycle of a lock request, from queueing until it is granted or cancelled.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::{AcquireOp, Busy, LockOp, LockReply, LockRequestId, Mode, Token, Wait};
use atoll_base::{Code, Failure, Happened, LeaseId};
use atoll_client_connection::clock::millis;
use bytes::Bytes;
use tokio::time::Instant;

use super::cleanup::ATTEMPT_TIMEOUT;
use super::lock_session::lock_session;
use super::locks_and_leases::WAIT_MAX;
use super::tracked_lease::LeaseState;
use super::tracked_session::LockSession;
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::unexpected;

/// The default session TTL.
pub(crate) const TTL: Duration = Duration::from_secs(15);

/// The parameters of a lock request.
#[derive(Clone)]
pub(crate) struct AcquireSpec {
    pub(crate) keyspace: Keyspace,
    pub(crate) name: Bytes,
    pub(crate) mode: Mode,
    /// How long it may wait; `None`: forever. With zero it does not enter the queue.
    pub(crate) wait: Option<Duration>,
    /// The part of the caller's limit that is not in `wait`, for the text of a timeout.
    pub(crate) waited: Duration,
    pub(crate) value: Bytes,
    pub(crate) ttl: Duration,
    pub(crate) lock_delay: Duration,
}

impl AcquireSpec {
    pub(crate) fn new(keyspace: &Keyspace, name: Bytes, mode: Mode) -> Self {
        Self {
            keyspace: keyspace.clone(),
            name,
            mode,
            wait: None,
            waited: Duration::ZERO,
            value: Bytes::new(),
            ttl: TTL,
            lock_delay: Duration::ZERO,
        }
    }

    /// Waits until the lock is granted or the wait limit passes. If the session expires meanwhile,
    /// queues again at the back with a new session.
    pub(crate) async fn acquire(&self) -> Result<Result<(Arc<LockSession>, Token), Busy>, Failure> {
        let deadline = self.wait.map(|wait| Instant::now() + wait.min(WAIT_MAX));
        // A request that does not wait still has time to replace a session that has ended.
        let retry_until = if self.is_try() { Some(self.keyspace.deadline()) } else { deadline };
        let mut happened = Happened::No;
        loop {
            let soon = self.keyspace.deadline();
            let until = match deadline {
                Some(deadline) if !self.is_try() => deadline.min(soon),
                _ => soon,
            };
            let timing = (self.ttl, self.lock_delay);
            let lock_session = match lock_session(&self.keyspace, &self.name, timing, until).await {
                // The keyspace has gone, perhaps after the last request was granted.
                Err(it) if it.code == Code::NotFound => return Err(it.with_happened(happened)),
                other => other?,
            };
            let claim = LockRequestId {
                lock: self.name.clone(),
                session: lock_session.session(),
                request: lock_session.next_request(),
            };
            let timeout = deadline.map(|at| at.saturating_duration_since(Instant::now()));
            let failure = match self.send(&lock_session, claim, timeout).await {
                Ok(LockReply::Acquired { token }) => {
                    if lock_session.tracked_lease.lease_state() != LeaseState::Lost {
                        return Ok(Ok((lock_session, token)));
                    }
                    self.session_ended(lock_session.session())
                }
                Ok(LockReply::Busy(busy)) => return Ok(Err(busy)),
                Ok(other) => return Err(unexpected("a lock request", &other)),
                Err(failure) => failure,
            };
            // Another user has attached a key to the idle session, which then can't be renewed.
            if let Some(Refusal::ForeignLease { lease, .. }) = Refusal::of(&failure)
                && lease == lock_session.session().0
            {
                lock_session.tracked_lease.lose();
            }
            if failure.code != Code::NotFound
                && lock_session.tracked_lease.lease_state() != LeaseState::Lost
            {
                return Err(failure);
            }
            // `NotFound` may refer to the session, the semaphore or the keyspace.
            if self
                .is_alive(&lock_session)
                .await
                .map_err(|it| it.with_happened(failure.happened))?
            {
                return Err(failure);
            }
            let session = lock_session.session();
            tracing::debug!(%session, %failure, "retrying the lock request in a new session");
            lock_session.tracked_lease.lose();
            happened = failure.happened;
            if retry_until.is_some_and(|it| it <= Instant::now()) {
                return Err(self.session_ended(lock_session.session()));
            }
        }
    }

    /// Whether the request fails instead of waiting.
    fn is_try(&self) -> bool {
        self.wait == Some(Duration::ZERO)
    }

    fn session_ended(&self, session: LeaseId) -> Failure {
        let lock = self.name.escape_ascii();
        let text = format!("session {session} ended while its request for lock {lock} waited");
        Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No)
    }

    async fn send(
        &self,
        session: &LockSession,
        claim: LockRequestId,
        timeout: Option<Duration>,
    ) -> Result<LockReply, Failure> {
        let wait = match timeout {
            _ if self.is_try() => Wait::No,
            Some(left) => Wait::For(millis(left).max(1)),
            None => Wait::Forever,
        };
        let op =
            AcquireOp { claim: claim.clone(), mode: self.mode, wait, value: self.value.clone() };
        let timeout = match wait {
            Wait::No => self.keyspace.deadline().saturating_duration_since(Instant::now()),
            Wait::For(ms) => Duration::from_millis(ms),
            Wait::Forever => WAIT_MAX,
        };
        let pending = Pending { keyspace: &self.keyspace, session, claim: Some(claim) };
        let reply = self.keyspace.claim(&op, timeout).await;
        match &reply {
            Ok(_) => pending.disarm(),
            // The request has left the queue or never entered it.
            Err(failure) if failure.happened == Happened::No => pending.disarm(),
            Err(_) => drop(pending),
        }
        // The node's refusal may come just after the wait has ended here. The request is cancelled,
        // so the caller has no lock in either case.
        reply.map_err(|failure| match (failure.code, wait) {
            (Code::DeadlineExceeded, Wait::For(_)) => self.wait_ended(failure),
            _ => failure,
        })
    }

    /// A request without a response was waiting in the queue, as expected. Any other failure keeps
    /// its cause, such as an unreachable node.
    fn wait_ended(&self, failure: Failure) -> Failure {
        let message = match failure.happened {
            Happened::No => format!("{}: {}", self.not_free_text(), failure.message),
            Happened::Maybe | Happened::Yes => self.not_free_text(),
        };
        failure.with_happened(Happened::No).with_message(message)
    }

    pub(crate) fn not_free_text(&self) -> String {
        let limit = self.wait.unwrap_or_default().saturating_add(self.waited);
        format!("lock {} was not free within {} ms", self.name.escape_ascii(), limit.as_millis())
    }

    /// Checks with the shard whether the session is still alive.
    async fn is_alive(&self, lock_session: &LockSession) -> Result<bool, Failure> {
        if lock_session.tracked_lease.lease_state() == LeaseState::Lost {
            return Ok(false);
        }
        let kept = self.keyspace.keep_alive(&self.name, vec![lock_session.session()]).await?;
        Ok(kept.iter().all(|kept| kept.ttl.is_some()))
    }
}

/// A request that may be queued. Dropping it cancels the request (HOLD-3).
struct Pending<'a> {
    keyspace: &'a Keyspace,
    session: &'a LockSession,
    claim: Option<LockRequestId>,
}

impl Pending<'_> {
    fn disarm(mut self) {
        self.claim = None;
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        let Some(claim) = self.claim.take() else { return };
        let keyspace =
            self.keyspace.bound_to(self.session.keyspace()).with_timeout(ATTEMPT_TIMEOUT);
        let lease = Arc::clone(&self.session.tracked_lease);
        self.keyspace.inner().runtime.spawn(async move {
            let (lock, session) = (&claim.lock, claim.session);
            let cancel = || keyspace.lock_command(LockOp::Cancel(claim.clone()));
            let reply = match lease.withdraw(cancel).await {
                Ok(LockReply::Acquired { token }) => {
                    lease.give_up(|| release(&keyspace, lock, session, token)).await
                }
                other => other.map(drop),
            };
            if let Err(failure) = reply {
                tracing::debug!(%session, %failure, "failed to cancel a lock request");
            }
        });
    }
}

/// Releases a lock. The caller must treat it as released even if this fails.
pub(crate) async fn release(
    keyspace: &Keyspace,
    lock: &Bytes,
    session: LeaseId,
    token: Token,
) -> Result<(), Failure> {
    let op = LockOp::Release { lock: lock.clone(), session, token };
    keyspace.lock_command(op).await.map(drop).map_err(|it| keyspace.lost_if_replaced(it))
}
