//! The transport to one node: the network ([`RemoteLink`]) or a node in this process
//! ([`LocalLink`]). Tests put a fake shard behind the latter.

mod credentials;
mod directory;
mod local;
mod remote;

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::UserHash;
use atoll_base::{ClusterFormat, Code, Epoch, Failure, ShardId};
use atoll_cluster::{RequestBody, ResponseBody};
use tokio::time::Instant;
use tonic::transport::Channel;

#[doc(hidden)]
pub use crate::address::is_unspecified;
pub use credentials::{CallToken, Credentials};
pub use local::{Answers, InProcessNode, LocalLink};
pub use remote::{RemoteLink, RemoteLinks};

/// A boxed future. Links are called once per batch, which amortizes the allocation.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// One request to a node.
#[derive(Debug)]
pub struct Call {
    /// Correlation id, unique among the calls in flight on one connection.
    pub id: u64,
    /// The target shard.
    pub shard: ShardId,
    /// The shard epoch known to the caller; zero matches any.
    pub epoch: Epoch,
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// The request.
    pub body: RequestBody,
}

/// The id of a call and its result. A node may add [`ResponseBody::Stages`] under the same id.
pub type Reply = (u64, Result<ResponseBody, Failure>);

/// Version and resource usage reported by a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeInfo {
    /// The version of its binary.
    pub version: String,
    /// The newest cluster format that its build supports.
    pub format_max: ClusterFormat,
    /// The cluster format that the node currently writes.
    pub format: ClusterFormat,
    /// Time since the process started.
    pub uptime: Duration,
    /// How far its wall clock is at least ahead of the caller's (negative: behind), in
    /// milliseconds. `None` if its build does not report the clock.
    pub clock_offset_ms: Option<i64>,
    /// Bytes of its engine and log on disk.
    pub disk_used_bytes: u64,
    /// Free bytes on its disk.
    pub disk_free_bytes: u64,
    /// Its resident memory.
    pub memory_bytes: u64,
}

/// Connects to one node.
pub trait Link: Send + Sync + 'static {
    /// Opens a connection.
    ///
    /// On failure, no call has been sent.
    fn connect(&self) -> BoxFuture<'_, Result<Connection, Failure>>;
}

/// The two halves of a connection. Dropping them ends it.
pub struct Connection {
    /// The sending half.
    pub calls: Box<dyn CallSink>,
    /// The receiving half.
    pub answers: Box<dyn AnswerSource>,
}

/// Sends calls to a node.
pub trait CallSink: Send {
    /// Sends and drains `calls`, and adds an error to `refused` for each that cannot be sent. Waits
    /// while the connection applies backpressure.
    ///
    /// A failure closes the connection; earlier calls may have arrived.
    fn send<'a>(
        &'a mut self,
        calls: &'a mut Vec<Call>,
        refused: &'a mut Vec<Reply>,
    ) -> BoxFuture<'a, Result<(), Failure>>;
}

tokio::task_local! {
    /// The users for whom a gateway makes calls of the current [`CallSink::send`], by the ids of
    /// those calls. The released [`Call`] can't get a field for its user.
    pub(crate) static USERS_OF_CALLS: BTreeMap<u64, UserHash>;
}

/// Receives responses from a node.
pub trait AnswerSource: Send {
    /// Waits for responses and adds at least one to `out`. Cancel safe: yes.
    ///
    /// A failure ends the connection.
    fn receive<'a>(&'a mut self, out: &'a mut Vec<Reply>) -> BoxFuture<'a, Result<(), Failure>>;
}

/// Creates links to nodes by client address.
pub trait Connector: Send + Sync + 'static {
    /// The link to the node at `address`.
    ///
    /// # Errors
    /// `InvalidArgument` for a malformed address.
    fn link(&self, address: &str) -> Result<Arc<dyn Link>, Failure>;

    /// Requests the [`NodeInfo`] of the node at `address`. `Unsupported` by default.
    fn facts<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<NodeInfo, Failure>> {
        let text = format!("the link to {address} supports only shard requests");
        Box::pin(async { Err(Failure::new(Code::Unsupported, text)) })
    }

    /// Returns the credentials for calls on a [`Connector::channel`].
    fn credentials(&self) -> Credentials {
        Credentials::default()
    }

    /// Opens a gRPC channel to the other services of the node at `address`. `Unsupported` by
    /// default.
    fn channel<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<Channel, Failure>> {
        let text = format!("the link to {address} supports only shard requests");
        Box::pin(async { Err(Failure::new(Code::Unsupported, text)) })
    }
}
