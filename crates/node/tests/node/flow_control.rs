//! Heavy writers are slowed down while an engine lags behind, and nobody else is.

use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::{Command, DeleteOp, KeyEnd, LeaseOp, Op, PutOp};
use atoll_base::{Epoch, LeaseId, NodeId, ShardId};
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::{CallerId, RequestBody, ResponseBody, ShardRequest};
use atoll_node::health::Health;
use atoll_node::{Input, Limits, Maintenance};
use atoll_storage::engine::Backlog;

use crate::lanes::{Cluster, DATA, SECOND};

const HEAVY: CallerId = CallerId(2);
const VALUE_BYTES: usize = 100_000;
/// The harness looks for a response this often.
const AT_ONCE: Duration = Duration::from_millis(30);

fn start(nodes: u64) -> Cluster {
    // The log of the harness takes records of 512 KiB.
    let limits = Limits { entry_bytes_max: VALUE_BYTES, ..Limits::default() };
    Cluster::with_limits(nodes, Maintenance::default(), limits)
}

fn send(cluster: &mut Cluster, ops: impl IntoIterator<Item = Op>) {
    let (leader, deadline) = (cluster.leader(DATA), cluster.now.after(10 * SECOND));
    let request = |(id, op)| {
        let body = RequestBody::Command(Command::anonymous(op));
        ShardRequest { origin: HEAVY, id, shard: DATA, epoch: Epoch::ZERO, deadline, body }
    };
    cluster.send(leader, (1_000_000..).zip(ops).map(request).collect());
}

fn large_puts(count: usize) -> impl Iterator<Item = Op> {
    (0..count).map(|n| {
        let (key, value) = (format!("large/{n}").into(), vec![0; VALUE_BYTES].into());
        Op::Put(PutOp { key, value, ..PutOp::default() })
    })
}

fn set_backlog(cluster: &mut Cluster, node: NodeId, flushes: u8, compactions: u8) {
    cluster.nodes[&node].engine.set_backlog(Backlog { flushes, compactions, ..Backlog::default() });
}

fn assert_served_at_once(cluster: &mut Cluster, shard: ShardId) {
    let began = cluster.now;
    cluster.put(shard, "small", "1");
    assert!(cluster.get(shard, "small").is_some());
    assert!(cluster.now.since(began) <= 2 * AT_ONCE, "{:?}", cluster.now.since(began));
}

#[test]
fn heavy_writer_gets_the_rate_of_the_largest_backlog_and_a_light_one_does_not_wait() {
    // At 50 percent a lane admits 4 MiB a second, and at 75 an eighth of that.
    for (own, of_follower, passing) in [(50, 0, 80..90), (50, 75, 10..13)] {
        let mut cluster = start(3);
        let leader = cluster.leader(DATA);
        let follower = NodeId(leader.0 % 3 + 1);
        set_backlog(&mut cluster, leader, 0, own);
        let health = Health { backlogs: [(follower, of_follower)].into(), ..Health::default() };
        cluster.nodes.get_mut(&leader).unwrap().inputs.push(Input::Health(health));
        send(&mut cluster, large_puts(100));
        for _ in 0..3 {
            assert_served_at_once(&mut cluster, DATA);
            cluster.run(SECOND);
        }
        let mut answers = cluster.take_answers();
        answers.sort_by_key(|it| it.id);
        let passed = answers.iter().take_while(|it| it.body.is_ok()).count();
        assert!(passing.contains(&passed), "{passed} puts passed");
        assert!(answers.iter().map(|it| it.id).eq(1_000_000..1_000_100));
        let node = if of_follower > own { follower.0 } else { leader.0 };
        for failure in answers[passed..].iter().map(|it| it.body.as_ref().unwrap_err()) {
            assert_eq!(Refusal::of(failure), Some(Refusal::WritesSlowed { node }));
        }
    }
}

