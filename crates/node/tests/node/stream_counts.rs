//! What the info and the metrics of a stream count for a consumer without workers.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use atoll_api::pull_op::{Extras, PullOp, PullOptions, Start};
use atoll_api::queue_op::QueueOp;
use atoll_api::queued_job::QueuedJobId;
use atoll_api::{
    Command, JoinOp, LeaseOp, NewMessage, Op, PutOp, Retention, StreamOp, StreamOptions, Worker,
};
use atoll_base::{LeaseId, Timestamp};
use atoll_cluster::scrub::ScrubRequest;
use atoll_cluster::{RequestBody, ResponseBody, StreamQuery, StreamQueryResponse};
use atoll_node::{Limits, Maintenance};
use bytes::Bytes;

use crate::lanes::{Cluster, DATA, SECOND};

const JOBS: Bytes = Bytes::from_static(b"jobs");
const WORKER: Worker = Worker { lease: LeaseId(1), number: 1 };
const MINUTE_MS: u64 = 60_000;

fn with_consumer() -> Cluster {
    let mut cluster = Cluster::new(1, Maintenance::default());
    let ttl_ms = 60 * MINUTE_MS;
    let grant = LeaseOp::Grant { id: Some(WORKER.lease), ttl_ms, lock_delay_ms: 0 };
    cluster.ask_leader(DATA, &RequestBody::Command(Command::anonymous(Op::Lease(grant)))).unwrap();
    let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    apply(&mut cluster, StreamOp::Create { stream: JOBS, options });
    join_and_leave(&mut cluster, "a", 1);
    cluster
}

fn apply(cluster: &mut Cluster, op: StreamOp) {
    cluster.ask_leader(DATA, &RequestBody::Command(Command::anonymous(Op::Stream(op)))).unwrap();
}

fn join_and_leave(cluster: &mut Cluster, consumer: &'static str, from: u64) {
    let join = JoinOp {
        stream: JOBS,
        consumer: consumer.into(),
        worker: WORKER,
        prefetch: 1,
        from: Some(from),
        by_key: false,
        tries: None,
        hold_ms: None,
        reports: false,
        may_lapse: false,
        is_runner: false,
    };
    apply(cluster, StreamOp::Join(join));
    apply(cluster, StreamOp::Leave { stream: JOBS, consumer: consumer.into(), worker: WORKER });
}

fn publish(cluster: &mut Cluster, delay_ms: u64, count: usize) {
    let messages = vec![NewMessage { delay_ms, ..NewMessage::default() }; count];
    apply(cluster, StreamOp::Publish { stream: JOBS, messages });
}

/// The waiting and the delayed messages of each consumer, which must be the same in the metrics.
fn counts(cluster: &mut Cluster) -> Vec<(u64, u64)> {
    let query = StreamQuery::Info { stream: JOBS, counts_only: true, without_deferred: true };
    let response = cluster.ask_leader(DATA, &RequestBody::Stream(query)).unwrap();
    let ResponseBody::Stream(StreamQueryResponse::Info(status)) = response else { panic!() };
    let counts = Vec::from_iter(status.info.consumers.iter().map(|it| (it.waiting, it.delayed)));
    assert_eq!(metrics(cluster, 0), counts);
    counts
}

fn metrics(cluster: &mut Cluster, later_ms: u64) -> Vec<(u64, u64)> {
    let node = cluster.leader(DATA);
    let reports = cluster.nodes[&node].lane.streams(Timestamp(cluster.wall().0 + later_ms));
    assert!(reports[0].is_counted);
    reports[0].info.consumers.iter().map(|it| (it.waiting, it.delayed)).collect()
}

#[test]
fn delayed_message_is_waiting_once_it_is_due() {
    let mut cluster = with_consumer();
    publish(&mut cluster, MINUTE_MS, 1);
    assert_eq!(counts(&mut cluster), [(0, 1)]);
    assert_eq!(metrics(&mut cluster, MINUTE_MS), [(1, 0)], "also if the lane has had no turn");

    // A worker has passed the first message, and none reaches the later ones.
    join_and_leave(&mut cluster, "a", 1);
    publish(&mut cluster, MINUTE_MS, 1);
    join_and_leave(&mut cluster, "b", 3);
    publish(&mut cluster, 10 * MINUTE_MS, 1);
    publish(&mut cluster, 0, 1);
    assert_eq!(counts(&mut cluster), [(1, 3), (1, 1)]);
    cluster.run(62 * SECOND);
    assert_eq!(counts(&mut cluster), [(3, 1), (1, 1)]);
}

