//! Encoding and decoding of stream commands, queries and responses.

use atoll_api::control_op::ScheduleRange;
use atoll_api::queue_op::{FindJob, FoundJob, FoundJobs, JobsQuery};
use atoll_api::stream_op::HeldDeliveries;
use atoll_api::{
    Appended, ConsumerInfo, Delivery, DeliveryId, Header, JoinOp, Message, MessagePage, NewMessage,
    Reply, Retention, StreamInfo, StreamOp, StreamOptions, StreamReply, StreamStatus, StreamUpdate,
    Token, Worker,
};
use atoll_base::{Code, Failure, LeaseId, Timestamp};
use atoll_cluster::{
    MessagesQuery, ReadFrom, RequestBody, ResponseBody, StreamQuery, StreamQueryResponse,
};
use atoll_wire::v1 as pb;
use pb::stream_command::Command;
use pb::stream_query::Query;
use pb::stream_query_response::Response as WireResponse;
use pb::stream_read_request::From;

use super::encoded::{decode, encode};
use super::{controls, malformed, pull};

const NO_POSITION: &str = "a call to a shard takes no position: use the service Streams";

fn some(value: u64) -> Option<u64> {
    (value != 0).then_some(value)
}

/// Decodes a stream's retention options.
#[must_use]
pub fn decode_stream_options(wire: Option<pb::StreamOptions>) -> StreamOptions {
    let wire = wire.unwrap_or_default();
    StreamOptions {
        retention: if wire.work { Retention::Work } else { Retention::Limits },
        max_age_ms: some(wire.max_age_ms),
        max_bytes: some(wire.max_bytes).unwrap_or(StreamOptions::default().max_bytes),
        max_messages: some(wire.max_messages),
    }
}

/// Decodes the new limits of a stream.
#[must_use]
pub fn decode_stream_update(wire: &pb::StreamUpdateRequest) -> StreamUpdate {
    let mut update = StreamUpdate::default();
    update.max_age_ms = wire.max_age_ms;
    update.max_bytes = wire.max_bytes;
    update.max_messages = wire.max_messages;
    update
}

/// Encodes a stream's retention options.
#[must_use]
pub fn encode_stream_options(options: StreamOptions) -> pb::StreamOptions {
    pb::StreamOptions {
        work: options.retention == Retention::Work,
        max_age_ms: options.max_age_ms.unwrap_or(0),
        max_bytes: options.max_bytes,
        max_messages: options.max_messages.unwrap_or(0),
    }
}

fn encode_headers(headers: Vec<Header>) -> Vec<pb::MessageHeader> {
    headers.into_iter().map(|(name, value)| pb::MessageHeader { name, value }).collect()
}

fn decode_headers(wire: Vec<pb::MessageHeader>) -> Vec<Header> {
    wire.into_iter().map(|header| (header.name, header.value)).collect()
}

/// Decodes the messages of a publish request.
#[must_use]
pub fn decode_new_messages(wire: Vec<pb::NewStreamMessage>) -> Vec<NewMessage> {
    let message = |wire: pb::NewStreamMessage| NewMessage {
        subject: wire.subject,
        key: wire.key,
        id: Some(wire.id).filter(|id| !id.is_empty()),
        headers: decode_headers(wire.headers),
        body: wire.body,
        delay_ms: wire.delay_ms,
    };
    wire.into_iter().map(message).collect()
}

/// Encodes a message to publish.
#[must_use]
pub fn encode_new_message(message: NewMessage) -> pb::NewStreamMessage {
    pb::NewStreamMessage {
        subject: message.subject,
        key: message.key,
        id: message.id.unwrap_or_default(),
        headers: encode_headers(message.headers),
        body: message.body,
        delay_ms: message.delay_ms,
    }
}

/// Encodes a message.
#[must_use]
pub fn encode_message(message: Message) -> pb::StreamMessage {
    pb::StreamMessage {
        offset: message.offset,
        appended_at_ms: message.appended_at.0,
        subject: message.subject,
        key: message.key,
        headers: encode_headers(message.headers),
        body: message.body,
        delay_ms: message.delay_ms,
    }
}

