//! Publish-subscribe and streams beside nats-server with JetStream, three servers each.
//!
//! Both get the same NATS client and calls. Both streams have three copies and sync to disk
//! (`sync_interval: always`), and acks are confirmed.

mod nats;
mod subjects;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use tokio::time::timeout;

use self::nats::Nats;
use super::programs::{self, Programs};
use super::sample::{Sample, Stopwatch};
use super::table::Table;
use crate::arguments::PlanArgs;
use crate::atoll::Atoll;
use crate::process::{self, Server};
use crate::target::{self, Target};

/// The stream's name and its subject.
const STREAM: &str = "events";
/// Unacknowledged messages of a consumer.
const PREFETCH: u64 = 1000;
/// Messages of one pull request. Two requests are open at a time.
const BATCH: u64 = 250;

const ROWS: [(&str, Load); 8] = [
    ("deliver to 1 subscriber", Load::Deliver { subscribers: 1, nodes: 1 }),
    ("deliver to 100 subscribers", Load::Deliver { subscribers: 100, nodes: 1 }),
    ("deliver to 10 subscribers on 3 nodes", Load::Deliver { subscribers: 10, nodes: 3 }),
    ("request and reply, 64 clients", Load::Request { clients: 64 }),
    ("publish to a stream, 1 client", Load::Publish { clients: 1 }),
    ("publish to a stream, 64 clients", Load::Publish { clients: 64 }),
    ("push consumer with acks", Load::Consume(Consumer::Push)),
    ("pull consumer with acks", Load::Consume(Consumer::Pull)),
];

#[derive(Clone, Copy)]
enum Load {
    Deliver {
        subscribers: usize,
        nodes: usize,
    },
    Request {
        clients: usize,
    },
    Publish {
        clients: usize,
    },
    /// Reads what the rows before it have published.
    Consume(Consumer),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Consumer {
    Push,
    Pull,
}

/// Three servers that speak the protocol of NATS.
struct Cluster<'a> {
    servers: &'a [Server],
    ports: &'a [u16],
    /// The stream has at least so many messages.
    published: u64,
    consumers: u64,
}

pub(super) async fn measure(programs: &Programs, plan: &PlanArgs) -> Result<Table> {
    let version = programs::version(&programs.nats)?;
    let folder = tempfile::tempdir_in(&plan.folder)?;
    let mut atoll = Atoll::new(programs.binary.as_deref())?;
    atoll.nats_ports = process::free_ports(3)?;
    atoll.start(folder.path()).await?;
    create_stream(atoll.nats_ports[0]).await?;
    // Now and then a new cluster finds no peers for a stream, however long it runs.
    let (servers, ports) = match start_nats(&programs.nats, folder.path()).await {
        Ok(started) => started,
        Err(_) => start_nats(&programs.nats, folder.path()).await?,
    };
    let mut clusters = [(atoll.servers(), &atoll.nats_ports), (&servers, &ports)]
        .map(|(servers, ports)| Cluster { servers, ports, published: 0, consumers: 0 });
    let caption =
        format!("Messages per second in runs of {} s, beside nats-server {version}", plan.seconds);
    let mut table = Table::new(&["Atoll", "nats-server"], caption, plan).with_ratio_of("Atoll");
    for (name, load) in ROWS {
        let run = async |column: usize, length| clusters[column].run(load, length).await.map(Some);
        table.measure(name, run).await;
    }
    Ok(table)
}

impl Cluster<'_> {
    async fn run(&mut self, load: Load, length: Duration) -> Result<Sample> {
        let Self { servers, ports, .. } = *self;
        match load {
            Load::Deliver { subscribers, nodes } => {
                subjects::deliveries(&ports[..nodes], subscribers, length, servers).await
            }
            Load::Request { clients } => {
                let _responder = subjects::respond(ports[0], "echo").await?;
                subjects::requests(&ports[..1], "echo", clients, length, servers).await
            }
            Load::Publish { clients } => {
                let sample = subjects::requests(ports, STREAM, clients, length, servers).await?;
                // The run has taken at least `length`.
                self.published += (sample.per_second * length.as_secs_f64()) as u64;
                Ok(sample)
            }
            Load::Consume(kind) => self.consume(kind, length).await,
        }
    }

    /// Counts the confirmed acks of a new consumer. Ends early at the end of the stream.
    async fn consume(&mut self, kind: Consumer, length: Duration) -> Result<Sample> {
        self.consumers += 1;
        let name = format!("consumer{}", self.consumers);
        let mut worker = consumer(self.ports[0], &name, kind).await?;
        let next = format!("$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{name}");
        let inbox = worker.inbox.clone();
        let (mut asked, mut received, mut confirmed) = (0, 0, 0);
        let stopwatch = Stopwatch::start(self.servers)?;
        while confirmed < self.published && stopwatch.elapsed() < length {
            while kind == Consumer::Pull && asked <= received + BATCH {
                worker.publish(&next, &name, &BATCH.to_string());
                asked += BATCH;
            }
            if let (Some(reply), _) = worker.next().await? {
                worker.publish(&reply, &inbox, "+ACK");
                received += 1;
            } else {
                confirmed += 1;
            }
        }
        stopwatch.stop(confirmed)
    }
}

async fn create_stream(port: u16) -> Result<()> {
    let config = json!({ "name": STREAM, "num_replicas": 3, "storage": "file" }).to_string();
    let (mut nats, subject) =
        (Nats::connect(port).await?, format!("$JS.API.STREAM.CREATE.{STREAM}"));
    timeout(Duration::from_secs(5), nats.request(&subject, &config)).await?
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
async fn consumer(port: u16, name: &str, kind: Consumer) -> Result<Nats> {
    let worker = Nats::subscribed(port, name).await?;
    let config = json!({
        "durable_name": name,
        "deliver_subject": if kind == Consumer::Push { name } else { "" },
        "deliver_policy": "all",
        "ack_policy": "explicit",
        "max_ack_pending": PREFETCH,
    });
    let request = json!({ "stream_name": STREAM, "config": config }).to_string();
    let (mut nats, subject) =
        (Nats::connect(port).await?, format!("$JS.API.CONSUMER.CREATE.{STREAM}.{name}"));
    timeout(Duration::from_secs(15), nats.request(&subject, &request)).await??;
    Ok(worker)
}
