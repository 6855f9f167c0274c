//! A stage with whole nodes in the simulator's world, and clients that the script drives.
//!
//! The catalog is on nodes 1 to 3. Only the messages of the scene's own shards are shown.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::{Command, Op, PutOp, TxnStep, Write};
use atoll_base::injected_bug::{InjectedBug, inject};
use atoll_base::{Epoch, Failure, NodeId, Role, ShardId, Time, VersionVector};
use atoll_cluster::catalog::{Record, ShardRecord};
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::{
    Consistency, Copies, Descriptor, LeaderlessOp, LeaderlessRequest, Protocol, ReportedState,
    RequestBody, ResponseBody, ShardRequest,
};
use atoll_state_machine::{MachineLimits, StateMachine, VersionStore};
use bytes::Bytes;

use super::peer_words;
use super::step::{Message, Run, Stage, State, Step, WAITING};
use crate::check::Violation;
use crate::client::inbox::Inbox;
use crate::fabric::Packet;
use crate::network::Place;
use crate::timeline::{Delivery, call_words};
use crate::world::large::LargeCluster;
use crate::world::node::SimNode;
use crate::world::{World, index};

/// The participant that stands for the nodes of the catalog.
pub(super) const CATALOG: &str = "catalog";
/// The name of the lock, in a scene that has one.
pub(super) const LOCK: &str = "report";
/// No script waits longer than this for anything.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The messages that follow an event, such as late acknowledgements, take less than this.
const MOMENT: Duration = Duration::from_millis(5);

pub(super) type Response = Result<ResponseBody, Failure>;

pub(super) struct ClusterStage {
    pub(super) cluster: LargeCluster,
    /// Which messages matter to the scene.
    pub(super) shows: fn(&Message) -> bool,
    /// Clients, nodes such as `node 2`, and perhaps [`CATALOG`].
    participants: &'static [&'static str],
    clients: BTreeMap<&'static str, Client>,
    /// The shards of the scene, each with its only key.
    shards: Vec<(ShardId, &'static str)>,
    last_request: u64,
    steps: Vec<Step>,
}

struct Client {
    number: u32,
    inbox: Inbox,
    /// The request whose response it has not taken.
    open: Option<u64>,
    role: &'static str,
    note: Option<String>,
}