fn decode_message(wire: pb::StreamMessage) -> Message {
    Message {
        offset: wire.offset,
        appended_at: Timestamp(wire.appended_at_ms),
        subject: wire.subject,
        key: wire.key,
        headers: decode_headers(wire.headers),
        body: wire.body,
        delay_ms: wire.delay_ms,
    }
}

fn encode_worker(worker: Worker) -> Option<pb::StreamWorker> {
    Some(pb::StreamWorker { lease: worker.lease.0, number: worker.number })
}

fn decode_worker(wire: Option<pb::StreamWorker>) -> Result<Worker, Failure> {
    match wire.unwrap_or_default() {
        pb::StreamWorker { lease: 0, .. } => Err(malformed("worker refused: it names no lease")),
        pb::StreamWorker { lease, number } => Ok(Worker { lease: LeaseId(lease), number }),
    }
}

pub(super) fn encode_delivery_id(delivery: DeliveryId) -> pb::StreamAck {
    let DeliveryId { stream, consumer, offset, token } = delivery;
    pb::StreamAck { offset, token: token.0, stream, consumer }
}

pub(super) fn decode_delivery_id(wire: pb::StreamAck) -> DeliveryId {
    let pb::StreamAck { offset, token, stream, consumer } = wire;
    DeliveryId { stream, consumer, offset, token: Token(token) }
}

pub(super) fn decode_command(wire: pb::StreamCommand) -> Result<StreamOp, Failure> {
    let command = wire.command.ok_or_else(|| malformed("stream command is not known"))?;
    Ok(match command {
        Command::Create(create) if !create.subjects.is_empty() => {
            return Err(malformed("a call to a shard sets no subjects: use Streams.Create"));
        }
        Command::Create(create) if create.partitions > 0 => {
            return Err(malformed("a call to a shard creates no partitions: use Streams.Create"));
        }
        Command::Join(join) if !join.position.is_empty() => return Err(malformed(NO_POSITION)),
        Command::Create(create) => StreamOp::Create {
            stream: create.stream,
            options: decode_stream_options(create.options),
        },
        Command::Update(wire) => {
            StreamOp::Update { update: decode_stream_update(&wire), stream: wire.stream }
        }
        Command::Redrive(pb::StreamRedriveBatch { stream, before, limit }) => {
            StreamOp::Redrive { stream, before, limit }
        }
        Command::Pull(wire) => pull::decode_command(wire)?,
        Command::Delete(delete) => StreamOp::Delete { stream: delete.stream },
        Command::Publish(publish) => StreamOp::Publish {
            stream: publish.stream,
            messages: decode_new_messages(publish.messages),
        },
        Command::Join(join) => StreamOp::Join(JoinOp {
            stream: join.stream,
            consumer: join.consumer,
            worker: decode_worker(join.worker)?,
            prefetch: u64::from(join.prefetch),
            from: join.from,
            by_key: join.by_key,
            tries: join.tries,
            hold_ms: join.hold_ms,
            reports: false,
            may_lapse: false,
            is_runner: false,
        }),
        Command::Leave(leave) => StreamOp::Leave {
            stream: leave.stream,
            consumer: leave.consumer,
            worker: decode_worker(leave.worker)?,
        },
        Command::Ack(ack) => StreamOp::Ack(decode_delivery_id(ack)),
        Command::Nak(nak) if !nak.reason.is_empty() => {
            return Err(malformed("a nak with a reason is sent as an encoded command"));
        }
        Command::Nak(nak) => {
            let delivery = decode_delivery_id(nak.delivery.unwrap_or_default());
            StreamOp::Nak { delivery, pause_ms: nak.pause_ms }
        }
        Command::DeleteConsumer(delete) => {
            StreamOp::DeleteConsumer { stream: delete.stream, consumer: delete.consumer }
        }
    })
}

