//! The client by which [`crate::check::availability`] judges whether a shard serves.
//!
//! For each shard it alternates between a write and a linearizable read of one key. Unlike the other
//! simulated clients, it gets no help in finding a replica: it has no short timeouts, and
//! never picks a node at random. The client library's own code routes each request, decides each
//! retry and searches for the successor of a silent leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::{Command, DeleteOp, KeyEnd, Op, Reply, TxnOp};
use atoll_base::{Code, Epoch, Failure, Happened, KeyspaceId, NodeId, Rng, ShardId, Time};
use atoll_cluster::call::{Call, CommandIds, Retries};
use atoll_cluster::retry::{RetryPolicy, Target};
use atoll_cluster::routing::{self, LeaderSearch};
use atoll_cluster::{
    CallerId, Catalog, Consistency, Descriptor, Protocol, RequestBody, ResponseBody, ShardRequest,
    ShardResponse,
};
use bytes::Bytes;

use super::ClientContext;
use super::agent::Agent;
use crate::fabric::{Event, Token};

/// How often the prober looks at its deadlines.
const TICK: Duration = Duration::from_millis(20);
/// The pause after a shard has served a write and a read.
const PAUSE: Duration = Duration::from_millis(300);
/// The checker's bound ends a run long before this.
const CALL_TIMEOUT: Duration = Duration::from_secs(600);

/// The prober of a run. It is idle unless it is given shards.
pub(crate) struct Prober {
    probes: BTreeMap<ShardId, Probe>,
    /// The shards that have served a write and then a read since [`Self::take_served`].
    served: BTreeSet<ShardId>,
    client: Client,
    is_ticking: bool,
}

/// What all calls share.
struct Client {
    number: u32,
    rng: Rng,
    retries: Retries,
    catalog: Catalog,
    leaders: BTreeMap<ShardId, NodeId>,
    rotations: BTreeMap<ShardId, routing::MemberRotation>,
    /// Children of a split whose keys the parent has refused.
    split_off: BTreeSet<ShardId>,
    streams: BTreeMap<NodeId, CallerId>,
    last_request: u64,
}

/// The calls for one key.
struct Probe {
    keyspace: KeyspaceId,
    key: Bytes,
    body: RequestBody,
    call: Call,
    ids: CommandIds,
    /// When the next attempt is sent, if none is in flight.
    due: Time,
    attempt: Option<Attempt>,
}

/// A request in flight.
struct Attempt {
    id: u64,
    node: NodeId,
    sent: Time,
    shard: Descriptor,
    /// The child of a split, if the request went to its parent instead.
    child: Option<ShardId>,
    search: Option<LeaderSearch>,
    /// The search's requests in flight, by id.
    asked: BTreeMap<u64, (NodeId, Time)>,
}

impl Prober {
    pub(crate) fn new(number: u32) -> Self {
        let mut rng = Rng::new(u64::from(number));
        let client = Client {
            number,
            retries: Retries::new(RetryPolicy::default(), rng.fork()),
            rng,
            catalog: Catalog::new(),
            leaders: BTreeMap::new(),
            rotations: BTreeMap::new(),
            split_off: BTreeSet::new(),
            streams: BTreeMap::new(),
            last_request: 0,
        };
        Self { probes: BTreeMap::new(), served: BTreeSet::new(), client, is_ticking: false }
    }

    /// From now on probes these shards and no others. `catalog` is the client's map of the cluster.
    pub(crate) fn probe(
        &mut self,
        shards: &[Descriptor],
        catalog: Catalog,
        ctx: &mut ClientContext<'_>,
    ) {
        self.client.catalog = catalog;
        self.probes.retain(|shard, _| shards.iter().any(|it| it.shard == *shard));
        for shard in shards {
            self.probes.entry(shard.shard).or_insert_with(|| Probe::new(shard));
        }
        if !self.is_ticking {
            self.tick(ctx);
        }
    }

    /// Cancels all calls.
    pub(crate) fn stop(&mut self) {
        self.probes.clear();
        self.served.clear();
    }

    pub(crate) fn take_served(&mut self) -> BTreeSet<ShardId> {
        std::mem::take(&mut self.served)
    }

    fn tick(&mut self, ctx: &mut ClientContext<'_>) {
        for probe in self.probes.values_mut() {
            probe.advance(&mut self.client, ctx);
        }
        self.is_ticking = !self.probes.is_empty();
        if self.is_ticking {
            let token = Token { slot: 0, number: 0 };
            ctx.fabric.queue.after(TICK, Event::Client { client: self.client.number, token });
        }
    }
}

