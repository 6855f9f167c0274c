//! A fake cluster without consensus: real state machines and watch hubs over an in-memory engine,
//! with one copy of each shard and one node as its leader. Tests can drop responses, disconnect,
//! reject commands and move leaders.

#![allow(dead_code, reason = "each test program uses its part of it")]
#![allow(clippy::unwrap_used, reason = "tests panic on unexpected errors")]
#![allow(unreachable_pub, reason = "a module of test programs")]

mod streams;
mod waiters;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::{BatchWriter, Command, Event, KeyEnd, KeyRange, LockReply, Op, Reply};
use atoll_base::{
    Code, Entry, EntryKind, Failure, KeyspaceId, LeaseId, NodeId, Revision, ShardId, Term, Time,
    Timestamp,
};
use atoll_client::link::{
    Answers, BoxFuture, Connection, Connector, InProcessNode, Link, LocalLink,
};
use atoll_client::{Client, ClientBuilder, Options};
use atoll_cluster::catalog::{ClusterRecord, Record};
use atoll_cluster::plan::region::set_region;
use atoll_cluster::plan::{BootstrapNode, bootstrap};
use atoll_cluster::report::{LaneReport, ReplicaReport};
use atoll_cluster::{
    CallerId, Catalog, ConfirmedMembers, Consistency, Descriptor, Include, ReplicaStatus,
    RequestBody, ResponseBody, ShardRequest, ShardResponse, WatchEvents, WatchSpec,
};
use atoll_state_machine::{
    Applied, MachineLimits, Poll, PollLimits, StateMachine, WatchEnd, WatchHub, WatchId,
    WatchLimits, WatchRequest,
};
use atoll_storage::{Engine, MemEngine};
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Capacity of each caller's response queue.
const RESPONSES_QUEUED: usize = 10_000;
/// No transaction ever gets its turn on this key. Other keys have no queue.
pub(crate) const BUSY_KEY: &str = "busy";

struct Shard {
    descriptor: Descriptor,
    state_machine: StateMachine,
    hub: WatchHub,
    leader: NodeId,
    watches: BTreeMap<WatchId, (NodeId, CallerId, u64)>,
    waiters: waiters::Waiters,
}

/// A fault to inject into the next command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// Apply the command, then close the connection without responding.
    Disconnect,
    /// Apply the command and never respond.
    DropResponse,
    /// Reject the command.
    Refuse(Code),
    /// Reject the request as a rate quota does. Only for a filter.
    OverRate,
}

/// Selects requests that are not executed: `Refuse` and `OverRate` reject one, any other fault ignores it.
type Filter = Box<dyn FnMut(&ShardRequest) -> Option<Fault> + Send>;

struct State {
    engine: MemEngine,
    catalog: Catalog,
    shards: BTreeMap<ShardId, Shard>,
    origins: BTreeMap<(NodeId, CallerId), mpsc::Sender<Vec<ShardResponse>>>,
    next_origin: u64,
    next_watch: u64,
    down: Vec<NodeId>,
    silent: Vec<NodeId>,
    faults: VecDeque<Fault>,
    filter: Filter,
    changed_unnoticed: Option<ShardId>,
    applied: Vec<Command>,
    requests: BTreeMap<NodeId, u64>,
    /// Whether keepalives are dropped.
    drops_keepalives: bool,
    /// The leases that each heartbeat named.
    heartbeats: Vec<Vec<LeaseId>>,
}

/// The whole cluster.
#[derive(Clone)]
pub struct Fake {
    state: Arc<Mutex<State>>,
    nodes: u64,
}

