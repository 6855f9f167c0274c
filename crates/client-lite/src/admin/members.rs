//! Adding and removing nodes and shard members. The cluster runs each change as an operation.

use std::time::Duration;

use atoll_base::{Code, Failure, NodeId, Revision, Role, ShardId};
use atoll_cluster::catalog::operation::{Goal, MemberGoal, Operation};
use atoll_cluster::catalog::{Catalog, NodeRecord};
use atoll_cluster::plan::members;
use atoll_cluster::plan::operation;
use atoll_cluster::{Descriptor, RequestBody, ResponseBody};
use atoll_controller::operation::OperationPlanner;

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
    /// affected shards, one at a time. From cluster format 3 on, the change continues without its
    /// caller until it ends or [is cancelled](Client::cancel_operation).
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
    /// afterwards; before cluster format 3, only its current step does.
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
    /// # Errors
    /// As [`MemberChange::add`]; `NotFound` for a node that is not in the cluster.
    pub async fn remove(self) -> Result<Vec<Descriptor>, Failure> {
        self.run(MemberGoal::Remove).await
    }

    async fn run(mut self, goal: MemberGoal) -> Result<Vec<Descriptor>, Failure> {
        let goal = Goal::Members(self.node, self.shard, goal);
        let mut tell = |shard, text| (self.tell)(MemberProgress { shard, text });
        self.client.operate(goal.clone(), self.wait, &mut tell).await?;
        let map = self.client.inner().map.load();
        Ok(operation::shards(&map.catalog, &goal).into_iter().cloned().collect())
    }
}
