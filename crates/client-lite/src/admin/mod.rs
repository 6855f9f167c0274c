//! Keyspace and cluster administration. `catalog_change` commits the changes.

pub(crate) mod auth;
pub(crate) mod balance;
pub(crate) mod catalog_change;
pub(crate) mod check;
mod describe_node;
pub(crate) mod keyspace_usage;
pub(crate) mod members;
pub(crate) mod merge;
pub(crate) mod operation;
pub mod password;
pub(crate) mod prefixes;
pub(crate) mod primary_backup;
mod quotas;
pub(crate) mod regions;
pub(crate) mod replicas;
mod schedules;
mod split;
pub(crate) mod upgrade;
pub(crate) mod usable;

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{Code, Failure, Happened, NodeId, ShardId};
use atoll_client_connection::link::Connector as _;
use atoll_client_connection::link::NodeInfo;
use atoll_cluster::catalog::region::RegionPolicy;
use atoll_cluster::catalog::{Catalog, KeyspaceRecord, NodeRecord};
use atoll_cluster::descriptor::votes;
use atoll_cluster::plan::{Change, KeyspaceSpec, Settings};
use atoll_cluster::{Descriptor, ReplicaStatus, ReportedState};
use futures_util::StreamExt;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::client::Client;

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
        let leads = all.filter(|r| r.shard == replica.shard && r.state() == ReportedState::Leader);
        let leader = leads.max_by_key(|r| r.term)?;
        Some(leader.commit_index.0.saturating_sub(replica.applied_index.0))
    }

    /// [`ClusterStatus::lag`] for many replicas: it finds all leaders once.
    pub fn lags(&self) -> impl Fn(&ReplicaStatus) -> Option<u64> + use<> {
        let all = self.nodes.iter().filter_map(|n| n.replicas.as_ref().ok()).flatten();
        let mut leaders: Vec<_> = all.filter(|r| r.state() == ReportedState::Leader).collect();
        leaders.sort_by_key(|r| r.term);
        let commits: BTreeMap<_, _> = leaders.iter().map(|r| (r.shard, r.commit_index)).collect();
        move |it| Some(commits.get(&it.shard)?.0.saturating_sub(it.applied_index.0))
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
    /// # use atoll_client_lite::{Client, Failure, KeyspaceSpec};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// let mut spec = KeyspaceSpec::new("orders");
    /// spec.shards = Some(4);
    /// let created = client.create_keyspace(&spec).await?;
    /// println!("{} shards", created.shards.len());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn create_keyspace(&self, spec: &KeyspaceSpec) -> Result<KeyspaceInfo, Failure> {
        self.create_keyspace_in(spec, None, RegionPolicy::NONE).await
    }

    /// Creates a keyspace in the regions that `policy` names. `min_in_sync` is as in
    /// [`Client::create_keyspace_with_min_in_sync`].
    ///
    /// # Errors
    /// As [`Client::create_keyspace`]; `PreconditionFailed` naming the nodes that the policy needs
    /// and the cluster lacks.
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client_lite::{Client, Failure, KeyspaceSpec, RegionPolicy};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// let mut policy = RegionPolicy::default();
    /// policy.only.insert("eu".parse()?);
    /// client.create_keyspace_in(&KeyspaceSpec::new("users"), None, &policy).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn create_keyspace_in(
        &self,
        spec: &KeyspaceSpec,
        min_in_sync: Option<u32>,
        policy: &RegionPolicy,
    ) -> Result<KeyspaceInfo, Failure> {
        self.change_keyspaces(Change::Create(spec.clone(), min_in_sync, policy.clone())).await?;
        self.await_created(&spec.name).await
    }

    /// As [`Client::create_keyspace_in`], and its keys keep the copies and the witnesses that they
    /// have in the keyspace `replaced`, if there is one.
    pub(crate) async fn create_with_copies_of(
        &self,
        replaced: &str,
        spec: &KeyspaceSpec,
        min_in_sync: Option<u32>,
        policy: &RegionPolicy,
    ) -> Result<KeyspaceInfo, Failure> {
        let plan = |catalog: &Catalog| {
            atoll_cluster::plan::create_with_copies_of(catalog, replaced, spec, min_in_sync, policy)
        };
        self.change_if_needed(plan, self.default_deadline()).await?;
        match self.newest_catalog().await?.keyspace(&spec.name) {
            Some(_) => self.await_created(&spec.name).await,
            None => self.create_keyspace_in(spec, min_in_sync, policy).await,
        }
    }

    async fn await_created(&self, name: &str) -> Result<KeyspaceInfo, Failure> {
        let map = self.inner().map.load_full();
        let created = match map.catalog.keyspace(name) {
            Some(at) => info(&map.catalog, &at.record),
            None => {
                self.describe_keyspace(name).await.map_err(|it| it.with_happened(Happened::Yes))?
            }
        };
        self.await_leaders(&created).await;
        Ok(created)
    }

    /// Creates a keyspace that will [replace](Client::replace_keyspace) the keyspace `replaced`.
    /// Where that one has another protocol, number of replicas, minimum of in-sync replicas, region
    /// policy or shard option than the default, it overrides `spec`. If only one of the two is
    /// leaderless, only the region policy does. With the same protocol, keys keep their copies and
    /// witnesses, unless `spec` asks for fewer replicas.
    ///
    /// # Errors
    /// `NotFound` if `replaced` does not exist; otherwise as [`Client::create_keyspace_in`].
    pub async fn create_replacement(
        &self,
        spec: &KeyspaceSpec,
        replaced: &str,
    ) -> Result<KeyspaceInfo, Failure> {
        let (catalog, mut spec) = (self.newest_catalog().await?, spec.clone());
        let id = catalog.require_keyspace(replaced)?.record.id;
        let settings = Settings::passed_on(&catalog, replaced, spec.protocol.is_hashed());
        let chosen = spec.replicas.filter(|_| settings.replicas.is_none());
        let wants_fewer = chosen.is_some() && chosen < catalog.replicas_to_keep(id);
        let (min_in_sync, regions) = settings.apply_to(&mut spec);
        // Its regions may have no nodes for three replicas.
        let is_small = catalog.replicas_to_keep(id).is_some_and(|count| count < 3)
            && regions.as_ref().is_some_and(|it| !it.survives_region);
        spec.replicas = spec.replicas.or(is_small.then_some(1));
        // Three replicas would be refused on two nodes. The default starts with two, and grows.
        let waits_for_third_node = spec.replicas == Some(3) && catalog.nodes().count() == 2;
        if spec.protocol == atoll_cluster::Protocol::PrimaryBackup && waits_for_third_node {
            spec.replicas = None;
        }
        let policy = regions.unwrap_or_default();
        match wants_fewer {
            true => self.create_keyspace_in(&spec, min_in_sync, &policy).await,
            false => self.create_with_copies_of(replaced, &spec, min_in_sync, &policy).await,
        }
    }

    /// Waits until every shard has a leader, at most for `ELECTION_TIMEOUT`.
    async fn await_leaders(&self, created: &KeyspaceInfo) {
        let keyspace = self.keyspace(&created.keyspace.name);
        let deadline = self.default_deadline().min(Instant::now() + ELECTION_TIMEOUT);
        // Errors are ignored: the keyspace exists, and later requests wait for a leader.
        join_all(created.shards.iter().map(|shard| keyspace.shard_revision(shard, deadline))).await;
    }

    /// Drops a keyspace and all its data.
    ///
    /// # Errors
    /// `NotFound`, `PreconditionFailed` for the cluster's own keyspaces; otherwise as a put.
    pub async fn drop_keyspace(&self, name: &str) -> Result<(), Failure> {
        self.await_resolved(&[name]).await;
        self.change_keyspaces(Change::Drop(name.to_owned())).await
    }

    /// Renames keyspaces atomically, given pairs of old and new name. Their streams keep their
    /// subjects. An existing keyspace with a new name is dropped with its data, as by
    /// [`Client::replace_keyspace`].
    ///
    /// # Errors
    /// `NotFound`, `PreconditionFailed` for the cluster's catalog; otherwise as a put.
    pub async fn rename_keyspaces(&self, names: &[(String, String)]) -> Result<(), Failure> {
        // A refused rename must change nothing. The node reports the reason.
        let catalog = self.newest_catalog().await?;
        if atoll_cluster::plan::rename_keyspaces(&catalog, names).is_ok() {
            for (from, to) in names {
                self.pass_on_history(from, to).await?;
            }
        }
        let replaced: Vec<&str> = names.iter().map(|(_, to)| to.as_str()).collect();
        self.await_resolved(&replaced).await;
        self.change_keyspaces(Change::Rename(names.to_vec())).await
    }

    /// Lists all keyspaces, ordered by name. See also [`Client::usable_keyspaces`].
    ///
    /// # Errors
    /// When the catalog cannot be read.
    pub async fn keyspaces(&self) -> Result<Vec<KeyspaceInfo>, Failure> {
        self.inner().newest_map(self.default_deadline()).await?;
        Ok(self.known_keyspaces())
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
        Ok(info(&map.catalog, &map.catalog.require_keyspace(name)?.record))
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
        let statuses = catalog.nodes().map(|node| async move {
            let facts = self.inner().links.facts(&node.client_address);
            let facts = tokio::time::timeout(STATUS_TIMEOUT, facts);
            let (replicas, facts) = tokio::join!(self.replicas_of(node.id), facts);
            let facts = facts.unwrap_or_else(|_| {
                let text = format!("node {} did not respond within {STATUS_TIMEOUT:?}", node.id);
                Err(Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No))
            });
            NodeStatus { node: node.clone(), replicas, facts }
        });
        Ok(ClusterStatus { cluster_id, nodes: join_all(statuses).await })
    }

    /// Returns the status of one node's replicas, ordered by shard.
    ///
    /// # Errors
    /// When the node does not respond within two seconds.
    pub async fn replicas_of(&self, node: NodeId) -> Result<Vec<ReplicaStatus>, Failure> {
        self.ready().await?;
        let shards = shards_of(&self.inner().map.load().catalog, node);

        let window = STATUSES_IN_FLIGHT.min(self.inner().options.in_flight_max / 2).max(1);
        let requests = futures_util::stream::iter(shards).map(|it| self.replica_status(it, node));
        let (mut responses, mut replicas) = (requests.buffer_unordered(window), Vec::new());
        while let Some(response) = responses.next().await {
            match response {
                Ok(status) => replicas.push(status),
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
    let shards: Vec<_> = catalog.shards_in(keyspace.id, b"", None).cloned().collect();
    // The record has the goal, which a small cluster has not reached.
    let replicas =
        shards.iter().map(votes).max().map_or(u32::MAX, |it| it as u32).min(keyspace.replicas);
    KeyspaceInfo { keyspace: KeyspaceRecord { replicas, ..keyspace.clone() }, shards }
}
