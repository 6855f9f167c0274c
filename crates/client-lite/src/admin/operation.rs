//! Submits, follows, lists and cancels [operations](atoll_controller::operation), and drives their
//! planners.

use std::time::Duration;

use atoll_base::{Code, Failure, Happened, ShardId, Time};
use atoll_cluster::Catalog;
use atoll_cluster::catalog::operation::{Goal, Operation};
use atoll_cluster::plan::operation;
use atoll_cluster::plan::operation::Submission;
use atoll_controller::operation::{OperationPlanner, Query, Request, Response, Step};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::client::Client;
use crate::rpc::call::Where;

/// The pause of a waiting operation grows from the first value to the second. The second is also
/// the timeout of a request to a leader, and so the interval between progress reports.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Timeout of a request to one node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a caller waits at least for a step that nothing seems to block.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
const REQUESTS_IN_FLIGHT: usize = 64;

/// Takes progress reports.
pub(crate) type Tell<'a> = &'a mut (dyn FnMut(ShardId, String) + Send + Sync);

/// A change of members, a split or a merge that the cluster runs or has run.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct OperationInfo {
    /// Its id; later operations have higher ones.
    pub id: u64,
    /// What it achieves, as in `remove node 3`.
    pub goal: String,
    /// `running`, `done` or `failed`. A cancelled operation has failed.
    pub state: &'static str,
    /// What it waits for, or why it failed; may be empty.
    pub detail: String,
    /// The keyspace of a split or a merge.
    pub keyspace: Option<String>,
}

/// Who takes the steps of an operation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Runner {
    ThisClient,
    /// The leader of the catalog. This client plans only to find what the operation waits for.
    Cluster,
}

