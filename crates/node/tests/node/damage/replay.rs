//! After a crash, the writes of an only copy have the effect that their clients were told.

use atoll_api::{Compare, CompareTarget, Relation};
use atoll_base::Happened;

use super::*;

pub(super) fn returning_put() -> PutOp {
    PutOp { key: "a".into(), value: "new".into(), prev_kv: true, ..PutOp::default() }
}

/// Reads the value of `a`, and then replaces it.
pub(super) fn conditional_put() -> RequestBody {
    let target = CompareTarget::Value("other".into());
    let differs =
        Compare { key: "a".into(), end: KeyEnd::Single, target, relation: Relation::NotEqual };
    let then = vec![TxnStep::Put(returning_put())];
    command(Op::Txn(TxnOp { compares: vec![differs], then, ..TxnOp::default() }))
}

/// A shard that applies all later writes again after a crash.
pub(super) fn without_persists() -> Scene {
    let mut scene = Scene::new(Protocol::Raft, 1);
    scene.cluster.persist(scene.node);
    scene.cluster.keeps_nothing = true;
    scene
}

#[test]
fn acknowledged_write_takes_effect_without_its_previous_value() {
    let delete = DeleteOp { key: "a".into(), end: KeyEnd::Single, prev_kv: true };
    let txn = |step| Op::Txn(TxnOp { then: vec![step], ..TxnOp::default() });
    for (op, value) in [
        (Op::Put(returning_put()), Some("new")),
        (txn(TxnStep::Put(returning_put())), Some("new")),
        (Op::Delete(delete.clone()), None),
        (txn(TxnStep::Delete(delete)), None),
    ] {
        let mut scene = without_persists();
        let RequestBody::Command(numbered) = numbered_put("a", 1) else { panic!("no command") };
        let write = RequestBody::Command(Command { op, ..numbered });
        scene.cluster.ask_leader(SHARD, &write).unwrap();
        scene.cluster.crash(scene.node);
        scene.damage();
        scene.cluster.keeps_nothing = false;
        scene.cluster.start(scene.node);
        assert_eq!(scene.cluster.get(SHARD, "a"), value.map(Bytes::from));
        // A reply without the previous value would say that the key did not exist.
        let retried = scene.cluster.ask_leader(SHARD, &write).unwrap_err();
        assert_eq!((retried.code, retried.happened), (Code::Damaged, Happened::Yes));
    }
}

#[test]
fn refusal_is_not_sent_while_a_crash_could_undo_it() {
    let mut scene = without_persists();
    scene.damage();
    let call = scene.cluster.call(scene.node, SHARD, command(Op::Put(returning_put())));
    scene.cluster.run(SECOND);
    assert!(scene.cluster.take_answers().iter().all(|it| it.id != call));
}

#[test]
fn refused_write_takes_no_effect_after_a_crash() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    scene.damage();
    let refusal = scene.cluster.ask_leader(SHARD, &command(Op::Put(returning_put()))).unwrap_err();
    assert_eq!((refusal.code, refusal.happened), (Code::Damaged, Happened::No));
    scene.cluster.crash(scene.node);
    scene.cluster.start(scene.node);
    scene.cluster.run(3 * SECOND);
    scene.engine().repair_values();
    assert!(!scene.has_new_value("a"));
}
