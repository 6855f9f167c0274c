//! Real processes under load with repeated, overlapping faults.
//!
//! Unlike the simulator, this runs the real binary. Nodes are killed, paused and lose power; their
//! disks hang and their clocks go wrong; a proxy cuts, delays and drops their links. A seed determines
//! the schedule, though not the timing.
//! Shards split and merge, and in two of four rounds a node is drained, with or without its folder.
//! The fourth round has a flood of large values instead of faults. After each round the cluster must
//! recover within a generous bound. At the end the simulator's checkers verify the clients' history
//! and some of the backups that were taken meanwhile, and all replicas must be equal.
//!
//! `cargo x torture` runs it longer and prints the schedule. With `ATOLL_TORTURE_LIES=1` the last
//! syncs of the log are not durable, and the test must fail.

pub(crate) mod links;
mod schedule;
mod sizes;
mod unsynced;
mod workloads;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use atoll_base::Rng;
use atoll_client::{Client, NodeId};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::harness::{Cluster, HostFaults, Load, Signal, eventually, http_get, not_checked, sized};
use links::Links;
use schedule::{Fault, Step};
use sizes::Sizes;
use unsynced::{Lost, Preload, Writes};
use workloads::Workloads;

const LONG: Duration = Duration::from_secs(180);
const CLIENTS: u32 = 24;
const ROUND: Duration = Duration::from_secs(12);
/// Writes that a healed cluster must acknowledge.
const HEALED: u64 = 200;
/// Small limits, for frequent log compactions, engine flushes and snapshots.
const SETTINGS: &[&str] = &[
    "--history-revisions=100000000",
    "--persist-interval=200ms",
    "--persist-bytes=1MiB",
    "--log-keep-entries=200",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_processes_are_tortured() {
    torture(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a further size: `cargo x torture` runs it"]
async fn five_processes_are_tortured() {
    torture(5).await;
}

/// A number from the environment.
fn given(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|e| panic!("{name}={text}: {e}")))
}

async fn torture(nodes: usize) {
    let seed = given("ATOLL_TORTURE_SEED").unwrap_or(1);
    let seconds = given("ATOLL_TORTURE_SECONDS").unwrap_or_else(|| sized(20, 60));
    println!("again: cargo x torture --seed {seed} --seconds {seconds} --nodes {nodes}");
    let begin = Instant::now();
    let mut rng = Rng::new(seed ^ (nodes as u64) << 32);
    let mut torture = Torture::begin(nodes, &mut rng).await;
    let length = Duration::from_secs(seconds);
    let kinds =
        [Round::Faults, Round::Drain(Folder::Wiped), Round::Drain(Folder::Kept), Round::Calm];
    for (round, kind) in (1..).zip(kinds.into_iter().cycle()) {
        let left = length.saturating_sub(begin.elapsed()).clamp(Duration::from_secs(4), ROUND);
        match kind {
            Round::Faults => torture.round(&mut rng.fork(), left).await,
            Round::Drain(folder) => torture.round_with_drain(folder, &mut rng.fork(), left).await,
            Round::Calm => {
                torture.sizes.flood(left).await;
                torture.recovers().await;
            }
        }
        // On a slow machine too, each kind of round runs.
        if round >= kinds.len() && begin.elapsed() >= length {
            break;
        }
    }
    torture.finish().await;
    println!("{nodes} processes kept every promise, {:.0} s", begin.elapsed().as_secs_f64());
}

/// Puts a node that is not started yet behind a proxy, and records its unsynced writes.
async fn intercept(
    node: usize,
    cluster: &mut Cluster,
    links: &mut Links,
    preload: Option<&Preload>,
    host: &HostFaults,
) {
    links.add(node, cluster.peer_address(node)).await.expect("a free port");
    cluster.tell_peer_port(node, links.port(node));
    let writes = given("ATOLL_TORTURE_LIES").map_or(Writes::Buffered, |_| Writes::Lying);
    let variables = preload.map(|it| it.variables(&cluster.data(node), writes));
    cluster.set_variables(node, host.variables(node, variables.unwrap_or_default()));
}

#[derive(Clone, Copy)]
enum Round {
    Faults,
    /// Faults while a node is drained.
    Drain(Folder),
    /// No faults, and a flood of large values.
    Calm,
}

/// What happens to the folder of a node before it is drained.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Folder {
    Kept,
    Wiped,
}

