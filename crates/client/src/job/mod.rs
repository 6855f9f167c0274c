//! MapReduce jobs on the cluster's nodes.

mod feed;
mod output;
mod results;

use atoll_base::{ClusterFormat, Code, Failure};
use atoll_cluster::job::{JobId, JobInput, JobRecord, JobState, KEYSPACE, Phase, plan};
use atoll_cluster::plan::KeyspaceSpec;
use atoll_job::{Job, JobError, ShardRange, Split, Staging, TASKS_MAX};
use bytes::Bytes;

pub use feed::JobsFeed;
pub use results::JobResults;

use crate::client::Client;
use crate::kv::keyspace::Keyspace;
use crate::kv::snapshot::{Snapshot, SnapshotPart};
use crate::rpc::ids::random;
use crate::rpc::keys::Keys;

/// Bytes of a page of a job's input.
const PAGE_BYTES: usize = 256 << 10;
/// Maximum pages of a job's input, which limits the load on the jobs keyspace.
const PAGES_MAX: usize = 64;
/// Maximum compare-and-swap attempts on one record.
const TRIES: u32 = 100;
/// The default number of attempts per task.
pub const ATTEMPTS_MAX: u32 = 4;

/// The jobs of a cluster.
///
/// ```no_run
/// # async fn example(client: atoll_client::Client) -> Result<(), atoll_client::Failure> {
/// use atoll_client::Job;
///
/// let job = client.jobs().run(Job::new("wordcount").input("books/*.txt").output("out/")).await?;
/// let done = job.done().await?;
/// println!("{} map tasks", done.record.maps);
/// # Ok(())
/// # }
/// ```
pub struct Jobs {
    keyspace: Keyspace,
}

/// A job that was submitted.
pub struct JobHandle {
    keyspace: Keyspace,
    id: JobId,
    /// Prevents history compaction of the input keyspaces, as the job's nodes also do.
    _snapshot: Option<Snapshot>,
}

impl Client {
    /// Returns a handle for submitting and inspecting jobs.
    #[must_use]
    pub fn jobs(&self) -> Jobs {
        Jobs { keyspace: self.keyspace(KEYSPACE) }
    }
}

impl Jobs {
    /// Submits a job. Its files must be visible, under the same paths, to the nodes that run it.
    /// Without an output, [`JobHandle::results`] reads the result of the task `collect`.
    ///
    /// # Errors
    /// `InvalidArgument` if the job is refused, with the reason; otherwise as a put.
    pub async fn run(&self, job: Job) -> Result<JobHandle, Failure> {
        self.run_with(job, ATTEMPTS_MAX).await
    }

    /// As [`Jobs::run`], but the job fails after `attempts_max` failures of one task.
    ///
    /// # Errors
    /// As [`Jobs::run`].
    pub async fn run_with(&self, job: Job, attempts_max: u32) -> Result<JobHandle, Failure> {
        let slots = self.slots().await?;
        if let Some(name) = job.output_keyspace() {
            output::check_output(&self.keyspace.client().newest_catalog().await?, name)?;
        }
        let keyspaces: Vec<&str> = job.keyspace_inputs().map(|(_, name)| name).collect();
        let snapshot = match keyspaces.is_empty() {
            true => None,
            false => Some(self.keyspace.client().snapshot(&keyspaces).await?),
        };
        let shards = snapshot.as_ref().map(|taken| shard_ranges(&job, taken)).unwrap_or_default();
        let format = self.keyspace.client().catalog().format();
        let prepare = move || prepare(job, shards, slots, attempts_max, format);
        let prepared = tokio::task::spawn_blocking(prepare).await;
        let Prepared { mut record, input } = prepared.map_err(panicked)??;
        let id = self.take_number().await?;
        // Nodes treat a folder with this name as owned by the job.
        let name = format!("{id}-{:08x}", random() as u32);
        let staging = record.job.output_path().map(|output| Staging::new(&output, &name));
        let staging = staging.transpose().map_err(refused)?;
        if let Some(staging) = &staging {
            record.staging = text(staging.folder())?;
            staging.create().map_err(refused)?;
        }
        let submitted = self.submit(id, &mut record, &input).await;
        if submitted.as_ref().is_err_and(|failure| failure.happened != atoll_base::Happened::Maybe)
            && let Some(staging) = staging
        {
            let _ = staging.remove();
        }
        submitted?;
        Ok(JobHandle { _snapshot: snapshot, ..self.get(id) })
    }

    /// Returns a handle to the job with this id.
    #[must_use]
    pub fn get(&self, id: JobId) -> JobHandle {
        JobHandle { keyspace: self.keyspace.clone(), id, _snapshot: None }
    }