impl ClusterStage {
    pub(super) fn new(participants: &'static [&'static str], bug: Option<InjectedBug>) -> Self {
        inject(bug);
        let nodes = participants.iter().filter_map(|it| node_id(it)).max();
        let cluster = LargeCluster::for_scene(nodes.expect("a scene has nodes"));
        let mut cluster = cluster.expect("a cluster without faults starts");
        let mut clients = BTreeMap::new();
        for name in participants.iter().filter(|it| **it != CATALOG && node_id(it).is_none()) {
            let inbox = Inbox::default();
            let number = cluster.add_client(inbox.clone());
            clients.insert(*name, Client { number, inbox, open: None, role: "client", note: None });
        }
        Self {
            cluster,
            shows: |it| !peer_words::is_probe(&it.text),
            participants,
            clients,
            shards: Vec::new(),
            last_request: 0,
            steps: Vec::new(),
        }
    }

    /// Creates a keyspace for one key, with one shard on these nodes. The first of them leads.
    pub(super) fn create(
        &mut self,
        key: &'static str,
        protocol: Protocol,
        on: &[u64],
    ) -> Descriptor {
        let (replicas, shards) = (Some(on.len() as u32), Some(1));
        let spec = KeyspaceSpec { protocol, replicas, shards, ..KeyspaceSpec::new(key) };
        let mut planned =
            plan::create_keyspace(self.cluster.catalog(), &spec).expect("it is valid");
        let mut shard = planned.shards.remove(0);
        shard.members.iter_mut().zip(on).for_each(|(member, id)| member.node = NodeId(*id));
        let record =
            Record::Shard(ShardRecord { descriptor: shard.clone(), unknown: Bytes::new() });
        planned.txn.then.retain(|step| !places_shard(step));
        planned.txn.then.push(TxnStep::put(record.key().to_bytes(), record.encode()));
        planned.txn.then.extend(plan::in_sync::first_record(&shard, 1));
        self.world().observer.logs.voters(shard.shard, on.iter().copied().map(NodeId));
        let created =
            self.cluster.change(|it| Ok(it.keyspace(key).is_none().then(|| planned.txn.clone())));
        created.expect("the catalog takes the keyspace");
        self.shards.push((shard.shard, key));
        self.wait_until(|it| {
            protocol.is_hashed() || it.node(NodeId(on[0])).lanes().any(|it| it.leads(shard.shard))
        });
        // The replicas get to know each other, which is no part of the scene.
        self.wait(Duration::from_secs(1));
        self.take_messages();
        shard
    }

    pub(super) fn world(&mut self) -> &mut World {
        &mut self.cluster.world
    }

    /// Sends a request and waits for its response.
    pub(super) fn call(&mut self, client: &str, to: (u64, ShardId), body: RequestBody) -> Response {
        self.send(client, to, body);
        self.response(client)
    }

    /// Sends a request to a node's replica of a shard.
    pub(super) fn send(&mut self, client: &str, (node, shard): (u64, ShardId), body: RequestBody) {
        self.last_request += 1;
        let id = self.last_request;
        self.client(client).open = Some(id);
        let (from, to) = (Place::Client(self.client(client).number), Place::Node(NodeId(node)));
        let fabric = &mut self.world().fabric;
        let (origin, epoch, deadline) = (fabric.connect(), Epoch::ZERO, Time::ZERO);
        let request = Box::new(ShardRequest { origin, id, shard, epoch, deadline, body });
        fabric.stream(from, to, origin, Packet::Request { request, within: WAIT_MAX });
    }

    /// Waits for the response to a client's last request.
    pub(super) fn response(&mut self, client: &str) -> Response {
        self.wait_until(|it| !it.clients[client].is_waiting());
        let client = self.client(client);
        client.open.take().and_then(|id| client.inbox.take(id)).expect("it has sent a request")
    }

    pub(super) fn is_waiting(&self, client: &str) -> bool {
        self.clients[client].is_waiting()
    }

    /// Describes a client, whose life is in the hands of the script.
    pub(super) fn describe(&mut self, client: &str, role: &'static str, note: Option<String>) {
        let client = self.client(client);
        (client.role, client.note) = (role, note);
    }

    pub(super) fn stop(&mut self, node: u64) {
        self.world().crash(index(NodeId(node)));
    }

    /// Cuts the links between a node and these others.
    pub(super) fn cut(&mut self, node: u64, others: &[u64]) {
        let others: Vec<_> = others.iter().map(|id| Place::Node(NodeId(*id))).collect();
        self.world().fabric.network.part(&[Place::Node(NodeId(node))], &others);
    }

    /// Ends all cuts and losses.
    pub(super) fn heal(&mut self) {
        self.world().fabric.network.heal();
        self.world().fabric.loses = None;
    }

    /// Lets the messages arrive that are on their way, and their responses.
    pub(super) fn settle(&mut self) {
        self.wait(MOMENT);
    }

    pub(super) fn wait(&mut self, time: Duration) {
        self.cluster.run_scene_for(time);
    }

    /// Runs until a participant's state has this fact.
    pub(super) fn wait_for(&mut self, name: &str, fact: &str) {
        self.wait_until(|it| it.state(name).text.split("; ").any(|it| it == fact));
    }

    #[track_caller]
    pub(super) fn wait_until(&mut self, holds: impl Fn(&Self) -> bool) {
        let deadline = self.world().fabric.now().after(WAIT_MAX);
        while !holds(self) {
            let is_in_time = self.world().fabric.now() < deadline;
            assert!(is_in_time, "the script waits in vain: {:#?}", self.states());
            self.wait(Duration::from_micros(200));
        }
    }

    /// The state machine of a node's replica.
    pub(super) fn machine(&self, node: NodeId, shard: ShardId) -> Option<&StateMachine> {
        self.node(node).lanes().find_map(|lane| lane.state_machine(shard))
    }

    /// Ends the run. `checked` is what a checker has said of the responses that the script got.
    pub(super) fn finish(mut self, checked: Result<(), Violation>) -> Run {
        let mut violations = self.world().observer.findings.take().unwrap_or_default();
        violations.extend(checked.err());
        Run { steps: self.steps, violations }
    }

    fn client(&mut self, name: &str) -> &mut Client {
        self.clients.get_mut(name).expect("the scene has this client")
    }

    fn node(&self, id: NodeId) -> &SimNode {
        &self.cluster.world.nodes[index(id)]
    }

    fn name(&self, place: Place) -> Option<&'static str> {
        let mut all = self.participants.iter().copied();
        match place {
            Place::Client(number) => {
                all.find(|it| self.clients.get(it).is_some_and(|it| it.number == number))
            }
            Place::Node(id) => {
                all.clone().find(|it| node_id(it) == Some(id)).or(all.find(|it| *it == CATALOG))
            }
        }
    }

    fn words(&self, packet: &Packet) -> Vec<String> {
        match packet {
            Packet::Request { request, .. } => vec![call_words::request(&request.body)],
            Packet::Answer(answer) => vec![call_words::response(&answer.body)],
            Packet::Peer(all) => {
                let own = all.iter().filter(|it| self.shards.iter().any(|(id, _)| *id == it.shard));
                own.filter_map(|it| peer_words::peer(&it.body)).collect()
            }
            Packet::InSync(txn) => txn.then.iter().filter_map(in_sync_request).collect(),
            Packet::Catalog(catalog) => {
                let records = self.shards.iter().filter_map(|(id, _)| catalog.in_sync(*id));
                records.map(|it| format!("names {} as the primary", list(it.primary))).collect()
            }
            _ => Vec::new(),
        }
    }

    fn state(&self, name: &str) -> State {
        if let Some(client) = self.clients.get(name) {
            let waiting = client.is_waiting().then(|| WAITING.to_owned());
            let facts: Vec<_> = client.note.clone().into_iter().chain(waiting).collect();
            return State::new(name, client.role, &facts);
        }
        match node_id(name).map(|id| self.node(id)) {
            None => State::new(name, "", &self.catalog_facts()),
            Some(node) if node.running.is_none() => State::new(name, "stopped", &[]),
            Some(node) => {
                let (role, facts) = self.replica(node).unwrap_or(("", vec!["no copy".to_owned()]));
                State::new(name, if self.is_cut_off(node.id) { "cut off" } else { role }, &facts)
            }
        }
    }

    fn is_cut_off(&self, id: NodeId) -> bool {
        let network = &self.cluster.world.fabric.network;
        let mut others =
            self.participants.iter().filter_map(|it| node_id(it)).filter(|it| *it != id);
        let is_cut = |other| network.is_cut(Place::Node(id), Place::Node(other));
        others.clone().next().is_some() && others.all(is_cut)
    }

    /// The role and the data of a node's replica, if it has one.
    fn replica(&self, node: &SimNode) -> Option<(&'static str, Vec<String>)> {
        let statuses: Vec<_> = node.lanes().flat_map(|lane| lane.statuses()).collect();
        let (status, key) = self.shards.iter().find_map(|(shard, key)| {
            Some((statuses.iter().find(|it| it.shard == *shard)?, *key))
        })?;
        let shard = self.cluster.catalog().live_shard(status.shard)?;
        let role = match (shard.protocol, status.state()) {
            (Protocol::Leaderless, _) => return Some(("replica", versions(node, shard, key))),
            _ if shard.members.len() == 1 => "replica",
            (Protocol::PrimaryBackup, ReportedState::Leader) => "primary",
            (Protocol::PrimaryBackup, _) => "backup",
            (_, ReportedState::Leader) => "leader",
            (_, ReportedState::Follower) => "follower",
            (_, ReportedState::Candidate) => "candidate",
            (_, ReportedState::Removed) => "",
            _ => "learner",
        };
        let machine = self.machine(node.id, shard.shard);
        let stored = machine.and_then(|it| it.get(&node.engine, key.as_bytes(), None).ok()?);
        let value = stored.map(|it| call_words::pair(&it.key, &it.value));
        let mut facts = vec![value.unwrap_or_else(|| "no data".to_owned())];
        facts.extend(machine.into_iter().flat_map(|it| locks(it, key)));
        Some((role, facts))
    }

    fn catalog_facts(&self) -> Vec<String> {
        let (catalog, (id, _)) = (self.cluster.catalog(), self.shards[0]);
        if let Some(record) = catalog.in_sync(id) {
            let primary = format!("primary: {}", list(record.primary));
            return vec![primary, format!("in sync: {}", list(record.nodes.iter().copied()))];
        }
        let members = catalog.live_shard(id).into_iter().flat_map(|it| &it.members);
        let with = |role| members.clone().filter(move |it| it.role == role).map(|it| it.node);
        let learner = with(Role::Learner).next().map(|node| format!("learner: node {node}"));
        [format!("voters: {}", list(with(Role::Voter)))].into_iter().chain(learner).collect()
    }
}

