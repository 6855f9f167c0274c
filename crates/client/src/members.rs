//! Adding and removing nodes and shard members, in idempotent steps.
//!
//! Each step changes the shard's descriptor in the catalog (`cluster::plan::members`). The group's
//! leader then reconfigures the group, while the client waits and reports progress. An interrupted
//! change can be repeated, and skips the completed steps.

use std::time::Duration;

use atoll_base::{Code, Epoch, Failure, LogIndex, NodeId, Revision, ShardId};
use atoll_cluster::balance::Pin;
use atoll_cluster::catalog::{Catalog, NodeRecord};
use atoll_cluster::plan::{balance, members};
use atoll_cluster::{Descriptor, RequestBody, ResponseBody};
use atoll_raft::Role;
use atoll_state_machine::TxnOp;
use tokio::time::Instant;

use crate::call::{RETRY_LATER, Where, unexpected};
use crate::catalog_watcher::is_unreachable;
use crate::client::Client;

/// Timeout of one poll, and so the interval between progress reports.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to retry a request to delete a replica.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two such attempts.
const RETIRE_PAUSE: Duration = Duration::from_millis(100);
/// Interval between status polls of a new witness.
const WITNESS_PAUSE: Duration = Duration::from_millis(50);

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
    pub(crate) client: &'a Client,
    pub(crate) shard: Option<ShardId>,
    pub(crate) node: NodeId,
    pub(crate) wait: Duration,
    /// The pin that stops the balancer from undoing the change.
    pub(crate) pin: Pin,
    /// The node did not respond in time for one shard; the other shards don't wait for it again.
    is_down: bool,
    tell: Box<dyn FnMut(MemberProgress) + Send + Sync + 'a>,
}

#[derive(Clone, Copy)]
enum Change {
    Add(Role),
    Promote,
    Remove,
}

impl Client {
    /// Prepares a membership change for `node`. Without [`MemberChange::shard`], it applies to all
    /// affected shards, one at a time.
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client::{Client, Failure, NodeId, Role};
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
        MemberChange { client: self, shard: None, node, wait, pin: Pin::None, is_down: false, tell }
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
        let mut outcome = self.inner().outcome.clone();
        loop {
            let catalog = self.inner().map.load();
            if catalog.catalog.revision() > revision {
                return catalog.catalog.clone();
            }
            drop(catalog);
            if outcome.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Transfers a shard's leadership to a voter and makes it the preferred leader.
    ///
    /// # Errors
    /// `PreconditionFailed` if the node is not a voter of the shard; otherwise as a put.
    pub async fn transfer_leader(&self, shard: ShardId, to: NodeId) -> Result<(), Failure> {
        let mut change = self.change_members(to).shard(shard);
        change.wait = self.inner().options.timeout;
        change.pin = Pin::Leader;
        change.lead(shard).await
    }
}

impl<'a> MemberChange<'a> {
    /// Restricts the change to one shard, and pins its members until [`Client::unpin_shards`].
    #[must_use]
    pub fn shard(mut self, shard: ShardId) -> Self {
        self.shard = Some(shard);
        self.pin = Pin::Members;
        self
    }

    /// Sets how long to wait per shard; ten minutes by default. A started step continues
    /// afterwards.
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
    pub async fn add(mut self, role: Role) -> Result<Vec<Descriptor>, Failure> {
        let before = self.reserve_node().await?;
        let result = match self.check_not_draining() {
            Ok(()) => self.change_shards(Change::Add(role)).await,
            Err(failure) => Err(failure),
        };
        self.release_node(before, Some(role), result).await
    }

    async fn add_replica(&mut self, shard: ShardId, role: Role) -> Result<(), Failure> {
        let node = self.node;
        // A voter catches up as a learner first.
        let first = if role == Role::Witness { Role::Witness } else { Role::Learner };
        self.begin(shard).await?;
        if role != Role::Voter {
            self.undo_auto_fill(shard).await?;
        }
        self.step(shard, |c| members::add(c, shard, node, first)).await?;
        self.await_members(shard).await?;
        match role {
            Role::Learner => {}
            Role::Voter => return self.promote_replica(shard).await,
            Role::Witness => self.await_witness(shard).await?,
        }
        self.report(shard, "done");
        Ok(())
    }

    /// Promotes the node to voter in the selected shard, or wherever it is a learner.
    ///
    /// # Errors
    /// As [`MemberChange::add`].
    pub async fn promote(mut self) -> Result<Vec<Descriptor>, Failure> {
        let before = self.reserve_node().await?;
        let result = self.change_shards(Change::Promote).await;
        self.release_node(before, Some(Role::Voter), result).await
    }

    async fn promote_replica(&mut self, shard: ShardId) -> Result<(), Failure> {
        let node = self.node;
        self.begin(shard).await?;
        self.step(shard, |c| members::promote(c, shard, node)).await?;
        self.await_members(shard).await?;
        self.report(shard, "done");
        Ok(())
    }

