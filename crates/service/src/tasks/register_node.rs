//! Registers this node's addresses, supported formats and founding id in the catalog.
//!
//! The bootstrap list supplies the initial addresses. A node that joins, or restarts with other
//! addresses, writes its own record. Its peers learn them from the catalog.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::{Command, Op, PutOp, Reply, TxnOp, TxnStep};
use atoll_base::{ClusterFormat, Failure, Incarnation, ShardId};
use atoll_client::{Client, NodeRecord, when};
use atoll_cluster::catalog::{Founding, Record, RecordKey};
use atoll_cluster::{RequestBody, ResponseBody};
use atoll_runtime::backoff;
use atoll_runtime::config::{Member, NodeConfig};
use atoll_runtime::driver::{LocalCaller, NodeContext};

/// The pause before another attempt.
const PAUSE: Duration = Duration::from_secs(1);

/// The timeout of a correction doubles up to this, since the leader may be far away and busy.
const TIMEOUT_MAX: Duration = Duration::from_secs(8);

/// The longest pause before the record is compared again.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Registers this node once its folder names a cluster (FOUND-2), and again when an upgrade adds
/// the founding id. `nats` is its address for NATS clients, or empty.
pub(crate) async fn announce(
    config: NodeConfig,
    nats: String,
    ctx: Arc<NodeContext>,
    client: Client,
) {
    let mut founding = Founding::PENDING;
    while !founding.is_id() {
        founding = ctx.founding_after(founding).await;
        register(&config, &nats, &ctx, &client).await;
    }
}

/// Waits for the catalog and corrects this node's record, if that is needed.
async fn register(config: &NodeConfig, nats: &str, ctx: &Arc<NodeContext>, client: &Client) {
    let Some(member) = config.bootstrap.member(config.node_id) else { return };
    if config.is_joining() {
        return join(member, nats, ctx, client).await;
    }
    let mut readiness = ctx.catalog.readiness();
    if readiness.wait_for(|r| r.is_bootstrapped).await.is_err() {
        return;
    }
    let mut backoff = backoff::up_to(RETRY_AFTER);
    let mut timeout = PAUSE;
    while !ctx.is_stopping() {
        // The local view may be stale; the transaction's comparison guards against that.
        let Some(known) = ctx.catalog.with(|c| c.node(config.node_id).cloned()) else { return };
        if known.join_revision() != ctx.join_revision() {
            // The record is another folder's: the view is stale, or this node stops (FOUND-4).
            tokio::time::sleep(backoff.pause()).await;
            continue;
        }
        if is_current(&known, member, nats) && known.founding() == ctx.founding() {
            if ctx.format() == ClusterFormat::NEWEST {
                return;
            }
            // The view may be from before a rollback, in which an older build changed the record.
            tokio::time::sleep(PAUSE).await;
            continue;
        }
        match correct(ctx, client, known, (member, nats), timeout).await {
            Ok(false) => tokio::time::sleep(backoff.pause()).await,
            Ok(true) => {
                let at = &member.client;
                tracing::info!(client = %at, peer = %member.peer, "registered in the catalog");
                return;
            }
            Err(failure) => {
                tracing::info!(%failure, "this node's address is not in the catalog yet");
                timeout = TIMEOUT_MAX.min(timeout * 2);
                tokio::time::sleep(backoff.pause()).await;
            }
        }
    }
}

/// Writes a joining node's record, or updates it after a restart with other addresses.
async fn join(member: &Member, nats: &str, ctx: &NodeContext, client: &Client) {
    let record = member.record(ctx.founding()).with_nats_address(nats);
    let record = record.with_join_revision(ctx.join_revision());
    let mut backoff = backoff::up_to(PAUSE);
    while !ctx.is_stopping() {
        match client.put_node(&record).await {
            Ok(()) => {
                tracing::info!("joined the cluster; the balancer will assign replicas");
                return;
            }
            Err(failure) => {
                tracing::warn!(%failure, "the cluster can't be joined yet");
                tokio::time::sleep(backoff.pause()).await;
            }
        }
    }
}

fn is_current(known: &NodeRecord, member: &Member, nats: &str) -> bool {
    known.incarnation > Incarnation::ZERO
        && known.client_address == member.client
        && known.peer_address == member.peer
        && known.http_address == member.http
        && (known.nats_address() == nats || !known.founding().is_id())
        && known.format() == ClusterFormat::NEWEST
}

/// Replaces the record; false if it is no longer `known`.
async fn correct(
    ctx: &Arc<NodeContext>,
    client: &Client,
    known: NodeRecord,
    (member, nats): (&Member, &str),
    timeout: Duration,
) -> Result<bool, Failure> {
    let key = RecordKey::Node(known.id).to_bytes();
    let before = Record::Node(known.clone()).encode();
    let after = NodeRecord {
        incarnation: known.incarnation.max(Incarnation(1)),
        client_address: member.client.clone(),
        peer_address: member.peer.clone(),
        http_address: member.http.clone(),
        ..known
    };
    let after = after.with_format(ClusterFormat::NEWEST).with_founding(ctx.founding());
    let after = Record::Node(after.with_nats_address(nats));
    let unchanged = when::value_is(key.clone(), before);
    if !ctx.catalog.readiness().borrow().leads_system {
        let system = client.keyspace("system").with_timeout(timeout);
        return Ok(system.txn().when(unchanged).put(key, after.encode()).commit().await?.succeeded);
    }
    // The client would look for this node at the address that is being corrected. When all nodes
    // have moved, the others find the leader once it has written its own record.
    let put = TxnStep::Put(PutOp { key, value: after.encode(), ..PutOp::default() });
    let txn = TxnOp { compares: vec![unchanged], then: vec![put], otherwise: Vec::new() };
    let request = RequestBody::Command(Command::anonymous(Op::Txn(txn)));
    let response =
        LocalCaller::new(ctx.clone()).call(ShardId::SYSTEM, request, timeout).await.body?;
    Ok(matches!(response, ResponseBody::Command(Reply::Txn { succeeded: true, .. })))
}
