//! One attempt of a task, on a thread of its own.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use atoll_client::Client;
use atoll_cluster::mapreduce::plan::claim_key;
use atoll_cluster::mapreduce::{
    ClaimRecord, DoneRecord, KEYSPACE, MapReduceState, ResultLocation, Task,
};
use atoll_job::{
    Attempt, JobError, MapResult, PartSummary, Progress, ShardRange, Staging, TaskId, success,
};
use atoll_storage::RealDisk;
use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::collect::{self, LineFormat};
use super::input::{PreparedRun, log_text};
use super::keyspace::ShardLines;
use super::results::TaskResult;

/// How much lower the priority of a slot is than that of the store.
const NICE: i32 = 10;

/// An attempt to run.
pub(super) struct Slot {
    pub(super) job: Arc<PreparedRun>,
    pub(super) task: Task,
    pub(super) claim: ClaimRecord,
    /// Results of other tasks that this one reads.
    pub(super) inputs: Vec<ResultLocation>,
    /// The lines of those inputs that are parts of the output.
    input_lines: u64,
    /// Records that those tasks skipped.
    skipped: Vec<String>,
    cuts: Vec<Bytes>,
    pub(super) progress: Arc<Progress>,
    client: Client,
    runtime: Handle,
}

impl Slot {
    pub(super) fn new(
        job: Arc<PreparedRun>,
        state: &MapReduceState,
        task: Task,
        claim: ClaimRecord,
        client: Client,
    ) -> Self {
        let inputs = state.inputs_of(task).expect("a task is chosen only when it has its inputs");
        let skipped = state.done.values().flat_map(|(done, _)| done.skipped.clone()).collect();
        let cuts = state.record.cuts.clone();
        Self {
            job,
            task,
            claim,
            input_lines: inputs
                .iter()
                .filter_map(|it| Some(state.done.get(&it.task)?.0.part.lines))
                .sum(),
            inputs,
            skipped,
            cuts,
            progress: Arc::default(),
            client,
            runtime: Handle::current(),
        }
    }

    /// Starts the thread. The receiver gets the attempt's result.
    pub(super) fn start(self) -> std::io::Result<oneshot::Receiver<Result<DoneRecord, JobError>>> {
        let (sender, receiver) = oneshot::channel();
        let name = format!("job {}/{}", self.job.id, self.task);
        std::thread::Builder::new().name(name).spawn(move || {
            // Best effort. Other systems would lower the priority of the whole process.
            if cfg!(target_os = "linux") {
                let _ = rustix::process::nice(NICE);
            }
            atoll_job::run_in_background();
            let result = self.run();
            // No caller waits if the node stops.
            let _ = sender.send(result);
        })?;
        Ok(receiver)
    }

    fn run(&self) -> Result<DoneRecord, JobError> {
        let since = Instant::now();
        let (part, keys) = self.run_task()?;
        if self.makes_part() && !self.job.functions.has_escapes() {
            let file = attempt_file(&self.job, self.task, self.claim.attempt);
            collect::check_plain_part(&file, &self.progress)?;
        }
        let report = self.progress.report();
        Ok(DoneRecord {
            node: self.claim.node,
            attempt: self.claim.attempt,
            millis: since.elapsed().as_millis() as u64,
            part,
            keys,
            counters: report.counters.into_iter().collect(),
            skipped: report.skipped,
            log: log_text(report.log),
        })
    }

    fn makes_part(&self) -> bool {
        match self.task {
            Task::Map(_) => self.job.record.is_map_only,
            Task::Reduce(_) => true,
            Task::Collect | Task::Publish => false,
        }
    }

    fn run_task(&self) -> Result<(PartSummary, Vec<(Bytes, u64)>), JobError> {
        if let Some(why) = self.job.refusal.as_ref().filter(|_| self.task != Task::Publish) {
            return Err(JobError::Refused(why.clone()));
        }
        if !self.job.record.has_shared_folder() {
            let path = self.job.folder();
            let created = fs::create_dir_all(&path);
            created.map_err(|source| JobError::Io { operation: "create", path, source })?;
        }
        let file = attempt_file(&self.job, self.task, self.claim.attempt);
        let part = match self.task {
            Task::Map(number) => return self.map(number, &file),
            Task::Reduce(number) => self.reduce(number, &file)?,
            Task::Collect if self.job.record.job.output.is_none() => {
                collect::into_file(&self.open_inputs(), &file, &self.progress)?
            }
            Task::Collect if let Some(output) = self.job.object_output() => {
                let jobs = self.client.jobs();
                let failed = self.runtime.block_on(jobs.failed_writers());
                output.with_failed_jobs(&failed).reserve(&jobs.writer_name(self.job.id))?;
                output.remove_parts_from(self.inputs.len())?;
                let confirm = || self.confirm_claim();
                collect::into_objects(&self.open_inputs(), output, &self.progress, confirm)?;
                PartSummary::default()
            }
            Task::Collect => {
                let output = collect::OutputKeyspace {
                    job: self.job.id,
                    attempt: self.claim.attempt,
                    parts: &self.open_inputs(),
                    cuts: &self.cuts,
                    lines: LineFormat::of(&self.job.functions),
                    keys_expected: (!self.job.functions.allows_repeated_keys())
                        .then_some(self.input_lines),
                    regions: &self.job.regions,
                    client: &self.client,
                    runtime: &self.runtime,
                    progress: &self.progress,
                };
                output.fill().map(|()| PartSummary::default())?
            }
            Task::Publish => self.publish().map(|()| PartSummary::default())?,
        };
        Ok((part, Vec::new()))
    }