#[test]
fn counts_of_a_large_backlog_are_exact_through_changes_and_a_restart() {
    let mut cluster = with_consumer();
    for minutes in 1..=20 {
        publish(&mut cluster, minutes * MINUTE_MS, 999);
        publish(&mut cluster, 0, 1);
    }
    assert_eq!(metrics(&mut cluster, 0), [(20, 19_980)], "also before the first info");
    assert_eq!(metrics(&mut cluster, 5 * MINUTE_MS), [(5015, 14_985)]);

    let job = |offset| QueuedJobId::new(None, offset);
    for op in [QueueOp::Cancel(job(130)), QueueOp::Cancel(job(1000)), QueueOp::RunNow(job(7001))] {
        apply(&mut cluster, StreamOp::Queue { stream: JOBS, op });
    }
    assert_eq!(counts(&mut cluster), [(20, 19_978)]);
    assert_eq!(metrics(&mut cluster, 7 * MINUTE_MS), [(7012, 12_986)]);

    let node = cluster.leader(DATA);
    cluster.persist(node);
    cluster.crash(node);
    cluster.start(node);
    cluster.leader(DATA);
    cluster.run(SECOND);
    assert_eq!(metrics(&mut cluster, 0), [(20, 19_978)]);
}

/// A stream of JetStream, whose count begins only on demand and takes several turns.
fn with_uncounted_stream(limits: Limits) -> Cluster {
    let mut cluster = Cluster::with_limits(1, Maintenance::default(), limits);
    let (options, extras) = (StreamOptions::default(), Extras::default());
    let create = PullOp::Configure { options, extras, creates: true };
    let options = PullOptions { wait_ms: vec![MINUTE_MS], pending_max: 1, ..Default::default() };
    let consumer =
        PullOp::PutConsumer { name: "a".into(), options, start: Start::New, replaces: None };
    for op in [create, consumer] {
        apply(&mut cluster, StreamOp::Pull { stream: JOBS, op });
    }
    for _ in 0..20 {
        publish(&mut cluster, MINUTE_MS, 1000);
    }
    cluster.run(SECOND);
    cluster
}

#[test]
fn count_for_the_metrics_continues_in_an_idle_shard() {
    let mut cluster = with_uncounted_stream(Limits::default());
    let (node, wall) = (cluster.leader(DATA), cluster.wall());
    let lane = &mut cluster.nodes.get_mut(&node).unwrap().lane;
    lane.count_streams();
    assert!(!lane.streams(wall)[0].is_counted);
    while cluster.round() {}
    assert_eq!(metrics(&mut cluster, 0), [(0, 20_000)]);
}

#[test]
fn count_for_the_metrics_does_not_apply_two_batches_in_one_turn() {
    // Each command is an entry of its own, and each entry a batch.
    let limits = Limits { entry_bytes_max: 1, apply_bytes_per_turn: 1, ..Limits::default() };
    let mut cluster = with_uncounted_stream(limits);
    let node = cluster.leader(DATA);
    let put = Op::Put(PutOp { key: "k".into(), ..PutOp::default() });
    for _ in 0..2 {
        cluster.call(node, DATA, RequestBody::Command(Command::anonymous(put.clone())));
    }
    // This turn proposes both, and the next one commits them.
    cluster.round();
    cluster.nodes.get_mut(&node).unwrap().lane.count_streams();
    cluster.run(SECOND);
    let node = &cluster.nodes[&node];
    let stored = node.lane.state_machine(DATA).unwrap().get(&node.engine, b"k", None);
    assert_eq!(stored.unwrap().unwrap().version, 2);
}

#[test]
fn search_for_a_due_job_continues_behind_many_delayed_ones() {
    let mut cluster = with_consumer();
    for _ in 0..12 {
        publish(&mut cluster, 60 * MINUTE_MS, 1000);
    }
    publish(&mut cluster, 0, 1);
    let node = cluster.leader(DATA);
    let is_found = |cluster: &mut Cluster| {
        cluster.ask(node, DATA, RequestBody::Scrub(ScrubRequest::Usage)).unwrap();
        cluster.run(3 * SECOND);
        cluster.nodes[&node].lane.streams(cluster.wall())[0].health[0].due_since.is_some()
    };
    assert!(!is_found(&mut cluster), "one search does not reach it");
    assert!(is_found(&mut cluster));
}