struct Torture {
    cluster: Cluster,
    /// The nodes that run between faults.
    members: Vec<usize>,
    links: Links,
    preload: Option<Preload>,
    host: HostFaults,
    client: Client,
    load: Load,
    workloads: Workloads,
    sizes: Sizes,
    /// Background requests whose results are ignored.
    asides: JoinSet<()>,
    tally: BTreeMap<&'static str, u64>,
    lost: Lost,
}

impl Torture {
    /// Starts `nodes` nodes behind proxies, under load.
    async fn begin(nodes: usize, rng: &mut Rng) -> Self {
        let mut cluster = Cluster::prepare_on_disk(nodes, SETTINGS);
        let mut links = Links::open(&[]).await.expect("no ports are needed");
        let preload = Preload::compile(cluster.folder());
        let preload = preload.map_err(|why| not_checked(&format!("power failures: {why}"))).ok();
        let host = HostFaults::compile(cluster.folder());
        let members: Vec<usize> = cluster.all().collect();
        for &node in &members {
            intercept(node, &mut cluster, &mut links, preload.as_ref(), &host).await;
        }
        for &node in &members {
            cluster.start_node(node);
            links.started(node, cluster.node(node).id());
        }
        cluster.ready().await;
        let client = cluster.client(Duration::from_secs(20)).await;
        let workloads = Workloads::start(&cluster, rng).await;
        let sizes = Sizes::start(&cluster, &mut rng.fork()).await;
        let load = Load::start(&cluster, CLIENTS).await;
        let (asides, tally, lost) = (JoinSet::new(), BTreeMap::new(), Lost::default());
        Self {
            cluster,
            members,
            links,
            preload,
            host,
            client,
            load,
            workloads,
            sizes,
            asides,
            tally,
            lost,
        }
    }

    /// A round during which the replicas of a node move to a new one.
    async fn round_with_drain(&mut self, folder: Folder, rng: &mut Rng, length: Duration) {
        let old = *rng.pick(&self.members).expect("members");
        let new = self.cluster.prepare_node();
        println!("node {new} replaces node {old}, folder {folder:?}");
        intercept(new, &mut self.cluster, &mut self.links, self.preload.as_ref(), &self.host).await;
        self.carry_out(&Step { at: Duration::ZERO, fault: Fault::Start(new) }, rng).await;
        self.cluster.node_ready(new).await;
        self.members.push(new);
        if folder == Folder::Wiped {
            self.wipe(old).await;
        }
        let (client, id) = (self.client.clone(), NodeId(old as u64));
        client.drain(id).start().await.expect("the drain starts");
        *self.tally.entry("drain").or_default() += 1;
        self.round(rng, length).await;
        client.drain(id).wait(LONG).run().await.expect("the drain ends");
        if folder == Folder::Kept {
            self.members.retain(|node| *node != old);
            self.end(old);
            std::fs::remove_dir_all(self.cluster.data(old)).expect("its folder");
        }
        client.change_members(id).wait(LONG).remove().await.expect("the node is removed");
    }

    async fn wait_until_caught_up(&self) {
        for member in &self.members {
            eventually("all nodes have caught up", LONG, async || {
                match http_get(&self.cluster.http_address(*member), "/caught-up")? {
                    (200, _) => Ok(()),
                    (_, missing) => Err(missing),
                }
            })
            .await;
        }
    }

    /// Kills a node and deletes its folder, once it is not the only one with any data.
    async fn wipe(&mut self, node: usize) {
        self.wait_until_caught_up().await;
        self.members.retain(|member| *member != node);
        self.end(node);
        std::fs::remove_dir_all(self.cluster.data(node)).expect("its folder");
        *self.tally.entry("wiped folder").or_default() += 1;
    }

