//! Changes of the catalog: read it, plan a transaction, commit that, and repeat after a conflict.
//!
//! Keyspaces and users are changed by a node (`Admin.ChangeCatalog`), so that the records come from
//! the cluster's build. Nodes themselves, and clients of an older cluster, plan locally.

use std::time::Duration;

use atoll_api::{Op, PartKey, Reply, TxnId, TxnOp};
use atoll_base::{
    Backoff, ClientId, Code, Failure, Happened, KeyspaceId, NodeId, Retry, Revision, Sequence,
    ShardId,
};
use atoll_client_connection::ids::random;
use atoll_client_connection::link::BoxFuture;
use atoll_client_connection::link::Connector as _;
use atoll_cluster::auth::AuthChange;
use atoll_cluster::catalog::RecordKey;
use atoll_cluster::plan::Change;
use atoll_cluster::{Catalog, Consistency, RequestBody, ResponseBody};
use atoll_transport::call::encode_change;
use atoll_transport::stub::v1::admin_client::AdminClient;
use atoll_wire::v1 as pb;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;

use crate::client::Client;
use crate::rpc::call::{Where, unexpected};
use crate::rpc::catalog_watcher::wait_for_revision;

/// The longest pause of a change that conflicts with concurrent ones.
const CONFLICT_PAUSE_MAX: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long the creation of a keyspace waits for a node whose link is down.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
const SYSTEM: Where<'static> = Where::Shard(ShardId::SYSTEM);

/// A transaction of a change that was applied.
pub(crate) struct Committed {
    pub(crate) revision: Revision,
    pub(crate) records: usize,
    /// The change needs another transaction.
    pub(crate) has_more: bool,
}

/// Repeats an attempt while it returns `None`, which means that it must be planned again.
/// Only one of the concurrent attempts succeeds, so each waits for a random and growing time.
async fn replan<T, F: Future<Output = Result<Option<T>, Failure>>>(
    deadline: Instant,
    attempt: impl Fn() -> F,
) -> Result<T, Failure> {
    let mut attempts: u64 = 0;
    let mut backoff = Backoff::new(Duration::from_millis(5), CONFLICT_PAUSE_MAX, random());
    loop {
        if let Some(done) = attempt().await? {
            return Ok(done);
        }
        attempts += 1;
        let pause = backoff.pause_after_conflict();
        if Instant::now() + pause + RETRY_PAUSE >= deadline {
            let text = format!("the catalog changed concurrently in each of {attempts} attempts");
            return Err(Failure::new(Code::Overloaded, text));
        }
        tokio::time::sleep(pause).await;
    }
}

impl Client {
    /// Commits the change that `plan` derives from the latest catalog, if any.
    pub(crate) async fn change_if_needed(
        &self,
        plan: impl Fn(&Catalog) -> Result<Option<TxnOp>, Failure>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        replan(deadline, || async {
            self.inner().newest_map(deadline).await?;
            let Some(txn) = plan(&self.inner().map.load().catalog)? else { return Ok(Some(())) };
            Ok(self.commit_catalog_txn(txn, deadline).await?.then_some(()))
        })
        .await
    }

    /// As `change_if_needed`, for the background tasks of nodes.
    #[doc(hidden)]
    pub async fn change_catalog(
        &self,
        plan: impl Fn(&Catalog) -> Option<TxnOp>,
    ) -> Result<(), Failure> {
        self.change_if_needed(|catalog| Ok(plan(catalog)), self.default_deadline()).await
    }

    /// Returns a revision that no other data folder which joins as `node` gets.
    ///
    /// # Errors
    /// `AlreadyExists` if a node has the id; otherwise as a put.
    #[doc(hidden)]
    pub async fn begin_join(&self, node: NodeId) -> Result<Revision, Failure> {
        let deadline = self.default_deadline();
        replan(deadline, || async {
            self.inner().newest_map(deadline).await?;
            let txn = atoll_cluster::plan::members::begin_join(&self.catalog(), node)?;
            let reply = self.inner().command(SYSTEM, Op::Txn(txn), deadline).await?.reply;
            Ok(committed(reply)?.map(|done| done.revision))
        })
        .await
    }

