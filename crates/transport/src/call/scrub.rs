//! Steps of a check of files and replicas.

use atoll_api::KeyRange;
use atoll_base::{Failure, KeyspaceId, LogIndex, NodeId, ShardId, VersionVector};
use atoll_cluster::scrub::{ScrubPosition, ScrubRequest, ScrubResponse};
use atoll_cluster::usage::{
    CatchUp, LaneUsage, QueueProblem, QueueProblemKind, ReplicaUsage, Traffic,
};
use atoll_wire::v1 as pb;
use pb::scrub_request::{Empty, Read, Step};
use pb::scrub_response::{Damaged, Hash, State};

use super::malformed;

pub(super) fn encode_request(request: ScrubRequest) -> pb::ScrubRequest {
    let step = match request {
        ScrubRequest::Begin(check) => Step::Begin(check),
        ScrubRequest::Mark => Step::Mark(Empty {}),
        ScrubRequest::Read(check, at) => Step::Read(Read { check, at: Some(encode_position(&at)) }),
        ScrubRequest::Rebuild(KeyRange { start, end }) => {
            Step::Rebuild(pb::ScrubRange { start, end })
        }
        ScrubRequest::VerifyFiles(check) => Step::VerifyFiles(check),
        ScrubRequest::ReplaceEngine => Step::ReplaceEngine(Empty {}),
        ScrubRequest::Usage => Step::Usage(false),
        ScrubRequest::UsageAndTraffic => Step::Usage(true),
        ScrubRequest::UsageAndQueueNames => Step::UsageAndQueueNames(Empty {}),
        ScrubRequest::DamagedValue(number) => Step::DamagedValue(number),
    };
    pb::ScrubRequest { step: Some(step) }
}

pub(super) fn decode_request(wire: pb::ScrubRequest) -> Result<ScrubRequest, Failure> {
    Ok(match wire.step.ok_or_else(|| malformed("the scrub request has no step"))? {
        Step::Begin(check) => ScrubRequest::Begin(check),
        Step::Mark(Empty {}) => ScrubRequest::Mark,
        Step::Read(it) => ScrubRequest::Read(it.check, decode_position(it.at.unwrap_or_default())?),
        Step::Rebuild(pb::ScrubRange { start, end }) => {
            ScrubRequest::Rebuild(KeyRange { start, end })
        }
        Step::VerifyFiles(check) => ScrubRequest::VerifyFiles(check),
        Step::ReplaceEngine(Empty {}) => ScrubRequest::ReplaceEngine,
        Step::Usage(false) => ScrubRequest::Usage,
        Step::Usage(true) => ScrubRequest::UsageAndTraffic,
        Step::UsageAndQueueNames(Empty {}) => ScrubRequest::UsageAndQueueNames,
        Step::DamagedValue(number) => ScrubRequest::DamagedValue(number),
    })
}

pub(super) fn encode_response(response: ScrubResponse) -> pb::ScrubResponse {
    let state = match response {
        ScrubResponse::At(at) => Some(State::At(encode_position(&at))),
        ScrubResponse::Pending(bytes) => Some(State::Pending(bytes)),
        ScrubResponse::Hash(hash, KeyRange { start, end }) => {
            Some(State::Hash(Hash { hash, range: Some(pb::ScrubRange { start, end }) }))
        }
        ScrubResponse::Damaged(file, keyspace) => {
            Some(State::Damaged(Damaged { file, keyspace_id: keyspace.map(|id| id.0) }))
        }
        ScrubResponse::Usage(usage) => Some(State::Usage(encode_usage(*usage))),
        ScrubResponse::Done => None,
    };
    pb::ScrubResponse { state }
}

pub(super) fn decode_response(wire: pb::ScrubResponse) -> Result<ScrubResponse, Failure> {
    Ok(match wire.state {
        Some(State::At(at)) => ScrubResponse::At(decode_position(at)?),
        Some(State::Pending(bytes)) => ScrubResponse::Pending(bytes),
        Some(State::Hash(it)) => {
            let pb::ScrubRange { start, end } = it.range.unwrap_or_default();
            ScrubResponse::Hash(it.hash, KeyRange { start, end })
        }
        Some(State::Damaged(it)) => ScrubResponse::Damaged(it.file, it.keyspace_id.map(KeyspaceId)),
        Some(State::Usage(it)) => ScrubResponse::Usage(Box::new(decode_usage(it))),
        None => ScrubResponse::Done,
    })
}

