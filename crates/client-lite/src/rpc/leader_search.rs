//! Runs a [`LeaderSearch`] for the slow calls to a shard, and for its watches on a silent node.

use std::time::Duration;

use atoll_base::{Code, Failure, NodeId, ShardId, Time};
use atoll_client_connection::link::BoxFuture;
use atoll_client_connection::node_connection::{WatchItem, WatchStream};
use atoll_cluster::routing::LeaderSearch;
use atoll_cluster::{ReplicaStatus, RequestBody, ResponseBody};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};

use super::call::Inner;
use super::map::Route;

/// By then the keepalive has closed a dead connection.
const SEARCH_MAX: Duration = Duration::from_secs(8);

impl Inner {
    /// Completes only if a node other than the route's reports that it leads the shard. If that one
    /// does, the call is a long poll, or the node will end it.
    pub(crate) async fn new_leader(&self, route: &Route) -> NodeId {
        match self.other_leader(route).await {
            Some(leader) => leader,
            None => std::future::pending().await,
        }
    }

    /// The next item of a watch at the route's node. The watch ends if that node is silent while
    /// another one leads. Cancel safe: yes.
    pub(crate) async fn next_item(&self, stream: &WatchStream, route: &Route) -> WatchItem {
        let other_leader = async {
            loop {
                stream.silence().await;
                if let Some(leader) = self.other_leader(route).await {
                    return leader;
                }
            }
        };
        tokio::select! {
            biased;
            item = stream.next() => item,
            leader = other_leader => {
                let text = format!("node {} does not respond, and node {leader} leads", route.node);
                WatchItem::Ended(Failure::new(Code::NotLeader, text).with_leader(Some(leader)))
            }
        }
    }

    /// Boxed, so that only this crate compiles the search.
    fn other_leader<'a>(&'a self, route: &'a Route) -> BoxFuture<'a, Option<NodeId>> {
        Box::pin(async move {
            if route.protocol.is_hashed() {
                return None;
            }
            let leader = timeout(SEARCH_MAX, self.shared_search(route)).await.ok()??;
            (leader != route.node).then_some(leader)
        })
    }

    /// The status of a node's replica, if it has one and responds in time.
    pub(crate) async fn status_of(
        &self,
        shard: ShardId,
        node: NodeId,
        timeout: Duration,
    ) -> Option<ReplicaStatus> {
        match self.call_node(shard, node, RequestBody::Status, Instant::now() + timeout).await {
            Ok(ResponseBody::Status(status)) => Some(status),
            _ => None,
        }
    }

    /// One call searches; the others wait for its result.
    async fn shared_search(&self, route: &Route) -> Option<NodeId> {
        let mut last = route.state.last_search.lock().await;
        if last.is_none_or(|(at, _)| at.elapsed() >= LeaderSearch::PAUSE) {
            let leader = self.search(route).await?;
            *last = Some((Instant::now(), leader));
        }
        last.map(|(_, leader)| leader)
    }

    async fn search(&self, route: &Route) -> Option<NodeId> {
        let began = Instant::now();
        let now = || Time::ZERO.after(began.elapsed());
        let mut search = {
            let map = self.map.load();
            LeaderSearch::new(&map.catalog, map.shard(route.shard).ok()?, route.node, now())
        };
        let mut asked = FuturesUnordered::new();
        loop {
            let deadline = Instant::now() + LeaderSearch::TIMEOUT;
            asked.extend(search.take_due(now()).into_iter().map(|node| async move {
                (node, self.call_node(route.shard, node, RequestBody::Status, deadline).await)
            }));
            let pause = search.next_deadline().map_or(LeaderSearch::TIMEOUT, |at| at.since(now()));
            tokio::select! {
                Some((node, response)) = asked.next() => {
                    if let Some(leader) = search.on_response(node, &response, now()) {
                        return Some(leader);
                    }
                }
                () = sleep(pause) => {}
            }
        }
    }
}
