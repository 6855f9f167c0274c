//! Adding and removing nodes and shard members. The cluster runs each change as an operation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::{Code, Failure, Happened, NodeId, Revision, Role, ShardId};
use atoll_cluster::catalog::balance::NodeMode;
use atoll_cluster::catalog::operation::{Goal, MemberGoal, Operation};
use atoll_cluster::catalog::{Catalog, NodeRecord};
use atoll_cluster::plan::members;
use atoll_cluster::plan::operation;
use atoll_cluster::{Descriptor, RequestBody, ResponseBody};
use atoll_controller::balance::{movable_from, short_of_votes};
use atoll_controller::operation::OperationPlanner;
use tokio::time::Instant;

use crate::client::Client;
use crate::rpc::call::{RETRY_LATER, unexpected};
use crate::rpc::catalog_watcher::wait_for_revision;

/// A progress report of a membership change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberProgress {
    /// The shard being changed.
    pub shard: ShardId,
    /// A description of the current step.
    pub text: String,
}

/// The result of [`MemberChange::remove_with_report`].
#[doc(hidden)]
#[derive(Debug)]
pub struct Removal {
    /// As [`MemberChange::remove`] returns them.
    pub shards: Vec<Descriptor>,
    /// The node's shards that have too few copies now, or whose last writes only it may have.
    pub at_risk: Vec<ShardId>,
    /// A node that was down still has its replicas. A running one has deleted them.
    pub was_down: bool,
}

/// Builds and runs a membership change for one node.
pub struct MemberChange<'a> {
    client: &'a Client,
    shard: Option<ShardId>,
    node: NodeId,
    wait: Duration,
    tell: Box<dyn FnMut(MemberProgress) + Send + Sync + 'a>,
}

impl Client {
    /// Prepares a membership change for `node`. Without [`MemberChange::shard`], it applies to all
    /// affected shards, one at a time. The change continues without its
    /// caller until it ends or [is cancelled](Client::cancel_operation). Only the
    /// [removal](MemberChange::remove) of a running node needs its caller until the node is drained.
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client_lite::{Client, Failure, NodeId, Role};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// client.change_members(NodeId(4)).add(Role::Voter).await?;
    /// client.change_members(NodeId(1)).tell(|p| println!("{}", p.text)).remove().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn change_members(&self, node: NodeId) -> MemberChange<'_> {
        let tell = Box::new(|_| ());
        let wait = Duration::from_secs(600);
        MemberChange { client: self, shard: None, node, wait, tell }
    }

    /// Records a node's addresses in the catalog, unless they are unchanged.
    ///
    /// # Errors
    /// `AlreadyExists` where another node has one of its addresses; otherwise as a put.
    pub async fn put_node(&self, record: &NodeRecord) -> Result<(), Failure> {
        let deadline = self.default_deadline();
        self.change_if_needed(|catalog| members::put_node(catalog, record), deadline).await
    }

    /// Lets a node with this id join once, or with `false` takes that back. A cluster that enforces
    /// users needs this for a node without a certificate.
    ///
    /// # Errors
    /// `AlreadyExists` for a node of the cluster; otherwise as a put.
    pub async fn admit_node(&self, node: NodeId, may_join: bool) -> Result<(), Failure> {
        let deadline = self.default_deadline();
        self.change_if_needed(|catalog| members::admit(catalog, node, may_join), deadline).await
    }

    /// Returns the cached catalog.
    #[must_use]
    pub fn catalog(&self) -> Catalog {
        self.inner().map.load().catalog.clone()
    }

    /// Returns the latest catalog, using a linearizable read.
    ///
    /// # Errors
    /// When it cannot be read.
    pub async fn newest_catalog(&self) -> Result<Catalog, Failure> {
        self.inner().newest_map(self.default_deadline()).await?;
        Ok(self.catalog())
    }

    /// Waits until this client knows a catalog newer than `revision`. Cancel safe: yes.
    pub async fn newer_catalog(&self, revision: Revision) -> Catalog {
        wait_for_revision(self.inner(), revision.next()).await;
        self.catalog()
    }

    /// Transfers a shard's leadership to a voter and makes it the preferred leader.
    ///
    /// # Errors
    /// `PreconditionFailed` if the node is not a voter of the shard; otherwise as a put.
    pub async fn transfer_leader(&self, shard: ShardId, to: NodeId) -> Result<(), Failure> {
        // One transaction, which needs no record.
        let goal = Goal::Members(to, Some(shard), MemberGoal::Lead);
        self.inner().newest_map(self.default_deadline()).await?;
        self.run_here(OperationPlanner::new(Operation::new(goal, self.inner().options.timeout)))
            .await?;
        match self.ask_leader(shard, RequestBody::Transfer(to)).await {
            Ok(ResponseBody::Transferred) => Ok(()),
            Ok(other) => Err(unexpected("a transfer", &other)),
            // The preference is recorded, so leadership still moves later.
            Err(mut failure) => {
                if failure.code == Code::PreconditionFailed {
                    failure.retry = RETRY_LATER;
                }
                failure.message +=
                    &format!("; node {to} is now the preferred leader and takes over later");
                Err(failure)
            }
        }
    }
}

