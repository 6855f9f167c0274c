//! What a lane has measured; `usage` sums it over the cluster.

use atoll_base::{NodeId, ShardId};

/// The length of the intervals of [`Traffic`], in seconds.
pub const TRAFFIC_INTERVAL_SECONDS: u64 = 5;

/// One replica. Rates are per second, averaged over the last seconds, and count what this replica
/// has accepted from clients.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct ReplicaUsage {
    /// Its shard.
    pub shard: ShardId,
    /// It leads its group.
    pub is_leader: bool,
    /// Reads that need the leader.
    pub reads: u64,
    /// Reads that any replica can serve.
    pub local_reads: u64,
    /// Commands, or the steps of transactions.
    pub writes: u64,
    /// Their bytes.
    pub written_bytes: u64,
    /// Bytes of keys, values, history and messages, if this replica has counted them.
    pub bytes: Option<u64>,
}

/// The requests of one interval that took about equally long.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Traffic {
    /// The wall clock in seconds since 1970, divided by [`TRAFFIC_INTERVAL_SECONDS`].
    pub interval: u64,
    /// They took at most this many microseconds in the node.
    pub micros: u64,
    /// Their number.
    pub requests: u64,
}

impl Traffic {
    /// Combines the fields.
    #[must_use]
    pub fn new(interval: u64, micros: u64, requests: u64) -> Self {
        Self { interval, micros, requests }
    }
}

/// What one lane reports.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct LaneUsage {
    /// The node that reports.
    pub node: NodeId,
    /// How many lanes the node has.
    pub lanes: u16,
    /// The node's free disk space plus its own files; 0 if unknown.
    pub capacity_bytes: u64,
    /// The replicas of this lane.
    pub replicas: Vec<ReplicaUsage>,
    /// The requests of the last minutes, if they were asked for.
    pub traffic: Option<Vec<Traffic>>,
}
