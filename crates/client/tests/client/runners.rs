//! Runners, against a fake cluster with paused time.

#![allow(clippy::unwrap_used, reason = "tests panic on unexpected errors")]

use std::time::Duration;

use atoll_client::{
    Keyspace, KeyspaceSpec, NeverRetry, NewMessage, Retention, RunningJob, ShardId, Stream,
    StreamOptions, Transaction,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::fake::{Fake, Fault};

async fn queue(keyspace: &Keyspace, name: &'static str, jobs: usize) -> Stream {
    let stream = keyspace.stream(name);
    let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    stream.create(options).await.unwrap();
    stream.publish_all(vec![NewMessage::default(); jobs]).await.unwrap();
    stream
}

#[tokio::test(start_paused = true)]
async fn stream_that_does_not_respond_leaves_the_handlers_to_the_others() {
    let fake = Fake::new(1);
    let client = fake.client().await;
    client.create_keyspace(&KeyspaceSpec::new("other")).await.unwrap();
    let high = queue(&client.keyspace("default"), "high", 3).await;
    let low = queue(&client.keyspace("other"), "low", 3).await;
    let (begun, mut beginnings) = mpsc::channel(6);
    let handler = move |job: RunningJob| {
        begun.try_send(job.stream().name().clone()).unwrap();
        async {
            // The worker counts as busy by then, so its next job needs a reservation.
            sleep(Duration::from_secs(2)).await;
            Ok(())
        }
    };
    let builder = client.work([high, low], handler).ttl(Duration::from_secs(600));
    let _runner = builder.start().await.unwrap();
    assert_eq!(beginnings.recv().await.unwrap(), "high");
    sleep(Duration::from_secs(1)).await;
    fake.filter(|it| (it.shard == ShardId(2)).then_some(Fault::DropResponse));
    let since = Instant::now();
    for _ in 0..3 {
        assert_eq!(beginnings.recv().await.unwrap(), "low");
    }
    assert!(since.elapsed() < Duration::from_secs(8), "{:?}", since.elapsed());
    fake.filter(|_| None);
    for _ in 0..2 {
        assert_eq!(beginnings.recv().await.unwrap(), "high");
    }
}

#[tokio::test(start_paused = true)]
async fn error_of_a_handler_counts_only_once_its_reads_fit_together_however_long_that_takes() {
    let fake = Fake::new(1);
    let keys = fake.client().await.keyspace("default");
    let began = Instant::now();
    let handler = move |txn: Transaction, _| {
        let fake = fake.clone();
        async move {
            let _ = (txn.get("default", "a").await, txn.get("default", "b").await);
            sleep(Duration::from_secs(20)).await;
            if began.elapsed() > Duration::from_secs(50) {
                return Err(NeverRetry::new("the third run").into());
            }
            fake.put(2, "a", "changed");
            Err(NeverRetry::new("an earlier run").into())
        }
    };
    let (report, mut reports) = mpsc::channel(1);
    let builder = queue(&keys, "jobs", 1).await.work_in_transaction(handler);
    let builder = builder.on_error(move |error, _| _ = report.try_send(error.to_string()));
    let _runner = builder.ttl(Duration::from_secs(600)).start().await.unwrap();
    assert_eq!(reports.recv().await.unwrap(), "the third run");
}
