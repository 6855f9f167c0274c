//! A test cluster of lanes in one thread, with in-memory storage and a network that is reliable
//! except for injected faults. Each node gets the catalog from its replica of shard 1, or remotely.

#![allow(dead_code, reason = "each test program uses its part of it")]
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]
#![allow(unreachable_pub, reason = "a module of test programs")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::{Command, Op, PutOp, Reply, TimeDispute, TxnOp};
use atoll_base::{
    ClusterFormat, Code, Epoch, Failure, LaneId, NodeId, Revision, ShardId, Time, Timestamp,
};
use atoll_cluster::catalog::NodeRecord;
use atoll_cluster::plan::{self, BootstrapNode};
use atoll_cluster::{
    CallerId, Catalog, ConfirmedMembers, Consistency, Descriptor, ReplicaStatus, RequestBody,
    ResponseBody, ShardRequest, ShardResponse,
};
use atoll_node::health::ClockReading;
use atoll_node::{
    CatchUpQueue, DamagedShards, Input, Lane, LaneConfig, LaneStart, Limits, Maintenance, Output,
    RaftSettings, Task,
};
use atoll_raft::Role;
use atoll_storage::log::{LogOptions, LogWriter};
use atoll_storage::{Disk, Engine, MemDisk, MemEngine};
use bytes::Bytes;

pub const DATA: ShardId = ShardId(2);
pub const SECOND: Duration = Duration::from_secs(1);

pub struct Node {
    pub id: NodeId,
    pub lane: Lane,
    log: LogWriter,
    pub disk: MemDisk,
    pub engine: MemEngine,
    pub inputs: Vec<Input>,
    pub tasks: Vec<Task>,
    pub is_up: bool,
    /// How often its lane had the engine persisted.
    pub persists: usize,
    damaged_shards: DamagedShards,
    /// When a server would have restarted for a damaged value.
    pub rebuild_at: Option<Time>,
    pub catch_up_queue: CatchUpQueue,
    pub view: Catalog,
}

/// An audit takes time linear in leases, locks and watches, and some tests have very many.
const AUDITED_MAX: u64 = 100;

impl Node {
    /// Asserts the invariants of its lane.
    fn audit(&self) {
        let counts = self.lane.stored_counts();
        if counts.leases + counts.locks + counts.watches <= AUDITED_MAX {
            assert_eq!(self.lane.audit().violations, [], "node {}", self.id);
        }
    }

    /// Lowers the formats in its inputs to `max`, or removes them.
    fn limit_format(&mut self, max: Option<ClusterFormat>) {
        self.inputs.retain_mut(|input| {
            if let (Input::Format(format), Some(max)) = (&mut *input, max) {
                *format = max.min(*format);
            }
            max.is_some() || !matches!(input, Input::Format(_))
        });
    }
}

/// Whether a message from one node to another gets lost.
pub type Loses = Box<dyn Fn(NodeId, NodeId, &atoll_replica::PeerMessage) -> bool>;

pub struct Cluster {
    pub nodes: BTreeMap<NodeId, Node>,
    pub now: Time,
    /// Nodes that are isolated in both directions.
    pub cut: BTreeSet<NodeId>,
    /// Nodes whose log writes never complete.
    pub stalled: BTreeSet<NodeId>,
    /// Nodes whose tasks do not end.
    pub holds_tasks: BTreeSet<NodeId>,
    /// Nodes that are not told the cluster's format.
    pub misses_format: BTreeSet<NodeId>,
    pub loses: Loses,
    /// The settings of nodes that start from now on.
    pub raft: RaftSettings,
    /// Ignores persist requests, so that a crash loses recent engine writes.
    pub keeps_nothing: bool,
    answers: Vec<ShardResponse>,
    next_call: u64,
    maintenance: Maintenance,
    pub limits: Limits,
    bootstrap_replicas: Vec<NodeId>,
    /// The newest catalog that any node has seen.
    pub newest: Catalog,
    /// How far all wall clocks are ahead, in milliseconds.
    pub clock_ahead_ms: u64,
    /// How far the true time may be from the clocks.
    pub time_dispute: TimeDispute,
    /// The allocations of all turns so far.
    pub allocations: u64,
    /// The most work of one turn so far.
    pub turn_work_max: u64,
    /// Nodes are told no later format than this.
    pub format_max: ClusterFormat,
}

