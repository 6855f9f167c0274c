//! The checks that a node makes of itself. `/ready`, the health routes of etcd and gRPC, the metrics
//! and `atoll doctor` all report these.

use atoll_base::NodeId;
use atoll_cluster::request::NodeHealth;
use atoll_cluster::{RequestBody, ResponseBody, ShardRequest, ShardResponse};

use super::node_context::NodeContext;

impl NodeContext {
    /// Why clients should not be sent to this node; `None` when it is ready.
    pub(crate) fn why_not_ready(&self) -> Option<&'static str> {
        let ready = *self.catalog.readiness().borrow();
        if self.is_stopping() {
            Some("this node is stopping")
        } else if !ready.is_bootstrapped {
            Some(
                "the cluster is not bootstrapped yet: a majority of the initial members must be up",
            )
        } else if !ready.is_ready() {
            Some("shard 1 has no leader that this node knows of")
        } else {
            None
        }
    }

    /// The other nodes, and whether the link to each is up.
    pub(crate) fn peers(&self) -> Vec<(NodeId, bool)> {
        let nodes: Vec<NodeId> = self.catalog.with(|it| it.nodes().map(|node| node.id).collect());
        let others = nodes.into_iter().filter(|node| *node != self.node);
        others.map(|node| (node, self.links.is_alive(node))).collect()
    }

    /// Responds to the requests for this node's health, which concern no lane, and removes them.
    pub(super) fn answer_health(&self, requests: &mut Vec<ShardRequest>) {
        for request in requests.extract_if(.., |it| matches!(it.body, RequestBody::NodeHealth)) {
            let reached = self.peers().into_iter().filter(|(_, is_up)| *is_up).map(|it| it.0);
            let not_ready = self.why_not_ready().map(str::to_owned);
            let body =
                Ok(ResponseBody::NodeHealth(NodeHealth { reached: reached.collect(), not_ready }));
            let response = ShardResponse { origin: request.origin, id: request.id, body };
            self.origins
                .route(&mut vec![response], Vec::new())
                .into_iter()
                .for_each(|slow| self.detach(slow));
        }
    }
}
