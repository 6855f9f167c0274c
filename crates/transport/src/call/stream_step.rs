//! The steps of a transaction on streams.

use atoll_api::{NewMessage, StreamStep};
use atoll_base::{Failure, Timestamp};
use atoll_wire::v1 as pb;

use super::malformed;
use super::stream::{decode_new_messages, encode_delivery_id, encode_new_message};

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

pub(super) fn encode_step(step: StreamStep) -> pb::txn_step::Step {
    use pb::txn_step::Step;
    match step {
        StreamStep::Publish { stream, message } => {
            let (keyspace, messages) = (String::new(), vec![encode_new_message(message)]);
            Step::Publish(pb::StreamPublishRequest { keyspace, stream, messages })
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
        StreamStep::Cancel { stream, job } => {
            Step::Cancel(pb::StreamCancel { stream, job: job.to_string() })
        }
        StreamStep::PublishAt { stream, message, due } => {
            let message = Some(encode_new_message(NewMessage { delay_ms: 0, ..message }));
            Step::PublishAt(pb::StreamPublishAt { stream, message, due_at_ms: due.0 })
        }
    }
}