impl Fake {
    pub fn new(nodes: u64) -> Self {
        let state = State {
            engine: MemEngine::new(),
            catalog: Catalog::new(),
            shards: BTreeMap::new(),
            origins: BTreeMap::new(),
            next_origin: 0,
            next_watch: 0,
            down: Vec::new(),
            silent: Vec::new(),
            faults: VecDeque::new(),
            filter: Box::new(|_| None),
            changed_unnoticed: None,
            applied: Vec::new(),
            requests: BTreeMap::new(),
            drops_keepalives: false,
            heartbeats: Vec::new(),
        };
        let fake = Self { state: Arc::new(Mutex::new(state)), nodes };
        let ids: Vec<NodeId> = (1..=nodes).map(NodeId).collect();
        let mut state = fake.lock();
        state.apply_descriptor(Catalog::system_descriptor(&ids));
        let node = |id: &NodeId| BootstrapNode {
            id: *id,
            client_address: address(*id),
            peer_address: format!("{id}:peer"),
            http_address: String::new(),
        };
        let txn = bootstrap(1, &ids.iter().map(node).collect::<Vec<_>>()).unwrap();
        state.apply(ShardId::SYSTEM, Command::anonymous(Op::Txn(txn)));
        drop(state);
        fake
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// A builder of clients that reach this cluster through `seed`.
    pub fn builder(&self, seed: u64) -> ClientBuilder {
        Client::builder().links(Arc::new(self.clone())).addresses([address(NodeId(seed))])
    }

    pub async fn client(&self) -> Client {
        self.builder(1).connect().await.unwrap()
    }

    pub async fn client_with(&self, options: Options) -> Client {
        self.builder(1).options(options).connect().await.unwrap()
    }

    pub fn fault(&self, fault: Fault) {
        self.lock().faults.push_back(fault);
    }

    pub fn filter(&self, filter: impl FnMut(&ShardRequest) -> Option<Fault> + Send + 'static) {
        self.lock().filter = Box::new(filter);
    }

    /// From now on the followers of a shard have an epoch that the catalog has not told.
    pub fn change_unnoticed(&self, shard: u64) {
        self.lock().changed_unnoticed = Some(ShardId(shard));
    }

    pub fn clear_faults(&self) {
        self.lock().faults.clear();
    }

    pub fn move_leader(&self, shard: u64, to: u64) {
        let mut state = self.lock();
        state.shards.get_mut(&ShardId(shard)).unwrap().leader = NodeId(to);
        state.leadership_lost(ShardId(shard));
    }

    /// Cuts every connection to a node and refuses new ones until [`Fake::up`].
    pub fn down(&self, node: u64) {
        let mut state = self.lock();
        state.down.push(NodeId(node));
        state.disconnect(NodeId(node));
    }

    /// From now on the node responds to nothing, and its connections stay open.
    pub fn silence(&self, node: u64) {
        self.lock().silent.push(NodeId(node));
    }

    pub fn set_region(&self, node: u64, region: &str) {
        let mut state = self.lock();
        let txn = set_region(&state.catalog, NodeId(node), Some(&region.parse().unwrap()));
        state.apply(ShardId::SYSTEM, Command::anonymous(Op::Txn(txn.unwrap().unwrap())));
    }

    /// Changes the format in the catalog, for the clients that connect afterwards.
    pub fn set_format(&self, format: u64) {
        let mut state = self.lock();
        let record = ClusterRecord { format, ..state.catalog.cluster().unwrap().clone() };
        let record = Record::Cluster(record);
        let (key, value) = (record.key().to_bytes(), record.encode());
        let put = atoll_api::PutOp { key, value, ..Default::default() };
        state.apply(ShardId::SYSTEM, Command::anonymous(Op::Put(put)));
    }

    pub fn up(&self, node: u64) {
        self.lock().down.retain(|n| n.0 != node);
    }

    /// Cuts every connection to every node, once.
    pub fn disconnect(&self) {
        let mut state = self.lock();
        for node in 1..=self.nodes {
            state.disconnect(NodeId(node));
        }
    }

    /// Commands that were applied, retries included, without those of the catalog.
    pub fn applied(&self) -> Vec<Command> {
        self.lock().applied.clone()
    }

    pub fn requests(&self, node: u64) -> u64 {
        self.lock().requests.get(&NodeId(node)).copied().unwrap_or(0)
    }

    /// The number of watches that the nodes serve.
    pub fn watches(&self) -> usize {
        self.lock().shards.values().map(|shard| shard.watches.len()).sum()
    }

    /// Writes a key directly, without a client.
    pub fn put(&self, shard: u64, key: &str, value: &str) -> Revision {
        let op = Op::Put(atoll_api::PutOp {
            key: Bytes::from(key.to_owned()),
            value: Bytes::from(value.to_owned()),
            ..Default::default()
        });
        let mut state = self.lock();
        let reply = state.apply(ShardId(shard), Command::anonymous(op));
        reply.revision().unwrap()
    }

    pub fn compact(&self, shard: u64, revision: Revision) {
        let op = Op::Compact { revision };
        self.lock().apply(ShardId(shard), Command::anonymous(op));
    }
}

pub fn address(node: NodeId) -> String {
    format!("node{node}:1")
}

impl Connector for Fake {
    fn link(&self, wanted: &str) -> Result<Arc<dyn Link>, Failure> {
        let node = (1..=self.nodes).map(NodeId).find(|n| address(*n) == wanted);
        let node = node.unwrap_or(NodeId(99));
        let port = Arc::new(NodePort { fake: self.clone(), node });
        Ok(Arc::new(NodeLink { fake: self.clone(), node, link: LocalLink::new(port) }))
    }
}

/// Refuses connections to a node that is down.
struct NodeLink {
    fake: Fake,
    node: NodeId,
    link: LocalLink,
}

impl Link for NodeLink {
    fn connect(&self) -> BoxFuture<'_, Result<Connection, Failure>> {
        let down = self.node.0 > self.fake.nodes || self.fake.lock().down.contains(&self.node);
        if down {
            return Box::pin(async { Err(Failure::new(Code::Unreachable, "connection refused")) });
        }
        if self.fake.lock().silent.contains(&self.node) {
            return Box::pin(std::future::pending());
        }
        self.link.connect()
    }
}

