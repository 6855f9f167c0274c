use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::{
    Command, CommandId, CommitOnceOp, Compare, CompareTarget, DeliveryId, IntentOp, KeyEnd,
    LeaseOp, Op, PartKey, PutOp, RangeQuery, Relation, StreamOptions, StreamStep, Token, TxnOp,
    TxnStep,
};
use atoll_base::{ClientId, Epoch, Failure, LeaseId, NodeId, Sequence, Time};

use super::*;
use crate::catalog::quota::Quota;
use crate::plan::test_catalog::{carry_out, cluster};
use crate::usage::ReplicaUsage;
use crate::{CallerId, Catalog, RequestBody, ShardRequest, plan};

const SHARD: ShardId = ShardId(2);

/// Three nodes whose keyspace `default` has this quota, after the
/// plans `more`.
fn catalog(bytes: Option<u64>, rate: Option<u64>, more: &[&dyn Fn(&Catalog) -> TxnOp]) -> Catalog {
    let (mut catalog, mut present) = cluster(3);
    let txn = plan::quota::update(&catalog, "default", |it| *it = Quota { bytes, rate });
    assert!(carry_out(&mut catalog, &txn.unwrap().unwrap(), &mut present));
    for plan in more {
        let txn = plan(&catalog);
        assert!(carry_out(&mut catalog, &txn, &mut present));
    }
    catalog
}

fn limiter(catalog: &Catalog) -> Limiter {
    let mut limiter = Limiter::default();
    limiter.on_catalog(catalog, Time::ZERO);
    limiter
}

fn admit(limiter: &mut Limiter, body: RequestBody, now: Time) -> Result<(), Failure> {
    let (origin, epoch) = (CallerId(1), Epoch::ZERO);
    limiter.admit(&ShardRequest { origin, id: 1, shard: SHARD, epoch, deadline: now, body }, now)
}

fn command(op: Op) -> RequestBody {
    RequestBody::Command(Command::anonymous(op))
}

fn put() -> RequestBody {
    command(Op::Put(PutOp::default()))
}

fn sizes(all: &[(u64, Option<u64>)]) -> QuotaReport {
    let size = |live_bytes| StoredSize { live_bytes, ..StoredSize::default() };
    let sizes = all.iter().map(|(shard, bytes)| (ShardId(*shard), bytes.map(size))).collect();
    QuotaReport { sizes, ..QuotaReport::default() }
}

/// The requests per second that each node admits of those `offered` to it per millisecond, under a
/// quota of 600, once the shares have settled.
fn admitted(offered: [u64; 3], is_linked: fn(usize, usize) -> bool) -> [u64; 3] {
    let catalog = catalog(None, Some(600), &[]);
    let (mut nodes, mut counts) = ([(); 3].map(|()| limiter(&catalog)), [0; 3]);
    for ms in 1..=4000 {
        let now = Time::from_millis(ms);
        for (at, node) in nodes.iter_mut().enumerate() {
            let passed = (0..offered[at]).filter(|_| admit(node, put(), now).is_ok()).count();
            counts[at] += if ms > 3000 { passed as u64 } else { 0 };
        }
        if ms % 500 == 0 {
            let reports = nodes.each_mut().map(|it| it.report(&[], now));
            for (at, node) in nodes.iter_mut().enumerate() {
                let others = (0..3).filter(|other| *other != at && is_linked(at, *other));
                let others = others.map(|it| (NodeId(it as u64), reports[it].clone()));
                node.on_reports(&reports[at], &Vec::from_iter(others));
            }
        }
    }
    counts
}

#[test]
fn nodes_divide_the_rate_by_their_demand() {
    assert_eq!(admitted([5, 0, 0], |_, _| true), [600, 0, 0]);
    assert_eq!(admitted([5, 1, 0], |_, _| true), [300, 300, 0]);
    assert_eq!(admitted([5, 1, 9], |_, _| true), [200, 200, 200]);
    assert_eq!(admitted([5, 5, 5], |a, b| a != 2 && b != 2), [300, 300, 200]);
}

#[test]
fn refusal_does_not_extrapolate_a_burst() {
    let mut limiter = limiter(&catalog(None, Some(3), &[]));
    for (ms, rate) in [(1, 50), (501, 100)] {
        let now = Time::from_millis(ms);
        let [.., last] = [(); 50].map(|()| admit(&mut limiter, put(), now));
        assert_eq!(last, Err(Refusal::RateQuota { keyspace: "default", rate, limit: 3 }.into()));
        limiter.report(&[], Time::from_millis(ms + 499));
    }
}

