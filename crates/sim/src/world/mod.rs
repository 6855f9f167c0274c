//! The world: nodes, clients, network and faults in one thread on virtual time.
//!
//! ```text
//!              ┌── clients: jobs, retries, watchers ──> record (responses)
//!   queue ─────┼── nodes: lanes + log + engine ───────> observer (messages, writes)
//!  of events   ├── network: delays, cuts, losses
//!              └── schedule of faults
//! ```
//!
//! A run has up to four phases. *Safety*: clients work under faults. *Degraded*: one fault stays, and
//! every shard that can must serve beside it. *Liveness*: all faults end, and every shard must serve
//! within a bound. *Closing*: clients finish, every shard is scanned, replicas and watchers catch
//! up, and the histories are checked. Some runs then delete all data ([`emptying`]), or make disks slow
//! ([`false_alarms`]). Unless they make disks slow, ordinary runs end with a [`rest`].

mod agents;
mod audits;
mod bursts;
mod catalog;
mod changed_copy;
mod clocks;
mod damaged_values;
mod emptying;
mod false_alarms;
mod final_check;
mod half_failures;
mod in_sync;
mod inject;
mod keepalives;
pub(crate) mod large;
mod leaderless;
mod leaderless_observer;
mod links;
pub(crate) mod log;
mod lost_writes;
pub(crate) mod node;
mod notable;
pub(crate) mod observer;
mod phases;
mod replays;
mod replica_checks;
mod rescued_states;
mod rescues;
mod rest;
mod sampling;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::injected_bug::InjectedBug;
use atoll_base::{LogIndex, NodeId, Rng, ShardId, Time};
use atoll_node::audit::Finding;

use crate::check::availability::Service;
use crate::check::false_alarm::FalseAlarm;
use crate::check::liveness::{LIVENESS_BOUND, Liveness};
use crate::check::machines::Sample;
use crate::check::ranges::{self, Range};
use crate::check::{Violation, require, splits, stream_reads};
use crate::client::ClientContext;
use crate::client::record::Record;
use crate::clock::NodeClock;
use crate::errors;
use crate::extra::Extra;
use crate::fabric::{Event, Fabric, Life, Packet, lane_of_alarm};
use crate::faults::{FaultKind, Scale, Schedule};
use crate::history::{Call, OperationNumber};
use crate::mix::{Focus, Mix};
use crate::moment::Moment;
use crate::network::{Network, Place};
use crate::options::Options;
use crate::queue::Due;
use crate::shape::{Shape, lane_settings};
use crate::shell::Shell;
use crate::trace::Trace;
use agents::Agents;
use half_failures::Lasting;
use inject::Wait;
use node::SimNode;
use observer::Observer;
use rescued_states::Rescues;

/// The interval between inspections of all nodes.
const INSPECT_INTERVAL: Duration = Duration::from_millis(100);
/// Inspections between two comparisons of replica states.
const COMPARE_EVERY: u64 = 5;
/// Inspections between two expensive checks of state machine invariants.
const CHECK_EVERY: u64 = 40;

/// What an inspection checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CheckLevel {
    /// Replica states and queue sizes.
    Glance,
    /// Also the hashes of changed state machines, and the audits of lanes.
    Compare,
    /// Also all state machine invariants.
    Check,
}

/// The phase of a run.
#[derive(Clone, Debug)]
enum Phase {
    /// Faults are injected.
    Safety,
    /// Only the lasting fault is left.
    Degraded,
    /// Every shard must serve.
    Liveness(Liveness),
    /// Clients finish what they began.
    Finishing,
    /// Every shard is read a last time; replicas and watchers catch up.
    Closing,
    /// One copy is changed, and the scrub must repair it.
    Scrubbing,
    /// The clients have stopped, and all data is deleted.
    Emptying,
    /// The clients have ended, and disks are slow in a harmless way.
    FalseAlarm(FalseAlarm),
    /// The clients have disconnected, and all work of the nodes must end.
    Resting(Rest),
    /// The final checks are done.
    Over,
}

/// The progress of [`Phase::Resting`].
#[derive(Clone, Debug)]
enum Rest {
    /// Holds the work that every inspection so far has found. Schedules and expiries go on without
    /// clients, so the nodes need not all be idle at the same moment.
    Settling(Option<BTreeSet<(NodeId, Finding)>>),
    /// The work has ended. Holds the pre-votes so far, and the end of the run.
    Quiet { pre_votes: u64, until: Time },
}

