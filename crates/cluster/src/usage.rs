//! The bytes and the load of replicas, shards and nodes.
//!
//! *Load* is a weighted sum per second, in which a read counts 1. It depends on requests only, not
//! on the machine, so the balancer can calculate what a step would change.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{NodeId, Role, ShardId};

use crate::catalog::Catalog;
use crate::descriptor::{Protocol, voters};
pub use crate::scrub::usage::{
    CatchUp, LaneUsage, QueueProblem, QueueProblemKind, ReplicaUsage, StoredSize,
    TRAFFIC_INTERVAL_SECONDS, Traffic,
};

/// A lag of this many bytes is normal under heavy writes.
pub const LAG_BYTES_MAX: u64 = 16 << 20;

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

/// A node whose replicas are catching up. Bytes are estimates, before compression.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct NodeCatchUp {
    /// The number of shards whose data it stores.
    pub shards: usize,
    /// How many of them are behind.
    pub shards_left: usize,
    /// The bytes that it has of all its shards.
    pub done_bytes: u64,
    /// The bytes that it lacks.
    pub left_bytes: u64,
    /// The rate at which it receives them.
    pub bytes_per_second: u64,
    /// `None` while clients write to the shards that are behind at least at that rate.
    pub time_left: Option<Duration>,
}

/// The usage of a cluster.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct ClusterUsage {
    /// The nodes of which all lanes have reported.
    pub nodes: BTreeMap<NodeId, NodeUsage>,
    /// The shards that have a replica on one of them.
    pub shards: BTreeMap<ShardId, ShardUsage>,
    /// The nodes that are catching up on more than 16 MiB.
    pub catch_ups: BTreeMap<NodeId, NodeCatchUp>,
}

impl ClusterUsage {
    /// No node has reported.
    #[doc(hidden)]
    pub const UNKNOWN: &'static Self =
        &Self { nodes: BTreeMap::new(), shards: BTreeMap::new(), catch_ups: BTreeMap::new() };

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
        for (node, transfers) in transfers_by_node(lanes) {
            if let Some(sum) = usage.sum_transfers(catalog, node, &transfers) {
                usage.catch_ups.insert(node, sum);
            }
        }
        usage
    }

    /// `None` if the node's lag is not worth reporting.
    fn sum_transfers(
        &self,
        catalog: &Catalog,
        node: NodeId,
        transfers: &BTreeMap<ShardId, CatchUp>,
    ) -> Option<NodeCatchUp> {
        let mut sum = NodeCatchUp::default();
        let mut written_per_second = 0;
        // Nothing is left of a large snapshot while it is installed.
        let mut snapshot_bytes = 0;
        for descriptor in catalog.descriptors().filter(|it| !it.dropped) {
            if descriptor.role_of(node).is_none_or(|role| role == Role::Witness) {
                continue;
            }
            let shard = self.shards.get(&descriptor.shard).copied().unwrap_or_default();
            let size = shard.bytes.unwrap_or(0);
            sum.shards += 1;
            let Some(transfer) = transfers.get(&descriptor.shard) else {
                sum.done_bytes += size;
                continue;
            };
            let received = transfer.done_bytes.min(BYTES_MAX);
            let left = transfer.left_bytes.unwrap_or(size.saturating_sub(received)).min(BYTES_MAX);
            sum.shards_left += 1;
            sum.left_bytes += left;
            sum.done_bytes += shard.bytes.map_or(received, |size| size.saturating_sub(left));
            sum.bytes_per_second += transfer.bytes_per_second.min(RATE_MAX);
            written_per_second += shard.written_bytes;
            if transfer.needs_snapshot {
                snapshot_bytes += received;
            }
        }
        let gain = sum.bytes_per_second.saturating_sub(written_per_second);
        sum.time_left = (gain > 0).then(|| Duration::from_secs(sum.left_bytes.div_ceil(gain)));
        // A new leader reports its whole log as left, until the follower responds.
        let is_confirmed = transfers.values().any(|it| it.needs_snapshot || !it.is_waiting);
        (is_confirmed && sum.left_bytes + snapshot_bytes > LAG_BYTES_MAX).then_some(sum)
    }
}

/// A leader, and a former leader that still sends a snapshot, report the same replica. This takes
/// the report that shows progress, and otherwise the one with the most bytes left.
fn transfers_by_node(lanes: &[LaneUsage]) -> BTreeMap<NodeId, BTreeMap<ShardId, CatchUp>> {
    let mut nodes = BTreeMap::<NodeId, BTreeMap<ShardId, CatchUp>>::new();
    for new in lanes.iter().flat_map(|lane| &lane.catch_ups) {
        let best = nodes.entry(new.node).or_default().entry(new.shard).or_insert(*new);
        *best = std::cmp::max_by_key(*best, *new, |it| {
            (it.bytes_per_second, it.done_bytes, it.left_bytes.unwrap_or(u64::MAX))
        });
    }
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::test_catalog::cluster;

    const MIB: u64 = 1 << 20;

    /// Two shards have 100 MiB each, and each takes 2 MiB per second.
    fn progress(transfers: &[CatchUp]) -> Option<NodeCatchUp> {
        let replica = |id| ReplicaUsage {
            shard: ShardId(id),
            bytes: Some(100 * MIB),
            written_bytes: 2 * MIB,
            ..Default::default()
        };
        let lane = LaneUsage {
            node: NodeId(1),
            lanes: 1,
            replicas: vec![replica(1), replica(2)],
            catch_ups: transfers.to_vec(),
            ..Default::default()
        };
        ClusterUsage::new(&cluster(3).0, &[lane]).catch_ups.remove(&NodeId(3))
    }

    fn transfer(left_mib: u64, mib_per_second: u64) -> CatchUp {
        CatchUp {
            shard: ShardId(2),
            node: NodeId(3),
            left_bytes: Some(left_mib * MIB),
            bytes_per_second: mib_per_second * MIB,
            ..Default::default()
        }
    }

    #[test]
    fn catch_up_counts_the_sender_that_progresses_and_the_writes() {
        let expected = NodeCatchUp {
            shards: 2,
            shards_left: 1,
            done_bytes: 160 * MIB,
            left_bytes: 40 * MIB,
            bytes_per_second: 10 * MIB,
            time_left: Some(Duration::from_secs(5)),
        };
        assert_eq!(progress(&[transfer(100, 0), transfer(40, 10)]), Some(expected));
        assert_eq!(progress(&[transfer(40, 10), transfer(100, 0)]), Some(expected));
        assert_eq!(progress(&[transfer(100, 0), transfer(40, 0)]).unwrap().left_bytes, 100 * MIB);
        assert_eq!(progress(&[transfer(40, 2)]).unwrap().time_left, None);
    }

    #[test]
    fn catch_up_is_reported_only_if_large_and_confirmed() {
        assert_eq!(progress(&[transfer(16, 1)]), None);
        assert_eq!(progress(&[CatchUp { is_waiting: true, ..transfer(90, 0) }]), None);
        let installing = CatchUp { needs_snapshot: true, done_bytes: 100 * MIB, ..transfer(0, 0) };
        assert_eq!(progress(&[installing]).unwrap().shards_left, 1);
        let uncounted = CatchUp { left_bytes: None, done_bytes: 30 * MIB, ..installing };
        assert_eq!(progress(&[uncounted]).unwrap().left_bytes, 70 * MIB);
    }
}
