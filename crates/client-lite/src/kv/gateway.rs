//! Raw requests to single-shard keyspaces, for gateways that translate other protocols.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::{CommandId, Op, Reply};
use atoll_base::{Failure, NodeId, ShardId};
use atoll_cluster::{RequestBody, ResponseBody};
use bytes::Bytes;
use tokio::time::Instant;

use super::keyspace::Keyspace;
use crate::client::Client;
use crate::rpc::call::{Applied, Where};

/// The empty key, which routes to a keyspace's first shard.
const FIRST: Bytes = Bytes::new();

impl Keyspace {
    /// Returns a handle for a single command on a stream, which is sent under this id.
    #[doc(hidden)]
    #[must_use]
    pub fn with_stream_command_id(mut self, id: Option<CommandId>) -> Self {
        self.stream_command_id = id.map(Arc::new);
        self
    }

    /// Sends a read request to the keyspace's first shard, with retries until the timeout.
    ///
    /// Not part of the stable API: its argument and result are internal types that may change.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    pub async fn ask(&self, body: RequestBody) -> Result<ResponseBody, Failure> {
        let dest = Where::Key { keyspace: self.target(), key: &FIRST };
        Ok(self.inner().read(dest, body, self.deadline()).await?.1)
    }

    /// Applies a write to the keyspace's first shard, exactly once.
    ///
    /// Not part of the stable API: its argument and result are internal types that may change.
    ///
    /// # Errors
    /// As [`Keyspace::put`].
    pub async fn apply(&self, op: Op) -> Result<Reply, Failure> {
        let dest = Where::Key { keyspace: self.target(), key: &FIRST };
        let op = self.guard_any(op).await?;
        let Applied { reply, .. } = self.write(dest, self.with_owner(op), self.deadline()).await?;
        Ok(reply)
    }
}

impl Client {
    /// Returns the endpoints. Those that have responded come first.
    #[doc(hidden)]
    #[must_use]
    pub fn responsive_endpoints_first(&self) -> Vec<String> {
        let mut seeds = self.inner().map.load().seeds.to_vec();
        seeds.sort_by_key(|seed| seed.handshake().is_none());
        seeds.iter().map(|seed| seed.address.clone()).collect()
    }

    /// Sends a request to one node's replica of a shard, without retries.
    ///
    /// # Errors
    /// The node's error, or a connection error or timeout.
    pub async fn ask_node(
        &self,
        node: NodeId,
        shard: ShardId,
        body: RequestBody,
        timeout: Duration,
    ) -> Result<ResponseBody, Failure> {
        self.inner().call_node(shard, node, body, Instant::now() + timeout).await
    }
}
