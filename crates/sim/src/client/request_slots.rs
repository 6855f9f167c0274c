//! A client's requests in flight: one slot per operation and one stream per node.
//!
//! The owner starts jobs and receives their outcomes. Retries and command ids are those of the
//! client library ([`atoll_cluster::call`]); this module adds short timeouts, requests to wrong
//! nodes and delayed duplicates.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::CommandId;
use atoll_api::refusal::is_lock_elsewhere;
use atoll_base::{Code, Epoch, Failure, Happened, NodeId, Rng, ShardId, Time};
use atoll_cluster::call::{CommandIds, IdPool, Next, Retries};
use atoll_cluster::retry::{RetryPolicy, Target};
use atoll_cluster::{
    CallerId, Protocol, RequestBody, ResponseBody, ShardRequest, ShardResponse, routing,
};

use super::retrying_call::{End, RetryingCall};
use super::{ClientContext, jobs, pages};
use crate::fabric::{Event, Token};
use crate::network::Place;

/// The range of attempt timeouts.
const ATTEMPT_MS: (u64, u64) = (150, 1_500);
/// Shorter than the default backoff, like the elections of a run.
const BACKOFF: RetryPolicy =
    RetryPolicy { backoff_min: Duration::from_millis(2), backoff_max: Duration::from_millis(25) };

/// The slots of one client.
pub(crate) struct RequestSlots<J> {
    number: u32,
    rng: Rng,
    slots: Vec<Slot<J>>,
    streams: BTreeMap<NodeId, CallerId>,
    /// The last known leader of each shard.
    leaders: BTreeMap<ShardId, NodeId>,
    last_request: u64,
    retries: Retries,
    ids: BTreeMap<ShardId, CommandIds>,
    /// Children of a split whose keys the parent has refused.
    split_off: BTreeSet<ShardId>,
    /// A delayed duplicate of a finished call.
    late: Option<(ShardId, RequestBody)>,
}

/// A call in progress.
struct Running<J> {
    job: J,
    retrying: RetryingCall,
    /// The id that it took, and for which shard.
    id: Option<(ShardId, CommandId)>,
    /// The child of a split, if the newest attempt went to its parent instead.
    child: Option<ShardId>,
    deadline: Time,
    /// When the newest attempt left.
    sent: Time,
    state: State,
    /// The pages that a read has got so far.
    pages: Option<ResponseBody>,
}

enum State {
    /// Waits for the response with this request id, on this stream.
    Sent(u64, CallerId, NodeId),
    BackingOff,
    /// It can't be sent, and ends with the next timer.
    Failed(Failure),
}

struct Slot<J> {
    job: Option<Running<J>>,
    /// The current timer; all others are stale.
    timer: u64,
}

/// The effect of an event on the slots.
pub(crate) enum SlotOutcome<J> {
    /// No job ended.
    Open,
    /// A slot without a job is due.
    Free(usize),
    /// A slot's job ended; its last attempt left at `sent`.
    Ended { slot: usize, job: J, shard: ShardId, end: End, sent: Time },
}

impl<J> RequestSlots<J> {
    pub(crate) fn new(number: u32, slots: usize, mut rng: Rng) -> Self {
        Self {
            number,
            retries: Retries::new(BACKOFF, rng.fork()),
            rng,
            slots: (0..slots).map(|_| Slot { job: None, timer: 0 }).collect(),
            streams: BTreeMap::new(),
            leaders: BTreeMap::new(),
            last_request: 0,
            ids: BTreeMap::new(),
            split_off: BTreeSet::new(),
            late: None,
        }
    }

    pub(crate) fn number(&self) -> u32 {
        self.number
    }

    pub(crate) fn slots(&self) -> usize {
        self.slots.len()
    }

