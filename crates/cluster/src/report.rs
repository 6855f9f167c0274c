//! What nodes report to the balancer.

use std::collections::BTreeMap;

use atoll_base::{Epoch, NodeId, ShardId};
use bytes::Bytes;

use crate::lane_address::LaneAddress;

/// [`ReplicaReport::waiting_for`] of a leader that has proposed a split or a step of a merge.
/// The planner compares it with the reports of other builds, so the text must not change.
pub const WAITING_FOR_RESIZE: &str = "a split or merge to be applied";

/// [`ReplicaReport::waiting_for`] of a replica that had to cut its log while it sent a snapshot.
pub const WAITING_FOR_ANOTHER_SNAPSHOT: &str = "another snapshot: the log outgrew its budget";

/// What every replica of a node waits for, according to its status, while the node's disk hangs.
pub const WAITING_FOR_DISK: &str = "a disk that hangs";
/// The only copy of a shard can't serve, split or merge.
pub const WAITING_FOR_DAMAGED_DATA: &str = "damaged data that has no other copy";

/// The planner looks for it in the reports of other builds, so the text must not change.
const SILENT_NODES: &str = ", silent: node ";

/// Adds to [`ReplicaReport::waiting_for`] the nodes, if any, that a change of members needs and that
/// do not answer or write.
#[must_use]
pub fn with_silent_nodes(text: String, nodes: impl IntoIterator<Item = NodeId>) -> String {
    let nodes: Vec<String> = nodes.into_iter().map(|node| node.to_string()).collect();
    if nodes.is_empty() { text } else { format!("{text}{SILENT_NODES}{}", nodes.join(", ")) }
}

/// Whether [`with_silent_nodes`] has named a node.
#[must_use]
pub fn has_silent_nodes(waiting_for: &str) -> bool {
    waiting_for.contains(SILENT_NODES)
}

/// Whether a primary has the members of its descriptor, and waits only for a backup to catch up.
#[must_use]
pub fn waits_for_backup(waiting_for: &str) -> bool {
    let node = waiting_for.strip_circumfix("node ", " to be in sync");
    node.is_some_and(|it| it.parse::<u64>().is_ok())
}

/// The reports of the nodes that responded.
pub type Reports = BTreeMap<NodeId, NodeReport>;

/// The current keys and values of a shard, without history and stream messages.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ShardSize {
    /// Number of keys.
    pub keys: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
}

/// One replica.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ReplicaReport {
    /// Its shard.
    pub shard: ShardId,
    /// The epoch of its descriptor.
    pub epoch: Epoch,
    /// It leads its group.
    pub is_leader: bool,
    /// It needs no snapshot and is not quarantined.
    pub is_ready: bool,
    /// What a change of members or range is waiting for; empty when there is none.
    pub waiting_for: String,
    /// `None` until it is measured.
    pub size: Option<ShardSize>,
    /// Requests for keys since the replica was opened.
    pub requests: u64,
    /// The key that divides recent requests in half, if a split there would spread them.
    pub load_key: Option<Bytes>,
    /// Bytes sent of the snapshot that it is sending.
    pub snapshot_bytes: u64,
}

/// The response to [`RequestBody::Report`](crate::RequestBody::Report).
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LaneReport {
    /// The node that reports; it may have the address of one that it replaces.
    pub node: NodeId,
    /// How many lanes the node has.
    pub lanes: u16,
    /// The node has too little disk space for more replicas.
    pub is_disk_low: bool,
    /// The replicas of this lane.
    pub replicas: Vec<ReplicaReport>,
}

/// The reports of all lanes of a node.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct NodeReport {
    /// The node has too little disk space for more replicas.
    pub is_disk_low: bool,
    /// Its replicas, including those that their groups have removed.
    pub replicas: BTreeMap<ShardId, ReplicaReport>,
    received: u16,
    lanes: u16,
}

impl NodeReport {
    /// The shard id that addresses the next lane to query; `None` when the report is complete.
    #[must_use]
    pub fn next_lane(&self) -> Option<ShardId> {
        (self.received < self.lanes.max(1)).then(|| LaneAddress(self.received).to_shard_id())
    }

    /// Adds the report of the next lane.
    pub fn add(&mut self, lane: LaneReport) {
        (self.received, self.lanes) = (self.received + 1, lane.lanes);
        self.is_disk_low |= lane.is_disk_low;
        self.replicas.extend(lane.replicas.into_iter().map(|it| (it.shard, it)));
    }
}
