//! Loads of publish-subscribe.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::nats::Nats;
use crate::all::sample::{self, Sample, Stopwatch};
use crate::process::Server;

/// 128 bytes.
const PAYLOAD: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef\
                       0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
/// Messages in one write.
const BATCH: usize = 200;
/// Messages that the publisher may be ahead of a subscriber, so that no server drops any.
const WINDOW: usize = 5_000;
/// nats-server does not confirm that other servers know a subscription.
const INTEREST_DELAY: Duration = Duration::from_millis(100);

/// Each client has a connection of its own and one request at a time.
pub(super) async fn requests(
    ports: &[u16],
    subject: &'static str,
    clients: usize,
    length: Duration,
    servers: &[Server],
) -> Result<Sample> {
    let mut all = Vec::new();
    for port in ports.iter().cycle().take(clients) {
        let mut nats = Nats::connect(*port).await?;
        nats.flush().await?;
        all.push(async move || nats.request(subject, PAYLOAD).await);
    }
    tokio::time::sleep(INTEREST_DELAY).await;
    sample::repeat(all, length, servers).await
}

/// Replies to requests until the result is dropped.
pub(super) async fn respond(port: u16, subject: &str) -> Result<JoinSet<Result<()>>> {
    let mut nats = Nats::subscribed(port, subject).await?;
    let mut task = JoinSet::new();
    task.spawn_local(async move {
        loop {
            let (reply, _) = nats.next().await?;
            nats.publish(&reply.context("a request has no reply subject")?, "", PAYLOAD);
        }
    });
    Ok(task)
}

/// Counts the deliveries from one publisher, until the last one has arrived.
pub(super) async fn deliveries(
    ports: &[u16],
    subscribers: usize,
    length: Duration,
    servers: &[Server],
) -> Result<Sample> {
    let (nodes, size) = (ports.len(), PAYLOAD.len());
    let subject = format!("fan.{nodes}.{subscribers}");
    let delivered_bytes = format!("MSG {subject} 1 {size}\r\n{PAYLOAD}\r\n").len();
    let (mut readers, mut received) = (JoinSet::new(), Vec::new());
    for port in ports.iter().cycle().take(subscribers) {
        let (sender, bytes) = watch::channel(0);
        readers.spawn_local(count_bytes(Nats::subscribed(*port, &subject).await?, sender));
        received.push(bytes);
    }
    let mut wait_for = async |messages: usize| {
        for bytes in &mut received {
            let arrived = bytes.wait_for(|bytes| *bytes >= messages * delivered_bytes).await;
            arrived.context("a subscriber was cut off")?;
        }
        anyhow::Ok(())
    };
    let mut publisher = Nats::connect(ports[0]).await?;
    publisher.flush().await?;
    tokio::time::sleep(INTEREST_DELAY).await;
    let batch = format!("PUB {subject} {size}\r\n{PAYLOAD}\r\n").repeat(BATCH);
    let mut sent = 0;
    let stopwatch = Stopwatch::start(servers)?;
    while stopwatch.elapsed() < length {
        publisher.stream.write_all(batch.as_bytes()).await?;
        sent += BATCH;
        wait_for(sent.saturating_sub(WINDOW)).await?;
    }
    wait_for(sent).await?;
    stopwatch.stop((sent * subscribers) as u64)
}

/// All messages have the same length, so they need not be parsed.
async fn count_bytes(mut nats: Nats, total: watch::Sender<usize>) -> Result<()> {
    let mut buffer = vec![0; 256 << 10];
    loop {
        let read = nats.stream.read(&mut buffer).await?;
        ensure!(read > 0, "the server closed the connection");
        total.send_modify(|total| *total += read);
    }
}
