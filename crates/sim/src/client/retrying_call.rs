//! One call, retried across nodes until it succeeds, is refused or times out.
//!
//! Like the client library it keeps the command id, follows leader hints, backs off, and tracks
//! whether any attempt may have taken effect.

use std::time::Duration;

use atoll_base::{
    ClientId, Code, Epoch, Failure, Happened, NodeId, Retry, Rng, Sequence, ShardId, Time,
};
use atoll_cluster::{CallerId, RequestBody, ResponseBody};
use atoll_state_machine::{Command, Op};

/// The range of attempt timeouts.
const ATTEMPT_MS: (u64, u64) = (150, 1_500);

/// A call in flight.
#[derive(Debug)]
pub(crate) struct RetryingCall {
    pub(crate) shard: ShardId,
    /// The epoch at which the caller knows the shard; zero for any.
    pub(crate) epoch: Epoch,
    pub(crate) body: RequestBody,
    pub(crate) deadline: Time,
    /// The client's session has expired.
    pub(crate) is_forgotten: bool,
    /// The command's client id and sequence number.
    pub(crate) sequence: Option<(ClientId, Sequence)>,
    /// A mutating call that may happen twice.
    pub(crate) is_anonymous: bool,
    /// The only node to ask; `None`: the leader.
    pub(crate) node: Option<NodeId>,
    /// When the newest attempt left.
    pub(crate) attempted_at: Time,
    /// The attempt in progress: its request id and connection.
    pub(crate) attempt: Option<(u64, CallerId, NodeId)>,
    tries: u32,
    may_have_happened: bool,
}

/// How a call ended.
#[derive(Debug)]
pub(crate) enum End {
    /// Answered.
    Answered(Box<ResponseBody>),
    /// It had no effect.
    Refused(Failure),
    /// The outcome is unknown.
    Unknown,
}

/// What to do next about a call.
#[derive(Debug)]
pub(crate) enum Next {
    /// Nothing more.
    End(End),
    /// Try again after a while, at this node if it is named.
    Retry(Duration, Option<NodeId>),
}

impl RetryingCall {
    pub(crate) fn new(shard: ShardId, body: RequestBody, deadline: Time) -> Self {
        Self {
            shard,
            body,
            epoch: Epoch::ZERO,
            deadline,
            sequence: None,
            is_forgotten: false,
            is_anonymous: false,
            node: None,
            attempted_at: Time::ZERO,
            attempt: None,
            tries: 0,
            may_have_happened: false,
        }
    }

    /// The same call without an id.
    pub(crate) fn anonymous(self) -> Self {
        Self { is_anonymous: true, ..self }
    }

    /// The same call to this node only.
    pub(crate) fn to(self, node: NodeId) -> Self {
        Self { node: Some(node), ..self }
    }

    /// Starts an attempt and returns its timeout.
    pub(crate) fn begin(&mut self, attempt: (u64, CallerId, NodeId), rng: &mut Rng) -> Duration {
        self.attempt = Some(attempt);
        self.tries += 1;
        Duration::from_millis(rng.range(ATTEMPT_MS.0, ATTEMPT_MS.1))
    }

    /// The attempt was answered.
    pub(crate) fn on_answer(
        &mut self,
        now: Time,
        body: Result<ResponseBody, Failure>,
        rng: &mut Rng,
    ) -> Next {
        self.attempt = None;
        let failure = match body {
            Ok(body) => return Next::End(End::Answered(Box::new(body))),
            Err(failure) => failure,
        };
        self.is_forgotten |= failure.code == Code::SessionExpired;
        let is_step = matches!(&self.body, RequestBody::Command(Command { op: Op::Intent(_), .. }));
        match failure.code {
            // The shard stores this response, so every retry would get it too.
            Code::Conflict if is_step => return Next::End(End::Refused(failure)),
            Code::StaleEpoch if is_step => return self.give_up(Some(failure)),
            Code::Overloaded if matches!(self.body, RequestBody::DelayWrites { .. }) => {
                return Next::End(End::Refused(failure));
            }
            _ => {}
        }
        match failure.happened {
            Happened::No => {}
            Happened::Maybe => self.may_have_happened = true,
            Happened::Yes => return Next::End(End::Unknown),
        }
        let wait = match failure.retry {
            Retry::Never => return self.give_up(Some(failure)),
            Retry::Now => Duration::from_millis(u64::from(self.tries.min(20))),
            Retry::After(wait) => wait,
        };
        let wait = wait + Duration::from_micros(rng.below(5_000));
        if now.after(wait) >= self.deadline {
            return self.give_up(Some(failure));
        }
        Next::Retry(wait, failure.leader)
    }

    /// The attempt was not answered in time, or its connection broke.
    pub(crate) fn on_silence(&mut self, now: Time) -> Next {
        self.attempt = None;
        self.may_have_happened = true;
        if now >= self.deadline {
            return self.give_up(None);
        }
        Next::Retry(Duration::from_millis(1), None)
    }

    fn give_up(&self, failure: Option<Failure>) -> Next {
        match failure {
            Some(failure) if !self.may_have_happened => Next::End(End::Refused(failure)),
            _ => Next::End(End::Unknown),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retrying() -> RetryingCall {
        RetryingCall::new(ShardId(2), RequestBody::Status, Time::from_millis(1_000))
    }

    fn end(next: Next) -> &'static str {
        match next {
            Next::End(End::Answered(_)) => "answered",
            Next::End(End::Refused(_)) => "refused",
            Next::End(End::Unknown) => "unknown",
            Next::Retry(..) => "retry",
        }
    }

    #[test]
    fn a_refusal_counts_only_when_no_attempt_may_have_happened() {
        let mut rng = Rng::new(1);
        let never = || Err(Failure::new(Code::InvalidArgument, "no"));
        assert_eq!(end(retrying().on_answer(Time::ZERO, never(), &mut rng)), "refused");
        let mut silent = retrying();
        assert_eq!(end(silent.on_silence(Time::ZERO)), "retry");
        assert_eq!(end(silent.on_answer(Time::ZERO, never(), &mut rng)), "unknown");
        let mut maybe = retrying();
        let failure = Err(Failure::new(Code::Indeterminate, "lost"));
        assert_eq!(end(maybe.on_answer(Time::ZERO, failure, &mut rng)), "retry");
        assert_eq!(end(maybe.on_answer(Time::ZERO, never(), &mut rng)), "unknown");
    }

    #[test]
    fn the_deadline_ends_it_and_the_hint_is_followed() {
        let mut rng = Rng::new(1);
        let not_leader = || Err(Failure::new(Code::NotLeader, "no").with_leader(Some(NodeId(3))));
        let next = retrying().on_answer(Time::ZERO, not_leader(), &mut rng);
        assert!(matches!(next, Next::Retry(_, Some(NodeId(3)))), "{next:?}");
        let late = Time::from_millis(1_000);
        assert_eq!(end(retrying().on_answer(late, not_leader(), &mut rng)), "refused");
        assert_eq!(end(retrying().on_silence(late)), "unknown");
    }
}
