//! The gRPC service for streams. Any node forwards requests to the shard's leader. It keeps the lease
//! of a worker of `Consume` alive for the duration of the call.

mod consume;
mod controls;
mod deliveries;
mod fetch;
mod jobs;

mod subjects;

use std::time::{Duration, UNIX_EPOCH};

use atoll_api::queued_job::cut_error;
use atoll_api::{DeliveryId, StreamOp, Token};
use atoll_base::{Code, Failure, Happened};
use atoll_client::observer::{CallMemory, Fetch};
use atoll_client::{Appended, Consumer, Keyspace, MessageReader, StreamPosition};
use atoll_cluster::ReadFrom;
use atoll_gateway::access::grpc::login_of;
use atoll_gateway::cut_off::{Awaited, cut_off};
use atoll_gateway::response::RpcResult;
use atoll_gateway::streaming::{self, Answers, Responder, heartbeat_interval, with_heartbeats};
use atoll_transport::call::{
    decode_named_job, decode_new_messages, decode_postponement, decode_read, decode_stream_options,
    decode_stream_update, encode_stream_info,
};
use atoll_transport::stub::v1::streams_server;
use atoll_wire::v1 as pb;
use pb::stream_consume_request::Request as IncomingCall;
use pb::stream_pause_request::End;
use tonic::{Request, Response, Status, Streaming};

use self::deliveries::Deliveries;
use super::Services;
use super::request::{invalid, keyspace_of, refused, time_to_serve};
pub use atoll_client::fetch::LateReports;

/// The usual size of a full page of messages.
const PAGE_BYTES: usize = 1 << 20;
/// Default limit on a worker's unacknowledged messages.
const PREFETCH: u64 = 16;
/// The default and the least time after which a silent worker counts as crashed.
const TTL: Duration = Duration::from_secs(15);
const TTL_MIN: Duration = Duration::from_secs(2);
/// A connection whose client is gone stays open for as long as the TTL of its workers.
const TTL_MAX: Duration = Duration::from_secs(24 * 3600);

/// The longest wait of one call for the status of a job to change.
const STATUS_WAIT_MAX: Duration = Duration::from_secs(60);

fn stopping() -> Status {
    let text = "this node is stopping, retry on another one";
    refused(Failure::new(Code::ShuttingDown, text).with_happened(Happened::No))
}

impl streams_server::Streams for Services {
    type ReadStream = Answers<pb::StreamReadResponse>;
    type ConsumeStream = Answers<pb::StreamConsumeResponse>;

    async fn create(
        &self,
        request: Request<pb::StreamCreateRequest>,
    ) -> RpcResult<pb::StreamCreateResponse> {
        let login = login_of(&request)?;
        let owner = login.owner().map_err(refused)?;
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let options = decode_stream_options(wire.options);
        let stream = keyspace.owned_by(owner).stream(wire.stream);
        let created = match wire.partitions {
            0 if wire.subjects.is_empty() => stream.create(options).await,
            0 => subjects::create(&login, &stream, options, &wire.subjects).await,
            count if wire.subjects.is_empty() => {
                stream.create_with_partitions(options, count).await
            }
            _ => return Err(invalid("subjects can't feed a stream with partitions")),
        };
        created.map_err(refused)?;
        Ok(Response::new(pb::StreamCreateResponse {}))
    }

    async fn update(
        &self,
        request: Request<pb::StreamUpdateRequest>,
    ) -> RpcResult<pb::StreamUpdateResponse> {
        let keyspace = keyspace_of(&self.client, &request, &request.get_ref().keyspace);
        let update = decode_stream_update(request.get_ref());
        keyspace.stream(request.into_inner().stream).update(update).await.map_err(refused)?;
        Ok(Response::new(pb::StreamUpdateResponse {}))
    }

    async fn set_subjects(
        &self,
        request: Request<pb::StreamSetSubjectsRequest>,
    ) -> RpcResult<pb::StreamSetSubjectsResponse> {
        let login = login_of(&request)?;
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let stream = keyspace.stream(wire.stream);
        subjects::replace(&login, &stream, &wire.subjects).await.map_err(refused)?;
        Ok(Response::new(pb::StreamSetSubjectsResponse {}))
    }