/// A run in progress.
pub(crate) struct World {
    pub(crate) fabric: Fabric,
    pub(crate) nodes: Vec<SimNode>,
    pub(crate) shell: Shell,
    pub(crate) observer: Observer,
    pub(crate) record: Record,
    pub(crate) schedule: Schedule,
    agents: Agents,
    /// The state of each fault that has a trigger.
    waits: BTreeMap<usize, Wait>,
    /// The node that triggered the fault being injected.
    actor: Option<NodeId>,
    /// The node that this fault has chosen.
    fault_target: Option<NodeId>,
    /// The node whose code has run last.
    last_active: Option<NodeId>,
    lasting: Option<Lasting>,
    /// The times after which a log write is lost, the first one last.
    lost_write_times: Vec<Time>,
    rescues: Rescues,
    service: Service,
    /// The last liveness probe of each shard.
    probes: BTreeMap<ShardId, (OperationNumber, Call)>,
    phase: Phase,
    phase_ends: Time,
    replays: replays::SlowReplays,
    healed: Time,
    rng: Rng,
    inspections: u64,
    /// Each replica's applied index at its last sample.
    sampled: BTreeMap<(NodeId, ShardId), (Life, LogIndex)>,
    pub(crate) damaged_max: usize,
    pub(crate) crashes: u64,
    pub(crate) undecided: u64,
}

impl World {
    pub(crate) fn new(options: &Options, focus: Focus) -> Self {
        let mut rng = Rng::new(options.seed);
        let mut shape = Shape::random(&mut rng, options.nodes, options.duration);
        let mut settings = lane_settings(&mut rng, options.seed);
        let script = options.script.as_deref();
        shape.empties = options.is_ordinary() && script.is_none() && options.seed.is_multiple_of(4)
            || options.injected_bug == Some(InjectedBug::DamagedValueStopsReplica);
        let mix = Mix::new(options, focus, &mut shape, &mut settings);
        agents::lower_limits(options, &mix, &mut settings.1.state_machine);
        shape.has_false_alarm =
            mix.has_half_failures && options.faults.contains(&FaultKind::DiskStall);
        let scale =
            Scale { nodes: shape.all_nodes(), shards: shape.shards + 1, duration: shape.duration };
        let schedule = match script {
            Some(script) => Schedule { faults: script.faults.clone() },
            None => mix.schedule(&mut rng, scale, &options.faults),
        };
        shape.damages_logs = schedule.faults.iter().any(|planned| planned.kind.damages_logs())
            || mix.lost_writes_seed.is_some()
            || mix.leaderless.is_some() && mix.reactions.contains(&FaultKind::LostStretch);
        let mut network = Network::new(rng.fork(), shape.network);
        network.use_distances(mix.regions.distances(shape.clients));
        let mut fabric = Fabric::new(network, Trace::new(options.lines_max), rng.fork());
        fabric.trace_line(format_args!("{shape:?} {mix:?}"));
        fabric.trace_line(format_args!("{settings:?}"));
        let nodes = nodes(&shape, &mut rng);
        let shell = Shell::new(shape, mix, settings, options.shell_bug, rng.fork());
        let agents = Agents::new(&shell, options, &mut rng);
        let mut world = Self::of(fabric, nodes, (shell, agents), schedule, rng);
        world.rescues.rng = options.rng_for(Extra::Backups);
        world.populate();
        world
    }

    /// A world in which nothing is scheduled yet.
    fn of(
        fabric: Fabric,
        nodes: Vec<SimNode>,
        (shell, agents): (Shell, Agents),
        schedule: Schedule,
        rng: Rng,
    ) -> Self {
        let shape = &shell.shape;
        // Damage no more logs than a group tolerates.
        let spare = shape.primary_backup.map_or(usize::MAX, |it| it.min_in_sync as usize - 1);
        let damaged_max = spare.min((shape.replicas - 1) / 2);
        let healed = Time::ZERO.after(shape.duration);
        Self {
            fabric,
            nodes,
            shell,
            observer: Observer::default(),
            record: Record::default(),
            schedule,
            agents,
            waits: BTreeMap::new(),
            actor: None,
            fault_target: None,
            last_active: None,
            lasting: None,
            lost_write_times: Vec::new(),
            rescues: Rescues::default(),
            service: Service::default(),
            probes: BTreeMap::new(),
            phase: Phase::Safety,
            phase_ends: healed,
            replays: replays::SlowReplays::default(),
            healed,
            rng,
            inspections: 0,
            sampled: BTreeMap::new(),
            damaged_max,
            crashes: 0,
            undecided: 0,
        }
    }

