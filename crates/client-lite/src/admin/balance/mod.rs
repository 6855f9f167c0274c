//! Commands for the balancer: its settings, drains, and spreading a keyspace.
//!
//! `moves` follows its progress, `usage` collects the reports of nodes, and `runner` executes its
//! plans on the node that leads the catalog.

mod moves;
mod runner;
mod usage;

use std::time::Duration;

use atoll_base::{Code, Failure, NodeId};
use atoll_cluster::catalog::balance::{BalanceSettings, KeyspacePolicy, NodeMode};
use atoll_cluster::plan::balance;
use atoll_cluster::{Catalog, Descriptor};
use atoll_controller::balance::{Action, SplitAt, spread_splits};
use atoll_controller::operation::ActionStep;
use bytes::Bytes;
use tokio::time::Instant;

pub use moves::{Drain, MoveFeed};
pub use runner::Balancer;

use crate::client::Client;
use crate::rpc::keys::Keys;

/// The pause while leaders measure their shards.
const MEASURE_PAUSE: Duration = Duration::from_millis(20);

impl Client {
    /// Changes the balancer's settings and returns them. `change` may be called more than once.
    ///
    /// # Errors
    /// `InvalidArgument` naming a value and its limit, `PreconditionFailed` before the cluster is
    /// upgraded; otherwise as a put.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// let settings = client.balance(|settings| settings.split_size = 256 << 20).await?;
    /// println!("lost nodes are replaced after {:?}", settings.replace_after);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn balance(
        &self,
        change: impl Fn(&mut BalanceSettings),
    ) -> Result<BalanceSettings, Failure> {
        let plan = |catalog: &Catalog| balance::update_settings(catalog, &change);
        self.change_if_needed(plan, self.default_deadline()).await?;
        Ok(self.inner().map.load().catalog.balance().settings())
    }

    /// Changes how a keyspace splits and merges, and returns its policy.
    ///
    /// # Errors
    /// `NotFound`, `PreconditionFailed` for a keyspace that keeps its shards; otherwise as
    /// [`Client::balance`].
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// client.balance_keyspace("orders", |policy| policy.target_shards = 8).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn balance_keyspace(
        &self,
        keyspace: &str,
        change: impl Fn(&mut KeyspacePolicy),
    ) -> Result<KeyspacePolicy, Failure> {
        let deadline = self.default_deadline();
        let plan = |catalog: &Catalog| balance::update_keyspace(catalog, keyspace, &change);
        self.change_if_needed(plan, deadline).await?;
        let id = self.inner().keyspace_id(keyspace, deadline).await?;
        Ok(self.inner().map.load().catalog.balance().keyspace(id))
    }

    /// Unpins all shards whose members or leader were set manually, so that they are balanced
    /// again.
    ///
    /// # Errors
    /// As a put.
    pub async fn unpin_shards(&self) -> Result<(), Failure> {
        while balance::unpin(&self.newest_catalog().await?).is_some() {
            self.change_if_needed(|c| Ok(balance::unpin(c)), self.default_deadline()).await?;
        }
        Ok(())
    }

    /// Splits a keyspace now towards its [`KeyspacePolicy::target_shards`], as the balancer does
    /// within seconds. Does nothing without a target, or while balancing is off.
    ///
    /// # Errors
    /// `DeadlineExceeded` when it takes longer than a request may; otherwise as [`Client::split`].
    pub async fn spread(&self, keyspace: &str) -> Result<(), Failure> {
        let deadline = self.default_deadline();
        let id = self.inner().keyspace_id(keyspace, deadline).await?;
        while Instant::now() < deadline {
            let map = self.inner().map.load_full();
            let (catalog, policy) = (&map.catalog, map.catalog.balance().keyspace(id));
            let is_on = policy.auto_split && catalog.balance().settings().enabled;
            if !is_on || policy.target_shards <= 1 {
                return Ok(());
            }
            match spread_splits(catalog, &self.reports().await, id) {
                None => tokio::time::sleep(MEASURE_PAUSE).await,
                Some(splits) if splits.is_empty() => return Ok(()),
                Some(splits) => {
                    let splits = splits.into_iter().map(|(shard, at)| Action::Split { shard, at });
                    for split in splits.take_while(|_| Instant::now() < deadline) {
                        self.execute_action(&split).await?;
                    }
                }
            }
        }
        let text = format!("keyspace {keyspace} is not spread yet; the balancer continues");
        Err(Failure::new(Code::DeadlineExceeded, text))
    }

    /// Carries out an action of the balancer, if its preconditions hold.
    async fn execute_action(&self, action: &Action) -> Result<(), Failure> {
        let (inner, deadline) = (self.inner(), self.default_deadline());
        let (queries, mut responses) = (action.queries(), Vec::new());
        for request in queries {
            responses.push(self.send_query(request).await);
        }
        let key = match action {
            Action::Split { shard, at: SplitAt::Rank(rank) } => self.key_at(shard, *rank).await?,
            _ => None,
        };
        let step =
            action.step(&inner.map.load().catalog, &responses, key, inner.options.timeout)?;
        match step {
            ActionStep::Commit(txn) => self.commit_catalog_txn(txn, deadline).await.map(drop),
            ActionStep::Send(request) => self.send_query(request).await.map(drop),
            ActionStep::Operate(planner) => self.run_here(*planner).await,
            ActionStep::Skip => Ok(()),
        }
    }

    /// The shortest key that has `rank` keys of the shard before it, or else all but the last. Every
    /// user can read where a shard begins, so that should not be a stored key.
    async fn key_at(&self, shard: &Descriptor, rank: u64) -> Result<Option<Bytes>, Failure> {
        let map = self.inner().map.load_full();
        let Some(keyspace) = map.catalog.keyspace_name(shard.keyspace) else { return Ok(None) };
        let keys = Keys::all().clip(&shard.start, shard.end.as_ref());
        let mut scan = self.keyspace(keyspace).scan(keys).keys_only().limit(rank + 1);
        let (mut before, mut last) = (None, None);
        while let Some(kv) = scan.next().await? {
            before = last.replace(kv.key);
        }
        let before = before.unwrap_or_else(|| shard.start.clone());
        Ok(last.map(|key| atoll_base::ordkey::separator(&before, &key)))
    }

    async fn set_mode(&self, node: NodeId, mode: NodeMode) -> Result<(), Failure> {
        let plan = |catalog: &Catalog| balance::update_node(catalog, node, |it| it.mode = mode);
        self.change_if_needed(plan, self.default_deadline()).await
    }

    /// Waits until the catalog is newer than `known`, at most for `limit`.
    pub(crate) async fn catalog_change(&self, known: atoll_base::Revision, limit: Duration) {
        let (inner, deadline) = (self.inner(), Instant::now() + limit);
        let mut outcome = inner.outcome.clone();
        let newer = outcome.wait_for(|_| inner.map.load().catalog.revision() > known);
        let _ = tokio::time::timeout_at(deadline, newer).await;
    }
}
