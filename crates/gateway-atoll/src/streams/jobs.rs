//! Translates the calls on single jobs of a queue.

use std::time::{Duration, UNIX_EPOCH};

use atoll_api::queued_job::{JobOutcome, QueuedJob, QueuedJobCounts, QueuedJobId, QueuedJobState};
use atoll_base::{Code, Failure};
use atoll_client::{JobStatus, Keyspace, PublishedJob, Stream};
use atoll_transport::call::{decode_named_job, decode_new_messages, encode_message};
use atoll_wire::v1 as pb;

/// The default number of jobs or schedules in a page.
const PAGE_ITEMS: u64 = 100;

pub(super) async fn publish(
    stream: &Stream,
    message: Option<pb::NewStreamMessage>,
    due_at_ms: Option<u64>,
) -> Result<pb::PublishedJob, Failure> {
    let Some(message) = decode_new_messages(Vec::from_iter(message)).pop() else {
        return Err(Failure::new(Code::InvalidArgument, "publish refused: it has no message"));
    };
    let job = match due_at_ms {
        None => stream.publish_job(message).await?,
        Some(_) if message.delay_ms > 0 => {
            let text = "publish refused: give either delay_ms or due_at_ms";
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        Some(ms) => stream.publish_job_at(message, UNIX_EPOCH + Duration::from_millis(ms)).await?,
    };
    Ok(encode_published(job))
}

pub(super) async fn publish_join(
    keyspace: &Keyspace,
    wire: pb::StreamPublishJoinRequest,
) -> Result<bool, Failure> {
    let (stream, last_stream) = (keyspace.stream(wire.stream), keyspace.stream(wire.last_stream));
    let (jobs, last) = (decode_new_messages(wire.messages), *decode_named_job(wire.last)?);
    stream.publish_join_page(wire.id, (wire.first, wire.total), &jobs, (&last_stream, last)).await
}

pub(super) fn encode_status(status: JobStatus) -> pb::NamedJobStatus {
    pb::NamedJobStatus {
        state: status.state.name().to_owned(),
        progress: status.progress,
        result: status.result,
        error: status.error.unwrap_or_default(),
        version: status.version,
    }
}

pub(super) fn encode_published(job: PublishedJob) -> pb::PublishedJob {
    pb::PublishedJob { job: job.id.to_string(), duplicate: job.duplicate }
}

pub(super) fn encode_as_message(job: PublishedJob) -> pb::PublishedMessage {
    pb::PublishedMessage {
        offset: job.id.offset,
        duplicate: job.duplicate,
        partition: job.id.partition,
        job: Some(job.id.to_string()),
    }
}

pub(super) async fn list(
    stream: &Stream,
    wire: pb::StreamListJobsRequest,
) -> Result<pb::StreamListJobsResponse, Failure> {
    let state = decode_state(&wire.state)?;
    let from = if wire.from.is_empty() { None } else { Some(wire.from.parse::<QueuedJobId>()?) };
    let page = stream.list_jobs(wire.consumer, state, from, page_limit(wire.limit)).await?;
    Ok(pb::StreamListJobsResponse {
        jobs: page.jobs.into_iter().map(encode_job).collect(),
        next: page.next.map(|it| it.to_string()).unwrap_or_default(),
    })
}

pub(super) fn page_limit(limit: u32) -> u64 {
    if limit == 0 { PAGE_ITEMS } else { u64::from(limit) }
}

pub(super) fn command_id(id: pb::StreamCommandId) -> pb::CommandId {
    let pb::StreamCommandId { client, sequence, first_unacknowledged } = id;
    pb::CommandId { client, sequence, first_unacknowledged, checksum: None }
}

pub(super) fn encode_counts(counts: &QueuedJobCounts) -> pb::StreamCountJobsResponse {
    pb::StreamCountJobsResponse {
        waiting: counts.of(QueuedJobState::Waiting),
        delayed: counts.of(QueuedJobState::Delayed),
        in_progress: counts.of(QueuedJobState::InProgress),
        retrying: counts.of(QueuedJobState::Retrying),
        dead: counts.of(QueuedJobState::Dead),
    }
}

pub(super) fn encode_outcome(outcome: JobOutcome) -> pb::JobOutcome {
    let (outcome, job) = match outcome {
        JobOutcome::Done(job) => ("done", job.to_string()),
        JobOutcome::InProgress => ("in_progress", String::new()),
        _ => ("gone", String::new()),
    };
    pb::JobOutcome { outcome: outcome.to_owned(), job }
}

fn decode_state(name: &str) -> Result<QueuedJobState, Failure> {
    QueuedJobState::ALL.iter().copied().find(|it| it.name() == name).ok_or_else(|| {
        let known = Vec::from_iter(QueuedJobState::ALL.iter().map(|it| it.name())).join(", ");
        let text = format!("state is \"{name:.64}\", but must be one of {known}");
        Failure::new(Code::InvalidArgument, text)
    })
}

fn encode_job(job: QueuedJob) -> pb::QueuedJob {
    pb::QueuedJob {
        job: job.id.to_string(),
        state: job.state.name().to_owned(),
        message: Some(encode_message(job.message)),
        partition: job.id.partition,
        failures: job.failures,
        last_error: job.last_error.unwrap_or_default(),
        due_at_ms: job.due_at_ms,
        worker: job.worker.map(|it| it.0),
        worker_host: job.worker_host.unwrap_or_default(),
        started_at_ms: job.started_at_ms,
    }
}
