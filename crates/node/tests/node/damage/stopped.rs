//! An only copy that can't go on says so at once.

use atoll_api::LeaseOp;
use atoll_base::{LeaseId, Retry};
use atoll_cluster::report::WAITING_FOR_DAMAGED_DATA;

use super::replay::{conditional_put, without_persists};
use super::transactions::{prepare, resolve};
use super::*;

fn assert_stopped(scene: &mut Scene) {
    scene.cluster.run(3 * SECOND);
    let refusal = scene.put("b").unwrap_err();
    assert_eq!((refusal.code, refusal.retry), (Code::Damaged, Retry::Never));
    assert!(refusal.message.contains("simulated damage"), "{refusal}");
    assert_eq!(scene.get("b"), Err(Code::Damaged));
    assert_eq!(scene.cluster.status(scene.node, SHARD).waits_for, WAITING_FOR_DAMAGED_DATA);
}

#[test]
fn shard_without_its_own_records_refuses_with_the_reason() {
    for restarts in [true, false] {
        let mut scene = Scene::new(Protocol::Raft, 1);
        scene.cluster.persist(scene.node);
        let view = scene.engine().view();
        let records = view.scan(Tree::Meta, (Unbounded, Unbounded), Direction::Forward).flatten();
        for (key, _) in records.filter(|(key, _)| key.starts_with(&SHARD.0.to_be_bytes())) {
            scene.engine().damage_table(Tree::Meta, &key);
        }
        if restarts {
            scene.cluster.crash(scene.node);
            scene.cluster.start(scene.node);
        } else {
            // The failed write makes the replica load its records again.
            scene.damage_table("a");
            assert_ne!(scene.put("a").unwrap_err().code, Code::DeadlineExceeded);
        }
        assert_stopped(&mut scene);
    }
}

#[test]
fn replayed_end_of_a_transaction_is_not_left_out() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    scene.cluster.ask_leader(SHARD, &prepare()).unwrap();
    scene.cluster.persist(scene.node);
    scene.cluster.keeps_nothing = true;
    scene.cluster.ask_leader(SHARD, &resolve()).unwrap();
    scene.cluster.crash(scene.node);
    scene.damage_table("a");
    scene.cluster.start(scene.node);
    assert_stopped(&mut scene);
    scene.engine().repair_tables();
    scene.cluster.run(3 * SECOND);
    assert!(scene.has_new_value("a"));
}

/// Crashes after these writes were acknowledged, and starts again with damage.
fn stopped_in_replay(writes: &[RequestBody], damage: fn(&mut Scene)) -> Scene {
    let mut scene = without_persists();
    for write in writes {
        scene.cluster.ask_leader(SHARD, write).unwrap();
    }
    scene.cluster.crash(scene.node);
    damage(&mut scene);
    scene.cluster.keeps_nothing = false;
    scene.cluster.start(scene.node);
    assert_stopped(&mut scene);
    scene
}

#[test]
fn acknowledged_write_waits_for_a_damaged_table() {
    for writes in [vec![prepare(), resolve()], vec![numbered_put("a", 1)]] {
        let mut scene = stopped_in_replay(&writes, |it| it.damage_table("a"));
        scene.engine().repair_tables();
        scene.cluster.run(3 * SECOND);
        assert!(scene.has_new_value("a"));
    }
}

#[test]
fn acknowledged_write_waits_for_a_damaged_value() {
    let mut scene = stopped_in_replay(&[conditional_put()], |it| drop(it.damage()));
    scene.engine().repair_values();
    scene.cluster.run(3 * SECOND);
    assert!(scene.has_new_value("a"));
}

#[test]
fn replayed_end_of_a_lease_is_not_left_out() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    let id = Some(LeaseId(1));
    let grant = Op::Lease(LeaseOp::Grant { id, ttl_ms: 3000, lock_delay_ms: 0 });
    for op in [grant, Op::Put(PutOp { key: "c".into(), lease: id, ..PutOp::default() })] {
        scene.cluster.ask_leader(SHARD, &command(op)).unwrap();
    }
    scene.cluster.persist(scene.node);
    scene.cluster.keeps_nothing = true;
    scene.cluster.run(5 * SECOND);
    scene.cluster.crash(scene.node);
    scene.damage_table("c");
    scene.cluster.start(scene.node);
    assert_stopped(&mut scene);
}

#[test]
fn keyspace_of_a_stopped_shard_can_be_dropped() {
    let mut scene = stopped_in_replay(&[prepare()], |it| it.damage_table("a"));
    let id = scene.cluster.descriptor(SHARD).keyspace;
    scene.cluster.change(|it| plan::drop_keyspace(it, it.keyspace_name(id).unwrap()).map(Some));
    scene.cluster.run(10 * SECOND);
    assert_eq!(scene.cluster.nodes[&scene.node].lane.applied(SHARD), None);
}
