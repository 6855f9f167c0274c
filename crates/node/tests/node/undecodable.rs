//! A leader refuses commands that replicas could not read from the log. The requests here pass no
//! decoder on their way, like those of the leader's own gateways.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use atoll_api::{
    Command, Guard, GuardedOp, IntentOp, LeaseOp, Op, PutOp, Token, TxnId, TxnOp, TxnStep,
};
use atoll_base::{ClientId, Code, Happened, KeyspaceId, LeaseId, Revision, Sequence, ShardId};
use atoll_cluster::RequestBody;
use atoll_node::Maintenance;

use crate::lanes::{Cluster, DATA};

fn nested(levels: usize) -> Op {
    let nest = |inner, _| TxnOp { then: vec![TxnStep::Txn(inner)], ..TxnOp::default() };
    Op::Txn((1..levels).fold(TxnOp::default(), nest))
}

fn command(op: Op) -> RequestBody {
    RequestBody::Command(Command::anonymous(op))
}

#[test]
fn transaction_of_nine_levels_is_refused_and_the_shard_goes_on() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    for shard in [DATA, ShardId::SYSTEM] {
        let failure = cluster.ask_leader(shard, &command(nested(9))).unwrap_err();
        assert_eq!((failure.code, failure.happened), (Code::InvalidArgument, Happened::No));
        assert_eq!(failure.message, "transaction refused: it is nested deeper than 8 levels");
        cluster.ask_leader(shard, &command(nested(8))).unwrap();
        cluster.assert_equal(shard);
    }
}

#[test]
fn undecodable_command_fails_alone() {
    let put = Op::Put(PutOp { key: "k".into(), value: "v".into(), ..PutOp::default() });
    let guard = |op| {
        let guards = vec![Guard { keyspace: KeyspaceId(1), lock: "m".into(), token: Token(1) }];
        Op::Guarded(GuardedOp { guards, op: Box::new(op) })
    };
    let txn = TxnId { client: ClientId(1), sequence: Sequence(0) };
    let undecodable = [
        Op::Intent(IntentOp::Outcome { txn, key: "k".into() }),
        guard(guard(put.clone())),
        guard(Op::Compact { revision: Revision(1) }),
        guard(Op::Lease(LeaseOp::Revoke { id: LeaseId(1) })),
    ];
    let mut cluster = Cluster::new(3, Maintenance::default());
    for op in undecodable {
        let leader = cluster.leader(DATA);
        let bad = cluster.call(leader, DATA, command(op.clone()));
        let good = cluster.call(leader, DATA, command(put.clone()));
        assert_eq!(cluster.answer(bad).unwrap_err().code, Code::InvalidArgument, "{op:?}");
        cluster.answer(good).unwrap();
    }
    cluster.assert_equal(DATA);
}
