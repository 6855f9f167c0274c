//! The JSON of etcd 3.5's gRPC gateway, below `/v3/`.

use bytes::Bytes;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::{Value, json};
use tonic::Status;

use super::http_status::http_status;
use crate::etcd::methods::METHODS;

/// Returns the part of a path below the API's prefix, if it has that prefix.
pub(super) fn route(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

pub(super) fn grpc_path(json_path: &str) -> Option<&'static str> {
    let route = route(json_path)?;
    METHODS.iter().find(|(_, routes)| routes.contains(&route)).map(|(path, _)| *path)
}

/// Returns the routes of a gRPC method.
pub(super) fn routes_of(grpc_path: &str) -> impl Iterator<Item = String> {
    let methods = METHODS.iter().filter(move |(path, _)| *path == grpc_path);
    methods.flat_map(|(_, routes)| *routes).map(|route| format!("/v3/{route}"))
}

/// Reads the first JSON value of `text`. No value is an empty message.
pub(super) fn read(schema: MessageDescriptor, text: &[u8]) -> Result<DynamicMessage, Status> {
    let invalid = |error| Status::invalid_argument(format!("invalid JSON request: {error}"));
    let first = serde_json::Deserializer::from_slice(text).into_iter::<Value>().next();
    let mut value = match first.transpose().map_err(invalid)? {
        None | Some(Value::Null) => return Ok(DynamicMessage::new(schema)),
        Some(value) => value,
    };
    remove_unknown_fields(&schema, &mut value);
    DynamicMessage::deserialize(schema, value).map_err(invalid)
}

/// Writes a response. That of a stream is a line `{"result":...}`.
pub(super) fn write(message: &DynamicMessage, is_stream: bool) -> Result<Bytes, Status> {
    let (before, after) = if is_stream { ("{\"result\":", "}\n") } else { ("", "") };
    let mut text = Vec::from(before);
    let options = SerializeOptions::new().use_proto_field_name(true);
    message
        .serialize_with_options(&mut serde_json::Serializer::new(&mut text), &options)
        .map_err(|error| Status::internal(error.to_string()))?;
    text.extend_from_slice(after.as_bytes());
    // Only its length counts against the memory for responses.
    text.shrink_to_fit();
    Ok(text.into())
}

/// The body of a call that has failed.
pub(super) fn error(status: &Status) -> Bytes {
    let (text, code) = (status.message(), status.code() as i32);
    json!({ "error": text, "code": code, "message": text }).to_string().into()
}

/// The last line of a stream that fails.
pub(super) fn stream_error(status: &Status) -> Bytes {
    let http = http_status(status);
    let error = json!({
        "grpc_code": status.code() as i32,
        "http_code": http.as_u16(),
        "message": status.message(),
        "http_status": http.canonical_reason(),
    });
    format!("{{\"error\":{error}}}\n").into()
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