struct NodePort {
    fake: Fake,
    node: NodeId,
}

impl InProcessNode for NodePort {
    fn attach(&self) -> (CallerId, Answers) {
        let (sender, receiver) = mpsc::channel(RESPONSES_QUEUED);
        let mut state = self.fake.lock();
        state.next_origin += 1;
        let origin = CallerId(state.next_origin);
        state.origins.insert((self.node, origin), sender);
        (origin, Box::pin(ReceiverStream::new(receiver)))
    }

    fn detach(&self, origin: CallerId) {
        let mut state = self.fake.lock();
        state.origins.remove(&(self.node, origin));
        state.forget_watches(|node, o| (node, o) == (self.node, origin));
    }

    fn submit(&self, requests: Vec<ShardRequest>) -> Result<(), Failure> {
        let mut state = self.fake.lock();
        if state.down.contains(&self.node) {
            return Err(Failure::new(Code::Unreachable, "the node is down"));
        }
        for request in requests {
            state.on_request(self.node, request);
        }
        Ok(())
    }

    fn now(&self) -> Time {
        Time::ZERO
    }
}

impl State {
    fn disconnect(&mut self, node: NodeId) {
        self.origins.retain(|(n, _), _| *n != node);
        self.forget_watches(|n, _| n == node);
    }

    fn forget_watches(&mut self, gone: impl Fn(NodeId, CallerId) -> bool) {
        for shard in self.shards.values_mut() {
            shard.waiters.forget(&gone);
            let (hub, watches) = (&mut shard.hub, &mut shard.watches);
            watches.retain(|id, (node, origin, _)| {
                let gone = gone(*node, *origin);
                if gone {
                    hub.cancel(*id);
                }
                !gone
            });
        }
    }

    fn apply_descriptor(&mut self, descriptor: Descriptor) {
        if descriptor.dropped {
            self.shards.remove(&descriptor.shard);
            return;
        }
        if let Some(shard) = self.shards.get_mut(&descriptor.shard) {
            shard.descriptor = descriptor;
            return;
        }
        let range = KeyRange { start: descriptor.start.clone(), end: descriptor.end.clone() };
        let (shard, keyspace) = (descriptor.shard, descriptor.keyspace);
        let limits = MachineLimits::default();
        let state_machine =
            StateMachine::open(shard, keyspace, range, limits, &self.engine).unwrap();
        let hub = WatchHub::new(
            state_machine.revision(),
            WatchLimits { ring_bytes_max: 300, ..WatchLimits::default() },
        );
        let leader = descriptor.members[0].node;
        let (watches, waiters) = (BTreeMap::new(), waiters::Waiters::default());
        self.shards
            .insert(shard, Shard { descriptor, state_machine, hub, leader, watches, waiters });
    }

