//! A world of many nodes, driven step by step by [`crate::scale`].
//!
//! Nothing here runs for all nodes or shards on each event: replicas are inspected only between
//! phases, and clients share the catalog that the observer follows.

mod distant_replica;
#[cfg(feature = "injected-bugs")]
mod for_scene;
mod returning_node;
#[cfg(test)]
mod round_trips;

use std::rc::Rc;
use std::time::Duration;

use atoll_api::{Op, TxnOp};
use atoll_base::{Failure, NodeId, Rng, ShardId};
use atoll_cluster::Catalog;
use atoll_cluster::plan::{self, KeyspaceSpec, balance};
use atoll_node::{Limits, Maintenance, RaftSettings};
use atoll_storage::LogOptions;

use super::agents::Agents;
use super::{CheckLevel, World, index};
use crate::check::{Violation, placement, require};
use crate::client::agent::Agent;
use crate::client::load::Load;
use crate::client::{ClientContext, bootstrap, jobs};
use crate::fabric::Fabric;
use crate::faults::Schedule;
use crate::mix::{Focus, Mix};
use crate::network::{Network, NetworkProfile};
use crate::scale::{Measurement, ScaleOptions};
use crate::shape::Shape;
use crate::shell::Shell;
use crate::trace::Trace;

/// The nodes that hold the catalog at first.
const FOUNDERS: usize = 3;
const SHARDS_OF_KEYSPACE: usize = 250;
/// The virtual time allowed for elections and calls, and for a phase of the balancer.
const SHORT_BOUND: Duration = Duration::from_secs(30);
const BALANCE_BOUND: Duration = Duration::from_secs(3600);
/// The balancer has finished when the catalog does not change for this long.
const QUIET: Duration = Duration::from_secs(3);

pub(crate) struct LargeCluster {
    pub(crate) world: World,
    options: ScaleOptions,
    /// Nodes up to this id have been started.
    started: usize,
}

impl LargeCluster {
    /// Starts `nodes` nodes, creates the shards, and waits for their leaders and the balancer.
    pub(crate) fn start(options: &ScaleOptions, nodes: usize) -> Result<Self, Violation> {
        Self::start_with(options, nodes, |_| {})
    }

    fn start_with(
        options: &ScaleOptions,
        nodes: usize,
        configure: impl FnOnce(&mut Shell),
    ) -> Result<Self, Violation> {
        let is_possible = options.nodes >= FOUNDERS && options.shards > 0 && options.zones >= 3;
        require(is_possible, "options", || "a run needs 3 nodes, 3 zones and a shard".to_owned())?;
        let mut this = Self::found(options, configure)?;
        this.change(|catalog| {
            balance::update_settings(catalog, |it| {
                (it.join_delay, it.replace_after) = (Duration::ZERO, Duration::from_secs(2));
            })
        })?;
        this.join(nodes)?;
        for first in (0..options.shards).step_by(SHARDS_OF_KEYSPACE) {
            let shards = Some(SHARDS_OF_KEYSPACE.min(options.shards - first) as u32);
            this.create(&KeyspaceSpec { shards, ..KeyspaceSpec::new(format!("load{first}")) })?;
        }
        this.wait(SHORT_BOUND, Self::leaderless_shard)?;
        this.balance()?;
        Ok(this)
    }

    /// Starts the nodes of the catalog, and writes its first records.
    fn found(
        options: &ScaleOptions,
        configure: impl FnOnce(&mut Shell),
    ) -> Result<Self, Violation> {
        let mut this = Self { world: world(options), options: *options, started: 0 };
        configure(&mut this.world.shell);
        let (agents, mut ctx) = this.world.ctx();
        agents.start(&mut ctx);
        (0..FOUNDERS).for_each(|i| this.world.boot(i));
        let founders = bootstrap::initial_nodes(FOUNDERS);
        this.change(|it| {
            it.cluster().is_none().then(|| plan::bootstrap(7, &founders)).transpose()
        })?;
        Ok(this)
    }

    fn create(&mut self, spec: &KeyspaceSpec) -> Result<(), Violation> {
        let planned = plan::create_keyspace(self.catalog(), spec).map_err(refused)?;
        for shard in &planned.shards {
            self.world.observer.logs.voters(shard.shard, shard.members.iter().map(|it| it.node));
            self.load().0.shards.push(shard.shard);
        }
        self.change(|it| Ok(it.keyspace(&spec.name).is_none().then(|| planned.txn.clone())))
    }

    /// Starts and registers the nodes up to this id.
    fn join(&mut self, nodes: usize) -> Result<(), Violation> {
        for i in std::mem::replace(&mut self.started, nodes)..nodes {
            if self.world.nodes[i].running.is_none() {
                self.world.boot(i);
            }
            let id = self.world.nodes[i].id;
            let (record, zone) = (bootstrap::node_record(id), self.zone_of(id).to_string());
            self.change(|catalog| plan::members::put_node(catalog, &record))?;
            self.change(|it| balance::update_node(it, id, |it| it.zone.clone_from(&zone)))?;
        }
        Ok(())
    }

