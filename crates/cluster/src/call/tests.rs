//! The rules of each kind of call, with and without an earlier attempt of unknown outcome.

use atoll_api::PutOp;
use atoll_base::Happened::{Maybe, No};
use atoll_base::NodeId;

use super::*;

const SHARD: ShardId = ShardId(2);
const LONG: Duration = Duration::from_secs(5);

struct Case {
    call: Call,
    ids: CommandIds,
    retries: Retries,
    rng: Rng,
}

impl Case {
    /// A call that was sent once.
    fn new(kind: Kind) -> Self {
        let (call, ids) = (Call::new(kind, None), CommandIds::default());
        let retries = Retries::new(RetryPolicy::default(), Rng::new(1));
        let mut case = Self { call, ids, retries, rng: Rng::new(2) };
        case.send(SHARD).unwrap();
        case
    }

    /// A call whose first response was lost.
    fn lost(kind: Kind) -> Self {
        let mut case = Self::new(kind);
        assert_eq!(case.fail(Code::Indeterminate), None);
        case
    }

    fn send(&mut self, shard: ShardId) -> Result<Option<CommandId>, Failure> {
        let mut body = RequestBody::Command(Command::anonymous(Op::Put(PutOp::default())));
        let take = |pool| self.ids.take(pool, None, || self.rng.next_u64());
        self.call.on_route((shard, Protocol::Raft), &mut body, take)?;
        let RequestBody::Command(command) = body else { unreachable!() };
        Ok(command.id)
    }

    fn fail(&mut self, code: Code) -> Option<(Code, Happened)> {
        let next = self.call.on_failure(Failure::new(code, "no"), LONG, &mut self.retries);
        next.expired_id.into_iter().for_each(|id| self.ids.retire(id));
        next.end.map(|failure| (failure.code, failure.happened))
    }
}

#[test]
fn lost_response_is_remembered_by_every_kind_of_write() {
    use Kind::{Commit, Lock, Prepare, Recovery, Repeatable, Txn, Write};
    for kind in [Repeatable, Write, Lock, Txn, Prepare(SHARD), Commit(SHARD), Recovery] {
        for (mut case, happened) in [(Case::new(kind), No), (Case::lost(kind), Maybe)] {
            for code in [Code::NotFound, Code::StaleEpoch, Code::Unreachable] {
                let failure = case.call.on_no_route(Failure::new(code, "no"));
                assert_eq!(failure.happened, happened, "{kind:?} {code:?}");
                assert_ne!((failure.code, happened), (Code::StaleEpoch, Maybe));
            }
            assert_eq!(case.fail(Code::TooLarge), Some((Code::TooLarge, happened)), "{kind:?}");
        }
    }
    let missing = Failure::new(Code::NotFound, "no");
    assert_eq!(Case::lost(Kind::Read).call.on_no_route(missing).happened, No);
    assert_eq!(Case::new(Kind::Once).fail(Code::Indeterminate), Some((Code::Indeterminate, Maybe)));
}

#[test]
fn stopped_shard_does_not_deny_a_write_that_its_caller_may_have_sent_before() {
    let stopped = Failure::new(Code::Damaged, "stopped").with_retry(Retry::Never);
    for (kind, happened) in [(Kind::Repeatable, Maybe), (Kind::Write, No), (Kind::Idempotent, No)] {
        let mut case = Case::new(kind);
        let end = case.call.on_failure(stopped.clone(), LONG, &mut case.retries).end;
        assert_eq!(end, Some(stopped.clone().with_happened(happened)), "{kind:?}");
    }
}

#[test]
fn write_of_unknown_outcome_is_not_repeated_in_another_keyspace() {
    let cases = [
        (Case::lost(Kind::Write), Err(Maybe)),
        (Case::new(Kind::Write), Ok(())),
        (Case::lost(Kind::Read), Ok(())),
    ];
    for (mut case, expected) in cases {
        case.call.on_keyspace(KeyspaceId(3)).unwrap();
        assert_eq!(case.call.on_keyspace(KeyspaceId(4)).map_err(|it| it.happened), expected);
    }
}

#[test]
fn id_changes_only_if_the_old_one_had_no_effect() {
    let expired = Some((Code::SessionExpired, Maybe));
    let mut write = Case::new(Kind::Write);
    let first = write.send(SHARD).unwrap().unwrap();
    assert_eq!((write.fail(Code::NoLeader), write.send(ShardId(3))), (None, Ok(Some(first))));
    assert_eq!(write.fail(Code::SessionExpired), None);
    assert_ne!(write.send(SHARD).unwrap().unwrap().client, first.client);
    assert_eq!(write.fail(Code::SessionExpired), expired);
    assert_eq!(Case::lost(Kind::Write).fail(Code::SessionExpired), expired);
    assert_eq!(Case::new(Kind::Repeatable).fail(Code::SessionExpired), expired);
    assert_eq!(Case::lost(Kind::Txn).fail(Code::SessionExpired), expired);
    assert_eq!(Case::new(Kind::Txn).fail(Code::SessionExpired), Some((Code::SessionExpired, No)));
    assert_eq!(Case::lost(Kind::Lock).fail(Code::SessionExpired), None);
}

