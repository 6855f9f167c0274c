//! Checks a cluster's files and replicas, and repairs them ([`atoll_cluster::scrub`]).
//!
//! A check keeps no state that would have to be undone, so it can be interrupted at any time.

mod files;
mod replicas;

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use atoll_api::{TxnOp, TxnStep};
use atoll_base::{Code, Failure, KeyspaceId, NodeId, ShardId};
use atoll_client_connection::ids::random;
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::scrub::{CheckOutcome, CheckReport, REPORT_KEY, ScrubRequest, ScrubResponse};
use atoll_cluster::{RequestBody, ResponseBody};
use futures_util::future::join_all;

use crate::client::Client;
use crate::rpc::call::unexpected;

/// The pause before a step is repeated.
const PAUSE: Duration = Duration::from_millis(50);
/// How long a check waits for a node to restart, or for a replica to be rebuilt.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(120);
/// At a lower rate the nodes would drop the check between two pages.
const RATE_MIN: u64 = 1 << 20;

/// Builds and runs a check.
#[must_use]
pub struct ClusterCheck {
    client: Client,
    shard: Option<ShardId>,
    trusted: Option<NodeId>,
    repairs: bool,
    keeps_available: bool,
    bytes_per_second: Option<u64>,
    id: u64,
    report: CheckReport,
    /// Nodes that don't respond or have damaged files, with the keyspace if only one is affected.
    unreadable: BTreeSet<(NodeId, Option<KeyspaceId>)>,
}

impl Client {
    /// Prepares a check that verifies the files of all nodes, compares the replicas of all shards,
    /// and repairs what is damaged. Reads and writes continue. It needs the role `root`.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// for finding in client.check_cluster().no_repair().run().await?.findings {
    ///     println!("{finding}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn check_cluster(&self) -> ClusterCheck {
        ClusterCheck {
            client: self.clone(),
            shard: None,
            trusted: None,
            repairs: true,
            keeps_available: false,
            bytes_per_second: None,
            id: random(),
            report: CheckReport::default(),
            unreadable: BTreeSet::new(),
        }
    }
}

impl ClusterCheck {
    /// Only reports damage.
    pub fn no_repair(self) -> Self {
        Self { repairs: false, ..self }
    }

    /// Restarts no node without which a shard can't serve.
    pub fn keep_available(self) -> Self {
        Self { keeps_available: true, ..self }
    }

    /// Only compares the replicas of this shard. If no majority of them is equal, those that differ
    /// from the one on `trusted` are rebuilt.
    pub fn shard(self, shard: ShardId, trusted: Option<NodeId>) -> Self {
        Self { shard: Some(shard), trusted, ..self }
    }

    /// Limits the bytes that each node reads per second; at least 1 MiB.
    pub fn rate(self, bytes_per_second: u64) -> Self {
        Self { bytes_per_second: Some(bytes_per_second), ..self }
    }

    /// Runs the check. That of a whole cluster is recorded for `atoll doctor`. Cancel safe: yes.
    ///
    /// # Errors
    /// `PermissionDenied`, `InvalidArgument`, and when
    /// the catalog can't be read. Damage and nodes that are down are findings, not errors.
    pub async fn run(self) -> Result<CheckReport, Failure> {
        self.run_boxed().await
    }

    /// Boxed, so that only this crate compiles it.
    fn run_boxed(mut self) -> BoxFuture<'static, Result<CheckReport, Failure>> {
        Box::pin(async move {
            let invalid = |text: String| Err(Failure::new(Code::InvalidArgument, text));
            if let Some(rate) = self.bytes_per_second.filter(|rate| *rate < RATE_MIN) {
                return invalid(format!("the rate is {rate} bytes per second, minimum {RATE_MIN}"));
            }
            if self.trusted.is_some() && !self.repairs {
                return invalid("a trusted node has no effect without repairs".to_owned());
            }
            let catalog = self.client.newest_catalog().await?;
            if let Some(id) = self.shard {
                let missing = || Failure::new(Code::NotFound, format!("shard {id} does not exist"));
                let shard = catalog.live_shard(id).ok_or_else(missing)?;
                let has_copy = |node| replicas::copies(shard).any(|it| it == node);
                if let Some(node) = self.trusted.filter(|node| !has_copy(*node)) {
                    return invalid(format!("node {node} has no copy of shard {id}"));
                }
                self.check_range(shard.keyspace, shard.range()).await?;
            } else {
                self.check_files().await?;
                for keyspace in catalog.keyspaces() {
                    self.check_range(keyspace.id, atoll_api::KeyRange::ALL).await?;
                }
                self.check_lost_values().await?;
            }
            self.record().await;
            Ok(self.report)
        })
    }

    /// Dates the report and stores it, unless it covers only one shard.
    async fn record(&mut self) {
        self.report.finished_at = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        if self.shard.is_some() {
            return;
        }
        // What the last check had to leave, for example because its own node restarted.
        let (mut report, catalog) = (self.report.clone(), self.client.catalog());
        for old in catalog.last_check().iter().flat_map(|it| it.with(CheckOutcome::Damaged)) {
            if !self.report.findings.iter().any(|it| (it.shard, it.node) == (old.shard, old.node)) {
                let is_gone = self.report.is_healthy();
                let outcome = if is_gone { CheckOutcome::Repaired } else { old.outcome };
                report.add(outcome, (old.shard, old.node), old.message.clone());
            }
        }
        let then = vec![TxnStep::put(REPORT_KEY, report.encode())];
        let compares = vec![crate::when::exists("meta/cluster")];
        let txn = TxnOp { compares, then, ..TxnOp::default() };
        if let Err(failure) =
            self.client.commit_catalog_txn(txn, self.client.default_deadline()).await
        {
            tracing::warn!(%failure, "the result of the check can't be recorded");
        }
    }

    /// Sends a step to each of `nodes` at once, and keeps to the rate.
    ///
    /// # Errors
    /// Only if the caller lacks the permission.
    async fn ask(
        &mut self,
        shard: ShardId,
        nodes: impl IntoIterator<Item = NodeId>,
        step: ScrubRequest,
    ) -> Result<Vec<(NodeId, Result<ScrubResponse, Failure>)>, Failure> {
        let (client, body) = (&self.client, &RequestBody::Scrub(step));
        let calls = nodes.into_iter().map(|node| async move {
            let call =
                client.inner().call_node(shard, node, body.clone(), client.default_deadline());
            (node, call.await.and_then(scrub_response))
        });
        let (responses, mut most) = (join_all(calls).await, 0);
        for (_, response) in &responses {
            match response {
                Ok(ScrubResponse::Pending(bytes)) => {
                    self.report.bytes += bytes;
                    most = most.max(*bytes);
                }
                Err(it) if matches!(it.code, Code::PermissionDenied | Code::Unauthenticated) => {
                    return Err(it.clone());
                }
                _ => {}
            }
        }
        if let Some(rate) = self.bytes_per_second {
            tokio::time::sleep(Duration::from_secs_f64(most as f64 / rate as f64)).await;
        }
        Ok(responses)
    }

    fn is_readable(&self, node: NodeId, keyspace: KeyspaceId) -> bool {
        [None, Some(keyspace)].iter().all(|it| !self.unreadable.contains(&(node, *it)))
    }
}

fn scrub_response(body: ResponseBody) -> Result<ScrubResponse, Failure> {
    match body {
        ResponseBody::Scrub(response) => Ok(response),
        other => Err(unexpected("a step of a check", &other)),
    }
}
