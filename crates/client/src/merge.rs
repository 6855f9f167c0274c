//! Merges shards in idempotent steps.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{Code, Failure, Happened, ShardId};
use atoll_cluster::balance::Pin;
use atoll_cluster::plan::balance;
use atoll_cluster::plan::merge::{self, Step};
use atoll_cluster::{Catalog, Descriptor, Include, RequestBody, ResponseBody};
use atoll_raft::Role;
use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::call::Where;
use crate::catalog_change::replan;
use crate::client::Client;
use crate::split::node_list;

/// The pause between two rounds of status requests.
const PAUSE: Duration = Duration::from_millis(10);
/// A merge is cancelled if the right shard is not closed on every member after this long.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

impl Client {
    /// Merges the two shards of the keyspace that meet at `key`; does nothing if no shard begins
    /// there. Returns the shard that holds `key`.
    ///
    /// The right shard is first moved to the nodes of the left one. Requests to its keys then wait
    /// while the members write its state to disk. Watches, scans, leases, locks and streams
    /// continue.
    ///
    /// # Errors
    /// `PreconditionFailed` if a member does not respond, two leases have the same id, or the
    /// keyspace has fixed shards. `DeadlineExceeded` if the merge was cancelled, or is committed
    /// but still waits for a majority.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client::Client) -> Result<(), atoll_client::Failure> {
    /// let merged = client.merge("orders", "m").await?;
    /// println!("shard {} holds both sides", merged.shard);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn merge(
        &self,
        keyspace: &str,
        key: impl Into<Bytes>,
    ) -> Result<Descriptor, Failure> {
        let (key, pins) = (key.into(), Mutex::default());
        let result = replan(|| self.merge_step(keyspace, &key, &pins)).await;
        for (shard, pin) in pins.into_inner() {
            let plan = |catalog: &Catalog| balance::restore_pin(catalog, shard, pin);
            if let Err(failure) = self.change_if_needed(plan, self.default_deadline()).await {
                tracing::warn!(%shard, %failure, "shard may stay pinned after a merge");
            }
        }
        result
    }

    /// Takes the next step, or returns the merged shard. Shards on different nodes are pinned:
    /// `pins` receives their previous pins.
    async fn merge_step(
        &self,
        keyspace: &str,
        key: &Bytes,
        pins: &Mutex<BTreeMap<ShardId, Pin>>,
    ) -> Result<Option<Descriptor>, Failure> {
        let catalog = self.catalog_after_moves(keyspace, key).await?;
        let id = catalog.keyspace(keyspace).map(|at| at.record.id);
        let left = id.and_then(|id| catalog.shard_before(id, key));
        if let Some(left) = merge::unfinished(&catalog).find(|shard| Some(*shard) == left) {
            self.continue_merge(left.shard, self.default_deadline()).await?;
            return Ok(None);
        }
        let Some([left, right]) = merge::neighbors(&catalog, keyspace, key)? else {
            return self.inner().map.load().find(keyspace, key).cloned().map(Some);
        };
        self.check_members(left, "merged").await?;
        self.check_members(right, "merged").await?;
        self.check_lease_ids(keyspace, [left, right]).await?;
        let is_on =
            |a: &Descriptor, b: &Descriptor| a.members.iter().all(|m| b.role_of(m.node).is_some());
        if !is_on(left, right) || !is_on(right, left) {
            // The move makes the nodes uneven, and the balancer would then move the left shard.
            for shard in [left.shard, right.shard] {
                pins.lock().await.entry(shard).or_insert(catalog.balance().shard(shard).pin);
                let plan = |c: &Catalog| Ok(balance::with_pin(c, shard, Pin::Members, None));
                self.change_if_needed(plan, self.default_deadline()).await?;
            }
            self.colocate([left, right]).await?;
        } else if let Some(txn) = merge::begin(&catalog, keyspace, key)? {
            self.commit_catalog_txn(txn, self.default_deadline()).await?;
        }
        Ok(None)
    }

    pub(crate) async fn finish_merges(&self, catalog: &Catalog) -> Result<(), Failure> {
        let mut outcome = Ok(());
        for left in merge::unfinished(catalog) {
            outcome = outcome.and(self.continue_merge(left.shard, Instant::now()).await);
        }
        outcome
    }

    /// Commits or cancels the merge into `left`, then waits until `deadline` for its end.
    async fn continue_merge(&self, left: ShardId, deadline: Instant) -> Result<(), Failure> {
        let cancel_at = Instant::now() + CLOSE_TIMEOUT;
        loop {
            let catalog = self.catalog();
            let statuses = self.statuses(merge::replicas(&catalog, left)).await;
            let missing = match merge::next(&catalog, left, &statuses) {
                Step::Done => return Ok(()),
                Step::Change(txn) => {
                    if !self.commit_catalog_txn(txn, self.default_deadline()).await? {
                        self.newest_catalog().await?;
                    }
                    continue;
                }
                Step::Wait(missing) => node_list(&missing),
            };
            let (outcome, happened) = match merge::cancel(&catalog, left) {
                Some(txn) if Instant::now() >= cancel_at => {
                    if !self.commit_catalog_txn(txn, self.default_deadline()).await? {
                        self.newest_catalog().await?;
                        continue;
                    }
                    (
                        format!("was cancelled after waiting {CLOSE_TIMEOUT:?} for {missing}"),
                        Happened::No,
                    )
                }
                None if Instant::now() >= deadline => {
                    (format!("is committed and waits for {missing}"), Happened::Yes)
                }
                _ => {
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            };
            let text = format!("the merge into shard {left} {outcome}");
            return Err(Failure::new(Code::DeadlineExceeded, text).with_happened(happened));
        }
    }

    /// Moves the right shard to the nodes of the left one.
    async fn colocate(&self, [left, right]: [&Descriptor; 2]) -> Result<(), Failure> {
        let has = |shard: &Descriptor, node| shard.members.iter().any(|m| m.node == node);
        let mut added: Vec<_> = left.members.iter().filter(|m| !has(right, m.node)).collect();
        let mut removed: Vec<_> = right.members.iter().filter(|m| !has(left, m.node)).collect();
        // Witnesses stay a minority at every step.
        added.sort_by_key(|member| member.role == Role::Witness);
        removed.sort_by_key(|member| member.role != Role::Witness);
        let steps = added.len().max(removed.len());
        for step in 0..steps {
            if let Some(member) = added.get(step) {
                self.change_members(member.node).shard(right.shard).add(member.role).await?;
            }
            if let Some(member) = removed.get(step) {
                self.change_members(member.node).shard(right.shard).remove().await?;
            }
        }
        Ok(())
    }

    /// Clients may choose lease ids. Two leases with the same one would become one lease.
    async fn check_lease_ids(
        &self,
        name: &str,
        [left, right]: [&Descriptor; 2],
    ) -> Result<(), Failure> {
        let keyspace = self.keyspace(name);
        let ours = keyspace.leases_for(left.start.clone()).list().await?;
        for id in keyspace.leases_for(right.start.clone()).list().await? {
            if ours.binary_search(&id).is_err() {
                continue;
            }
            let body = RequestBody::Lease { id, keys: Include::No };
            match self.inner().read(Where::Shard(right.shard), body, self.default_deadline()).await
            {
                Ok((_, ResponseBody::LeaseCopies(copies))) if !copies.1.before.is_empty() => {}
                Err(failure) if failure.code == Code::NotFound => {}
                Err(failure) => return Err(failure),
                Ok(_) => {
                    let text = format!(
                        "shards {} and {} can't be merged: each has its own lease with id {id}",
                        left.shard, right.shard
                    );
                    return Err(Failure::new(Code::PreconditionFailed, text));
                }
            }
        }
        Ok(())
    }
}
