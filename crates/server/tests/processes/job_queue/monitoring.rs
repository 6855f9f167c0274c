//! `doctor` and the metrics show the queues that need attention.

use super::{LONG, expect, queue};
use crate::doctor;
use crate::harness::{Cluster, eventually, http_get};

/// Waits until the metric `atoll_stream_NAME` of a stream has a wanted value.
async fn await_metric(cluster: &Cluster, name: &str, stream: &str, is_wanted: fn(u64) -> bool) {
    await_series(
        cluster,
        format!("atoll_stream_{name}{{keyspace=\"default\",stream=\"{stream}\"}} "),
        is_wanted,
    )
    .await;
}

async fn await_series(cluster: &Cluster, series: String, is_wanted: fn(u64) -> bool) {
    let client = cluster.client(LONG).await;
    eventually(&series, LONG, async || {
        // This has the leader look at its queues.
        atoll_client::health::check(&client).await.map_err(|it| it.message)?;
        let (_, text) = http_get(&cluster.http_address(1), "/metrics")?;
        let value = text.lines().find_map(|line| line.strip_prefix(&series)?.parse::<u64>().ok());
        if value.is_some_and(is_wanted) { Ok(()) } else { Err(format!("{value:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_and_schedules_that_do_not_publish_are_named() {
    let cluster = Cluster::start(1, &[]).await;
    for line in [
        "create failing --work",
        "publish failing job",
        "consume failing --as c --tries 1 -n 1 -- false",
        "create divided --work --partitions 2",
        "publish divided job",
        "consume divided --as c --tries 1 -n 1 -- false",
        "create full --work --max-messages 1",
        "schedule full tick --every 1s",
        "create hung --work",
        "schedule hung report --every 1s --overlap skip",
    ] {
        expect(&cluster, &format!("stream {line}"), 0, "").await;
    }
    let texts = [
        "dead letters in stream divided, stream failing of keyspace default",
        "warn  queues: a schedule can't publish in stream full",
        "stream hung (schedule report)",
    ];
    doctor::expect(&cluster, &[], &texts).await;
    await_metric(&cluster, "dead_letters", "failing", |it| it == 1).await;
    await_metric(&cluster, "schedule_skips", "hung", |it| it > 0).await;

    // Every user may run this check, so it has no names.
    let (_, findings) = atoll_client::health::check(&cluster.client(LONG).await).await.unwrap();
    let mut queues = findings.iter().filter(|it| it.check == "queues");
    assert!(queues.all(|it| it.message.contains("in a stream of")), "{findings:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_queue_that_could_work_counts_as_stalled() {
    let cluster = Cluster::start(1, &[]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    for (name, count) in [("unused", 1), ("abandoned", 2), ("paused", 2), ("delayed", 0)] {
        queue(&keyspace, name, count).await;
    }
    for line in [
        "consume abandoned --as c -n 1 --ack",
        "consume paused --as c -n 1 --ack",
        "pause paused c",
        "publish delayed later --delay 1d",
        "publish delayed now",
        "consume delayed --as c -n 1 --ack",
    ] {
        expect(&cluster, &format!("stream {line}"), 0, "").await;
    }
    let hung = queue(&keyspace, "hung", 1).await;
    let mut worker = hung.consumer("c").start().await.unwrap();
    let job = worker.next().await.unwrap().unwrap();
    for name in ["hung", "unused", "abandoned"] {
        await_metric(&cluster, "stalled_seconds", name, |it| it > 0).await;
    }
    job.ack().await.unwrap();
    for name in ["hung", "paused", "delayed"] {
        await_metric(&cluster, "stalled_seconds", name, |it| it == 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_that_hangs_beside_healthy_ones_is_shown_and_can_be_cancelled() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = queue(&cluster.client(LONG).await.keyspace("default"), "jobs", 3).await;
    let handler = async |job: atoll_client::RunningJob| match job.message().offset {
        2 => std::future::pending().await,
        _ => Ok(()),
    };
    let runner = stream.work(handler).on_error(|_, _| ()).start().await.unwrap();
    let metric = async |name: &str, is_wanted| {
        let labels = r#"keyspace="default",stream="jobs",consumer="workers""#;
        await_series(&cluster, format!("atoll_stream_{name}{{{labels}}} "), is_wanted).await;
    };
    metric("finished", |it| it == 1).await;
    metric("oldest_held_seconds", |it| it > 0).await;
    metric("oldest_due_seconds", |it| it > 0).await;
    expect(&cluster, "stream jobs jobs --state in_progress", 0, " since 2").await;
    expect(&cluster, "stream cancel jobs 2", 3, "too late").await;
    expect(&cluster, "stream cancel jobs 2 --force", 0, "job 2 is cancelled").await;
    expect(&cluster, "stream publish jobs later --delay 1d", 0, "").await;
    metric("finished", |it| it == 3).await;
    metric("oldest_held_seconds", |it| it == 0).await;
    metric("oldest_due_seconds", |it| it == 0).await;
    runner.stop(LONG).await;
}