    fn zone_of(&self, node: NodeId) -> usize {
        node.0 as usize % self.options.zones
    }

    /// Adds nodes, and waits until the balancer has finished and each has replicas.
    pub(crate) fn grow(&mut self, nodes: usize) -> Result<(), Violation> {
        self.join(nodes)?;
        self.balance()?;
        let is_empty = |it: &&super::SimNode| it.lanes().all(|it| it.conditions().next().is_none());
        let empty = self.world.nodes.iter().find(is_empty).map(|node| node.id);
        require(empty.is_none(), "liveness", || format!("the balancer left {empty:?} empty"))
    }

    /// Powers off the zone of the catalog's leader, and waits until every shard has a leader again.
    pub(crate) fn lose_zone(&mut self) -> Result<(), Violation> {
        let zone = self.catalog_leader().map(|node| self.zone_of(node));
        for i in 0..self.started {
            if Some(self.zone_of(self.world.nodes[i].id)) == zone {
                self.world.crash(i);
            }
        }
        self.wait(SHORT_BOUND, Self::leaderless_shard)?;
        self.run_load(0);
        self.wait(SHORT_BOUND, |it| it.load().0.pending_work())
    }

    /// Waits until no shard has a member on a node that is down.
    pub(crate) fn replace_lost(&mut self) -> Result<(), Violation> {
        self.world.record.is_balancer_paused = false;
        self.wait(BALANCE_BOUND, |it| {
            let is_down = |node| it.world.nodes[index(node)].running.is_none();
            let mut shards = it.catalog().descriptors();
            let damaged = shards.find(|it| it.members.iter().any(|it| is_down(it.node)));
            damaged.map(|it| format!("{it:?} is not repaired"))
        })?;
        self.balance()
    }

    /// Reads every acknowledged put.
    pub(crate) fn verify(&mut self) -> Result<(), Violation> {
        self.run_load(0);
        self.wait(SHORT_BOUND, |it| it.load().0.pending_work())?;
        let (load, mut ctx) = self.load();
        load.verify(&mut ctx);
        self.wait(SHORT_BOUND, |it| it.load().0.pending_work())
    }

    /// Counts what happens during `work` under a load, and then checks all replicas.
    pub(crate) fn measure(
        &mut self,
        phase: &'static str,
        rate: u64,
        work: impl FnOnce(&mut Self) -> Result<(), Violation>,
    ) -> Result<Measurement, Violation> {
        self.run_load(rate);
        let (began, traffic) = (self.world.fabric.now(), self.world.fabric.traffic);
        let (revision, load) = (self.catalog().revision(), self.load().0);
        (load.puts, load.latency_max) = (0, Duration::ZERO);
        work(self)?;
        self.world.inspect_nodes(CheckLevel::Check)?;
        let nodes = self.nodes_up();
        let pairs = self.world.nodes.iter().map(super::SimNode::partners).sum::<usize>();
        Ok(Measurement {
            phase,
            nodes,
            partners: pairs as f64 / nodes as f64,
            duration: self.world.fabric.now().since(began),
            puts: self.load().0.puts,
            latency_max: self.load().0.latency_max,
            catalog_changes: self.catalog().revision().0 - revision.0,
            traffic: self.world.fabric.traffic.since(traffic),
        })
    }

    /// Sends this many puts per node and second from now on.
    pub(crate) fn run_load(&mut self, rate: u64) {
        let rate = rate * self.nodes_up() as u64;
        let (load, mut ctx) = self.load();
        load.run_at(rate, &mut ctx);
    }

    pub(crate) fn run_for(&mut self, duration: Duration) -> Result<(), Violation> {
        let end = self.world.fabric.now().after(duration);
        while self.world.fabric.now() < end && self.world.step() {
            if self.world.record.catalog.revision() < self.catalog().revision() {
                self.world.record.catalog = Rc::new(self.catalog().clone());
            }
        }
        self.world.record.violation.clone().map_or(Ok(()), Err)
    }

    /// From now on, nodes ignore that they have new partners.
    #[cfg(test)]
    pub(crate) fn inject_stale_partners(&mut self) {
        self.world.shell.ignores_partners = true;
    }