    /// Lists all running jobs and the most recent finished ones.
    ///
    /// # Errors
    /// As a scan.
    pub async fn list(&self) -> Result<Vec<(JobId, JobState)>, Failure> {
        let mut feed = self.feed();
        match feed.changed().await {
            Err(failure) if failure.code == Code::NotFound => Ok(Vec::new()),
            result => {
                result?;
                Ok(feed.jobs().iter().map(|(id, job)| (id, job.clone())).collect())
            }
        }
    }

    /// Watches all jobs.
    #[must_use]
    pub fn feed(&self) -> JobsFeed {
        JobsFeed::new(self.keyspace.clone(), Keys::prefix("job/"))
    }

    /// How many tasks the cluster may run at a time, roughly. Creates the keyspace if needed.
    async fn slots(&self) -> Result<u32, Failure> {
        let client = self.keyspace.client();
        client.ready().await?;
        let (nodes, has_keyspace) = {
            let map = client.inner().map.load();
            map.catalog.format().require(ClusterFormat::V2, "jobs")?;
            (map.catalog.nodes().count() as u32, map.catalog.keyspace(KEYSPACE).is_some())
        };
        if !has_keyspace {
            self.create_keyspace().await?;
        }
        Ok(2 * nodes.max(1))
    }

    /// Creates the keyspace of jobs, unless another client did.
    async fn create_keyspace(&self) -> Result<(), Failure> {
        let client = self.keyspace.client();
        match client.create_keyspace(&KeyspaceSpec::new(KEYSPACE)).await {
            Err(failure) if failure.code != Code::AlreadyExists => Err(failure),
            _ => Ok(()),
        }
    }

    async fn take_number(&self) -> Result<JobId, Failure> {
        for _ in 0..TRIES {
            let last = self.keyspace.get(plan::NEXT_KEY).await?;
            let last = last.map(|kv| (number(&kv.value), kv.mod_revision));
            let (id, txn) = plan::take_number(last);
            if self.keyspace.transact(txn).await?.succeeded {
                return Ok(id);
            }
        }
        Err(Failure::new(Code::Overloaded, "cannot allocate a job id: too many concurrent jobs"))
    }

    async fn submit(
        &self,
        id: JobId,
        record: &mut JobRecord,
        input: &JobInput,
    ) -> Result<(), Failure> {
        let input = input.encode();
        let pages: Vec<Bytes> = (0..input.len())
            .step_by(PAGE_BYTES)
            .map(|at| input.slice(at..input.len().min(at + PAGE_BYTES)))
            .collect();
        if pages.len() > PAGES_MAX {
            let limit = PAGES_MAX * PAGE_BYTES;
            let text = format!(
                "job refused: the list of its files and its programs has {} bytes, the limit is \
                 {limit}: use fewer or larger files",
                input.len()
            );
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        record.pages = pages.len() as u32;
        for (number, page) in (0..).zip(pages) {
            self.keyspace.put(plan::page_key(id, number), page).await?;
        }
        if !self.keyspace.transact(plan::submit(id, record)).await?.succeeded {
            return Err(Failure::new(Code::AlreadyExists, format!("job {id} exists")));
        }
        Ok(())
    }
}

impl JobHandle {
    /// The job id.
    #[must_use]
    pub fn id(&self) -> JobId {
        self.id
    }

    /// Reads the results of its tasks, unless its output is a folder.
    #[must_use]
    pub fn results(&self) -> JobResults {
        JobResults::new(self.keyspace.client().clone(), self.id)
    }

    /// Watches the job.
    #[must_use]
    pub fn feed(&self) -> JobsFeed {
        // `0` is the byte after `/`.
        let keys = Keys::between(plan::job_key(self.id), format!("job/{}0", self.id));
        JobsFeed::new(self.keyspace.clone(), keys)
    }

    /// Reads the current state of the job.
    ///
    /// # Errors
    /// `NotFound`, and as a scan.
    pub async fn state(&self) -> Result<JobState, Failure> {
        let mut feed = self.feed();
        feed.changed().await?;
        feed.jobs().get(self.id).cloned().ok_or_else(|| self.not_found())
    }

    /// Waits until the job is finished. Its output is complete then.
    ///
    /// Cancel safe: yes; the job continues.
    ///
    /// # Errors
    /// `PreconditionFailed` if the job failed or was cancelled, with the reason; `NotFound`.
    pub async fn done(&self) -> Result<JobState, Failure> {
        let mut feed = self.feed();
        loop {
            feed.changed().await?;
            let job = feed.jobs().get(self.id).ok_or_else(|| self.not_found())?;
            if job.record.phase.is_final() {
                return self.outcome(job).map(|()| job.clone());
            }
        }
    }