#[test]
fn delete_pays_for_what_it_moves_to_the_history() {
    let mut cluster = start(1);
    send(&mut cluster, large_puts(40));
    cluster.run(SECOND);
    set_backlog(&mut cluster, NodeId(1), 0, 50);
    let delete = Op::Delete(DeleteOp { key: "l".into(), end: KeyEnd::ToEnd, prev_kv: false });
    let mut responses_after = |op: Option<&Op>, time| {
        cluster.take_answers();
        send(&mut cluster, op.cloned());
        cluster.run(time);
        cluster.take_answers().iter().filter(|it| it.body.is_ok()).count()
    };
    assert_eq!(responses_after(Some(&delete), AT_ONCE), 1);
    assert_eq!(responses_after(Some(&delete), SECOND / 2), 0);
    assert_eq!(responses_after(None, SECOND), 1);
}

#[test]
fn replica_leaves_large_writes_in_its_log_while_the_write_buffer_is_full() {
    let mut cluster = start(3);
    let spec = KeyspaceSpec::new("other");
    cluster.change(|catalog| Ok(plan::create_keyspace(catalog, &spec).ok().map(|it| it.txn)));
    let (leader, other) = (cluster.leader(DATA), ShardId(3));
    let follower = NodeId(leader.0 % 3 + 1);
    let is_current = |cluster: &Cluster, shard| {
        cluster.nodes[&leader].lane.applied(shard) == cluster.nodes[&follower].lane.applied(shard)
    };
    set_backlog(&mut cluster, follower, 100, 0);
    send(&mut cluster, large_puts(30));
    cluster.put(other, "small", "1");
    cluster.run(SECOND);
    assert_eq!([DATA, other].map(|it| is_current(&cluster, it)), [false, true]);
    set_backlog(&mut cluster, follower, 0, 0);
    cluster.run(AT_ONCE);
    assert!(is_current(&cluster, DATA));
}

#[test]
fn lease_does_not_expire_while_its_keep_alive_waits_for_the_write_buffer() {
    let (mut cluster, id) = (start(1), LeaseId(1));
    let grant = Op::Lease(LeaseOp::Grant { id: Some(id), ttl_ms: 2000, lock_delay_ms: 0 });
    send(&mut cluster, large_puts(20).chain([grant]));
    cluster.run(AT_ONCE);
    set_backlog(&mut cluster, NodeId(1), 100, 0);
    send(&mut cluster, [Op::Put(PutOp { key: "small".into(), ..PutOp::default() })]);
    cluster.run(AT_ONCE);
    let keep_alive = cluster.call(NodeId(1), DATA, RequestBody::KeepAlive { leases: vec![id] });
    cluster.run(3 * SECOND);
    assert!(cluster.take_answers().iter().all(|it| it.id != keep_alive));
    set_backlog(&mut cluster, NodeId(1), 0, 0);
    let Ok(ResponseBody::KeptAlive(kept)) = cluster.answer(keep_alive) else { panic!("refused") };
    assert!(kept[0].ttl.is_some());
}

#[test]
fn count_of_a_shard_overtakes_a_load() {
    let mut cluster = start(1);
    let (value, mut written) = ("x".repeat(4 * VALUE_BYTES), 0);
    let mut load_and_report = |cluster: &mut Cluster, puts| {
        for _ in 0..puts {
            written += 1;
            let (key, value) = (format!("{written:04}").into(), value.clone().into());
            let put = Command::anonymous(Op::Put(PutOp { key, value, ..PutOp::default() }));
            cluster.ask(NodeId(1), DATA, RequestBody::Command(put)).unwrap();
        }
        let request = RequestBody::Report;
        let Ok(ResponseBody::Report(report)) = cluster.ask(NodeId(1), DATA, request) else {
            panic!("no report");
        };
        report.replicas.iter().find(|it| it.shard == DATA).unwrap().size
    };
    load_and_report(&mut cluster, 40);
    // A restart begins a new count.
    cluster.crash(NodeId(1));
    cluster.start(NodeId(1));
    cluster.leader(DATA);
    assert_eq!(load_and_report(&mut cluster, 0), None);
    assert!(load_and_report(&mut cluster, 20).is_some());
}
