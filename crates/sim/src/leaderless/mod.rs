//! Simulates a leaderless shard with real lanes, logs and engines on six nodes.
//!
//! Messages are lost, repeated and reordered; nodes are partitioned, lose power, their log or their
//! engine; clocks differ; members are added, promoted and removed, and nodes learn of that late.
//! Logs are short in most runs, so that both sides of a partition need snapshots. When the faults
//! end, all replicas must converge, serve quorums and quiesce.

mod node;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use atoll_base::injected_bug::{InjectedBug, inject};
use atoll_base::{
    Epoch, Incarnation, KeyspaceId, LogIndex, NodeId, Rng, ShardId, Time, Timestamp, VersionVector,
};
use atoll_cluster::{
    CallerId, Catalog, Copies, Descriptor, LeaderlessRequest, Protocol, ReplicaMember, RequestBody,
    ResponseBody, ShardRequest, ShardResponse,
};
use atoll_node::Input;
use atoll_raft::Role;
use atoll_replica::{ExchangeBody, PeerBody, PeerMessage};
use atoll_storage::{LogRecord, MemDisk, MemEngine};

use crate::check::Violation;
use crate::check::versions::Versions;
use crate::errors;
use node::Node;
use workload::{Workload, all_reads};

const SHARD: ShardId = ShardId(7);
const NODES: u64 = 6;
const STEP: Duration = Duration::from_millis(4);
/// Steps with faults.
const STEPS: u64 = 4000;
/// Steps in which the replicas must converge.
const HEAL_STEPS: u64 = 20_000;
const TIMEOUT: Duration = Duration::from_secs(1);

/// Event counts of a run, by name.
pub type Counts = BTreeMap<&'static str, u64>;

/// Runs a seed, with an injected bug if the build has them.
///
/// # Errors
/// The first violation.
pub fn run_leaderless(seed: u64, injected_bug: Option<InjectedBug>) -> Result<Counts, Violation> {
    inject(injected_bug);
    let outcome = errors::kept_during(|| World::new(seed).run());
    inject(None);
    outcome
}

