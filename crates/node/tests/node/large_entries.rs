//! What a lane does while another thread applies a large entry.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use atoll_api::{
    Command, Compare, CompareTarget, DeleteOp, KeyEnd, LeaseOp, Op, PutOp, PutSeries, Relation,
    Reply,
};
use atoll_base::{Code, LeaseId, NodeId, ShardId};
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use atoll_node::{Input, Limits, Maintenance};

use crate::lanes::{Cluster, DATA, SECOND};

const OTHER: ShardId = ShardId(3);
const KEYS: u64 = 10;

fn command(op: Op) -> RequestBody {
    RequestBody::Command(Command::anonymous(op))
}

fn delete_all() -> RequestBody {
    command(Op::Delete(DeleteOp { key: "k".into(), end: KeyEnd::ToEnd, prev_kv: false }))
}

fn with_keys() -> Cluster {
    let limits = Limits { inline_rows_max: 2, ..Limits::default() };
    let mut cluster = Cluster::with_limits(3, Maintenance::default(), limits);
    for number in 0..KEYS {
        cluster.put(DATA, &format!("k{number}"), "old");
    }
    cluster
}

/// Sends the delete, whose tasks do not end. Returns the leader and the call.
fn begin_delete(cluster: &mut Cluster) -> (NodeId, u64) {
    let leader = cluster.leader(DATA);
    cluster.holds_tasks = cluster.nodes.keys().copied().collect();
    let call = cluster.call(leader, DATA, delete_all());
    cluster.run(SECOND / 2);
    assert!(cluster.nodes.values().all(|node| node.tasks.len() == 1));
    (leader, call)
}

fn stale_value(cluster: &mut Cluster, node: NodeId) -> Option<bytes::Bytes> {
    let consistency = Consistency::Stale { max: None };
    match cluster.ask(node, DATA, RequestBody::Get { key: "k0".into(), at: None, consistency }) {
        Ok(ResponseBody::Get { kv, .. }) => kv.map(|kv| kv.value),
        other => panic!("{other:?}"),
    }
}

#[test]
fn lane_serves_other_shards_and_stale_reads() {
    let mut cluster = with_keys();
    cluster.change(|it| Ok(Some(plan::create_keyspace(it, &KeyspaceSpec::new("other"))?.txn)));
    let (leader, delete) = begin_delete(&mut cluster);
    let put = PutOp { key: "k0".into(), value: "new".into(), ..PutOp::default() };
    let put = cluster.call(leader, DATA, command(Op::Put(put)));
    cluster.put(OTHER, "k", "v");
    assert_eq!(stale_value(&mut cluster, leader).unwrap(), "old");
    assert!(cluster.take_answers().is_empty());

    cluster.holds_tasks.clear();
    let response = cluster.answer(delete).unwrap();
    assert!(matches!(response, ResponseBody::Command(Reply::Delete { deleted: KEYS, .. })));
    cluster.answer(put).unwrap();
    assert_eq!(cluster.get(DATA, "k0").unwrap(), "new");
    cluster.assert_equal(DATA);
}

#[test]
fn long_series_of_puts_is_applied_by_another_thread_and_has_limits() {
    let series = |key_bytes: usize, values: usize| {
        let series = PutSeries::new(vec![b'k'; key_bytes].into(), vec!["".into(); values], None);
        command(Op::PutSeries(Box::new(series.unwrap())))
    };
    let mut cluster = with_keys();
    let leader = cluster.leader(DATA);
    for too_large in [series(1, 1025), series(2000, 1000)] {
        assert_eq!(cluster.ask(leader, DATA, too_large).unwrap_err().code, Code::TooLarge);
    }
    cluster.holds_tasks = cluster.nodes.keys().copied().collect();
    let call = cluster.call(leader, DATA, series(1, 1024));
    cluster.run(SECOND / 2);
    assert!(cluster.nodes.values().all(|node| node.tasks.len() == 1));
    cluster.holds_tasks.clear();
    assert!(matches!(cluster.answer(call), Ok(ResponseBody::Command(Reply::Put { .. }))));
}

#[test]
fn only_a_lease_without_keepalives_expires() {
    let mut cluster = with_keys();
    let (kept, left) = (LeaseId(1), LeaseId(2));
    for id in [kept, left] {
        let grant = LeaseOp::Grant { id: Some(id), ttl_ms: 2000, lock_delay_ms: 0 };
        cluster.ask_leader(DATA, &command(Op::Lease(grant))).unwrap();
    }
    let (leader, _) = begin_delete(&mut cluster);
    for _ in 0..3 {
        // With users, a gateway asks this first.
        cluster
            .ask(leader, DATA, RequestBody::LeaseOutside { id: kept, ranges: Vec::new() })
            .unwrap();
        cluster.ask(leader, DATA, RequestBody::KeepAlive { leases: vec![kept] }).unwrap();
        cluster.run(SECOND);
    }
    cluster.holds_tasks.clear();
    let response = cluster.ask(leader, DATA, RequestBody::KeepAlive { leases: vec![kept, left] });
    let Ok(ResponseBody::KeptAlive(leases)) = response else { panic!("{response:?}") };
    assert_eq!([leases[0].ttl, leases[1].ttl], [Some(2 * SECOND), None]);
}

