//! MapReduce jobs on the cluster's nodes.

mod feed;
mod output;
mod results;
#[cfg(feature = "jobs")]
mod submit;

use atoll_base::{Code, Failure};
use atoll_cluster::mapreduce::{KEYSPACE, MapReduceId, MapReduceState, Phase, plan};

pub use feed::MapReduceFeed;
pub use results::MapReduceResults;

use crate::client::Client;
use crate::kv::keyspace::Keyspace;
use crate::kv::snapshot::Snapshot;
use crate::rpc::keys::Keys;

/// Maximum compare-and-swap attempts on one record.
const TRIES: u32 = 100;
/// The default number of attempts per task.
pub const ATTEMPTS_MAX: u32 = 4;

/// The jobs of a cluster.
///
/// ```no_run
/// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
/// use atoll_client_lite::Job;
///
/// let job = client.jobs().run(Job::new("wordcount").input("books/*.txt").output("out/")).await?;
/// let done = job.done().await?;
/// println!("{} map tasks", done.record.maps);
/// # Ok(())
/// # }
/// ```
pub struct MapReduce {
    keyspace: Keyspace,
}

/// A job that was submitted.
pub struct MapReduceHandle {
    keyspace: Keyspace,
    id: MapReduceId,
    /// Prevents history compaction of the input keyspaces, as the job's nodes also do.
    _snapshot: Option<Snapshot>,
}

impl Client {
    /// Returns a handle for submitting and inspecting jobs.
    #[must_use]
    pub fn jobs(&self) -> MapReduce {
        MapReduce { keyspace: self.keyspace(KEYSPACE) }
    }
}

impl MapReduce {
    /// Returns a handle to the job with this id.
    #[must_use]
    pub fn get(&self, id: MapReduceId) -> MapReduceHandle {
        MapReduceHandle { keyspace: self.keyspace.clone(), id, _snapshot: None }
    }

    /// Lists all running jobs and the most recent finished ones.
    ///
    /// # Errors
    /// As a scan.
    pub async fn list(&self) -> Result<Vec<(MapReduceId, MapReduceState)>, Failure> {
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
    pub fn feed(&self) -> MapReduceFeed {
        MapReduceFeed::new(self.keyspace.clone(), Keys::prefix("job/"))
    }
}

impl MapReduceHandle {
    /// The job id.
    #[must_use]
    pub fn id(&self) -> MapReduceId {
        self.id
    }

    /// Reads the results of its tasks, unless its output is a folder.
    #[must_use]
    pub fn results(&self) -> MapReduceResults {
        MapReduceResults::new(self.keyspace.client().clone(), self.id)
    }

    /// Watches the job.
    #[must_use]
    pub fn feed(&self) -> MapReduceFeed {
        // `0` is the byte after `/`.
        let keys = Keys::between(plan::job_key(self.id), format!("job/{}0", self.id));
        MapReduceFeed::new(self.keyspace.clone(), keys)
    }

    /// Reads the current state of the job.
    ///
    /// # Errors
    /// `NotFound`, and as a scan.
    pub async fn state(&self) -> Result<MapReduceState, Failure> {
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
    pub async fn done(&self) -> Result<MapReduceState, Failure> {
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
    /// As [`MapReduceHandle::done`].
    pub fn outcome(&self, job: &MapReduceState) -> Result<(), Failure> {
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