fn encode_usage(lane: LaneUsage) -> pb::LaneUsage {
    let replica = |it: ReplicaUsage| pb::lane_usage::Replica {
        shard: it.shard.0,
        leader: it.is_leader,
        reads: it.reads,
        local_reads: it.local_reads,
        writes: it.writes,
        written_bytes: it.written_bytes,
        bytes: it.bytes,
        history_bytes: it.history_bytes,
        stream_bytes: it.stream_bytes,
        keys: it.keys,
        short_history: it.has_short_history,
    };
    let traffic = |Traffic { interval, micros, requests, .. }: Traffic| pb::lane_usage::Traffic {
        interval,
        micros,
        requests,
    };
    pb::LaneUsage {
        node: lane.node.0,
        lanes: lane.lanes.into(),
        capacity_bytes: lane.capacity_bytes,
        replicas: lane.replicas.into_iter().map(replica).collect(),
        catch_ups: lane.catch_ups.into_iter().map(encode_catch_up).collect(),
        queue_problems: lane.queue_problems.into_iter().map(encode_queue_problem).collect(),
        traffic: lane.traffic.into_iter().flatten().map(traffic).collect(),
    }
}

fn decode_usage(wire: pb::LaneUsage) -> LaneUsage {
    let replica = |wire: pb::lane_usage::Replica| {
        let mut it = ReplicaUsage::default();
        (it.shard, it.is_leader, it.bytes) = (ShardId(wire.shard), wire.leader, wire.bytes);
        (it.reads, it.local_reads) = (wire.reads, wire.local_reads);
        (it.writes, it.written_bytes) = (wire.writes, wire.written_bytes);
        (it.history_bytes, it.stream_bytes) = (wire.history_bytes, wire.stream_bytes);
        (it.keys, it.has_short_history) = (wire.keys, wire.short_history);
        it
    };
    let traffic = wire.traffic.iter().map(|it| Traffic::new(it.interval, it.micros, it.requests));
    let mut lane = LaneUsage::default();
    (lane.node, lane.capacity_bytes) = (NodeId(wire.node), wire.capacity_bytes);
    lane.lanes = u16::try_from(wire.lanes).unwrap_or(u16::MAX);
    lane.traffic = (!wire.traffic.is_empty()).then(|| traffic.collect());
    lane.replicas = wire.replicas.into_iter().map(replica).collect();
    lane.catch_ups = wire.catch_ups.into_iter().map(decode_catch_up).collect();
    lane.queue_problems =
        wire.queue_problems.into_iter().filter_map(decode_queue_problem).collect();
    lane
}

fn encode_queue_problem(it: QueueProblem) -> pb::lane_usage::QueueProblem {
    let QueueProblem { shard, kind, stream, name } = it;
    pb::lane_usage::QueueProblem { shard: shard.0, kind: kind as u32, stream, name }
}

fn decode_queue_problem(wire: pb::lane_usage::QueueProblem) -> Option<QueueProblem> {
    let kind = QueueProblemKind::from_number(wire.kind)?;
    Some(QueueProblem { shard: ShardId(wire.shard), kind, stream: wire.stream, name: wire.name })
}

fn encode_catch_up(it: CatchUp) -> pb::lane_usage::CatchUp {
    pb::lane_usage::CatchUp {
        shard: it.shard.0,
        node: it.node.0,
        needs_snapshot: it.needs_snapshot,
        waiting: it.is_waiting,
        done_bytes: it.done_bytes,
        left_bytes: it.left_bytes,
        bytes_per_second: it.bytes_per_second,
    }
}

fn decode_catch_up(wire: pb::lane_usage::CatchUp) -> CatchUp {
    let mut it = CatchUp::default();
    it.shard = ShardId(wire.shard);
    it.node = NodeId(wire.node);
    it.needs_snapshot = wire.needs_snapshot;
    it.is_waiting = wire.waiting;
    it.done_bytes = wire.done_bytes;
    it.left_bytes = wire.left_bytes;
    it.bytes_per_second = wire.bytes_per_second;
    it
}

fn encode_position(at: &ScrubPosition) -> pb::ScrubPosition {
    pb::ScrubPosition { index: at.index.0, updates: at.updates.encode() }
}

fn decode_position(wire: pb::ScrubPosition) -> Result<ScrubPosition, Failure> {
    let updates = VersionVector::decode(wire.updates);
    let updates = updates.map_err(|_| malformed("the position has no valid version vector"))?;
    Ok(ScrubPosition { index: LogIndex(wire.index), updates })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catch_ups_survive_the_wire() {
        let catch_up = |waiting: bool| pb::lane_usage::CatchUp {
            shard: 1,
            node: 2,
            needs_snapshot: !waiting,
            waiting,
            done_bytes: 3,
            left_bytes: waiting.then_some(4),
            bytes_per_second: 5,
        };
        let catch_ups = vec![catch_up(true), catch_up(false)];
        let wire = pb::LaneUsage { catch_ups, ..Default::default() };
        assert_eq!(encode_usage(decode_usage(wire.clone())), wire);
    }
}
