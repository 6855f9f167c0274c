//! Keyspace and cluster administration. `catalog_change` commits the changes.

pub(crate) mod auth;
pub(crate) mod balance;
pub(crate) mod catalog_change;
pub(crate) mod check;
pub(crate) mod members;
pub(crate) mod merge;
pub(crate) mod operation;
pub mod password;
pub(crate) mod primary_backup;
pub(crate) mod split;
pub(crate) mod upgrade;

use std::time::Duration;

use atoll_base::{Code, Failure, Happened, NodeId, ShardId};
use atoll_cluster::catalog::{Catalog, KeyspaceRecord, NodeRecord};
use atoll_cluster::plan::{Change, KeyspaceSpec};
use atoll_cluster::{Descriptor, ReplicaStatus, RequestBody, ResponseBody};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::client::Client;
use crate::rpc::call::unexpected;
use crate::rpc::link::NodeInfo;

/// How long the shards of a new keyspace may take to elect their leaders.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a status request to one node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum concurrent status requests per node.
const STATUSES_IN_FLIGHT: usize = 64;

/// A keyspace and its shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyspaceInfo {
    /// The keyspace.
    pub keyspace: KeyspaceRecord,
    /// Its shards, in key order. The first member of each is its preferred leader.
    pub shards: Vec<Descriptor>,
}

/// The status of all nodes of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// The cluster id.
    pub cluster_id: u64,
    /// Its nodes, by id.
    pub nodes: Vec<NodeStatus>,
}

/// The status of one node.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// Its id and addresses.
    pub node: NodeRecord,
    /// Its replicas, ordered by shard, or the error of the request.
    pub replicas: Result<Vec<ReplicaStatus>, Failure>,
    /// Its version and resource usage, or the error of the request.
    pub facts: Result<NodeInfo, Failure>,
}

impl ClusterStatus {
    /// A replica that is at most this many entries behind its leader counts as caught up.
    pub const LAG_MAX: u64 = 1000;

    /// The number of entries that the leader has committed and `replica` has not applied; `None` if
    /// no replica of the shard reports being leader.
    #[must_use]
    pub fn lag(&self, replica: &ReplicaStatus) -> Option<u64> {
        let all = self.nodes.iter().filter_map(|n| n.replicas.as_ref().ok()).flatten();
        let leads = all.filter(|r| r.shard == replica.shard && r.state == "leader");
        let leader = leads.max_by_key(|r| r.term)?;
        Some(leader.commit_index.0.saturating_sub(replica.applied_index.0))
    }
}

