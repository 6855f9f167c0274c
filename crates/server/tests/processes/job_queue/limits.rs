//! Pauses and limits, as workers see them.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use atoll_client::{Code, ConsumerLimits, NewMessage, Stream, WaitReason};
use futures_util::future::join_all;
use serde_json::json;

use super::{LONG, SECOND, WORK, expect, queue};
use crate::harness::{Cluster, eventually, within};
use crate::jetstream::stream_leader;
use crate::languages::{call, refusal};

/// What the programs of a consumer have seen.
#[derive(Default)]
struct Programs {
    received: Mutex<Vec<Instant>>,
    in_progress: AtomicU64,
    most_in_progress: AtomicU64,
}

impl Programs {
    /// Runs three workers until it is dropped. The work on a message is a call to the cluster.
    async fn work(&self, stream: &Stream) {
        let one = async || {
            let mut worker = stream.consumer("c").ttl(LONG).start().await.unwrap();
            while let Some(job) = worker.next().await {
                self.received.lock().unwrap().push(Instant::now());
                self.most_in_progress.fetch_max(self.in_progress.fetch_add(1, SeqCst) + 1, SeqCst);
                stream.keyspace().increment("done", 1).await.unwrap();
                self.in_progress.fetch_sub(1, SeqCst);
                job.unwrap().ack().await.unwrap();
            }
        };
        join_all([one(), one(), one()]).await;
    }

    async fn reach(&self, count: usize) {
        eventually("the programs get their messages", LONG, async || {
            let seen = self.received.lock().unwrap().len();
            (seen >= count).ok_or_else(|| format!("{seen} of {count}"))
        })
        .await;
    }

