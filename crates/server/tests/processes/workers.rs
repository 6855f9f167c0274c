//! A message fails only if a program had it: holds, closed clients, crashes and busy workers.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::time::Duration;

use atoll_client::{
    Client, Code, Consumer, Delivery, NewMessage, Retention, Stream, StreamOptions,
};
use tokio::time::timeout;

use crate::harness::{Cluster, eventually};

const LONG: Duration = Duration::from_secs(60);
const TTL: Duration = Duration::from_secs(2);

fn work() -> StreamOptions {
    StreamOptions { retention: Retention::Work, ..StreamOptions::default() }
}

async fn publish(stream: &Stream, bodies: &[&'static str]) {
    for (key, body) in bodies.iter().enumerate() {
        let (key, body) = (key.to_string().into(), (*body).into());
        stream.publish(NewMessage { key, body, ..NewMessage::default() }).await.unwrap();
    }
}

async fn jobs(cluster: &Cluster, bodies: &[&'static str]) -> Stream {
    let stream = cluster.client(LONG).await.stream("jobs");
    stream.create(work()).await.unwrap();
    publish(&stream, bodies).await;
    stream
}

async fn next(worker: &mut Consumer) -> Delivery {
    timeout(LONG, worker.next()).await.unwrap().unwrap().unwrap()
}

async fn failures(stream: &Stream) -> u64 {
    stream.info().await.unwrap().consumers[0].failures
}

/// Runs a program in a runtime of its own, and ends that as `kill -9` would end a process.
async fn run_and_crash<T>(
    cluster: &Cluster,
    program: impl AsyncFnOnce(Stream) -> T + Send + 'static,
) {
    let address = cluster.client_address(1);
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let client = runtime.block_on(Client::connect([address])).unwrap();
        let kept = runtime.block_on(program(client.stream("jobs")));
        runtime.shutdown_background();
        drop(kept);
    };
    tokio::task::spawn_blocking(run).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hold_begins_when_the_program_gets_the_message() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = jobs(&cluster, &["slow", "waits", "waits"]).await;
    let hold = Duration::from_secs(3);
    let mut worker = stream.consumer("c").hold(hold).tries(1).start().await.unwrap();
    let slow = next(&mut worker).await;
    eventually("the first message fails", LONG, async || match failures(&stream).await {
        0 => Err("none has failed".to_owned()),
        _ => Ok(()),
    })
    .await;
    assert_eq!(slow.valid_for(), Duration::ZERO);
    for _ in 0..2 {
        let delivery = next(&mut worker).await;
        assert_eq!((&*delivery.message().body, delivery.failures()), (&b"waits"[..], 0));
        delivery.ack().await.unwrap();
    }
    assert_eq!(failures(&stream).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_client_gives_its_messages_back_and_takes_no_more() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = jobs(&cluster, &["a", "b", "c"]).await;
    let client = cluster.client(LONG).await;
    let mut worker = client.stream("jobs").consumer("c").tries(1).start().await.unwrap();
    next(&mut worker).await.ack().await.unwrap();
    client.close().await;
    let ended = worker.next().await.unwrap().err().unwrap();
    assert_eq!(ended.code, Code::PreconditionFailed, "{ended}");
    let consumer = &stream.info().await.unwrap().consumers[0];
    assert_eq!((consumer.workers, consumer.waiting, consumer.failures), (0, 2, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_that_kills_a_concurrent_program_takes_no_others_along() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = jobs(&cluster, &["sound", "fatal", "sound", "sound"]).await;
    // The first program has all four messages, and the shard knows it.
    run_and_crash(&cluster, async |stream| {
        let mut worker = stream.consumer("c").tries(2).ttl(TTL).start().await.unwrap();
        let mut all = Vec::new();
        for _ in 0..4 {
            all.push(next(&mut worker).await);
        }
        all[0].report_started().await;
        (worker, all)
    })
    .await;
    // The second one gets one at a time, and crashes before it can report the fatal one.
    run_and_crash(&cluster, async |stream| {
        let mut worker = stream.consumer("c").tries(2).ttl(TTL).start().await.unwrap();
        loop {
            let delivery = next(&mut worker).await;
            assert_eq!(delivery.failures(), 1);
            if delivery.message().body == "fatal" {
                return (worker, delivery);
            }
            assert!(timeout(Duration::from_millis(100), worker.next()).await.is_err());
            delivery.ack().await.unwrap();
        }
    })
    .await;
    let mut worker = stream.consumer("c").start().await.unwrap();
    for _ in 0..2 {
        let delivery = next(&mut worker).await;
        assert_eq!((&*delivery.message().body, delivery.failures()), (&b"sound"[..], 1));
        delivery.ack().await.unwrap();
    }
    let dead = cluster.client(LONG).await.stream("jobs.dead");
    let letter = dead.read().follow().start().next().await.unwrap().unwrap();
    assert_eq!((&*letter.body, dead.status().await.unwrap().messages), (&b"fatal"[..], 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runner_isolates_the_jobs_of_one_crash_only_for_their_last_try() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = jobs(&cluster, &[]).await;
    for (tries, together) in [(3, 3), (2, 1)] {
        publish(&stream, &["a", "b", "c"]).await;
        run_and_crash(&cluster, async |stream| {
            let mut worker = stream.consumer("workers").ttl(TTL).start().await.unwrap();
            let all = [next(&mut worker).await, next(&mut worker).await, next(&mut worker).await];
            all[2].report_started().await;
            (worker, all)
        })
        .await;
        let (begun, mut beginnings) = tokio::sync::mpsc::channel(3);
        let handler = move |_| {
            let (end, ended) = tokio::sync::oneshot::channel();
            begun.try_send(end).unwrap();
            async move { Ok(ended.await?) }
        };
        let builder = stream.work(handler).concurrency(3).tries(tries).ttl(10 * LONG);
        let runner = builder.start().await.unwrap();
        for _ in 0..3 / together {
            let mut ends = Vec::new();
            for _ in 0..together {
                ends.push(timeout(LONG, beginnings.recv()).await.unwrap().unwrap());
            }
            assert!(timeout(Duration::from_millis(100), beginnings.recv()).await.is_err());
            ends.into_iter().for_each(|end| end.send(()).unwrap());
        }
        runner.stop(LONG).await;
        assert_eq!(stream.status().await.unwrap().messages, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn program_that_collects_a_batch_gets_suspects_together() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = jobs(&cluster, &["a", "b", "c"]).await;
    run_and_crash(&cluster, async |stream| stream.consumer("c").ttl(TTL).start().await.unwrap())
        .await;
    let mut worker = stream.consumer("c").ttl(TTL).start().await.unwrap();
    let batch = [next(&mut worker).await, next(&mut worker).await, next(&mut worker).await];
    for delivery in batch {
        assert_eq!(delivery.failures(), 0, "the crashed program has received none");
        delivery.ack().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_worker_takes_the_messages_that_wait_at_a_busy_one() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (plain, partitioned) = (client.stream("plain"), client.stream("partitioned"));
    plain.create(work()).await.unwrap();
    partitioned.create_with_partitions(work(), 4).await.unwrap();
    for (stream, prefetch) in [(plain, 16), (partitioned, 1)] {
        let mut busy = stream.consumer("c").prefetch(prefetch).start().await.unwrap();
        publish(&stream, &["long"]).await;
        let long = next(&mut busy).await;
        publish(&stream, &["short"; 12]).await;
        let mut idle = stream.consumer("c").prefetch(prefetch).start().await.unwrap();
        for _ in 0..12 {
            next(&mut idle).await.ack().await.unwrap();
        }
        idle.close().await.unwrap();
        long.ack().await.unwrap();
        // The busy worker skips what it has lost, and works on.
        publish(&stream, &["last"]).await;
        assert_eq!(next(&mut busy).await.message().body, "last");
        busy.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_ack_is_repeated_or_the_message_comes_again() {
    let mut cluster = Cluster::start(1, &[]).await;
    jobs(&cluster, &["repeated", "given up"]).await;
    let impatient = cluster.client(Duration::from_secs(5)).await.stream("jobs");
    let mut worker = impatient.consumer("c").ttl(LONG).start().await.unwrap();
    let (repeated, given_up) = (next(&mut worker).await, next(&mut worker).await);
    cluster.kill_node(1);
    let (first, second) = tokio::join!(repeated.try_ack(), given_up.ack());
    assert!(first.is_err() && second.is_err(), "{first:?}, {second:?}");
    cluster.start_node(1);
    let again = next(&mut worker).await;
    assert_eq!((&*again.message().body, again.failures()), (&b"given up"[..], 1));
    repeated.try_ack().await.unwrap();
}