/// Returns `None` for a command without a protobuf message. New commands get none.
pub(super) fn encode_command(op: StreamOp) -> Option<pb::StreamCommand> {
    let keyspace = String::new();
    let command = match op {
        StreamOp::Create { stream, options } => {
            let options = Some(encode_stream_options(options));
            Command::Create(pb::StreamCreateRequest {
                keyspace,
                stream,
                options,
                subjects: Vec::new(),
                partitions: 0,
            })
        }
        StreamOp::Update { stream, update } => Command::Update(pb::StreamUpdateRequest {
            keyspace,
            stream,
            max_age_ms: update.max_age_ms,
            max_bytes: update.max_bytes,
            max_messages: update.max_messages,
        }),
        StreamOp::Redrive { stream, before, limit } => {
            Command::Redrive(pb::StreamRedriveBatch { stream, before, limit })
        }
        StreamOp::Delete { stream } => {
            Command::Delete(pb::StreamDeleteRequest { keyspace, stream })
        }
        StreamOp::Publish { stream, messages } => {
            let messages = messages.into_iter().map(encode_new_message).collect();
            Command::Publish(pb::StreamPublishRequest {
                keyspace,
                stream,
                messages,
                job_ids: false,
            })
        }
        StreamOp::Join(join) if !join.reports && !join.may_lapse && !join.is_runner => {
            Command::Join(pb::StreamJoin {
                runner: false,
                backoff: None,
                keyspace,
                stream: join.stream,
                consumer: join.consumer,
                prefetch: u32::try_from(join.prefetch).unwrap_or(u32::MAX),
                from: join.from,
                by_key: join.by_key,
                tries: join.tries,
                hold_ms: join.hold_ms,
                worker: encode_worker(join.worker),
                position: String::new(),
                confirm: false,
                ttl_ms: 0,
                heartbeat_ms: 0,
            })
        }
        StreamOp::Leave { stream, consumer, worker } => {
            Command::Leave(pb::StreamLeave { stream, consumer, worker: encode_worker(worker) })
        }
        StreamOp::Ack(delivery) => Command::Ack(encode_delivery_id(delivery)),
        StreamOp::Nak { delivery, pause_ms } => Command::Nak(pb::StreamNak {
            delivery: Some(encode_delivery_id(delivery)),
            pause_ms,
            reason: String::new(),
        }),
        StreamOp::DeleteConsumer { stream, consumer } => {
            Command::DeleteConsumer(pb::StreamDeleteConsumerRequest { keyspace, stream, consumer })
        }
        StreamOp::Pull { stream, op } => Command::Pull(pull::encode_command(stream, &op)),
        _ => return None,
    };
    Some(pb::StreamCommand { command: Some(command) })
}

/// Encodes the offsets of published messages.
#[must_use]
pub fn encode_published(all: Vec<Appended>) -> pb::StreamPublishResponse {
    let one = |Appended { offset, duplicate }| pb::PublishedMessage {
        offset,
        duplicate,
        partition: None,
        job: None,
    };
    pb::StreamPublishResponse { messages: all.into_iter().map(one).collect() }
}

pub(super) fn encode_reply(reply: StreamReply) -> pb::StreamReply {
    use pb::stream_reply::Reply;
    let reply = match reply {
        StreamReply::Done => Reply::Done(pb::StreamDone {}),
        StreamReply::Published(all) => Reply::Published(encode_published(all)),
        StreamReply::Joined { cursor } => Reply::Joined(pb::StreamJoined { cursor }),
    };
    pb::StreamReply { reply: Some(reply) }
}

pub(super) fn encode_step_result(reply: StreamReply) -> pb::txn_step_result::Result {
    use pb::txn_step_result::Result;
    match reply {
        StreamReply::Published(all) => Result::Publish(encode_published(all)),
        StreamReply::Done | StreamReply::Joined { .. } => Result::Ack(pb::StreamDone {}),
    }
}

pub(super) fn decode_published(wire: pb::StreamPublishResponse) -> StreamReply {
    let one =
        |wire: pb::PublishedMessage| Appended { offset: wire.offset, duplicate: wire.duplicate };
    StreamReply::Published(wire.messages.into_iter().map(one).collect())
}

fn unknown_response() -> Failure {
    Failure::new(Code::Internal, "stream response has a missing or unknown body")
}

pub(super) fn decode_reply(wire: pb::StreamReply) -> Result<ResponseBody, Failure> {
    use pb::stream_reply::Reply as Wire;
    let reply = match wire.reply.ok_or_else(unknown_response)? {
        Wire::Done(pb::StreamDone {}) => StreamReply::Done,
        Wire::Pull(encoded) => return pull::decode_reply(encoded),
        Wire::Published(all) => decode_published(all),
        Wire::Joined(pb::StreamJoined { cursor }) => StreamReply::Joined { cursor },
    };
    Ok(ResponseBody::Command(Reply::Stream(reply)))
}