    fn respond(
        &mut self,
        node: NodeId,
        origin: CallerId,
        id: u64,
        body: Result<ResponseBody, Failure>,
    ) {
        if let Some(sender) = self.origins.get(&(node, origin)) {
            let _ = sender.try_send(vec![ShardResponse { origin, id, body, place: None }]);
        }
    }

    fn on_request(&mut self, node: NodeId, request: ShardRequest) {
        *self.requests.entry(node).or_default() += 1;
        if self.silent.contains(&node) {
            return;
        }
        if let Some(fault) = (self.filter)(&request) {
            let failure = match fault {
                Fault::Refuse(code) => Failure::new(code, "refused by the test"),
                Fault::OverRate => Refusal::RateQuota { keyspace: "k", rate: 2, limit: 1 }.into(),
                Fault::Disconnect | Fault::DropResponse => return,
            };
            return self.respond(node, request.origin, request.id, Err(failure));
        }
        let ShardRequest { origin, id, shard: shard_id, epoch, body, .. } = request;
        let Some(shard) = self.shards.get(&shard_id) else {
            let text = format!("node {node} has no replica of shard {shard_id}");
            return self.respond(node, origin, id, Err(Failure::new(Code::StaleEpoch, text)));
        };
        let is_unnoticed = self.changed_unnoticed == Some(shard_id) && shard.leader != node;
        if epoch.0 != 0 && (epoch < shard.descriptor.epoch || is_unnoticed) {
            let text = format!("shard {shard_id} is at epoch {}", shard.descriptor.epoch);
            return self.respond(node, origin, id, Err(Failure::new(Code::StaleEpoch, text)));
        }
        let stale = |c: &Consistency| matches!(c, Consistency::Stale { .. });
        let anywhere = match &body {
            RequestBody::Get { consistency, .. } | RequestBody::Range { consistency, .. } => {
                stale(consistency)
            }
            RequestBody::CancelWatch { .. } | RequestBody::Status | RequestBody::Report => true,
            _ => false,
        };
        if !anywhere && shard.leader != node {
            let failure =
                Failure::new(Code::NotLeader, format!("shard {shard_id} is led elsewhere"))
                    .with_leader(Some(shard.leader));
            return self.respond(node, origin, id, Err(failure));
        }
        match body {
            RequestBody::Command(command) => self.command(node, origin, id, shard_id, command),
            RequestBody::Watch(spec) => self.watch(node, origin, id, shard_id, spec),
            RequestBody::KeepAlive { .. }
            | RequestBody::Lease { .. }
            | RequestBody::Leases { .. }
            | RequestBody::Lock { .. }
            | RequestBody::Observe { .. } => self.on_query((node, origin, id), shard_id, body),
            RequestBody::Stream(query) => self.on_stream_query((node, origin, id), shard_id, query),
            RequestBody::Barrier { range } => {
                let body = self.barrier(shard.descriptor.keyspace, &range);
                self.respond(node, origin, id, body);
            }
            RequestBody::Report => {
                let held = self.shards.values().filter(|it| it.descriptor.role_of(node).is_some());
                let replicas = held.map(|it| ReplicaReport {
                    shard: it.descriptor.shard,
                    is_leader: it.descriptor.members[0].node == node,
                    is_ready: true,
                    ..ReplicaReport::default()
                });
                let replicas = replicas.collect();
                let report = LaneReport { node, lanes: 1, replicas, is_disk_low: false };
                self.respond(node, origin, id, Ok(ResponseBody::Report(report)));
            }
            other => {
                let body = self.read(node, origin, shard_id, other);
                self.respond(node, origin, id, body);
            }
        }
    }

