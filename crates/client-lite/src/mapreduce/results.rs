//! Reads the results of tasks from the nodes that ran them.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{Code, Failure, NodeId, Retry};
use atoll_client_connection::link::Connector as _;
use atoll_cluster::mapreduce::{MapReduceId, ResultLocation};
use atoll_transport::stub::v1::jobs_client::JobsClient;
use atoll_wire::v1::{JobFetchRequest, JobLoadRequest};
use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::client::Client;

/// How long a node may be unreachable before its results count as lost.
const UNREACHABLE_MAX: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Reads the results of one job, over one connection per node.
pub struct MapReduceResults {
    client: Client,
    job: MapReduceId,
    channels: Mutex<BTreeMap<NodeId, Channel>>,
}

impl MapReduceResults {
    /// The most bytes that one [`MapReduceResults::fetch`] returns.
    pub const FETCH_BYTES_MAX: usize = 1 << 20;

    pub(super) fn new(client: Client, job: MapReduceId) -> Self {
        Self { client, job, channels: Mutex::default() }
    }

    /// Up to `length` bytes of a result from `offset` on; empty at its end.
    ///
    /// # Errors
    /// `NotFound` if the node no longer has the result, `Unreachable` after 3 seconds of retries.
    pub async fn fetch(
        &self,
        result: ResultLocation,
        offset: u64,
        length: usize,
    ) -> Result<Bytes, Failure> {
        let ResultLocation { task, node, attempt, bytes } = result;
        let length = bytes.saturating_sub(offset).min(length.min(Self::FETCH_BYTES_MAX) as u64);
        if length == 0 {
            return Ok(Bytes::new());
        }
        let (job, length) = (self.job.0, length as u32);
        let request = JobFetchRequest { job, task: task.to_string(), attempt, offset, length };
        let retry_until = Instant::now() + UNREACHABLE_MAX;
        loop {
            let deadline = self.client.default_deadline();
            let cause = match tokio::time::timeout_at(deadline, self.call(node, &request)).await {
                Ok(Err(failure)) if failure.retry != Retry::Never => failure.message,
                Ok(response) => return response,
                Err(timeout) => timeout.to_string(),
            };
            self.channels.lock().await.remove(&node);
            if Instant::now() >= retry_until {
                let text = format!("read of {task} of job {job} from node {node} failed: {cause}");
                return Err(Failure::new(Code::Unreachable, text));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Sends `Jobs.Load` to a node, once. Returns the offset to continue from.
    #[doc(hidden)]
    pub async fn load(
        &self,
        node: NodeId,
        request: JobLoadRequest,
    ) -> Result<Option<u64>, Failure> {
        let call = async {
            let channel = self.channel(node).await?;
            let credentials = self.client.inner().links.credentials().for_node(Some(node));
            let call = credentials.call(&channel, |token| async {
                JobsClient::new(channel.clone()).load(token.request(request.clone())).await
            });
            Ok(call.await?.into_inner().next)
        };
        // The node's own requests may each take one timeout.
        let timeout = 3 * self.client.inner().options.timeout;
        tokio::time::timeout(timeout, call).await.unwrap_or_else(|_| {
            let text = format!("node {node} did not load its part within {timeout:?}");
            Err(Failure::new(Code::DeadlineExceeded, text))
        })
    }

    async fn call(&self, node: NodeId, request: &JobFetchRequest) -> Result<Bytes, Failure> {
        let channel = self.channel(node).await?;
        let credentials = self.client.inner().links.credentials().for_node(Some(node));
        let call = credentials.call(&channel, |token| async {
            JobsClient::new(channel.clone()).fetch(token.request(request.clone())).await
        });
        Ok(call.await?.into_inner().data)
    }

    async fn channel(&self, node: NodeId) -> Result<Channel, Failure> {
        let known = self.channels.lock().await.get(&node).cloned();
        if let Some(channel) = known {
            return Ok(channel);
        }
        let record = self.client.known_nodes().into_iter().find(|record| record.id == node);
        let removed = || Failure::new(Code::Unreachable, "it is not a member of the cluster");
        let address = record.ok_or_else(removed)?.client_address;
        let channel = self.client.inner().links.channel(&address).await?;
        self.channels.lock().await.insert(node, channel.clone());
        Ok(channel)
    }
}
