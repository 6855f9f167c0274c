//! Tries a read at the replicas near the client, before it goes to the leader.

use std::time::Duration;

use atoll_base::NodeId;
use atoll_cluster::{RequestBody, ResponseBody};
use tokio::time::Instant;

use super::call::Inner;
use super::clock::now;
use super::map::Route;

/// How many replicas are tried, and how long each may take.
const REPLICAS_MAX: usize = 2;
const TIMEOUT: Duration = Duration::from_secs(1);

impl Inner {
    /// `None` if the request is for the leader, or no near replica has served it.
    pub(super) async fn read_near(
        &self,
        route: &Route,
        body: &RequestBody,
        deadline: Instant,
    ) -> Option<ResponseBody> {
        for _ in 0..REPLICAS_MAX {
            let (node, body) = self.near_replica(route, body)?;
            let remaining = deadline.saturating_duration_since(Instant::now());
            let until = Instant::now() + TIMEOUT.min(remaining / 2);
            // Without an epoch: the replica checks the keys, and may lag behind the catalog.
            match self.call_node(route.shard, node, body, until).await {
                Ok(response) => return Some(response),
                Err(failure) if route.state.avoided().on_failure(node, &failure, now()) => {}
                Err(_) => break,
            }
        }
        None
    }

    fn near_replica(&self, route: &Route, body: &RequestBody) -> Option<(NodeId, RequestBody)> {
        let map = self.map.load();
        let (shard, avoided) = (map.shard(route.shard).ok()?, route.state.avoided());
        map.proximity()?.replica_for_read((shard, route.node), body, (&avoided, now()))
    }
}