/// Decodes a stream read request.
#[must_use]
pub fn decode_read(wire: pb::StreamReadRequest) -> MessagesQuery {
    MessagesQuery {
        stream: wire.stream,
        birth: some(wire.birth),
        from: match wire.from {
            Some(From::Offset(offset)) => ReadFrom::Offset(offset),
            Some(From::AgeMs(ms)) => ReadFrom::Age(ms),
            Some(From::TimeMs(ms)) => ReadFrom::Time(ms),
            Some(From::End(true)) => ReadFrom::End,
            Some(From::End(false)) | None => ReadFrom::Offset(0),
        },
        limit: some(wire.limit).unwrap_or(u64::MAX),
        waits: wire.follow,
    }
}

fn encode_read(query: MessagesQuery) -> pb::StreamReadRequest {
    pb::StreamReadRequest {
        skip_removed: false,
        keyspace: String::new(),
        stream: query.stream,
        from: Some(match query.from {
            ReadFrom::Offset(offset) => From::Offset(offset),
            ReadFrom::Age(ms) => From::AgeMs(ms),
            ReadFrom::Time(ms) => From::TimeMs(ms),
            ReadFrom::End => From::End(true),
        }),
        limit: query.limit,
        follow: query.waits,
        birth: query.birth.unwrap_or(0),
        position: String::new(),
        heartbeat_ms: 0,
    }
}

pub(super) fn decode_query(wire: pb::StreamQuery) -> Result<RequestBody, Failure> {
    let query = wire.query.ok_or_else(|| malformed("stream query is not known"))?;
    Ok(RequestBody::Stream(match query {
        Query::Messages(read) if !read.position.is_empty() => return Err(malformed(NO_POSITION)),
        Query::Messages(read) => StreamQuery::Messages(decode_read(read)),
        Query::Deliveries(wire) => {
            let pb::StreamDeliveriesRequest { stream, consumer, worker, after, tokens_only } = wire;
            let (worker, after) = (decode_worker(worker)?, Token(after));
            match tokens_only {
                true => StreamQuery::Held { stream, consumer, worker, after },
                false => StreamQuery::Deliveries { stream, consumer, worker, after },
            }
        }
        Query::Job(pb::StreamPull { stream, encoded }) => {
            let which = decode("query of a job", encoded, FindJob::decode, Code::InvalidArgument)?;
            StreamQuery::Job { stream, which }
        }
        Query::Info(pb::StreamInfoRequest { stream, counts_only, .. }) => {
            StreamQuery::Info { stream, counts_only, without_deferred: wire.without_deferred }
        }
        Query::Controls(pb::StreamControlsQuery { stream, only, after, limit }) => {
            StreamQuery::Controls { stream, only, range: ScheduleRange { after, limit } }
        }
        Query::Jobs(pb::StreamPull { stream, encoded }) => {
            let query = decode("query of jobs", encoded, JobsQuery::decode, Code::InvalidArgument)?;
            StreamQuery::Jobs { stream, query }
        }
        Query::Birth(pb::StreamBirthQuery { stream, reached }) => {
            StreamQuery::Birth { stream, reached }
        }
        Query::List(_) => StreamQuery::List,
        Query::Pull(wire) => pull::decode_query(wire)?,
        Query::Targets(wire) => StreamQuery::Targets(wire.subjects),
    }))
}

