//! Splits shards in idempotent steps.

use std::time::Duration;

use atoll_base::{Code, Failure, NodeId, ShardId};
use atoll_cluster::plan::{self, SplitPlan};
use atoll_cluster::{Catalog, Descriptor, ReplicaStatus, RequestBody, ResponseBody};
use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::call::RETRY_LATER;
use crate::catalog_change::replan;
use crate::client::Client;
use crate::keys::Keys;

/// Interval between status polls while the members create the child shard.
const PAUSE: Duration = Duration::from_millis(20);
/// Timeout of a status request to one member.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum lag of a member, in entries. More would stall the split.
const LAG_MAX: u64 = 1000;

impl Client {
    /// Splits a shard online so that a new shard starts at `key`. Does nothing if one already does.
    /// Returns the left and the right shard.
    ///
    /// # Errors
    /// `PreconditionFailed` if a member lags or does not respond, or the keyspace has fixed shards.
    /// `DeadlineExceeded` if a majority did not persist the new shard in time; repeat the call to
    /// keep waiting.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client::Client) -> Result<(), atoll_client::Failure> {
    /// let [left, right] = client.split("orders", "m").await?;
    /// println!("shard {} ends where shard {} begins", left.shard, right.shard);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn split(
        &self,
        keyspace: &str,
        key: impl Into<Bytes>,
    ) -> Result<[Descriptor; 2], Failure> {
        self.split_shard(keyspace, key.into(), false).await
    }

    /// Splits at `key`. The split and the mark that lets the balancer undo it are one transaction,
    /// because a balancer stops at any step when its node no longer leads the catalog.
    pub(crate) async fn split_shard(
        &self,
        keyspace: &str,
        key: Bytes,
        is_mergeable: bool,
    ) -> Result<[Descriptor; 2], Failure> {
        let deadline = replan(|| async {
            let catalog = self.catalog_after_moves(keyspace, &key).await?;
            let deadline = self.default_deadline();
            let Some(plan) = plan::split(&catalog, keyspace, &key)? else {
                return Ok(Some(deadline));
            };
            let SplitPlan { mut txn, parent, child } = plan;
            if is_mergeable
                && let Some(mark) = plan::balance::mark_mergeable(&catalog, child.shard)?
            {
                txn.compares.extend(mark.compares);
                txn.then.extend(mark.then);
            }
            let whole = catalog.shard(parent.shard).map(|at| &at.record.descriptor);
            self.check_members(whole.unwrap_or(&parent), "split").await?;
            Ok(self.commit_catalog_txn(txn, deadline).await?.then_some(deadline))
        })
        .await?;
        self.await_child(keyspace, &key, deadline).await
    }

    /// Returns the median key of the shard with the most keys. This counts all keys, so choose the
    /// split key yourself for large keyspaces.
    ///
    /// # Errors
    /// `PreconditionFailed` where no shard has two keys; otherwise as a scan.
    pub async fn middle_key(&self, keyspace: &str) -> Result<Bytes, Failure> {
        let shards = self.describe_keyspace(keyspace).await?.shards;
        let keyspace = self.keyspace(keyspace);
        let mut largest = (0, Keys::all());
        for shard in &shards {
            let keys = Keys::all().clip(&shard.start, shard.end.as_ref());
            let count = keyspace.scan(keys.clone()).count().await?;
            if count > largest.0 {
                largest = (count, keys);
            }
        }
        let (count, keys) = largest;
        let mut scan = keyspace.scan(keys).keys_only();
        let mut left = count / 2;
        while let Some(kv) = scan.next().await? {
            if left == 0 && count > 1 {
                return Ok(kv.key);
            }
            left = left.saturating_sub(1);
        }
        let text = format!("keyspace {} has no shard with two keys", keyspace.name());
        Err(Failure::new(Code::PreconditionFailed, text))
    }

    /// Finishes splits and merges whose commands were interrupted; cancels merges that wait for
    /// too long. The node that leads the catalog does so every few seconds.
    ///
    /// # Errors
    /// When the catalog can't be read or changed.
    pub async fn finish_splits(&self) -> Result<(), Failure> {
        let catalog = self.newest_catalog().await?;
        for child in catalog.descriptors().filter(|d| !d.dropped).filter_map(|d| d.child) {
            let Some(at) = catalog.shard(child) else { continue };
            if self.check_persisted(&at.record.descriptor).await.is_ok() {
                self.finish_split(child, self.default_deadline()).await?;
            }
        }
        self.finish_merges(&catalog).await
    }

    async fn finish_split(&self, child: ShardId, deadline: Instant) -> Result<(), Failure> {
        self.change_if_needed(|catalog| plan::finish_split(catalog, child), deadline).await
    }

    /// Waits until a majority has persisted the shard that starts at `key`.
    async fn await_child(
        &self,
        keyspace: &str,
        key: &Bytes,
        deadline: Instant,
    ) -> Result<[Descriptor; 2], Failure> {
        loop {
            let catalog = self.catalog();
            let [left, right] = neighbours(&catalog, keyspace, key)?;
            if left.child != Some(right.shard) {
                return Ok([left, right]);
            }
            match self.check_persisted(&right).await {
                Ok(()) => self.finish_split(right.shard, deadline).await?,
                Err(waits_for) if Instant::now() >= deadline => {
                    let text = format!(
                        "shard {} is split off shard {} and waits for {waits_for}; repeat the \
                         command to keep waiting",
                        right.shard, left.shard
                    );
                    return Err(Failure::new(Code::DeadlineExceeded, text));
                }
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    /// Refuses a split or merge that would have to wait.
    pub(crate) async fn check_members(
        &self,
        shard: &Descriptor,
        verb: &str,
    ) -> Result<(), Failure> {
        let refuse = |why: String| {
            let text = format!("shard {} can't be {verb} now: {why}", shard.shard);
            Err(Failure { retry: RETRY_LATER, ..Failure::new(Code::PreconditionFailed, text) })
        };
        self.change_members(NodeId(0))
            .wait(self.inner().options.timeout)
            .await_members(shard.shard)
            .await?;
        let mut applied = Vec::new();
        for member in &shard.members {
            let node = member.node;
            match self.status_once_started(shard.shard, node).await {
                Ok(ResponseBody::Status(status)) => {
                    if ["joining", "rebuilding", "installing"].contains(&status.state) {
                        return refuse(format!("the replica on node {node} is {}", status.state));
                    }
                    applied.push((status.applied_index.0, node, status.commit_index.0));
                }
                Ok(other) => return Err(crate::call::unexpected("a status request", &other)),
                Err(failure) => return refuse(format!("node {node}: {}", failure.message)),
            }
        }
        let commit = applied.iter().map(|(_, _, commit)| *commit).max().unwrap_or_default();
        match applied.iter().find(|(index, ..)| commit.saturating_sub(*index) > LAG_MAX) {
            None => Ok(()),
            Some((index, node, _)) => {
                refuse(format!("node {node} is {} entries behind", commit - index))
            }
        }
    }

    /// Requests a replica's status. Waits while its node lacks the catalog or the new replica.
    async fn status_once_started(
        &self,
        shard: ShardId,
        node: NodeId,
    ) -> Result<ResponseBody, Failure> {
        let deadline = self.default_deadline();
        loop {
            match self.ask_node(node, shard, RequestBody::Status, STATUS_TIMEOUT).await {
                Err(Failure { code: Code::NoLeader | Code::NotLeader, .. })
                    if Instant::now() < deadline =>
                {
                    tokio::time::sleep(PAUSE).await
                }
                response => return response,
            }
        }
    }

    /// Checks that a quorum has persisted the child. The error lists the missing nodes.
    async fn check_persisted(&self, child: &Descriptor) -> Result<(), String> {
        let statuses =
            self.statuses(child.members.iter().map(|m| (child.shard, m.node)).collect()).await;
        match &plan::split_waits_for(&self.inner().map.load().catalog, child, &statuses)[..] {
            [] => Ok(()),
            missing => Err(node_list(missing)),
        }
    }

    /// Returns the status of each replica that responds in time.
    pub(crate) async fn statuses(&self, replicas: Vec<(ShardId, NodeId)>) -> Vec<ReplicaStatus> {
        let mut requests = JoinSet::new();
        for (shard, node) in replicas {
            let client = self.clone();
            requests.spawn(async move {
                client.ask_node(node, shard, RequestBody::Status, STATUS_TIMEOUT).await
            });
        }
        let status = |response| match response {
            Ok(ResponseBody::Status(status)) => Some(status),
            _ => None,
        };
        requests.join_all().await.into_iter().filter_map(status).collect()
    }
}

pub(crate) fn node_list(nodes: &[NodeId]) -> String {
    format!("node {}", nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", "))
}

/// The shards that meet at `key`.
fn neighbours(catalog: &Catalog, keyspace: &str, key: &Bytes) -> Result<[Descriptor; 2], Failure> {
    let missing = || {
        let text = format!("no two shards of keyspace {keyspace} meet at the key any more");
        Failure::new(Code::NotFound, text)
    };
    let id = catalog.keyspace(keyspace).ok_or_else(missing)?.record.id;
    let shards: Vec<&Descriptor> = catalog.shards_in(id, b"", None).collect();
    let at = shards.iter().position(|d| d.start == key).filter(|at| *at > 0);
    let at = at.ok_or_else(missing)?;
    Ok([shards[at - 1].clone(), shards[at].clone()])
}