    /// All shards of the fake stand still while it serves a request.
    fn barrier(&self, keyspace: KeyspaceId, range: &KeyRange) -> Result<ResponseBody, Failure> {
        let mut parts = Vec::new();
        for shard in self.catalog.shards_in(keyspace, &range.start, range.end.as_deref()) {
            let state_machine = &self.shards[&shard.shard].state_machine;
            let Some(part) = range.intersection(&shard.range()) else { continue };
            if !state_machine.intents_in(&part).is_empty() {
                return Err(Failure::new(Code::Conflict, "a key is locked"));
            }
            parts.push((part, state_machine.revision()));
        }
        Ok(ResponseBody::Barrier(parts))
    }

    fn command(
        &mut self,
        node: NodeId,
        origin: CallerId,
        id: u64,
        shard: ShardId,
        command: Command,
    ) {
        let fault = if shard == ShardId::SYSTEM { None } else { self.faults.pop_front() };
        if let Some(Fault::Refuse(code)) = fault {
            let failure = Failure::new(code, "refused by the test");
            return self.respond(node, origin, id, Err(failure));
        }
        let body = match self.apply(shard, command) {
            Reply::Failed(failure) | Reply::FailedAt(failure, _) => Err(failure),
            Reply::Lock(LockReply::Queued { claim }) => {
                self.wait(shard, claim, (node, origin, id));
                match fault {
                    Some(Fault::Disconnect) => self.disconnect(node),
                    Some(Fault::DropResponse) => self.stop_waiting(node, origin, id),
                    _ => {}
                }
                return;
            }
            reply => Ok(ResponseBody::Command(reply)),
        };
        match fault {
            Some(Fault::Disconnect) => self.disconnect(node),
            Some(Fault::DropResponse) => {}
            _ => self.respond(node, origin, id, body),
        }
    }

    fn read(
        &mut self,
        node: NodeId,
        origin: CallerId,
        shard: ShardId,
        body: RequestBody,
    ) -> Result<ResponseBody, Failure> {
        let shard = self.shards.get_mut(&shard).unwrap();
        let state_machine = &shard.state_machine;
        let staleness = Duration::ZERO;
        let body = match body {
            RequestBody::TxnGet(get) if get.key == BUSY_KEY => return Ok(ResponseBody::Queued),
            RequestBody::TxnGet(get) => get.plain(),
            other => other,
        };
        let is_locked = match &body {
            RequestBody::Get { key, at: None, .. } => state_machine.is_locked(key, &KeyEnd::Single),
            RequestBody::Range { query, .. } if query.at.is_none() => {
                state_machine.is_locked(&query.start, &query.end)
            }
            RequestBody::Check { compares } => {
                compares.iter().any(|c| state_machine.is_locked(&c.key, &c.end))
            }
            RequestBody::Revision { range } => {
                !state_machine.writers(&range.start, &range.key_end()).is_empty()
            }
            _ => false,
        };
        if is_locked {
            // A real leader lets the read wait.
            return Err(Failure::new(Code::Conflict, "a key is locked"));
        }
        match body {
            RequestBody::Get { key, at, .. } => {
                let kv = state_machine.get(&self.engine, &key, at)?;
                Ok(ResponseBody::Get { kv, revision: state_machine.revision(), staleness })
            }
            RequestBody::Range { query, .. } => {
                let page = state_machine.range(&*self.engine.view(), &query)?;
                Ok(ResponseBody::Range { page, newest: state_machine.revision(), staleness })
            }
            RequestBody::CancelWatch { watch } => {
                let wanted = (node, origin, watch);
                shard.watches.retain(|id, owner| {
                    if *owner == wanted {
                        shard.hub.cancel(*id);
                    }
                    *owner != wanted
                });
                Ok(ResponseBody::WatchCancelled)
            }
            RequestBody::Check { compares } => {
                state_machine.check_compares(&self.engine, &compares).map(ResponseBody::Checked)
            }
            RequestBody::Revision { .. } | RequestBody::AwaitResolved => {
                Ok(ResponseBody::Revision(state_machine.revision()))
            }
            RequestBody::KeepHistory { .. } => {
                Ok(ResponseBody::HistoryKept { from: state_machine.revision() })
            }
            RequestBody::History => {
                let mut history = atoll_client::ShardHistory::default();
                (history.is_default, history.is_undo_window_default) = (true, true);
                Ok(ResponseBody::History(Box::new(history)))
            }
            RequestBody::DelayWrites { .. } => Ok(ResponseBody::WritesDelayed),
            RequestBody::Transfer(to) => {
                shard.leader = to;
                Ok(ResponseBody::Transferred)
            }
            RequestBody::Members(_) => Ok(ResponseBody::Members(ConfirmedMembers {
                epoch: shard.descriptor.epoch,
                ..ConfirmedMembers::default()
            })),
            RequestBody::Status => Ok(ResponseBody::Status(ReplicaStatus {
                node,
                shard: state_machine.shard(),
                leader: Some(shard.leader),
                revision: state_machine.revision(),
                state: if shard.leader == node { "leader" } else { "follower" },
                ..ReplicaStatus::default()
            })),
            // The balancer goes by counts then.
            RequestBody::Scrub(_) => Err(Failure::new(Code::Unsupported, "no usage is measured")),
            RequestBody::NodeHealth => Err(Failure::new(Code::Unsupported, "it has no links")),
            RequestBody::Reserve(_) => Ok(ResponseBody::Reserved),
            other => panic!("not offered by the fake: {other:?}"),
        }
    }