    fn populate(&mut self) {
        self.observer.has_upgrade = self.shell.mix.upgrade.is_some();
        for descriptor in &self.shell.founding {
            let voters = descriptor.members.iter().map(|member| member.node);
            self.observer.logs.voters(descriptor.shard, voters);
        }
        if let Some(seed) = self.shell.mix.lost_writes_seed {
            self.plan_lost_writes(Rng::new(seed));
        }
        for i in 0..self.nodes.len() {
            self.boot(i);
        }
        let (agents, mut ctx) = self.ctx();
        agents.start(&mut ctx);
        for (i, planned) in self.schedule.faults.iter().enumerate() {
            self.fabric.queue.at(planned.from, Event::StartFault(i));
        }
        self.fabric.queue.at(self.healed, Event::Heal);
        self.fabric.queue.after(INSPECT_INTERVAL, Event::Inspect);
    }

    /// The agents and their context.
    fn ctx(&mut self) -> (&mut Agents, ClientContext<'_>) {
        let (fabric, record) = (&mut self.fabric, &mut self.record);
        (&mut self.agents, ClientContext { fabric, record, shell: &self.shell })
    }

    /// Runs one event. False when the run is over.
    pub(crate) fn step(&mut self) -> bool {
        let Some((now, due)) = self.fabric.queue.pop() else {
            self.record.report("liveness", "the event queue is empty".to_owned());
            return false;
        };
        self.fabric.trace.begin_step();
        if let Some(timeline) = &mut self.fabric.timeline {
            timeline.begin_step(now);
        }
        self.fabric.trace.fold(&[now.0]);
        match due {
            Due::Alarm(place) => self.turn(place),
            Due::Event(event) => self.dispatch(event),
        }
        while let Some((child, catalog)) = self.record.finished_splits.pop() {
            // SHARD-3 protects the child's data. The keyspace was dropped after the planner read the
            // catalog, so the nodes may have deleted that data, and the planner's commit will fail.
            if self.observer.catalog.live_shard(child.shard).is_none() {
                continue;
            }
            // An engine that is lost after its node's report is like one lost after the split.
            let engine_of = |node| {
                let SimNode { engine, lost_engine, .. } = &self.nodes[index(node)];
                lost_engine.as_ref().filter(|it| splits::is_on_disk(&child, it)).unwrap_or(engine)
            };
            self.record.note(splits::check_in(&catalog, &child, engine_of));
        }
        if let Some(node) = self.observer.install.take() {
            self.on_install(node);
        }
        if let Some(node) = self.observer.leaderless_removal.take() {
            self.on_leaderless_removal(node);
        }
        if let Some(node) = self.observer.addition.take().filter(|_| self.shell.mix.has_returns) {
            self.withhold_catalog(node, 2_000);
        }
        let checked = self.check_observed_replicas();
        self.record.note(checked);
        while let Some((moment, node)) = self.observer.triggers.take() {
            self.on_moment(moment, node);
        }
        if let Some(line) = errors::take_first() {
            self.on_error_line(&line);
        }
        self.sample_for_timeline();
        if self.record.violation.is_some() {
            self.describe_replicas();
        }
        self.record.violation.is_none() && !matches!(self.phase, Phase::Over)
    }

    /// Fails the run on an error log, unless an injected fault explains it.
    fn on_error_line(&mut self, line: &str) {
        self.fabric.trace_line(format_args!("error: {line}"));
        if line.contains("replica is quarantined") {
            return self.record.report("assertions", line.to_owned());
        }
        let is_explained = self.last_active.is_some_and(|node| {
            let it = &self.nodes[index(node)];
            let had_damaged_values = it.damaged_shards.is_some() || it.lost_engine.is_some();
            line.contains("replica is damaged") && it.is_damaged
                || line.contains("replica lacks entries") && it.has_lost_write
                || line.contains("a value is damaged") && had_damaged_values
        });
        if !is_explained {
            self.record.report("error lines", line.to_owned());
        }
    }