    /// Commits a catalog transaction. Returns false if the catalog changed since it was planned.
    pub(crate) async fn commit_catalog_txn(
        &self,
        txn: TxnOp,
        deadline: Instant,
    ) -> Result<bool, Failure> {
        let reply = self.inner().command(SYSTEM, Op::Txn(txn), deadline).await?.reply;
        let Some(done) = committed(reply)? else { return Ok(false) };
        self.wait_for_catalog(done.revision, deadline).await;
        Ok(true)
    }

    /// Makes a change of keyspaces, and waits until this client's map has it.
    pub(crate) async fn change_keyspaces(&self, change: Change) -> Result<(), Failure> {
        let deadline = self.default_deadline();
        let done = self.request_change(&change, deadline).await?;
        self.wait_for_catalog(done.revision, deadline).await;
        Ok(())
    }

    /// Commits the next transaction of a change, exactly once.
    pub(crate) async fn request_change(
        &self,
        change: &Change,
        deadline: Instant,
    ) -> Result<Committed, Failure> {
        replan(deadline, || async {
            loop {
                match self.attempt_change(change, deadline).await {
                    Err(failure)
                        if failure.happened == Happened::No
                            && failure.retry != Retry::Never
                            && Instant::now() + 2 * RETRY_PAUSE < deadline =>
                    {
                        tokio::time::sleep(RETRY_PAUSE).await
                    }
                    result => return result,
                }
            }
        })
        .await
    }