#[test]
fn result_for_a_replica_that_was_rebuilt_meanwhile_is_dropped() {
    let mut cluster = with_keys();
    let (leader, _) = begin_delete(&mut cluster);
    let node = cluster.nodes.values_mut().find(|node| node.id != leader).unwrap();
    let (follower, late) = (node.id, node.tasks.remove(0).run(&node.engine));
    node.inputs.push(Input::Damaged { shard: DATA, reason: "a test".to_owned() });
    cluster.holds_tasks.clear();
    for key in ["k0", "k1", "k2"] {
        cluster.put(DATA, key, "new");
    }
    cluster.run(10 * SECOND);

    begin_delete(&mut cluster);
    cluster.nodes.get_mut(&follower).unwrap().inputs.push(Input::TaskDone(late));
    cluster.run(SECOND);
    assert_eq!(stale_value(&mut cluster, follower).unwrap(), "new");
    cluster.holds_tasks.clear();
    cluster.assert_equal(DATA);
}

#[test]
fn child_that_is_opened_late_follows_its_later_descriptors() {
    let mut cluster = with_keys();
    let leader = cluster.leader(DATA);
    let late = *cluster.nodes.keys().find(|node| **node != leader).unwrap();
    cluster.holds_tasks.insert(late);
    cluster.change(|it| Ok(plan::split(it, "default", &"k5".into())?.map(|plan| plan.txn)));
    cluster.run(SECOND);
    let node = cluster.nodes.get_mut(&late).unwrap();
    node.inputs.push(Input::TaskDone(node.tasks.remove(0).run(&node.engine)));
    cluster.put(OTHER, "k7", "new");
    cluster.change(|it| plan::finish_split(it, OTHER));
    assert!(!cluster.has_replica(late, OTHER));

    cluster.holds_tasks.clear();
    cluster.assert_equal(OTHER);
    assert_eq!(cluster.status(late, OTHER).epoch, cluster.descriptor(OTHER).epoch);
}

#[test]
fn large_check_sees_the_keys_of_its_start_and_delays_no_write() {
    let mut cluster = with_keys();
    let leader = cluster.leader(DATA);
    cluster.holds_tasks.insert(leader);
    let (target, relation) = (CompareTarget::Count(KEYS), Relation::Equal);
    let compares = vec![Compare { key: "k".into(), end: KeyEnd::ToEnd, target, relation }];
    let check = RequestBody::Check { compares };
    let [first, _, third] = [(); 3].map(|()| cluster.call(leader, DATA, check.clone()));
    assert_eq!(cluster.answer(third).unwrap_err().code, Code::Overloaded);
    cluster.put(DATA, "one more", "v");

    cluster.holds_tasks.clear();
    assert!(matches!(cluster.answer(first), Ok(ResponseBody::Checked(true))));
    assert!(matches!(cluster.ask(leader, DATA, check), Ok(ResponseBody::Checked(false))));
}

#[test]
fn further_range_deletes_share_one_entry() {
    let mut cluster = with_keys();
    let (leader, _) = begin_delete(&mut cluster);
    let before = cluster.status(leader, DATA).last_index;
    let calls = [(); 3].map(|()| {
        cluster.run(SECOND / 10);
        cluster.call(leader, DATA, delete_all())
    });
    cluster.holds_tasks.clear();
    calls.into_iter().for_each(|call| drop(cluster.answer(call).unwrap()));
    assert_eq!(cluster.status(leader, DATA).last_index, before.next());
}

#[test]
fn no_lease_expires_during_a_large_split() {
    let mut cluster = with_keys();
    let grant = LeaseOp::Grant { id: Some(LeaseId(1)), ttl_ms: 2000, lock_delay_ms: 0 };
    cluster.ask_leader(DATA, &command(Op::Lease(grant))).unwrap();
    cluster.holds_tasks = cluster.nodes.keys().copied().collect();
    cluster.change(|it| Ok(plan::split(it, "default", &"k5".into())?.map(|plan| plan.txn)));
    cluster.run(3 * SECOND);
    cluster.holds_tasks.clear();
    let question = RequestBody::Leases { after: None, limit: 1 };
    for (wait, count) in [(SECOND / 4, 1), (SECOND, 0)] {
        cluster.run(wait);
        let response = cluster.ask_leader(DATA, &question).unwrap();
        assert!(
            matches!(&response, ResponseBody::Leases(all) if all.len() == count),
            "{response:?}"
        );
    }
}

#[test]
fn keepalive_does_not_overtake_the_revoke_of_its_lease() {
    let (mut cluster, id) = (with_keys(), LeaseId(1));
    let grant = LeaseOp::Grant { id: Some(id), ttl_ms: 60_000, lock_delay_ms: 0 };
    cluster.ask_leader(DATA, &command(Op::Lease(grant))).unwrap();
    let other = LeaseId(2);
    let grant = LeaseOp::Grant { id: Some(other), ttl_ms: 2000, lock_delay_ms: 0 };
    cluster.ask_leader(DATA, &command(Op::Lease(grant))).unwrap();
    let (leader, _) = begin_delete(&mut cluster);
    cluster.call(leader, DATA, command(Op::Lease(LeaseOp::Revoke { id })));
    cluster.run(SECOND);
    let keepalive = cluster.call(leader, DATA, RequestBody::KeepAlive { leases: vec![id, other] });
    cluster.run(SECOND);
    cluster.holds_tasks.clear();
    let response = cluster.answer(keepalive).unwrap();
    let ResponseBody::KeptAlive(leases) = response else { panic!("{response:?}") };
    assert_eq!([leases[0].ttl, leases[1].ttl], [None, Some(2 * SECOND)]);
}