    async fn redrive(
        &self,
        request: Request<pb::StreamRedriveRequest>,
    ) -> RpcResult<pb::StreamRedriveResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let limit = (wire.limit > 0).then_some(wire.limit);
        let messages = keyspace.stream(wire.stream).redrive(limit).await.map_err(refused)?;
        Ok(Response::new(pb::StreamRedriveResponse { messages }))
    }

    async fn delete(
        &self,
        request: Request<pb::StreamDeleteRequest>,
    ) -> RpcResult<pb::StreamDeleteResponse> {
        let keyspace = keyspace_of(&self.client, &request, &request.get_ref().keyspace);
        keyspace.stream(request.into_inner().stream).delete().await.map_err(refused)?;
        Ok(Response::new(pb::StreamDeleteResponse {}))
    }

    async fn publish(
        &self,
        request: Request<pb::StreamPublishRequest>,
    ) -> RpcResult<pb::StreamPublishResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let messages = decode_new_messages(wire.messages);
        let stream = keyspace.stream(wire.stream);
        if wire.job_ids {
            let published = Box::pin(stream.publish_jobs(messages)).await.map_err(refused)?;
            let messages = published.into_iter().map(jobs::encode_as_message).collect();
            return Ok(Response::new(pb::StreamPublishResponse { messages }));
        }
        let appended = stream.publish_with_partitions(messages).await;
        let encode = |(partition, Appended { offset, duplicate })| pb::PublishedMessage {
            offset,
            duplicate,
            partition,
            job: None,
        };
        let messages = appended.map_err(refused)?.into_iter().map(encode).collect();
        Ok(Response::new(pb::StreamPublishResponse { messages }))
    }

    async fn read(&self, request: Request<pb::StreamReadRequest>) -> RpcResult<Self::ReadStream> {
        let keyspace = keyspace_of(&self.client, &request, &request.get_ref().keyspace);
        let position = position(&request.get_ref().position).map_err(refused)?;
        let interval = heartbeat_interval(request.get_ref().heartbeat_ms).map_err(refused)?;
        let skips_removed = request.get_ref().skip_removed;
        let query = decode_read(request.into_inner());
        let awaited = Awaited::Stream(keyspace.name().to_owned(), query.stream.clone());
        let read = keyspace.stream(query.stream).read().resume(position);
        let read = match query.from {
            ReadFrom::Offset(offset) => read.from(offset),
            ReadFrom::Age(ms) => read.since(Duration::from_millis(ms)),
            ReadFrom::Time(ms) => read.since_time(UNIX_EPOCH + Duration::from_millis(ms)),
            ReadFrom::End => read.from_end(),
        };
        let read = if query.waits { read.follow() } else { read };
        let read = if skips_removed { read.skip_removed() } else { read };
        let read = if let Some(birth) = query.birth { read.of_birth(birth) } else { read };
        let end = self.call_end(awaited, stopping());
        let pages = streaming::spawn(end, |out| send_messages(read.start(), query.limit, out));
        let heartbeat = pb::StreamReadResponse { heartbeat: true, ..Default::default() };
        Ok(with_heartbeats(pages, interval, heartbeat))
    }

    async fn info(
        &self,
        request: Request<pb::StreamInfoRequest>,
    ) -> RpcResult<pb::StreamInfoResponse> {
        let keyspace = keyspace_of(&self.client, &request, &request.get_ref().keyspace);
        let pb::StreamInfoRequest { stream, counts_only, .. } = request.into_inner();
        let stream = keyspace.stream(stream);
        let (total, partitions, end) =
            stream.status_with_end(counts_only).await.map_err(refused)?;
        Ok(Response::new(pb::StreamInfoResponse {
            subjects: stream.subjects(),
            end: encode_position(&end, !partitions.is_empty()),
            partitions: partitions.into_iter().map(encode_stream_info).collect(),
            ..encode_stream_info(total)
        }))
    }

    async fn list(
        &self,
        request: Request<pb::StreamListRequest>,
    ) -> RpcResult<pb::StreamListResponse> {
        let keyspace = keyspace_of(&self.client, &request, &request.get_ref().keyspace);
        let mut streams = keyspace.streams().await.map_err(refused)?;
        login_of(&request)?.retain_readable(keyspace.name(), &mut streams).map_err(refused)?;
        Ok(Response::new(pb::StreamListResponse { streams }))
    }

    async fn delete_consumer(
        &self,
        request: Request<pb::StreamDeleteConsumerRequest>,
    ) -> RpcResult<pb::StreamDeleteConsumerResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let stream = keyspace.stream(wire.stream);
        stream.delete_consumer(wire.consumer).await.map_err(refused)?;
        Ok(Response::new(pb::StreamDeleteConsumerResponse {}))
    }

    async fn pause(
        &self,
        request: Request<pb::StreamPauseRequest>,
    ) -> RpcResult<pb::StreamPauseResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let (stream, consumer) = (keyspace.stream(wire.stream), wire.consumer);
        let paused = match wire.end {
            Some(End::ForMs(ms)) => stream.pause_for(consumer, Duration::from_millis(ms)).await,
            Some(End::UntilMs(ms)) => {
                stream.pause_until(consumer, UNIX_EPOCH + Duration::from_millis(ms)).await
            }
            None => stream.pause(consumer).await,
        };
        paused.map(|()| Response::new(pb::StreamPauseResponse {})).map_err(refused)
    }

    async fn resume(
        &self,
        request: Request<pb::StreamResumeRequest>,
    ) -> RpcResult<pb::StreamResumeResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let stream = keyspace.stream(wire.stream);
        stream.resume(wire.consumer).await.map_err(refused)?;
        Ok(Response::new(pb::StreamResumeResponse {}))
    }

    async fn limit(
        &self,
        request: Request<pb::StreamLimitRequest>,
    ) -> RpcResult<pb::StreamLimitResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let limits = controls::decode_limits(&wire).map_err(refused)?;
        keyspace.stream(wire.stream).limit(wire.consumer, limits).await.map_err(refused)?;
        Ok(Response::new(pb::StreamLimitResponse {}))
    }

    async fn set_schedule(
        &self,
        request: Request<pb::StreamSetScheduleRequest>,
    ) -> RpcResult<pb::ScheduleStatus> {
        let owner = login_of(&request)?.owner().map_err(refused)?;
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let schedule =
            controls::decode_schedule(wire.schedule.unwrap_or_default()).map_err(refused)?;
        let stream = keyspace.owned_by(owner).stream(wire.stream);
        let status = stream.set_schedule(wire.name, schedule).await;
        Ok(Response::new(controls::encode_status(status.map_err(refused)?)))
    }

    async fn delete_schedule(
        &self,
        request: Request<pb::StreamDeleteScheduleRequest>,
    ) -> RpcResult<pb::StreamDeleteScheduleResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let stream = keyspace.stream(wire.stream);
        stream.delete_schedule(wire.name).await.map_err(refused)?;
        Ok(Response::new(pb::StreamDeleteScheduleResponse {}))
    }

    async fn controls(
        &self,
        request: Request<pb::StreamControlsRequest>,
    ) -> RpcResult<pb::StreamControlsResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let controls = keyspace.stream(wire.stream).controls().await.map_err(refused)?;
        Ok(Response::new(controls::encode_controls(controls)))
    }

    async fn get_schedule(
        &self,
        request: Request<pb::StreamGetScheduleRequest>,
    ) -> RpcResult<pb::StreamGetScheduleResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let stream = keyspace.stream(wire.stream);
        let found = stream.schedule(wire.name).await.map_err(refused)?;
        Ok(Response::new(pb::StreamGetScheduleResponse {
            schedule: found.map(controls::encode_status),
        }))
    }

    async fn schedules(
        &self,
        request: Request<pb::StreamSchedulesRequest>,
    ) -> RpcResult<pb::StreamSchedulesResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let stream = keyspace.stream(wire.stream);
        let page = stream.schedules(wire.after, jobs::page_limit(wire.limit)).await;
        page.map(controls::encode_page).map(Response::new).map_err(refused)
    }

    async fn pause_schedule(
        &self,
        request: Request<pb::StreamPauseScheduleRequest>,
    ) -> RpcResult<pb::StreamPauseScheduleResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let stream = keyspace.stream(wire.stream);
        stream.pause_schedule(wire.name).await.map_err(refused)?;
        Ok(Response::new(pb::StreamPauseScheduleResponse {}))
    }

    async fn resume_schedule(
        &self,
        request: Request<pb::StreamResumeScheduleRequest>,
    ) -> RpcResult<pb::StreamResumeScheduleResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let stream = keyspace.stream(wire.stream);
        stream.resume_schedule(wire.name).await.map_err(refused)?;
        Ok(Response::new(pb::StreamResumeScheduleResponse {}))
    }

    async fn run_schedule(
        &self,
        request: Request<pb::StreamRunScheduleRequest>,
    ) -> RpcResult<pb::PublishedJob> {
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let id = self.id_for(wire.id.take().map(jobs::command_id), &wire);
        let stream = keyspace.with_stream_command_id(id).stream(wire.stream);
        let job = stream.run_schedule_as_job(&wire.name).await.map_err(refused)?;
        Ok(Response::new(jobs::encode_published(job)))
    }

    async fn publish_job(
        &self,
        request: Request<pb::StreamPublishJobRequest>,
    ) -> RpcResult<pb::PublishedJob> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let stream = keyspace.stream(wire.stream);
        jobs::publish(&stream, wire.message, wire.due_at_ms)
            .await
            .map(Response::new)
            .map_err(refused)
    }

    async fn list_jobs(
        &self,
        request: Request<pb::StreamListJobsRequest>,
    ) -> RpcResult<pb::StreamListJobsResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let stream = keyspace.stream(wire.stream.clone());
        jobs::list(&stream, wire).await.map(Response::new).map_err(refused)
    }

    async fn count_jobs(
        &self,
        request: Request<pb::StreamCountJobsRequest>,
    ) -> RpcResult<pb::StreamCountJobsResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let stream = keyspace.stream(wire.stream);
        let counts = stream.count_jobs(wire.consumer).await.map_err(refused)?;
        Ok(Response::new(jobs::encode_counts(&counts)))
    }

    async fn cancel_job(
        &self,
        request: Request<pb::StreamCancelJobRequest>,
    ) -> RpcResult<pb::JobOutcome> {
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let id = self.id_for(wire.id.take().map(jobs::command_id), &wire);
        let stream = keyspace.with_stream_command_id(id).stream(wire.stream);
        let job = wire.job.parse().map_err(refused)?;
        let outcome = match wire.force {
            true => stream.force_cancel_job(job).await,
            false => stream.cancel_job(job).await,
        };
        outcome.map(jobs::encode_outcome).map(Response::new).map_err(refused)
    }

    async fn publish_named_job(
        &self,
        request: Request<pb::StreamPublishNamedJobRequest>,
    ) -> RpcResult<pb::PublishedJob> {
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let id = self.id_for(wire.id.take().map(jobs::command_id), &wire);
        let stream = keyspace.with_stream_command_id(id).stream(wire.stream);
        let job = decode_named_job(wire.job).map_err(refused)?;
        let published = stream.publish_named_op(*job).await;
        published.map(jobs::encode_published).map(Response::new).map_err(refused)
    }

    async fn cancel_named_job(
        &self,
        request: Request<pb::StreamCancelNamedJobRequest>,
    ) -> RpcResult<pb::JobOutcome> {
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let id = self.id_for(wire.id.take().map(jobs::command_id), &wire);
        let stream = keyspace.with_stream_command_id(id).stream(wire.stream);
        let outcome = stream.cancel_named_job(wire.name).await;
        outcome.map(jobs::encode_outcome).map(Response::new).map_err(refused)
    }

    async fn get_job_status(
        &self,
        request: Request<pb::StreamGetJobStatusRequest>,
    ) -> RpcResult<pb::StreamGetJobStatusResponse> {
        let wait_max = time_to_serve(&request).unwrap_or(STATUS_WAIT_MAX).min(STATUS_WAIT_MAX);
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let (stream, wait) =
            (keyspace.stream(wire.stream), Duration::from_millis(wire.wait_ms).min(wait_max));
        let status = tokio::select! {
            status = Box::pin(stream.wait_for_job_status(&wire.name, &wire.known, wait)) => status,
            () = atoll_gateway::deadline::stopped(self.stop.clone()) => return Err(stopping()),
        };
        let status = status.map_err(refused)?.map(jobs::encode_status);
        Ok(Response::new(pb::StreamGetJobStatusResponse { status }))
    }

    async fn publish_join(
        &self,
        request: Request<pb::StreamPublishJoinRequest>,
    ) -> RpcResult<pb::StreamPublishJoinResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let duplicate = Box::pin(jobs::publish_join(&keyspace, wire)).await.map_err(refused)?;
        Ok(Response::new(pb::StreamPublishJoinResponse { duplicate }))
    }

    async fn run_job_now(
        &self,
        request: Request<pb::StreamRunJobNowRequest>,
    ) -> RpcResult<pb::JobOutcome> {
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let id = self.id_for(wire.id.take().map(jobs::command_id), &wire);
        let stream = keyspace.with_stream_command_id(id).stream(wire.stream);
        let outcome = stream.run_job_now(wire.job.parse().map_err(refused)?).await;
        outcome.map(jobs::encode_outcome).map(Response::new).map_err(refused)
    }

    async fn purge_jobs(
        &self,
        request: Request<pb::StreamPurgeJobsRequest>,
    ) -> RpcResult<pb::StreamPurgeJobsResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let stream = keyspace.stream(wire.stream);
        let jobs = stream.purge_jobs().await.map_err(refused)?;
        Ok(Response::new(pb::StreamPurgeJobsResponse { jobs }))
    }

    async fn purge_dead_jobs(
        &self,
        request: Request<pb::StreamPurgeDeadJobsRequest>,
    ) -> RpcResult<pb::StreamPurgeDeadJobsResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let stream = keyspace.stream(wire.stream);
        let jobs = stream.purge_dead_jobs().await.map_err(refused)?;
        Ok(Response::new(pb::StreamPurgeDeadJobsResponse { jobs }))
    }

    async fn fetch(
        &self,
        request: Request<pb::StreamFetchRequest>,
    ) -> RpcResult<pb::StreamFetchResponse> {
        let stopped = atoll_gateway::deadline::stopped(self.stop.clone());
        tokio::select! {
            response = Box::pin(fetch::run(self, request)) => response.map(Response::new),
            () = stopped => Err(stopping()),
        }
    }

    async fn ack(
        &self,
        request: Request<pb::StreamAckRequest>,
    ) -> RpcResult<pb::StreamAckResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let pb::StreamAckRequest { stream, consumer, offset, token, .. } = wire;
        let delivery = DeliveryId { stream, consumer, offset, token: Token(token) };
        let stream = keyspace.stream(delivery.stream.clone());
        stream.end_delivery(&delivery, StreamOp::Ack).await.map_err(refused)?;
        Ok(Response::new(pb::StreamAckResponse {}))
    }

    async fn nak(
        &self,
        request: Request<pb::StreamNakRequest>,
    ) -> RpcResult<pb::StreamNakResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let pb::StreamNakRequest { stream, consumer, offset, token, pause_ms, reason, .. } = wire;
        let delivery = DeliveryId { stream, consumer, offset, token: Token(token) };
        let stream = keyspace.stream(delivery.stream.clone());
        let nak = |delivery| stream.nak_op(delivery, pause_ms, &reason);
        stream.end_delivery(&delivery, nak).await.map_err(refused)?;
        Ok(Response::new(pb::StreamNakResponse {}))
    }

    async fn reject(
        &self,
        request: Request<pb::StreamRejectRequest>,
    ) -> RpcResult<pb::StreamRejectResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let pb::StreamRejectRequest { stream, consumer, offset, token, reason, .. } = wire;
        let delivery = DeliveryId { stream, consumer, offset, token: Token(token) };
        let stream = keyspace.stream(delivery.stream.clone());
        let reject =
            |delivery| StreamOp::Reject { delivery, reason: cut_error(&reason).to_owned() };
        stream.end_delivery(&delivery, reject).await.map_err(refused)?;
        Ok(Response::new(pb::StreamRejectResponse {}))
    }

    async fn postpone(
        &self,
        request: Request<pb::StreamPostponeRequest>,
    ) -> RpcResult<pb::StreamPostponeResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let until = decode_postponement(wire.delay_ms, wire.due_at_ms).map_err(refused)?;
        let pb::StreamPostponeRequest { stream, consumer, offset, token, .. } = wire;
        let delivery = DeliveryId { stream, consumer, offset, token: Token(token) };
        let stream = keyspace.stream(delivery.stream.clone());
        let postpone = |delivery| StreamOp::Postpone { delivery, until };
        stream.end_delivery(&delivery, postpone).await.map_err(refused)?;
        Ok(Response::new(pb::StreamPostponeResponse {}))
    }

    async fn leave(
        &self,
        request: Request<pb::StreamLeaveRequest>,
    ) -> RpcResult<pb::StreamLeaveResponse> {
        fetch::leave(self, request).await?;
        Ok(Response::new(pb::StreamLeaveResponse {}))
    }

    async fn consume(
        &self,
        request: Request<Streaming<pb::StreamConsumeRequest>>,
    ) -> RpcResult<Self::ConsumeStream> {
        let login = login_of(&request)?;
        let owner = login.owner().map_err(refused)?;
        let mut requests = request.into_inner();
        let first = requests.message().await?.and_then(|first| first.request);
        let Some(IncomingCall::Join(join)) = first else {
            let text = "the first request of a worker must join a consumer";
            return Err(invalid(text));
        };
        let keyspace = keyspace_of(&self.client, &Request::new(()), &join.keyspace).owned_by(owner);
        let held = Deliveries::new(keyspace.stream(join.stream.clone()), join.consumer.clone());
        let confirms = join.confirm;
        let interval = heartbeat_interval(join.heartbeat_ms).map_err(refused)?;
        let silence_limit = login.remote().silence_limits.add(ttl_of(&join));
        let awaited = Awaited::Stream(keyspace.name().to_owned(), join.stream.clone());
        let cut_off = cut_off(self.ctx.clone(), self.client.clone(), awaited);
        let consumer = start(&keyspace, join).await.map_err(refused)?;
        let stop = self.stop.clone();
        let responses = streaming::spawn_to_end(|out| async move {
            let _silence_limit = silence_limit;
            tokio::select! {
                () = consume::run(consumer, held, requests, (&out, confirms), stop) => {}
                // Nothing can be handed back: the messages go to others when the worker's lease ends.
                failure = cut_off => out.fail(refused(failure)).await,
            }
        });
        let heartbeat = pb::StreamConsumeResponse::default();
        Ok(with_heartbeats(responses, interval, heartbeat))
    }
}