impl Stage for ClusterStage {
    fn take_messages(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        let sent = self.world().fabric.sent.replace(Vec::new()).unwrap_or_default();
        for (Delivery { from, to, arrives, .. }, packet) in sent {
            let is_stopped = matches!(to, Place::Node(id) if self.node(id).running.is_none());
            let is_lost = arrives.is_none() || is_stopped;
            let Some((from, to)) = self.name(from).zip(self.name(to)) else { continue };
            // A request for the catalog goes to all nodes, and only those of the catalog use it.
            if from == to || matches!(packet, Packet::InSync(_)) && to != CATALOG {
                continue;
            }
            let message = |text| Message { is_lost, ..Message::new(from, to, text) };
            messages.extend(self.words(&packet).into_iter().map(message).filter(self.shows));
        }
        messages
    }

    fn states(&mut self) -> Vec<State> {
        self.cluster.inspect_for_scene();
        self.participants.iter().map(|name| self.state(name)).collect()
    }

    fn steps(&mut self) -> &mut Vec<Step> {
        &mut self.steps
    }
}

impl Client {
    fn is_waiting(&self) -> bool {
        self.open.is_some_and(|id| !self.inbox.has(id))
    }
}

pub(super) fn command(op: Op) -> RequestBody {
    RequestBody::Command(Command::anonymous(op))
}

