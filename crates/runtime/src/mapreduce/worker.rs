//! Follows the cluster's jobs, claims tasks for free slots, and commits results.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::TxnOp;
use atoll_base::NodeId;
use atoll_client::{Client, Code, Failure, Keyspace, Lease, LeaseState, MapReduceFeed};
use atoll_cluster::mapreduce::plan::{self, Outcome};
use atoll_cluster::mapreduce::{
    ClaimRecord, DoneRecord, FailRecord, Fit, KEYSPACE, MapReduceId, Phase, ResultLocation, Step,
    Task, choose,
};
use atoll_job::{JobError, Progress};
use tokio::task::JoinSet;

use super::cleanup::sweep;
use super::input::{PreparedRun, log_text};
use super::limits::MapReduceLimits;
use super::slot::{Slot, remove_file};
use crate::backoff;
use crate::spawn::{Scope, spawn_in};

/// How long the claims of a node outlive it.
const LEASE_TTL: Duration = Duration::from_secs(3);
/// How often a node with a free slot checks for stragglers, while there are jobs.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often a node rechecks the files of a blocked job.
const BLOCKED_INTERVAL: Duration = Duration::from_secs(5);
/// Backoff before a node retries a task that failed on it.
const FAILED_INTERVAL: Duration = Duration::from_millis(400);
/// Interval of the cleanup, which also runs when a job finishes.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Limit on prepared jobs per node; newer jobs wait.
const PREPARED_MAX: usize = 100;
/// The longest pause between tries while the keyspace is unavailable.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// An attempt that runs here.
struct Running {
    job: Arc<PreparedRun>,
    task: Task,
    /// The number of the claim.
    number: u32,
    claim: ClaimRecord,
    /// The results that it reads.
    inputs: Vec<ResultLocation>,
    progress: Arc<Progress>,
    /// The lease of an upload's claim.
    _lease: Option<Arc<Lease>>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.progress.cancel();
    }
}

/// An attempt that ended.
type Ended = (u64, Result<DoneRecord, JobError>);

pub(super) struct Worker<'a> {
    node: NodeId,
    limits: &'a MapReduceLimits,
    keyspace: Keyspace,
    feed: MapReduceFeed,
    /// Held while there are jobs.
    lease: Option<Lease>,
    prepared: BTreeMap<MapReduceId, Arc<PreparedRun>>,
    /// Jobs of which this node cannot run all tasks, and when it found out.
    blocked: BTreeMap<MapReduceId, Instant>,
    /// Until when a task, or all tasks of a job, are left to other nodes.
    backoff: BTreeMap<(MapReduceId, Option<Task>), Instant>,
    /// The time of the last sweep and the jobs that it skipped.
    swept: Option<(Instant, BTreeSet<MapReduceId>)>,
    running: BTreeMap<u64, Running>,
    ended: JoinSet<Ended>,
}

impl<'a> Worker<'a> {
    pub(super) fn new(client: &Client, node: NodeId, limits: &'a MapReduceLimits) -> Self {
        Self {
            node,
            limits,
            keyspace: client.keyspace(KEYSPACE),
            feed: client.jobs().feed(),
            lease: None,
            prepared: BTreeMap::new(),
            blocked: BTreeMap::new(),
            backoff: BTreeMap::new(),
            swept: None,
            running: BTreeMap::new(),
            ended: JoinSet::new(),
        }
    }

    /// Runs tasks until the keyspace of jobs is dropped. Attempts continue while it is unavailable.
    pub(super) async fn run(mut self) {
        let mut backoff = backoff::up_to(RETRY_INTERVAL);
        loop {
            let Err(failure) = self.turn().await else {
                backoff.reset();
                continue;
            };
            if self.keyspace.client().catalog().keyspace(KEYSPACE).is_none() {
                return;
            }
            tracing::debug!(%failure, "can't watch jobs");
            tokio::time::sleep(backoff.pause()).await;
        }
    }