#[test]
fn steps_of_a_transaction_stay_in_their_shard() {
    for (kind, conflict) in [(Kind::Prepare(SHARD), Maybe), (Kind::Commit(SHARD), No)] {
        assert_eq!(Case::new(kind).send(ShardId(3)), Err(moved()));
        assert_eq!(Case::lost(kind).send(ShardId(3)), Err(moved().with_happened(Maybe)));
        assert_eq!(Case::lost(kind).fail(Code::StaleEpoch), Some((Code::StaleEpoch, Maybe)));
        assert_eq!(Case::lost(kind).fail(Code::Conflict), Some((Code::Conflict, conflict)));
    }
    assert_eq!(Case::new(Kind::Recovery).fail(Code::NotFound), None);
}

#[test]
fn hint_is_followed_until_the_deadline() {
    let Case { mut call, mut retries, .. } = Case::new(Kind::Lock);
    let hint = || Failure::new(Code::NotLeader, "no").with_leader(Some(NodeId(3)));
    assert_eq!(call.on_failure(hint(), LONG, &mut retries).target, Target::Node(NodeId(3)));
    let at_deadline = |call: &mut Call, retries: &mut Retries| {
        call.on_failure(hint(), Duration::ZERO, retries).end.unwrap().happened
    };
    assert_eq!(at_deadline(&mut call, &mut retries), No);
    let late = Failure::new(Code::DeadlineExceeded, "no response");
    assert_eq!(call.on_timeout(late, LONG, &mut retries), Next::AT_ONCE);
    assert_eq!(at_deadline(&mut call, &mut retries), Maybe, "it may still be queued");
}

#[test]
fn unsent_lock_request_may_have_been_granted_earlier() {
    for (mut case, happened) in [(Case::new(Kind::Lock), No), (Case::lost(Kind::Lock), Maybe)] {
        let unsent = Failure::new(Code::DeadlineExceeded, "not sent").with_happened(No);
        let next = case.call.on_failure(unsent, LONG, &mut case.retries);
        assert_eq!(next.end.unwrap().happened, happened);
    }
}

#[test]
fn transaction_sends_its_own_id() {
    let mut case = Case::new(Kind::Read);
    let id = case.ids.take(IdPool::Writes, None, || 7).unwrap();
    for call in [Call::txn(id), Call::new(Kind::Commit(SHARD), Some(id))] {
        case.call = call;
        assert_eq!(case.send(SHARD), Ok(Some(id)));
    }
}

#[test]
fn next_replica_of_a_leaderless_shard_gets_twice_the_time() {
    let mut case = Case::new(Kind::Repeatable);
    for (code, seconds) in
        [(Code::NotLeader, 2), (Code::DeadlineExceeded, 4), (Code::DeadlineExceeded, 8)]
    {
        assert_eq!(case.fail(code), None);
        let timeout = case.call.attempt_timeout(Protocol::Leaderless);
        assert_eq!(timeout, Some(Duration::from_secs(seconds)));
    }
    assert_eq!(case.call.attempt_timeout(Protocol::Raft), None);
    assert_eq!(Case::new(Kind::Once).call.attempt_timeout(Protocol::Leaderless), None);
}

#[test]
fn deadline_keeps_the_cause_of_the_refusal_before_it() {
    let quota = Failure::from(Refusal::RateQuota { keyspace: "app", rate: 9, limit: 8 });
    let late = Failure::new(Code::DeadlineExceeded, "no response");
    for (mut case, last) in
        [(Case::new(Kind::Write), late), (Case::lost(Kind::Write), quota.clone())]
    {
        let first = quota.clone().with_retry(Retry::Now);
        assert_eq!(case.call.on_failure(first, SHORT_ATTEMPT, &mut case.retries).end, None);
        let mut end = case.call.on_failure(last, Duration::ZERO, &mut case.retries).end.unwrap();
        assert_eq!((end.code, end.happened), (Code::DeadlineExceeded, Maybe));
        end.set_ticket("1-2");
        assert_eq!(atoll_api::refusal::cause(&end), Some("rate_quota"), "{end}");
    }
}

#[test]
fn call_of_a_gateway_ends_at_a_share_unless_it_may_have_started() {
    let refusal = Failure::from(Refusal::WaitShare { details: "user app has 9 waiting calls" });
    for (mut case, ends) in [(Case::new(Kind::Lock), true), (Case::lost(Kind::Lock), false)] {
        case.call.end_at_quota();
        let next = case.call.on_failure(refusal.clone(), LOCK_ATTEMPT_TIMEOUT, &mut case.retries);
        assert_eq!(next.end.is_some(), ends);
    }
}

#[test]
fn deadline_does_not_blame_a_limit_that_has_passed() {
    for mut case in [Kind::Write, Kind::Lock].map(Case::new) {
        assert_eq!(case.fail(Code::Overloaded), None);
        let late = Failure::new(Code::DeadlineExceeded, "no response");
        let end = case.call.on_failure(late, Duration::ZERO, &mut case.retries).end.unwrap();
        assert!(end.message.ends_with("no response"), "{end}");
    }
}