    /// Boxed, so that only this crate compiles it.
    fn attempt_change<'a>(
        &'a self,
        change: &'a Change,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Option<Committed>, Failure>> {
        Box::pin(async move {
            let inner = self.inner();
            if let Some(wire) = encode_change(change.clone())
                && let Some(channel) = self.planning_node(deadline).await?
            {
                let id = TxnId { client: ClientId(random()), sequence: Sequence(1) };
                return match self.send_change(&channel, id, wire, deadline).await {
                    Err(failure) if failure.happened == Happened::Maybe => {
                        self.outcome_of(change, id, deadline).await
                    }
                    result => result,
                };
            }
            if let Change::Users(_) = change {
                self.check_reads_users().await?;
            }
            let down = self.nodes_to_avoid(change).await;
            inner.newest_map(deadline).await?;
            let (txn, has_more) = change.plan_avoiding(&inner.map.load().catalog, &down)?;
            let reply = inner.command(SYSTEM, Op::Txn(txn), deadline).await?.reply;
            Ok(committed(reply)?.map(|done| Committed { has_more, ..done }))
        })
    }

    /// The nodes that the new shards of a change should avoid: they don't respond, and this
    /// client's own node, or else the catalog's leader, has no link to them. The link alone says
    /// too little about a node that has just started.
    #[doc(hidden)]
    pub async fn nodes_to_avoid(&self, change: &Change) -> Vec<NodeId> {
        let Change::Create(..) = change else { return Vec::new() };
        let route = self.inner().locate(SYSTEM, self.default_deadline()).await;
        let Ok(leader) = route.map(|it| it.node) else { return Vec::new() };
        let asked = self.inner().own_node.unwrap_or(leader);
        let ask =
            |node| self.ask_node(node, ShardId::SYSTEM, RequestBody::NodeHealth, PROBE_TIMEOUT);
        let Ok(ResponseBody::NodeHealth(health)) = ask(asked).await else { return Vec::new() };
        let mut nodes: Vec<NodeId> = self.known_nodes().iter().map(|it| it.id).collect();
        nodes.retain(|node| *node != asked && !health.reached.contains(node));
        let responses = join_all(nodes.iter().copied().map(ask)).await;
        let silent = nodes.into_iter().zip(responses).filter(|(_, response)| response.is_err());
        silent.map(|(node, _)| node).collect()
    }

    /// A channel to the leader of the catalog; `None` if this client must plan.
    pub(crate) async fn planning_node(
        &self,
        deadline: Instant,
    ) -> Result<Option<Channel>, Failure> {
        let inner = self.inner();
        inner.locate(SYSTEM, deadline).await?;
        if inner.links.credentials().is_node() {
            return Ok(None);
        }
        match self.catalog_leader(deadline).await {
            Err(failure) if failure.code == Code::Unsupported => Ok(None),
            channel => channel.map(Some),
        }
    }

    /// A channel to the leader of the catalog, or to another node if the leader is out of reach.
    pub(crate) async fn catalog_leader(&self, deadline: Instant) -> Result<Channel, Failure> {
        let inner = self.inner();
        // The read finds a leader that responds.
        let (key, consistency) = (RecordKey::Cluster.to_bytes(), Consistency::Linearizable);
        let read = inner.read(SYSTEM, RequestBody::Get { key, at: None, consistency }, deadline);
        read.await.map_err(|failure| failure.with_happened(Happened::No))?;
        let leader = inner.locate(SYSTEM, deadline).await?.node;
        let address = inner.map.load().node(leader)?.address.clone();
        let failure = match inner.links.channel(&address).await {
            Err(failure) if failure.code == Code::Unreachable => failure,
            channel => return channel,
        };
        let seeds = inner.map.load().seeds.clone();
        let others = seeds.iter().filter(|it| it.address != address && it.handshake().is_some());
        let others: Vec<_> = others.map(|seed| inner.links.channel(&seed.address)).collect();
        if others.is_empty() {
            return Err(failure);
        }
        futures_util::future::select_ok(others)
            .await
            .map(|(channel, _)| channel)
            .map_err(|_| failure)
    }

    async fn send_change(
        &self,
        channel: &Channel,
        id: TxnId,
        change: pb::catalog_change::Change,
        deadline: Instant,
    ) -> Result<Option<Committed>, Failure> {
        let id = pb::CommandId {
            client: id.client.0,
            sequence: id.sequence.0,
            first_unacknowledged: 1,
            checksum: None,
        };
        let request = pb::CatalogChange { id: Some(id), change: Some(change) };
        let credentials = self.inner().links.credentials();
        let call = credentials.call(channel, |token| async {
            AdminClient::new(channel.clone()).change_catalog(token.request(request.clone())).await
        });
        // The rest of the time is for finding the outcome.
        let until = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        let late = |_| Failure::new(Code::DeadlineExceeded, "the node did not respond in time");
        let pb::CatalogChangeResponse { revision, records, more } =
            timeout_at(until, call).await.map_err(late)??.into_inner();
        Ok((revision != 0).then_some(Committed {
            revision: Revision(revision),
            records: records as usize,
            has_more: more,
        }))
    }

    /// The outcome of an attempt whose response was lost. If it was not applied, it never will be.
    async fn outcome_of(
        &self,
        change: &Change,
        id: TxnId,
        deadline: Instant,
    ) -> Result<Option<Committed>, Failure> {
        let anchor = PartKey { keyspace: KeyspaceId::SYSTEM, key: RecordKey::Cluster.to_bytes() };
        let reply = self.inner().recorded_reply(id, &anchor, deadline).await?;
        let Some(mut done) = reply.map_or(Ok(None), committed)? else { return Ok(None) };
        if let Change::Users(AuthChange::DeleteRole { role }) = change {
            let auth = self.auth().await.map_err(|it| it.with_happened(Happened::Maybe))?;
            done.has_more = auth.roles.contains_key(role);
        }
        Ok(Some(done))
    }

    async fn wait_for_catalog(&self, revision: Revision, deadline: Instant) {
        // A timeout is harmless: a later request refreshes the map if needed.
        let _ = timeout_at(deadline, wait_for_revision(self.inner(), revision)).await;
    }
}

fn committed(reply: Reply) -> Result<Option<Committed>, Failure> {
    match reply {
        Reply::Txn { succeeded, revision, results } => {
            Ok(succeeded.then_some(Committed { revision, records: results.len(), has_more: false }))
        }
        other => Err(unexpected("a transaction", &other)),
    }
}
