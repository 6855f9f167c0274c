//! The bytes and the load of replicas, shards and nodes.
//!
//! *Load* is a weighted sum per second, in which a read counts 1. It depends on requests only, not
//! on the machine, so the balancer can calculate what a step would change.

use std::collections::BTreeMap;

use atoll_base::{NodeId, Role, ShardId};

use crate::catalog::Catalog;
use crate::descriptor::{Protocol, voters};
pub use crate::scrub::usage::{
    CatchUp, LaneUsage, ReplicaUsage, StoredSize, TRAFFIC_INTERVAL_SECONDS, Traffic,
};

/// The load of a write on each replica. The leader has as much again.
const WRITE_LOAD: u64 = 2;
/// This many written bytes are a load of 1 on each replica.
const BYTES_PER_LOAD: u64 = 1024;
/// Reported values are capped, so that sums over all shards can't overflow.
const RATE_MAX: u64 = 1 << 34;
const BYTES_MAX: u64 = 1 << 42;

/// One shard, summed over its replicas. Rates are per second.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct ShardUsage {
    /// The node that leads it.
    pub leader: Option<NodeId>,
    /// Reads of keys, streams, leases and locks.
    pub reads: u64,
    /// Commands, or the steps of transactions.
    pub writes: u64,
    /// Their bytes.
    pub written_bytes: u64,
    /// Bytes of keys, values, history and messages in one replica; `None` until they are counted.
    pub bytes: Option<u64>,
    /// The parts of those bytes.
    pub size: Option<StoredSize>,
    /// The load on each replica.
    pub replica_load: u64,
    /// The load that the leader has in addition.
    pub leader_load: u64,
}

impl ShardUsage {
    /// The load on its busiest replica.
    #[must_use]
    pub fn load(&self) -> u64 {
        self.replica_load + self.leader_load
    }
}

/// One node.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct NodeUsage {
    /// The load on its replicas.
    pub load: u64,
    /// The bytes of its replicas, before compression.
    pub bytes: u64,
    /// Its number of lanes.
    pub lanes: u16,
    /// Its free disk space plus its own files; 0 if unknown.
    pub capacity_bytes: u64,
}

/// The usage of a cluster.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct ClusterUsage {
    /// The nodes of which all lanes have reported.
    pub nodes: BTreeMap<NodeId, NodeUsage>,
    /// The shards that have a replica on one of them.
    pub shards: BTreeMap<ShardId, ShardUsage>,
}

impl ClusterUsage {
    /// No node has reported.
    #[doc(hidden)]
    pub const UNKNOWN: &'static Self = &Self { nodes: BTreeMap::new(), shards: BTreeMap::new() };

    /// Sums the reports of lanes.
    #[must_use]
    pub fn new(catalog: &Catalog, lanes: &[LaneUsage]) -> Self {
        let (mut usage, mut received) = (Self::default(), BTreeMap::<NodeId, usize>::new());
        lanes.iter().for_each(|lane| *received.entry(lane.node).or_default() += 1);
        let mut local_reads = BTreeMap::<ShardId, u64>::new();
        for lane in lanes.iter().filter(|it| received[&it.node] == usize::from(it.lanes)) {
            let (lanes, capacity_bytes) = (lane.lanes, lane.capacity_bytes);
            usage.nodes.insert(lane.node, NodeUsage { lanes, capacity_bytes, load: 0, bytes: 0 });
            for it in lane.replicas.iter().filter(|it| catalog.live_shard(it.shard).is_some()) {
                let add = |sum: &mut u64, rate| *sum = sum.saturating_add(rate).min(RATE_MAX);
                let shard = usage.shards.entry(it.shard).or_default();
                add(&mut shard.reads, it.reads);
                add(local_reads.entry(it.shard).or_default(), it.local_reads);
                add(&mut shard.writes, it.writes);
                add(&mut shard.written_bytes, it.written_bytes);
                if it.bytes > shard.bytes {
                    shard.size = it.size();
                }
                shard.bytes = shard.bytes.max(it.bytes.map(|bytes| bytes.min(BYTES_MAX)));
                shard.leader = shard.leader.or(it.is_leader.then_some(lane.node));
            }
        }
        for (id, shard) in &mut usage.shards {
            let Some(descriptor) = catalog.live_shard(*id) else { continue };
            let (mut shared, mut led) = (local_reads[id], shard.reads + WRITE_LOAD * shard.writes);
            if descriptor.protocol == Protocol::Leaderless {
                shared += std::mem::take(&mut led);
            }
            shard.reads += local_reads[id];
            shard.leader_load = led;
            shard.replica_load = WRITE_LOAD * shard.writes
                + shard.written_bytes / BYTES_PER_LOAD
                + shared / voters(descriptor).count().max(1) as u64;
            for member in descriptor.members.iter().filter(|m| m.role != Role::Witness) {
                let Some(node) = usage.nodes.get_mut(&member.node) else { continue };
                let leads = shard.leader == Some(member.node);
                node.load += if leads { shard.load() } else { shard.replica_load };
                node.bytes += shard.bytes.unwrap_or(0);
            }
        }
        usage
    }
}
