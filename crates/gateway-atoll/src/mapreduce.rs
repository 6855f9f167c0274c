//! `atoll.v1.Jobs`: jobs for clients in any language, and the results of tasks for other nodes.

use std::path::{Component, Path, PathBuf};

use atoll_base::{Code, Failure};
use atoll_client::{ATTEMPTS_MAX, Job, MapReduceId, MapReduceResults, MapReduceState};
use atoll_fs::objects::is_url;
use atoll_gateway::response::RpcResult;
use atoll_job::KEYSPACE_INPUT;
use atoll_runtime::mapreduce::{load_result, read_result};
use atoll_transport::stub::v1::jobs_server;
use atoll_wire::v1 as pb;
use tonic::{Request, Response, Status};

use super::Services;
use super::request::{invalid, refused};

impl jobs_server::Jobs for Services {
    async fn run(&self, request: Request<pb::JobRunRequest>) -> RpcResult<pb::JobRunResponse> {
        let wire = request.into_inner();
        wire.inputs.iter().chain([&wire.output]).try_for_each(|path| self.check_job_path(path))?;
        let attempts = if wire.attempts == 0 { ATTEMPTS_MAX } else { wire.attempts };
        let handle = self.client.jobs().run_with(decode_job(wire)?, attempts).await;
        Ok(Response::new(pb::JobRunResponse { job: handle.map_err(refused)?.id().0 }))
    }

    async fn list(&self, _: Request<pb::JobListRequest>) -> RpcResult<pb::JobListResponse> {
        let jobs = self.client.jobs().list().await.map_err(refused)?;
        Ok(Response::new(pb::JobListResponse { jobs: jobs.iter().map(encode_status).collect() }))
    }

    async fn cancel(
        &self,
        request: Request<pb::JobCancelRequest>,
    ) -> RpcResult<pb::JobCancelResponse> {
        let job = self.client.jobs().get(MapReduceId(request.get_ref().job));
        Ok(Response::new(pb::JobCancelResponse { cancelled: job.cancel().await.map_err(refused)? }))
    }

    async fn fetch(
        &self,
        request: Request<pb::JobFetchRequest>,
    ) -> RpcResult<pb::JobFetchResponse> {
        let pb::JobFetchRequest { job, task, attempt, offset, length } = request.into_inner();
        let task = task.parse().map_err(|()| invalid(format!("{task:.40} is not a task")))?;
        let (length, limit) = (length as usize, MapReduceResults::FETCH_BYTES_MAX);
        if length > limit {
            return Err(invalid(format!("fetch of {length} bytes refused, limit is {limit}")));
        }
        let results = self.job_results.clone();
        let read = move || read_result(&results, (MapReduceId(job), task, attempt), offset, length);
        let read = tokio::task::spawn_blocking(read).await;
        let data = read.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            refused(Failure::new(Code::NotFound, format!("result of {task} of job {job}: {error}")))
        })?;
        Ok(Response::new(pb::JobFetchResponse { data: data.into() }))
    }

    async fn load(&self, request: Request<pb::JobLoadRequest>) -> RpcResult<pb::JobLoadResponse> {
        let next = load_result(&self.client, &self.job_results, request.into_inner()).await;
        Ok(Response::new(pb::JobLoadResponse { next: next.map_err(refused)? }))
    }
}

impl Services {
    /// Submitting lists the input and creates a folder beside the output, here on the node.
    fn check_job_path(&self, text: &str) -> Result<(), Status> {
        atoll_base::secret::check(text)
            .map_err(|it| invalid(format!("job refused: {}", it.message)))?;
        if is_url(text) {
            return self
                .job_buckets
                .check(text)
                .map_err(|why| invalid(format!("job refused: {why}")));
        }
        let path = Path::new(text);
        let is_within = |folder: &PathBuf| path.parent().is_some_and(|at| at.starts_with(folder));
        let leads_up = path.components().any(|component| component == Component::ParentDir);
        if text.starts_with(KEYSPACE_INPUT) || !leads_up && self.job_folders.iter().any(is_within) {
            return Ok(());
        }
        Err(invalid(format!("job refused: {text:?} is not below a folder of job_folders")))
    }
}

fn decode_job(wire: pb::JobRunRequest) -> Result<Job, Status> {
    let text = |text: String| Some(text).filter(|text| !text.is_empty());
    let number = |number: u32| Some(number).filter(|number| *number > 0);
    let job = match (text(wire.name), text(wire.map), text(wire.reduce)) {
        (Some(name), None, None) => Job::new(&name),
        (None, Some(map), reduce) => Job::programs(&map, reduce.as_deref()),
        _ => return Err(invalid("job refused: it needs either a name or map")),
    };
    let job = Job {
        inputs: wire.inputs,
        output: Some(wire.output),
        parts: number(wire.parts),
        whole_files: wire.whole,
        skip_bad: wire.skip_bad,
        combine: text(wire.combine),
        key_fields: wire.key_fields.max(1),
        part_fields: number(wire.part_fields),
        files: wire.files.into_iter().map(|file| (file.name, file.content)).collect(),
        ..job.folder("/")
    };
    Ok(wire.options.iter().fold(job, |job, option| job.option(&option.name, &option.value)))
}

fn encode_status((id, job): &(MapReduceId, MapReduceState)) -> pb::JobStatus {
    let counters = job.counters().into_iter().map(|(name, total)| pb::JobCounter { name, total });
    pb::JobStatus {
        job: id.0,
        functions: job.record.job.to_string(),
        phase: job.record.phase.to_string(),
        maps: job.record.maps,
        maps_pending: job.pending_maps().count() as u32,
        reduces: job.record.reduces(),
        reduces_pending: job.pending_reduces().count() as u32,
        output: job.record.job.output.clone().unwrap_or_default(),
        error: job.record.error.clone(),
        counters: counters.collect(),
    }
}
