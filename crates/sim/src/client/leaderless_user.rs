//! Clients of a leaderless shard: all operations, with any number of copies, in and out of sessions.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::{Expiry, KeyEnd, Replaces, VersionId, Write};
use atoll_base::{NodeId, Rng, Time, VersionVector};
use atoll_cluster::{
    Copies, Descriptor, LeaderlessOp, LeaderlessRequest, LeaderlessResponse, LeaderlessResult,
    RequestBody, ResponseBody,
};
use atoll_raft::Role;
use atoll_state_machine::versions::ListQuery;
use bytes::Bytes;

use super::ClientContext;
use super::agent::Caller;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use crate::check::true_time::TrueTime;
use crate::mix::Focus;
pub(crate) use crate::shape::LEADERLESS;

/// The longest pause of a slot, and the longest time for which it retries a call.
const PAUSE_MS: u64 = 200;
/// The timeout of a final read.
const FINAL_TIMEOUT: Duration = Duration::from_secs(1);
const KEYS: [&str; 8] = ["a", "a\0", "ab", "b", "c", "d", "e", "f"];

/// A request, and the only node that it goes to.
type Job = (Option<NodeId>, LeaderlessRequest);

pub(crate) struct LeaderlessUser {
    requests: RequestSlots<Job>,
    rng: Rng,
    /// Values are padded to this length.
    value_bytes: usize,
    session: VersionVector,
    /// The versions last read of each key.
    contexts: BTreeMap<Bytes, Vec<VersionId>>,
    /// Reads of the pages that follow those which were returned.
    next_pages: Vec<LeaderlessOp>,
    /// The final reads that are left, and their nodes; `None` before they begin.
    final_reads: Option<Vec<(NodeId, LeaderlessRequest)>>,
}

impl LeaderlessUser {
    pub(crate) fn new(number: u32, focus: Focus, value_bytes: usize, mut rng: Rng) -> Self {
        let slots = if focus == Focus::Leaderless { 16 } else { 4 };
        Self {
            requests: RequestSlots::new(number, slots, rng.fork()),
            rng,
            value_bytes,
            session: VersionVector::EMPTY,
            contexts: BTreeMap::new(),
            next_pages: Vec::new(),
            final_reads: None,
        }
    }

    /// Reads all data from every voter, with all copies, after the updates in `has`. Each voter must
    /// also find a quorum for a read with the default copies.
    pub(crate) fn read_all(
        &mut self,
        shard: &Descriptor,
        has: &VersionVector,
        ctx: &mut ClientContext<'_>,
    ) {
        let read = |op| LeaderlessRequest { op, copies: Copies::All, after: has.clone() };
        let voters = || shard.members.iter().filter(|m| m.role == Role::Voter);
        let reads = voters().flat_map(|m| all_reads().into_iter().map(|op| (m.node, read(op))));
        let op = LeaderlessOp::Versions { key: KEYS[0].into() };
        let by_default = LeaderlessRequest { copies: Copies::Auto, ..read(op) };
        // The last ones are sent first.
        self.final_reads =
            Some(voters().map(|m| (m.node, by_default.clone())).chain(reads).collect());

        self.requests.set_timer(0, Duration::ZERO, ctx);
    }

    pub(crate) fn has_read_all(&self) -> bool {
        self.final_reads.is_some()
    }

    fn rest(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let most = if ctx.record.is_closing { 2 } else { PAUSE_MS };
        self.requests.set_timer(slot, Duration::from_millis(self.rng.range(1, most)), ctx);
    }

    fn call(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let catalog = &ctx.record.catalog;
        let keyspace = catalog.keyspace(LEADERLESS);
        let Some(shard) = keyspace.and_then(|it| catalog.shard_of(it.record.id, b"")) else {
            return self.rest(slot, ctx);
        };
        let (node, request, timeout) = match self.final_reads.as_mut().and_then(Vec::pop) {
            Some((node, request)) => (Some(node), request, FINAL_TIMEOUT),
            None if ctx.record.is_closing => return,
            None => {
                // Also nodes that were removed, or never were members.
                let any = NodeId(1 + self.rng.below(ctx.shell.shape.all_nodes() as u64));
                let member = self.rng.pick(&shard.members).map(|m| m.node);
                let node = [None, member, Some(any)][self.rng.below(3) as usize];
                let mut request = self.next_request();
                if ctx.shell.shape.has_expiry {
                    let now = ctx.fabric.now();
                    Self::add_expiry(&mut request.op, &mut self.rng, &mut ctx.record.time, now);
                }
                (node, request, Duration::from_millis(self.rng.range(1, PAUSE_MS)))
            }
        };
        let body = RequestBody::Leaderless(request.clone());
        let call = RetryingCall::new(shard.shard, body, timeout);
        ctx.record.others.0 += 1;
        let call = node.into_iter().fold(call, RetryingCall::to);
        self.requests.start_call(slot, (node, request), call, ctx);
    }

