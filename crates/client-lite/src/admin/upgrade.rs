//! Raising the cluster's format when all nodes have a newer build.

use std::time::Duration;

use atoll_base::{ClusterFormat, Code, Failure, Happened, NodeId};
use atoll_cluster::plan;
use tokio::time::Instant;

use crate::admin::ClusterStatus;
use crate::client::Client;
use crate::rpc::call::RETRY_LATER;

/// Interval between status polls.
const PAUSE: Duration = Duration::from_millis(50);

impl Client {
    /// Raises the cluster to the newest format that its nodes support, and waits until all use it.
    /// Older versions can then no longer open their data folders. Returns the format, even if it is
    /// unchanged.
    ///
    /// # Errors
    /// `PreconditionFailed` if a node is unreachable or runs an older version; `DeadlineExceeded`
    /// if the format was raised but a node did not confirm it in time.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// println!("the cluster has format {}", client.upgrade_cluster().await?);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn upgrade_cluster(&self) -> Result<ClusterFormat, Failure> {
        let deadline = self.default_deadline();
        let wanted = loop {
            match supported_by_all(&self.cluster_status().await?) {
                // The last node of a rolling upgrade may still be starting.
                Err(f) if f.retry == RETRY_LATER && Instant::now() < deadline => {
                    tokio::time::sleep(PAUSE).await
                }
                supported => break supported?,
            }
        };
        loop {
            match self.change_if_needed(|c| plan::upgrade(c, wanted), deadline).await {
                Ok(()) => break,
                // A node that has just started may not have updated its catalog record yet.
                Err(f) if f.code == Code::PreconditionFailed && Instant::now() < deadline => {
                    tokio::time::sleep(PAUSE).await;
                }
                Err(failure) => return Err(failure),
            }
        }
        loop {
            let status = self.cluster_status().await?;
            let behind = status.nodes.iter().find(|n| match &n.facts {
                Ok(facts) => facts.format < wanted,
                Err(_) => true,
            });
            let Some(behind) = behind.map(|n| n.node.id) else { return Ok(wanted) };
            if Instant::now() >= deadline {
                return Err(not_confirmed(behind, wanted));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// The newest format that any node supports; fails unless all do. Uses live status, because a node
/// may have been downgraded since it wrote its catalog record.
fn supported_by_all(status: &ClusterStatus) -> Result<ClusterFormat, Failure> {
    let refuse = |text| Err(Failure::new(Code::PreconditionFailed, text));
    let mut supported = Vec::new();
    for node in &status.nodes {
        match &node.facts {
            Ok(facts) => supported.push((facts.format_max, node.node.id, &facts.version)),
            Err(failure) => {
                let text = format!(
                    "cluster upgrade refused: node {} did not report its version: {}",
                    node.node.id, failure.message
                );
                return refuse(text).map_err(|it| it.with_retry(RETRY_LATER));
            }
        }
    }
    let newest = supported.iter().map(|(format, ..)| *format).max();
    let newest = newest.unwrap_or(ClusterFormat::OLDEST);
    match supported.iter().find(|(format, ..)| *format < newest) {
        None => Ok(newest),
        Some((format, node, version)) => refuse(format!(
            "cluster upgrade to format {newest} refused: node {node} runs build {version}, which \
             supports up to {format}: start it with a newer one"
        )),
    }
}

fn not_confirmed(node: NodeId, format: ClusterFormat) -> Failure {
    let text = format!(
        "the cluster has format {format}, but node {node} has not confirmed it; repeat the \
         command to keep waiting"
    );
    Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::Yes)
}