    /// The node that it believes to lead a shard.
    pub(crate) fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.leaders.get(&shard).copied()
    }

    /// True when no call is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.slots.iter().all(|slot| slot.job.is_none())
    }

    /// True when this slot has no call in progress.
    pub(crate) fn is_free(&self, slot: usize) -> bool {
        self.slots[slot].job.is_none()
    }

    /// Sets the slot's timer, replacing the previous one.
    pub(crate) fn set_timer(&mut self, slot: usize, delay: Duration, ctx: &mut ClientContext<'_>) {
        self.slots[slot].timer += 1;
        let token = Token { slot, number: self.slots[slot].timer };
        ctx.fabric.queue.after(delay, Event::Client { client: self.number, token });
    }

    /// Starts a call.
    pub(crate) fn start_call(
        &mut self,
        slot: usize,
        job: J,
        retrying: RetryingCall,
        ctx: &mut ClientContext<'_>,
    ) {
        let (sent, state) = (ctx.fabric.now(), State::BackingOff);
        let (deadline, id, child) = (sent.after(retrying.timeout), None, None);
        self.slots[slot].job =
            Some(Running { job, retrying, id, child, deadline, sent, state, pages: None });
        self.attempt(slot, ctx);
    }

    /// The command ids of a shard.
    pub(crate) fn ids(&mut self, shard: ShardId) -> &mut CommandIds {
        self.ids.entry(shard).or_default()
    }

    /// Cancels the slot's job; its response is ignored.
    pub(crate) fn drop_job(&mut self, slot: usize) {
        self.take_job(slot);
        self.slots[slot].timer += 1;
    }

    /// Simulates a client restart: cancels all calls and takes new client ids.
    pub(crate) fn abandon(&mut self, ctx: &mut ClientContext<'_>) {
        for slot in &mut self.slots {
            slot.job = None;
            slot.timer += 1;
        }
        for (node, origin) in std::mem::take(&mut self.streams) {
            let (client, node) = (Place::Client(self.number), Place::Node(node));
            ctx.fabric.break_stream(client, node, origin);
        }
        self.ids.clear();
        self.late = None;
    }

    /// A timer fired: an attempt timed out, a backoff ended, or an idle slot is due.
    pub(crate) fn on_timer(&mut self, token: Token, ctx: &mut ClientContext<'_>) -> SlotOutcome<J> {
        if self.slots[token.slot].timer != token.number {
            return SlotOutcome::Open;
        }
        match self.slots[token.slot].job.as_ref().map(|it| &it.state) {
            None => SlotOutcome::Free(token.slot),
            Some(State::Sent(..)) => self.on_failure(token.slot, None, ctx),
            Some(State::Failed(failure)) => self.end(token.slot, Err(failure.clone())),
            Some(State::BackingOff) => {
                self.attempt(token.slot, ctx);
                SlotOutcome::Open
            }
        }
    }

    /// A stream broke: its attempts will not be answered.
    pub(crate) fn on_broken(
        &mut self,
        node: NodeId,
        origin: CallerId,
        ctx: &mut ClientContext<'_>,
    ) -> Vec<SlotOutcome<J>> {
        if self.streams.get(&node) == Some(&origin) {
            self.streams.remove(&node);
        }
        let mut outcomes = Vec::new();
        for slot in 0..self.slots.len() {
            if let Some(Running { state: State::Sent(_, on, _), .. }) = self.slots[slot].job
                && on == origin
            {
                let lost = Failure::new(Code::Indeterminate, "the stream broke");
                outcomes.push(self.on_failure(slot, Some(lost), ctx));
            }
        }
        outcomes
    }

    /// A response arrived.
    pub(crate) fn on_answer(
        &mut self,
        answer: ShardResponse,
        ctx: &mut ClientContext<'_>,
    ) -> SlotOutcome<J> {
        for slot in 0..self.slots.len() {
            if let Some(Running { state: State::Sent(id, origin, node), ref retrying, .. }) =
                self.slots[slot].job
                && (id, origin) == (answer.id, answer.origin)
            {
                let is_read =
                    matches!(retrying.body, RequestBody::Get { .. } | RequestBody::Range { .. });
                let place = Place::Client(self.number);
                let is_near_read =
                    is_read && ctx.fabric.network.distances().region(place).is_some();
                if !is_near_read && retrying.node.is_none() {
                    self.leaders.insert(retrying.shard, node);
                }
                return match answer.body {
                    Ok(body) => self.on_response(slot, body, ctx),
                    Err(failure) => {
                        let is_denied = failure.code == Code::PermissionDenied;
                        let is_expected = (retrying.may_be_denied && is_denied)
                            || (retrying.may_lack_lock && is_lock_elsewhere(&failure));
                        if !is_expected {
                            ctx.record.check_failure_of(&retrying.body, &failure);
                        }
                        let failure = ctx.await_upgrade(&retrying.body, failure);
                        self.on_failure(slot, Some(failure), ctx)
                    }
                };
            }
        }
        SlotOutcome::Open
    }

    fn on_response(
        &mut self,
        slot: usize,
        response: ResponseBody,
        ctx: &mut ClientContext<'_>,
    ) -> SlotOutcome<J> {
        let Some(running) = &mut self.slots[slot].job else { return SlotOutcome::Open };
        let has_more = pages::ask_for_next(&mut running.retrying.body, &response);
        let response = pages::join(running.pages.take(), response);
        if !has_more {
            return self.end(slot, Ok(response));
        }
        running.pages = Some(response);
        running.deadline = ctx.fabric.now().after(running.retrying.timeout);
        self.attempt(slot, ctx);
        SlotOutcome::Open
    }

    /// The attempt failed; `None`: it timed out.
    fn on_failure(
        &mut self,
        slot: usize,
        failure: Option<Failure>,
        ctx: &mut ClientContext<'_>,
    ) -> SlotOutcome<J> {
        let Some(running) = &mut self.slots[slot].job else { return SlotOutcome::Open };
        let RetryingCall { shard, ref mut call, .. } = running.retrying;
        let remaining = running.deadline.since(ctx.fabric.now());
        self.retries.observe(self.last_request);
        let Next { expired_id, target, wait, end, .. } = match failure {
            Some(failure) => call.on_failure(failure, remaining, &mut self.retries),
            None => {
                self.leaders.remove(&shard);
                let late = Failure::new(Code::DeadlineExceeded, "no response came in time");
                call.on_timeout(late, remaining, &mut self.retries)
            }
        };
        running.state = State::BackingOff;
        self.split_off.extend(running.child.filter(|_| target == Target::Refreshed));
        if let Some((shard, id)) = running.id.take_if(|(_, id)| Some(*id) == expired_id) {
            self.ids(shard).retire(id);
        }
        match target {
            Target::Same if end.is_none() => {}
            Target::Node(node) => drop(self.leaders.insert(shard, node)),
            Target::Same | Target::Another | Target::Refreshed => drop(self.leaders.remove(&shard)),
        }
        if let Some(failure) = end {
            return self.end(slot, Err(failure));
        }
        self.set_timer(slot, wait, ctx);
        SlotOutcome::Open
    }

    fn end(&mut self, slot: usize, result: Result<ResponseBody, Failure>) -> SlotOutcome<J> {
        let Some(running) = self.take_job(slot) else { return SlotOutcome::Open };
        let Running { job, retrying: RetryingCall { shard, body, .. }, sent, .. } = running;
        let end = match result {
            Ok(body) => End::Answered(Box::new(body)),
            Err(failure) if failure.happened == Happened::No => End::Refused(failure),
            Err(failure) => End::Unknown(failure),
        };
        // Sometimes a duplicate of a finished command is delivered later.
        if matches!(&body, RequestBody::Command(command) if command.id.is_some())
            && !matches!(end, End::Refused(_))
            && self.rng.chance(1, 30)
        {
            self.late = Some((shard, body));
        }
        SlotOutcome::Ended { slot, job, shard, end, sent }
    }

    fn take_job(&mut self, slot: usize) -> Option<Running<J>> {
        let running = self.slots[slot].job.take()?;
        running.id.into_iter().for_each(|(shard, id)| self.ids(shard).acknowledge(id));
        Some(running)
    }

    /// Sends the delayed duplicate. Its response is ignored.
    fn send_late(&mut self, node: NodeId, origin: CallerId, ctx: &mut ClientContext<'_>) {
        let Some((shard, body)) = self.late.take() else { return };
        self.last_request += 1;
        let (id, epoch, deadline) = (self.last_request, Epoch::ZERO, Time::ZERO);
        let request = ShardRequest { origin, id, shard, epoch, deadline, body };
        ctx.send(self.number, node, request, Duration::from_secs(1));
    }

    /// Finds the call's shard and makes the request for it.
    fn route(&mut self, slot: usize, ctx: &ClientContext<'_>) -> Option<RequestBody> {
        let running = self.slots[slot].job.as_mut()?;
        let RetryingCall { shard, key, body, call, .. } = &mut running.retrying;
        let mut protocol = Protocol::Raft;
        if let Some(to) = key {
            let home = ctx.shard_of(to.keyspace, &to.key).expect("every account has a shard");
            // Like the client library, use the parent of a split until that refuses the key: the
            // split waits for the parent's intents.
            let parent = ctx.record.catalog.descriptors().find(|it| it.child == Some(home.shard));
            let parent = parent.filter(|_| !self.split_off.contains(&home.shard));
            (*shard, protocol) = (parent.unwrap_or(home).shard, home.protocol);
            running.child = parent.map(|_| home.shard);
        }
        let take_id = |pool: IdPool| {
            let id =
                self.ids.entry(*shard).or_default().take(pool, None, || self.rng.next_u64())?;
            Ok(running.id.insert((*shard, id)).1)
        };
        if let Err(failure) = call.on_route((*shard, protocol), body, take_id) {
            running.state = State::Failed(failure);
            return None;
        }
        Some(body.clone())
    }

    fn nodes_to_try(&mut self, shard: ShardId, ctx: &ClientContext<'_>) -> Vec<NodeId> {
        let (mut nodes, catalog) = (ctx.shell.members(shard), &ctx.record.catalog);
        if shard != ShardId::SYSTEM {
            return nodes;
        }
        // Like the library, look for the catalog also at the seeds, which are all nodes.
        if self.rng.chance(1, 4) {
            return (1..=ctx.shell.shape.all_nodes() as u64).map(NodeId).collect();
        }
        // And at the nodes that are leaving. A cancel of their removal must reach them.
        if let Some(descriptor) = catalog.live_shard(shard) {
            let all = routing::candidates(catalog, descriptor).into_iter();
            nodes.extend(all.filter(|it| descriptor.role_of(*it).is_none()));
        }
        nodes
    }

    fn attempt(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let (Some(mut body), Some(running)) = (self.route(slot, ctx), &self.slots[slot].job) else {
            return self.set_timer(slot, Duration::ZERO, ctx);
        };
        let RetryingCall { shard, epoch, node, is_local, .. } = running.retrying;
        let members = self.nodes_to_try(shard, ctx);
        // Any member answers a read, by asking the leader.
        let is_read = matches!(body, RequestBody::Get { .. } | RequestBody::Range { .. });
        let anywhere = is_read && self.rng.chance(1, 4) && !is_local;
        let believed = self.leaders.get(&shard).copied().filter(|_| !anywhere);
        let near = believed.filter(|_| node.is_none());
        let near = near.and_then(|leader| ctx.near_replica(self.number, (shard, leader), &body));
        // In place of the library's fallback to the leader.
        let near = near.filter(|_| self.rng.chance(3, 4)).map(|(node, read)| {
            body = read;
            node
        });
        let node = node
            .or(near)
            .or_else(|| believed.filter(|_| !self.rng.chance(1, 50)))
            .or_else(|| self.rng.pick(&members).copied())
            .unwrap_or(NodeId(1));
        let origin = *self.streams.entry(node).or_insert_with(|| ctx.fabric.connect());
        let is_late = self.late.as_ref().is_some_and(|(of, _)| *of == shard);
        if is_late && self.rng.chance(1, 4) {
            self.send_late(node, origin, ctx);
        }
        let Some(running) = &mut self.slots[slot].job else { return };
        self.last_request += 1;
        let id = self.last_request;
        if anywhere {
            // Like the etcd API, read from any replica. The read must still be linearizable.
            jobs::allow_no_age(&mut body);
        }
        running.sent = ctx.fabric.now();
        running.state = State::Sent(id, origin, node);
        let within = match running.retrying.is_patient {
            true => running.retrying.timeout,
            false => Duration::from_millis(self.rng.range(ATTEMPT_MS.0, ATTEMPT_MS.1)),
        };
        let request = ShardRequest { origin, id, shard, epoch, deadline: Time::ZERO, body };
        ctx.send(self.number, node, request, within);
        self.set_timer(slot, within, ctx);
    }
}