    /// Returns an error if the job failed or was cancelled.
    ///
    /// # Errors
    /// As [`JobHandle::done`].
    pub fn outcome(&self, job: &JobState) -> Result<(), Failure> {
        let Self { id, .. } = self;
        let text = match job.record.phase {
            Phase::Failed => format!("job {id} failed: {}", job.record.error),
            Phase::Cancelled => format!("job {id} was cancelled"),
            _ => return Ok(()),
        };
        Err(Failure::new(Code::PreconditionFailed, text))
    }

    /// Cancels the job. Returns false if it had already finished.
    ///
    /// # Errors
    /// `NotFound`, and as a put.
    pub async fn cancel(&self) -> Result<bool, Failure> {
        for _ in 0..TRIES {
            let job = self.state().await?;
            if job.record.phase.is_final() {
                return Ok(false);
            }
            if self.keyspace.transact(plan::cancel((self.id, &job))).await?.succeeded {
                // Nodes remove their own files, but none may have seen this job's empty folder.
                let _ = std::fs::remove_dir(&job.record.staging);
                return Ok(true);
            }
        }
        Err(Failure::new(
            Code::Overloaded,
            format!("cannot cancel job {}: too many conflicts", self.id),
        ))
    }

    fn not_found(&self) -> Failure {
        Failure::new(Code::NotFound, format!("job {} does not exist", self.id))
    }
}

/// The shard ranges of the job's input keyspaces in `snapshot`.
fn shard_ranges(job: &Job, snapshot: &Snapshot) -> Vec<ShardRange> {
    let range = |input, part: &SnapshotPart| ShardRange {
        keyspace: part.keyspace.clone(),
        input,
        start: part.range.start.clone(),
        end: part.range.end.clone(),
        revision: part.revision.0,
    };
    let parts_of = |(input, name): (u32, &str)| {
        let parts = snapshot.parts().filter(|part| part.keyspace == name);
        parts.map(|part| range(input, part)).collect::<Vec<_>>()
    };
    job.keyspace_inputs().flat_map(parts_of).collect()
}

struct Prepared {
    record: JobRecord,
    input: JobInput,
}

/// Checks the job and lists its files.
fn prepare(
    mut job: Job,
    shards: Vec<ShardRange>,
    slots: u32,
    attempts_max: u32,
    format: ClusterFormat,
) -> Result<Prepared, Failure> {
    let functions = job.functions().map_err(refused)?;
    if job.has_options() {
        format.require(ClusterFormat::V3, "options of jobs")?;
    }
    job.folder =
        std::path::absolute(&job.folder).or_else(|_| std::env::current_dir()).map_err(|error| {
            Failure::new(Code::InvalidArgument, format!("the job's folder: {error}"))
        })?;
    if let Some(output) = job.output_path() {
        Staging::new(&output, "0").and_then(|staging| staging.check()).map_err(refused)?;
    }
    let files = job.input_files().map_err(refused)?;
    if format < ClusterFormat::V3
        && let Some(file) = job.converted_by_content(&files)
    {
        let what = format!("compressed or UTF-16 files such as {}", file.name);
        format.require(ClusterFormat::V3, &what)?;
    }
    let mut splits = job.splits(&files, job.split_size(slots));
    let shards = shards.into_iter().map(|shard| Split { shards: vec![shard], ..Split::default() });
    splits.extend(shards);
    // Functions see the inputs in their order.
    splits.sort_by_key(Split::input);
    if splits.len() > TASKS_MAX {
        let text = format!("job refused: {} map tasks, the limit is {TASKS_MAX}", splits.len());
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    // The nodes may read a file that this user can't. It must then stay unchanged.
    let ranges =
        splits.iter().flat_map(|split| &split.ranges).filter(|_| format >= ClusterFormat::V3);
    let checksums = ranges.map(|range| range.file.checksum(&job.folder).unwrap_or(0)).collect();
    let files = std::mem::take(&mut job.files);
    let parts_max = if functions.needs_one_part() { 1 } else { 2 * slots };
    let record = JobRecord {
        staging: String::new(),
        phase: Phase::Map,
        maps: splits.len() as u32,
        input_bytes: splits.iter().map(Split::len).sum(),
        is_map_only: functions.is_map_only(),
        parts_max,
        pages: 0,
        attempts_max,
        cuts: Vec::new(),
        error: String::new(),
        job,
    };
    Ok(Prepared { record, input: JobInput { splits, files, checksums } })
}

fn text(path: &std::path::Path) -> Result<String, Failure> {
    let refused = || format!("the path {} is not UTF-8", path.display());
    path.to_str().map(str::to_owned).ok_or_else(|| Failure::new(Code::InvalidArgument, refused()))
}

fn number(value: &[u8]) -> u64 {
    std::str::from_utf8(value).ok().and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

fn refused(error: JobError) -> Failure {
    Failure::new(Code::InvalidArgument, error.to_string())
}

fn panicked(error: tokio::task::JoinError) -> Failure {
    Failure::new(Code::Internal, format!("listing the job's files failed: {error}"))
}
