//! A merge preserves the state of both shards, after any history (SHARD-3).
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use crate::support::{Replica, random};
use atoll_api::{
    AbsorbOp, Command, CommitRecord, IntentOp, IntentReply, KeyRange, LeaseOp, LeaseReply, MergeOp,
    Op, PartKey, PutOp, RangeQuery, Reply, SplitOp, TxnOp,
};
use atoll_base::{Code, Epoch, KeyspaceId, LeaseId, Revision, Rng, ShardId};
use atoll_state_machine::{MachineLimits, StateMachine};
use bytes::Bytes;

const RIGHT: ShardId = ShardId(9);
const KEYS: KeyRange = KeyRange { start: Bytes::from_static(b"b"), end: None };

fn new() -> Replica {
    Replica::new(MachineLimits { collect_per_entry: 1, ..MachineLimits::default() })
}

fn run(replica: &mut Replica, op: Op) -> Reply {
    replica.run(1, Command::anonymous(op))
}

fn churn(replica: &mut Replica, rng: &mut Rng) {
    for _ in 0..rng.below(150) {
        let op = random::op_on(rng, replica.state_machine.revision(), &replica.state_machine);
        run(replica, op);
    }
    replica.hash();
}

fn split_op(epoch: Epoch) -> Op {
    Op::Split(SplitOp { key: KEYS.start, child: RIGHT, epoch, record: Bytes::new() })
}

/// The right half, on the same engine.
fn split(left: &mut Replica) -> Replica {
    split_at(left, Epoch(2))
}

fn split_at(left: &mut Replica, epoch: Epoch) -> Replica {
    assert!(matches!(run(left, split_op(epoch)), Reply::Reshaped { .. }));
    let (mut right, limits) = (new(), MachineLimits::default());
    right.engine = left.engine.clone();
    right.state_machine =
        StateMachine::open(RIGHT, KeyspaceId::DEFAULT, KEYS, limits, &right.engine).unwrap();
    right
}

fn merge(left: &mut Replica, right: &mut Replica, idle_entries: u64) {
    let absorb = AbsorbOp { epoch: Epoch(5), right: RIGHT, closed_at: Epoch(3), range: KEYS };
    assert!(!left.state_machine.can_absorb(&absorb, &left.engine));
    run(right, Op::Merge(MergeOp::Close(Epoch(3))));
    for stamp in 0..idle_entries {
        let put = Op::Put(PutOp { key: "c".into(), ..PutOp::default() });
        assert!(is_stale(&right.run(stamp, crate::support::identified(1, 1, 1, put))));
    }
    assert!(matches!(run(left, Op::Merge(MergeOp::Absorb(absorb))), Reply::Reshaped { .. }));
    assert!(!StateMachine::is_stored(RIGHT, &left.engine).unwrap());
    // A backup must notice that the streams of the right shard have arrived.
    assert_eq!(left.state_machine.streams_changed_at(), left.state_machine.applied());
}

fn is_stale(reply: &Reply) -> bool {
    matches!(reply, Reply::Failed(failure) if failure.code == Code::StaleEpoch)
}

/// The range at every revision up to `last`, and its locks.
fn contents(replica: &Replica, (range, last): &(KeyRange, Revision)) -> Vec<String> {
    let view = atoll_storage::Engine::view(&replica.engine);
    let read = |at| {
        let query = RangeQuery::new(range.start.clone(), range.key_end());
        let page =
            replica.state_machine.range(&*view, &RangeQuery { at: Some(Revision(at)), ..query });
        format!("{:?}", page.map(|page| page.kvs))
    };
    let mut rng = Rng::new(0);
    let names = (0..50).map(|_| random::lock_name(&mut rng)).filter(|name| range.contains(name));
    let locks = names.map(|name| format!("{:?}", replica.state_machine.lock(&name)));
    (1..=last.0).map(read).chain(locks).collect()
}

fn extent(replica: &Replica) -> (KeyRange, Revision) {
    (replica.state_machine.key_range().clone(), replica.state_machine.revision())
}

#[test]
fn split_and_merge_keep_history_and_locks() {
    for seed in 0..60 {
        // Replicas of the closed shard stop at different entries.
        let hashes = [0, 5].map(|idle_entries| {
            let (mut rng, mut left) = (Rng::new(seed), new().upgraded_if_odd(seed));
            if seed >= 40 {
                run(&mut left, Op::UseFormat4Rules);
            }
            churn(&mut left, &mut rng);
            let before = contents(&left, &(KEYS, left.state_machine.revision()));
            let mut right = split(&mut left);
            assert_eq!(contents(&right, &extent(&right)), before, "seed {seed}");
            churn(&mut left, &mut rng);
            churn(&mut right, &mut rng);
            let halves = [&left, &right].map(|half| (extent(half), contents(half, &extent(half))));
            merge(&mut left, &mut right, idle_entries);
            for (extent, before) in halves {
                assert_eq!(contents(&left, &extent), before, "seed {seed}");
            }
            let merged = left.hash();
            if idle_entries > 0 {
                left.reopen();
            }
            churn(&mut left, &mut rng);
            (merged, left.hash())
        });
        assert_eq!(hashes[0], hashes[1], "seed {seed}");
    }
}

