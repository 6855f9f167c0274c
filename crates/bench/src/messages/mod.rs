//! Publish-subscribe and streams beside nats-server with JetStream, three servers each.
//!
//! Both get the same NATS client and calls; Atoll's workers are also measured with its library. Both
//! streams have three copies and sync to disk (`sync_interval: always`), and acks are confirmed.

mod nats;
mod subjects;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::nats::Nats;
use crate::arguments::PlanArgs;
use crate::atoll::Atoll;
use crate::comparison::Comparison;
use crate::process::{self, Server};
use crate::rows::{Did, Row, Rows};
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
/// Messages of one pull request. Two requests are open at a time.
const BATCH: u64 = 250;

pub(crate) async fn measure(
    binary: Option<&Path>,
    peer: &Path,
    plan: &PlanArgs,
) -> Result<Vec<Comparison>> {
    let folder = tempfile::tempdir_in(&plan.folder)?;
    let ours = measure_atoll(binary, folder.path(), plan).await?;
    let theirs = measure_nats(peer, folder.path(), plan).await?;
    // The library's worker is compared with the last row, a pull consumer.
    let pairs = ours.into_iter().zip(theirs.iter().chain(theirs.last()));
    let compare = |(ours, theirs): (Row, &Row)| Comparison {
        load: ours.load,
        peer: "NATS",
        ours: ours.figures,
        theirs: theirs.figures,
    };
    Ok(pairs.map(compare).collect())
}

/// The rows of the NATS client. Returns those of throughput, and how many messages the stream
/// has at least.
async fn measure_clients(ports: &[u16], mut rows: Rows<'_>) -> Result<(Vec<Row>, u64)> {
    let mut all = subjects::measure(ports, rows).await?;
    let mut backlog = 0;
    for clients in [1, 64, 1000] {
        let load = format!("stream publish x{clients}");
        let row = subjects::requests(ports, STREAM, clients, &load, rows).await?;
        backlog += row.count;
        all.push(row);
    }

    let mut worker = consumer(ports[0], "latest", "new", true).await?;
    let mut nats = Nats::connect(ports[0]).await?;
    let end_to_end = async move || {
        nats.publish(STREAM, "", PAYLOAD);
        nats.flush().await?;
        let (reply, _) = worker.next().await?;
        worker.publish(&reply.context("a delivery has a reply subject")?, "", "+ACK");
        worker.flush().await.map(|()| Did::One)
    };
    rows.pace = Some(PACE);
    rows.measure("stream publish to consumer at 500/s", [end_to_end]).await?;

    (rows.pace, rows.warmup) = (None, Duration::ZERO);
    for (name, is_push) in [("push", true), ("pull", false)] {
        let mut worker = consumer(ports[0], name, "all", is_push).await?;
        let next = format!("$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{name}");
        let (inbox, mut backlog, mut asked) = (worker.inbox.clone(), 0..backlog, 0);
        let consume = async move || loop {
            while !is_push && asked <= BATCH {
                worker.publish(&next, name, &BATCH.to_string());
                asked += BATCH;
            }
            let (Some(reply), _) = worker.next().await? else { return Ok(count_ack(&mut backlog)) };
            worker.publish(&reply, &inbox, "+ACK");
            asked -= u64::from(!is_push);
        };
        all.push(rows.measure(&format!("{name} consumer with acks"), [consume]).await?);
    }
    Ok((all, backlog))
}

async fn create_stream(port: u16) -> Result<()> {
    let config = json!({ "name": STREAM, "num_replicas": 3, "storage": "file" }).to_string();
    let (mut nats, subject) =
        (Nats::connect(port).await?, format!("$JS.API.STREAM.CREATE.{STREAM}"));
    timeout(Duration::from_secs(5), nats.request(&subject, &config)).await?
}

async fn measure_atoll(binary: Option<&Path>, folder: &Path, plan: &PlanArgs) -> Result<Vec<Row>> {
    let (mut atoll, ports) = (Atoll::new(binary)?, process::free_ports(3)?);
    atoll.nats_ports.clone_from(&ports);
    atoll.start(folder).await?;
    create_stream(ports[0]).await?;
    let mut rows = Rows::new("atoll", atoll.servers(), plan);
    let (mut all, backlog) = measure_clients(&ports, rows).await?;
    let mut backlog = 0..backlog;

    let stream = atoll.library().await?.stream(STREAM);
    let mut worker = stream.consumer("all").from(1).prefetch(PREFETCH).start().await?;
    let mut acks = JoinSet::<Result<(), atoll_client::Failure>>::new();
    let consume = async move || loop {
        tokio::select! {
            Some(done) = acks.join_next() => return Ok(done?.map(|()| count_ack(&mut backlog))?),
            next = worker.next() => drop(acks.spawn(next.context("the worker ended")??.ack())),
        }
    };
    rows.warmup = Duration::ZERO;
    all.push(rows.measure("worker of the library with acks", [consume]).await?);
    atoll.stop().await.map(|()| all)
}

fn count_ack(backlog: &mut std::ops::Range<u64>) -> Did {
    backlog.next().map_or(Did::Finish, |_| Did::Many(1))
}

async fn measure_nats(peer: &Path, folder: &Path, plan: &PlanArgs) -> Result<Vec<Row>> {
    // Now and then a new cluster finds no peers for a stream, however long it runs.
    let (servers, ports) = match start_nats(peer, folder).await {
        Ok(started) => started,
        Err(_) => start_nats(peer, folder).await.context("nats-server must be 2.10 or later")?,
    };
    let (all, _) = measure_clients(&ports, Rows::new("nats-server", &servers, plan)).await?;
    process::stop_all(servers).await.map(|()| all)
}

/// Starts a cluster with the stream, and returns its client ports.
async fn start_nats(peer: &Path, folder: &Path) -> Result<(Vec<Server>, Vec<u16>)> {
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
    let servers =
        target::start_all(commands, folder, async || create_stream(ports[0]).await).await?;
    Ok((servers, ports.to_vec()))
}

/// Creates a durable consumer, and returns a connection that is subscribed to its name.
async fn consumer(port: u16, name: &str, deliver_policy: &str, is_push: bool) -> Result<Nats> {
    let worker = Nats::subscribed(port, name).await?;
    let config = json!({
        "durable_name": name,
        "deliver_subject": if is_push { name } else { "" },
        "deliver_policy": deliver_policy,
        "ack_policy": "explicit",
        "max_ack_pending": PREFETCH,
    });
    let request = json!({ "stream_name": STREAM, "config": config }).to_string();
    let (mut nats, subject) =
        (Nats::connect(port).await?, format!("$JS.API.CONSUMER.CREATE.{STREAM}.{name}"));
    timeout(Duration::from_secs(15), nats.request(&subject, &request)).await??;
    Ok(worker)
}