    /// Asks the cluster whether this attempt still has the claim of a task without second attempts.
    fn confirm_claim(&self) -> Result<(), JobError> {
        let (jobs, key) = (self.client.keyspace(KEYSPACE), claim_key(self.job.id, self.task, 0));
        let found = self.runtime.block_on(jobs.get(key));
        // If the cluster is unreachable, the lease of the claim has ended meanwhile.
        self.progress.check()?;
        match found {
            Ok(Some(found)) if found.value == self.claim.encode() => Ok(()),
            Ok(_) => Err(JobError::Cancelled),
            Err(failure) => Err(JobError::Function(format!("the claim of the task: {failure}"))),
        }
    }

    fn map(&self, number: u32, file: &Path) -> Result<(PartSummary, Vec<(Bytes, u64)>), JobError> {
        let (job, folder, node) = (&self.job, &self.job.record.job.folder, self.claim.node);
        let split = job.splits.get(number as usize).ok_or_else(|| {
            JobError::Refused(format!("the job has no input for map task {number}"))
        })?;
        job.check_files(number).map_err(JobError::Function)?;
        job.check_unchanged(number).map_err(JobError::Function)?;
        let open = |range: &ShardRange| -> Result<Box<dyn Read + Send>, JobError> {
            let local =
                job.local_shard(&self.client.catalog(), node, range).map(|shard| (node, shard));
            let mut keyspace = self.client.keyspace(&range.keyspace);
            if let Some(id) = job.keyspace_id(range) {
                keyspace = keyspace.bound_to(id);
            }
            Ok(Box::new(ShardLines::new(keyspace, self.runtime.clone(), range.clone(), local)))
        };
        let attempt = Attempt { keyspaces: Some(&open), ..self.attempt("m", number) };
        if job.record.is_map_only {
            return attempt.map_only(split, folder, file).map(|part| (part, Vec::new()));
        }
        let summary = attempt.map(split, folder, file)?;
        Ok((PartSummary { bytes: summary.bytes, lines: 0 }, summary.keys))
    }

    fn reduce(&self, number: u32, file: &Path) -> Result<PartSummary, JobError> {
        let result = |input: TaskResult| MapResult {
            path: input.path.clone(),
            attempt: input.location.attempt,
            remote: if input.remote.is_some() { Some(Arc::new(input)) } else { None },
        };
        let results: Vec<MapResult> = self.open_inputs().into_iter().map(result).collect();
        let from = number.checked_sub(1).and_then(|before| self.cuts.get(before as usize));
        self.attempt("r", number).reduce(&results, (from, self.cuts.get(number as usize)), file)
    }

    fn open_inputs(&self) -> Vec<TaskResult> {
        let results = Arc::new(self.client.jobs().get(self.job.id).results());
        let open = |location: ResultLocation| {
            let is_here = self.job.record.has_shared_folder() || location.node == self.claim.node;
            let remote = (!is_here).then(|| (results.clone(), self.runtime.clone()));
            TaskResult {
                location,
                path: attempt_file(&self.job, location.task, location.attempt),
                remote,
            }
        };
        self.inputs.iter().copied().map(open).collect()
    }

    fn attempt(&self, phase: &'static str, number: u32) -> Attempt<'_> {
        Attempt {
            task: TaskId { job: self.job.id.to_string(), phase, number },
            functions: &self.job.functions,
            number: self.claim.attempt,
            memory: self.job.limits.memory,
            skip_max: self.job.record.job.skip_bad,
            disk: &RealDisk,
            keyspaces: None,
            progress: &self.progress,
        }
    }

    /// Renames the output to its final name. Printed output needs none.
    fn publish(&self) -> Result<(), JobError> {
        if let (Some(name), [filled]) = (self.job.record.job.output_keyspace(), &self.inputs[..]) {
            let (jobs, hidden) = (self.client.jobs(), self.job.id.hidden_keyspace(filled.attempt));
            let published = self.runtime.block_on(jobs.publish_keyspace(&hidden, name));
            return published.map_err(collect::refused);
        }
        if let Some(output) = self.job.object_output() {
            return output.publish(&success(&format!("job {}", self.job.id), &self.skipped));
        }
        let Some(output) = self.job.output() else { return Ok(()) };
        let parts: Vec<PathBuf> = self.open_inputs().into_iter().map(|part| part.path).collect();
        let staging = Staging::at(&self.job.folder(), &output);
        staging.publish(&parts, &success(&self.job.marker(), &self.skipped))
    }
}

/// The file in which an attempt leaves its result.
pub(super) fn attempt_file(job: &PreparedRun, task: Task, attempt: u64) -> PathBuf {
    job.folder().join(task.file_name(attempt))
}

/// Removes the result file of an attempt that is no longer needed.
pub(super) fn remove_file(job: &PreparedRun, task: Task, claim: ClaimRecord) {
    let _ = fs::remove_file(attempt_file(job, task, claim.attempt));
}
