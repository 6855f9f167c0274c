//! The retry policy: whether, when and where to repeat a request. Time and randomness are inputs.
//! Callers use it through [`Call`](crate::call::Call).
//!
//! A command with an idempotency key can always be retried; one without only if it had no effect.
//! Backoff is exponential, with jitter over the upper half so that callers that failed together do
//! not retry together. The first few redirects are followed at once.
//!
//! A budget keeps retries from amplifying an overload: a tenth of all requests, plus a small
//! reserve. Retries beyond it use the maximum backoff, with jitter too. All retries end at the
//! deadline.

use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_base::backoff::{doubled, with_jitter};
use atoll_base::{Code, Failure, Happened, NodeId, Retry, Rng};

use crate::knobs;

/// The backoff limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RetryPolicy {
    /// The backoff before the first retry.
    pub backoff_min: Duration,
    /// The longest backoff.
    pub backoff_max: Duration,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self { backoff_min: Duration::from_millis(5), backoff_max: Duration::from_millis(100) }
    }
}

/// Whether a request may be retried after an unknown outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Repeatable {
    /// Reads, and commands with an idempotency key.
    Always,
    /// Commands without one.
    IfNotHappened,
}

/// The target of a retry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// This node, which the refusal named.
    Node(NodeId),
    /// Another replica than the one that refused.
    Another,
    /// The same one.
    Same,
    /// The node found after refreshing the shard map.
    Refreshed,
}

/// Whether to retry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Decision {
    /// Send the request again.
    Retry {
        /// The backoff.
        wait: Duration,
        /// Where to send it.
        target: Target,
    },
    /// Return this failure to the caller.
    GiveUp(Failure),
}

/// One call's state across its attempts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Attempts {
    /// Refusals so far.
    pub failed: u32,
    /// Redirections among them.
    pub redirected: u32,
    /// Whether an attempt had an unknown outcome.
    pub uncertain: bool,
}

impl Attempts {
    /// The state before the first attempt.
    pub const NONE: Self = Self { failed: 0, redirected: 0, uncertain: false };
}

impl RetryPolicy {
    /// Decides after `failure`, and counts it in `attempts`.
    pub fn decide(
        &self,
        failure: Failure,
        attempts: &mut Attempts,
        repeatable: Repeatable,
        remaining: Duration,
        budget: &mut RetryBudget,
        rng: &mut Rng,
    ) -> Decision {
        attempts.failed += 1;
        attempts.uncertain |= failure.happened == Happened::Maybe;
        let uncertain = attempts.uncertain && repeatable == Repeatable::IfNotHappened;
        if failure.retry == Retry::Never || failure.happened == Happened::Yes || uncertain {
            return Decision::GiveUp(settle(failure, *attempts));
        }
        if remaining.is_zero() {
            return Decision::GiveUp(deadline(&failure, *attempts));
        }
        let target = target(&failure);
        let redirected = matches!(target, Target::Node(_) | Target::Refreshed);
        attempts.redirected += u32::from(redirected);
        if redirected && attempts.redirected <= knobs::redirections_at_once() {
            return Decision::Retry { wait: Duration::ZERO, target };
        }
        let grown = doubled(self.backoff_min, attempts.failed - 1, self.backoff_max);
        let full = if budget.withdraw() { grown } else { self.backoff_max };
        let mut wait = with_jitter(full, rng);
        if let Retry::After(asked) = failure.retry {
            wait = wait.max(asked);
        }
        if wait >= remaining {
            return Decision::GiveUp(deadline(&failure, *attempts));
        }
        Decision::Retry { wait, target }
    }
}

fn target(failure: &Failure) -> Target {
    match (failure.code, failure.leader) {
        (Code::StaleEpoch, _) => Target::Refreshed,
        (_, Some(leader)) => Target::Node(leader),
        (Code::Overloaded | Code::DiskFull | Code::Conflict, None) => Target::Same,
        (_, None) => Target::Another,
    }
}

/// The failure to return: an earlier attempt may have taken effect even if the last one did not.
pub(crate) fn settle(failure: Failure, attempts: Attempts) -> Failure {
    match (failure.happened, attempts.uncertain) {
        (Happened::No, true) => failure.with_happened(Happened::Maybe),
        _ => failure,
    }
}

fn deadline(last: &Failure, attempts: Attempts) -> Failure {
    let happened = if attempts.uncertain { Happened::Maybe } else { last.happened };
    if happened == Happened::No && matches!(Refusal::of(last), Some(Refusal::RateQuota { .. })) {
        // Its advice says when the quota has room again.
        return last.clone();
    }
    let failed = attempts.failed;
    // Report a full disk rather than the timeout that it caused.
    let code = match (last.code, happened) {
        (Code::DiskFull | Code::Overloaded | Code::Conflict, Happened::No) => last.code,
        _ => Code::DeadlineExceeded,
    };
    let text = format!("deadline passed after {failed} attempts, the last one: {}", last.message);
    let failure = Failure::new(code, text).with_reason(last.reason().to_vec());
    failure.with_happened(happened).with_leader(last.leader)
}

/// How many retries a client may make, from how many calls it makes.
#[derive(Clone, Debug)]
pub struct RetryBudget {
    calls_seen: u64,
    tenths: u64,
}

impl RetryBudget {
    /// Retries that are always allowed after an idle period.
    pub const RESERVE: u64 = 100;
    const TENTHS_MAX: u64 = Self::RESERVE * 10 * 10;

    /// A budget with its whole reserve.
    #[must_use]
    pub fn new() -> Self {
        Self { calls_seen: 0, tenths: Self::RESERVE * 10 }
    }