    fn next_request(&mut self) -> LeaderlessRequest {
        let rng = &mut self.rng.fork();
        let op = match rng.chance(1, 2) {
            true => LeaderlessOp::Write((0..rng.range(1, 3)).map(|_| self.write(rng)).collect()),
            false => self
                .next_pages
                .pop()
                .unwrap_or_else(|| rng.pick(&all_reads()).expect("there are reads").clone()),
        };
        let copies = match rng.below(9) {
            0..3 => Copies::One,
            3..6 => Copies::Auto,
            6..8 => Copies::Quorum,
            _ => Copies::All,
        };
        if rng.chance(1, 50) {
            self.session = VersionVector::EMPTY;
        }
        let after = if rng.chance(1, 5) { self.session.clone() } else { VersionVector::EMPTY };
        LeaderlessRequest { op, copies, after }
    }

    /// Gives a TTL to some of the requests that have only puts.
    fn add_expiry(op: &mut LeaderlessOp, rng: &mut Rng, time: &mut TrueTime, now: Time) {
        if let LeaderlessOp::Write(writes) = op
            && writes.iter().all(|write| matches!(write, Write::Put { .. }))
            && rng.chance(3, 4)
        {
            let drawn = rng.below(3000);
            // Only a TTL beyond the skew of clocks can be seen to end early.
            let ttl_ms = if drawn.is_multiple_of(4) { drawn * 1000 } else { drawn };
            let sent = time.moment(now);
            for write in &*writes {
                if let Write::Put { value, .. } = write {
                    time.leaderless_ttls.insert(value.clone(), (sent, ttl_ms));
                }
            }
            *op = LeaderlessOp::ExpiringWrite(std::mem::take(writes), Expiry::After(ttl_ms));
        }
    }

    fn write(&self, rng: &mut Rng) -> Write {
        let mut name = |count| Bytes::from(KEYS[rng.below(count) as usize]);
        let (key, element) = (name(KEYS.len() as u64), name(2));
        let context = self.contexts.get(&key).filter(|_| rng.chance(1, 3));
        let replaces = context.cloned().map_or(Replaces::All, Replaces::These);
        match rng.below(16) {
            0 => Write::Delete { key, end: KeyEnd::ToEnd, replaces },
            1..3 => Write::Delete { key, end: KeyEnd::Single, replaces },
            3..6 => Write::Add { key, amount: i128::from(rng.below(7)) - 3 },
            6..8 => Write::Insert { key, element },
            8..10 => Write::Remove { key, element },
            _ => {
                let value = format!("{:1$}", rng.next_u64(), self.value_bytes).into();
                Write::Put { key, value, replaces }
            }
        }
    }

    fn observe(&mut self, op: &LeaderlessOp, response: &LeaderlessResponse) {
        self.session.merge(&response.seen);
        if let (LeaderlessOp::Versions { key }, LeaderlessResult::Versions(found)) =
            (op, &response.result)
        {
            self.contexts.insert(key.clone(), found.iter().map(|version| version.id).collect());
        }
    }
}

impl Caller for LeaderlessUser {
    type Job = Job;

    fn requests(&mut self) -> &mut RequestSlots<Job> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        (0..self.requests.slots()).for_each(|slot| self.rest(slot, ctx));
    }

    fn pending_work(&self) -> Option<String> {
        let is_busy = !self.requests.is_idle() || self.final_reads.iter().any(|it| !it.is_empty());
        is_busy.then(|| "calls to the leaderless shard do not end".to_owned())
    }

    fn settle(&mut self, outcome: SlotOutcome<Job>, ctx: &mut ClientContext<'_>) {
        let (slot, (node, request), end) = match outcome {
            SlotOutcome::Open => return,
            SlotOutcome::Free(slot) => return self.call(slot, ctx),
            SlotOutcome::Ended { slot, job, end, .. } => (slot, job, end),
        };
        if let End::Answered(body) = &end
            && let ResponseBody::Leaderless(response) = &**body
        {
            ctx.record.others.1 += 1;
            self.observe(&request.op, response);
            if self.has_read_all() && !response.has_quorum {
                let text = format!("LEADERLESS-11: {request:?} had no quorum in a healthy cluster");
                ctx.record.report("quorum", text);
            }
            match (next_page(&request.op, &response.result), &mut self.final_reads, node) {
                (Some(op), Some(reads), Some(node)) => {
                    reads.push((node, LeaderlessRequest { op, ..request }))
                }
                (op, ..) => self.next_pages.extend(op),
            }
        } else if self.has_read_all() {
            ctx.record.report("liveness", format!("the final read {request:?} failed: {end:?}"));
        }
        self.rest(slot, ctx);
    }
}

/// The read that continues a list of counters or elements.
fn next_page(op: &LeaderlessOp, result: &LeaderlessResult) -> Option<LeaderlessOp> {
    let after = |query: &ListQuery, next: &Option<Bytes>| {
        Some(ListQuery { cursor: next.clone()?, ..query.clone() })
    };
    match (op, result) {
        (LeaderlessOp::Counters(query), LeaderlessResult::Counters(page)) => {
            after(query, &page.next).map(LeaderlessOp::Counters)
        }
        (LeaderlessOp::Elements(query), LeaderlessResult::Elements(page)) => {
            after(query, &page.next).map(LeaderlessOp::Elements)
        }
        _ => None,
    }
}

/// Requests that together read all data.
fn all_reads() -> Vec<LeaderlessOp> {
    let all = ListQuery { end: KeyEnd::ToEnd, ..ListQuery::default() };
    let values = KEYS.into_iter().map(|key| LeaderlessOp::Versions { key: key.into() });
    values.chain([LeaderlessOp::Counters(all.clone()), LeaderlessOp::Elements(all)]).collect()
}