#[test]
fn rules_of_format_3_survive_merge_and_split() {
    let mut left = new();
    let mut right = split(&mut left);
    run(&mut right, Op::UpgradeRules);
    assert!(!left.has_upgraded_rules());
    merge(&mut left, &mut right, 0);
    assert!(left.has_upgraded_rules());
    assert!(split_at(&mut left, Epoch(6)).has_upgraded_rules());
}

#[test]
fn lease_with_an_ended_copy_is_lost_after_merge() {
    let (mut left, ids) = (new(), [1, 2, 3].map(LeaseId));
    for id in ids {
        run(&mut left, Op::Lease(LeaseOp::Grant { id: Some(id), ttl_ms: 5000, lock_delay_ms: 0 }));
    }
    let mut right = split(&mut left);
    run(&mut left, Op::Lease(LeaseOp::Revoke { id: ids[0] }));
    run(&mut right, Op::Lease(LeaseOp::Revoke { id: ids[1] }));
    merge(&mut left, &mut right, 0);
    assert_eq!(ids.map(|id| left.state_machine.lease(id).unwrap().is_lost), [true, true, false]);
}

fn grant_to(user: &str, id: u64) -> Op {
    let mut op =
        Op::Lease(LeaseOp::Grant { id: Some(LeaseId(id)), ttl_ms: 5000, lock_delay_ms: 0 });
    let (user, host, has_share) = (user.to_owned(), "::1".to_owned(), user != "root");
    op.replace_owner(|| Some(atoll_api::Owner { user, host, has_share }));
    op
}

#[test]
fn grant_with_an_owner_has_golden_bytes() {
    let (command, mut w) =
        (Command::anonymous(grant_to("b", 7)), atoll_base::codec::Writer::default());
    command.encode(&mut w);
    assert_eq!(w.finish(), b"\x13\0\x01b\x03::1\x01\x06\x07\x88\x27\0");
    assert_eq!(command.check_encoding(), Ok(()));
    assert_eq!(command.op.describe().format(), atoll_base::ClusterFormat::V4);
}

#[test]
fn share_of_leases_holds_through_split_and_merge() {
    let refusal = |replica: &mut Replica, user, id| match run(replica, grant_to(user, id)) {
        Reply::Failed(failure) => failure.message,
        _ => String::new(),
    };
    let mut left = Replica::new(MachineLimits { leases_max: 8, ..MachineLimits::default() });
    (1..=3).for_each(|id| assert_eq!(refusal(&mut left, "b", id), ""));
    let mut right = split(&mut left);
    assert_eq!(refusal(&mut right, "b", 4), "");
    assert!(refusal(&mut right, "b", 5).starts_with("user b has 4 leases in shard"));
    merge(&mut left, &mut right, 0);
    assert!(refusal(&mut left, "b", 5).ends_with("limit for this user 4"));
    run(&mut left, Op::Lease(LeaseOp::Revoke { id: LeaseId(1) }));
    assert_eq!(refusal(&mut left, "b", 5), "");
    (6..=7).for_each(|id| assert_eq!(refusal(&mut left, "a", id), ""));
    assert!(refusal(&mut left, "a", 8).starts_with("user a has 2 leases"));
    (8..=9).for_each(|id| assert_eq!(refusal(&mut left, "root", id), ""));
}

/// Returns where the next copy starts.
fn grant_copy(replica: &mut Replica, id: u64, start: &'static str) -> Result<Option<Bytes>, Code> {
    let (id, start) = (Some(LeaseId(id)), start.into());
    let op = Op::Lease(LeaseOp::GrantCopy { id, ttl_ms: 5000, lock_delay_ms: 0, start });
    assert_eq!(op.describe().format(), atoll_base::ClusterFormat::V2);
    match run(replica, op) {
        Reply::Lease(LeaseReply::CopyGranted { end, .. }) => Ok(end),
        Reply::Failed(failure) => Err(failure.code),
        other => panic!("{other:?}"),
    }
}