    /// Runs the balancer until it has finished. At other times it is paused: its rounds visit every
    /// shard, and send no messages between nodes.
    fn balance(&mut self) -> Result<(), Violation> {
        self.world.record.is_balancer_paused = false;
        let mut last = (self.catalog().revision(), self.world.fabric.now());
        self.wait(BALANCE_BOUND, |it| {
            let (revision, now) = (it.catalog().revision(), it.world.fabric.now());
            last = if revision == last.0 { last } else { (revision, now) };
            let acts = || (now.since(last.1) < QUIET).then(|| "the balancer acts".to_owned());
            placement::in_progress(it.catalog()).or_else(acts)
        })?;
        self.world.record.is_balancer_paused = true;
        Ok(())
    }

    /// Commits the transactions that `plan` derives from the catalog, until it has none.
    pub(crate) fn change(
        &mut self,
        plan: impl Fn(&Catalog) -> Result<Option<TxnOp>, Failure>,
    ) -> Result<(), Violation> {
        let deadline = self.world.fabric.now().after(SHORT_BOUND);
        while let Some(txn) = plan(self.catalog()).map_err(refused)? {
            let is_in_time = self.world.fabric.now() < deadline;
            require(is_in_time, "liveness", || format!("{:.200} fails", format!("{txn:?}")))?;
            if let Some(leader) = self.catalog_leader() {
                let (body, world) = (jobs::command(Op::Txn(txn)), &mut self.world);
                world.nodes[index(leader)].request(ShardId::SYSTEM, body, &mut world.fabric);
            }
            self.run_for(Duration::from_millis(5))?;
        }
        Ok(())
    }

    /// Runs until `pending` describes nothing.
    fn wait(
        &mut self,
        bound: Duration,
        mut pending: impl FnMut(&mut Self) -> Option<String>,
    ) -> Result<(), Violation> {
        let deadline = self.world.fabric.now().after(bound);
        while let Some(what) = pending(self) {
            require(self.world.fabric.now() < deadline, "liveness", || {
                format!("{what} after {bound:?}")
            })?;
            self.run_for(Duration::from_millis(50))?;
        }
        Ok(())
    }

    /// Describes a shard that has no leader.
    fn leaderless_shard(&mut self) -> Option<String> {
        let leads = |node, shard| self.world.nodes[index(node)].lanes().any(|it| it.leads(shard));
        let mut shards = self.catalog().descriptors();
        let found =
            shards.find(|shard| !shard.members.iter().any(|it| leads(it.node, shard.shard)));
        found.map(|it| format!("shard {} has no leader", it.shard))
    }

    fn catalog_leader(&self) -> Option<NodeId> {
        let mut nodes = self.world.nodes.iter();
        nodes.find(|node| node.lanes().any(|it| it.leads(ShardId::SYSTEM))).map(|node| node.id)
    }

    pub(crate) fn catalog(&self) -> &Catalog {
        &self.world.observer.catalog
    }

    fn nodes_up(&self) -> usize {
        self.world.nodes.iter().filter(|node| node.running.is_some()).count()
    }

    fn load(&mut self) -> (&mut Load, ClientContext<'_>) {
        let (agents, ctx) = self.world.ctx();
        (agents.load.as_mut().expect("a large world has a load"), ctx)
    }
}

/// A world whose nodes are all down.
fn world(options: &ScaleOptions) -> World {
    let mut rng = Rng::new(options.seed);
    let micros = Duration::from_micros;
    let shape = Shape {
        nodes: FOUNDERS,
        spares: options.nodes - FOUNDERS,
        changes: true,
        lanes: 1,
        shards: 0,
        replicas: FOUNDERS,
        network: NetworkProfile::CALM,
        turn: micros(50),
        sync: (micros(300), micros(400)),
        persist: Duration::from_millis(20),
        drift_ppm: 50,
        log: LogOptions {
            segment_bytes: 1 << 20,
            spare_segments: 0,
            record_bytes_max: 768 << 10,
            ..LogOptions::default()
        },
        ..Shape::random(&mut rng, Some(FOUNDERS), None)
    };
    let raft = RaftSettings {
        election_timeout_min: Duration::from_millis(500),
        heartbeat_interval: Duration::from_millis(100),
        quiesce: true,
        ..RaftSettings::default()
    };
    let settings = (raft, Limits::default(), Maintenance::default());
    let mix = Mix { focus: Focus::Scale, balances: true, ..Mix::default() };
    let fabric = Fabric::new(Network::new(rng.fork(), shape.network), Trace::new(0), rng.fork());
    let nodes = super::nodes(&shape, &mut rng);
    let shell = Shell::new(shape, mix, settings, None, rng.fork());
    let agents = Agents::of_large_world(&mut rng);
    let mut world = World::of(fabric, nodes, (shell, agents), Schedule { faults: Vec::new() }, rng);
    // The controller then keeps its planners and delays nothing.
    world.record.is_closing = true;
    world.record.is_balancer_paused = true;
    world
}

fn refused(failure: Failure) -> Violation {
    Violation::new("catalog", failure.to_string())
}
