//! Tries a read at the replicas near the client, before it goes to the leader.

use std::time::Duration;

use atoll_base::{Code, Failure, LogIndex, NodeId};
use atoll_client_connection::clock::now;
use atoll_cluster::{RequestBody, ResponseBody};
use tokio::time::Instant;

use super::call::Inner;
use super::map::Route;

/// How many replicas are tried.
const REPLICAS_MAX: usize = 2;
/// How often the replica of a slow read is checked, and how long it may take to respond.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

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
            let failure = tokio::select! {
                // Without an epoch: the replica checks the keys, and may lag behind the catalog.
                response = self.call_node(route.shard, node, body, deadline) => match response {
                    Ok(response) => return Some(response),
                    Err(failure) => failure,
                },
                () = self.until_unfit(route, node, deadline) => {
                    Failure::new(Code::DeadlineExceeded, "the replica is silent or lags")
                }
            };
            if !route.state.avoided().on_failure(node, &failure, now())
                || Instant::now() >= deadline
            {
                break;
            }
        }
        None
    }

    /// Completes when a replica does not respond, or lacks what was committed at the last check.
    /// A silent one in the client's region takes at most half of the time that is left; a distant
    /// one may need longer than that to respond.
    async fn until_unfit(&self, route: &Route, node: NodeId, deadline: Instant) {
        let is_local = self.map.load().proximity().is_some_and(|it| it.is_local(node));
        let quarter = deadline.saturating_duration_since(Instant::now()) / 4;
        let interval = if is_local { CHECK_INTERVAL.min(quarter) } else { CHECK_INTERVAL };
        let mut committed = LogIndex::ZERO;
        loop {
            tokio::time::sleep(interval).await;
            let status = |node| self.status_of(route.shard, node, interval);
            let (replica, leader) = tokio::join!(status(node), status(route.node));
            if replica.is_none_or(|it| it.applied_index < committed) {
                return;
            }
            committed = leader.map_or(committed, |it| it.commit_index);
        }
    }

    fn near_replica(&self, route: &Route, body: &RequestBody) -> Option<(NodeId, RequestBody)> {
        let map = self.map.load();
        let (shard, avoided) = (map.shard(route.shard).ok()?, route.state.avoided());
        map.proximity()?.replica_for_read((shard, route.node), body, (&avoided, now()))
    }
}
