//! No request occupies a lane. These tests count the work of its turns, not their time.
//!
//! Which requests share a turn depends on timing, so each case is costly with one request.

use atoll_api::{
    Compare, CompareTarget, KeyEnd, LeaseOp, Op, PutOp, Relation, Replaces, TxnOp, TxnStep, Write,
};
use atoll_base::{LeaseId, VersionVector};
use atoll_client::{Code, Keys, Keyspace, Previous};
use atoll_cluster::{Copies, LeaderlessOp, LeaderlessRequest, RequestBody};

use super::LONG;
use crate::harness::{Cluster, done};

/// A few times the rows above which an entry is applied on another thread.
const TURN_WORK_MAX: u64 = 150_000;
/// So many that a transaction which reads all of them 120 times is refused.
pub(super) const KEYS: u64 = 5000;

pub(super) async fn start() -> Cluster {
    Cluster::start(1, &["--lanes=1"]).await
}

/// Writes the keys from `a00000` on.
pub(super) async fn fill(keyspace: &Keyspace) {
    let batch = (0..KEYS).fold(keyspace.batch(), |batch, n| batch.put(format!("a{n:05}"), ""));
    batch.commit().await.unwrap();
}

/// Fails if any turn so far has done too much. Returns the work of the largest one.
pub(super) fn check_turns(cluster: &Cluster, after: &str) -> u64 {
    let work = crate::quiet::sum(cluster, &[1], "atoll_lane_turn_work_max").unwrap();
    assert!(work <= TURN_WORK_MAX, "after {after}, a turn has {work} units, limit {TURN_WORK_MAX}");
    work
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_of_many_range_compares_occupies_no_lane() {
    let cluster = start().await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    fill(&keyspace).await;
    let (target, relation) = (CompareTarget::Version(0), Relation::Greater);
    let compare = Compare { key: "a".into(), end: KeyEnd::of_prefix(b"a"), target, relation };
    let txn = TxnOp { compares: vec![compare; 1000], ..TxnOp::default() };
    assert_eq!(keyspace.apply(Op::Txn(txn)).await.unwrap_err().code, Code::TooLarge);
    let work = check_turns(&cluster, "1,000 compares");
    assert!(work > 3 * KEYS, "the metric has missed the visits: {work} units");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaderless_write_of_many_range_deletes_occupies_no_lane() {
    let cluster = start().await;
    done(&cluster, &["keyspace", "create", "weak", "--protocol=leaderless", "--shards=1"]).await;
    let client = cluster.client(LONG).await;
    let keyspace = client.keyspace("weak");
    fill(&keyspace).await;
    let all = client.keyspaces().await.unwrap();
    let shard = all.iter().find(|it| it.keyspace.name == "weak").unwrap().shards[0].shard;
    let delete = Write::Delete { key: "a".into(), end: KeyEnd::ToEnd, replaces: Replaces::All };
    let op = LeaderlessOp::Write(vec![delete; 1000]);
    let request = LeaderlessRequest { op, copies: Copies::One, after: VersionVector::EMPTY };
    let outcome = client.ask_leader(shard, RequestBody::Leaderless(request)).await;
    check_turns(&cluster, "1,000 deletes");
    assert_eq!(outcome.unwrap_err().code, Code::TooLarge);
    assert_eq!(keyspace.delete_range(Keys::all(), Previous::Drop).await.unwrap().count, KEYS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_of_many_keys_under_many_watches_occupies_no_lane() {
    let cluster = start().await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    fill(&keyspace).await;
    let mut watches = Vec::new();
    for _ in 0..400 {
        watches.push(keyspace.watch(Keys::prefix("a")).no_deletes().start().await.unwrap());
    }
    keyspace.delete_range(Keys::prefix("a"), Previous::Drop).await.unwrap();
    keyspace.put("after", "v").await.unwrap();
    for watch in &mut watches {
        let events = watch.next().await.unwrap().unwrap().events;
        assert_eq!(events.iter().map(|event| &event.key[..]).collect::<Vec<_>>(), [b"after"]);
    }
    check_turns(&cluster, "a delete under 400 watches");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keepalive_of_many_leases_occupies_no_lane() {
    let cluster = start().await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    let leases = vec![LeaseId(1); 1_200_000];
    let refusal = keyspace.ask(RequestBody::KeepAlive { leases }).await.err();
    check_turns(&cluster, "a keepalive of 1,200,000 leases");
    assert_eq!(refusal.map(|failure| failure.code), Some(Code::TooLarge));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn split_merge_and_end_of_a_large_lease_occupy_no_lane() {
    let cluster = start().await;
    let (keyspace, _) = cluster.keyspace(&cluster.client(LONG).await, "data", &[]).await;
    let id = LeaseId(7);
    let grant = LeaseOp::Grant { id: Some(id), ttl_ms: 3_600_000, lock_delay_ms: 0 };
    keyspace.apply(Op::Lease(grant)).await.unwrap();
    for part in 0..60 {
        let put =
            |n| PutOp { key: format!("a{part:02}{n}").into(), lease: Some(id), ..PutOp::default() };
        let then = (0..1000).map(put).map(TxnStep::Put).collect();
        keyspace.apply(Op::Txn(TxnOp { then, ..TxnOp::default() })).await.unwrap();
    }
    for change in ["split", "merge"] {
        done(&cluster, &["keyspace", change, "data", "--at=a01"]).await;
        check_turns(&cluster, change);
    }
    keyspace.apply(Op::Lease(LeaseOp::Revoke { id })).await.unwrap();
    check_turns(&cluster, "the end of a lease with 60,000 keys");
    assert_eq!(keyspace.delete_range(Keys::all(), Previous::Drop).await.unwrap().count, 0);
}
