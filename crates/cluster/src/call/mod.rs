//! The state machine of one call across its attempts: which command id it carries, whether and
//! where it is sent again, and whether it may have happened. Clients, gateways and the simulator
//! all run it.
//!
//! ```text
//!   locate ─> on_route ─> send ─> response
//!     ^  └─> on_no_route    └─> on_failure, on_timeout ─> Next: switch node or refresh, wait
//!     └─────────────────────────────────────────────────────┴─> or end
//! ```
//!
//! It keeps CLIENT-1 (one id for all attempts that may have an effect) and CLIENT-2
//! (`Happened::No` only if none had one). [`retry`](crate::retry) computes the backoff.

mod ids;
#[cfg(test)]
mod tests;

use std::time::Duration;

use atoll_api::refusal::{Refusal, is_beyond_share, is_lock_elsewhere};
use atoll_api::{Command, CommandId, LockOp, Op, Place};
use atoll_base::{Code, Failure, Happened, KeyspaceId, NodeId, Retry, Rng, ShardId, injected_bug};

pub use ids::{CommandIds, IdPool};

use crate::descriptor::Protocol;
use crate::leaderless::LeaderlessOp;
use crate::request::RequestBody;
use crate::retry::{Attempts, Decision, Repeatable, RetryBudget, RetryPolicy, Target};

/// How long one attempt waits in a lock's queue before it is resent, in case the leader changed
/// unnoticed.
const LOCK_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// After this time another replica of a leaderless shard is tried. It doubles whenever it runs out, so
/// that a call also succeeds if all replicas are slow.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(2);
const REPLICA_TIMEOUT_DOUBLINGS_MAX: u32 = 5;
/// An attempt that has more time than this does not time out because of the refusal before it.
const SHORT_ATTEMPT: Duration = Duration::from_millis(100);

/// One call. The caller keeps its request and its deadline.
#[derive(Clone, Debug)]
pub struct Call {
    /// The guard or step for which the last attempt was refused. The sender sets it.
    pub place: Option<Place>,
    kind: Kind,
    id: Option<CommandId>,
    has_renewed_id: bool,
    keyspace: Option<KeyspaceId>,
    attempts: Attempts,
    /// How many attempts have timed out.
    timeouts: u32,
    /// The last failure, if that was a limit which has used up the call's time.
    limit: Option<Failure>,
    ends_on: Option<Code>,
    ends_if_moved: bool,
    ends_at_quota: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// Changes no data.
    Read,
    /// A command that is idempotent, or whose id belongs to a caller that may have sent it before.
    Repeatable,
    /// A write of a leaderless shard that counts once however often it is applied.
    Idempotent,
    /// A write that would count twice and has no id: an addition to a leaderless counter.
    Once,
    /// A write that takes an id.
    Write,
    /// A request for a lock. Its session and request number identify it, whatever its id.
    Lock,
    /// A transaction within one shard.
    Txn,
    /// The prepare of a cross-shard transaction, which only this shard may execute.
    Prepare(ShardId),
    /// Its commit, likewise.
    Commit(ShardId),
    /// Its other steps. They end with `NotFound` only if the keyspace can hold neither intents nor
    /// decisions, because it is dropped or leaderless.
    Recovery,
}

/// What to do after a failed attempt, in the order of the fields.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[must_use]
pub struct Next {
    /// Pass this id to [`CommandIds::retire`]: the shard has expired its session.
    pub expired_id: Option<CommandId>,
    /// Where the next request to the shard goes.
    pub target: Target,
    /// The leader that the refusal named, for a caller that can't refresh its map.
    pub leader: Option<NodeId>,
    /// The backoff.
    pub wait: Duration,
    /// End the call with this failure; `None`: locate the shard and send again.
    pub end: Option<Failure>,
}

/// The backoff policy and retry budget that all calls of a client share.
#[derive(Debug)]
pub struct Retries {
    policy: RetryPolicy,
    budget: RetryBudget,
    rng: Rng,
}

impl Retries {
    /// Starts with the budget's whole reserve. `rng` is for the jitter.
    #[must_use]
    pub fn new(policy: RetryPolicy, rng: Rng) -> Self {
        Self { policy, budget: RetryBudget::new(), rng }
    }

    /// Records the client's total number of requests, which earn retries.
    pub fn observe(&mut self, requests: u64) {
        self.budget.observe(requests);
    }
}