    /// Removes the node from the selected shard and deletes its replica. Without a shard, removes
    /// it from all shards and from the cluster, which stops it. An unreachable node keeps its
    /// replica until the call is repeated while it is up.
    ///
    /// # Errors
    /// As [`MemberChange::add`]; `NotFound` for a node that is not in the cluster.
    pub async fn remove(mut self) -> Result<Vec<Descriptor>, Failure> {
        let before = self.reserve_node().await?;
        let result = self.remove_replicas().await;
        self.release_node(before, None, result).await
    }

    async fn remove_replicas(&mut self) -> Result<Vec<Descriptor>, Failure> {
        let node = self.node;
        let every = self.shard.is_none();
        if self.client.newest_catalog().await?.node(node).is_none() {
            let text = format!("node {node} is not in the cluster: it was removed or never joined");
            return Err(Failure::new(Code::NotFound, text));
        }
        let shards = self.change_shards(Change::Remove).await?;
        if every {
            let deadline = self.client.default_deadline();
            let forget = |c: &Catalog| members::forget_node(c, node);
            self.client.change_if_needed(forget, deadline).await?;
        }
        Ok(shards)
    }

    async fn remove_replica(&mut self, shard: ShardId) -> Result<(), Failure> {
        let node = self.node;
        if self.is_moving_from(shard) {
            self.await_move(shard).await?;
        }
        let is_member = self.holds(shard);
        if is_member {
            self.begin(shard).await?;
            self.step(shard, |c| members::remove(c, shard, node)).await?;
        }
        if is_member || !self.is_down && self.has_replica(shard).await {
            let (epoch, index) = self.await_members(shard).await?;
            self.retire(shard, epoch, index).await;
            self.report(shard, "done");
        }
        Ok(())
    }

