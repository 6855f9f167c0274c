//! How a node without TLS identifies itself on the client port of another node.
//!
//! The node sends [`NODE_CLAIM`] as its token, which is enough while authentication is off.
//! Otherwise the refusal names the peer port, which issues a random token that is valid until its
//! node stops. So a node authenticates without the catalog, and only the peer port needs
//! protection.

use atoll_base::{Code, Failure};
use atoll_wire::peer_v1::NodeTokenRequest;

use crate::connect::{connect, root_cause};
use crate::limits::WireLimits;
use crate::stub::peer_v1::peer_client::PeerClient;
use crate::tls::Tls;

/// The token that a node sends until it has been issued one.
pub const NODE_CLAIM: &str = "node";
/// The metadata in which a node names its cluster id, founding id and node id: hexadecimal numbers,
/// separated by spaces.
pub const MEMBER_METADATA: &str = "atoll-member";
/// The metadata in which a refusal of [`NODE_CLAIM`] names the peer port.
pub const PEER_ADDRESS_METADATA: &str = "atoll-peer-address";

/// Requests the token for the client port of the node with this peer address. Cancel safe: yes.
///
/// # Errors
/// `Unreachable`, or `PermissionDenied` at a closed port.
pub async fn request_node_token(address: &str, tls: Option<&Tls>) -> Result<String, Failure> {
    let unreachable = |error: &dyn std::error::Error| {
        let cause = root_cause(error);
        let text = format!("request for a node token at peer port {address} failed: {cause}");
        Failure::new(Code::Unreachable, text)
    };
    let limits = WireLimits::default();
    let endpoint = limits.endpoint(address).map_err(|error| unreachable(&error))?;
    let endpoint = endpoint.timeout(limits.connect_timeout);
    let channel = connect(&endpoint, tls).await.map_err(|error| unreachable(&error))?;
    let reply = PeerClient::new(channel).node_token(NodeTokenRequest {}).await;
    match reply {
        Ok(reply) => Ok(reply.into_inner().token),
        Err(status) if status.code() == tonic::Code::PermissionDenied => {
            Err(Failure::new(Code::PermissionDenied, status.message()))
        }
        Err(status) => Err(unreachable(&status)),
    }
}