    async fn turn(&mut self) -> Result<(), Failure> {
        if !self.feed.is_loaded() {
            self.feed.changed().await?;
        }
        self.drop_finished();
        loop {
            self.prepare_jobs().await?;
            if self.running.len() >= self.limits.slots || !self.take_step().await? {
                break;
            }
        }
        if !self.feed.is_loaded() {
            // The end of an attempt is planned from a view that has its claim.
            return Ok(());
        }
        self.clean_up().await;
        let is_active = self.feed.jobs().is_active() || !self.prepared.is_empty();
        tokio::select! {
            changed = self.feed.changed() => changed?,
            Some(ended) = self.ended.join_next() => {
                let (attempt, result) = ended.map_err(|error| {
                    Failure::new(Code::Internal, format!("an attempt was lost: {error}"))
                })?;
                self.on_ended(attempt, result).await;
            }
            () = tokio::time::sleep(if is_active { POLL_INTERVAL } else { SWEEP_INTERVAL }) => {}
        }
        Ok(())
    }

    /// Cancels attempts that are no longer needed, and drops finished jobs.
    fn drop_finished(&mut self) {
        let jobs = self.feed.jobs();
        let is_needed = |running: &Running| {
            jobs.get(running.job.id).is_some_and(|state| {
                !state.record.phase.is_final()
                    && !state.done.contains_key(&running.task)
                    && state.are_current_inputs(running.task, &running.inputs)
            })
        };
        for running in self.running.values().filter(|running| !is_needed(running)) {
            running.progress.cancel();
        }
        let is_open = |id: MapReduceId| jobs.phase(id).is_some_and(|phase| !phase.is_final());
        let is_running =
            |id: MapReduceId| self.running.values().any(|running| running.job.id == id);
        self.prepared.retain(|id, job| {
            let is_over = !is_open(*id) && !is_running(*id);
            if is_over && matches!(jobs.phase(*id), Some(Phase::Failed | Phase::Cancelled)) {
                // Other nodes remove the folder too, so errors are expected.
                let _ = std::fs::remove_dir_all(job.folder());
            }
            !is_over
        });
        self.blocked.retain(|id, _| is_open(*id));
        self.backoff.retain(|_, until| *until > Instant::now());
        if !jobs.is_active() {
            self.lease = None;
        }
    }

    async fn clean_up(&mut self) {
        let running = self.running.values().map(|running| running.job.id);
        let in_use: BTreeSet<MapReduceId> = self.open_jobs().chain(running).collect();
        let last = self.swept.as_ref();
        if last.is_none_or(|(at, spared)| *spared != in_use || at.elapsed() >= SWEEP_INTERVAL) {
            let (client, results) = (self.keyspace.client(), self.limits.results.clone());
            sweep(client, results, self.feed.jobs(), in_use.clone()).await;
            self.swept = Some((Instant::now(), in_use));
        }
    }

    fn open_jobs(&self) -> impl Iterator<Item = MapReduceId> {
        self.feed.jobs().iter().filter(|(_, job)| !job.record.phase.is_final()).map(|(id, _)| id)
    }

    /// Loads new jobs, rechecks blocked ones, and records why this node cannot run them.
    async fn prepare_jobs(&mut self) -> Result<(), Failure> {
        let is_due = |id: &MapReduceId| match self.blocked.get(id) {
            Some(since) => since.elapsed() >= BLOCKED_INTERVAL,
            None => !self.prepared.contains_key(id),
        };
        let due: Vec<MapReduceId> = self.open_jobs().take(PREPARED_MAX).filter(is_due).collect();
        for id in due {
            let Some(state) = self.feed.jobs().get(id).cloned() else { continue };
            let (job, limits) = ((id, state.record.clone()), self.limits.clone());
            let obstacle = match PreparedRun::load(&self.keyspace, job, self.node, limits).await? {
                Ok(job) => {
                    let obstacle = job.obstacle.clone();
                    self.prepared.insert(id, Arc::new(job));
                    obstacle
                }
                Err(obstacle) => Some(obstacle),
            };
            self.blocked.remove(&id);
            let Some(error) = obstacle else { continue };
            self.blocked.insert(id, Instant::now());
            if state.blocked.get(&self.node.0).is_none_or(|known| known.error != error) {
                let why = FailRecord { node: self.node, error, log: String::new() };
                self.transact(plan::block((id, &state), &why)).await?;
            }
        }
        Ok(())
    }