    /// The shortest time in which they got one message more than `deliveries`.
    fn shortest_period(&self, deliveries: usize) -> Duration {
        let times = self.received.lock().unwrap();
        times.windows(deliveries + 1).map(|it| it[deliveries] - it[0]).min().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_hold_through_a_split_an_election_and_a_restart() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let (stream, programs) =
        (queue(&client.keyspace("default"), "jobs", 100).await, Programs::default());
    stream.limit("c", ConsumerLimits::default().in_progress(2).rate(5, 2 * SECOND)).await.unwrap();
    let disturb = async {
        programs.reach(5).await;
        let node = stream_leader(&client).await;
        cluster.kill_node(node);
        cluster.start_node(node);
        programs.reach(10).await;
        cluster.all().for_each(|node| cluster.kill_node(node));
        cluster.start_all();
        programs.reach(15).await;
        client.split("default", "e").await.unwrap();
        programs.reach(20).await;
        // A worker reports a message just before its program reads the clock.
        assert!(programs.shortest_period(5) >= SECOND * 3 / 2, "{:?}", programs.received);
        stream.limit("c", ConsumerLimits::default().rate(0, SECOND)).await.unwrap();
        programs.reach(100).await;
    };
    tokio::select! {
        () = programs.work(&stream) => panic!("the workers have ended"),
        () = disturb => assert!(programs.most_in_progress.load(SeqCst) <= 2),
    }
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_lets_a_message_finish_and_ends_by_itself() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let stream = queue(&client.keyspace("default"), "jobs", 5).await;
    expect(&cluster, "stream pause jobs c", 1, "stream jobs has no consumer c").await;
    let mut worker = stream.consumer("c").start().await.unwrap();
    let job = worker.next().await.unwrap().unwrap();
    expect(&cluster, "stream pause jobs c", 0, "consumer c: paused").await;
    let counts = async |held| {
        eventually("the worker has only its message in progress", LONG, async || {
            let consumer = stream.info().await.unwrap().consumers.remove(0);
            ((consumer.held, consumer.waiting) == (held, 4))
                .then_some(())
                .ok_or(format!("{consumer:?}"))
        })
        .await;
    };
    counts(1).await;
    job.ack().await.unwrap();
    counts(0).await;
    expect(&cluster, "stream info jobs -o json", 0, r#""wait_reason":"paused""#).await;
    expect(&cluster, "stream pause jobs c --until 2020-01-01T00:00:00Z", 2, "is in the past").await;
    let paused_at = Instant::now();
    stream.pause_for("c", SECOND).await.unwrap();
    let job = within("the pause ends", LONG, worker.next()).await.unwrap().unwrap();
    assert!(job.message().offset == 2 && paused_at.elapsed() >= SECOND * 9 / 10);
    expect(
        &cluster,
        "stream limit jobs c --rate 10/s --in-progress 9",
        0,
        "not paused, at most 9 in progress, at most 10 deliveries in 1s",
    )
    .await;
    expect(&cluster, "stream limit jobs c --rate none", 0, "not paused, at most 9 in progress\n")
        .await;
    expect(&cluster, "stream limit jobs typo --rate 1/h", 0, "does not exist yet").await;
    expect(&cluster, "stream delete jobs --consumer typo", 0, "").await;
    assert_eq!(stream.controls().await.unwrap().consumers.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_takes_back_what_a_quick_worker_has_fetched_ahead() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = queue(&cluster.client(LONG).await.keyspace("default"), "jobs", 1000).await;
    let mut worker = stream.consumer("c").prefetch(1000).start().await.unwrap();
    let mut job = worker.next().await.unwrap().unwrap();
    stream.pause("c").await.unwrap();
    // Each job takes a few calls, so the program is never away for long.
    loop {
        for _ in 0..5 {
            stream.keyspace().increment("calls", 1).await.unwrap();
        }
        job.ack().await.unwrap();
        let is_idle = eventually("the worker has no message", LONG, async || {
            let consumer = stream.info().await.unwrap().consumers.remove(0);
            (consumer.held == 0).then_some(consumer.waiting).ok_or(format!("{consumer:?}"))
        });
        tokio::select! {
            next = worker.next() => job = next.unwrap().unwrap(),
            waiting = is_idle => return assert!(waiting > 0, "the worker has done all jobs"),
        }
    }
}

#[tokio::test]
async fn message_that_a_program_has_seen_counts_though_its_worker_leaves_at_once() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = queue(&cluster.client(LONG).await.keyspace("default"), "jobs", 9).await;
    stream.limit("c", ConsumerLimits::default().rate(5, 60 * LONG)).await.unwrap();
    for _ in 0..3 {
        let mut worker = stream.consumer("c").start().await.unwrap();
        let _job = worker.next().await.unwrap().unwrap();
        worker.close().await.unwrap();
    }
    let _worker = stream.consumer("c").start().await.unwrap();
    assert_eq!(stream.info().await.unwrap().consumers[0].held, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_share_the_limits_and_pause_together() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let stream = client.stream("jobs");
    stream.create_with_partitions(WORK, 3).await.unwrap();
    for partition in stream.partitions().await {
        partition.publish_all(vec![NewMessage::default(); 10]).await.unwrap();
    }
    let refused = stream.limit("c", ConsumerLimits::default().in_progress(2)).await.unwrap_err();
    assert!(refused.code == Code::InvalidArgument && refused.message.contains("3 is the least"));
    let names = json!({ "stream": "jobs", "consumer": "c" });
    let with = |field: &str, value| {
        let mut request = names.clone();
        request[field] = value;
        request
    };
    assert_eq!(refusal(&cluster, "streams/limit", &names)["code"], "invalid_argument");
    call(
        &cluster,
        "streams/limit",
        &with("rate", json!({ "deliveries": 7, "period_ms": 3_600_000 })),
    );
    let _worker = stream.consumer("c").prefetch(30).start().await.unwrap();
    let held = async || stream.info().await.unwrap().consumers[0].held;
    assert_eq!(held().await, 7);
    assert_eq!(
        stream.controls().await.unwrap().consumers[0].wait_reason,
        Some(WaitReason::RateLimit)
    );
    call(&cluster, "streams/pause", &with("for_ms", json!(3_600_000)));
    let shown =
        call(&cluster, "streams/controls", &json!({ "stream": "jobs" }))["consumers"][0].take();
    assert_eq!((&shown["paused"], &shown["rate"]["deliveries"]), (&json!(true), &json!("7")));
    call(&cluster, "streams/resume", &names);
    assert!(!stream.controls().await.unwrap().consumers[0].is_paused);
}

#[tokio::test]
async fn batch_without_keys_gets_the_shares_of_all_partitions() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let stream = client.stream("jobs");
    stream.create_with_partitions(WORK, 4).await.unwrap();
    stream.limit("c", ConsumerLimits::default().in_progress(4)).await.unwrap();
    stream.publish_all(vec![NewMessage::default(); 8]).await.unwrap();
    let _worker = stream.consumer("c").start().await.unwrap();
    assert_eq!(stream.info().await.unwrap().consumers[0].held, 4);
}
