//! The results of tasks on the nodes' own disks: where they are, and how other nodes read them.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use atoll_client::{Code, MapReduceResults};
use atoll_cluster::mapreduce::{MapReduceId, ResultLocation, Task};
use atoll_job::{JobError, ResultFile};
use tokio::runtime::Handle;

/// Holds a folder for each job that has results on this node.
pub fn results_folder(data: &Path) -> PathBuf {
    data.join("jobs")
}

pub(super) fn result_path(
    results: &Path,
    (job, task, attempt): (MapReduceId, Task, u64),
) -> PathBuf {
    results.join(job.to_string()).join(task.file_name(attempt))
}

/// Serves a fetch.
pub fn read_result(
    results: &Path,
    (job, task, attempt): (MapReduceId, Task, u64),
    offset: u64,
    length: usize,
) -> io::Result<Vec<u8>> {
    let file = File::open(result_path(results, (job, task, attempt)))?;
    if task == Task::Collect {
        // The output of a finished job is kept while its client reads it.
        file.set_modified(SystemTime::now())?;
    }
    let mut data = vec![0; length];
    file.read_exact_at(&mut data, offset)?;
    Ok(data)
}

/// A result that a slot reads: from the file system if it is there, or else from its node.
pub(super) struct TaskResult {
    pub(super) location: ResultLocation,
    pub(super) path: PathBuf,
    pub(super) remote: Option<(Arc<MapReduceResults>, Handle)>,
}

impl TaskResult {
    pub(super) fn lost(&self, cause: &dyn std::fmt::Display) -> JobError {
        JobError::Damaged { path: self.path.clone(), cause: cause.to_string() }
    }

    /// Reads it from start to end. Errors wrap a [`JobError`].
    pub(super) fn reader(&self) -> impl io::BufRead {
        let reader = ResultReader { result: self, offset: 0 };
        io::BufReader::with_capacity(MapReduceResults::FETCH_BYTES_MAX, reader)
    }
}

impl ResultFile for TaskResult {
    fn size(&self) -> u64 {
        self.location.bytes
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), JobError> {
        let Some((results, runtime)) = &self.remote else {
            let read = File::open(&self.path).and_then(|file| file.read_exact_at(buffer, offset));
            return read.map_err(|error| self.lost(&error));
        };
        let step = MapReduceResults::FETCH_BYTES_MAX;
        for (offset, chunk) in (offset..).step_by(step).zip(buffer.chunks_mut(step)) {
            match runtime.block_on(results.fetch(self.location, offset, chunk.len())) {
                Ok(data) if data.len() == chunk.len() => chunk.copy_from_slice(&data),
                Ok(_) => return Err(self.lost(&"it is truncated")),
                Err(failure) if matches!(failure.code, Code::NotFound | Code::Unreachable) => {
                    return Err(self.lost(&failure));
                }
                Err(failure) => return Err(JobError::Function(failure.to_string())),
            }
        }
        Ok(())
    }
}

struct ResultReader<'a> {
    result: &'a TaskResult,
    offset: u64,
}

impl Read for ResultReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = (self.result.size() - self.offset).min(buffer.len() as u64) as usize;
        self.result.read_at(self.offset, &mut buffer[..len]).map_err(io::Error::other)?;
        self.offset += len as u64;
        Ok(len)
    }
}
