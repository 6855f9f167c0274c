//! Publish-subscribe and streams beside nats-server with JetStream, three servers each.
//!
//! Both get the same NATS client, except for consumers: Atoll's use its library. Both streams have
//! three copies and sync to disk (`sync_interval: always`), and acks of consumers are confirmed.

mod nats;
mod subjects;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_client::StreamOptions;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::nats::Nats;
use crate::arguments::PlanArgs;
use crate::atoll::Atoll;
use crate::process;
use crate::rows::{Did, Rows};
use crate::target::{self, Target};

/// 128 bytes.
const PAYLOAD: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef\
                       0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
/// The stream's name and its subject.
const STREAM: &str = "events";
/// Unacknowledged messages of a consumer.
const PREFETCH: u64 = 1000;
/// 500 a second, where latency is measured.
const PACE: Duration = Duration::from_millis(2);
const CONSUME: &str = "stream consume with ack";
const END_TO_END: &str = "stream publish to consumer at 500/s";

pub(crate) async fn measure(binary: Option<&Path>, peer: &Path, plan: &PlanArgs) -> Result<()> {
    let folder = tempfile::tempdir_in(&plan.folder)?;
    measure_atoll(binary, folder.path(), plan).await?;
    measure_nats(peer, folder.path(), plan).await
}

/// The rows that need only the NATS client. Returns how many messages the stream has at least.
async fn publish(ports: &[u16], rows: Rows<'_>) -> Result<u64> {
    subjects::measure(ports, rows).await?;
    let mut backlog = 0;
    for clients in [1, 64, 1000] {
        let load = format!("stream publish, {clients} clients");
        backlog += subjects::requests(ports, STREAM, clients, &load, rows).await?;
    }
    Ok(backlog)
}

async fn measure_atoll(binary: Option<&Path>, folder: &Path, plan: &PlanArgs) -> Result<()> {
    let (mut atoll, ports) = (Atoll::new(binary)?, process::free_ports(3)?);
    atoll.nats_ports.clone_from(&ports);
    atoll.start(folder).await?;
    let stream = atoll.library().await?.stream(STREAM);
    stream.create_with_subjects(StreamOptions::default(), &[STREAM]).await?;
    let mut rows = Rows::new("atoll", atoll.servers(), plan);
    let mut backlog = 0..publish(&ports, rows).await?;

    let (mut worker, mut nats) =
        (stream.consumer("new").start().await?, Nats::connect(ports[0]).await?);
    let end_to_end = async move || {
        nats.publish(STREAM, "", PAYLOAD);
        nats.flush().await?;
        tokio::spawn(worker.next().await.context("the worker ended")??.ack());
        Ok(Did::One)
    };
    rows.pace = Some(PACE);
    rows.measure(END_TO_END, [end_to_end]).await?;

    let mut worker = stream.consumer("all").from(1).prefetch(PREFETCH).start().await?;
    let mut acks = JoinSet::<Result<(), atoll_client::Failure>>::new();
    let consume = async move || loop {
        tokio::select! {
            Some(done) = acks.join_next() => return Ok(done?.map(|()| count_ack(&mut backlog))?),
            next = worker.next() => drop(acks.spawn(next.context("the worker ended")??.ack())),
        }
    };
    (rows.pace, rows.warmup) = (None, Duration::ZERO);
    rows.measure(CONSUME, [consume]).await?;
    atoll.stop().await
}

fn count_ack(backlog: &mut std::ops::Range<u64>) -> Did {
    backlog.next().map_or(Did::Finish, |_| Did::Many(1))
}

async fn measure_nats(peer: &Path, folder: &Path, plan: &PlanArgs) -> Result<()> {
    let all = process::free_ports(6)?;
    let (ports, routes) = all.split_at(3);
    let mut commands = Vec::new();
    for (port, route) in ports.iter().zip(routes) {
        let urls: Vec<_> = routes.iter().map(|port| format!("nats://127.0.0.1:{port}")).collect();
        let config = json!({
            "server_name": format!("n{port}"),
            "listen": format!("127.0.0.1:{port}"),
            "jetstream": { "store_dir": folder.join(port.to_string()), "sync_interval": "always" },
            "cluster": { "name": "bench", "listen": format!("127.0.0.1:{route}"), "routes": urls },
        });
        let (file, mut command) = (folder.join(format!("{port}.conf")), Command::new(peer));
        std::fs::write(&file, format!("{config:#}"))?;
        command.arg("-c").arg(file);
        commands.push(command);
    }
    let create = async || {
        let config = json!({ "name": STREAM, "num_replicas": 3, "storage": "file" }).to_string();
        let (mut nats, subject) =
            (Nats::connect(ports[0]).await?, format!("$JS.API.STREAM.CREATE.{STREAM}"));
        timeout(Duration::from_secs(2), nats.request(&subject, &config)).await?
    };
    let servers = target::start_all(commands, folder, create)
        .await
        .context("nats-server must be 2.10 or later")?;
    let mut rows = Rows::new("nats-server", &servers, plan);
    let mut backlog = 0..publish(ports, rows).await?;

    let (mut worker, mut nats) =
        (push_consumer(ports[0], "new").await?, Nats::connect(ports[0]).await?);
    let end_to_end = async move || {
        nats.publish(STREAM, "", PAYLOAD);
        nats.flush().await?;
        let (reply, _) = worker.next().await?;
        worker.publish(&reply.context("a delivery has a reply subject")?, "", "+ACK");
        worker.flush().await.map(|()| Did::One)
    };
    rows.pace = Some(PACE);
    rows.measure(END_TO_END, [end_to_end]).await?;

    let mut worker = push_consumer(ports[0], "all").await?;
    let consume = async move || {
        while let (Some(reply), _) = worker.next().await? {
            worker.publish(&reply, &worker.inbox.clone(), "+ACK");
        }
        Ok(count_ack(&mut backlog))
    };
    (rows.pace, rows.warmup) = (None, Duration::ZERO);
    rows.measure(CONSUME, [consume]).await?;
    process::stop_all(servers).await
}

/// A durable consumer of JetStream, named after where it begins: `all` or `new`.
async fn push_consumer(port: u16, name: &str) -> Result<Nats> {
    let worker = Nats::subscribed(port, name).await?;
    let config = json!({
        "durable_name": name,
        "deliver_subject": name,
        "deliver_policy": name,
        "ack_policy": "explicit",
        "max_ack_pending": PREFETCH,
    });
    let request = json!({ "stream_name": STREAM, "config": config }).to_string();
    let (mut nats, subject) =
        (Nats::connect(port).await?, format!("$JS.API.CONSUMER.CREATE.{STREAM}.{name}"));
    timeout(Duration::from_secs(15), nats.request(&subject, &request)).await??;
    Ok(worker)
}