impl Call {
    /// A request that changes no data, or a watch.
    #[must_use]
    pub fn read() -> Self {
        Self::new(Kind::Read, None)
    }

    /// A request that is sent as it is. A command must be idempotent or have an id.
    #[must_use]
    pub fn of(body: &RequestBody) -> Self {
        match body {
            RequestBody::Command(_) => Self::new(Kind::Repeatable, None),
            RequestBody::Leaderless(request) => Self::leaderless(&request.op),
            // The shard has delayed its writes too often; the snapshot goes on without.
            RequestBody::DelayWrites { .. } => Self::read().ending_on(Code::Overloaded),
            // The barrier starts over if a shard has other keys now, or was written meanwhile.
            RequestBody::Pause(_) | RequestBody::Resume(_) => {
                Self::read().ending_on(Code::Conflict).ending_if_moved()
            }
            // Older transactions wait already; this one goes on without a reservation.
            RequestBody::Reserve(_) => Self::read().ending_on(Code::Overloaded),
            _ => Self::read(),
        }
    }

    /// A command that is applied at most once. It takes an id if it has none.
    #[must_use]
    pub fn command(command: &Command) -> Self {
        let kind = match command.op {
            _ if command.id.is_some() => Kind::Repeatable,
            Op::Lock(LockOp::Acquire(_)) => Kind::Lock,
            _ => Kind::Write,
        };
        Self::new(kind, None)
    }

    /// An operation of a leaderless shard.
    #[must_use]
    pub fn leaderless(op: &LeaderlessOp) -> Self {
        let write = if op.is_repeatable() { Kind::Idempotent } else { Kind::Once };
        Self::new(if op.is_write() { write } else { Kind::Read }, None)
    }

    /// A transaction within one shard, under an id that was never sent.
    #[must_use]
    pub fn txn(id: CommandId) -> Self {
        Self::new(Kind::Txn, Some(id)).ending_if_moved()
    }

    pub(crate) fn new(kind: Kind, id: Option<CommandId>) -> Self {
        let attempts = Attempts::NONE;
        Self {
            place: None,
            kind,
            id,
            has_renewed_id: false,
            keyspace: None,
            attempts,
            timeouts: 0,
            limit: None,
            ends_on: None,
            ends_if_moved: false,
            ends_at_quota: false,
        }
    }

    /// Does not retry this refusal, unless an earlier attempt may have changed data.
    #[must_use]
    pub fn ending_on(self, code: Code) -> Self {
        Self { ends_on: Some(code), ..self }
    }

    /// Does not wait for a rate quota or a share, unless an earlier attempt may have changed data.
    pub fn end_at_quota(&mut self) {
        self.ends_at_quota = true;
    }

    /// Ends with `StaleEpoch`, after the refresh and the backoff, when the keys may no longer lie
    /// in one shard. The caller may continue the call with other keys.
    #[must_use]
    pub fn ending_if_moved(self) -> Self {
        Self { ends_if_moved: true, ..self }
    }

    /// How long one attempt at a shard with this protocol may take; `None`: until the deadline.
    #[must_use]
    pub fn attempt_timeout(&self, protocol: Protocol) -> Option<Duration> {
        match (self.kind, protocol) {
            (Kind::Lock, _) => Some(LOCK_ATTEMPT_TIMEOUT),
            (Kind::Once, _) | (_, Protocol::Raft | Protocol::PrimaryBackup) => None,
            (_, Protocol::Leaderless) => {
                Some(REPLICA_TIMEOUT * (1 << self.timeouts.min(REPLICA_TIMEOUT_DOUBLINGS_MAX)))
            }
        }
    }

    /// Whether an attempt changes nothing, so that it may outlast the call.
    #[must_use]
    pub fn is_read(&self) -> bool {
        matches!(self.kind, Kind::Read)
    }

    /// The name of the keyspace was resolved.
    ///
    /// # Errors
    /// The call ends: the name has passed to another keyspace, which can't detect a retry.
    pub fn on_keyspace(&mut self, keyspace: KeyspaceId) -> Result<(), Failure> {
        let is_other = self.keyspace.replace(keyspace).is_some_and(|last| last != keyspace);
        if is_other && self.attempts.uncertain && self.kind != Kind::Read {
            let text = "the keyspace was replaced, and an earlier attempt got no response";
            return Err(Failure::new(Code::Indeterminate, text));
        }
        Ok(())
    }