/// A bare offset is left out, since a node of 0.5.0 would refuse it as a position.
fn encode_position(position: &StreamPosition, has_partitions: bool) -> String {
    let is_offset = !has_partitions && position.stream_id().is_none();
    if is_offset { String::new() } else { position.to_string() }
}

/// Sends a reader's messages page by page.
async fn send_messages(
    mut reader: MessageReader,
    mut left: u64,
    out: Responder<pb::StreamReadResponse>,
) -> Result<(), Status> {
    let memory = CallMemory::current();
    while left > 0
        && let Some(page) = reader.next_page().await
    {
        let is_refused = page.as_ref().is_err_and(|failure| failure.code == Code::Overloaded);
        if is_refused && !memory.has_room(PAGE_BYTES, Fetch::Ahead) {
            drop(memory.reserve(PAGE_BYTES).await);
            continue;
        }
        let (mut page, resume) = page.map_err(refused)?;
        let count = usize::try_from(left).unwrap_or(usize::MAX);
        let resume = page.messages.get(count).map_or(resume, |unsent| unsent.offset);
        page.messages.truncate(count);
        left -= page.messages.len() as u64;
        let partition = reader.partition();
        let position = reader.position().map(|it| it.with_next(partition, resume));
        let position =
            position.map(|it| encode_position(&it, partition.is_some())).unwrap_or_default();
        let page = atoll_transport::call::encode_messages(page, resume);
        out.send_and_pause(pb::StreamReadResponse { partition, position, ..page }).await?;
    }
    Ok(())
}

