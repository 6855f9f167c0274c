//! Size limits and timeouts for both ends of a connection.

use std::time::Duration;

use tonic::transport::Endpoint;

/// The header in which a node reports its maximum message size to a client. A larger message would
/// end the session stream and fail every other call on it.
pub const MESSAGE_BYTES_MAX: &str = "atoll-message-bytes-max";
/// The header with which a client declares that it follows its keys through splits and merges. Only
/// nodes of 0.5.0 read it.
pub const FOLLOWS_SPLITS: &str = "atoll-follows-splits";
/// The header with which a client of `atoll.v1.Subjects` declares that it reads `denied` frames.
pub const READS_DENIED: &str = "atoll-reads-denied";
/// The header with which a client asks a node to relay its session to the node with this id. The
/// response repeats it, which tells the client that the session was relayed.
pub const RELAY_TO: &str = "atoll-relay-to";
/// The header in which a relaying node names the session's user, or nobody. The response repeats
/// it, which tells the relaying node that the session has only that user's rights.
pub const RELAYED_USER: &str = "atoll-relayed-user-bin";
/// The header in which a client names the founding id of its cluster, so that another cluster refuses
/// the call. If it is [`ANY_CLUSTER`], the response has the id. In a refusal it is `other`.
pub const CLUSTER: &str = "atoll-cluster";
/// The value of [`CLUSTER`] from a client that has not met a cluster yet.
pub const ANY_CLUSTER: &str = "any";
/// The header in which a node that opens a session names its id. In a request it names the node that
/// is meant, and any other refuses the call.
pub const NODE: &str = "atoll-node";
/// The header in which a client names itself. Without it, the header `user-agent` counts.
pub const CLIENT_NAME: &str = "atoll-client-name";
/// The header in which a client names its region.
pub const REGION: &str = "atoll-region";
/// The header in which a caller of `Admin.ListKeyspaces` names the revision of its catalog. A node
/// whose catalog is no older responds without asking the leader.
pub const CATALOG_REVISION: &str = "atoll-catalog-revision";

/// Bytes in flight on one stream before the sender must wait. A connection may have twice as many.
pub const WINDOW_BYTES: u32 = 8 << 20;

/// Size limits and timeouts of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WireLimits {
    /// The largest message accepted and sent, bytes.
    pub message_bytes_max: usize,
    /// Idle time after which a keepalive ping is sent.
    pub keepalive_interval: Duration,
    /// Time without a response to a ping after which the connection is closed.
    pub keepalive_timeout: Duration,
    /// How long opening a connection may take.
    pub connect_timeout: Duration,
    /// Calls in flight on one connection.
    pub streams_max: u32,
}

impl Default for WireLimits {
    fn default() -> Self {
        Self {
            message_bytes_max: 16 << 20,
            keepalive_interval: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(4),
            connect_timeout: Duration::from_secs(2),
            streams_max: 16 << 10,
        }
    }
}

impl WireLimits {
    /// Returns a server builder with these limits.
    #[cfg(feature = "links")]
    #[must_use]
    pub fn server(&self) -> tonic::transport::Server {
        tonic::transport::Server::builder()
            .tcp_nodelay(true)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(2 * WINDOW_BYTES)
            .max_concurrent_streams(self.streams_max)
            .http2_keepalive_interval(Some(self.keepalive_interval))
            .http2_keepalive_timeout(Some(self.keepalive_timeout))
            .http2_max_header_list_size(16 << 10)
    }

    /// Returns an endpoint for `address` (`host:port`, no TLS) with these limits.
    ///
    /// # Errors
    /// If the address is invalid.
    pub fn endpoint(&self, address: &str) -> Result<Endpoint, tonic::transport::Error> {
        Ok(Endpoint::from_shared(format!("http://{address}"))?
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(2 * WINDOW_BYTES)
            .connect_timeout(self.connect_timeout)
            .http2_keep_alive_interval(self.keepalive_interval)
            .keep_alive_timeout(self.keepalive_timeout)
            .keep_alive_while_idle(true))
    }
}
