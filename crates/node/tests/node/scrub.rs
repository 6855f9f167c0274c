//! The hashes by which a check compares replicas.

use atoll_base::{Code, NodeId, ShardId};
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::scrub::{ScrubRequest, ScrubResponse};
use atoll_cluster::{Protocol, RequestBody, ResponseBody};
use atoll_node::Maintenance;

use crate::lanes::{Cluster, SECOND};

const SHARD: ShardId = ShardId(3);
const CHECK_ID: u64 = 1;

/// Its view may have lost keys that the view of another node still has.
#[test]
fn replica_is_not_hashed_after_its_keyspace_was_dropped() {
    for protocol in [Protocol::Raft, Protocol::Leaderless] {
        let mut cluster = Cluster::new(3, Maintenance::default());
        let spec = KeyspaceSpec { protocol, ..KeyspaceSpec::new("orders") };
        cluster.change(|it| Ok(Some(plan::create_keyspace(it, &spec)?.txn)));
        cluster.run(3 * SECOND);
        let begin = RequestBody::Scrub(ScrubRequest::Begin(CHECK_ID));
        let begun = cluster.ask(NodeId(1), SHARD, begin);
        let Ok(ResponseBody::Scrub(ScrubResponse::At(at))) = begun else { panic!("{begun:?}") };

        cluster.change(|it| plan::drop_keyspace(it, "orders").map(Some));
        cluster.run(3 * SECOND);
        let read = RequestBody::Scrub(ScrubRequest::Read(CHECK_ID, at));
        let refusal = cluster.ask(NodeId(1), SHARD, read).unwrap_err();
        assert_eq!(refusal.code, Code::Conflict, "{protocol:?}: {refusal}");
    }
}
