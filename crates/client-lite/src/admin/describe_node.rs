//! The settings and the metrics of one node.

use atoll_base::Failure;
use atoll_client_connection::link::Connector as _;
use atoll_transport::stub::v1::admin_client::AdminClient;
use atoll_wire::v1::{DescribeNodeRequest, DescribeNodeResponse};

use crate::client::Client;

/// A node with many streams has more metrics than gRPC takes by default.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

impl Client {
    /// Asks the node at a client address. It needs no leader, and the caller limits the time.
    ///
    /// # Errors
    /// `PermissionDenied` without the role `root`.
    #[doc(hidden)]
    pub async fn describe_node(&self, address: &str) -> Result<DescribeNodeResponse, Failure> {
        let links = &self.inner().links;
        let (channel, credentials) = (links.channel(address).await?, self.credentials_at(address));
        let call = credentials.call(&channel, |token| async {
            let mut node =
                AdminClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
            node.describe_node(token.request(DescribeNodeRequest {})).await
        });
        Ok(call.await?.into_inner())
    }
}
