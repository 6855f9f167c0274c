//! A client that compares the replicas of one shard after the other, in the steps of
//! `atoll cluster check`. After the faults it must compare all copies of each user shard. Then it
//! must find and repair a copy that the world has changed.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::KeyRange;
use atoll_base::{NodeId, Rng, Role, ShardId, Time};
use atoll_cluster::scrub::{ScrubPosition, ScrubRequest, ScrubResponse};
use atoll_cluster::{Protocol, RequestBody, ResponseBody};

use super::ClientContext;
use super::agent::Caller;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::RetryingCall;
use crate::check::scrub::Scrub;

/// Each node has the slot of its number. This one starts comparisons and sends markers.
const MAIN: usize = 0;
/// The id of all its checks.
const ID: u64 = 1;
const TIMEOUT: Duration = Duration::from_millis(300);
/// How long a comparison waits for a replica that is behind the others.
const CATCH_UP_MAX: Duration = Duration::from_millis(500);

/// The comparison of one shard.
struct Comparison {
    shard: ShardId,
    is_leaderless: bool,
    copies: usize,
    /// The nodes that have yet to finish the current step.
    open: usize,
    views: BTreeMap<NodeId, ScrubPosition>,
    /// Where the replicas are compared, and until when they may catch up. `None` before the reads.
    at: Option<(ScrubPosition, Time)>,
    hashes: BTreeMap<NodeId, u64>,
    range: KeyRange,
}

pub(crate) struct Scrubber {
    requests: RequestSlots<()>,
    rng: Rng,
    comparison: Option<Comparison>,
    /// The user shards whose copies have not all been compared since the faults.
    uncompared: Vec<ShardId>,
    checker: Scrub,
}

impl Scrubber {
    pub(crate) fn new(number: u32, nodes: usize, shards: Vec<ShardId>, mut rng: Rng) -> Self {
        let requests = RequestSlots::new(number, nodes + 1, rng.fork());
        Self { requests, rng, comparison: None, uncompared: shards, checker: Scrub::default() }
    }

