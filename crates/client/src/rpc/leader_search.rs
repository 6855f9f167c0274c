//! Finds the successor of a leader that is paused or cut off, whose connection still looks open.

use std::time::Duration;

use atoll_base::{Epoch, NodeId, Role, ShardId};
use atoll_cluster::{RequestBody, ResponseBody};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::call::Inner;
use super::map::Route;
use super::node_connection::CallSpec;

/// The pause between two rounds of status requests for one shard.
const ROUND_PAUSE: Duration = Duration::from_millis(200);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// By then the keepalive has closed a dead connection.
const SEARCH_MAX: Duration = Duration::from_secs(8);

impl Inner {
    /// Completes only if a node other than the route's reports that it leads the shard.
    pub(crate) async fn new_leader(&self, route: &Route) -> NodeId {
        let end = Instant::now() + SEARCH_MAX;
        while !route.protocol.is_hashed() && Instant::now() < end {
            let mut last = route.state.last_round.lock().await;
            if last.is_none_or(|(at, _)| at.elapsed() >= ROUND_PAUSE) {
                let (shard, soon) = (route.shard, Instant::now() + ROUND_PAUSE);
                let leader =
                    match self.call_node(shard, route.node, RequestBody::Status, soon).await {
                        Ok(ResponseBody::Status(status)) if status.state == "leader" => {
                            Some(route.node)
                        }
                        _ => self.leader_among_others(shard, route.node).await,
                    };
                *last = Some((Instant::now(), leader));
            }
            match last.and_then(|(_, leader)| leader) {
                // It responds: the call is a long poll, or the node will end it.
                Some(leader) if leader == route.node => break,
                Some(leader) => return leader,
                None => drop(last),
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        std::future::pending().await
    }

    async fn leader_among_others(&self, shard: ShardId, silent: NodeId) -> Option<NodeId> {
        let (map, mut requests) = (self.map.load_full(), JoinSet::new());
        let deadline = Instant::now() + STATUS_TIMEOUT;
        for member in &map.shard(shard).ok()?.members {
            if member.role == Role::Voter
                && member.node != silent
                && let Ok(node) = map.node(member.node).cloned()
            {
                let status =
                    CallSpec { shard, epoch: Epoch::ZERO, deadline, body: RequestBody::Status };
                requests.spawn(async move { node.session().call(status).await });
            }
        }
        while let Some(response) = requests.join_next().await {
            if let Ok(Ok(ResponseBody::Status(status))) = response
                && status.state == "leader"
            {
                return Some(status.node);
            }
        }
        None
    }
}