impl Client {
    /// Creates a keyspace and waits up to two seconds for its shards to elect leaders.
    ///
    /// # Errors
    /// `InvalidArgument` for an invalid spec, `AlreadyExists`; otherwise as a put.
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client::{Client, Failure, KeyspaceSpec};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// let mut spec = KeyspaceSpec::new("orders");
    /// spec.shards = Some(4);
    /// let created = client.create_keyspace(&spec).await?;
    /// println!("{} shards", created.shards.len());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn create_keyspace(&self, spec: &KeyspaceSpec) -> Result<KeyspaceInfo, Failure> {
        self.create(spec, None).await
    }

    pub(crate) async fn create(
        &self,
        spec: &KeyspaceSpec,
        min_in_sync: Option<u32>,
    ) -> Result<KeyspaceInfo, Failure> {
        self.change_keyspaces(Change::Create(spec.clone(), min_in_sync)).await?;
        let map = self.inner().map.load_full();
        let created = match map.catalog.keyspace(&spec.name) {
            Some(at) => info(&map.catalog, &at.record),
            None => self
                .describe_keyspace(&spec.name)
                .await
                .map_err(|it| it.with_happened(Happened::Yes))?,
        };
        self.await_leaders(&created).await;
        Ok(created)
    }

    /// Waits until every shard has a leader, at most for `ELECTION_TIMEOUT`.
    async fn await_leaders(&self, created: &KeyspaceInfo) {
        let keyspace = self.keyspace(&created.keyspace.name);
        let deadline = self.default_deadline().min(Instant::now() + ELECTION_TIMEOUT);
        let mut requests = JoinSet::new();
        for shard in created.shards.clone() {
            let keyspace = keyspace.clone();
            requests.spawn(async move { keyspace.shard_revision(&shard, deadline).await });
        }
        // Errors are ignored: the keyspace exists, and later requests wait for a leader.
        while requests.join_next().await.is_some() {}
    }

    /// Drops a keyspace and all its data.
    ///
    /// # Errors
    /// `NotFound`, `PreconditionFailed` for the cluster's own keyspaces; otherwise as a put.
    pub async fn drop_keyspace(&self, name: &str) -> Result<(), Failure> {
        self.await_resolved(&[name]).await;
        self.change_keyspaces(Change::Drop(name.to_owned())).await
    }

    /// Renames keyspaces atomically, given pairs of old and new name. An existing keyspace with a
    /// new name is dropped with its data.
    ///
    /// # Errors
    /// `NotFound`, `PreconditionFailed` for the cluster's catalog; otherwise as a put.
    pub async fn rename_keyspaces(&self, names: &[(String, String)]) -> Result<(), Failure> {
        let replaced: Vec<&str> = names.iter().map(|(_, to)| to.as_str()).collect();
        self.await_resolved(&replaced).await;
        self.change_keyspaces(Change::Rename(names.to_vec())).await
    }

    /// Lists all keyspaces, ordered by name.
    ///
    /// # Errors
    /// When the catalog cannot be read.
    pub async fn keyspaces(&self) -> Result<Vec<KeyspaceInfo>, Failure> {
        self.inner().newest_map(self.default_deadline()).await?;
        let map = self.inner().map.load();
        Ok(map.catalog.keyspaces().map(|k| info(&map.catalog, k)).collect())
    }

    /// Lists the keyspaces in the cached catalog, ordered by name. Sends no request.
    #[must_use]
    pub fn known_keyspaces(&self) -> Vec<KeyspaceInfo> {
        let map = self.inner().map.load();
        map.catalog.keyspaces().map(|k| info(&map.catalog, k)).collect()
    }

    /// Lists the nodes in the cached catalog, ordered by id. Sends no request.
    #[must_use]
    pub fn known_nodes(&self) -> Vec<NodeRecord> {
        self.inner().map.load().catalog.nodes().cloned().collect()
    }

    /// Returns a keyspace and its shards.
    ///
    /// # Errors
    /// `NotFound`, and when the catalog cannot be read.
    pub async fn describe_keyspace(&self, name: &str) -> Result<KeyspaceInfo, Failure> {
        self.inner().newest_map(self.default_deadline()).await?;
        let map = self.inner().map.load();
        let known = map.catalog.keyspace(name).ok_or_else(|| {
            Failure::new(Code::NotFound, format!("keyspace {name} does not exist"))
        })?;
        Ok(info(&map.catalog, &known.record))
    }

    /// Requests the status of every node. Nodes that do not respond within two seconds are listed
    /// with an error.
    ///
    /// # Errors
    /// When the catalog has not been loaded.
    pub async fn cluster_status(&self) -> Result<ClusterStatus, Failure> {
        self.ready().await?;
        let map = self.inner().map.load_full();
        let catalog = &map.catalog;
        let cluster_id = catalog.cluster().map_or(0, |c| c.cluster_id);
        let mut requests = JoinSet::new();
        for node in catalog.nodes() {
            let (client, node) = (self.clone(), node.clone());
            let shards = shards_of(catalog, node.id);
            requests.spawn(async move {
                let links = client.inner().links.clone();
                let facts = links.facts(&node.client_address);
                let facts = tokio::time::timeout(STATUS_TIMEOUT, facts);
                let (replicas, facts) = tokio::join!(client.node_status(node.id, shards), facts);
                let facts = facts.unwrap_or_else(|_| {
                    let text =
                        format!("node {} did not respond within {STATUS_TIMEOUT:?}", node.id);
                    Err(Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No))
                });
                NodeStatus { node, replicas, facts }
            });
        }
        let mut nodes: Vec<NodeStatus> = Vec::new();
        while let Some(status) = requests.join_next().await {
            nodes.push(status.map_err(|panic| Failure::new(Code::Internal, panic.to_string()))?);
        }
        nodes.sort_by_key(|n| n.node.id);
        Ok(ClusterStatus { cluster_id, nodes })
    }

    /// Returns the status of one node's replicas, ordered by shard.
    ///
    /// # Errors
    /// When the node does not respond within two seconds.
    pub async fn replicas_of(&self, node: NodeId) -> Result<Vec<ReplicaStatus>, Failure> {
        self.ready().await?;
        let shards = shards_of(&self.inner().map.load().catalog, node);
        self.node_status(node, shards).await
    }

    async fn node_status(
        &self,
        node: NodeId,
        shards: Vec<ShardId>,
    ) -> Result<Vec<ReplicaStatus>, Failure> {
        let window = STATUSES_IN_FLIGHT.min(self.inner().options.in_flight_max / 2).max(1);
        let (mut shards, mut requests, mut replicas) =
            (shards.into_iter(), JoinSet::new(), Vec::new());
        loop {
            for shard in shards.by_ref().take(window - requests.len()) {
                let client = self.clone();
                requests.spawn(async move {
                    client.ask_node(node, shard, RequestBody::Status, STATUS_TIMEOUT).await
                });
            }
            let Some(response) = requests.join_next().await else { break };
            match response.map_err(|panic| Failure::new(Code::Internal, panic.to_string()))? {
                Ok(ResponseBody::Status(status)) => replicas.push(status),
                Ok(other) => return Err(unexpected("a status request", &other)),
                // The node is up, but the replica is not created yet or already removed.
                Err(f) if matches!(f.code, Code::NotLeader | Code::NotFound) => {}
                Err(failure) => return Err(failure),
            }
        }
        replicas.sort_by_key(|replica| replica.shard);
        Ok(replicas)
    }
}

/// The shards that the catalog assigns to `node`.
fn shards_of(catalog: &Catalog, node: NodeId) -> Vec<ShardId> {
    let has = |d: &&Descriptor| !d.dropped && d.members.iter().any(|m| m.node == node);
    catalog.descriptors().filter(has).map(|d| d.shard).collect()
}

fn info(catalog: &Catalog, keyspace: &KeyspaceRecord) -> KeyspaceInfo {
    let shards = catalog.shards_in(keyspace.id, b"", None).cloned().collect();
    KeyspaceInfo { keyspace: keyspace.clone(), shards }
}