    /// Injects faults for `length`, then checks that the cluster recovers.
    async fn round(&mut self, rng: &mut Rng, length: Duration) {
        let begin = Instant::now();
        for step in schedule::round(rng, &self.members, length) {
            eventually("the step is due", length * 2, async || {
                let now = begin.elapsed();
                if now >= step.at { Ok(()) } else { Err(format!("{now:?}")) }
            })
            .await;
            println!("{step}");
            self.carry_out(&step, rng).await;
        }
        self.recovers().await;
    }

    async fn recovers(&mut self) {
        let before = Instant::now();
        self.cluster.ready().await;
        self.load.advances(HEALED).await;
        tokio::join!(self.workloads.advance(), self.sizes.advance());
        println!("healed in {:.1} s", before.elapsed().as_secs_f64());
        self.cluster.check_sound();
    }

    async fn carry_out(&mut self, step: &Step, rng: &mut Rng) {
        if let Some(name) = step.fault.name() {
            *self.tally.entry(name).or_default() += 1;
        }
        match &step.fault {
            Fault::Kill(node) => {
                self.end(*node);
                if self.preload.is_some() {
                    unsynced::forget(&self.cluster.data(*node)).expect("its journal is there");
                }
            }
            Fault::PowerFails(nodes) => self.power_fails(nodes, rng),
            Fault::Start(node) => {
                self.cluster.start_node(*node);
                self.links.started(*node, self.cluster.node(*node).id());
                if self.preload.is_some() {
                    // The next step may kill it at once.
                    let journal = unsynced::journal(&self.cluster.data(*node));
                    let exists = async || journal.metadata().map_err(|error| error.to_string());
                    eventually("its journal is created", LONG, exists).await;
                }
            }
            Fault::Pause(node) => self.cluster.send(*node, Signal::Stop),
            Fault::Resume(node) => self.cluster.send(*node, Signal::Continue),
            Fault::HangDisk(node) => self.host.delay_syncs(*node, Duration::MAX),
            Fault::RepairDisk(node) => self.host.delay_syncs(*node, Duration::ZERO),
            Fault::SetClock(node, seconds) => self.host.set_clock_error(*node, *seconds),
            Fault::Cut(pairs) => self.links.cut(pairs),
            Fault::Mend(pairs) => self.links.mend(pairs),
            Fault::Delay(pairs, by) => self.links.delay(pairs, *by),
            Fault::Hasten(pairs) => self.links.delay(pairs, Duration::ZERO),
            Fault::Drop(pairs) => self.links.drop_connections(pairs),
            Fault::Lead(node) => {
                let (client, to) = (self.client.clone(), NodeId(*node as u64));
                let shard = *rng.pick(&self.load.shards()).expect("a load has shards");
                self.asides.spawn(async move { drop(client.transfer_leader(shard, to).await) });
            }
        }
    }

    /// Kills a node that must not have ended by itself.
    fn end(&mut self, node: usize) {
        self.cluster.node(node).check_sound();
        self.cluster.kill_node(node);
    }

    fn power_fails(&mut self, nodes: &[usize], rng: &mut Rng) {
        for node in nodes {
            self.cluster.node(*node).check_sound();
            self.cluster.send(*node, Signal::Kill);
        }
        for node in nodes {
            self.cluster.kill_node(*node);
            if self.preload.is_some() {
                let lost = unsynced::lose_unsynced(&self.cluster.data(*node), rng);
                let lost = lost.expect("its files can be written");
                self.lost.writes += lost.writes;
                self.lost.files += lost.files;
            }
        }
    }

    async fn finish(mut self) {
        self.wait_until_caught_up().await;
        let mut summary = String::new();
        for (name, count) in &self.tally {
            let _ = write!(summary, "{name} {count}, ");
        }
        let Lost { writes, files } = self.lost;
        println!("faults: {summary}{writes} unsynced writes lost in {files} files");
        tokio::join!(self.sizes.finish(), self.workloads.finish(), self.load.finish(&self.client));
        let check = self.cluster.client(LONG).await.check_cluster().no_repair().run().await;
        assert_eq!(check.expect("the replicas are compared").findings, []);
        self.cluster.check_sound();
    }
}
