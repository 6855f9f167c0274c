//! Checks that an initial member with a new data folder has not lost its data.
//!
//! Every node on the bootstrap list is a voter of shard 1 before any log entry exists. A node that
//! lost its folder looks like one that never started, but must not vote: it lost entries that it
//! acknowledged (known failure T3). So a node with a new folder first probes the other initial
//! members. Until the check passes it has no replicas, does not vote and follows no catalog.
//!
//! - **BOOT-1** If every node of the list is empty, the cluster is bootstrapped. A majority is not
//!   enough: a node that is down may have the data of this cluster, or be a cluster of its own.
//! - **BOOT-2** If a peer has data, the leader's catalog decides. Every node marks its own record
//!   once it has been a member ([`Incarnation`] 1). If marked, this node lost its folder and stops
//!   with instructions. Otherwise it marks its record, and only then votes.
//! - **BOOT-3** If a peer does not respond, the node waits and logs the reason. If one has another
//!   cluster, the node stops: the clients of these addresses would be divided between the two.
//!
//! A node that bootstraps the cluster votes in shard 1 before it can mark its record, but in no
//! other shard (FOUND-2).

use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Code, Failure, Incarnation, NodeId, ShardId};
use atoll_client::{Client, NodeRecord};
use atoll_cluster::catalog::Founding;
use atoll_cluster::{Catalog, RequestBody, ResponseBody};
use atoll_transport::Tls;
use atoll_transport::link::{self, IsNew, ask_founding};
use atoll_transport::status::from_status;
use tokio::task::JoinSet;

use crate::backoff;
use crate::config::{Member, NodeConfig};
use crate::driver::node_context::{LocalCaller, NodeContext};
use crate::spawn::{Scope, spawn_in};

/// Timeout for probing one peer or fetching the catalog.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest pause between rounds of probes.
const PAUSE: Duration = Duration::from_millis(200);
/// Inconclusive rounds between two log lines.
const LOG_EVERY: u32 = 25;

/// Why this node must not vote.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LostData {
    #[error(
        "node {node} was part of cluster {cluster:016x} and its data folder is new: it would vote \
         without knowing what it acknowledged. Put the original folder back (never an older \
         copy), or join with an id that was never used (atoll serve --node-id NEW --join {join}), \
         then run atoll cluster drain {node} and atoll cluster remove {node}"
    )]
    Lost { node: NodeId, cluster: u64, join: String },
    #[error(
        "node {node} is on the bootstrap list of cluster {cluster:016x} but is no longer a \
         member: join with an id that was never used (atoll serve --node-id NEW --join {join})"
    )]
    Removed { node: NodeId, cluster: u64, join: String },
    #[error(
        "node {node} on the bootstrap list has another cluster or other settings ({why}), so this \
         node founds none. To enter its cluster, use a new data folder and --join {join}. To \
         found one together, give all nodes the same bootstrap and cluster_name, and new folders"
    )]
    OtherCluster { node: NodeId, why: String, join: String },
}

/// The result of probing the other initial members.
enum Probe {
    /// BOOT-1
    AllEmpty,
    /// A peer has data (BOOT-2).
    HasData,
    /// A peer did not respond (BOOT-3).
    Unknown(String),
    /// This peer has another cluster, and said this (BOOT-3).
    OtherCluster(NodeId, String),
}

/// Waits until this node may vote (BOOT-1, BOOT-2), and returns its founding id. Cancel safe: yes.
///
/// # Errors
/// [`LostData`]: the node must never vote under this id.
pub(crate) async fn check_bootstrap(
    config: &NodeConfig,
    ctx: &NodeContext,
) -> Result<Founding, LostData> {
    let me = config.node_id;
    let others: Vec<&Member> = config.bootstrap.members.iter().filter(|m| m.node != me).collect();
    let mut client: Option<Client> = None;
    let mut backoff = backoff::up_to(PAUSE);
    let mut rounds = 0_u32;
    loop {
        let waits_for = match probe_peers(ctx, config.tls.as_ref(), &others).await {
            Probe::AllEmpty => return Ok(Founding::PENDING),
            Probe::Unknown(why) => why,
            Probe::OtherCluster(node, why) => {
                let join = config.bootstrap.member(node).map(|it| it.client.clone());
                return Err(LostData::OtherCluster { node, why, join: join.unwrap_or_default() });
            }
            Probe::HasData => match catalog(&mut client, config, &others).await {
                Ok((client, catalog)) => match check_record(config, ctx.cluster, &catalog)? {
                    None => return Ok(Founding::PENDING),
                    Some(record) => match client.put_node(&record).await {
                        Ok(()) => return Ok(record.founding()),
                        Err(failure) => format!("its mark in the catalog: {failure}"),
                    },
                },
                Err(failure) => format!("the cluster's catalog: {failure}"),
            },
        };
        if rounds.is_multiple_of(LOG_EVERY) {
            tracing::info!(
                "this data folder is new; before node {me} votes it waits for {waits_for}"
            );
        }
        rounds = rounds.wrapping_add(1);
        tokio::time::sleep(backoff.pause()).await;
    }
}

