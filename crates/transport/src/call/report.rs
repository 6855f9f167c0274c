//! Reports of lanes to the balancer.

use atoll_base::{Epoch, NodeId, ShardId};
use atoll_cluster::report::{LaneReport, ReplicaReport, ShardSize};
use atoll_wire::v1 as pb;

pub(super) fn encode(report: LaneReport) -> pb::ReportResponse {
    let replica = |it: ReplicaReport| pb::ReplicaReport {
        shard: it.shard.0,
        epoch: it.epoch.0,
        leader: it.is_leader,
        ready: it.is_ready,
        waiting_for: it.waiting_for,
        keys: it.size.map(|size| size.keys),
        bytes: it.size.map_or(0, |size| size.bytes),
        requests: it.requests,
        load_key: it.load_key,
        snapshot_bytes: it.snapshot_bytes,
    };
    pb::ReportResponse {
        node: report.node.0,
        lanes: report.lanes.into(),
        disk_low: report.is_disk_low,
        replicas: report.replicas.into_iter().map(replica).collect(),
    }
}

pub(super) fn decode(wire: pb::ReportResponse) -> LaneReport {
    let replica = |it: pb::ReplicaReport| ReplicaReport {
        shard: ShardId(it.shard),
        epoch: Epoch(it.epoch),
        is_leader: it.leader,
        is_ready: it.ready,
        waiting_for: it.waiting_for,
        size: it.keys.map(|keys| ShardSize { keys, bytes: it.bytes }),
        requests: it.requests,
        load_key: it.load_key,
        snapshot_bytes: it.snapshot_bytes,
    };
    LaneReport {
        node: NodeId(wire.node),
        lanes: u16::try_from(wire.lanes).unwrap_or(u16::MAX),
        is_disk_low: wire.disk_low,
        replicas: wire.replicas.into_iter().map(replica).collect(),
    }
}
