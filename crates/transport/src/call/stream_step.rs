//! The steps of a transaction on streams.

use atoll_api::queue_op::NamedPublish;
use atoll_api::{Expiry, NewMessage, StreamStep};
use atoll_base::{Failure, Timestamp};
use atoll_wire::v1 as pb;

use super::malformed;
use super::stream::{
    decode_delivery_id, decode_new_messages, encode_delivery_id, encode_new_message,
};

pub(super) fn decode_publish_at(wire: pb::StreamPublishAt) -> Result<StreamStep, Failure> {
    let message = decode_new_messages(Vec::from_iter(wire.message)).pop();
    let Some(message) = message.filter(|it| it.delay_ms == 0) else {
        return Err(malformed("transaction refused: publish_at needs a message without a delay"));
    };
    Ok(StreamStep::PublishAt { stream: wire.stream, message, due: Timestamp(wire.due_at_ms) })
}

pub(super) fn decode_publish_step(wire: pb::StreamPublishRequest) -> Result<StreamStep, Failure> {
    let stream = wire.stream;
    match <[NewMessage; 1]>::try_from(decode_new_messages(wire.messages)) {
        Ok([message]) => Ok(StreamStep::Publish { stream, message }),
        Err(all) => {
            let count = all.len();
            let text = format!("transaction refused: a step publishes one message, not {count}");
            Err(malformed(text))
        }
    }
}

pub(super) fn decode_reject(wire: pb::StreamReject) -> StreamStep {
    StreamStep::reject(decode_delivery_id(wire.delivery.unwrap_or_default()), &wire.reason)
}

pub(super) fn decode_postpone(wire: pb::StreamPostpone) -> Result<StreamStep, Failure> {
    let until = decode_postponement(wire.delay_ms, wire.due_at_ms)?;
    Ok(StreamStep::Postpone {
        delivery: decode_delivery_id(wire.delivery.unwrap_or_default()),
        until,
    })
}

/// Decodes the time until which a job is postponed.
///
/// # Errors
/// `InvalidArgument` unless exactly one of the two is given.
pub fn decode_postponement(
    delay_ms: Option<u64>,
    due_at_ms: Option<u64>,
) -> Result<Expiry, Failure> {
    match (delay_ms, due_at_ms) {
        (Some(ms), None) => Ok(Expiry::After(ms)),
        (None, Some(ms)) => Ok(Expiry::At(Timestamp(ms))),
        _ => Err(malformed("postponement refused: give either delay_ms or due_at_ms")),
    }
}

/// Decodes a named job.
///
/// # Errors
/// `InvalidArgument` if it has no message, or both a delay and a due time.
pub fn decode_named_job(wire: Option<pb::NamedJob>) -> Result<Box<NamedPublish>, Failure> {
    let pb::NamedJob { name, message, due_at_ms, keep_existing } = wire.unwrap_or_default();
    let Some(message) = decode_new_messages(Vec::from_iter(message)).pop() else {
        return Err(malformed("named job refused: it has no message"));
    };
    if due_at_ms.is_some() && message.delay_ms > 0 {
        return Err(malformed("named job refused: give either delay_ms or due_at_ms"));
    }
    let due = due_at_ms.map(Timestamp);
    Ok(Box::new(NamedPublish { name, message, due, keeps_existing: keep_existing, may_grow: true }))
}

/// Returns `None` for the step that no client sends.
pub(super) fn encode_step(step: StreamStep) -> Option<pb::txn_step::Step> {
    use pb::txn_step::Step;
    Some(match step {
        StreamStep::Publish { stream, message } => {
            let (keyspace, messages) = (String::new(), vec![encode_new_message(message)]);
            Step::Publish(pb::StreamPublishRequest { keyspace, stream, messages, job_ids: false })
        }
        StreamStep::Ack(delivery) => Step::Ack(encode_delivery_id(delivery)),
        StreamStep::Nak { delivery, pause_ms } => Step::Nak(pb::StreamNak {
            delivery: Some(encode_delivery_id(delivery)),
            pause_ms,
            reason: String::new(),
        }),
        StreamStep::Fail { delivery, pause_ms, reason } => Step::Nak(pb::StreamNak {
            delivery: Some(encode_delivery_id(delivery)),
            pause_ms,
            reason,
        }),
        StreamStep::Reject { delivery, reason } => {
            Step::Reject(pb::StreamReject { delivery: Some(encode_delivery_id(delivery)), reason })
        }
        StreamStep::Postpone { delivery, until } => {
            let (delay_ms, due_at_ms) = match until {
                Expiry::After(ms) => (Some(ms), None),
                Expiry::At(time) => (None, Some(time.0)),
            };
            let delivery = Some(encode_delivery_id(delivery));
            Step::Postpone(pb::StreamPostpone { delivery, delay_ms, due_at_ms })
        }
        StreamStep::Cancel { stream, job } => {
            Step::Cancel(pb::StreamCancel { stream, job: job.to_string() })
        }
        StreamStep::PublishAt { stream, message, due } => {
            let message = Some(encode_new_message(NewMessage { delay_ms: 0, ..message }));
            Step::PublishAt(pb::StreamPublishAt { stream, message, due_at_ms: due.0 })
        }
        StreamStep::PublishNamed { stream, job } => {
            let job = pb::NamedJob {
                name: job.name,
                message: Some(encode_new_message(job.message)),
                due_at_ms: job.due.map(|due| due.0),
                keep_existing: job.keeps_existing,
            };
            Step::PublishNamed(pb::StreamPublishNamed { stream, job: Some(job) })
        }
        StreamStep::CancelNamed { stream, name } => {
            Step::CancelNamed(pb::StreamCancelNamed { stream, name })
        }
        StreamStep::KeepJob { .. } => return None,
    })
}