impl<'a> MemberChange<'a> {
    /// Restricts the change to one shard, and pins its members until [`Client::unpin_shards`].
    #[must_use]
    pub fn shard(mut self, shard: ShardId) -> Self {
        self.shard = Some(shard);
        self
    }

    /// Sets how long to wait per shard; ten minutes by default. The change continues
    /// afterwards. A removal that still drains
    /// its node has to be repeated.
    #[must_use]
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Sets a callback for progress reports.
    #[must_use]
    pub fn tell(mut self, tell: impl FnMut(MemberProgress) + Send + Sync + 'a) -> Self {
        self.tell = Box::new(tell);
        self
    }

    /// Adds the node to the selected shard, or to all shards, and waits until it has `role`.
    /// Returns the updated descriptors.
    ///
    /// # Errors
    /// `NotFound` if the node has not joined, `PreconditionFailed` if the change is not possible,
    /// and `DeadlineExceeded` with the pending step.
    pub async fn add(self, role: Role) -> Result<Vec<Descriptor>, Failure> {
        self.run(MemberGoal::Add(role)).await
    }

    /// Promotes the node to voter in the selected shard, or wherever it is a learner.
    ///
    /// # Errors
    /// As [`MemberChange::add`].
    pub async fn promote(self) -> Result<Vec<Descriptor>, Failure> {
        self.run(MemberGoal::Promote).await
    }

    /// Removes the node from the selected shard and deletes its replica. Without a shard, removes
    /// it from all shards and from the cluster, which stops it. An unreachable node keeps its
    /// replica until the call is repeated while it is up.
    ///
    /// A running node is first [drained](Client::drain), as far as other nodes have room. If the
    /// call ends during that, the drain continues, but the removal does not.
    ///
    /// # Errors
    /// As [`MemberChange::add`]; `NotFound` for a node that is not in the cluster.
    pub async fn remove(self) -> Result<Vec<Descriptor>, Failure> {
        Ok(self.remove_with_report().await?.shards)
    }

    /// As [`MemberChange::remove`], and says what the removal of a whole node has cost.
    #[doc(hidden)]
    pub async fn remove_with_report(mut self) -> Result<Removal, Failure> {
        let (client, node) = (self.client, self.node);
        let before = client.newest_catalog().await?;
        let is_known = before.node(node).is_some();
        if self.shard.is_some() || !is_known {
            let shards = self.run(MemberGoal::Remove).await?;
            return Ok(Removal { shards, at_risk: Vec::new(), was_down: false });
        }
        let is_up = client.reports().await.contains_key(&node);
        let is_drained = is_up && Box::pin(self.move_copies()).await?;
        let shards = self.run(MemberGoal::Remove).await.map_err(|failure| match is_drained {
            true => still_draining(node, failure),
            false => failure,
        })?;
        let short = short_of_votes(&client.catalog(), &client.reports().await);
        let is_at_risk = |it: &&Descriptor| {
            !it.dropped
                && it.role_of(node).is_some_and(Role::votes)
                && (short.contains(&it.shard) || it.protocol.is_hashed() && !is_up)
        };
        let at_risk = before.descriptors().filter(is_at_risk).map(|it| it.shard).collect();
        Ok(Removal { shards, at_risk, was_down: !is_up })
    }

