//! `/caught-up`: whether a rolling restart may continue with the next node.
//!
//! A restarted follower can't know how far behind it is, so each replica is compared with its
//! leader. Nodes that lead none of this node's shards need not be up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_base::{NodeId, ShardId};
use atoll_client::{Client, ClusterStatus};
use atoll_cluster::scrub::{ScrubRequest, ScrubResponse};
use atoll_cluster::usage::{CatchUp, LAG_BYTES_MAX};
use atoll_cluster::{Descriptor, ReplicaStatus, ReportedState, RequestBody, ResponseBody};
use atoll_runtime::driver::NodeContext;
use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Json;
use axum::routing::get;
use serde_json::{Value, json};
use tokio::sync::Mutex;

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

struct Probe {
    ctx: Arc<NodeContext>,
    client: Client,
    /// Nodes that did not respond during the current check.
    unreachable: BTreeSet<NodeId>,
    /// What this node lacks, by sender and shard, for the lanes that the current check has asked.
    transfers: BTreeMap<(NodeId, ShardId), Option<CatchUp>>,
}

pub(super) fn routes(ctx: Arc<NodeContext>, client: Client) -> Router {
    // One check at a time: the route needs no login and sends requests to other nodes.
    let probe =
        Mutex::new(Probe { ctx, client, unreachable: BTreeSet::new(), transfers: BTreeMap::new() });
    Router::new().route("/caught-up", get(caught_up)).with_state(Arc::new(probe))
}

