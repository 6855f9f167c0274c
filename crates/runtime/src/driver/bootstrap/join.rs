//! A joining node requests the cluster's id before it writes its data folder.

use std::time::{Duration, Instant};

use atoll_base::{ClusterFormat, Code, Failure, Feature, NodeId, Retry, Revision};
use atoll_client::Client;
use atoll_cluster::Catalog;
use atoll_cluster::catalog::Founding;
use atoll_cluster::plan::members::needs_admission;

use crate::config::NodeConfig;

/// How long a node waits for a cluster that responds but has no leader or no catalog yet.
const WAIT_MAX: Duration = Duration::from_secs(300);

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
    let catalog = await_catalog(&client).await.map_err(unreachable)?;
    let format = catalog.format();
    if format > ClusterFormat::NEWEST {
        return Err(JoinError::TooNew { format });
    }
    if let Some(known) = catalog.node(config.node_id) {
        let (node, address) = (config.node_id, known.client_address.clone());
        return Err(JoinError::Taken { node, address });
    }
    let is_admitted = catalog.balance().admitted().any(|it| it == config.node_id);
    if config.tls.is_none() && needs_admission(&catalog) && !is_admitted {
        return Err(JoinError::NotAdmitted { node: config.node_id });
    }
    let cluster = catalog.cluster().map(|c| c.cluster_id).zip(catalog.founding());
    let (cluster, founding) = cluster.expect("a client that is connected knows the cluster");
    // In the node's record, the revision follows the founding id.
    let can_record = format.has(Feature::JoinRevisions) && founding.is_id();
    let join_revision = if can_record { catalog.revision() } else { Revision::ZERO };
    Ok((cluster, founding, join_revision))
}

/// Each attempt lasts for the client's timeout.
async fn await_catalog(client: &Client) -> Result<Catalog, Failure> {
    let end = Instant::now() + WAIT_MAX;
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