/// Probes all other initial members concurrently.
async fn probe_peers(ctx: &NodeContext, tls: Option<&Tls>, others: &[&Member]) -> Probe {
    let identity = link::Identity { cluster: ctx.cluster, node: ctx.node };
    let mut probes = JoinSet::new();
    for member in others {
        let (node, address, tls) = (member.node, member.peer.clone(), tls.cloned());
        spawn_in(&mut probes, Scope::Isolated, async move {
            (node, ask_founding(&address, identity, tls.as_ref(), PROBE_TIMEOUT).await)
        });
    }
    let (mut new, mut silent, mut foreign) = (0, Vec::new(), None);
    while let Some(answer) = probes.join_next().await {
        match answer {
            Ok((_, Ok(true))) => new += 1,
            Ok((_, Ok(false))) => return Probe::HasData,
            Ok((node, Err(status))) if from_status(&status).code == Code::PreconditionFailed => {
                foreign = Some(Probe::OtherCluster(node, status.message().to_owned()));
            }
            Ok((node, Err(status))) => silent.push(format!("node {node} ({})", status.message())),
            Err(_) => {}
        }
    }
    if let Some(foreign) = foreign {
        return foreign;
    }
    if new == others.len() {
        return Probe::AllEmpty;
    }
    silent.sort();
    let silent = silent.join(", ");
    Probe::Unknown(format!("a response from {silent}; a new cluster needs all nodes of bootstrap"))
}

/// Fetches the latest catalog from the leader of shard 1.
async fn catalog(
    client: &mut Option<Client>,
    config: &NodeConfig,
    others: &[&Member],
) -> Result<(Client, Catalog), Failure> {
    let asking = match client {
        Some(client) => client.clone(),
        None => {
            let addresses: Vec<&String> = others.iter().map(|m| &m.client).collect();
            let builder = Client::builder().addresses(addresses).tls(config.tls.clone()).as_node();
            client.insert(builder.start()?).clone()
        }
    };
    let newest = tokio::time::timeout(PROBE_TIMEOUT, asking.newest_catalog());
    match newest.await {
        Ok(catalog) => Ok((asking, catalog?)),
        Err(_) => {
            let text = format!("no response from a leader within {PROBE_TIMEOUT:?}");
            Err(Failure::new(Code::NoLeader, text))
        }
    }
}

/// Checks this node's catalog record (BOOT-2). Returns the marked record, or `None` if the cluster
/// is not bootstrapped yet.
fn check_record(
    config: &NodeConfig,
    cluster: u64,
    catalog: &Catalog,
) -> Result<Option<NodeRecord>, LostData> {
    let node = config.node_id;
    let join = || {
        let others = config.bootstrap.members.iter().filter(|m| m.node != node);
        others.map(|m| m.client.clone()).collect::<Vec<_>>().join(",")
    };
    let Some(known) = catalog.node(node) else {
        return Err(LostData::Removed { node, cluster, join: join() });
    };
    if known.incarnation > Incarnation::ZERO {
        return Err(LostData::Lost { node, cluster, join: join() });
    }
    let founding = catalog.founding().unwrap_or_default();
    Ok(config.bootstrap.member(node).map(|own| own.record(founding)))
}

/// The handler for probes: this node is empty during its own check, or while its log of shard 1 has
/// no entry. It holds a weak reference, because peer connections briefly outlive the node and must
/// not keep its engine open.
pub(crate) fn is_new(ctx: &Arc<NodeContext>) -> IsNew {
    let ctx = Arc::downgrade(ctx);
    Arc::new(move || {
        let ctx = ctx.upgrade();
        Box::pin(async move {
            let Some(ctx) = ctx.filter(|ctx| !ctx.founding().is_id()) else { return false };
            if ctx.is_bootstrap_check_pending() {
                return true;
            }
            let answer = LocalCaller::new(ctx)
                .call(ShardId::SYSTEM, RequestBody::Status, PROBE_TIMEOUT)
                .await;
            matches!(&answer.body, Ok(ResponseBody::Status(s)) if s.last_index.0 == 0)
        })
    })
}