async fn caught_up(State(probe): State<Arc<Mutex<Probe>>>) -> (StatusCode, Json<Value>) {
    let missing = probe.lock().await.check_node().await.err();
    let status = if missing.is_some() { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    (status, Json(json!({ "caught_up": missing.is_none(), "missing": missing })))
}

impl Probe {
    async fn check_node(&mut self) -> Result<(), String> {
        if let Some(reason) = self.ctx.why_not_ready() {
            return Err(reason);
        }
        self.unreachable.clear();
        self.transfers.clear();
        // The local catalog may lack shards that were created while the node was down.
        let catalog = self.client.newest_catalog().await.map_err(|failure| failure.message)?;
        for shard in catalog.descriptors() {
            if !shard.dropped && shard.members.iter().any(|m| m.node == self.ctx.node) {
                let checked = self.check_replica(shard).await;
                checked.map_err(|reason| format!("shard {}: {reason}", shard.shard))?;
            }
        }
        Ok(())
    }

    async fn check_replica(&mut self, shard: &Descriptor) -> Result<(), String> {
        let replica = self.status(self.ctx.node, shard.shard).await?;
        if shard.protocol.is_hashed() {
            if !matches!(replica.state(), ReportedState::Leaderless | ReportedState::Learner) {
                return Err(format!("the replica is {}", replica.state));
            }
            return self.check_majority(shard).await;
        }
        // A backup that is not in sync could not take over from its primary.
        let in_sync = self.client.in_sync(shard.shard);
        if replica.state() != ReportedState::Learner
            && in_sync.is_some_and(|set| !set.nodes.contains(&replica.node))
        {
            return Err("the replica is not in sync".to_owned());
        }
        let leader = replica.leader.ok_or("no leader")?;
        let leader = self.status(leader, shard.shard).await?;
        compare(&replica, &leader)?;
        if replica.applied_index >= leader.commit_index {
            return Ok(());
        }
        self.transfer(leader.node, shard.shard).await?.map_or(Ok(()), check_bytes)
    }

    /// `None` if this node keeps pace with the leader, however much is being written.
    async fn transfer(
        &mut self,
        leader: NodeId,
        shard: ShardId,
    ) -> Result<Option<CatchUp>, String> {
        if !self.transfers.contains_key(&(leader, shard)) {
            let request = RequestBody::Scrub(ScrubRequest::Usage);
            let lane = match self.client.ask_node(leader, shard, request, STATUS_TIMEOUT).await {
                Ok(ResponseBody::Scrub(ScrubResponse::Usage(lane))) => lane,
                Ok(_) => return Err(format!("node {leader} returned no usage")),
                Err(failure) => return Err(format!("node {leader}: {}", failure.message)),
            };
            self.transfers.extend(lane.replicas.iter().map(|it| ((leader, it.shard), None)));
            let own = lane.catch_ups.iter().filter(|it| it.node == self.ctx.node);
            self.transfers.extend(own.map(|it| ((leader, it.shard), Some(*it))));
        }
        Ok(self.transfers.get(&(leader, shard)).copied().flatten())
    }

    async fn check_majority(&mut self, shard: &Descriptor) -> Result<(), String> {
        let (mut serving, replicas) = (0, shard.members.len());
        for member in &shard.members {
            let status = self.status(member.node, shard.shard).await;
            serving +=
                usize::from(status.is_ok_and(|status| status.state() == ReportedState::Leaderless));
            if serving > replicas / 2 {
                return Ok(());
            }
        }
        Err(format!("only {serving} of {replicas} replicas are reachable"))
    }

    async fn status(&mut self, node: NodeId, shard: ShardId) -> Result<ReplicaStatus, String> {
        if self.unreachable.contains(&node) {
            return Err(format!("node {node} does not respond"));
        }
        match self.client.ask_node(node, shard, RequestBody::Status, STATUS_TIMEOUT).await {
            Ok(ResponseBody::Status(status)) => Ok(status),
            Ok(_) => Err(format!("node {node} returned no status")),
            Err(failure) => {
                self.unreachable.insert(node);
                Err(format!("node {node}: {}", failure.message))
            }
        }
    }
}

fn compare(replica: &ReplicaStatus, leader: &ReplicaStatus) -> Result<(), String> {
    if !matches!(
        replica.state(),
        ReportedState::Leader
            | ReportedState::Follower
            | ReportedState::Learner
            | ReportedState::Witness
    ) {
        return Err(format!("the replica is {}", replica.state));
    }
    if leader.state() != ReportedState::Leader {
        return Err(format!("node {} is no longer the leader", leader.node));
    }
    match leader.commit_index.0.saturating_sub(replica.applied_index.0) {
        0..=ClusterStatus::LAG_MAX => Ok(()),
        lag => Err(format!("{lag} entries behind, limit {}", ClusterStatus::LAG_MAX)),
    }
}

/// A few entries can hold hundreds of megabytes.
fn check_bytes(transfer: CatchUp) -> Result<(), String> {
    match transfer.left_bytes.filter(|_| !transfer.needs_snapshot) {
        Some(0..=LAG_BYTES_MAX) => Ok(()),
        Some(bytes) => Err(format!("{bytes} bytes behind, limit {LAG_BYTES_MAX}")),
        None => Err("the replica needs a snapshot".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use atoll_base::LogIndex;

    use super::*;

    #[test]
    fn replica_that_lacks_many_bytes_or_a_snapshot_is_not_caught_up() {
        let mut transfer = CatchUp::default();
        transfer.left_bytes = Some(LAG_BYTES_MAX + 1);
        assert_eq!(check_bytes(transfer).unwrap_err(), "16777217 bytes behind, limit 16777216");
        transfer.left_bytes = Some(LAG_BYTES_MAX);
        assert_eq!(check_bytes(transfer), Ok(()));
        transfer.needs_snapshot = true;
        assert!(check_bytes(transfer).is_err());
    }

    #[test]
    fn lagging_or_rebuilding_replica_is_not_caught_up() {
        let at = |state, index| ReplicaStatus {
            state,
            commit_index: LogIndex(index),
            applied_index: LogIndex(index),
            ..ReplicaStatus::default()
        };
        let leader = at("leader", 5000);
        assert_eq!(compare(&at("follower", 4000), &leader), Ok(()));
        let behind = compare(&at("follower", 3999), &leader);
        assert_eq!(behind.unwrap_err(), "1001 entries behind, limit 1000");
        assert!(compare(&at("rebuilding", 5000), &leader).is_err());
        assert!(compare(&at("follower", 5000), &at("candidate", 5000)).is_err());
    }
}