    fn fit(&self, id: MapReduceId, task: Task) -> Fit {
        let waits = [None, Some(task)].iter().any(|task| self.backoff.contains_key(&(id, *task)));
        self.prepared.get(&id).filter(|_| !waits).map_or(Fit::Unable, |job| job.fit(task))
    }

    /// Claims a task, or begins a phase. False if there is nothing to do now.
    async fn take_step(&mut self) -> Result<bool, Failure> {
        let jobs = self.feed.jobs();
        let Some(step) = choose(jobs, self.node, self.feed.now(), |id, task| self.fit(id, task))
        else {
            return Ok(false);
        };
        match step {
            Step::Advance(id) => {
                let txn = jobs.get(id).and_then(|job| plan::advance((id, job)));
                let Some(txn) = txn else { return Ok(false) };
                self.transact(txn).await
            }
            Step::Run(id, task, number) => self.claim(id, task, number).await,
        }
    }

    async fn claim(&mut self, id: MapReduceId, task: Task, number: u32) -> Result<bool, Failure> {
        let Some(state) = self.feed.jobs().get(id).cloned() else { return Ok(false) };
        let Some(job) = self.prepared.get(&id).cloned() else { return Ok(false) };
        // A node that is cut off may still reach the object store, where it would replace the parts
        // of its successor. So an upload ends with its claim. Other attempts can continue, because
        // their results count only once they are committed.
        let upload_lease = match task == Task::Collect && job.object_output().is_some() {
            true => Some(Arc::new(self.keyspace.leases().grant(LEASE_TTL).await?)),
            false => None,
        };
        let lease = match (upload_lease.as_deref(), &self.lease) {
            (Some(lease), _) => lease,
            (None, Some(lease)) if lease.lease_state() != LeaseState::Lost => lease,
            _ => self.lease.insert(self.keyspace.leases().grant(LEASE_TTL).await?),
        };
        let claim = ClaimRecord { node: self.node, attempt: random() };
        let txn = plan::claim((id, &state), task, number, claim, lease.id());
        match self.transact(txn).await {
            Ok(true) => {}
            Ok(false) => return Ok(false),
            Err(failure) => {
                // The claim may have committed with no attempt running. Drop the lease to end it.
                if upload_lease.is_none() {
                    self.lease = None;
                }
                return Err(failure);
            }
        }
        let slot = Slot::new(job.clone(), &state, task, claim, self.keyspace.client().clone());
        let inputs = slot.inputs.clone();
        let progress = slot.progress.clone();
        let cancel = cancel_when_lost(upload_lease.clone(), progress.clone());
        let running = Running { job, task, number, claim, inputs, progress, _lease: upload_lease };
        self.running.insert(claim.attempt, running);
        let result = slot.start();
        spawn_in(&mut self.ended, Scope::Isolated, async move {
            let result = match result {
                Ok(result) => tokio::select! {
                    result = result => result.unwrap_or_else(|_| {
                        let text = "the attempt panicked; see the node's log";
                        Err(JobError::Function(text.to_owned()))
                    }),
                    never = cancel => match never {},
                },
                Err(error) => Err(JobError::Function(format!("no thread can start: {error}"))),
            };
            (claim.attempt, result)
        });
        Ok(true)
    }