    fn watch(&mut self, node: NodeId, origin: CallerId, id: u64, shard: ShardId, spec: WatchSpec) {
        self.next_watch += 1;
        let watch = WatchId(self.next_watch);
        let at = self.shards.get_mut(&shard).unwrap();
        let from = spec.from.unwrap_or(at.hub.through().next());
        let request = WatchRequest {
            start: spec.start,
            end: spec.end,
            from: Some(from),
            no_put: spec.puts == Include::No,
            no_delete: spec.deletes == Include::No,
            prev_kv: spec.previous == Include::Yes,
            fragment: false,
        };
        let registered = at.hub.register(watch, request, &at.state_machine);
        let response = registered.map(|()| {
            at.watches.insert(watch, (node, origin, id));
            ResponseBody::WatchStarted { from }
        });
        self.respond(node, origin, id, response);
        self.feed_watches(shard);
    }

    fn feed_watches(&mut self, shard: ShardId) {
        loop {
            let at = self.shards.get_mut(&shard).unwrap();
            let Some(watch) = at.hub.next_ready() else { return };
            let Some(&(node, origin, id)) = at.watches.get(&watch) else { continue };
            let limits = PollLimits::default();
            let body = match at.hub.poll(watch, &at.state_machine, &self.engine, limits).unwrap() {
                Poll::Batch(batch) => ResponseBody::Watch(WatchEvents {
                    events: batch.events,
                    through: batch.through,
                }),
                Poll::Ended(WatchEnd::Compacted { compact_revision }) => {
                    ResponseBody::WatchCompacted { compacted: compact_revision }
                }
                Poll::Ended(WatchEnd::Unknown) => continue,
            };
            self.respond(node, origin, id, Ok(body));
        }
    }

    fn apply(&mut self, shard: ShardId, command: Command) -> Reply {
        if shard != ShardId::SYSTEM {
            self.applied.push(command.clone());
        }
        let at = self.shards.get_mut(&shard).unwrap();
        let mut batch = BatchWriter::new(Timestamp(1));
        batch.push(&command);
        let index = at.state_machine.applied().next();
        let payload = batch.finish();
        let entry = Entry { term: Term(1), index, kind: EntryKind::Commands, payload };
        let mut replies = Vec::new();
        let mut apply = at.state_machine.begin(&self.engine);
        apply.apply(&entry, &mut replies).unwrap();
        let Applied { writes, events, effects, .. } = apply.finish().unwrap();
        self.engine.write(writes).unwrap();
        self.apply_effects(shard, effects);
        let at = self.shards.get_mut(&shard).unwrap();
        at.hub.feed(events.clone(), at.state_machine.revision());
        self.feed_watches(shard);
        if shard == ShardId::SYSTEM {
            self.learn(&events);
        }
        replies.remove(0)
    }

    fn learn(&mut self, events: &[Event]) {
        for event in events {
            for descriptor in self.catalog.apply(event).unwrap() {
                self.apply_descriptor(descriptor);
            }
        }
    }
}