fn position(text: &str) -> Result<StreamPosition, Failure> {
    if text.is_empty() { Ok(StreamPosition::default()) } else { text.parse() }
}

fn ttl_of(join: &pb::StreamJoin) -> Duration {
    if join.ttl_ms == 0 { TTL } else { Duration::from_millis(join.ttl_ms).clamp(TTL_MIN, TTL_MAX) }
}

fn check_join(join: &pb::StreamJoin) -> Result<(), Failure> {
    let text = match join {
        pb::StreamJoin { worker: Some(_), .. } => {
            "join refused: its field worker is for sessions".to_owned()
        }
        pb::StreamJoin { ttl_ms, .. } if Duration::from_millis(*ttl_ms) > TTL_MAX => {
            format!("join refused: ttl_ms is {ttl_ms}, limit {}", TTL_MAX.as_millis())
        }
        _ => return Ok(()),
    };
    Err(Failure::new(Code::InvalidArgument, text))
}

async fn start(keyspace: &Keyspace, join: pb::StreamJoin) -> Result<Consumer, Failure> {
    check_join(&join)?;
    if join.runner || join.backoff.is_some() {
        return Err(Failure::new(
            Code::InvalidArgument,
            "join refused: runner and backoff are for Fetch",
        ));
    }
    let ttl = ttl_of(&join);
    let mut consumer = keyspace.stream(join.stream).consumer(join.consumer).ttl(ttl);
    consumer = consumer.from_position(position(&join.position)?).prefetch(match join.prefetch {
        0 => PREFETCH,
        prefetch => u64::from(prefetch),
    });
    if join.by_key {
        consumer = consumer.by_key();
    }
    if let Some(offset) = join.from {
        consumer = consumer.from(offset);
    }
    if let Some(tries) = join.tries {
        consumer = consumer.tries(tries);
    }
    if let Some(ms) = join.hold_ms {
        consumer = consumer.hold(Duration::from_millis(ms));
    }
    consumer.start().await
}
