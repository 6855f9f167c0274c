//! Several puts of one key in one command.

use atoll_api::{Command, Expiry, KeyEnd, Op, PutOp, PutSeries, RangeQuery, Reply};
use atoll_base::{Code, Revision};
use atoll_state_machine::MachineLimits;
use atoll_storage::Engine;
use bytes::Bytes;

use crate::support::Replica;

fn series(values: &[&'static str], expiry: Option<Expiry>) -> Command {
    let values = values.iter().copied().map(Bytes::from).collect();
    Command::anonymous(Op::PutSeries(Box::new(PutSeries::new("k".into(), values, expiry).unwrap())))
}

/// The value of the key at a revision, with its version.
fn stored(replica: &Replica, at: Revision) -> Option<(Bytes, u64)> {
    let query = RangeQuery { at: Some(at), ..RangeQuery::new("k".into(), KeyEnd::Single) };
    let mut page = replica.state_machine.range(&*replica.engine.view(), &query).unwrap();
    page.kvs.pop().map(|kv| (kv.value, kv.version))
}

#[test]
fn each_value_of_a_series_has_a_revision_and_the_expiry() {
    let mut replica = Replica::new(MachineLimits::default());
    let reply = replica.run(1000, series(&["a", "b", "c"], Some(Expiry::After(50))));
    let Reply::Put { revision: last, previous: None } = reply else { panic!("{reply:?}") };
    let history = [3, 2, 1, 0].map(|back| stored(&replica, Revision(last.0 - back)));
    assert_eq!(
        history,
        [None, Some(("a".into(), 1)), Some(("b".into(), 2)), Some(("c".into(), 3))]
    );
    let query = RangeQuery::new("k".into(), KeyEnd::Single);
    let (_, times) = replica.state_machine.expiring_range(&*replica.engine.view(), &query).unwrap();
    assert_eq!(times[0].1.0, 1050);
}

/// APPLY-2: the puts before a refused one have no effect.
#[test]
fn series_with_a_value_that_is_too_large_changes_nothing() {
    let mut replica =
        Replica::new(MachineLimits { value_bytes_max: 3, ..MachineLimits::default() });
    let reply = replica.run(1000, series(&["a", "large", "c"], None));
    assert!(matches!(&reply, Reply::Failed(it) if it.code == Code::TooLarge), "{reply:?}");
    let put = PutOp { key: "k".into(), prev_kv: true, ..PutOp::default() };
    let reply = replica.run(1000, Command::anonymous(Op::Put(put)));
    assert!(matches!(reply, Reply::Put { previous: None, .. }), "{reply:?}");
}

/// BUDGET-2: the log has the key once, but each put stores it twice.
#[test]
fn series_counts_its_key_for_each_put_against_the_budget_of_the_entry() {
    let mut replica = Replica::new(MachineLimits::default());
    replica.run(0, Command::anonymous(Op::UseFormat4Rules));
    let series = PutSeries::new(vec![b'k'; 16 << 10].into(), vec![Bytes::new(); 64], None).unwrap();
    let commands = vec![Command::anonymous(Op::PutSeries(Box::new(series))); 40];
    let entry = replica.entry(1, &commands);
    let (replies, _) = replica.apply(&[entry]);
    assert!(matches!(replies[0], Reply::Put { .. }), "{:?}", replies[0]);
    assert!(matches!(&replies[39], Reply::Failed(it) if it.code == Code::Overloaded));
}