pub(super) fn encode_query(query: StreamQuery) -> pb::StreamQuery {
    let keyspace = String::new();
    let without_deferred = matches!(query, StreamQuery::Info { without_deferred: true, .. });
    let tokens_only = matches!(query, StreamQuery::Held { .. });
    let query = match query {
        StreamQuery::Messages(query) => Query::Messages(encode_read(query)),
        StreamQuery::Job { stream, which } => {
            Query::Job(pb::StreamPull { stream, encoded: encode(|w| which.encode(w)) })
        }
        StreamQuery::Held { stream, consumer, worker, after }
        | StreamQuery::Deliveries { stream, consumer, worker, after } => {
            let worker = encode_worker(worker);
            let after = after.0;
            Query::Deliveries(pb::StreamDeliveriesRequest {
                stream,
                consumer,
                worker,
                after,
                tokens_only,
            })
        }
        StreamQuery::Info { stream, counts_only, .. } => {
            Query::Info(pb::StreamInfoRequest { keyspace, stream, counts_only })
        }
        StreamQuery::Controls { stream, only, range: ScheduleRange { after, limit } } => {
            Query::Controls(pb::StreamControlsQuery { stream, only, after, limit })
        }
        StreamQuery::Jobs { stream, query } => {
            Query::Jobs(pb::StreamPull { stream, encoded: encode(|w| query.encode(w)) })
        }
        StreamQuery::Birth { stream, reached } => {
            Query::Birth(pb::StreamBirthQuery { stream, reached })
        }
        StreamQuery::List => Query::List(pb::StreamListRequest { keyspace }),
        StreamQuery::Pull { stream, query } => Query::Pull(pull::encode_query(stream, &query)),
        StreamQuery::Targets(subjects) => Query::Targets(pb::StreamTargets { subjects }),
    };
    pb::StreamQuery { query: Some(query), without_deferred }
}

/// Encodes a page of messages.
#[must_use]
pub fn encode_messages(page: MessagePage, resume: u64) -> pb::StreamReadResponse {
    pb::StreamReadResponse {
        messages: page.messages.into_iter().map(encode_message).collect(),
        first: page.first,
        next: page.next,
        birth: page.birth,
        resume,
        partition: None,
        position: String::new(),
        heartbeat: false,
    }
}

/// Encodes a delivery as a shard has it.
#[must_use]
pub fn encode_delivery(delivery: Delivery) -> pb::StreamDelivery {
    let Delivery {
        token,
        failures,
        message,
        hold_ms,
        by_key,
        is_suspect: suspect,
        is_rate_limited,
        stream_checksum,
    } = delivery;
    let message = Some(encode_message(message));
    pb::StreamDelivery {
        token: token.0,
        failures,
        message,
        hold_ms,
        by_key,
        partition: None,
        suspect,
        rate_limited: is_rate_limited,
        stream_checksum,
        job: String::new(),
        queue: 0,
        retries: None,
    }
}

fn decode_delivery(wire: pb::StreamDelivery) -> Result<Delivery, Failure> {
    let pb::StreamDelivery {
        queue: _,
        retries: _,
        token,
        failures,
        message,
        hold_ms,
        by_key,
        partition: _,
        suspect,
        rate_limited,
        stream_checksum,
        job: _,
    } = wire;
    let message = decode_message(message.ok_or_else(unknown_response)?);
    Ok(Delivery {
        token: Token(token),
        failures,
        message,
        hold_ms,
        by_key,
        is_suspect: suspect,
        is_rate_limited: rate_limited,
        stream_checksum,
    })
}

/// Encodes a stream's state.
#[must_use]
pub fn encode_stream_info(status: StreamStatus) -> pb::StreamInfoResponse {
    let StreamStatus { info, messages, .. } = status;
    let consumer = |info: ConsumerInfo| pb::ConsumerInfo {
        name: info.name,
        cursor: info.cursor,
        unacknowledged: info.unacknowledged,
        waiting: info.waiting,
        held: info.held,
        retrying: info.paused,
        paused: info.paused,
        delayed: info.delayed,
        spent: info.spent,
        lost: info.lost,
        failures: info.failures,
        workers: info.workers,
        by_key: info.by_key,
        tries: info.tries,
        hold_ms: info.hold_ms,
    };
    pb::StreamInfoResponse {
        subjects: Vec::new(),
        partitions: Vec::new(),
        end: String::new(),
        messages: Some(messages),
        options: Some(encode_stream_options(info.options)),
        first: info.first,
        next: info.next,
        bytes: info.bytes,
        oldest_ms: info.oldest.map(|at| at.0),
        birth: info.birth,
        consumers: info.consumers.into_iter().map(consumer).collect(),
    }
}

