//! A client's requests in flight: one slot per operation, one stream per node, and the command ids
//! that make retries safe.
//!
//! The owner starts jobs and receives their outcomes; this module routes and retries them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::{ClientId, Epoch, NodeId, Rng, Sequence, ShardId, Time};
use atoll_cluster::{CallerId, RequestBody, ShardRequest, ShardResponse};
use atoll_state_machine::{CommandId, TxnId};

use super::retrying_call::{End, Next, RetryingCall};
use super::{ClientContext, jobs};
use crate::fabric::{Event, Token};
use crate::network::Place;

/// The slots of one client.
pub(crate) struct RequestSlots<J> {
    number: u32,
    id: ClientId,
    rng: Rng,
    slots: Vec<Slot<J>>,
    streams: BTreeMap<NodeId, CallerId>,
    /// The last known leader of each shard.
    leaders: BTreeMap<ShardId, NodeId>,
    last_request: u64,
    sequences: BTreeMap<ShardId, Sequences>,
    /// The client id and last sequence number for transaction ids, per anchor shard.
    names: BTreeMap<ShardId, (ClientId, Sequence)>,
    /// A delayed duplicate of a finished call.
    late: Option<(ShardId, RequestBody)>,
}

/// A client's mutating calls to one shard.
#[derive(Default)]
struct Sequences {
    last: Sequence,
    open: BTreeSet<Sequence>,
}