#[test]
fn granted_copies_equal_those_of_a_split() {
    let mut left = new();
    assert_eq!(grant_copy(&mut left, 1, ""), Ok(None));
    let mut right = split(&mut left);
    assert_eq!(grant_copy(&mut left, 2, ""), Ok(Some(KEYS.start)));
    assert_eq!(grant_copy(&mut left, 2, "b"), Err(Code::StaleEpoch));
    assert_eq!(grant_copy(&mut right, 2, "b"), Ok(None));
    assert_eq!(grant_copy(&mut right, 1, "b"), Err(Code::AlreadyExists));
    let flags = |replica: &Replica| {
        let leases = [1, 2].map(|id| replica.state_machine.lease(LeaseId(id)).unwrap());
        leases.map(|lease| (lease.has_copy_before, lease.has_copy_after, lease.is_lost))
    };
    assert_eq!(flags(&left), [(false, true, false); 2]);
    assert_eq!(flags(&right), [(true, false, false); 2]);
    merge(&mut left, &mut right, 0);
    assert_eq!(flags(&left), [(false, false, false); 2]);
}

#[test]
fn merge_between_two_copies_fails_the_grant() {
    let mut left = new();
    let mut right = split(&mut left);
    grant_copy(&mut left, 1, "").unwrap();
    merge(&mut left, &mut right, 0);
    assert_eq!(grant_copy(&mut left, 1, "b"), Err(Code::PreconditionFailed));
    assert!(left.state_machine.lease(LeaseId(1)).unwrap().is_lost);
    let mut right = split_at(&mut left, Epoch(6));
    assert_eq!(grant_copy(&mut right, 1, "b"), Err(Code::PreconditionFailed));
}

#[test]
fn orders_of_old_epochs_change_nothing() {
    let mut left = new();
    let mut right = split(&mut left);
    run(&mut right, Op::Merge(MergeOp::Close(Epoch(2))));
    assert!(is_stale(&run(&mut right, Op::Merge(MergeOp::Open(Epoch(2))))));
    merge(&mut left, &mut right, 0);
    assert!(is_stale(&run(&mut left, split_op(Epoch(2)))));
}

#[test]
fn decisions_follow_their_anchor_keys() {
    let mut left = new();
    let at = |key: &'static str| PartKey { keyspace: KeyspaceId::DEFAULT, key: key.into() };
    let [a, c] = [(1, "a"), (2, "c")].map(|(client, key)| {
        let (anchor, intents, part) = (at(key), vec![at("other")], TxnOp::default());
        let commit = IntentOp::Commit { anchor, intents, part, guards: Vec::new(), after: None };
        let command = crate::support::identified(client, 1, 1, Op::Intent(commit));
        let txn = command.id.unwrap().into();
        left.run(1, command);
        Op::Intent(IntentOp::Outcome { txn, key: key.into() })
    });
    let committed = Reply::Intent(IntentReply::Outcome(Some(CommitRecord {
        intents: vec![at("other")],
        time: None,
    })));
    let mut right = split(&mut left);
    for (half, own, other) in [(&mut left, &a, &c), (&mut right, &c, &a)] {
        assert_eq!(half.state_machine.unsettled().count(), 1);
        assert_eq!(run(half, own.clone()), committed);
        assert!(is_stale(&run(half, other.clone())), "it must not report an abort");
    }
    merge(&mut left, &mut right, 0);
    assert_eq!(left.state_machine.unsettled().count(), 2);
    left.reopen();
    assert_eq!([a, c].map(|op| run(&mut left, op)), [committed.clone(), committed]);
}

#[test]
fn unrelated_leases_of_one_id_are_both_lost_in_a_merge() {
    let (mut left, id) = (new(), LeaseId(1));
    run(&mut left, Op::UseFormat4Rules);
    let mut right = split(&mut left);
    for half in [&mut left, &mut right] {
        run(half, Op::Lease(LeaseOp::Grant { id: Some(id), ttl_ms: 5000, lock_delay_ms: 0 }));
    }
    merge(&mut left, &mut right, 0);
    assert!(left.state_machine.lease(id).unwrap().is_lost);
}

/// Whether a put that a split has overtaken is still refused once a merge has brought its key back.
fn is_retry_refused_after_merge() -> bool {
    let mut left = new();
    let mut right = split(&mut left);
    let put = Op::Put(PutOp { key: "c".into(), ..PutOp::default() });
    let put = crate::support::identified(1, 1, 1, put);
    assert!(is_stale(&left.run(0, put.clone())));
    merge(&mut left, &mut right, 0);
    is_stale(&left.run(0, put))
}

#[test]
fn refusal_by_a_split_is_not_stored() {
    assert!(!is_retry_refused_after_merge());
}

#[test]
#[cfg(feature = "injected-bugs")]
fn bug_that_stores_the_refusal_by_a_split_is_caught() {
    use atoll_base::injected_bug::{InjectedBug, inject};

    inject(Some(InjectedBug::StaleEpochStored));
    let is_refused = is_retry_refused_after_merge();
    inject(None);
    assert!(is_refused);
}
