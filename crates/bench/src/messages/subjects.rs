//! Loads of publish-subscribe.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::nats::Nats;
use super::{PACE, PAYLOAD};
use crate::rows::{Did, Row, Rows};

/// Messages in one write.
const BATCH: usize = 200;
/// Messages that publishers may be ahead of a subscriber, so that no server drops any.
const WINDOW: usize = 5_000;
/// nats-server does not confirm that other servers know a subscription.
const INTEREST_DELAY: Duration = Duration::from_millis(100);

/// Returns the rows of deliveries.
pub(super) async fn measure(ports: &[u16], mut rows: Rows<'_>) -> Result<Vec<Row>> {
    let mut all = Vec::new();
    for (nodes, publishers, subscribers) in [(1, 1, 1), (1, 4, 4), (1, 1, 100), (3, 1, 10)] {
        all.push(deliveries(&ports[..nodes], publishers, subscribers, rows).await?);
    }
    let mut responders = JoinSet::new();
    responders.spawn_local(respond(Nats::subscribed(ports[0], "echo").await?));
    for clients in [1, 64] {
        requests(&ports[..1], "echo", clients, &format!("requests, {clients} clients"), rows)
            .await?;
    }
    rows.pace = Some(PACE);
    requests(&ports[1..], "echo", 1, "requests between nodes at 500/s", rows).await?;
    Ok(all)
}

/// Each client has a connection of its own and one request at a time.
pub(super) async fn requests(
    ports: &[u16],
    subject: &'static str,
    clients: usize,
    load: &str,
    rows: Rows<'_>,
) -> Result<Row> {
    let mut all = Vec::new();
    for port in ports.iter().cycle().take(clients) {
        let mut nats = Nats::connect(*port).await?;
        nats.flush().await?;
        all.push(async move || nats.request(subject, PAYLOAD).await.map(|()| Did::One));
    }
    tokio::time::sleep(INTEREST_DELAY).await;
    rows.measure(load, all).await
}

async fn respond(mut nats: Nats) -> Result<()> {
    loop {
        let (reply, _) = nats.next().await?;
        nats.publish(&reply.context("a request has a reply subject")?, "", PAYLOAD);
    }
}

async fn deliveries(
    ports: &[u16],
    publishers: usize,
    subscribers: usize,
    rows: Rows<'_>,
) -> Result<Row> {
    let (nodes, size) = (ports.len(), PAYLOAD.len());
    let subject = format!("fan.{nodes}.{subscribers}");
    let delivered_bytes = format!("MSG {subject} 1 {size}\r\n{PAYLOAD}\r\n").len();
    let (mut readers, mut received) = (JoinSet::new(), Vec::new());
    for port in ports.iter().cycle().take(subscribers) {
        let (sender, bytes) = watch::channel(0);
        readers.spawn_local(count_bytes(Nats::subscribed(*port, &subject).await?, sender));
        received.push(bytes);
    }
    tokio::time::sleep(INTEREST_DELAY).await;
    let (sent, mut all) = (std::rc::Rc::new(std::cell::Cell::new(0)), Vec::new());
    for _ in 0..publishers {
        let (mut nats, mut received, sent) =
            (Nats::connect(ports[0]).await?, received.clone(), sent.clone());
        nats.flush().await?;
        let batch = format!("PUB {subject} {size}\r\n{PAYLOAD}\r\n").repeat(BATCH);
        all.push(async move || {
            nats.stream.write_all(batch.as_bytes()).await?;
            sent.set(sent.get() + BATCH);
            let due = sent.get().saturating_sub(WINDOW) * delivered_bytes;
            for bytes in &mut received {
                bytes.wait_for(|bytes| *bytes >= due).await.context("a subscriber was cut off")?;
            }
            Ok(Did::Many(if due > 0 { (BATCH * subscribers) as u64 } else { 0 }))
        });
    }
    rows.measure(&format!("deliveries {publishers}:{subscribers}, {nodes} of 3 nodes"), all).await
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