impl Cluster {
    /// A bootstrapped cluster of `count` nodes.
    pub fn new(count: u64, maintenance: Maintenance) -> Self {
        Self::with_limits(count, maintenance, Limits::default())
    }

    pub fn with_limits(count: u64, maintenance: Maintenance, limits: Limits) -> Self {
        let bootstrap_replicas: Vec<NodeId> = (1..=count).map(NodeId).collect();
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            now: Time::from_millis(1),
            cut: BTreeSet::new(),
            stalled: BTreeSet::new(),
            misses_format: BTreeSet::new(),
            holds_tasks: BTreeSet::new(),
            keeps_nothing: false,
            loses: Box::new(|_, _, _| false),
            answers: Vec::new(),
            next_call: 0,
            raft: RaftSettings::default(),
            maintenance,
            limits,
            bootstrap_replicas: bootstrap_replicas.clone(),
            newest: Catalog::new(),
            clock_ahead_ms: 0,
            time_dispute: TimeDispute::default(),
            allocations: 0,
            turn_work_max: 0,
            format_max: ClusterFormat::NEWEST,
        };
        for id in &bootstrap_replicas {
            cluster.start(*id);
        }
        let at = |id: &NodeId| BootstrapNode {
            id: *id,
            client_address: format!("{id}:1"),
            peer_address: format!("{id}:2"),
            http_address: String::new(),
        };
        let txn =
            plan::bootstrap(7, &bootstrap_replicas.iter().map(at).collect::<Vec<_>>()).unwrap();
        assert!(cluster.txn(txn));
        cluster.leader(DATA);
        cluster
    }

    /// Starts a node from its stored state.
    pub fn start(&mut self, id: NodeId) {
        let old = self.nodes.remove(&id);
        let (disk, engine) = match old {
            Some(node) => (node.disk, node.engine),
            None => (MemDisk::new(id.0), MemEngine::default()),
        };
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        let options = LogOptions {
            segment_bytes: 1 << 20,
            record_bytes_max: 512 << 10,
            ..LogOptions::default()
        };
        let (log, recovered) = LogWriter::open(shared, Path::new("log"), options).unwrap();
        let founding = match self.bootstrap_replicas.contains(&id) {
            true => vec![Catalog::system_descriptor(&self.bootstrap_replicas)],
            false => Vec::new(),
        };
        let start = LaneStart {
            engine: Arc::new(engine.clone()) as Arc<dyn Engine>,
            log: log.reader(),
            recovered: recovered.shards,
            lost: recovered.unexplained,
            founding,
        };
        let config = LaneConfig {
            node: id,
            lane: LaneId(0),
            lanes: 1,
            seed: id.0,
            raft: self.raft.clone(),
            limits: self.limits.clone(),
            maintenance: self.maintenance.clone(),
        };
        let lane = Lane::open(config, self.now, start).unwrap();
        let (inputs, view) = (Vec::new(), Catalog::new());
        let node = Node {
            id,
            lane,
            log,
            disk,
            engine,
            inputs,
            tasks: Vec::new(),
            is_up: true,
            persists: 0,
            damaged_shards: DamagedShards::default(),
            rebuild_at: None,
            catch_up_queue: CatchUpQueue::default(),
            view,
        };
        self.nodes.insert(id, node);
    }

    /// Starts a new node and registers it in the catalog.
    pub fn join(&mut self, id: u64) {
        self.start(NodeId(id));
        let record = NodeRecord {
            id: NodeId(id),
            incarnation: atoll_base::Incarnation(1),
            client_address: format!("{id}:1"),
            peer_address: format!("{id}:2"),
            http_address: String::new(),
            unknown: Bytes::new(),
        }
        .with_format(ClusterFormat::NEWEST);
        self.change(|catalog| plan::members::put_node(catalog, &record));
    }

    /// Persists the engine, as a background flush would.
    pub fn persist(&mut self, id: NodeId) {
        self.nodes[&id].engine.persist().unwrap();
    }

    /// Simulates a power loss, which drops unsynced data.
    pub fn crash(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.is_up = false;
        node.inputs.clear();
        node.disk.crash();
        node.engine.crash_to_persisted();
    }

    /// Steps every node once; true when something happened.
    pub fn round(&mut self) -> bool {
        let mut busy = false;
        let mut in_sync = Vec::new();
        let mut mail: Vec<(NodeId, NodeId, Vec<atoll_replica::PeerMessage>)> = Vec::new();
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in ids {
            let node = self.nodes.get_mut(&id).unwrap();
            node.limit_format((!self.misses_format.contains(&id)).then_some(self.format_max));
            if !self.holds_tasks.contains(&id) {
                let results = node.tasks.drain(..).map(|task| task.run(&node.engine));
                node.inputs.extend(results.map(Input::TaskDone));
            }
            let due = node.lane.next_deadline().is_some_and(|at| at <= self.now);
            if !node.is_up || (node.inputs.is_empty() && !due) {
                continue;
            }
            busy = true;
            let mut output = Output::default();
            let wall = Timestamp(self.now.0 / 1_000_000 + self.clock_ahead_ms);
            let mut clock = ClockReading::from(wall);
            clock.dispute = self.time_dispute;
            let turn = || node.lane.turn(self.now, clock, &mut node.inputs, &mut output);
            let work_before = atoll_base::work::total();
            self.allocations += allocation_counter::measure(turn).count_total;
            self.turn_work_max = self.turn_work_max.max(atoll_base::work::total() - work_before);
            if node.damaged_shards.after_turn(&mut node.lane, &mut output).is_some() {
                node.rebuild_at.get_or_insert(self.now);
            }
            if node.lane.needs_catch_up_queue() {
                node.catch_up_queue.exchange(&mut node.lane);
            }
            node.audit();
            node.tasks.append(&mut output.tasks);
            self.answers.append(&mut output.answers);
            mail.extend(output.messages.into_iter().map(|(to, m)| (id, to, m)));
            if let Some(write) = output.write.filter(|_| !self.stalled.contains(&id)) {
                let written = node.log.write(&[write.batch]).unwrap();
                mail.extend(write.after.into_iter().map(|(to, m)| (id, to, m)));
                let (ticket, entries) = (write.ticket, written.entries);
                node.inputs.push(Input::Written { ticket, entries });
            }
            if let Some(request) = output.persist.filter(|_| !self.keeps_nothing) {
                node.engine.persist().unwrap();
                node.persists += 1;
                node.inputs.push(Input::Persisted { request });
            }
            for keyspace in output.dropped {
                node.engine.drop_keyspace(keyspace).unwrap();
            }
            if !output.described.is_empty() {
                let described = node.view.with_newer(output.described);
                node.inputs.push(Input::Catalog(described));
            }
            if !self.cut.contains(&id) {
                in_sync.extend(output.in_sync);
            }
            let has_news = !output.catalog.is_empty();
            let mut changed: Vec<Descriptor> = Vec::new();
            for event in output.catalog {
                changed.extend(node.view.apply(&event).unwrap());
            }
            if has_news {
                node.inputs.push(Input::InSync(node.view.in_sync_since(Revision::ZERO)));
            }
            if !changed.is_empty() {
                node.inputs.push(Input::Format(node.view.format()));
                node.inputs.push(Input::Catalog(changed));
            }
            if node.view.revision() > self.newest.revision() {
                self.newest = node.view.clone();
            }
        }
        for request in in_sync {
            let txn = Op::Txn(plan::in_sync::update([request]));
            let reachable = self.nodes.values().filter(|n| n.is_up && !self.cut.contains(&n.id));
            let leader = reachable.filter(|n| n.lane.leads(ShardId::SYSTEM)).map(|n| n.id).next();
            if let Some(leader) = leader {
                self.call(leader, ShardId::SYSTEM, RequestBody::Command(Command::anonymous(txn)));
            }
        }
        self.update_remote_views();
        for (from, to, mut messages) in mail {
            messages.retain(|m| !(self.loses)(from, to, m));
            let lost = self.cut.contains(&from) || self.cut.contains(&to);
            if let Some(node) = self.nodes.get_mut(&to).filter(|n| n.is_up && !lost) {
                node.inputs.push(Input::Peer { from, messages });
            }
        }
        busy
    }

    /// Supplies the catalog to nodes whose replica of it is missing or has no leader.
    fn update_remote_views(&mut self) {
        let Some(system) = self.newest.shard(ShardId::SYSTEM) else { return };
        let members = system.record.descriptor.members.iter();
        let members: Vec<NodeId> =
            members.filter(|m| m.role != Role::Witness).map(|m| m.node).collect();
        for node in self.nodes.values_mut() {
            let hears = members.contains(&node.id) && node.lane.leader(ShardId::SYSTEM).is_some();
            let is_outside = !hears && !self.cut.contains(&node.id);
            if node.is_up && is_outside && node.view.revision() < self.newest.revision() {
                node.view = self.newest.clone();
                node.inputs.push(Input::InSync(node.view.in_sync_since(Revision::ZERO)));
                node.inputs.push(Input::Format(node.view.format()));
                node.inputs.push(Input::Catalog(node.view.descriptors().cloned().collect()));
            }
        }
    }

    pub fn run(&mut self, how_long: Duration) {
        let end = self.now.after(how_long);
        while self.now < end {
            while self.round() {}
            let up = self.nodes.values().filter(|n| n.is_up);
            let next = up.filter_map(|n| n.lane.next_deadline()).min().unwrap_or(end);
            self.now = next.max(Time(self.now.0 + 1)).min(end);
        }
    }

    pub fn call(&mut self, node: NodeId, shard: ShardId, body: RequestBody) -> u64 {
        self.next_call += 1;
        let id = self.next_call;
        let deadline = self.now.after(5 * SECOND);
        let request =
            ShardRequest { origin: CallerId(1), id, shard, epoch: Epoch::ZERO, deadline, body };
        self.nodes.get_mut(&node).unwrap().inputs.push(Input::Requests(vec![request]));
        id
    }

    /// Submits a batch of requests with their own ids and callers.
    pub fn send(&mut self, node: NodeId, requests: Vec<ShardRequest>) {
        self.nodes.get_mut(&node).unwrap().inputs.push(Input::Requests(requests));
    }

    /// Passes descriptors to a node, as if from the catalog.
    pub fn describe(&mut self, node: NodeId, descriptors: Vec<Descriptor>) {
        self.nodes.get_mut(&node).unwrap().inputs.push(Input::Catalog(descriptors));
    }

    /// Tells `observer` that its link to `node` works, and lets it react.
    pub fn report_up(&mut self, observer: NodeId, node: NodeId) {
        let input = Input::PeerLiveness { node, alive: true };
        self.nodes.get_mut(&observer).unwrap().inputs.push(input);
        self.run(10 * SECOND);
    }

    /// Takes all unclaimed responses.
    pub fn take_answers(&mut self) -> Vec<ShardResponse> {
        std::mem::take(&mut self.answers)
    }

    pub fn answer(&mut self, id: u64) -> Result<ResponseBody, Failure> {
        for _ in 0..1000 {
            if let Some(at) = self.answers.iter().position(|a| a.id == id) {
                return self.answers.remove(at).body;
            }
            self.run(Duration::from_millis(10));
        }
        panic!("call {id} was not answered");
    }

    pub fn ask(
        &mut self,
        node: NodeId,
        shard: ShardId,
        body: RequestBody,
    ) -> Result<ResponseBody, Failure> {
        let id = self.call(node, shard, body);
        self.answer(id)
    }

    /// Sends a request to the leader, retrying on routing errors.
    pub fn ask_leader(
        &mut self,
        shard: ShardId,
        body: &RequestBody,
    ) -> Result<ResponseBody, Failure> {
        for _ in 0..50 {
            let leader = self.leader(shard);
            match self.ask(leader, shard, body.clone()) {
                Err(f) if matches!(f.code, Code::NotLeader | Code::NoLeader | Code::StaleEpoch) => {
                    self.run(Duration::from_millis(50));
                }
                other => return other,
            }
        }
        panic!("no leader of {shard} takes {body:?}");
    }

    /// Waits for a leader; of several, returns that of the highest term.
    pub fn leader(&mut self, shard: ShardId) -> NodeId {
        for _ in 0..200 {
            let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
            let mut best = None;
            for id in ids {
                let node = &self.nodes[&id];
                if node.is_up && !self.cut.contains(&id) && node.lane.leader(shard) == Some(id) {
                    best = best.max(Some((self.status(id, shard).term, id)));
                }
            }
            if let Some((_, id)) = best {
                return id;
            }
            self.run(Duration::from_millis(50));
        }
        panic!("nobody leads shard {shard}");
    }

    pub fn status(&mut self, node: NodeId, shard: ShardId) -> ReplicaStatus {
        match self.ask(node, shard, RequestBody::Status) {
            Ok(ResponseBody::Status(status)) => status,
            other => panic!("status answered {other:?}"),
        }
    }

    pub fn has_replica(&mut self, node: NodeId, shard: ShardId) -> bool {
        self.ask(node, shard, RequestBody::Status).is_ok()
    }

    pub fn put(&mut self, shard: ShardId, key: &str, value: &str) -> Revision {
        let op = Op::Put(PutOp {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(value.as_bytes()),
            ..PutOp::default()
        });
        let body = RequestBody::Command(Command::anonymous(op));
        match self.ask_leader(shard, &body).unwrap() {
            ResponseBody::Command(Reply::Put { revision, .. }) => revision,
            other => panic!("put answered {other:?}"),
        }
    }

    pub fn get(&mut self, shard: ShardId, key: &str) -> Option<Bytes> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let consistency = Consistency::Linearizable;
        match self.ask_leader(shard, &RequestBody::Get { key, at: None, consistency }).unwrap() {
            ResponseBody::Get { kv, .. } => kv.map(|kv| kv.value),
            other => panic!("get answered {other:?}"),
        }
    }

    fn txn(&mut self, txn: TxnOp) -> bool {
        let body = RequestBody::Command(Command::anonymous(Op::Txn(txn)));
        match self.ask_leader(ShardId::SYSTEM, &body).unwrap() {
            ResponseBody::Command(Reply::Txn { succeeded, .. }) => succeeded,
            other => panic!("txn answered {other:?}"),
        }
    }

    /// Commits the transaction that `plan` derives from the newest catalog.
    pub fn change(&mut self, plan: impl Fn(&Catalog) -> Result<Option<TxnOp>, Failure>) {
        for _ in 0..20 {
            self.run(Duration::from_millis(20));
            match plan(&self.newest).unwrap() {
                None => return,
                Some(txn) if self.txn(txn.clone()) => {
                    self.run(Duration::from_millis(50));
                    return;
                }
                Some(_) => {}
            }
        }
        panic!("the catalog changes all the time");
    }

    pub fn wall(&self) -> Timestamp {
        Timestamp(self.now.0 / 1_000_000 + self.clock_ahead_ms)
    }

    pub fn descriptor(&self, shard: ShardId) -> Descriptor {
        self.newest.shard(shard).unwrap().record.descriptor.clone()
    }

    /// Waits until the group matches its descriptor.
    pub fn settle(&mut self, shard: ShardId) -> ConfirmedMembers {
        match self.ask_leader(shard, &RequestBody::Members(Vec::new())).unwrap() {
            ResponseBody::Members(members) => members,
            other => panic!("members answered {other:?}"),
        }
    }

    /// Waits for a membership request to time out, and returns the reason.
    pub fn stuck(&mut self, shard: ShardId) -> String {
        match self.ask_leader(shard, &RequestBody::Members(Vec::new())) {
            Err(failure) => failure.message,
            Ok(other) => panic!("members answered {other:?}"),
        }
    }

    /// Every node of the descriptor has applied all that the leader has.
    pub fn assert_equal(&mut self, shard: ShardId) {
        self.run(SECOND);
        let leader = self.leader(shard);
        let wanted = self.nodes[&leader].lane.applied(shard);
        for member in self.descriptor(shard).members {
            let node = &self.nodes[&member.node];
            if node.is_up {
                assert_eq!(node.lane.applied(shard), wanted, "node {}", node.id);
            }
        }
    }
}