#[test]
fn flood_refuses_neither_keepalives_nor_commits_nor_a_backup() {
    let (mut limiter, now) = (limiter(&catalog(None, Some(3), &[])), Time::from_millis(1));
    assert_eq!(admit(&mut limiter, put(), now), Ok(()));
    let refusal = Refusal::RateQuota { keyspace: "default", rate: 4, limit: 3 };
    assert_eq!(admit(&mut limiter, put(), now), Err(refusal.into()));
    let anchor = PartKey { keyspace: KeyspaceId(2), key: "k".into() };
    let commit = |intents| {
        let (anchor, part) = (anchor.clone(), TxnOp::default());
        command(Op::Intent(IntentOp::Commit { anchor, intents, part, guards: vec![], after: None }))
    };
    assert!(admit(&mut limiter, commit(vec![]), now).is_err());
    let keepalive = RequestBody::KeepAlive { leases: vec![LeaseId(1)] };
    for body in [keepalive, commit(vec![anchor.clone()]), RequestBody::Status] {
        assert_eq!(admit(&mut limiter, body, now), Ok(()));
    }
    limiter.exempt(CallerId(1), now);
    assert_eq!(admit(&mut limiter, put(), now), Ok(()));
    let later = now.after(EXEMPT_FOR + Duration::from_secs(1));
    assert_eq!([(); 2].map(|()| admit(&mut limiter, put(), later).is_ok()), [true, false]);
}

#[test]
fn flood_refuses_no_transaction_that_only_acknowledges() {
    let (mut limiter, now) = (limiter(&catalog(None, Some(3), &[])), Time::from_millis(1));
    while admit(&mut limiter, put(), now).is_ok() {}
    let id = DeliveryId { stream: "s".into(), consumer: "c".into(), offset: 1, token: Token(1) };
    let ack = TxnStep::Stream(StreamStep::Ack(id));
    let commit = |then| {
        let (client, sequence) = (ClientId(1), Sequence(1));
        command(Op::CommitOnce(Box::new(CommitOnceOp {
            request: CommandId { client, sequence, first_unacknowledged: sequence, checksum: None },
            succeeded: true,
            stores_results: false,
            anchor: PartKey { keyspace: KeyspaceId(2), key: "s".into() },
            intents: Vec::new(),
            part: TxnOp { then, ..TxnOp::default() },
            guards: Vec::new(),
            after: None,
        })))
    };
    assert_eq!(admit(&mut limiter, commit(vec![ack.clone()]), now), Ok(()));
    assert!(admit(&mut limiter, commit(vec![ack, TxnStep::Put(PutOp::default())]), now).is_err());
}

#[test]
fn delete_passes_a_flood_of_puts_but_not_without_limit() {
    let (mut limiter, now) = (limiter(&catalog(None, Some(30), &[])), Time::from_millis(1));
    while admit(&mut limiter, put(), now).is_ok() {}
    let revoke = || command(Op::Lease(LeaseOp::Revoke { id: LeaseId(1) }));
    assert_eq!((0..100).filter(|_| admit(&mut limiter, revoke(), now).is_ok()).count(), 2);
    assert_eq!(admit(&mut limiter, put(), Time::from_millis(201)), Ok(()));
}

#[test]
fn shard_keeps_its_size_while_it_is_counted_again() {
    let split = |it: &Catalog| plan::split(it, "default", &"m".into()).unwrap().unwrap().txn;
    let finish = |it: &Catalog| plan::finish_split(it, ShardId(3)).unwrap().unwrap();
    let mut limiter = limiter(&catalog(Some(100), None, &[&split, &finish]));
    for (first, second, is_full) in [(Some(80), 0, false), (None, 30, true), (None, 10, false)] {
        limiter.on_reports(&sizes(&[(2, first), (3, Some(second))]), &[]);
        assert_eq!(admit(&mut limiter, put(), Time::ZERO).is_err(), is_full);
    }
}

#[test]
fn byte_quota_refuses_only_new_data() {
    let mut limiter = limiter(&catalog(Some(100), None, &[]));
    limiter.on_reports(&sizes(&[]), &[(NodeId(2), sizes(&[(2, Some(100))]))]);
    let txn = |step| command(Op::Txn(TxnOp { otherwise: vec![step], ..TxnOp::default() }));
    let grant = LeaseOp::Grant { id: None, ttl_ms: 1, lock_delay_ms: 0 };
    for (body, passes) in [
        (put(), false),
        (txn(TxnStep::put("k", "v")), false),
        (txn(TxnStep::delete("k", KeyEnd::Single)), true),
        (txn(TxnStep::Range(RangeQuery::new("k".into(), KeyEnd::Single))), true),
        (command(Op::Lease(grant)), true),
    ] {
        assert_eq!(admit(&mut limiter, body, Time::ZERO).is_ok(), passes);
    }
}

/// The only shard, with these live bytes and this history.
fn usage([live, history_bytes]: [u64; 2]) -> ReplicaUsage {
    let bytes = Some(live + history_bytes);
    ReplicaUsage { shard: SHARD, is_leader: true, bytes, history_bytes, ..Default::default() }
}

