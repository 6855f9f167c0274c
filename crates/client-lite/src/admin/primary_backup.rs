//! Administration of primary-backup keyspaces.

use std::time::Duration;

use atoll_base::{Code, Failure, InSyncRecord, NodeId, ShardId};
use atoll_cluster::catalog::region::RegionPolicy;
use atoll_cluster::plan::{KeyspaceSpec, in_sync};
use atoll_cluster::{ReplicaStatus, ReportedState, RequestBody, ResponseBody};
use tokio::time::Instant;

use crate::admin::KeyspaceInfo;
use crate::client::Client;
use crate::rpc::call::{RETRY_LATER, unexpected};

/// How long a replica may take to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two status requests to a replica that is being recovered.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Client {
    /// Creates a primary-backup keyspace that acknowledges a write only when at least `min_in_sync`
    /// replicas have it. With fewer working replicas a shard is unavailable.
    /// [`Client::create_keyspace`] uses a minimum of 2.
    ///
    /// # Errors
    /// As [`Client::create_keyspace`]; `InvalidArgument` for another protocol, and for a minimum
    /// that is zero or above the number of replicas.
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client_lite::{Client, Failure, KeyspaceSpec, Protocol};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// let mut spec = KeyspaceSpec::new("audit");
    /// (spec.protocol, spec.replicas) = (Protocol::PrimaryBackup, Some(3));
    /// let created = client.create_keyspace_with_min_in_sync(&spec, 2).await?;
    /// println!("{:?}", client.in_sync(created.shards[0].shard));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn create_keyspace_with_min_in_sync(
        &self,
        spec: &KeyspaceSpec,
        min_in_sync: u32,
    ) -> Result<KeyspaceInfo, Failure> {
        self.create_keyspace_in(spec, Some(min_in_sync), RegionPolicy::NONE).await
    }

    /// The primary and in-sync set of a primary-backup shard, from this client's copy of the
    /// catalog. [`Client::describe_keyspace`] brings that copy up to date.
    #[must_use]
    pub fn in_sync(&self, shard: ShardId) -> Option<InSyncRecord> {
        self.inner().map.load().catalog.in_sync(shard).cloned()
    }

    /// Restarts a primary-backup shard whose in-sync replicas are all lost from the replica on node
    /// `from`. **Acknowledged writes that this replica lacks are lost.** Revisions and fencing
    /// tokens jump by 10^9, watches end as compacted, and the other replicas are rebuilt.
    ///
    /// # Errors
    /// `PreconditionFailed` while another in-sync replica responds or the shard has a primary, and
    /// when `from` has no usable data; `NotFound`; `Unsupported` for another protocol.
    pub async fn recover_shard(
        &self,
        keyspace: &str,
        shard: ShardId,
        from: NodeId,
    ) -> Result<(), Failure> {
        let refuse = |why: String| {
            let text = format!("shard {shard} was not recovered: {why}");
            Err(Failure::new(Code::PreconditionFailed, text))
        };
        let catalog = self.newest_catalog().await?;
        let txn = in_sync::recover(&catalog, keyspace, shard, from)?;
        let old = catalog.in_sync(shard).cloned().unwrap_or_default();
        for &node in old.nodes.iter().filter(|node| **node != from) {
            if self.replica_status(shard, node).await.is_ok_and(|status| has_data(&status)) {
                return refuse(format!("node {node} is in sync and responds"));
            }
        }
        match self.replica_status(shard, from).await {
            Err(failure) => {
                let refused = refuse(format!("node {from}: {}", failure.message));
                return refused.map_err(|it| it.with_retry(RETRY_LATER));
            }
            Ok(status) if status.state() == ReportedState::Leader => {
                return refuse(format!("node {from} is its primary already"));
            }
            Ok(status) if !has_data(&status) => {
                return refuse(format!("the replica on node {from} is {}", status.state));
            }
            Ok(_) => {}
        }
        let deadline = self.default_deadline();
        if !self.commit_catalog_txn(txn, deadline).await? {
            return refuse("an in-sync replica became active meanwhile".to_owned());
        }
        let leads = |status: ReplicaStatus| status.term > old.term && status.leader.is_some();
        while !self.replica_status(shard, from).await.is_ok_and(leads) {
            if Instant::now() >= deadline {
                let text =
                    format!("shard {shard} is assigned to node {from}, which has not taken over");
                return Err(Failure::new(Code::DeadlineExceeded, text));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(crate) async fn replica_status(
        &self,
        shard: ShardId,
        node: NodeId,
    ) -> Result<ReplicaStatus, Failure> {
        match self.ask_node(node, shard, RequestBody::Status, STATUS_TIMEOUT).await? {
            ResponseBody::Status(status) => Ok(status),
            other => Err(unexpected("a status request", &other)),
        }
    }
}

fn has_data(status: &ReplicaStatus) -> bool {
    matches!(
        status.state(),
        ReportedState::Leader
            | ReportedState::Follower
            | ReportedState::Candidate
            | ReportedState::Learner
    )
}
