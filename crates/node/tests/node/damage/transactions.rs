//! A transaction over several shards stays atomic when an only copy is damaged.

use atoll_api::{Decision, IntentOp, PartKey, TxnId};
use atoll_base::{Happened, KeyspaceId};

use super::replay::{returning_put, without_persists};
use super::*;

const TXN: TxnId = TxnId { client: ClientId(9), sequence: Sequence(1) };

fn anchor() -> PartKey {
    PartKey { keyspace: KeyspaceId::DEFAULT, key: "a".into() }
}

fn part() -> TxnOp {
    TxnOp { then: vec![TxnStep::Put(returning_put())], ..TxnOp::default() }
}

fn numbered(op: IntentOp) -> RequestBody {
    let TxnId { client, sequence } = TXN;
    let id = CommandId { client, sequence, first_unacknowledged: sequence, checksum: None };
    RequestBody::Command(Command { id: Some(id), op: Op::Intent(op) })
}

pub(super) fn prepare() -> RequestBody {
    numbered(IntentOp::Prepare {
        txn: TXN,
        key: "a".into(),
        anchor: anchor(),
        part: part(),
        guards: Vec::new(),
    })
}

fn commit() -> RequestBody {
    numbered(IntentOp::Commit {
        anchor: anchor(),
        intents: vec![anchor()],
        part: part(),
        guards: Vec::new(),
        after: None,
    })
}

pub(super) fn resolve() -> RequestBody {
    let decision = Decision::Commit;
    command(Op::Intent(IntentOp::Resolve { txn: TXN, key: "a".into(), decision, time: None }))
}

#[test]
fn replayed_part_takes_effect_without_its_previous_value() {
    for steps in [vec![prepare(), resolve()], vec![commit()]] {
        let mut scene = without_persists();
        for step in &steps {
            scene.cluster.ask_leader(SHARD, step).unwrap();
        }
        scene.cluster.crash(scene.node);
        scene.damage();
        scene.cluster.keeps_nothing = false;
        scene.cluster.start(scene.node);
        assert!(scene.has_new_value("a"));
        let retried = scene.cluster.ask_leader(SHARD, &steps[0]).unwrap_err();
        assert_eq!((retried.code, retried.happened), (Code::Damaged, Happened::Yes));
    }
}

#[test]
fn abort_is_not_reported_while_a_replay_could_commit() {
    for persists in [false, true] {
        let mut scene = without_persists();
        scene.cluster.keeps_nothing = !persists;
        scene.damage();
        scene.cluster.call(scene.node, SHARD, commit());
        scene.cluster.run(SECOND);
        let outcome = command(Op::Intent(IntentOp::Outcome { txn: TXN, key: "a".into() }));
        assert_eq!(scene.cluster.ask_leader(SHARD, &outcome).is_ok(), persists);
    }
}

#[test]
fn part_stays_prepared_while_it_needs_a_damaged_table() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    scene.cluster.ask_leader(SHARD, &prepare()).unwrap();
    scene.damage_table("a");
    assert_eq!(scene.cluster.ask_leader(SHARD, &resolve()).unwrap_err().code, Code::Damaged);
    scene.put("b").unwrap();
    scene.engine().repair_tables();
    scene.cluster.ask_leader(SHARD, &resolve()).unwrap();
    assert!(scene.has_new_value("a"));
}

#[test]
fn commit_that_needs_a_damaged_table_is_refused_for_good() {
    let mut scene = Scene::new(Protocol::Raft, 1);
    scene.damage_table("a");
    for _ in 0..2 {
        let refusal = scene.cluster.ask_leader(SHARD, &commit()).unwrap_err();
        assert_eq!((refusal.code, refusal.happened), (Code::Damaged, Happened::No));
        scene.put("b").unwrap();
        scene.engine().repair_tables();
    }
}