    async fn lead(mut self, shard: ShardId) -> Result<(), Failure> {
        let to = self.node;
        self.begin(shard).await?;
        self.step(shard, |c| members::prefer(c, shard, to)).await?;
        let (body, deadline) = (RequestBody::Transfer(to), self.client.default_deadline());
        match self.client.inner().read(Where::Shard(shard), body, deadline).await {
            Ok((_, ResponseBody::Transferred)) => Ok(()),
            Ok((_, other)) => Err(unexpected("a transfer", &other)),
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

    pub(crate) fn report(&mut self, shard: ShardId, text: impl Into<String>) {
        (self.tell)(MemberProgress { shard, text: text.into() });
    }

    /// Changes the named shard, or all shards in the order of their ids. That includes shards that
    /// are split off meanwhile, and skips those that are merged or dropped.
    async fn change_shards(&mut self, change: Change) -> Result<Vec<Descriptor>, Failure> {
        self.client.newest_catalog().await?;
        let mut done = Vec::new();
        while let Some(shard) = self.next_shard(change, done.last().copied()) {
            let result = match change {
                Change::Add(role) => self.add_replica(shard, role).await,
                Change::Promote => self.promote_replica(shard).await,
                Change::Remove => self.remove_replica(shard).await,
            };
            if self.shard.is_some() || !self.descriptors(&[shard]).is_empty() {
                result?;
            }
            done.push(shard);
        }
        Ok(self.descriptors(&done))
    }

    fn next_shard(&self, change: Change, last: Option<ShardId>) -> Option<ShardId> {
        if self.shard.is_some() {
            return self.shard.filter(|_| last.is_none());
        }
        let applies = |d: &&Descriptor| match change {
            Change::Add(Role::Witness) => d.protocol == crate::Protocol::Raft,
            Change::Promote => d.role_of(self.node).is_some_and(|role| role != Role::Witness),
            Change::Add(_) | Change::Remove => true,
        };
        let map = self.client.inner().map.load();
        let mut later = map.catalog.descriptors().filter(|d| !d.dropped && Some(d.shard) > last);
        later.find(applies).map(|d| d.shard)
    }

    fn descriptors(&self, shards: &[ShardId]) -> Vec<Descriptor> {
        let map = self.client.inner().map.load();
        shards.iter().filter_map(|s| map.shard(*s).ok()).cloned().collect()
    }

    fn holds(&self, shard: ShardId) -> bool {
        let descriptors = self.descriptors(&[shard]);
        descriptors.iter().any(|d| d.members.iter().any(|m| m.node == self.node))
    }

    /// Before its first membership change, the group must log its initial members, because replicas
    /// cannot derive them from a later descriptor.
    async fn begin(&mut self, shard: ShardId) -> Result<(), Failure> {
        self.await_move(shard).await?;
        let is_initial = self
            .descriptors(&[shard])
            .iter()
            .any(|d| d.epoch == Epoch(1) && d.protocol != crate::Protocol::Leaderless);
        if is_initial {
            self.await_members(shard).await?;
        }
        Ok(())
    }

    /// Commits one change of the descriptor, after any split or merge of the shard has ended.
    pub(crate) async fn step(
        &mut self,
        shard: ShardId,
        plan: impl Fn(&Catalog) -> Result<Option<TxnOp>, Failure>,
    ) -> Result<(), Failure> {
        self.report(shard, "updating the catalog");
        let pin = self.pin;
        let plan = move |c: &Catalog| Ok(balance::with_pin(c, shard, pin, plan(c)?));
        let started = Instant::now();
        loop {
            let revision = self.client.inner().map.load().catalog.revision();
            match self.client.change_if_needed(&plan, self.client.default_deadline()).await {
                Err(busy) if busy.code == Code::Overloaded && started.elapsed() < self.wait => {
                    self.report(shard, busy.message);
                }
                result => return result,
            }
            self.client.catalog_change(revision, POLL_TIMEOUT).await;
            self.await_move(shard).await?;
        }
    }

    /// Waits until the group's membership matches the catalog.
    pub(crate) async fn await_members(
        &mut self,
        shard: ShardId,
    ) -> Result<(Epoch, LogIndex), Failure> {
        let end = Instant::now() + self.wait;
        loop {
            let now = Instant::now();
            let deadline = end.min(now + POLL_TIMEOUT);
            let body = RequestBody::Members(Vec::new());
            let response = self.client.inner().read(Where::Shard(shard), body, deadline).await;
            let failure = match response {
                Ok((_, ResponseBody::Members { epoch, index })) => return Ok((epoch, index)),
                Ok((_, other)) => return Err(unexpected("a members request", &other)),
                Err(failure) if failure.code == Code::DeadlineExceeded => failure,
                Err(failure) => return Err(failure),
            };
            let waits_for = match self.waits_for(shard).await {
                Some(text) => format!("waits for {text}"),
                None => failure.message,
            };
            self.report(shard, waits_for.clone());
            if Instant::now() >= end {
                let text = format!(
                    "shard {shard} {waits_for}; the change continues in the background, repeat \
                     the command to keep waiting"
                );
                return Err(Failure::new(Code::DeadlineExceeded, text));
            }
        }
    }

    /// Waits until the witness is able to vote. It already counts as a member before that.
    async fn await_witness(&mut self, shard: ShardId) -> Result<(), Failure> {
        let (node, end) = (self.node, Instant::now() + self.wait);
        loop {
            let deadline = end.min(Instant::now() + POLL_TIMEOUT);
            let inner = self.client.inner();
            let state = match inner.call_node(shard, node, RequestBody::Status, deadline).await {
                Ok(ResponseBody::Status(status)) if status.state == "witness" => return Ok(()),
                Ok(ResponseBody::Status(status)) => format!("it is {}", status.state),
                Ok(other) => return Err(unexpected("a status", &other)),
                Err(failure) => failure.message,
            };
            let text = format!("waits for node {node} to start as a witness: {state}");
            if Instant::now() >= end {
                let text = format!(
                    "shard {shard} {text}; the change continues in the background, repeat the \
                     command to keep waiting"
                );
                return Err(Failure::new(Code::DeadlineExceeded, text));
            }
            self.report(shard, text);
            tokio::time::sleep(WITNESS_PAUSE).await;
        }
    }

    /// The step that the group's leader reports as pending.
    async fn waits_for(&self, shard: ShardId) -> Option<String> {
        let deadline = Instant::now() + POLL_TIMEOUT;
        let route = self.client.inner().locate(Where::Shard(shard), deadline).await.ok()?;
        let inner = self.client.inner();
        let response = inner.call_node(shard, route.node, RequestBody::Status, deadline).await;
        match response {
            Ok(ResponseBody::Status(status)) if !status.waits_for.is_empty() => {
                Some(status.waits_for)
            }
            _ => None,
        }
    }

    async fn has_replica(&self, shard: ShardId) -> bool {
        let deadline = Instant::now() + POLL_TIMEOUT;
        let inner = self.client.inner();
        inner.call_node(shard, self.node, RequestBody::Status, deadline).await.is_ok()
    }

    /// Requests that the node delete its replica. Failure is reported only as progress.
    async fn retire(&mut self, shard: ShardId, epoch: Epoch, index: LogIndex) {
        let end = Instant::now() + RETIRE_TIMEOUT.min(self.wait);
        let mut last_error = String::new();
        loop {
            let body = RequestBody::Retire { epoch, index };
            let deadline = end.min(Instant::now() + POLL_TIMEOUT);
            let response = self.client.inner().call_node(shard, self.node, body, deadline).await;
            let failure = match response {
                Ok(_) => return,
                Err(failure) => failure,
            };
            let is_down = is_unreachable(&failure);
            let has_waited = Instant::now() >= end || is_down && self.is_down;
            if has_waited || failure.code == Code::PreconditionFailed {
                self.is_down = is_down;
                let node = self.node;
                let remedy = match self.shard {
                    Some(_) => format!("repeat the command once node {node} is up"),
                    None => "delete its data folder".to_owned(),
                };
                self.report(
                    shard,
                    format!(
                        "node {node} keeps its replica, which is no longer used: {}; {remedy}",
                        failure.message
                    ),
                );
                return;
            }
            if last_error != failure.message {
                self.report(
                    shard,
                    format!(
                        "waits for node {} to delete its replica: {}",
                        self.node, failure.message
                    ),
                );
                last_error = failure.message;
            }
            tokio::time::sleep(RETIRE_PAUSE).await;
        }
    }
}
