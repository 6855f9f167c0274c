//! Passes the log writes, requests and responses of the leaderless shard to its checker.
//!
//! Requests are observed where a node receives and answers them. That is stricter than the view of
//! a client, and covers every attempt of a retried call.

use std::collections::{BTreeMap, VecDeque};

use atoll_base::{Epoch, NodeId, ShardId, Timestamp, VersionVector};
use atoll_cluster::{
    CallerId, Copies, LeaderlessRequest, RequestBody, ResponseBody, ShardRequest, ShardResponse,
};
use atoll_replica::{ExchangeBody, ExchangeMessage};
use atoll_storage::LogRecord;

use crate::check::versions::Versions;
use crate::check::{Violation, require};

/// A request that a node has not answered.
struct Pending {
    request: LeaderlessRequest,
    /// What quorums had completed when it arrived.
    on_quorum: VersionVector,
    /// The earliest and the latest wall time of the node since then.
    clock: (Timestamp, Timestamp),
}

/// The observer of the leaderless shard.
#[derive(Default)]
pub(crate) struct LeaderlessObserver {
    /// Set once the catalog has the shard.
    pub(super) shard: Option<ShardId>,
    pub(super) checker: Versions,
    /// Event counts, by name.
    pub(crate) counts: BTreeMap<&'static str, u64>,
    /// Inspections since a replica sent a message.
    pub(super) quiet_inspections: u64,
    /// The times of all nodes at each of the last inspections.
    pub(super) recent_times: VecDeque<Vec<Timestamp>>,
    pending: BTreeMap<NodeId, BTreeMap<(CallerId, u64), Pending>>,
    /// The updates that each replica has shown to others.
    pub(super) shown: BTreeMap<NodeId, VersionVector>,
    /// The newest epoch in the messages of each node's earlier turns.
    epochs: BTreeMap<NodeId, Epoch>,
    /// The newest epoch in the messages of this turn. A turn groups its messages by receiver, so
    /// they don't arrive here in the order in which they were sent.
    epochs_of_turn: BTreeMap<NodeId, Epoch>,
}

impl LeaderlessObserver {
    pub(super) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    pub(super) fn on_request(&mut self, node: NodeId, wall: Timestamp, sent: &ShardRequest) {
        let RequestBody::Leaderless(request) = &sent.body else { return };
        let (request, on_quorum) = (request.clone(), self.checker.on_quorum().clone());
        let pending = Pending { request, on_quorum, clock: (wall, wall) };
        self.pending.entry(node).or_default().insert((sent.origin, sent.id), pending);
        self.count("requests");
    }

    /// Ends a turn at this wall time, after its messages, and checks its responses.
    pub(super) fn on_turn(
        &mut self,
        node: NodeId,
        wall: Timestamp,
        responses: &[ShardResponse],
    ) -> Result<(), Violation> {
        self.epochs.extend(self.epochs_of_turn.remove_entry(&node));
        for it in self.pending.get_mut(&node).into_iter().flat_map(BTreeMap::values_mut) {
            it.clock = (it.clock.0.min(wall), it.clock.1.max(wall));
        }
        responses.iter().try_for_each(|response| self.on_response(node, response))
    }

    fn on_response(&mut self, node: NodeId, answer: &ShardResponse) -> Result<(), Violation> {
        let pending = self.pending.get_mut(&node);
        let pending = pending.and_then(|all| all.remove(&(answer.origin, answer.id)));
        let (Some(it), Ok(ResponseBody::Leaderless(response))) = (pending, &answer.body) else {
            return Ok(());
        };
        self.shown.entry(node).or_default().merge(&response.seen);
        self.count(match (it.request.op.is_write(), it.request.copies) {
            (true, Copies::One) => "writes",
            (false, Copies::One) => "reads",
            (_, Copies::Auto) if !response.has_quorum => "requests without a quorum",
            (true, _) => "quorum writes",
            (false, _) => "quorum reads",
        });
        self.checker.responded(&it.request, &it.on_quorum, response, it.clock.0..=it.clock.1)
    }

    /// `node` issues a log record of the shard.
    pub(super) fn on_record(&mut self, node: NodeId, record: &LogRecord) -> Result<(), Violation> {
        match record {
            LogRecord::Entry { entry, .. } => self.checker.appended(node, entry.payload.clone())?,
            // A rebuild starts the log again, and has shown nothing yet.
            LogRecord::ShardRemoved { .. } if self.shown.remove(&node).is_some() => {
                atoll_base::cov_mark!("a leaderless replica retired");
                self.count("retirements");
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn on_message(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        message: &ExchangeMessage,
    ) -> Result<(), Violation> {
        self.quiet_inspections = 0;
        self.shown.entry(node).or_default().merge(&message.has);
        self.count(match message.body {
            ExchangeBody::SnapshotChunk(_) => "snapshot chunks",
            ExchangeBody::FetchReply { .. } => "repairs from a log",
            _ => "messages",
        });
        let newest = self.epochs_of_turn.entry(node).or_insert(epoch);
        *newest = epoch.max(*newest);
        let before = self.epochs.get(&node).copied().unwrap_or(epoch);
        require(before <= epoch, "epochs", || {
            format!("LEADERLESS-7: node {node} went back from epoch {before} to {epoch}")
        })
    }

    pub(super) fn crashed(&mut self, node: NodeId) {
        self.pending.remove(&node);
    }

    /// `node` lost updates. Those with one copy that no other replica has may be gone.
    pub(super) fn lost_updates(&mut self, node: NodeId) {
        self.shown.remove(&node);
        let mut remaining = VersionVector::EMPTY;
        self.shown.values().for_each(|vector| remaining.merge(vector));
        self.checker.disk_lost(&remaining);
    }
}