    /// The shard was found. Gives `body` the call's id, from `take_id` if it needs a new one; the
    /// caller then sends it, and acknowledges that id when the call is over.
    ///
    /// # Errors
    /// The call ends: it can't go to this shard, or `take_id` failed.
    pub fn on_route(
        &mut self,
        (shard, protocol): (ShardId, Protocol),
        body: &mut RequestBody,
        take_id: impl FnOnce(IdPool) -> Result<CommandId, Failure>,
    ) -> Result<(), Failure> {
        let pool = match self.kind {
            Kind::Prepare(only) | Kind::Commit(only) if only != shard => {
                return Err(self.with_earlier_attempts(moved()));
            }
            Kind::Recovery if protocol == Protocol::Leaderless => {
                return Err(Failure::new(Code::NotFound, format!("shard {shard} is leaderless")));
            }
            Kind::Write | Kind::Prepare(_) => Some(IdPool::Writes),
            Kind::Lock => Some(IdPool::Waits),
            _ => None,
        };
        if let Some(pool) = pool.filter(|_| self.id.is_none() || injected_bug!(RetriedWithNewId)) {
            self.id = Some(take_id(pool).map_err(|it| self.with_earlier_attempts(it))?);
        }
        if let RequestBody::Command(command) = body {
            command.id = self.id.or(command.id);
        }
        Ok(())
    }

    /// No shard was found, even in the latest catalog. Returns the failure that ends the call.
    #[must_use]
    pub fn on_no_route(&self, failure: Failure) -> Failure {
        match failure.code {
            _ if self.kind == Kind::Read => failure,
            // Callers take `StaleEpoch` as a reason to divide the write and send it again.
            Code::StaleEpoch if self.attempts.uncertain => {
                let text = format!("{}, and an earlier attempt got no response", failure.message);
                Failure::new(Code::Indeterminate, text)
            }
            _ => self.with_earlier_attempts(failure),
        }
    }

    /// The attempt timed out, `remaining` before the call's deadline.
    pub fn on_timeout(
        &mut self,
        late: Failure,
        remaining: Duration,
        retries: &mut Retries,
    ) -> Next {
        if self.kind != Kind::Lock || remaining.is_zero() {
            return self.on_failure(late, remaining, retries);
        }
        // The request keeps its position in the queue.
        let uncertain = self.attempts.uncertain || late.happened == Happened::Maybe;
        self.attempts = Attempts { uncertain, ..Attempts::NONE };
        Next::AT_ONCE
    }

    /// The attempt was refused or its connection broke, `remaining` before the call's deadline.
    pub fn on_failure(
        &mut self,
        failure: Failure,
        remaining: Duration,
        retries: &mut Retries,
    ) -> Next {
        let is_divided_again =
            self.ends_if_moved || matches!(self.kind, Kind::Prepare(_) | Kind::Commit(_));
        let failure = if is_divided_again { stale_if_lock_moved(failure) } else { failure };
        self.attempts.uncertain &= !injected_bug!(EarlierAttemptForgotten);
        self.timeouts += u32::from(failure.code == Code::DeadlineExceeded);
        let expired_id = self.id.take_if(|_| failure.code == Code::SessionExpired);
        let (is_certain, is_refusal) = (!self.attempts.uncertain, failure.happened == Happened::No);
        let leader = failure.leader;
        let next = match (self.kind, failure.code) {
            // No attempt had an effect, so a new id is safe.
            (Kind::Write, Code::SessionExpired) if is_certain && !self.has_renewed_id => {
                self.has_renewed_id = true;
                self.attempts.failed += 1;
                Next::AT_ONCE
            }
            (Kind::Lock, Code::SessionExpired) => {
                self.retry(failure.with_retry(Retry::Now), remaining, retries)
            }
            // This attempt was rejected before it was executed.
            (Kind::Txn | Kind::Prepare(_) | Kind::Commit(_), Code::SessionExpired) => {
                Next::end(self.with_earlier_attempts(failure.with_happened(Happened::No)))
            }
            // Its wait limit has passed. Or it was not sent, and an earlier attempt may be granted.
            (Kind::Lock, Code::DeadlineExceeded) if is_refusal => {
                Next::end(self.with_earlier_attempts(failure))
            }
            // The shard records this rejection for the id, so earlier attempts get it too.
            (Kind::Commit(_), Code::Conflict) => Next::end(failure),
            // A leader may reject a prepare without checking whether an earlier copy was applied.
            (Kind::Prepare(_), Code::Conflict) => Next::end(self.with_earlier_attempts(failure)),
            (Kind::Prepare(_) | Kind::Commit(_), Code::StaleEpoch) => {
                Next::end(self.with_earlier_attempts(moved().with_happened(failure.happened)))
            }
            // A shard that damage has stopped can't tell whether it has applied an earlier copy.
            (Kind::Repeatable, Code::Damaged) if is_refusal && failure.retry == Retry::Never => {
                Next::end(failure.with_happened(Happened::Maybe))
            }
            // Only the catalog knows whether the keyspace is dropped.
            (Kind::Recovery, Code::NotFound) => {
                self.retry(Failure::new(Code::StaleEpoch, failure.message), remaining, retries)
            }
            (Kind::Once, _) if !is_refusal => {
                let failure = failure.with_retry(Retry::Never);
                Next { target: Target::Another, ..Next::end(failure) }
            }
            (kind, code) if self.ends_on == Some(code) && (is_certain || kind == Kind::Read) => {
                Next::end(failure)
            }
            _ if self.ends_at_quota
                && is_certain
                && (matches!(Refusal::of(&failure), Some(Refusal::RateQuota { .. }))
                    || is_beyond_share(&failure)) =>
            {
                Next::end(failure)
            }
            _ => self.retry(failure, remaining, retries),
        };
        Next { expired_id, leader, ..next }
    }