    /// Chooses the copy that the world changes.
    pub(crate) fn choose<'a, T>(&mut self, copies: &'a [T]) -> Option<&'a T> {
        self.rng.pick(copies)
    }

    /// The world has changed this copy. It is compared with the others until it is repaired.
    pub(crate) fn repair(&mut self, shard: ShardId, node: NodeId, ctx: &mut ClientContext<'_>) {
        self.checker.on_change(shard, node);
        self.rest(MAIN, 10, ctx);
    }

    fn rest(&mut self, slot: usize, most_ms: u64, ctx: &mut ClientContext<'_>) {
        self.requests.set_timer(slot, Duration::from_millis(self.rng.range(1, most_ms)), ctx);
    }

    fn begin(&mut self, ctx: &mut ClientContext<'_>) {
        let mut shards = ctx.shell.user_shards();
        shards.extend(ctx.record.catalog.descriptors().filter(|it| !it.dropped).map(|it| it.shard));
        let shard = match self.checker.changed_copy() {
            Some((shard, _)) => Some(shard),
            None if self.uncompared.is_empty() => return,
            None if ctx.record.is_closing => self.uncompared.last().copied(),
            None => self.rng.pick(&shards).copied(),
        };
        let Some(descriptor) = shard.and_then(|shard| ctx.shell.descriptor(shard)) else {
            return self.start(ctx);
        };
        let copies = descriptor.members.iter().filter(|it| it.role != Role::Witness);
        let nodes: Vec<NodeId> = copies.map(|it| it.node).collect();
        self.comparison = Some(Comparison {
            shard: descriptor.shard,
            is_leaderless: descriptor.protocol == Protocol::Leaderless,
            copies: nodes.len(),
            open: nodes.len(),
            views: BTreeMap::new(),
            at: None,
            hashes: BTreeMap::new(),
            range: descriptor.range(),
        });
        for node in nodes {
            self.send(node.0 as usize, ScrubRequest::Begin(ID), ctx);
        }
    }

    fn send(&mut self, slot: usize, request: ScrubRequest, ctx: &mut ClientContext<'_>) {
        let Some(Comparison { shard, .. }) = self.comparison else { return };
        let mut call = RetryingCall::new(shard, RequestBody::Scrub(request), TIMEOUT);
        call.node = (slot != MAIN).then_some(NodeId(slot as u64));
        ctx.record.others.0 += 1;
        self.requests.start_call(slot, (), call, ctx);
    }

    fn read(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        if let Some(Comparison { at: Some((at, _)), .. }) = &self.comparison {
            self.send(slot, ScrubRequest::Read(ID, at.clone()), ctx);
        }
    }

    fn begin_reads(&mut self, at: ScrubPosition, ctx: &mut ClientContext<'_>) {
        let Some(comparison) = &mut self.comparison else { return };
        comparison.at = Some((at, ctx.fabric.now().after(CATCH_UP_MAX)));
        let views = std::mem::take(&mut comparison.views);
        comparison.open = views.len();
        for node in views.into_keys() {
            self.read(node.0 as usize, ctx);
        }
    }

    fn on_response(
        &mut self,
        slot: usize,
        response: Option<ScrubResponse>,
        ctx: &mut ClientContext<'_>,
    ) {
        let Some(comparison) = &mut self.comparison else { return };
        let node = NodeId(slot as u64);
        let may_wait = comparison.at.as_ref().is_some_and(|(_, end)| ctx.fabric.now() < *end);
        match response {
            Some(ScrubResponse::At(at)) if slot == MAIN => return self.begin_reads(at, ctx),
            _ if slot == MAIN => return self.end(ctx),
            Some(ScrubResponse::At(at)) => _ = comparison.views.insert(node, at),
            Some(ScrubResponse::Pending(1..)) => return self.read(slot, ctx),
            Some(ScrubResponse::Pending(0)) if may_wait => return self.rest(slot, 50, ctx),
            Some(ScrubResponse::Hash(hash, range)) => {
                comparison.hashes.insert(node, hash);
                comparison.range = range;
            }
            Some(ScrubResponse::Done) => self.checker.on_rebuild(),
            _ => {}
        }
        comparison.open -= 1;
        if comparison.open == 0 {
            self.after_step(ctx);
        }
    }

    /// Continues when all nodes have taken their views, hashed them, or answered a rebuild.
    fn after_step(&mut self, ctx: &mut ClientContext<'_>) {
        let Some(comparison) = &mut self.comparison else { return };
        if let Some(mut common) = comparison.views.values().next().cloned() {
            comparison.views.values().for_each(|at| common.updates.merge(&at.updates));
            if comparison.is_leaderless || comparison.views.values().all(|at| *at == common) {
                return self.begin_reads(common, ctx);
            }
            return self.send(MAIN, ScrubRequest::Mark, ctx);
        }
        let hashes = std::mem::take(&mut comparison.hashes);
        if ctx.record.is_closing && hashes.len() == comparison.copies {
            self.uncompared.retain(|it| *it != comparison.shard);
        }
        match self.checker.on_hashes(comparison.shard, &hashes, comparison.copies) {
            Ok(Some(node)) => {
                comparison.open = 1;
                let rebuild = ScrubRequest::Rebuild(comparison.range.clone());
                self.send(node.0 as usize, rebuild, ctx);
            }
            Ok(None) => self.end(ctx),
            Err(violation) => ctx.record.note(Err(violation)),
        }
    }

    fn end(&mut self, ctx: &mut ClientContext<'_>) {
        self.comparison = None;
        self.start(ctx);
    }
}

impl Caller for Scrubber {
    type Job = ();

    fn requests(&mut self) -> &mut RequestSlots<()> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        self.rest(MAIN, if ctx.record.is_closing { 20 } else { 200 }, ctx);
    }

    fn pending_work(&self) -> Option<String> {
        if let Some((shard, node)) = self.checker.changed_copy() {
            return Some(format!(
                "the changed copy of shard {shard} on node {node} is not repaired"
            ));
        }
        let running = self.comparison.as_ref().map(|it| it.shard);
        let shard = running.or(self.uncompared.last().copied())?;
        Some(format!("the comparison of shard {shard} does not end"))
    }

    fn settle(&mut self, outcome: SlotOutcome<()>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => {}
            SlotOutcome::Free(MAIN) => self.begin(ctx),
            SlotOutcome::Free(slot) => self.read(slot, ctx),
            SlotOutcome::Ended { slot, end, .. } => {
                // The timer of its last attempt must not start another call.
                self.requests.drop_job(slot);
                let response = match end.into_result() {
                    Ok(ResponseBody::Scrub(response)) => Some(response),
                    _ => None,
                };
                ctx.record.others.1 += u64::from(response.is_some());
                self.on_response(slot, response, ctx);
            }
        }
    }
}
