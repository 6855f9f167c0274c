//! The last phase of some runs: without clients, all data is deleted and no history is kept. Then
//! the nodes must become small by themselves (`check::size`).

use atoll_api::{
    Command, DeleteOp, HistoryLimits, HistoryOp, KeyRange, LeaseOp, Op, PutOp, RangeQuery, StreamOp,
};
use atoll_base::ordkey::successor;
use atoll_base::{Epoch, ShardId, Time};
use atoll_cluster::{CallerId, RequestBody, ShardRequest};
use atoll_node::Input;
use atoll_state_machine::StateMachine;
use atoll_storage::Engine;
use bytes::Bytes;

use super::World;
use crate::check::size;

impl World {
    /// Sends the leaders what is left to undo. Describes what the phase still waits for.
    pub(super) fn empty_nodes(&mut self) -> Option<String> {
        let mut waits_for = None;
        for node in &mut self.nodes {
            let (mut replicas, mut orders) = (std::collections::BTreeMap::new(), Vec::new());
            for (number, lane) in node.lanes().enumerate() {
                for (shard, keyspace, range) in lane.ranges().filter(|it| it.0 != ShardId::SYSTEM) {
                    replicas.insert(shard, keyspace);
                    let leading = lane.state_machine(shard).filter(|_| lane.leads(shard));
                    let ops = leading.map(|it| undo(it, range, &node.engine)).unwrap_or_default();
                    orders.extend(ops.into_iter().map(|op| (number, request(shard, op))));
                }
            }
            let excess = match orders.first() {
                Some((_, request)) => Some(format!("data that {request:?} does not remove")),
                None => size::excess(&node.engine, &self.observer.catalog, &replicas),
            };
            waits_for = waits_for.or(excess.map(|what| format!("node {} has {what}", node.id)));
            for (lane, request) in orders {
                let lane = atoll_base::LaneId(lane as u16);
                node.give(lane, Input::Requests(vec![request]), &mut self.fabric);
            }
        }
        waits_for
    }
}

/// The commands that bring a shard to a single key, which is also its last change.
fn undo(state: &StateMachine, range: &KeyRange, engine: &dyn Engine) -> Vec<Op> {
    let mut none = HistoryLimits::default();
    none.bytes = Some(0);
    let mut ops = Vec::new();
    ops.extend(
        state.history_limits().is_none().then_some(Op::History(HistoryOp::Limit(Some(none)))),
    );
    let streams = state.stream_names().cloned();
    ops.extend(streams.map(|stream| Op::Stream(StreamOp::Delete { stream })));
    let leases = state.leases_after(None, usize::MAX);
    ops.extend(leases.map(|(id, _)| Op::Lease(LeaseOp::Revoke { id })));
    let key = range.start.clone().max(Bytes::from_static(&[0]));
    let others = RangeQuery::new(successor(&key), range.key_end());
    let is_last =
        |it: Option<atoll_api::KeyValue>| it.is_some_and(|it| it.mod_revision == state.revision());
    if state.range(engine.view().as_ref(), &others).is_ok_and(|page| !page.kvs.is_empty()) {
        ops.push(Op::Delete(DeleteOp { key: others.start, end: others.end, prev_kv: false }));
    } else if !state.get(engine, &key, None).is_ok_and(is_last) {
        ops.push(Op::Put(PutOp { key, ..PutOp::default() }));
    }
    ops
}

/// A request whose response nobody gets.
fn request(shard: ShardId, op: Op) -> ShardRequest {
    let (origin, body) = (CallerId(u64::MAX), RequestBody::Command(Command::anonymous(op)));
    ShardRequest { origin, id: 0, shard, epoch: Epoch::ZERO, deadline: Time::MAX, body }
}
