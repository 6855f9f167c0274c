//! Following moves, and draining a node.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{Code, Failure, NodeId, Revision, ShardId};
use atoll_cluster::Catalog;
use atoll_cluster::catalog::balance::NodeMode;
use atoll_cluster::report::Reports;
use atoll_controller::balance::{MoveStatus, progress, transfers_since};
use tokio::time::Instant;

use crate::client::Client;

/// How often progress is polled while the catalog does not change.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Changes in the progress of moves, splits and merges.
pub struct MoveFeed {
    client: Client,
    revision: Revision,
    open: BTreeMap<ShardId, MoveStatus>,
}

/// A drain of one node.
pub struct Drain<'a> {
    client: &'a Client,
    node: NodeId,
    wait: Duration,
    on_progress: Box<dyn FnMut(MoveStatus) + Send + Sync + 'a>,
}

impl Client {
    /// The moves, splits and merges in progress, and the moves that cannot start yet.
    ///
    /// # Errors
    /// When the catalog is not known.
    pub async fn moves(&self) -> Result<Vec<MoveStatus>, Failure> {
        self.ready().await?;
        Ok(self.follow_moves().poll().await)
    }

    /// Follows [`Client::moves`].
    #[must_use]
    pub fn follow_moves(&self) -> MoveFeed {
        MoveFeed { client: self.clone(), revision: Revision::ZERO, open: BTreeMap::new() }
    }

    /// Prepares to move all replicas off a node, whether it is up or not.
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client_lite::{Client, Failure, NodeId};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// client.drain(NodeId(2)).on_progress(|it| println!("{}", it.state)).run().await?;
    /// client.change_members(NodeId(2)).remove().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn drain(&self, node: NodeId) -> Drain<'_> {
        Drain { client: self, node, wait: Duration::MAX, on_progress: Box::new(drop) }
    }
}

impl MoveFeed {
    /// Waits for changes. The last state of each move is `done` or `cancelled`. States are sampled,
    /// so short ones may be missing. Cancel safe: yes.
    pub async fn next(&mut self) -> Vec<MoveStatus> {
        loop {
            let changes = self.poll().await;
            if !changes.is_empty() {
                return changes;
            }
        }
    }

    #[doc(hidden)]
    pub async fn poll(&mut self) -> Vec<MoveStatus> {
        self.client.catalog_change(self.revision, POLL_INTERVAL).await;
        let map = self.client.inner().map.load_full();
        let mut current = progress(&map.catalog, &Reports::new());
        // The catalog decides what is listed, so an idle cluster is not queried.
        if !current.is_empty() {
            current = progress(&map.catalog, &self.client.reports().await);
        }
        let known = std::mem::replace(&mut self.revision, map.catalog.revision());
        let transfers = (known > Revision::ZERO).then(|| transfers_since(&map.catalog, known));
        let open = current.iter().map(|it| (it.shard, it.clone())).collect();
        let before = std::mem::replace(&mut self.open, open);
        current.retain(|it| before.get(&it.shard) != Some(it));
        let ended = before.into_values().filter(|old| {
            old.is_started && self.open.get(&old.shard).is_none_or(|new| new.change != old.change)
        });
        ended
            .map(|old| old.ended(&map.catalog))
            .chain(transfers.into_iter().flatten())
            .chain(current)
            .collect()
    }
}

impl<'a> Drain<'a> {
    /// How long [`Drain::run`] waits; no limit by default. The drain continues afterwards.
    #[must_use]
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Calls `on_progress` whenever the state of one of the node's replicas changes.
    #[must_use]
    pub fn on_progress(mut self, on_progress: impl FnMut(MoveStatus) + Send + Sync + 'a) -> Self {
        self.on_progress = Box::new(on_progress);
        self
    }

    /// Starts the drain unless it is started, and returns how many replicas remain.
    ///
    /// # Errors
    /// `NotFound`, `PreconditionFailed` before the cluster is upgraded; otherwise as a put.
    pub async fn start(&self) -> Result<usize, Failure> {
        self.client.set_mode(self.node, NodeMode::Draining).await?;
        Ok(remaining(&self.client.inner().map.load().catalog, self.node))
    }

    /// Lets the balancer use the node again, and returns how many replicas it has.
    ///
    /// # Errors
    /// As [`Drain::start`].
    pub async fn cancel(&self) -> Result<usize, Failure> {
        self.client.set_mode(self.node, NodeMode::Automatic).await?;
        Ok(remaining(&self.client.inner().map.load().catalog, self.node))
    }

    /// Starts the drain and waits until no shard needs the node. Cancel safe: yes.
    ///
    /// # Errors
    /// As [`Drain::start`]; `DeadlineExceeded` naming what it waits for, `PreconditionFailed` when
    /// the drain was cancelled.
    pub async fn run(mut self) -> Result<(), Failure> {
        let (node, started) = (self.node, Instant::now());
        let mut count = self.start().await?;
        let mut feed = self.client.follow_moves();
        loop {
            let changes = feed.poll().await.into_iter();
            changes.filter(|it| it.from == Some(node)).for_each(&mut self.on_progress);
            if count == 0 {
                return Ok(());
            }
            let map = self.client.inner().map.load();
            count = remaining(&map.catalog, node);
            if count > 0 && map.catalog.balance().node(node).mode != NodeMode::Draining {
                let text = format!("the drain of node {node} was cancelled");
                return Err(Failure::new(Code::PreconditionFailed, text));
            }
            if count > 0 && started.elapsed() >= self.wait {
                let first = feed.open.values().find(|it| it.from == Some(node));
                let state = first.map(|it| format!(" (shard {}: {})", it.shard, it.state));
                let state = state.unwrap_or_default();
                let text =
                    format!("node {node} still has {count} replicas{state}; the drain continues");
                return Err(Failure::new(Code::DeadlineExceeded, text));
            }
        }
    }
}

/// Counts the shards that may still depend on the node. A move ends after the group has removed it.
fn remaining(catalog: &Catalog, node: NodeId) -> usize {
    let is_leaving =
        |shard| catalog.balance().move_of(shard).is_some_and(|it| it.from == Some(node));
    let shards = catalog.descriptors().filter(|d| !d.dropped);
    shards.filter(|d| d.role_of(node).is_some() || is_leaving(d.shard)).count()
}