    fn turn(&mut self, alarm: usize) {
        let (node, lane) = lane_of_alarm(alarm);
        self.last_active = Some(node);
        let it = &mut self.nodes[index(node)];
        self.record.note(it.turn(lane, &mut self.fabric, &mut self.observer, &mut self.shell));
        if std::mem::take(&mut it.must_rebuild) {
            self.rebuild_engine(node);
        }
        self.compare_rescued(node);
        for (found, user) in std::mem::take(&mut self.shell.unsettled) {
            let (agents, mut ctx) = self.ctx();
            agents.recover(found, user, &mut ctx);
        }
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Client { .. }
            | Event::Broken { .. }
            | Event::Arrive { to: Place::Client(_), .. }
            | Event::Arrive { from: Place::Client(_), .. }
                if matches!(self.phase, Phase::Emptying | Phase::Resting(_)) => {}
            Event::Arrive { from, to, packet } => self.arrive(from, to, packet),
            // It belongs to an earlier run of the node's process.
            Event::LogDone { node, life }
            | Event::Persisted { node, life, .. }
            | Event::Heartbeat { node, life }
            | Event::Boot { node, life }
                if self.nodes[index(node)].life != life => {}
            Event::LogDone { node, .. } => self.log_done(node),
            Event::Persisted { node, lane, request, batch, .. } => {
                let it = &mut self.nodes[index(node)];
                it.persisted(lane, (request, batch), &mut self.fabric, &self.shell);
            }
            Event::Heartbeat { node, .. } => {
                self.nodes[index(node)].heartbeat(&mut self.fabric, &self.shell);
            }
            Event::Gone { node, origin } => {
                self.nodes[index(node)].on_gone(origin, &mut self.fabric);
            }
            Event::Client { client, token } => {
                let (agents, mut ctx) = self.ctx();
                agents.who(client).on_timer(token, &mut ctx);
            }
            Event::Broken { client, node, origin } => {
                let (agents, mut ctx) = self.ctx();
                agents.who(client).on_broken(node, origin, &mut ctx);
            }
            Event::StartFault(i) => self.inject_or_wait(i),
            Event::EndFault(i) => self.end_fault(i),
            Event::Boot { node, .. } if self.nodes[index(node)].running.is_some() => {}
            Event::Boot { node, .. } => self.boot(index(node)),
            Event::Burst { node, left } => self.continue_burst(node, left),
            Event::Heal => self.heal(),
            Event::Inspect => {
                let checked = self.inspect();
                self.record.note(checked);
            }
        }
    }

    fn arrive(&mut self, from: Place, to: Place, packet: Packet) {
        match (from, to, packet) {
            (Place::Node(from), Place::Node(to), packet) => {
                let it = &mut self.nodes[index(to)];
                it.on_peer(from, packet, &mut self.fabric, &mut self.shell);
            }
            (Place::Client(client), Place::Node(to), Packet::Request { request, within }) => {
                let wall = self.nodes[index(to)].time(self.fabric.now());
                self.observer.leaderless.on_request(to, wall, &request);
                let ctx = (&mut self.fabric, &mut self.shell);
                self.nodes[index(to)].on_request(client, *request, within, ctx);
            }
            (_, Place::Client(client), Packet::Answer(answer)) => {
                if let Some(timeline) = &mut self.fabric.timeline {
                    timeline.on_answered(&answer);
                }
                let (agents, mut ctx) = self.ctx();
                agents.who(client).on_answer(*answer, &mut ctx);
            }
            (from, to, packet) => unreachable!("{packet:?} from {from:?} to {to:?}"),
        }
    }

    fn log_done(&mut self, node: NodeId) {
        let to_lose = self.write_to_lose(node);
        let it = &mut self.nodes[index(node)];
        let done = it.log_done(&mut self.fabric, &mut self.observer, &self.shell);
        if let (Some(entries), Ok(None)) = (to_lose, &done) {
            return self.lose_write(node, &entries);
        }
        let Ok(Some(reason)) = done else { return self.record.note(done.map(drop)) };
        atoll_base::cov_mark!("a node aborted because its disk failed");
        self.fabric.trace_line(format_args!("n{node} aborts: {reason}"));
        self.crash(index(node));
        let (life, delay) = (self.nodes[index(node)].life, self.rng.range(1, 2_000));
        self.fabric.queue.after(Duration::from_millis(delay), Event::Boot { node, life });
    }

    pub(crate) fn boot(&mut self, i: usize) {
        if self.is_dead(self.nodes[i].id) {
            return;
        }
        self.last_active = Some(self.nodes[i].id);
        let booted = self.nodes[i].boot(&mut self.fabric, &mut self.observer, &self.shell);
        let checked = booted.and_then(|()| self.check_commits(&self.nodes[i]));
        self.record.note(checked);
        self.observer.triggers.came(Moment::Boot, self.nodes[i].id);
    }

    pub(crate) fn crash(&mut self, i: usize) {
        if self.nodes[i].running.is_some() {
            self.crashes += 1;
            self.nodes[i].crash(&mut self.fabric, &mut self.observer);
        }
    }

    /// Keeps lines of every replica's state, for a failure's report.
    fn describe_replicas(&mut self) {
        for node in &self.nodes {
            for lane in node.lanes() {
                for status in lane.statuses() {
                    let trouble = lane.trouble(status.shard);
                    let trouble = trouble.map(|text| format!("; {text}")).unwrap_or_default();
                    let replica = crate::timeline::text::replica(&status);
                    self.fabric.trace_line(format_args!("n{} {replica}{trouble}", node.id));
                }
            }
        }
    }

    fn inspect_nodes(&mut self, scrutiny: CheckLevel) -> Result<(), Violation> {
        if scrutiny != CheckLevel::Glance {
            self.leaderless_vectors()?;
            self.validate_groups();
        }
        self.check_watches()?;
        if self.shell.mix.is_ordinary && scrutiny != CheckLevel::Glance {
            self.nodes.iter_mut().try_for_each(|node| node.audit().map(drop))?;
        }
        for node in &self.nodes {
            self.check_commits(node)?;
            let (waiting, unsynced) = node.backlogs();
            let observer = &mut self.observer;
            observer.bounds.size(node.id, "inputs of a lane", waiting as u64, 5_000)?;
            observer.bounds.size(node.id, "log writes", unsynced as u64, 2_000)?;
            let ranges = node.lanes().flat_map(|lane| lane.ranges());
            let held =
                ranges.map(|(shard, keyspace, keys)| Range { shard, keyspace, keys: keys.clone() });
            ranges::check(node.id, held.collect())?;
            node.check_links()?;
            for lane in node.lanes() {
                if scrutiny == CheckLevel::Check {
                    let wall = node.clock.wall(self.fabric.now());
                    stream_reads::check_reports(lane, &node.engine, wall)?;
                }
                for (shard, applied, is_sound) in lane.conditions() {
                    require(is_sound, "assertions", || {
                        let why = lane.trouble(shard).unwrap_or_default();
                        format!("node {} shard {shard}: {why}", node.id)
                    })?;
                    let place = (node.id, shard);
                    let known = self.sampled.get(&place) == Some(&(node.life, applied));
                    let checked = match scrutiny {
                        CheckLevel::Glance => continue,
                        CheckLevel::Compare if known => continue,
                        CheckLevel::Compare => lane.state_hash(shard),
                        CheckLevel::Check => lane.check(shard),
                    };
                    let Some(checked) = checked else { continue };
                    self.sampled.insert(place, (node.life, applied));
                    let hash = checked.map_err(|why| Violation::new("machine invariants", why))?;
                    let revision = lane.revision(shard).unwrap_or_default();
                    observer.machines.sample(shard, node.id, Sample { applied, revision, hash })?;
                    if scrutiny == CheckLevel::Check
                        && let Some(machine) =
                            lane.state_machine(shard).filter(|_| lane.leads(shard))
                    {
                        let wall = node.clock.wall(self.fabric.now());
                        stream_reads::check(machine, &node.engine, wall)?;
                    }
                }
            }
        }
        Ok(())
    }
}

fn nodes(shape: &Shape, rng: &mut Rng) -> Vec<SimNode> {
    let node = |id| SimNode::new(NodeId(id), NodeClock::random(rng, shape.drift_ppm), rng.fork());
    (1..=shape.all_nodes() as u64).map(node).collect()
}

/// A node's index in the list.
pub(crate) fn index(node: NodeId) -> usize {
    node.0 as usize - 1
}