    /// Commits a result or records a failure. Retries until the job no longer needs it.
    async fn on_ended(&mut self, attempt: u64, result: Result<DoneRecord, JobError>) {
        let Some(running) = self.running.remove(&attempt) else { return };
        let id = running.job.id;
        let mut outcome = self.outcome(&running, result);
        if let Some(note) = running.job.regions.withheld(&self.keyspace.client().catalog()) {
            withhold(&mut outcome, &note);
        }
        if !matches!(outcome, Outcome::Done(_)) {
            remove_file(&running.job, running.task, running.claim);
        }
        let claim = (running.task, running.number, running.claim);
        let mut backoff = backoff::up_to(RETRY_INTERVAL);
        loop {
            let state = self.feed.jobs().get(id);
            let txn = state
                .and_then(|state| plan::end_attempt((id, state), claim, &running.inputs, &outcome));
            let Some(txn) = txn else {
                let result = state.and_then(|state| state.result(running.task));
                if result.is_none_or(|result| result.attempt != attempt) {
                    remove_file(&running.job, running.task, running.claim);
                }
                return;
            };
            match self.transact(txn).await {
                Ok(true) => return,
                // The view was stale.
                Ok(false) => {}
                Err(failure) => {
                    tracing::debug!(%failure, job = id.0, "can't record an attempt's result");
                    tokio::time::sleep(backoff.pause()).await;
                }
            }
            while let Err(failure) = self.feed.reload().await {
                if failure.code == Code::NotFound {
                    return;
                }
                tracing::debug!(%failure, "jobs can't be read");
                tokio::time::sleep(backoff.pause()).await;
            }
        }
    }

    /// Classifies the end of an attempt, and backs off after a failure.
    fn outcome(&mut self, running: &Running, result: Result<DoneRecord, JobError>) -> Outcome {
        let error = match result {
            Ok(done) => return Outcome::Done(done),
            Err(JobError::Cancelled) => return Outcome::Cancelled,
            Err(error) => error,
        };
        if let JobError::Damaged { path, .. } = &error
            && let Some(attempt) = Task::attempt_of_file(&path.to_string_lossy())
            && attempt != running.claim.attempt
        {
            tracing::warn!(job = running.job.id.0, %error, "a task of a job runs again");
            return Outcome::InputLost(attempt);
        }
        let (task, pause) = match &error {
            JobError::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => {
                (None, BLOCKED_INTERVAL)
            }
            _ => (Some(running.task), FAILED_INTERVAL),
        };
        self.backoff.insert((running.job.id, task), Instant::now() + pause);
        let log = log_text(running.progress.report().log);
        Outcome::Failed(FailRecord { node: self.node, error: error.to_string(), log })
    }

    /// Runs a transaction and waits until the view includes it. False if a comparison failed.
    async fn transact(&mut self, txn: TxnOp) -> Result<bool, Failure> {
        let done = self.keyspace.transact(txn).await?;
        if done.succeeded
            && let Err(failure) = self.feed.reach(done.revision).await
        {
            // The transaction committed anyway; the next turn reloads the view.
            tracing::debug!(%failure, "can't watch jobs");
        }
        Ok(done.succeeded)
    }
}

/// Runs beside the attempt, since the worker may be waiting for the cluster that it has lost.
async fn cancel_when_lost(lease: Option<Arc<Lease>>, progress: Arc<Progress>) -> ! {
    if let Some(lease) = lease {
        lease.lost().await;
        progress.cancel();
    }
    std::future::pending().await
}

/// Replaces the texts that may quote the job's input.
fn withhold(outcome: &mut Outcome, note: &str) {
    let texts = match outcome {
        Outcome::Done(done) => done.skipped.iter_mut().chain([&mut done.log]).collect(),
        Outcome::Failed(fail) => {
            tracing::warn!(
                error = fail.error.as_str(),
                "a task failed, and its error is not recorded"
            );
            vec![&mut fail.error, &mut fail.log]
        }
        _ => Vec::new(),
    };
    texts.into_iter().filter(|text| !text.is_empty()).for_each(|text| note.clone_into(text));
}

/// A random attempt id.
fn random() -> u64 {
    RandomState::new().build_hasher().finish()
}