    fn retry(&mut self, failure: Failure, remaining: Duration, retries: &mut Retries) -> Next {
        let Retries { policy, budget, rng } = retries;
        let has_moved = self.ends_if_moved && failure.code == Code::StaleEpoch;
        let end = has_moved.then(|| self.with_earlier_attempts(failure.clone()));
        let waited_for = self.limit.take().filter(|_| failure.code == Code::DeadlineExceeded);
        let is_limit = matches!(failure.code, Code::Overloaded | Code::DiskFull);
        let limit = is_limit.then(|| failure.clone());
        let attempts = &mut self.attempts;
        match policy.decide(failure, attempts, Repeatable::Always, remaining, budget, rng) {
            Decision::Retry { wait, target } => {
                self.limit = limit.filter(|_| remaining <= wait + SHORT_ATTEMPT);
                Next { target, wait, end, ..Next::AT_ONCE }
            }
            Decision::GiveUp(late) if let Some(why) = waited_for => {
                let count = attempts.failed;
                let text = format!(
                    "deadline passed after {count} attempts, the last refusal: {}",
                    why.message
                );
                Next::end(late.with_message(text).with_reason(why.reason().to_vec()))
            }
            Decision::GiveUp(failure) => Next::end(failure),
        }
    }

    fn with_earlier_attempts(&self, failure: Failure) -> Failure {
        crate::retry::settle(failure, self.attempts)
    }
}

impl Next {
    const AT_ONCE: Self = Self {
        expired_id: None,
        target: Target::Same,
        leader: None,
        wait: Duration::ZERO,
        end: None,
    };

    fn end(failure: Failure) -> Self {
        Self { end: Some(failure), ..Self::AT_ONCE }
    }
}

/// The failure of a transaction whose keys have to be divided again.
#[must_use]
pub fn moved() -> Failure {
    Failure::new(Code::StaleEpoch, "a shard of the transaction was split or merged")
}

/// A shard that lacks the lock of a guard refuses the write for good, so that an old library tells
/// its user why. For a client that can divide the write again, it only means that its map is stale.
#[must_use]
pub fn stale_if_lock_moved(failure: Failure) -> Failure {
    if is_lock_elsewhere(&failure) { moved() } else { failure }
}

/// The error for a response of the wrong type.
#[must_use]
pub fn unexpected(request: &str, response: &dyn std::fmt::Debug) -> Failure {
    Failure::new(Code::Internal, format!("unexpected response to {request}: {response:?}"))
}

/// Whether the failure means that the node could not be reached.
#[must_use]
pub fn is_unreachable(failure: &Failure) -> bool {
    let was_never_sent = failure.happened == Happened::No;
    failure.code == Code::Unreachable || failure.code == Code::DeadlineExceeded && was_never_sent
}
