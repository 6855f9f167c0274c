//! The check that a node with a new data folder makes before it bootstraps a cluster.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use atoll_wire::peer_v1::FoundingRequest;
use tonic::Status;

use super::Identity;
use crate::connect::{connect, root_cause};
use crate::limits::WireLimits;
use crate::stub::peer_v1::peer_client::PeerClient;
use crate::tls::Tls;

/// Returns whether this node has never stored data of the cluster.
pub type IsNew = Arc<dyn Fn() -> Pin<Box<dyn Future<Output = bool> + Send>> + Send + Sync>;

/// Asks the peer at `address` (`host:port`) whether it has never stored data of the cluster. Cancel
/// safe: yes.
///
/// # Errors
/// When it can't be reached within `timeout`, or belongs to another cluster.
pub async fn ask_founding(
    address: &str,
    identity: Identity,
    tls: Option<&Tls>,
    timeout: Duration,
) -> Result<bool, Status> {
    let unreachable = |e: tonic::transport::Error| Status::unavailable(root_cause(&e));
    let endpoint = WireLimits::default().endpoint(address).map_err(unreachable)?.timeout(timeout);
    let channel = connect(&endpoint, tls).await.map_err(unreachable)?;
    let request = FoundingRequest { cluster: identity.cluster, from: identity.node.0 };
    Ok(PeerClient::new(channel).founding(request).await?.into_inner().is_new)
}