/// Returns the percentage of the history that may stay, if some must go.
fn measured(limiter: &mut Limiter, usage: ReplicaUsage, now: Time) -> Option<u64> {
    let own = limiter.report(&[usage], now);
    limiter.on_reports(&own, &[]);
    limiter.excess_history(&own).first().map(|(_, percent)| *percent)
}

#[test]
fn history_is_compacted_only_beyond_twice_the_quota_and_only_if_that_helps() {
    let mut limiter = limiter(&catalog(Some(100), None, &[]));
    for (sizes, kept) in [
        ([90, 110], None),
        // A delete of everything.
        ([0, 200], None),
        ([50, 200], Some(75)),
        ([100, 900], None),
    ] {
        assert_eq!(measured(&mut limiter, usage(sizes), Time::ZERO), kept, "{sizes:?}");
    }
}

#[test]
fn new_quota_spares_the_history_that_it_finds_for_an_hour() {
    let mut limiter = limiter(&catalog(Some(1 << 30), None, &[]));
    assert_eq!(measured(&mut limiter, usage([0, 1000]), Time::ZERO), None);
    let minutes = |count: u64| Time::from_millis(count * 60_000);
    limiter.on_catalog(&catalog(Some(10), None, &[]), minutes(100));
    assert_eq!(measured(&mut limiter, usage([5, 1000]), minutes(159)), None);
    assert_eq!(measured(&mut limiter, usage([5, 1000]), minutes(160)), Some(1));
}

#[test]
fn history_that_cannot_be_compacted_ends_writes_after_a_reserve() {
    const MIB: u64 = 1 << 20;
    let mut limiter = limiter(&catalog(Some(MIB), None, &[]));
    let replace = |old: &'static str| {
        let (key, target) = ("k".into(), CompareTarget::Value(old.into()));
        let compares =
            vec![Compare { key, end: KeyEnd::Single, relation: Relation::Equal, target }];
        command(Op::Txn(TxnOp {
            compares,
            then: vec![TxnStep::put("k", "new")],
            otherwise: vec![],
        }))
    };
    for (sizes, is_history_held, expected) in [
        ([MIB, 0], false, [true, false]),
        ([MIB, 2 * MIB], false, [false, false]),
        ([0, 3 * MIB], false, [true, true]),
        ([0, MIB], true, [true, true]),
        ([0, 3 * MIB - 1], true, [true, true]),
        ([0, 3 * MIB], true, [false, false]),
        ([0, 3 * MIB], false, [true, true]),
        // A new hold gets no new reserve.
        ([0, 3 * MIB], true, [false, false]),
    ] {
        measured(&mut limiter, ReplicaUsage { is_history_held, ..usage(sizes) }, Time::ZERO);
        let requests = [replace("longer"), replace("no")];
        let passed = requests.map(|it| admit(&mut limiter, it, Time::ZERO).is_ok());
        assert_eq!(passed, expected, "{sizes:?}, held: {is_history_held}");
    }
}

#[test]
fn size_of_a_keyspace_outlasts_silence_and_splits() {
    let is_full = |limiter: &mut Limiter, report: &[(u64, Option<u64>)]| {
        limiter.on_reports(&sizes(report), &[]);
        admit(limiter, put(), Time::ZERO).is_err()
    };
    let split = |it: &Catalog| plan::split(it, "default", &"m".into()).unwrap().unwrap().txn;
    let finish = |it: &Catalog| plan::finish_split(it, ShardId(3)).unwrap().unwrap();
    for (bytes, expected) in [(80, false), (120, true)] {
        let mut limiter = limiter(&catalog(Some(100), None, &[]));
        assert_eq!(is_full(&mut limiter, &[(2, Some(bytes))]), expected);
        assert_eq!(is_full(&mut limiter, &[]), expected);
        limiter.on_catalog(&catalog(Some(100), None, &[&split]), Time::ZERO);
        assert_eq!(is_full(&mut limiter, &[(2, Some(bytes)), (3, Some(bytes / 2))]), expected);
        limiter.on_catalog(&catalog(Some(100), None, &[&split, &finish]), Time::ZERO);
        assert_eq!(is_full(&mut limiter, &[(2, None)]), expected);
        assert!(!is_full(&mut limiter, &[(2, Some(1))]));
    }
}