struct Slot<J> {
    job: Option<(J, RetryingCall)>,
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
            id: ClientId(rng.next_u64() | 1),
            rng,
            slots: (0..slots).map(|_| Slot { job: None, timer: 0 }).collect(),
            streams: BTreeMap::new(),
            leaders: BTreeMap::new(),
            last_request: 0,
            sequences: BTreeMap::new(),
            names: BTreeMap::new(),
            late: None,
        }
    }

    pub(crate) fn number(&self) -> u32 {
        self.number
    }

    pub(crate) fn slots(&self) -> usize {
        self.slots.len()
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

    /// Starts a call. A command gets an id, so that it happens once.
    pub(crate) fn start_call(
        &mut self,
        slot: usize,
        job: J,
        mut retrying: RetryingCall,
        ctx: &mut ClientContext<'_>,
    ) {
        let is_command = matches!(retrying.body, RequestBody::Command(_));
        if is_command && !retrying.is_anonymous && retrying.sequence.is_none() {
            let sequences = self.sequences.entry(retrying.shard).or_default();
            sequences.last = sequences.last.next();
            sequences.open.insert(sequences.last);
            retrying.sequence = Some((self.id, sequences.last));
        }
        self.slots[slot].job = Some((job, retrying));
        self.attempt(slot, ctx);
    }

    /// The next id for a transaction that `shard` decides.
    pub(crate) fn reserve(&mut self, shard: ShardId) -> TxnId {
        let rng = &mut self.rng;
        let new = || (ClientId(rng.next_u64() | 1), Sequence::default());
        let (client, last) = self.names.entry(shard).or_insert_with(new);
        *last = last.next();
        TxnId { client: *client, sequence: *last }
    }

    /// Cancels the slot's job; its response is ignored.
    pub(crate) fn drop_job(&mut self, slot: usize) {
        self.slots[slot].job = None;
        self.slots[slot].timer += 1;
    }

    /// Simulates a client restart: cancels all calls and takes a new client id.
    pub(crate) fn abandon(&mut self, ctx: &mut ClientContext<'_>) {
        for slot in &mut self.slots {
            slot.job = None;
            slot.timer += 1;
        }
        for (node, origin) in std::mem::take(&mut self.streams) {
            let (client, node) = (Place::Client(self.number), Place::Node(node));
            ctx.fabric.break_stream(client, node, origin);
        }
        self.id = ClientId(self.rng.next_u64() | 1);
        self.sequences.clear();
        self.names.clear();
        self.late = None;
    }

    fn close_sequence(&mut self, retrying: &RetryingCall) {
        if let Some((_, sequence)) = retrying.sequence.filter(|(id, _)| *id == self.id) {
            self.sequences.entry(retrying.shard).or_default().open.remove(&sequence);
        }
    }

    /// A timer fired: an attempt timed out, a backoff ended, or an idle slot is due.
    pub(crate) fn on_timer(&mut self, token: Token, ctx: &mut ClientContext<'_>) -> SlotOutcome<J> {
        if self.slots[token.slot].timer != token.number {
            return SlotOutcome::Open;
        }
        match self.slots[token.slot].job.as_mut() {
            None => SlotOutcome::Free(token.slot),
            Some((_, retrying)) if retrying.attempt.is_some() => {
                let next = retrying.on_silence(ctx.fabric.now());
                self.follow(token.slot, next, ctx)
            }
            Some(_) => {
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
        let now = ctx.fabric.now();
        let mut outcomes = Vec::new();
        for slot in 0..self.slots.len() {
            let Some((_, retrying)) = &mut self.slots[slot].job else { continue };
            if retrying.attempt.is_some_and(|(_, o, _)| o == origin) {
                let next = retrying.on_silence(now);
                outcomes.push(self.follow(slot, next, ctx));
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
        let now = ctx.fabric.now();
        for slot in 0..self.slots.len() {
            let Some((_, retrying)) = &mut self.slots[slot].job else { continue };
            let Some((id, origin, node)) = retrying.attempt else { continue };
            if (id, origin) == (answer.id, answer.origin) {
                if answer.body.is_ok() {
                    self.leaders.insert(retrying.shard, node);
                }
                let next = retrying.on_answer(now, answer.body, &mut self.rng);
                return self.follow(slot, next, ctx);
            }
        }
        SlotOutcome::Open
    }

    fn follow(&mut self, slot: usize, next: Next, ctx: &mut ClientContext<'_>) -> SlotOutcome<J> {
        match next {
            Next::Retry(wait, hint) => {
                let Some((_, retrying)) = &self.slots[slot].job else { return SlotOutcome::Open };
                match hint {
                    Some(node) => self.leaders.insert(retrying.shard, node),
                    None => self.leaders.remove(&retrying.shard),
                };
                self.set_timer(slot, wait, ctx);
                SlotOutcome::Open
            }
            Next::End(end) => {
                let Some((job, retrying)) = self.slots[slot].job.take() else {
                    return SlotOutcome::Open;
                };
                self.close_sequence(&retrying);
                self.keep_late(&retrying, &end);
                if let Some((forgotten, _)) = retrying.sequence.filter(|_| retrying.is_forgotten) {
                    self.names.retain(|_, (client, _)| *client != forgotten);
                }
                if retrying.is_forgotten && retrying.sequence.is_some_and(|(id, _)| id == self.id) {
                    // The session has expired: continue with a new client id.
                    self.id = ClientId(self.rng.next_u64() | 1);
                    self.sequences.clear();
                }
                let (shard, sent) = (retrying.shard, retrying.attempted_at);
                SlotOutcome::Ended { slot, job, shard, end, sent }
            }
        }
    }

    /// Sometimes keeps a duplicate of a finished command for later delivery.
    fn keep_late(&mut self, retrying: &RetryingCall, end: &End) {
        let may_arrive = !matches!(end, End::Refused(_)) && self.rng.chance(1, 30);
        if let (RequestBody::Command(command), Some((client, sequence)), true) =
            (&retrying.body, retrying.sequence, may_arrive)
        {
            let mut command = command.clone();
            let first_unacknowledged = Sequence(1);
            command.id = Some(CommandId { client, sequence, first_unacknowledged });
            self.late = Some((retrying.shard, RequestBody::Command(command)));
        }
    }

    /// Sends the delayed duplicate. Its response is ignored.
    fn send_late(&mut self, node: NodeId, origin: CallerId, ctx: &mut ClientContext<'_>) {
        let Some((shard, body)) = self.late.take() else { return };
        self.last_request += 1;
        let (id, epoch, deadline) = (self.last_request, Epoch::ZERO, Time::ZERO);
        let request = ShardRequest { origin, id, shard, epoch, deadline, body };
        ctx.send(self.number, node, request, Duration::from_secs(1));
    }

    fn attempt(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let Some((_, retrying)) = &mut self.slots[slot].job else { return };
        let shard = retrying.shard;
        let members = ctx.shell.members(shard);
        // Any member answers a read, by asking the leader.
        let is_read = matches!(retrying.body, RequestBody::Get { .. } | RequestBody::Range { .. });
        let anywhere = is_read && self.rng.chance(1, 4);
        let believed = self.leaders.get(&shard).copied().filter(|_| !anywhere);
        let node = retrying
            .node
            .or_else(|| believed.filter(|_| !self.rng.chance(1, 50)))
            .or_else(|| self.rng.pick(&members).copied())
            .unwrap_or(NodeId(1));
        let origin = *self.streams.entry(node).or_insert_with(|| ctx.fabric.connect());
        let is_late = self.late.as_ref().is_some_and(|(of, _)| *of == shard);
        if is_late && self.rng.chance(1, 4) {
            self.send_late(node, origin, ctx);
        }
        let Some((_, retrying)) = &mut self.slots[slot].job else { return };
        self.last_request += 1;
        let id = self.last_request;
        let mut body = retrying.body.clone();
        if anywhere {
            // Like the etcd API, read from any replica. The read must still be linearizable.
            jobs::allow_no_age(&mut body);
        }
        if let (RequestBody::Command(command), Some((client, sequence))) =
            (&mut body, retrying.sequence)
        {
            let open = self.sequences.get(&shard).and_then(|s| s.open.first().copied());
            // Responses to other client ids are never acknowledged.
            let first = open.filter(|_| client == self.id).unwrap_or(Sequence(1));
            let first_unacknowledged = first.min(sequence);
            command.id = Some(CommandId { client, sequence, first_unacknowledged });
        }
        retrying.attempted_at = ctx.fabric.now();
        let within = retrying.begin((id, origin, node), &mut self.rng);
        let (epoch, deadline) = (retrying.epoch, Time::ZERO);
        let request = ShardRequest { origin, id, shard, epoch, deadline, body };
        ctx.send(self.number, node, request, within);
        self.set_timer(slot, within, ctx);
    }
}
