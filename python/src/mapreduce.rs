//! MapReduce jobs.

use std::sync::Arc;

use atoll_client::{Bytes, Failure, MapReduceHandle, MapReduceResults, ResultLocation, Task, json};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::call::Call;
use crate::convert::ended;
use crate::cursor::{Cursor, Source};
use crate::process::Owned;

#[pyclass(frozen)]
pub(crate) struct Job(Owned<Arc<MapReduceHandle>>);

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct JobSpec {
    function: Option<String>,
    map: Option<String>,
    reduce: Option<String>,
    inputs: Vec<String>,
    output: Option<String>,
    parts: Option<u32>,
    skip_bad: u32,
    options: Vec<(String, String)>,
}

/// The output of a job that has no folder or keyspace for it.
pub(crate) struct JobOutput {
    results: MapReduceResults,
    location: ResultLocation,
    offset: u64,
}

impl JobSpec {
    pub(crate) fn into_job(self) -> PyResult<atoll_client::Job> {
        let mut job = match (self.function, self.map, self.reduce) {
            (Some(function), None, None) => atoll_client::Job::new(&function),
            (None, Some(map), reduce) => atoll_client::Job::programs(&map, reduce.as_deref()),
            _ => return Err(PyValueError::new_err("a job has a function, or else map and reduce")),
        };
        (job.inputs, job.output) = (self.inputs, self.output);
        (job.parts, job.skip_bad) = (self.parts, self.skip_bad);
        Ok(self.options.iter().fold(job, |job, (name, value)| job.option(name, value)))
    }
}

impl Job {
    pub(crate) fn new<T>(owner: &Owned<T>, handle: MapReduceHandle) -> Self {
        Self(owner.with(Arc::new(handle)))
    }
}

#[pymethods]
impl Job {
    fn id(&self) -> PyResult<u64> {
        Ok(self.0.get()?.id().0)
    }

    /// As JSON.
    fn status(&self) -> PyResult<Call> {
        self.0.call(|it| async move { Ok(json::job_json(it.id(), &it.state().await?).to_string()) })
    }

    fn wait(&self) -> PyResult<Call> {
        self.0.call(|it| async move { it.outcome(&it.done().await?) })
    }

    fn cancel(&self) -> PyResult<Call> {
        self.0.call(|it| async move { it.cancel().await })
    }

    fn output(&self) -> PyResult<Call> {
        let owner = self.0.with(());
        self.0.call(|it| async move {
            let state = it.done().await?;
            it.outcome(&state)?;
            let location =
                state.result(Task::Collect).filter(|_| state.record.job.output.is_none());
            let location =
                location.ok_or_else(|| ended("the job wrote to a folder or keyspace"))?;
            let output = JobOutput { results: it.results(), location, offset: 0 };
            Ok(Cursor::new(&owner, Source::JobOutput(output)))
        })
    }
}

impl JobOutput {
    /// The next block. Cancel safe: yes.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let block = self.results.fetch(self.location, self.offset, usize::MAX).await?;
        self.offset += block.len() as u64;
        Ok(Some(block).filter(|block| !block.is_empty()))
    }
}
