//! The place of a refusal in stored replies.

use atoll_api::{
    Command, HistoryOp, IntentOp, IntentReply, Op, Place, PutOp, Reply, TxnOp, TxnStep,
};
use atoll_base::codec::Writer;
use atoll_state_machine::MachineLimits;

use crate::support::{Replica, identified};

fn run(replica: &mut Replica, command: &Command) -> Reply {
    let entry = replica.entry(1, std::slice::from_ref(command));
    replica.apply_with_places(&[entry]).0.remove(0)
}

#[test]
fn place_is_stored_only_from_format_6_on() {
    let keep = TxnStep::Put(PutOp { key: "b".into(), ignore_value: true, ..PutOp::default() });
    let txn = TxnOp { then: vec![TxnStep::put("a", "1"), keep], ..TxnOp::default() };
    let command = identified(7, 1, 1, Op::Txn(txn));
    for (rules, stored) in [
        (HistoryOp::UseFormat5Rules, &b"\x08\x03\0\0\0\x0dkey not found"[..]),
        (HistoryOp::UseFormat6Rules, b"\x0a\x02\x03\0\0\0\x0dkey not found"),
    ] {
        let mut replica = Replica::new(MachineLimits::default());
        run(&mut replica, &Command::anonymous(Op::History(rules)));
        let first = run(&mut replica, &command);
        assert!(matches!(first, Reply::FailedAt(_, Place::Step(1))), "{first:?}");
        replica.reopen();
        let mut repeated = Writer::default();
        run(&mut replica, &command).encode(&mut repeated);
        assert_eq!(repeated.finish(), stored);

        let query = IntentOp::Outcome { txn: command.id.unwrap().into(), key: "a".into() };
        let outcome = run(&mut replica, &identified(7, 1, 1, Op::Intent(query)));
        assert_eq!(outcome, Reply::Intent(IntentReply::Outcome(None)));
    }
}
