//! A leader keeps its history within limits, and reads that have begun survive that.

use atoll_api::{
    Command, DeleteOp, HistoryLimits, HistoryOp, KeyEnd, KeyRange, Op, RangePage, RangeQuery,
    ShardHistory,
};
use atoll_base::{Code, Direction, Failure, Revision};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use atoll_node::Maintenance;

use crate::lanes::{Cluster, DATA, SECOND};

fn history(cluster: &mut Cluster) -> ShardHistory {
    match cluster.ask_leader(DATA, &RequestBody::History) {
        Ok(ResponseBody::History(history)) => *history,
        other => panic!("{other:?}"),
    }
}

fn apply(cluster: &mut Cluster, op: Op) {
    cluster.ask_leader(DATA, &RequestBody::Command(Command::anonymous(op))).expect("it is applied");
}

fn keep_for_seconds(cluster: &mut Cluster, seconds: u32) {
    let mut limits = HistoryLimits::default();
    limits.age = Some(seconds * SECOND);
    apply(cluster, Op::History(HistoryOp::Limit(Some(limits))));
}

fn page(cluster: &mut Cluster, query: &RangeQuery) -> Result<RangePage, Failure> {
    let body = RequestBody::Range {
        query: query.clone(),
        consistency: Consistency::Linearizable,
        user: None,
    };
    Ok(cluster.ask_leader(DATA, &body)?.into_page().expect("a page").0)
}

#[test]
fn history_of_one_large_value_is_bounded_by_bytes_from_the_first_second() {
    let history_bytes = Some(3 << 20);
    let maintenance =
        Maintenance { history_bytes, undo_window: Default::default(), ..Maintenance::default() };
    let mut cluster = Cluster::new(3, maintenance);
    for _ in 0..80 {
        cluster.put(DATA, "large", &"x".repeat(100_000));
        assert!(Some(history(&mut cluster).bytes) <= history_bytes);
    }
    let ShardHistory { oldest, revision, is_default, .. } = history(&mut cluster);
    assert!(is_default && (15..=32).contains(&(revision.0 - oldest.0)), "{oldest} to {revision}");
}

#[test]
fn undo_window_keeps_a_mistake_of_any_size_but_not_steady_writes() {
    let (history_bytes, undo_window) = (Some(1 << 20), 60 * SECOND);
    let maintenance = Maintenance { history_bytes, undo_window, ..Maintenance::default() };
    let (mut cluster, value) = (Cluster::new(3, maintenance), "x".repeat(200_000));
    let delete = DeleteOp { key: "k".into(), end: KeyEnd::ToEnd, prev_kv: false };
    for mistake in [Some(delete), None] {
        let mut put_all = || (0..30).map(|n| cluster.put(DATA, &format!("k{n}"), &value)).last();
        let before = put_all();
        match mistake {
            Some(delete) => apply(&mut cluster, Op::Delete(delete)),
            None => _ = put_all(),
        }
        let leader = cluster.leader(DATA);
        cluster.crash(leader);
        cluster.start(leader);
        cluster.run(50 * SECOND);
        assert!(Some(history(&mut cluster).oldest) <= before);
        cluster.run(20 * SECOND);
        assert!(Some(history(&mut cluster).bytes) <= history_bytes);
    }
    (0..100).for_each(|_| _ = cluster.put(DATA, "k0", &value));
    let history = history(&mut cluster);
    assert!(history.is_shortened && (5 << 20..8 << 20).contains(&history.bytes), "{history:?}");
}

#[test]
fn compaction_by_etcd_frees_history_only_when_nobody_asks_to_keep_it() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    let compact = |cluster: &mut Cluster| {
        let revision = cluster.put(DATA, "key", "value");
        apply(cluster, Op::History(HistoryOp::CompactForEtcd(revision)));
        let leader = cluster.leader(DATA);
        assert_eq!(cluster.status(leader, DATA).compacted, revision);
        revision
    };
    let freed = compact(&mut cluster);
    keep_for_seconds(&mut cluster, 600);
    let hidden = compact(&mut cluster);
    cluster.run(10 * SECOND);
    assert_eq!(history(&mut cluster).oldest, freed);
    apply(&mut cluster, Op::History(HistoryOp::Limit(Some(HistoryLimits::default()))));
    cluster.run(SECOND);
    assert_eq!(history(&mut cluster).oldest, hidden);
}

#[test]
fn idle_shard_compacts_and_collects_history_that_is_too_old() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    keep_for_seconds(&mut cluster, 20);
    let last = (0..200).map(|_| cluster.put(DATA, "key", "value")).last();
    cluster.run(15 * SECOND);
    assert!(history(&mut cluster).oldest <= Revision(1));
    cluster.run(6 * SECOND);
    for node in cluster.nodes.values() {
        let state = node.lane.state_machine(DATA).expect("a replica");
        assert_eq!((Some(state.compact_revision()), state.must_collect()), (last, false));
    }
}

#[test]
fn next_leader_keeps_history_for_a_hold_of_the_last_one() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    keep_for_seconds(&mut cluster, 5);
    let (from, leader) = (cluster.put(DATA, "key", "held"), cluster.leader(DATA));
    let last = cluster.put(DATA, "key", "later");
    let hold = RequestBody::KeepHistory { range: KeyRange::ALL, from };
    cluster.ask(leader, DATA, hold).expect("a hold");
    cluster.crash(leader);
    cluster.run(58 * SECOND);
    assert!(history(&mut cluster).oldest <= from);
    cluster.run(10 * SECOND);
    assert_eq!(history(&mut cluster).oldest, last);
    let leader = cluster.leader(DATA);
    assert!(!cluster.nodes[&leader].lane.state_machine(DATA).expect("a replica").may_have_holds());
}

#[test]
fn paged_read_survives_a_compaction_unless_it_is_abandoned() {
    for (direction, limit, pause) in [
        (Direction::Forward, None, 5),
        (Direction::Forward, Some(1), 5),
        (Direction::Backward, Some(1), 5),
        (Direction::Forward, None, 11),
    ] {
        let mut cluster = Cluster::new(3, Maintenance::default());
        let keys = ["a", "b", "c", "d"];
        keys.iter().for_each(|key| _ = cluster.put(DATA, key, "old"));
        let all = RangeQuery::new("a".into(), KeyEnd::ToEnd);
        let mut query = RangeQuery { direction, limit, bytes_max: Some(1), ..all.clone() };
        let mut found = page(&mut cluster, &query).expect("the first page");
        let (at, mut pairs) = (Some(found.revision), found.kvs.len());
        while let Some(next) = found.more {
            let revision = keys.map(|key| cluster.put(DATA, key, "new"))[3];
            apply(&mut cluster, Op::Compact { revision });
            cluster.run(pause * SECOND);
            let other = page(&mut cluster, &RangeQuery { at, ..all.clone() });
            assert_eq!(other.expect_err("another read").code, Code::Compacted);
            query.at = at;
            match direction {
                Direction::Forward => query.start = next,
                Direction::Backward => query.end = KeyEnd::Until([&next[..], &[0]].concat().into()),
            }
            match page(&mut cluster, &query) {
                Ok(next) => found = next,
                Err(failure) if failure.code == Code::Compacted => break,
                Err(failure) => panic!("{failure}"),
            }
            pairs += found.kvs.iter().filter(|it| it.value == "old").count();
        }
        assert_eq!(pairs, if pause > 10 { 1 } else { keys.len() }, "{direction:?}");
    }
}
