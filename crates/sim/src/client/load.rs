//! Puts to all shards at a fixed rate, whatever their latency. Each has a key of its own, and
//! [`Load::verify`] reads all shards to find those that were acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::{Op, PutOp, RangeQuery};
use atoll_base::{Epoch, NodeId, Rng, ShardId, Time};
use atoll_cluster::{
    CallerId, Consistency, RequestBody, ResponseBody, ShardRequest, ShardResponse, routing,
};
use bytes::Bytes;

use super::ClientContext;
use super::agent::Agent;
use super::jobs::command;
use crate::fabric::{Event, Token};

const VALUE: &[u8] = &[7; 256];
/// The timeout of an attempt, and the pause after one that was refused.
const TIMEOUT: Duration = Duration::from_millis(250);
const BACKOFF: Duration = Duration::from_millis(20);
/// The slots of timers: for the next put, and for the next attempt of a call.
const NEXT_PUT: usize = 0;
const NEXT_ATTEMPT: usize = 1;

/// A call that is repeated until it succeeds.
struct Call {
    shard: ShardId,
    body: RequestBody,
    began: Time,
    /// The node of the attempt that has no response yet.
    sent_to: Option<NodeId>,
}

pub(crate) struct Load {
    number: u32,
    rng: Rng,
    pub(crate) shards: Vec<ShardId>,
    pub(crate) value: Bytes,
    /// No put begins while this many are unfinished.
    pub(crate) calls_max: usize,
    /// Puts per second.
    rate: u64,
    /// Numbers the changes of the rate, which end the earlier timer.
    generation: u64,
    /// By the id of the newest attempt.
    calls: BTreeMap<u64, Call>,
    last_id: u64,
    streams: BTreeMap<NodeId, CallerId>,
    leaders: BTreeMap<ShardId, NodeId>,
    /// The acknowledged keys that no read has returned.
    unverified: BTreeMap<ShardId, BTreeSet<Bytes>>,
    /// Acknowledged puts.
    pub(crate) puts: u64,
    /// The longest time until a put was acknowledged.
    pub(crate) latency_max: Duration,
}

impl Load {
    pub(crate) fn new(number: u32, rng: Rng) -> Self {
        Self {
            number,
            rng,
            shards: Vec::new(),
            value: VALUE.into(),
            calls_max: usize::MAX,
            rate: 0,
            generation: 0,
            calls: BTreeMap::new(),
            last_id: 0,
            streams: BTreeMap::new(),
            leaders: BTreeMap::new(),
            unverified: BTreeMap::new(),
            puts: 0,
            latency_max: Duration::ZERO,
        }
    }

    /// Sends this many puts per second from now on.
    pub(crate) fn run_at(&mut self, rate: u64, ctx: &mut ClientContext<'_>) {
        (self.rate, self.generation) = (rate, self.generation + 1);
        self.schedule_put(ctx);
    }

    /// Reads every shard that has acknowledged a put. A missing key is a violation.
    pub(crate) fn verify(&mut self, ctx: &mut ClientContext<'_>) {
        for shard in self.unverified.keys().copied().collect::<Vec<_>>() {
            let range = ctx.record.catalog.live_shard(shard).expect("no shard is merged").range();
            let query = RangeQuery::new(range.start.clone(), range.key_end());
            self.read(shard, RangeQuery { keys_only: true, ..query }, ctx);
        }
    }

    fn read(&mut self, shard: ShardId, query: RangeQuery, ctx: &mut ClientContext<'_>) {
        let body = RequestBody::Range { query, consistency: Consistency::Linearizable, user: None };
        self.attempt(Call { shard, body, began: ctx.fabric.now(), sent_to: None }, ctx);
    }

    fn schedule_put(&mut self, ctx: &mut ClientContext<'_>) {
        if let Some(mean) = 1_000_000_000_u64.checked_div(self.rate) {
            let delay = Duration::from_nanos(self.rng.below(2 * mean));
            self.set_timer(Token { slot: NEXT_PUT, number: self.generation }, delay, ctx);
        }
    }

    fn set_timer(&self, token: Token, delay: Duration, ctx: &mut ClientContext<'_>) {
        ctx.fabric.queue.after(delay, Event::Client { client: self.number, token });
    }