impl Agent for Prober {
    fn start(&mut self, _: &mut ClientContext<'_>) {}

    fn on_timer(&mut self, _: Token, ctx: &mut ClientContext<'_>) {
        self.tick(ctx);
    }

    fn on_broken(&mut self, node: NodeId, origin: CallerId, ctx: &mut ClientContext<'_>) {
        if self.client.streams.get(&node) != Some(&origin) {
            return;
        }
        self.client.streams.remove(&node);
        for probe in self.probes.values_mut() {
            if probe.attempt.as_ref().is_some_and(|it| it.node == node) {
                let lost = Failure::new(Code::Indeterminate, "the stream broke");
                probe.on_failure(lost, &mut self.client, ctx);
            }
        }
    }

    fn on_answer(&mut self, answer: ShardResponse, ctx: &mut ClientContext<'_>) {
        let now = ctx.fabric.now();
        for (shard, probe) in &mut self.probes {
            let Some(attempt) = &mut probe.attempt else { continue };
            if let Some(leader) = attempt.on_status(&answer, now) {
                let text = format!("node {} does not respond, and another leads", attempt.node);
                let moved = Failure::new(Code::NotLeader, text).with_leader(Some(leader));
                return probe.on_failure(
                    moved.with_happened(Happened::Maybe),
                    &mut self.client,
                    ctx,
                );
            }
            if attempt.id != answer.id {
                continue;
            }
            match answer.body {
                Ok(ResponseBody::Command(Reply::Failed(failure))) | Err(failure) => {
                    probe.on_failure(failure, &mut self.client, ctx);
                }
                Ok(ResponseBody::Get { .. }) => {
                    self.served.insert(*shard);
                    probe.begin(write(probe.keyspace, &probe.key), now.after(PAUSE));
                }
                Ok(_) => probe.begin(read(&probe.key), now),
            }
            return;
        }
    }
}

impl Probe {
    fn new(shard: &Descriptor) -> Self {
        // No workload has a key between a shard's first one and this.
        let key = Bytes::from([&shard.start[..], b"\0probe"].concat());
        let body = write(shard.keyspace, &key);
        let (call, ids) = (call_for(&body), CommandIds::default());
        Self { keyspace: shard.keyspace, key, body, call, ids, due: Time::ZERO, attempt: None }
    }

    /// Ends the call in progress, and begins the next at `due`.
    fn begin(&mut self, body: RequestBody, due: Time) {
        if let RequestBody::Command(Command { id: Some(id), .. }) = self.body {
            self.ids.acknowledge(id);
        }
        self.call = call_for(&body);
        self.body = body;
        self.due = due;
        self.attempt = None;
    }

    /// Sends what is due.
    fn advance(&mut self, client: &mut Client, ctx: &mut ClientContext<'_>) {
        let now = ctx.fabric.now();
        match &mut self.attempt {
            None if now >= self.due => self.send(client, ctx),
            None => {}
            Some(attempt) if attempt.shard.protocol != Protocol::Leaderless => {
                attempt.search_leader(client, ctx);
            }
            Some(attempt)
                if self
                    .call
                    .attempt_timeout(Protocol::Leaderless)
                    .is_some_and(|it| now.since(attempt.sent) >= it) =>
            {
                let late = Failure::new(Code::DeadlineExceeded, "no response came in time");
                self.on_failure(late, client, ctx);
            }
            Some(_) => {}
        }
    }

    fn send(&mut self, client: &mut Client, ctx: &mut ClientContext<'_>) {
        let now = ctx.fabric.now();
        let Some(home) = client.catalog.shard_of(self.keyspace, &self.key) else { return };
        // During a split the parent serves the child's keys, until it refuses them.
        let parent = home.parent.and_then(|parent| client.catalog.live_shard(parent));
        let parent = parent
            .filter(|it| it.child == Some(home.shard) && !client.split_off.contains(&home.shard));
        let child = parent.map(|_| home.shard);
        let shard = parent.unwrap_or(home).clone();
        let hint = client.leaders.get(&shard.shard).copied();
        let Some(route) = routing::route(&shard, hint) else { return };
        let take_id = |pool| self.ids.take(pool, None, || client.rng.next_u64());
        if self.call.on_route((shard.shard, shard.protocol), &mut self.body, take_id).is_err() {
            return self.begin(write(self.keyspace, &self.key), now);
        }
        let epoch = if child.is_some() { Epoch::ZERO } else { route.epoch };
        let id = client.send(route.node, (shard.shard, epoch), self.body.clone(), ctx);
        let (node, asked) = (route.node, BTreeMap::new());
        self.attempt = Some(Attempt { id, node, sent: now, shard, child, search: None, asked });
    }