    /// Drains the node until no other node has room for a copy that its shard needs. Returns
    /// whether there was such a copy.
    async fn move_copies(&mut self) -> Result<bool, Failure> {
        let (client, node) = (self.client, self.node);
        let (mut feed, mut is_draining) = (client.follow_moves(), false);
        // A shard stays in here even if the report of its target is late once. But another removal may
        // take that target away, or move its own copy there. Then the shard is judged again.
        let (mut leaving, mut targets) = (BTreeMap::new(), Vec::new());
        let (mut last_count, mut last_progress) = (0, Instant::now());
        loop {
            let (reports, catalog) = (client.reports().await, client.catalog());
            let is_member =
                |id| catalog.live_shard(id).is_some_and(|it| it.role_of(node).is_some());
            let takes_copies =
                |id: &NodeId| *id != node && catalog.balance().node(*id).mode != NodeMode::Draining;
            let now = Vec::from_iter(catalog.nodes().map(|it| it.id).filter(takes_copies));
            if std::mem::replace(&mut targets, now) != targets {
                leaving.clear();
            }
            let epoch_of = |id| catalog.live_shard(id).map(|it| it.epoch);
            leaving.extend(
                movable_from(&catalog, &reports, node).into_iter().map(|id| (id, epoch_of(id))),
            );
            leaving.retain(|id, epoch| is_member(*id) && *epoch == epoch_of(*id));
            if !leaving.is_empty() && !is_draining {
                client.drain(node).start().await?;
                is_draining = true;
                continue;
            }
            if is_draining && catalog.balance().node(node).mode != NodeMode::Draining {
                let text = format!("the drain of node {node} was cancelled, so it was not removed");
                return Err(Failure::new(Code::PreconditionFailed, text));
            }
            // The move of another replica may make room. One to this node is rolled back later.
            let moves = catalog.balance().moves().filter(|(_, it)| it.to != Some(node));
            let moving = moves.map(|(id, _)| id).filter(|id| is_member(*id));
            let awaited: BTreeSet<ShardId> = leaving.keys().copied().chain(moving).collect();
            let Some(first) = awaited.first() else { return Ok(is_draining) };
            if std::mem::replace(&mut last_count, awaited.len()) != awaited.len() {
                last_progress = Instant::now();
            } else if last_progress.elapsed() >= self.wait {
                let text =
                    format!("shard {first} waits for a replica to move (atoll cluster moves)");
                let failure = Failure::new(Code::DeadlineExceeded, text);
                return Err(if is_draining { still_draining(node, failure) } else { failure });
            }
            for it in feed.poll().await.into_iter().filter(|it| awaited.contains(&it.shard)) {
                let text = format!("{}: {}", it.change, it.state);
                (self.tell)(MemberProgress { shard: it.shard, text });
            }
        }
    }

    async fn run(mut self, goal: MemberGoal) -> Result<Vec<Descriptor>, Failure> {
        let goal = Goal::Members(self.node, self.shard, goal);
        let mut tell = |shard, text| (self.tell)(MemberProgress { shard, text });
        self.client.operate(goal.clone(), self.wait, &mut tell).await?;
        let map = self.client.inner().map.load();
        Ok(operation::shards(&map.catalog, &goal).into_iter().cloned().collect())
    }
}

/// The failure of a removal that has begun with a drain.
fn still_draining(node: NodeId, failure: Failure) -> Failure {
    let message = format!(
        "{}; node {node} is being drained: repeat the removal, or cancel the drain",
        failure.message
    );
    failure.with_happened(Happened::Maybe).with_message(message)
}