    fn put(&mut self, ctx: &mut ClientContext<'_>) {
        let shard = *self.rng.pick(&self.shards).expect("the load has shards");
        let start = &ctx.record.catalog.live_shard(shard).expect("no shard is merged").start;
        let key = [&start[..], &self.last_id.to_be_bytes()].concat().into();
        let body = command(Op::Put(PutOp { key, value: self.value.clone(), ..PutOp::default() }));
        self.attempt(Call { shard, body, began: ctx.fabric.now(), sent_to: None }, ctx);
    }

    fn attempt(&mut self, call: Call, ctx: &mut ClientContext<'_>) {
        let descriptor = ctx.record.catalog.live_shard(call.shard).expect("no shard is merged");
        let mut hint = self.leaders.get(&call.shard).copied();
        if let Some(silent) = call.sent_to.filter(|it| hint.is_none_or(|hint| hint == *it)) {
            hint = routing::next_member(&ctx.record.catalog, descriptor, silent);
        }
        let node = routing::route(descriptor, hint).expect("a shard has a voter").node;
        self.leaders.insert(call.shard, node);
        let origin = *self.streams.entry(node).or_insert_with(|| ctx.fabric.connect());
        let (id, shard, body) = (self.next_id(), call.shard, call.body.clone());
        let (epoch, deadline) = (Epoch::ZERO, Time::ZERO);
        let request = ShardRequest { origin, id, shard, epoch, deadline, body };
        ctx.send(self.number, node, request, TIMEOUT);
        self.set_timer(Token { slot: NEXT_ATTEMPT, number: id }, TIMEOUT, ctx);
        self.calls.insert(id, Call { sent_to: Some(node), ..call });
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn on_success(&mut self, call: Call, response: ResponseBody, ctx: &mut ClientContext<'_>) {
        let unverified = self.unverified.entry(call.shard).or_default();
        match (call.body, response) {
            (RequestBody::Range { query, .. }, ResponseBody::Range { page, .. }) => {
                page.kvs.iter().for_each(|kv| _ = unverified.remove(&kv.key));
                if let Some(start) = page.more {
                    self.read(call.shard, RangeQuery { start, ..query }, ctx);
                } else if let Some(key) = unverified.first() {
                    let what = format!("shard {} lacks the acknowledged key {key:?}", call.shard);
                    ctx.record.report("durability", what);
                }
            }
            (RequestBody::Command(command), _) => {
                let Op::Put(put) = command.op else { unreachable!("it sends only puts") };
                unverified.insert(put.key);
                self.puts += 1;
                self.latency_max = self.latency_max.max(ctx.fabric.now().since(call.began));
            }
            (body, response) => unreachable!("{response:?} for {body:?}"),
        }
    }
}

impl Agent for Load {
    fn start(&mut self, _: &mut ClientContext<'_>) {}

    fn pending_work(&self) -> Option<String> {
        self.calls.values().next().map(|call| format!("shard {} does not respond", call.shard))
    }

    fn on_timer(&mut self, token: Token, ctx: &mut ClientContext<'_>) {
        if token.slot == NEXT_ATTEMPT {
            self.calls.remove(&token.number).into_iter().for_each(|call| self.attempt(call, ctx));
        } else if token.number == self.generation {
            if self.calls.len() < self.calls_max {
                self.put(ctx);
            }
            self.schedule_put(ctx);
        }
    }

    fn on_broken(&mut self, node: NodeId, origin: CallerId, _: &mut ClientContext<'_>) {
        if self.streams.get(&node) == Some(&origin) {
            self.streams.remove(&node);
        }
    }

    fn on_answer(&mut self, answer: ShardResponse, ctx: &mut ClientContext<'_>) {
        let Some(mut call) = self.calls.remove(&answer.id) else { return };
        let failure = match answer.body {
            Ok(response) => return self.on_success(call, response, ctx),
            Err(failure) => failure,
        };
        if let Some(leader) = failure.leader {
            self.leaders.insert(call.shard, leader);
            call.sent_to = None;
        }
        let number = self.next_id();
        self.set_timer(Token { slot: NEXT_ATTEMPT, number }, BACKOFF, ctx);
        self.calls.insert(number, call);
    }
}