    fn on_failure(&mut self, failure: Failure, client: &mut Client, ctx: &mut ClientContext<'_>) {
        let Some(Attempt { node, shard, child, .. }) = self.attempt.take() else { return };
        let (id, now) = (shard.shard, ctx.fabric.now());
        ctx.fabric.trace_line(format_args!("the probe of shard {id} at node {node}: {failure}"));
        client.retries.observe(client.last_request);
        let next = self.call.on_failure(failure, CALL_TIMEOUT, &mut client.retries);
        if let Some(expired) = next.expired_id {
            self.ids.retire(expired);
        }
        let rotation = client.rotations.entry(id).or_default();
        let leader = match next.target {
            Target::Same => Some(node),
            Target::Node(leader) => Some(leader),
            Target::Another => rotation.next(&client.catalog, &shard, node),
            Target::Refreshed => {
                client.split_off.extend(child);
                // The library looks for the leader if it can't read a newer catalog.
                let known = client.catalog.live_shard(id).filter(|it| it.epoch == shard.epoch);
                known
                    .and_then(|it| next.leader.or_else(|| rotation.next(&client.catalog, it, node)))
            }
        };
        match leader {
            Some(leader) => client.leaders.insert(id, leader),
            None => client.leaders.remove(&id),
        };
        self.due = now.after(next.wait);
        if next.end.is_some() {
            self.begin(write(self.keyspace, &self.key), self.due);
        }
    }
}

impl Attempt {
    /// Asks the voters who leads, once the response is late.
    fn search_leader(&mut self, client: &mut Client, ctx: &mut ClientContext<'_>) {
        let now = ctx.fabric.now();
        if now.since(self.sent) < LeaderSearch::SLOW_AFTER {
            return;
        }
        let newest = client.catalog.live_shard(self.shard.shard).unwrap_or(&self.shard);
        let search = self
            .search
            .get_or_insert_with(|| LeaderSearch::new(&client.catalog, newest, self.node, now));
        let is_late = |at: Time| now.since(at) >= LeaderSearch::TIMEOUT;
        for (_, (node, _)) in self.asked.extract_if(.., |_, (_, at)| is_late(*at)) {
            search.on_response(node, &Err(Failure::new(Code::DeadlineExceeded, "no status")), now);
        }
        for node in search.take_due(now) {
            let id = client.send(node, (self.shard.shard, Epoch::ZERO), RequestBody::Status, ctx);
            self.asked.insert(id, (node, now));
        }
    }

    /// Takes a response if it belongs to the search. Returns the leader if that is another node.
    fn on_status(&mut self, answer: &ShardResponse, now: Time) -> Option<NodeId> {
        let (node, _) = self.asked.remove(&answer.id)?;
        let leader = self.search.as_mut()?.on_response(node, &answer.body, now)?;
        (leader != self.node).then_some(leader)
    }
}

impl Client {
    /// Sends a request, and returns its id.
    fn send(
        &mut self,
        node: NodeId,
        (shard, epoch): (ShardId, Epoch),
        body: RequestBody,
        ctx: &mut ClientContext<'_>,
    ) -> u64 {
        self.last_request += 1;
        let id = self.last_request;
        let origin = *self.streams.entry(node).or_insert_with(|| ctx.fabric.connect());
        let request = ShardRequest { origin, id, shard, epoch, deadline: Time::ZERO, body };
        ctx.send(self.number, node, request, CALL_TIMEOUT);
        id
    }
}

/// A write that goes through the log, and changes nothing that another checker would have to know.
fn write(keyspace: KeyspaceId, key: &Bytes) -> RequestBody {
    let op = match keyspace {
        KeyspaceId::SYSTEM => Op::Txn(TxnOp::default()),
        _ => Op::Delete(DeleteOp { key: key.clone(), end: KeyEnd::Single, prev_kv: false }),
    };
    RequestBody::Command(Command::anonymous(op))
}

fn read(key: &Bytes) -> RequestBody {
    RequestBody::Get { key: key.clone(), at: None, consistency: Consistency::Linearizable }
}

fn call_for(body: &RequestBody) -> Call {
    match body {
        RequestBody::Command(command) => Call::command(command),
        read => Call::of(read),
    }
}
