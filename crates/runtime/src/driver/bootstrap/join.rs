//! A joining node requests the cluster's id before it writes its data folder.

use std::time::{Duration, Instant};

use atoll_base::{ClusterFormat, Code, Failure, NodeId, Retry, Revision};
use atoll_client::Client;
use atoll_cluster::Catalog;
use atoll_cluster::catalog::Founding;
use atoll_cluster::plan::members::needs_admission;

use crate::config::NodeConfig;

/// How long a node waits for a cluster that responds but has no leader or no catalog yet.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// The pause after a write that the cluster could not take.
const PAUSE: Duration = Duration::from_secs(1);

/// Why a node can't join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("the cluster to join is unreachable at {join}: {source}")]
    Unreachable { join: String, source: Failure },
    #[error(
        "node {node} is in the cluster already, at {address}, and this data folder is new: give \
         this node an id that was never used, or remove node {node} first (atoll \
         cluster remove {node})"
    )]
    Taken { node: NodeId, address: String },
    #[error(
        "the cluster to join has format {format}, this build supports up to {newest}: use a newer \
         one",
        newest = ClusterFormat::NEWEST
    )]
    TooNew { format: ClusterFormat },
    #[error(
        "the cluster to join enforces users, and this node has no certificate: as root, run atoll \
         cluster admit {node} first"
    )]
    NotAdmitted { node: NodeId },
}

/// Fetches the ids of the cluster at the `join` addresses, and the new folder's join revision.
pub(crate) async fn cluster_to_join(
    config: &NodeConfig,
) -> Result<(u64, Founding, Revision), JoinError> {
    let unreachable = |source| JoinError::Unreachable { join: config.join.join(","), source };
    let client = Client::builder().addresses(&config.join).tls(config.tls.clone()).as_node();
    let client = client.start().map_err(unreachable)?;
    let end = Instant::now() + WAIT_MAX;
    loop {
        let catalog = await_catalog(&client, end).await.map_err(unreachable)?;
        let (cluster, founding) = check_catalog(config, &catalog)?;
        match client.begin_join(config.node_id).await {
            Ok(join_revision) => return Ok((cluster, founding, join_revision)),
            // The next catalog names the node that has taken the id.
            Err(failure) if failure.code == Code::AlreadyExists => {}
            Err(failure) if failure.code == Code::PermissionDenied || Instant::now() >= end => {
                return Err(unreachable(failure));
            }
            Err(failure) => {
                tracing::warn!(%failure, "waiting for the cluster to join");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

/// Checks that this node may join. Returns the ids of the cluster.
fn check_catalog(config: &NodeConfig, catalog: &Catalog) -> Result<(u64, Founding), JoinError> {
    let format = catalog.format();
    if format > ClusterFormat::NEWEST {
        return Err(JoinError::TooNew { format });
    }
    if let Some(known) = catalog.node(config.node_id) {
        let (node, address) = (config.node_id, known.client_address.clone());
        return Err(JoinError::Taken { node, address });
    }
    let is_admitted = catalog.balance().admitted().any(|it| it == config.node_id);
    if config.tls.is_none() && needs_admission(catalog) && !is_admitted {
        return Err(JoinError::NotAdmitted { node: config.node_id });
    }
    let cluster = catalog.cluster().map(|c| c.cluster_id).zip(catalog.founding());
    Ok(cluster.expect("a client that is connected knows the cluster"))
}

/// Each attempt lasts for the client's timeout.
async fn await_catalog(client: &Client, end: Instant) -> Result<Catalog, Failure> {
    loop {
        let read = match client.ready().await {
            Ok(()) => client.newest_catalog().await,
            // No node has responded, so the address may be wrong.
            Err(failure) if failure.code != Code::NoLeader => return Err(failure),
            Err(failure) => Err(failure),
        };
        match read {
            Err(failure) if failure.retry != Retry::Never && Instant::now() < end => {
                tracing::warn!(%failure, "waiting for the cluster to join")
            }
            read => return read,
        }
    }
}