    /// Records the client's total number of requests; each earns a tenth of a retry.
    pub fn observe(&mut self, calls: u64) {
        let new = calls.saturating_sub(self.calls_seen);
        self.calls_seen = self.calls_seen.max(calls);
        self.tenths = self.tenths.saturating_add(new).min(Self::TENTHS_MAX);
    }

    /// Takes one retry; false when there is none left.
    #[must_use]
    pub fn withdraw(&mut self) -> bool {
        match self.tenths.checked_sub(10) {
            Some(rest) => {
                self.tenths = rest;
                true
            }
            None => false,
        }
    }
}

impl Default for RetryBudget {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(5);

    struct Case {
        attempts: Attempts,
        budget: RetryBudget,
        rng: Rng,
    }

    impl Case {
        fn new() -> Self {
            Self { attempts: Attempts::NONE, budget: RetryBudget::new(), rng: Rng::new(1) }
        }

        fn decide(&mut self, failure: Failure, repeatable: Repeatable, left: Duration) -> Decision {
            let (attempts, budget) = (&mut self.attempts, &mut self.budget);
            let policy = RetryPolicy::default();
            policy.decide(failure, attempts, repeatable, left, budget, &mut self.rng)
        }
    }

    fn failure(code: Code) -> Failure {
        Failure::new(code, "shard 7 says so")
    }

    fn waited(decision: &Decision) -> Duration {
        match decision {
            Decision::Retry { wait, .. } => *wait,
            Decision::GiveUp(failure) => panic!("gave up: {failure}"),
        }
    }

    #[test]
    fn redirects_are_immediate_and_bounded() {
        let mut case = Case::new();
        let moved = || failure(Code::NotLeader).with_leader(Some(NodeId(2)));
        for _ in 0..knobs::redirections_at_once() {
            let decision = case.decide(moved(), Repeatable::Always, LONG);
            let target = Target::Node(NodeId(2));
            assert_eq!(decision, Decision::Retry { wait: Duration::ZERO, target });
        }
        assert!(waited(&case.decide(moved(), Repeatable::Always, LONG)) > Duration::ZERO);
    }

    #[test]
    fn waits_grow_and_are_jittered_within_their_bounds() {
        let policy = RetryPolicy::default();
        for seed in 0..100 {
            let mut case = Case { rng: Rng::new(seed), ..Case::new() };
            for failed in 1..20 {
                let decision = case.decide(failure(Code::NotLeader), Repeatable::Always, LONG);
                let full = (policy.backoff_min * (1 << (failed - 1))).min(policy.backoff_max);
                let wait = waited(&decision);
                assert!(wait >= full / 2 && wait <= full, "retry {failed} waits {wait:?}");
            }
        }
    }

    #[test]
    fn unknown_outcome_retries_only_with_an_id() {
        let lost = || failure(Code::Indeterminate);
        assert!(waited(&Case::new().decide(lost(), Repeatable::Always, LONG)) > Duration::ZERO);
        let given_up = Case::new().decide(lost(), Repeatable::IfNotHappened, LONG);
        assert_eq!(given_up, Decision::GiveUp(lost()));
    }

    #[test]
    fn an_earlier_maybe_is_not_forgotten() {
        let mut case = Case::new();
        case.decide(failure(Code::Indeterminate), Repeatable::Always, LONG);
        match case.decide(failure(Code::NoLeader), Repeatable::Always, Duration::from_millis(1)) {
            Decision::GiveUp(f) => {
                assert_eq!((f.code, f.happened), (Code::DeadlineExceeded, Happened::Maybe));
            }
            other => panic!("{other:?}"),
        }
        match case.decide(failure(Code::PreconditionFailed), Repeatable::Always, LONG) {
            Decision::GiveUp(f) => assert_eq!(f.happened, Happened::Maybe),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn timeout_reports_a_known_non_effect() {
        let decision =
            Case::new().decide(failure(Code::NoLeader), Repeatable::Always, Duration::ZERO);
        let Decision::GiveUp(f) = decision else { panic!("{decision:?}") };
        assert_eq!((f.code, f.happened), (Code::DeadlineExceeded, Happened::No));
    }

    #[test]
    fn disk_full_keeps_its_code_unless_indeterminate() {
        for code in [Code::DiskFull, Code::Overloaded] {
            let mut case = Case::new();
            for wanted in [(code, Happened::No), (Code::DeadlineExceeded, Happened::Maybe)] {
                let decision = case.decide(failure(code), Repeatable::Always, Duration::ZERO);
                let Decision::GiveUp(f) = decision else { panic!("{decision:?}") };
                assert_eq!((f.code, f.happened), wanted);
                case.decide(failure(Code::Indeterminate), Repeatable::Always, LONG);
            }
        }
    }

    #[test]
    fn without_budget_retries_are_slow_not_refused() {
        let mut case = Case::new();
        let backoff_max = RetryPolicy::default().backoff_max;
        let slow = backoff_max / 2..=backoff_max;
        let waits = |case: &mut Case| {
            case.attempts = Attempts::NONE;
            waited(&case.decide(failure(Code::NoLeader), Repeatable::Always, LONG))
        };
        for _ in 0..RetryBudget::RESERVE {
            assert!(waits(&mut case) < *slow.start());
        }
        let first = waits(&mut case);
        case.budget.observe(10);
        assert!(waits(&mut case) < *slow.start());
        let second = waits(&mut case);
        assert!(slow.contains(&first) && slow.contains(&second), "{first:?}, {second:?}");
        assert_ne!(first, second, "callers that failed together don't retry together");
    }
}