pub(super) fn put(key: &'static str, value: u64) -> Op {
    Op::Put(PutOp { key: key.into(), value: value.to_string().into(), ..PutOp::default() })
}

pub(super) fn get(key: &'static str) -> RequestBody {
    RequestBody::Get { key: key.into(), at: None, consistency: Consistency::Linearizable }
}

pub(super) fn leaderless_put(
    key: &'static str,
    value: &'static str,
    copies: Copies,
) -> RequestBody {
    let op = LeaderlessOp::Write(vec![Write::put(key, value)]);
    RequestBody::Leaderless(LeaderlessRequest { op, copies, after: VersionVector::EMPTY })
}

pub(super) fn leaderless_get(key: &'static str, copies: Copies) -> RequestBody {
    let op = LeaderlessOp::Versions { key: key.into() };
    RequestBody::Leaderless(LeaderlessRequest { op, copies, after: VersionVector::EMPTY })
}

/// The number that a get has returned.
pub(super) fn number(response: Response) -> u64 {
    let Ok(ResponseBody::Get { kv: Some(kv), .. }) = response else { panic!("{response:?}") };
    String::from_utf8_lossy(&kv.value).parse().expect("scripts write numbers")
}

fn node_id(name: &str) -> Option<NodeId> {
    name.strip_prefix("node ")?.parse().ok().map(NodeId)
}

fn record_of(step: &TxnStep) -> Option<Record> {
    let TxnStep::Put(put) = step else { return None };
    Record::decode(&put.key, &put.value).ok()?
}

fn places_shard(step: &TxnStep) -> bool {
    matches!(record_of(step), Some(Record::Shard(_) | Record::InSync(..)))
}

fn in_sync_request(step: &TxnStep) -> Option<String> {
    let TxnStep::Txn(request) = step else { return None };
    let Record::InSync(_, record) = request.then.iter().find_map(record_of)? else { return None };
    let (primary, in_sync) = (list(record.primary), list(record.nodes));
    Some(format!("asks to record {primary} as the primary, and {in_sync} as in sync"))
}

/// The versions of a key on a leaderless replica.
fn versions(node: &SimNode, shard: &Descriptor, key: &str) -> Vec<String> {
    let state = VersionStore::load(shard.shard, &node.engine).expect("the engine has no faults");
    let store = state
        .map(|it| VersionStore::new(shard.shard, shard.keyspace, MachineLimits::default(), it));
    let row = store.and_then(|it| it.get(&node.engine, key.as_bytes()).ok()).unwrap_or_default();
    let pairs = row.versions().iter().map(|it| call_words::pair(key.as_bytes(), &it.value));
    if row.first().is_none() { vec!["no data".to_owned()] } else { pairs.collect() }
}

/// The holder of the lock, and what unfinished transactions have left in a shard.
fn locks(machine: &StateMachine, key: &str) -> Vec<String> {
    let holders = machine.lock(LOCK.as_bytes()).into_iter().flat_map(|it| it.busy.holders);
    let held = holders.map(|it| format!("the lock is held with token {}", it.token));
    let unfinished = machine.unsettled().map(|it| match it.part == it.anchor {
        true => "keeps the decision to commit".to_owned(),
        false => format!("a prepared write locks {key}"),
    });
    held.chain(unfinished).collect()
}

fn list(nodes: impl IntoIterator<Item = NodeId>) -> String {
    let mut ids: Vec<_> = nodes.into_iter().map(|it| it.to_string()).collect();
    ids.sort();
    match &ids[..] {
        [] => "none".to_owned(),
        [only] => format!("node {only}"),
        [others @ .., last] => format!("nodes {} and {last}", others.join(", ")),
    }
}
