//! The queries of the fake cluster on streams.

use atoll_base::{Code, Failure, NodeId, ShardId};
use atoll_cluster::{CallerId, ResponseBody, StreamQuery, StreamQueryResponse};

use super::State;

impl State {
    pub(super) fn on_stream_query(
        &mut self,
        (node, origin, id): (NodeId, CallerId, u64),
        shard: ShardId,
        query: StreamQuery,
    ) {
        let state_machine = &self.shards[&shard].state_machine;
        let response = match query {
            StreamQuery::Deliveries { stream, consumer, worker, after } => {
                match state_machine.deliveries(
                    &self.engine,
                    &stream,
                    &consumer,
                    worker,
                    after,
                    1 << 20,
                ) {
                    // A real leader lets the poll wait. This makes the worker ask again.
                    Ok(none) if none.is_empty() => {
                        Err(Failure::new(Code::Overloaded, "no message"))
                    }
                    found => found.map(StreamQueryResponse::Deliveries),
                }
            }
            StreamQuery::Info { stream, .. } => {
                state_machine.stream_status(&stream).map(StreamQueryResponse::Info)
            }
            StreamQuery::Held { stream, consumer, worker, .. } => state_machine
                .held_deliveries(&stream, &consumer, worker)
                .map(StreamQueryResponse::Held),
            StreamQuery::Birth { stream, reached } => {
                state_machine.stream_birth(&stream, reached).map(StreamQueryResponse::Birth)
            }
            other => panic!("not offered by the fake: {other:?}"),
        };
        self.respond(node, origin, id, response.map(ResponseBody::Stream));
    }
}
