//! Prevents conflicts between the balancer and manual membership changes.

use std::time::Duration;

use atoll_base::{ClusterFormat, Code, Failure, ShardId};
use atoll_cluster::balance::{Move, MoveReason, NodeMode, NodePolicy, Pin, replacement};
use atoll_cluster::plan::{balance, members};
use atoll_cluster::{Catalog, Protocol};
use atoll_raft::Role;
use tokio::time::Instant;

use crate::client::Client;
use crate::members::MemberChange;

impl Client {
    /// Returns the latest catalog once the shards at `key` are not moving, or after the timeout.
    pub(crate) async fn catalog_after_moves(
        &self,
        keyspace: &str,
        key: &[u8],
    ) -> Result<Catalog, Failure> {
        let (deadline, mut catalog) = (self.default_deadline(), self.newest_catalog().await?);
        let Some(id) = catalog.keyspace(keyspace).map(|at| at.record.id) else {
            return Ok(catalog);
        };
        loop {
            let shards = [catalog.shard_before(id, key), catalog.shard_of(id, key)];
            let is_moving =
                shards.iter().flatten().any(|d| catalog.balance().move_of(d.shard).is_some());
            let remaining = deadline.saturating_duration_since(Instant::now());
            if !is_moving || remaining.is_zero() {
                return Ok(catalog);
            }
            self.catalog_change(catalog.revision(), remaining).await;
            catalog = self.catalog();
        }
    }
}

impl MemberChange<'_> {
    /// Excludes the node from balancing if the change covers all shards. Returns its previous mode.
    pub(crate) async fn reserve_node(&self) -> Result<Option<NodeMode>, Failure> {
        let catalog = self.client.newest_catalog().await?;
        let mode = catalog.balance().node(self.node).mode;
        let is_balanced =
            catalog.format() >= ClusterFormat::V2 && catalog.node(self.node).is_some();
        if self.shard.is_some() || !is_balanced || mode == NodeMode::Draining {
            return Ok(None);
        }
        self.client.set_mode(self.node, NodeMode::Manual).await?;
        Ok(Some(mode))
    }

    /// Ends [`Self::reserve_node`]. A node that is now a learner or witness stays reserved.
    pub(crate) async fn release_node<T>(
        &self,
        before: Option<NodeMode>,
        role: Option<Role>,
        result: Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mode = match (before, role, &result) {
            (Some(_), Some(Role::Voter), Ok(_)) => NodeMode::Automatic,
            (Some(_), Some(_), Ok(_)) => NodeMode::Manual,
            (Some(mode), _, Err(failure)) if failure.code != Code::DeadlineExceeded => mode,
            _ => return result,
        };
        let is_refused = result.is_err();
        let change = |it: &mut NodePolicy| {
            if it.mode == NodeMode::Manual {
                it.mode = mode;
            }
            it.is_auto_filled &= is_refused;
        };
        let plan = |catalog: &Catalog| balance::update_node(catalog, self.node, change);
        let released = self.client.change_if_needed(plan, self.client.default_deadline()).await;
        result.and_then(|value| released.map(|()| value))
    }

    /// Refuses replicas that a drain would move away again.
    pub(crate) fn check_not_draining(&self) -> Result<(), Failure> {
        let node = self.node;
        if self.client.inner().map.load().catalog.balance().node(node).mode != NodeMode::Draining {
            return Ok(());
        }
        let text =
            format!("node {node} is draining: run atoll cluster drain {node} --cancel first");
        Err(Failure::new(Code::PreconditionFailed, text))
    }

    /// Whether the node may still be in the group although the descriptor no longer lists it.
    pub(crate) fn is_moving_from(&self, shard: ShardId) -> bool {
        let open = self.client.inner().map.load().catalog.balance().move_of(shard);
        open.is_some_and(|it| it.from == Some(self.node))
    }

    /// Waits until the balancer has finished its move of the shard.
    pub(crate) async fn await_move(&mut self, shard: ShardId) -> Result<(), Failure> {
        let started = Instant::now();
        loop {
            let map = self.client.inner().map.load_full();
            if map.catalog.balance().move_of(shard).is_none() {
                return Ok(());
            }
            let text = "waits for a replica to finish moving (atoll cluster moves)";
            if started.elapsed() >= self.wait {
                return Err(Failure::new(Code::DeadlineExceeded, format!("shard {shard} {text}")));
            }
            self.report(shard, text);
            self.client.catalog_change(map.catalog.revision(), Duration::from_secs(1)).await;
        }
    }

    /// Moves a replica away that the balancer gave to a new node before the operator chose to make
    /// that node a witness or learner.
    pub(crate) async fn undo_auto_fill(&mut self, id: ShardId) -> Result<(), Failure> {
        let (node, map) = (self.node, self.client.inner().map.load_full());
        let (catalog, records) = (&map.catalog, map.catalog.balance());
        let Some(shard) = catalog.live_shard(id) else { return Ok(()) };
        if !records.node(node).is_auto_filled
            || records.shard(id).pin == Pin::Members
            || shard.role_of(node) != Some(Role::Voter)
        {
            return Ok(());
        }
        let to = replacement(catalog, &self.client.reports().await, shard, node);
        let is_needed = shard.protocol != Protocol::Raft
            || shard.members.len() < 3
            || members::remove(catalog, id, node).is_err();
        if to.is_none() && is_needed {
            return Ok(());
        }
        self.await_members(id).await?;
        let back = Move { from: Some(node), to, reason: MoveReason::Rollback };
        self.step(id, |catalog| match catalog.balance().move_of(id) {
            None => balance::start_move(catalog, shard, back),
            Some(_) => Ok(None),
        })
        .await?;
        self.await_move(id).await
    }
}