impl Client {
    /// Lists the running operations and the last that ended, at most 64.
    ///
    /// # Errors
    /// When the catalog cannot be read.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// for operation in client.operations().await?.iter().filter(|it| it.state == "running") {
    ///     println!("cancelling {}: {}", operation.goal, operation.detail);
    ///     client.cancel_operation(operation.id).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn operations(&self) -> Result<Vec<OperationInfo>, Failure> {
        self.inner().newest_map(self.default_deadline()).await?;
        let map = self.inner().map.load_full();
        let all = map.catalog.balance().operations().cloned();
        Ok(join_all(all.map(|it| self.describe_operation(it, &map.catalog))).await)
    }

    /// Ends an operation. Shards that it has finished stay as they are. A replica that it is adding
    /// is removed, and a merge that is not committed is undone.
    ///
    /// # Errors
    /// `NotFound`; `PreconditionFailed` if it is done, or a split or merge is committed; otherwise
    /// as a put.
    pub async fn cancel_operation(&self, id: u64) -> Result<(), Failure> {
        self.change_if_needed(|it| operation::cancel(it, id), self.default_deadline()).await
    }

    async fn describe_operation(&self, it: Operation, catalog: &Catalog) -> OperationInfo {
        let keyspace = match &it.goal {
            Goal::Split(name, _) | Goal::Merge(name, _) => Some(name.clone()),
            Goal::Members(..) => None,
        };
        let (id, goal, mut planner) = (it.id, it.goal.to_string(), OperationPlanner::new(it));
        let (state, detail) = loop {
            match planner.next(Time::ZERO, catalog) {
                Step::Ask(requests) => self.answer(&mut planner, requests, Runner::Cluster).await,
                Step::Commit(_) => break ("running", String::new()),
                Step::Wait { shard, text, .. } => {
                    break ("running", format!("shard {shard}: {text}"));
                }
                Step::End(Ok(())) => break ("done", String::new()),
                Step::End(Err(failure)) => break ("failed", failure.message),
            }
        };
        OperationInfo { id, goal, state, detail, keyspace }
    }

    /// Has the cluster reach a goal, and waits for at most `wait` per step.
    pub(crate) async fn operate(
        &self,
        goal: Goal,
        wait: Duration,
        tell: Tell<'_>,
    ) -> Result<(), Failure> {
        let (catalog, mut it) = (self.newest_catalog().await?, Operation::new(goal, wait));
        // What is done already, or can never be done, needs no record.
        if let Step::End(result) = OperationPlanner::new(it.clone()).next(Time::ZERO, &catalog) {
            return result;
        }
        self.submit(&mut it).await?;
        self.drive(OperationPlanner::new(it), Runner::Cluster, wait, tell).await
    }

    /// Gives the operation a record, or that of a running one with the same goal.
    async fn submit(&self, it: &mut Operation) -> Result<(), Failure> {
        let deadline = self.default_deadline();
        while it.id == 0 {
            let map = self.inner().map.load_full();
            match operation::submit(&map.catalog, &it.goal, it.wait) {
                Ok(Submission::Running(running)) => *it = running,
                Ok(Submission::Record(id, txn)) => {
                    it.id = if self.commit_catalog_txn(txn, deadline).await? { id } else { 0 };
                }
                Err(full)
                    if full.code == Code::Overloaded && Instant::now() + PAUSE_MAX < deadline =>
                {
                    self.catalog_change(map.catalog.revision(), PAUSE_MAX).await;
                }
                Err(failure) => return Err(failure),
            }
            if it.id == 0 {
                self.inner().newest_map(deadline).await?;
            }
        }
        Ok(())
    }

    /// Takes the steps of a planner, and waits for at most its [`Operation::wait`] per step.
    pub(crate) async fn run_here(&self, planner: OperationPlanner) -> Result<(), Failure> {
        let wait = planner.operation().wait;
        self.drive(planner, Runner::ThisClient, wait, &mut |_, _| ()).await
    }

    /// Returns when the operation has ended, or one step has taken `wait`. Cancel safe: yes.
    pub(crate) async fn drive(
        &self,
        mut planner: OperationPlanner,
        runner: Runner,
        wait: Duration,
        tell: Tell<'_>,
    ) -> Result<(), Failure> {
        let (started, mut told) = (Instant::now(), planner.operation().reports);
        let (mut map, mut stalled) = (self.inner().map.load_full(), None);
        loop {
            let now = Time::ZERO.after(started.elapsed());
            let step = planner.next(now, &map.catalog);
            let (it, waited) = (planner.operation(), planner.waited(now));
            let new = it.reports.saturating_sub(std::mem::replace(&mut told, it.reports));
            let skipped = it.progress.len().saturating_sub(new as usize);
            it.progress[skipped..].iter().for_each(|(shard, text)| tell(*shard, text.clone()));
            let (mut pause, mut is_stale) = ((waited / 8).clamp(PAUSE_MIN, PAUSE_MAX), false);
            stalled.take_if(|_| waited < PAUSE_MAX || matches!(step, Step::Wait { .. }));
            match (step, runner) {
                (Step::End(result), _) => return result,
                (_, Runner::Cluster) if waited < PAUSE_MAX => pause = PAUSE_MAX - waited,
                (Step::Ask(requests), _) => {
                    self.answer(&mut planner, requests, runner).await;
                    continue;
                }
                (Step::Wait { shard, text, late }, _) => {
                    tell(shard, text);
                    late.filter(|_| waited >= wait).map_or(Ok(()), Err)?;
                }
                (Step::Commit(txn), Runner::ThisClient) => {
                    let result = self.commit_catalog_txn(txn, self.default_deadline()).await;
                    is_stale = result != Ok(true);
                    pause = if is_stale { pause } else { Duration::ZERO };
                    planner.on_commit(result);
                }
                (Step::Commit(_), _)
                    if now.since(*stalled.get_or_insert(now)) < STALL_TIMEOUT || waited < wait => {}
                (Step::Commit(_), _) => {
                    let text = format!("operation {} waits for the leader of the catalog", it.id);
                    return Err(Failure::new(Code::DeadlineExceeded, text));
                }
            }
            // The watch may have lost its replica, and does not tell if the catalog is unavailable.
            if is_stale || waited >= PAUSE_MAX {
                let read = self.inner().newest_map(self.default_deadline()).await;
                read.map_err(|failure| failure.with_happened(Happened::Maybe))?;
            }
            self.catalog_change(map.catalog.revision(), pause).await;
            map = self.inner().map.load_full();
        }
    }

    async fn answer(&self, planner: &mut OperationPlanner, requests: Vec<Request>, runner: Runner) {
        let send = |request: Request| async move {
            // Only the runner deletes replicas.
            if runner == Runner::Cluster && matches!(request, (.., Query::Retire(..))) {
                return (request, Err(Failure::new(Code::Overloaded, "not confirmed yet")));
            }
            (request, self.send_query(request).await)
        };
        for chunk in requests.chunks(REQUESTS_IN_FLIGHT) {
            for (request, response) in join_all(chunk.iter().copied().map(send)).await {
                planner.on_response(request, response);
            }
        }
    }

    pub(crate) async fn send_query(&self, (shard, node, query): Request) -> Response {
        if let Some(node) = node {
            return self.ask_node(node, shard, query.body(), NODE_TIMEOUT).await;
        }
        let deadline = Instant::now() + PAUSE_MAX;
        Ok(self.inner().read(Where::Shard(shard), query.body(), deadline).await?.1)
    }
}