struct World {
    rng: Rng,
    now: Time,
    nodes: BTreeMap<NodeId, Node>,
    /// The catalog's descriptor, and the last epoch that the shard reported as complete.
    descriptor: Descriptor,
    settled: Epoch,
    /// The node that lost its log or engine and may not have recovered yet.
    rebuilt: Option<NodeId>,
    /// Messages by their time of arrival: sender, receiver, message.
    network: BTreeMap<Time, Vec<(NodeId, NodeId, PeerMessage)>>,
    cut: BTreeSet<(NodeId, NodeId)>,
    /// The node that was isolated last.
    isolated: NodeId,
    /// Nodes that receive nothing from the catalog until then.
    uninformed: BTreeMap<NodeId, Time>,
    loss_percent: u64,
    log_keep_entries: u64,
    /// The mean number of steps between membership changes, and between faults.
    change_period: u64,
    fault_period: u64,
    workload: Workload,
    /// Whether puts have TTLs in this run.
    has_expiry: bool,
    pending: BTreeMap<u64, (LeaderlessRequest, VersionVector)>,
    checker: Versions,
    counts: Counts,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let voters: Vec<NodeId> = (1..=rng.range(1, NODES)).map(NodeId).collect();
        let (keyspace, protocol) = (KeyspaceId(3), Protocol::Leaderless);
        Self {
            now: Time::ZERO,
            nodes: (1..=NODES).map(NodeId).map(|id| (id, Node::new(id, &mut rng))).collect(),
            descriptor: Descriptor {
                shard: SHARD,
                keyspace,
                protocol,
                ..Catalog::system_descriptor(&voters)
            },
            settled: Epoch::ZERO,
            rebuilt: None,
            network: BTreeMap::new(),
            cut: BTreeSet::new(),
            isolated: NodeId(1),
            uninformed: BTreeMap::new(),
            loss_percent: rng.below(10),
            log_keep_entries: [0, 1, 1000][rng.below(3) as usize],
            change_period: [5, 100, 2000][rng.below(3) as usize],
            fault_period: rng.range(30, 200),
            workload: Workload::default(),
            has_expiry: seed % 4 == 3,
            pending: BTreeMap::new(),
            checker: Versions::default(),
            counts: Counts::new(),
            rng,
        }
    }

    fn run(mut self) -> Result<Counts, Violation> {
        for _ in 0..STEPS {
            if self.rng.chance(1, 3) {
                // Prefers a node with a replica.
                let nodes = [self.any_node(), self.any_node()];
                let node = nodes[usize::from(self.status(nodes[0]).is_none())];
                let mut request = self.workload.next_request(&mut self.rng);
                if self.has_expiry {
                    Workload::add_expiry(&mut request.op, &mut self.rng);
                }
                self.call(node, request);
            }
            if self.rng.chance(1, self.fault_period) {
                self.inject_fault()?;
            }
            if self.rng.chance(1, self.change_period) && self.settled == self.descriptor.epoch {
                self.change_members();
            }
            self.operate();
            self.step()?;
        }
        (self.cut, self.loss_percent) = (BTreeSet::new(), 0);
        let has = self.heal()?;
        self.checker.converged(&has)?;
        let first_voter = self.voters()[0];
        self.checker.expired(&has, *self.recent_wall(first_voter).start())?;
        self.pending.clear();
        for node in self.voters() {
            for op in all_reads() {
                self.call(node, LeaderlessRequest { op, copies: Copies::All, after: has.clone() });
            }
        }
        self.heal()?;
        match self.pending.len() {
            0 => Ok(self.counts),
            count => Err(Violation::new("liveness", format!("{count} final reads failed"))),
        }
    }

    /// Runs until the members have converged and quiesced, and removed replicas have retired.
    fn heal(&mut self) -> Result<VersionVector, Violation> {
        let mut sent_at = self.now;
        for _ in 0..HEAL_STEPS {
            self.operate();
            self.step()?;
            if !self.network.is_empty() {
                sent_at = self.now;
            } else if self.now.since(sent_at) > 2 * TIMEOUT && self.is_healthy() {
                let mut vectors: Vec<VersionVector> = self.vectors()?.into_values().collect();
                vectors.dedup();
                let differ = |all| Violation::new("convergence", format!("idle with {all:?}"));
                return <[_; 1]>::try_from(vectors).map(|[has]| has).map_err(differ);
            }
        }
        let states: Vec<_> = self.nodes.keys().map(|id| (*id, self.state(*id))).collect();
        let what = format!("{states:?} with {:?}", self.vectors()?);
        Err(Violation::new("liveness", format!("{what} for {:?}", self.descriptor)))
    }

    fn step(&mut self) -> Result<(), Violation> {
        self.now = self.now.after(STEP);
        for (from, to, message) in self.network.remove(&self.now).unwrap_or_default() {
            self.node(to).deliver(Input::Peer { from, messages: vec![message] });
        }
        for id in (1..=NODES).map(NodeId) {
            let node = self.nodes.get_mut(&id).expect("all nodes exist");
            let output = node.step(self.now, &mut self.rng);
            if let (Some(write), Some(process)) = (output.write, &mut node.process) {
                for record in &write.batch.records {
                    if let LogRecord::Entry { entry, .. } = record {
                        self.checker.appended(id, entry.payload.clone())?;
                    }
                }
                process.writes.push_back(write);
            }
            for (to, messages) in output.messages {
                messages.into_iter().for_each(|message| self.transmit(id, to, &message));
            }
            output.answers.into_iter().try_for_each(|response| self.on_response(id, response))?;
        }
        errors::take_first().map_or(Ok(()), |line| Err(Violation::new("assertions", line)))
    }

    fn transmit(&mut self, from: NodeId, to: NodeId, message: &PeerMessage) {
        if self.cut.contains(&(from, to)) || self.rng.chance(self.loss_percent, 100) {
            return;
        }
        if let PeerBody::Leaderless(message) = &message.body {
            match message.body {
                ExchangeBody::SnapshotChunk(_) => self.count("snapshot chunks"),
                ExchangeBody::FetchReply { .. } => self.count("repairs from a log"),
                _ => self.count("messages"),
            };
        }
        for _ in 0..=u64::from(self.rng.chance(self.loss_percent, 200)) {
            let steps_max = if self.rng.chance(self.loss_percent, 200) { 200 } else { 4 };
            let at = self.now.after(STEP * self.rng.range(1, steps_max) as u32);
            self.network.entry(at).or_default().push((from, to, message.clone()));
        }
    }

    fn call(&mut self, node: NodeId, request: LeaderlessRequest) {
        let id = self.send(node, RequestBody::Leaderless(request.clone()));
        self.pending.insert(id, (request, self.checker.on_quorum().clone()));
    }

    fn send(&mut self, node: NodeId, body: RequestBody) -> u64 {
        let (id, epoch) = (self.count("requests"), self.descriptor.epoch);
        let deadline = self.now.after(TIMEOUT);
        let request = ShardRequest { origin: CallerId(1), id, shard: SHARD, epoch, deadline, body };
        self.node(node).deliver(Input::Requests(vec![request]));
        id
    }

    /// The wall clock of a node during the life of a request that ends now.
    fn recent_wall(&self, node: NodeId) -> RangeInclusive<Timestamp> {
        let now = self.nodes[&node].wall(self.now);
        Timestamp(now.0.saturating_sub(2 * TIMEOUT.as_millis() as u64))..=now
    }

    fn on_response(
        &mut self,
        node: NodeId,
        ShardResponse { id, body, .. }: ShardResponse,
    ) -> Result<(), Violation> {
        match body {
            Ok(ResponseBody::Leaderless(response)) => {
                let Some((request, on_quorum)) = self.pending.remove(&id) else { return Ok(()) };
                self.checker.responded(&request, &on_quorum, &response, self.recent_wall(node))?;
                self.workload.observe(&request.op, &response);
                self.count(match (request.op.is_write(), request.copies) {
                    (true, Copies::One) => "writes",
                    (false, Copies::One) => "reads",
                    (true, _) => "quorum writes",
                    (false, _) => "quorum reads",
                });
            }
            Ok(ResponseBody::Members { epoch, .. }) => self.settled = self.settled.max(epoch),
            Ok(ResponseBody::Retired) => _ = self.count("retirements"),
            _ => {}
        }
        Ok(())
    }

    /// Restarts nodes, distributes the descriptor, and completes membership changes.
    fn operate(&mut self) {
        let (id, descriptor) = (self.any_node(), self.descriptor.clone());
        let epoch = descriptor.epoch;
        let is_informed = self.uninformed.get(&id).is_none_or(|until| *until < self.now);
        let node = self.nodes.get_mut(&id).expect("all nodes exist");
        match self.rng.below(10) {
            0 if node.process.is_none() => {
                node.start(self.now, self.log_keep_entries, &mut self.rng)
            }
            1 | 2 if is_informed => node.deliver(Input::Catalog(vec![descriptor])),
            3 | 4 if self.settled < epoch => _ = self.send(id, RequestBody::Members(Vec::new())),
            3 | 4 if self.role(id).is_none() && self.state(id) != "absent" => {
                self.send(id, RequestBody::Retire { epoch, index: LogIndex::ZERO });
            }
            _ => {}
        }
    }

    fn change_members(&mut self) {
        let node = self.any_node();
        let (role, voters) = (self.role(node), self.voters());
        // A replica that is rebuilt needs the remaining copies.
        let is_rebuilding = self.rebuilt.is_some_and(|id| id != node && voters.contains(&id));
        let role = match role {
            None => Some(Role::Learner),
            Some(Role::Learner) if self.rng.chance(9, 10) => Some(Role::Voter),
            Some(Role::Voter) if voters.len() == 1 || is_rebuilding => return,
            Some(_) => None,
        };
        let members = &mut self.descriptor.members;
        members.retain(|member| member.node != node);
        members.extend(role.map(|role| ReplicaMember { node, incarnation: Incarnation(1), role }));
        self.descriptor.epoch = self.descriptor.epoch.next();
        self.count("changes of members");
        self.uninformed.remove(&node);
        if role.is_none() && self.rng.chance(1, 2) {
            self.uninformed.insert(node, self.now.after(TIMEOUT * self.rng.range(1, 8) as u32));
        }
        if role.is_none() && self.rng.chance(1, 3) {
            self.isolate(node);
        }
    }

    fn isolate(&mut self, node: NodeId) {
        self.isolated = node;
        self.cut = self.nodes.keys().flat_map(|other| [(node, *other), (*other, node)]).collect();
    }

    fn inject_fault(&mut self) -> Result<(), Violation> {
        let (id, mut rng, mut vectors) = (self.any_node(), self.rng.fork(), self.vectors()?);
        let id = if rng.chance(1, 2) { self.isolated } else { id };
        let is_healthy = self.is_healthy();
        self.rebuilt.take_if(|_| is_healthy);
        let is_redundant = is_healthy && self.voters().len() > 1 && self.role(id).is_some();
        let pairs = (1..=NODES).flat_map(|a| (1..=NODES).map(move |b| (NodeId(a), NodeId(b))));
        match rng.below(13) {
            0 | 1 => {
                let sides = rng.next_u64();
                self.cut =
                    pairs.filter(|(a, b)| (sides >> a.0) & 1 != (sides >> b.0) & 1).collect();
            }
            2 => self.cut = pairs.filter(|_| rng.chance(1, 4)).collect(),
            3 | 4 => {
                let merging = (1..=NODES).map(NodeId).find(|id| self.state(*id) == "installing");
                self.node(merging.unwrap_or(id)).crash(&mut rng);
                self.count(merging.map_or("crashes", |_| "crashes in a merge"));
            }
            5..8 if is_redundant => {
                vectors.remove(&id);
                let mut remaining = VersionVector::EMPTY;
                vectors.values().for_each(|vector| remaining.merge(vector));
                self.checker.disk_lost(&remaining);
                self.rebuilt = Some(id);
                let has_entries = self.status(id).is_some_and(|it| it.applied_index.0 > 0);
                let node = self.node(id);
                node.crash(&mut rng);
                if has_entries && rng.chance(1, 2) {
                    node.engine = MemEngine::new();
                    self.count("engines lost");
                } else {
                    (node.disk, node.is_log_damaged) = (MemDisk::new(rng.next_u64()), true);
                    self.count("logs lost");
                }
            }
            8 | 9 => self.isolate(id),
            10 => _ = self.uninformed.insert(id, self.now.after(TIMEOUT)),
            _ => self.cut.clear(),
        }
        Ok(())
    }

    /// Returns the version vectors of the running replicas, and compares their rows.
    fn vectors(&mut self) -> Result<BTreeMap<NodeId, VersionVector>, Violation> {
        let mut vectors = BTreeMap::new();
        for (id, node) in &self.nodes {
            let digest = node.process.as_ref().and_then(|it| it.lane.leaderless_digest(SHARD));
            if let Some((has, digest)) =
                digest.transpose().map_err(|e| Violation::new("engine", e))?
            {
                self.checker.holds(&has, digest)?;
                vectors.insert(*id, has);
            }
        }
        Ok(vectors)
    }

    /// Whether every node is up and its replica matches the descriptor.
    fn is_healthy(&self) -> bool {
        let wanted = |id| match self.role(id) {
            Some(Role::Voter) => "leaderless",
            Some(_) => "learner",
            None => "absent",
        };
        self.settled == self.descriptor.epoch
            && self.nodes.keys().all(|id| self.state(*id) == wanted(*id))
    }

    fn state(&self, id: NodeId) -> &'static str {
        let missing = if self.nodes[&id].process.is_some() { "absent" } else { "down" };
        self.status(id).map_or(missing, |status| status.state)
    }

    fn status(&self, id: NodeId) -> Option<atoll_cluster::ReplicaStatus> {
        self.nodes[&id].process.as_ref()?.lane.statuses().pop()
    }

    fn role(&self, id: NodeId) -> Option<Role> {
        self.descriptor.members.iter().find(|member| member.node == id).map(|member| member.role)
    }

    fn voters(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|id| self.role(*id) == Some(Role::Voter)).collect()
    }

    fn any_node(&mut self) -> NodeId {
        NodeId(1 + self.rng.below(NODES))
    }

    fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("all nodes exist")
    }

    fn count(&mut self, what: &'static str) -> u64 {
        *self.counts.entry(what).and_modify(|count| *count += 1).or_insert(1)
    }
}