#[test]
fn user_gets_a_tenth_of_the_shards_that_others_leave() {
    let create = |catalog: &Catalog, user, name: &'static str| {
        let (names, options) = (("default", &name.into()), Some(StreamOptions::default()));
        plan::partitions::create_for(catalog, user, names, 256, options)
    };
    let [a, b, c] = ["a", "b", "c"]
        .map(|name| move |it: &Catalog| create(it, Some("u"), name).unwrap().unwrap());
    let catalog = catalog(None, Some(1), &[&a, &b, &c]);
    let refusal = Refusal::ShardShare { user: "u", count: 1024, limit: 999 };
    assert_eq!(create(&catalog, Some("u"), "d"), Err(refusal.into()));
    assert_eq!(create(&catalog, Some("u"), "c"), Ok(None));
    assert!(create(&catalog, Some("v"), "d").is_ok() && create(&catalog, None, "d").is_ok());
}

#[test]
fn full_keyspace_stays_full_after_a_restart_until_it_is_measured() {
    let admits_put = |limiter: &mut Limiter| admit(limiter, put(), Time::ZERO).is_ok();
    let mut before = limiter(&catalog(Some(100), None, &[]));
    before.on_reports(&sizes(&[(2, Some(120))]), &[]);
    for (limit, is_full) in [(100, true), (90, true), (200, false)] {
        let mut restarted = Limiter::recalling(before.keyspace_bytes(), Time::ZERO);
        // The catalog that a node has stored may be older than the quota.
        restarted.on_catalog(&catalog(None, Some(1000), &[]), Time::ZERO);
        restarted.on_catalog(&catalog(Some(limit), None, &[]), Time::ZERO);
        restarted.on_reports(&sizes(&[(2, None)]), &[]);
        assert_eq!(admits_put(&mut restarted), !is_full, "limit {limit}");
        restarted.on_reports(&sizes(&[(2, Some(10))]), &[]);
        assert!(admits_put(&mut restarted));
    }
    let mut unmeasured = Limiter::recalling(before.keyspace_bytes(), Time::ZERO);
    unmeasured.on_catalog(&catalog(Some(100), None, &[]), Time::ZERO);
    unmeasured.report(&[], Time::from_millis(3_600_000));
    assert!(admits_put(&mut unmeasured));
}

/// A round in which the only shard is being counted, with this balance. Returns whether it takes puts.
fn counting(limiter: &mut Limiter, byte_balance: i64) -> bool {
    measured(limiter, ReplicaUsage { bytes: None, byte_balance, ..usage([0, 0]) }, Time::ZERO);
    admit(limiter, put(), Time::ZERO).is_ok()
}

#[test]
fn node_that_restarts_during_a_count_takes_the_growth_once() {
    let mut restarted = Limiter::recalling([(KeyspaceId(2), 85)].into(), Time::ZERO);
    restarted.on_catalog(&catalog(Some(100), None, &[]), Time::ZERO);
    for (growth, bytes) in [(25, 85), (30, 90)] {
        let report = QuotaReport { growth: vec![(SHARD, growth)], ..sizes(&[(2, None)]) };
        restarted.on_reports(&sizes(&[]), &[(NodeId(2), report)]);
        assert_eq!(restarted.keyspace_bytes()[&KeyspaceId(2)], bytes);
    }
}

#[test]
fn growth_of_a_shard_counts_while_the_shard_is_counted() {
    let quota = catalog(Some(100), None, &[]);
    let mut elected = limiter(&quota);
    elected.on_reports(&sizes(&[]), &[(NodeId(2), sizes(&[(2, Some(80))]))]);
    let mut restarted = Limiter::recalling(elected.keyspace_bytes(), Time::ZERO);
    restarted.on_catalog(&quota, Time::ZERO);
    for limiter in [&mut elected, &mut restarted] {
        let takes_puts = [500, 519, 520, 510, 530].map(|balance| counting(limiter, balance));
        assert_eq!(takes_puts, [true, true, false, true, false]);
        assert!(counting(limiter, 450) && limiter.keyspace_bytes()[&KeyspaceId(2)] == 30);
        measured(limiter, usage([99, 0]), Time::ZERO);
        assert_eq!(limiter.keyspace_bytes()[&KeyspaceId(2)], 99);
    }
}

#[test]
fn growth_counts_at_other_nodes_and_during_a_split() {
    let split = |it: &Catalog| plan::split(it, "default", &"m".into()).unwrap().unwrap().txn;
    let [mut leader, mut other] = [(); 2].map(|()| limiter(&catalog(Some(100), None, &[])));
    for limiter in [&mut leader, &mut other] {
        limiter.on_reports(&sizes(&[(2, Some(80))]), &[]);
        limiter.on_catalog(&catalog(Some(100), None, &[&split]), Time::ZERO);
    }
    for (byte_balance, is_full) in [(0, false), (19, false), (20, true)] {
        let report = leader.report(&[ReplicaUsage { byte_balance, ..usage([80, 0]) }], Time::ZERO);
        other.on_reports(&sizes(&[]), &[(NodeId(1), report)]);
        assert_eq!(admit(&mut other, put(), Time::ZERO).is_err(), is_full);
    }
}
