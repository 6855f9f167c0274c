//! A joining node requests the cluster's id before it writes its data folder.

use atoll_base::{ClusterFormat, Failure, NodeId};
use atoll_client::Client;

use crate::config::NodeConfig;

/// Why a node can't join.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinError {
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
}

/// Fetches the id of the cluster at the `join` addresses.
pub(super) async fn cluster_to_join(config: &NodeConfig) -> Result<u64, JoinError> {
    let unreachable = |source| JoinError::Unreachable { join: config.join.join(","), source };
    let client = Client::builder().addresses(&config.join).tls(config.tls.clone()).as_node();
    let client = client.connect().await.map_err(unreachable)?;
    let catalog = client.newest_catalog().await.map_err(unreachable)?;
    let format = catalog.format();
    if format > ClusterFormat::NEWEST {
        return Err(JoinError::TooNew { format });
    }
    if let Some(known) = catalog.node(config.node_id) {
        let (node, address) = (config.node_id, known.client_address.clone());
        return Err(JoinError::Taken { node, address });
    }
    let cluster = catalog.cluster().map(|c| c.cluster_id);
    Ok(cluster.expect("a client that is connected knows the cluster"))
}
