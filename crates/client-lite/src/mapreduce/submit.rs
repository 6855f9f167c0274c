//! Checks a job, splits its input and submits it.

use atoll_base::{Code, Failure};
use atoll_client_connection::ids::random;
use atoll_cluster::mapreduce::{
    KEYSPACE, MapReduceId, MapReduceInput, MapReduceRecord, MapReduceRegions, Phase, plan,
};
use atoll_cluster::plan::KeyspaceSpec;
use atoll_cluster::plan::region::check_new;
use atoll_job::{Job, JobError, ObjectOutput, ShardRange, Split, Staging, TASKS_MAX};
use bytes::Bytes;

use super::{MapReduce, TRIES};
use crate::kv::snapshot::{Snapshot, SnapshotPart};
use crate::mapreduce::{ATTEMPTS_MAX, MapReduceHandle, output};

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
    record: MapReduceRecord,
    input: MapReduceInput,
}

/// What the cluster and the caller decide about a job.
struct Terms {
    regions: MapReduceRegions,
    /// The number of tasks that can run at once.
    slots: u32,
    attempts_max: u32,
    /// The failed jobs, whose unfinished output this one may replace.
    failed_writers: Vec<String>,
}

/// Checks the job and lists its files.
fn prepare(mut job: Job, shards: Vec<ShardRange>, terms: Terms) -> Result<Prepared, Failure> {
    let Terms { regions, slots, attempts_max, failed_writers } = terms;
    let store = atoll_s3::store();
    let functions = job.functions().map_err(refused)?.with_object_store(store.clone());
    job = decide_backslashes(job);
    job.output_url()
        .map_or(Ok(()), |url| {
            ObjectOutput::new(&*store, url).with_failed_jobs(&failed_writers).check()
        })
        .map_err(refused)?;
    job.folder =
        std::path::absolute(&job.folder).or_else(|_| std::env::current_dir()).map_err(|error| {
            Failure::new(Code::InvalidArgument, format!("the job's folder: {error}"))
        })?;
    if let Some(output) = job.output_path() {
        Staging::new(&output, "0").and_then(|staging| staging.check()).map_err(refused)?;
    }
    let files = functions.input_files(&job).map_err(refused)?;
    let mut splits = functions.splits(&job, &files, job.split_size(slots));
    let shards = shards.into_iter().map(|shard| Split { shards: vec![shard], ..Split::default() });
    splits.extend(shards);
    // Functions see the inputs in their order.
    splits.sort_by_key(Split::input);
    if splits.len() > TASKS_MAX {
        let text = format!("job refused: {} map tasks, the limit is {TASKS_MAX}", splits.len());
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    // The nodes may read a file that this user can't. It must then stay unchanged.
    let ranges = splits.iter().flat_map(|split| &split.ranges);
    let checksums = ranges.map(|range| range.file.checksum(&job.folder).unwrap_or(0)).collect();
    let files = std::mem::take(&mut job.files);
    let parts_max = if functions.needs_one_part() { 1 } else { 2 * slots };
    let record = MapReduceRecord {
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
    Ok(Prepared {
        record,
        input: MapReduceInput { splits, files, checksums, regions, keyspaces: Vec::new() },
    })
}

/// Records in the job how its tasks read backslashes. Without the option `plain` they read escapes.
fn decide_backslashes(job: Job) -> Job {
    let is_plain = job.output_keyspace().is_some() && !job.has_option("escapes", "");
    let job = job.without_option("escapes").without_option("plain");
    if is_plain { job.option("plain", "") } else { job }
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

impl MapReduce {
    /// Submits a job. Its files must be visible, under the same paths, to the nodes that run it;
    /// for `s3://` both need the `AWS_*` variables.
    /// Without an output, [`MapReduceHandle::results`] reads the result of the task `collect`.
    ///
    /// # Errors
    /// `InvalidArgument` if the job is refused, with the reason; otherwise as a put.
    pub async fn run(&self, job: Job) -> Result<MapReduceHandle, Failure> {
        self.run_with(job, ATTEMPTS_MAX).await
    }

    /// As [`MapReduce::run`], but the job fails after `attempts_max` failures of one task.
    ///
    /// # Errors
    /// As [`MapReduce::run`].
    pub async fn run_with(&self, job: Job, attempts_max: u32) -> Result<MapReduceHandle, Failure> {
        let slots = self.slots().await?;
        if let Some(name) = job.output_keyspace() {
            output::check_output(&self.keyspace.client().newest_catalog().await?, name)?;
        }
        let keyspaces: Vec<&str> = job.keyspace_inputs().map(|(_, name)| name).collect();
        let snapshot = match keyspaces.is_empty() {
            true => None,
            false => Some(self.keyspace.client().snapshot(&keyspaces).await?),
        };
        let regions = self.regions(&job).await?;
        let shards = snapshot.as_ref().map(|taken| shard_ranges(&job, taken)).unwrap_or_default();
        let failed_writers =
            if job.output_url().is_some() { self.failed_writers().await } else { vec![] };
        let terms = Terms { regions, slots, attempts_max, failed_writers };
        let prepared = tokio::task::spawn_blocking(move || prepare(job, shards, terms)).await;
        let Prepared { mut record, mut input } = prepared.map_err(panicked)??;
        input.keyspaces = snapshot.iter().flat_map(Snapshot::keyspace_ids).collect();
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
        Ok(MapReduceHandle { _snapshot: snapshot, ..self.get(id) })
    }

    /// The name with which a job reserves its output in an object store.
    #[doc(hidden)]
    #[must_use]
    pub fn writer_name(&self, id: MapReduceId) -> String {
        format!("job {id} of cluster {:x}", self.keyspace.client().catalog().unique_id())
    }

    /// The [names](Self::writer_name) of the failed jobs, whose output another job may replace.
    /// Empty if the jobs can't be listed: a folder that is not empty is then refused.
    #[doc(hidden)]
    pub async fn failed_writers(&self) -> Vec<String> {
        let jobs = self.list().await.unwrap_or_default().into_iter();
        let failed = jobs.filter(|(_, job)| job.record.phase == Phase::Failed);
        failed.map(|(id, _)| self.writer_name(id)).collect()
    }

    /// The regions that the job's inputs allow. Refuses it if there are none, or too few nodes for
    /// its output.
    async fn regions(&self, job: &Job) -> Result<MapReduceRegions, Failure> {
        let client = self.keyspace.client();
        if client.catalog().balance().regions().next().is_none() {
            return Ok(MapReduceRegions::default());
        }
        let catalog = client.newest_catalog().await?;
        let regions = MapReduceRegions::of(&catalog, job.keyspace_inputs().map(|(_, name)| name))?;
        let Some(name) = job.output_keyspace().filter(|_| !regions.policy.is_empty()) else {
            return Ok(regions);
        };
        let spec = KeyspaceSpec { replicas: regions.replicas, ..KeyspaceSpec::new(name) };
        check_new(&catalog, (name, &spec), None, &regions.policy)?;
        Ok(regions)
    }

    /// How many tasks the cluster may run at a time, roughly. Creates the keyspace if needed.
    async fn slots(&self) -> Result<u32, Failure> {
        let client = self.keyspace.client();
        client.ready().await?;
        let (nodes, has_keyspace) = {
            let map = client.inner().map.load();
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

    async fn take_number(&self) -> Result<MapReduceId, Failure> {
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
        id: MapReduceId,
        record: &mut MapReduceRecord,
        input: &MapReduceInput,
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

/// Bytes of a page of a job's input.
const PAGE_BYTES: usize = 256 << 10;
/// Maximum pages of a job's input, which limits the load on the jobs keyspace.
const PAGES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backslashes_are_plain_unless_the_job_asks_for_escapes() {
        let job = Job::new("sort").input("file").output("keyspace:out");
        let with_escapes = job.clone().option("escapes", "");
        for (job, is_plain) in [(job, true), (with_escapes, false)] {
            let stored = decide_backslashes(job);
            assert_eq!(stored.functions().unwrap().has_escapes(), !is_plain);
        }
    }
}
