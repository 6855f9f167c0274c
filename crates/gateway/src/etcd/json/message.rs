//! Converts one message between JSON and protobuf, by its schema.

use bytes::Bytes;
use prost_reflect::{DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions};
use serde_json::Value;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::frames::framed;

/// Larger messages are converted on a worker thread.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Values in a request. A parsed value can take a hundred times the size of its text.
const VALUES_MAX: usize = 50_000;

/// Limits the conversions on worker threads, whose memory no budget counts.
static WORKERS: Semaphore = Semaphore::const_new(2);

/// Returns the gRPC frame for the first JSON value of `text`. No value is an empty message.
pub(super) async fn from_json(schema: MessageDescriptor, text: Bytes) -> Result<Bytes, Status> {
    convert(text.len(), move || {
        // Base64 has none of these.
        if text.iter().filter(|byte| matches!(byte, b'{' | b'[' | b',')).count() > VALUES_MAX {
            let text = format!("JSON request refused: it has over {VALUES_MAX} values");
            return Err(Status::resource_exhausted(text));
        }
        let invalid = |error| Status::invalid_argument(format!("invalid JSON request: {error}"));
        let first = serde_json::Deserializer::from_slice(&text).into_iter::<Value>().next();
        let mut value = match first.transpose().map_err(invalid)? {
            None | Some(Value::Null) => return Ok(framed(&())),
            Some(value) => value,
        };
        remove_unknown_fields(&schema, &mut value);
        Ok(framed(&DynamicMessage::deserialize(schema, value).map_err(invalid)?))
    })
    .await
}

/// Returns a response of `method` as JSON; that of a stream is a line `{"result":...}`.
pub(super) async fn to_json(method: MethodDescriptor, encoded: Bytes) -> Result<Bytes, Status> {
    convert(encoded.len(), move || {
        let message = DynamicMessage::decode(method.output(), encoded)
            .map_err(|error| Status::internal(error.to_string()))?;
        let (before, after) =
            if method.is_server_streaming() { ("{\"result\":", "}\n") } else { ("", "") };
        let mut text = Vec::from(before);
        let options = SerializeOptions::new().use_proto_field_name(true);
        message
            .serialize_with_options(&mut serde_json::Serializer::new(&mut text), &options)
            .map_err(|error| Status::internal(error.to_string()))?;
        text.extend_from_slice(after.as_bytes());
        Ok(text.into())
    })
    .await
}

async fn convert(
    bytes: usize,
    work: impl FnOnce() -> Result<Bytes, Status> + Send + 'static,
) -> Result<Bytes, Status> {
    if bytes <= INLINE_BYTES_MAX {
        return work();
    }
    let permit = WORKERS.acquire().await;
    // The thread owns the permit: it continues when its caller disconnects.
    let converted = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    converted.await.map_err(|error| Status::internal(error.to_string()))?
}

/// etcd ignores unknown fields. The library's option for that would also ignore a misspelled enum
/// value, and so change the meaning of a comparison.
fn remove_unknown_fields(schema: &MessageDescriptor, value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|it| remove_unknown_fields(schema, it)),
        Value::Object(fields) => fields.retain(|name, value| {
            let field = schema.get_field_by_name(name);
            let Some(field) = field.or_else(|| schema.get_field_by_json_name(name)) else {
                return false;
            };
            if let Some(schema) = field.kind().as_message() {
                remove_unknown_fields(schema, value);
            }
            true
        }),
        _ => {}
    }
}