fn decode_info(wire: pb::StreamInfoResponse) -> StreamStatus {
    let consumer = |wire: pb::ConsumerInfo| ConsumerInfo {
        name: wire.name,
        cursor: wire.cursor,
        unacknowledged: wire.unacknowledged,
        waiting: wire.waiting,
        held: wire.held,
        paused: wire.paused,
        delayed: wire.delayed,
        spent: wire.spent,
        lost: wire.lost,
        failures: wire.failures,
        workers: wire.workers,
        by_key: wire.by_key,
        tries: wire.tries,
        hold_ms: wire.hold_ms,
    };
    // A node that does not send the number has no gaps.
    let messages = wire.messages.unwrap_or(wire.next.saturating_sub(wire.first));
    let info = StreamInfo {
        options: decode_stream_options(wire.options),
        birth: wire.birth,
        first: wire.first,
        next: wire.next,
        bytes: wire.bytes,
        oldest: wire.oldest_ms.map(Timestamp),
        consumers: wire.consumers.into_iter().map(consumer).collect(),
    };
    StreamStatus::new(info, messages)
}

pub(super) fn encode_response(response: StreamQueryResponse) -> pb::StreamQueryResponse {
    let mut started_at_ms = Vec::new();
    let response = match response {
        StreamQueryResponse::Messages { page, resume } => {
            WireResponse::Messages(encode_messages(page, resume))
        }
        StreamQueryResponse::Deliveries(all) => {
            WireResponse::Deliveries(pb::StreamConsumeResponse {
                deliveries: all.into_iter().map(encode_delivery).collect(),
                confirmations: Vec::new(),
            })
        }
        StreamQueryResponse::Info(info) => WireResponse::Info(encode_stream_info(info)),
        StreamQueryResponse::Pull(response) => WireResponse::Pull(pull::encode_response(&response)),
        StreamQueryResponse::Controls(it) => return controls::encode_response(&it),
        StreamQueryResponse::Jobs(it) => {
            started_at_ms.extend(it.jobs.iter().map(|job| job.started_at_ms.unwrap_or(0)));
            WireResponse::Jobs(encode(|w| it.encode(w)))
        }
        StreamQueryResponse::Job(it) => WireResponse::Job(encode(|w| it.encode(w))),
        StreamQueryResponse::Held(it) => WireResponse::Held(pb::StreamHeld {
            tokens: it.tokens.iter().map(|token| token.0).collect(),
            is_over_limit: it.is_over_limit,
            started: it.started.0,
        }),
        StreamQueryResponse::Birth(birth) => WireResponse::Birth(birth),
        StreamQueryResponse::Names(streams) => {
            WireResponse::List(pb::StreamListResponse { streams })
        }
    };
    pb::StreamQueryResponse { response: Some(response), schedule_list: None, started_at_ms }
}

pub(super) fn decode_response(wire: pb::StreamQueryResponse) -> Result<ResponseBody, Failure> {
    Ok(ResponseBody::Stream(match wire.response.ok_or_else(unknown_response)? {
        WireResponse::Messages(wire) => StreamQueryResponse::Messages {
            page: MessagePage {
                birth: wire.birth,
                first: wire.first,
                next: wire.next,
                messages: wire.messages.into_iter().map(decode_message).collect(),
            },
            resume: wire.resume,
        },
        WireResponse::Deliveries(wire) => StreamQueryResponse::Deliveries(
            wire.deliveries.into_iter().map(decode_delivery).collect::<Result<_, _>>()?,
        ),
        WireResponse::Info(wire) => StreamQueryResponse::Info(decode_info(wire)),
        WireResponse::Pull(encoded) => StreamQueryResponse::Pull(pull::decode_response(encoded)?),
        WireResponse::Controls(encoded) => controls::decode_response(encoded, wire.schedule_list)?,
        WireResponse::Jobs(encoded) => {
            let mut found = decode("jobs", encoded, FoundJobs::decode, Code::Internal)?;
            for (job, at) in found.jobs.iter_mut().zip(wire.started_at_ms) {
                job.started_at_ms = (at > 0).then_some(at);
            }
            StreamQueryResponse::Jobs(found)
        }
        WireResponse::Job(encoded) => {
            let found = decode("job", encoded, FoundJob::decode, Code::Internal)?;
            StreamQueryResponse::Job(Box::new(found))
        }
        WireResponse::Held(wire) => StreamQueryResponse::Held(HeldDeliveries {
            tokens: wire.tokens.into_iter().map(Token).collect(),
            started: Token(wire.started),
            is_over_limit: wire.is_over_limit,
        }),
        WireResponse::Birth(birth) => StreamQueryResponse::Birth(birth),
        WireResponse::List(wire) => StreamQueryResponse::Names(wire.streams),
    }))
}
