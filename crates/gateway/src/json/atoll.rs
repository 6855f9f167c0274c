//! The JSON of Atoll's own API, below `/v1/`.
//!
//! It is protobuf's JSON with three differences. A field of bytes is a string of text, or
//! `{"base64": ...}`. A response also has the fields whose value is the default, so that
//! `"succeeded": false` is there. An unknown field is refused, because a misspelled guard or
//! comparison would otherwise be left out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use atoll_base::{Code, Failure};
use atoll_transport::status::{
    Advice, TICKET_METADATA, advice, failure_message, from_status, to_status,
};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use bytes::Bytes;
use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage as _, Value,
};
use serde_json::{Map, Value as Json, json};
use tonic::Status;

use super::unique_fields::UniqueFields;
use crate::etcd::methods::SCHEMA;

pub(super) const PREFIX: &str = "/v1/";
/// The services for applications. The others manage the cluster, or are for the client library.
const SERVICES: [&str; 5] = ["Auth", "Coordination", "Kv", "Snapshots", "Streams"];
/// Without HTTP/2's pings, a node can't tell that the worker of this method has frozen.
const NEEDS_PINGS: &str = "/atoll.v1.Streams/Consume";
/// From here on, parsing may round a number with a point or an exponent to another whole number.
const EXACT_FLOAT_MAX: f64 = 1e15;
/// Some editors and shells begin a file with this.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The gRPC path of each route: `/v1/coordination/grant_lease` for `Coordination.GrantLease`.
static ROUTES: LazyLock<BTreeMap<String, String>> = LazyLock::new(|| {
    let mut routes = BTreeMap::new();
    let services = SCHEMA.services().filter(|it| it.package_name() == "atoll.v1");
    for service in services.filter(|it| SERVICES.contains(&it.name())) {
        for method in service.methods() {
            let route = [service.name(), method.name()].map(snake_case).join("/");
            let path = format!("/{}/{}", service.full_name(), method.name());
            routes.insert(format!("{PREFIX}{route}"), path);
        }
    }
    routes.retain(|_, path| path != NEEDS_PINGS);
    routes
});

fn snake_case(name: &str) -> String {
    let mut words = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !words.is_empty() {
            words.push('_');
        }
        words.push(letter.to_ascii_lowercase());
    }
    words
}

pub(super) fn grpc_path(route: &str) -> Option<&'static str> {
    ROUTES.get(route).map(String::as_str)
}

/// Returns the route of a gRPC method, if it has one.
pub(super) fn route_of(grpc_path: &str) -> Option<&'static str> {
    ROUTES.iter().find(|(_, path)| *path == grpc_path).map(|(route, _)| route.as_str())
}

/// The refusal of a path that is no route. It lists the routes that the caller may have meant.
pub(super) fn unknown_route(path: &str) -> Status {
    let service = path.rsplit_once('/').map_or(path, |(service, _)| service);
    let routes = ROUTES.keys().map(String::as_str);
    let mut similar: Vec<_> = routes.clone().filter(|it| it.starts_with(service)).collect();
    if similar.is_empty() {
        similar.extend(routes);
    }
    refused(Code::NotFound, format!("{path:.100} is no route; there are {}", similar.join(", ")))
}

pub(super) fn refused(code: Code, text: String) -> Status {
    to_status(&Failure::new(code, text))
}

/// Reads a request. An empty text is an empty message.
pub(super) fn read(schema: MessageDescriptor, text: &[u8]) -> Result<DynamicMessage, Status> {
    let text = text.trim_prefix(BYTE_ORDER_MARK);
    if text.trim_ascii().is_empty() {
        return Ok(DynamicMessage::new(schema));
    }
    let json = match std::str::from_utf8(text) {
        Ok(text) => serde_json::from_str::<UniqueFields>(text)
            .and_then(|_| serde_json::from_str(text))
            .map_err(|error| error.to_string()),
        Err(error) => Err(format!("it must be uncompressed UTF-8, but has an {error}")),
    };
    let message = json.and_then(|json| read_message(schema, json, "request"));
    message.map_err(|why| refused(Code::InvalidArgument, format!("invalid JSON request: {why}")))
}

/// `place` says where the message is in the request. The parser has limited the depth.
fn read_message(
    schema: MessageDescriptor,
    json: Json,
    place: &str,
) -> Result<DynamicMessage, String> {
    let Json::Object(fields) = json else { return Err(format!("{place} must be an object")) };
    let mut message = DynamicMessage::new(schema.clone());
    let mut given = BTreeSet::new();
    for (name, json) in fields.into_iter().filter(|(_, json)| !json.is_null()) {
        let field =
            schema.get_field_by_name(&name).or_else(|| schema.get_field_by_json_name(&name));
        let Some(field) = field else {
            let known: Vec<_> = schema.fields().map(|it| it.name().to_owned()).collect();
            return Err(format!("{place} has no field {name:.100}; it has {}", known.join(", ")));
        };
        // A field has two spellings, such as `ttl_ms` and `ttlMs`.
        if !given.insert(field.number()) {
            return Err(format!("{place} has the field {} twice", field.name()));
        }
        let mut choices =
            field.containing_oneof().into_iter().flat_map(|it| Vec::from_iter(it.fields()));
        if let Some(other) = choices.find(|it| message.has_field(it)) {
            return Err(format!("{place} has both {} and {name}", other.name()));
        }
        message.set_field(&field, read_field(&field, json, &format!("{place}.{name}"))?);
    }
    if deletes_empty_prefix(&message) {
        let advice = r#"to delete all keys, use "end": {"unbounded": true}"#;
        return Err(format!("{place} deletes by an empty prefix; {advice}"));
    }
    Ok(message)
}

/// An unset variable of a script must not empty a keyspace.
fn deletes_empty_prefix(message: &DynamicMessage) -> bool {
    let is_prefix = |end: &Value| end.as_message()?.get_field_by_name("prefix")?.as_bool();
    message.descriptor().name() == "DeleteRequest"
        && !message.has_field_by_name("start")
        && message.get_field_by_name("end").and_then(|end| is_prefix(&end)) == Some(true)
}

fn read_field(field: &FieldDescriptor, json: Json, place: &str) -> Result<Value, String> {
    match json {
        Json::Array(items) if field.is_list() => {
            let item = |(at, json)| read_value(field.kind(), json, &format!("{place}[{at}]"));
            items.into_iter().enumerate().map(item).collect::<Result<_, _>>().map(Value::List)
        }
        _ if field.is_list() => Err(format!("{place} must be an array")),
        json => read_value(field.kind(), json, place),
    }
}

fn read_value(kind: Kind, json: Json, place: &str) -> Result<Value, String> {
    let number = || json.as_u64().or_else(|| read_whole(&json));
    let (value, expected): (_, String) = match kind {
        Kind::Message(schema) => return read_message(schema, json, place).map(Value::Message),
        Kind::Bytes => return read_bytes(json, place).map(Value::Bytes),
        Kind::String => (json.as_str().map(|it| Value::String(it.into())), "a string".into()),
        Kind::Bool => (json.as_bool().map(Value::Bool), "true or false".into()),
        Kind::Double => {
            let value = json.as_f64().or_else(|| json.as_str()?.parse().ok());
            (value.map(Value::F64), "a number".into())
        }
        Kind::Uint64 | Kind::Fixed64 => {
            (number().map(Value::U64), format!("a whole number from 0 to {}", u64::MAX))
        }
        Kind::Int64 => {
            let value = json.as_i64().or_else(|| read_whole(&json)).map(Value::I64);
            (value, format!("a whole number from {} to {}", i64::MIN, i64::MAX))
        }
        Kind::Uint32 | Kind::Fixed32 => {
            let value = number().and_then(|it| it.try_into().ok()).map(Value::U32);
            (value, format!("a whole number from 0 to {}", u32::MAX))
        }
        Kind::Enum(names) => {
            let by_name =
                json.as_str().and_then(|it| names.get_value_by_name(&it.to_ascii_uppercase()));
            let value = by_name.or_else(|| names.get_value(number()?.try_into().ok()?));
            let names: Vec<_> = names.values().map(|it| it.name().to_owned()).collect();
            (value.map(|it| Value::EnumNumber(it.number())), format!("one of {}", names.join(", ")))
        }
        other => (None, format!("left out: its type {other:?} is not supported")),
    };
    value.ok_or_else(|| format!("{place} must be {expected}"))
}

/// Reads a whole number that is in a string, or has a point or an exponent.
fn read_whole<T: std::str::FromStr>(json: &Json) -> Option<T> {
    if let Some(Ok(number)) = json.as_str().map(str::parse::<T>) {
        return Some(number);
    }
    let float = json.as_f64().or_else(|| json.as_str()?.parse().ok())?;
    // A whole float is printed without a point.
    (float.abs() < EXACT_FLOAT_MAX).then(|| float.to_string())?.parse().ok()
}

/// Base64 may have either alphabet, line breaks, and no padding.
fn read_bytes(json: Json, place: &str) -> Result<Bytes, String> {
    if let Json::String(text) = json {
        return Ok(text.into());
    }
    let fields = json.as_object().filter(|fields| fields.len() == 1);
    let Some(text) = fields.and_then(|fields| fields.get("base64")?.as_str()) else {
        return Err(format!(r#"{place} must be a string, or {{"base64": "..."}}"#));
    };
    let standard = |byte: u8| match byte {
        b'\r' | b'\n' => None,
        b'-' => Some(b'+'),
        b'_' => Some(b'/'),
        other => Some(other),
    };
    let unpadded = text.trim_end_matches(['=', '\r', '\n']);
    let digits: Vec<u8> = unpadded.bytes().filter_map(standard).collect();
    let decoded = STANDARD_NO_PAD.decode(digits);
    decoded.map(Bytes::from).map_err(|error| format!("{place} has invalid base64: {error}"))
}

/// Writes a response, as one line. `capacity` is an estimate of its length.
pub(super) fn write(message: &DynamicMessage, capacity: usize) -> Bytes {
    let mut line = Vec::with_capacity(capacity);
    serde_json::to_writer(&mut line, &write_message(message)).expect("a vector takes any JSON");
    line.push(b'\n');
    // Only its length counts against the memory for responses.
    line.shrink_to_fit();
    line.into()
}

fn write_message(message: &DynamicMessage) -> Json {
    let mut fields = Map::new();
    for field in message.descriptor().fields() {
        if message.has_field(&field) || !field.supports_presence() {
            fields.insert(
                field.name().into(),
                write_value(&field.kind(), &message.get_field(&field)),
            );
        }
    }
    Json::Object(fields)
}

fn write_value(kind: &Kind, value: &Value) -> Json {
    match value {
        Value::Message(message) => write_message(message),
        Value::List(items) => items.iter().map(|item| write_value(kind, item)).collect(),
        Value::Bytes(bytes) => match std::str::from_utf8(bytes) {
            Ok(text) => text.into(),
            Err(_) => json!({ "base64": STANDARD.encode(bytes) }),
        },
        Value::String(text) => text.as_str().into(),
        Value::Bool(flag) => (*flag).into(),
        // Many parsers of JSON round large numbers.
        Value::U64(number) => number.to_string().into(),
        Value::I64(number) => number.to_string().into(),
        Value::U32(number) => (*number).into(),
        Value::F64(number) => (*number).into(),
        Value::EnumNumber(number) => {
            let name = kind.as_enum().and_then(|names| names.get_value(*number));
            name.map_or((*number).into(), |it| it.name().into())
        }
        // A test checks that no route has such a field.
        _ => Json::Null,
    }
}

/// The bytes that escapes such as `\u0000` add to a string.
pub(super) fn escape_bytes(bytes: &[u8]) -> usize {
    5 * bytes.iter().filter(|byte| matches!(byte, 0..=7 | 11 | 14..=31)).count()
}

/// The body of a call that has failed, and the last line of a stream that fails.
pub(super) fn error(status: &Status) -> Bytes {
    let failure = from_status(status);
    let Advice { happened, retry, delay } = advice(&failure);
    let mut error = json!({
        "code": failure.code.name(),
        "message": failure.message,
        "happened": happened,
        "retry": retry,
    });
    if let Some(delay) = delay {
        error["retry_after_ms"] = json!(delay.as_millis() as u64);
    }
    let details = failure_message(status).unwrap_or_default();
    let ticket = status.metadata().get(TICKET_METADATA).and_then(|it| it.to_str().ok());
    for (name, text) in [
        ("cause", &*details.cause),
        ("step", &*details.step),
        ("ticket", ticket.unwrap_or_default()),
    ] {
        if !text.is_empty() {
            error[name] = text.into();
        }
    }
    format!("{}\n", json!({ "error": error })).into()
}

#[cfg(test)]
mod tests {
    use atoll_wire::v1 as pb;

    use super::*;
    use crate::etcd::methods::descriptor;

    fn read_txn(text: &str) -> Result<pb::TxnRequest, String> {
        let schema = SCHEMA.get_message_by_name("atoll.v1.TxnRequest").unwrap();
        let message = read(schema, text.as_bytes()).map_err(|it| it.message().to_owned())?;
        Ok(message.transcode_to().unwrap())
    }

    #[test]
    fn text_needs_no_base64_and_other_bytes_keep_theirs() {
        let text = "\u{feff}{\"compare\": [{\"key\": \"größe\", \"target\": \"value\", \
                    \"value\": {\"base64\": \"/w==\"}, \"number\": \"18446744073709551615\"}]}\r\n";
        let compare = read_txn(text).unwrap().compare.remove(0);
        assert_eq!((&compare.key[..], &compare.value[..]), ("größe".as_bytes(), &b"\xff"[..]));
        let mut message =
            DynamicMessage::new(SCHEMA.get_message_by_name("atoll.v1.Compare").unwrap());
        message.transcode_from(&compare).unwrap();
        let expected = json!({
            "key": "größe", "target": "VALUE", "relation": "EQUAL",
            "number": "18446744073709551615", "value": { "base64": "/w==" },
        });
        assert_eq!(write_message(&message), expected);
    }

    #[test]
    fn numbers_and_base64_have_the_forms_of_protobuf() {
        for (number, base64) in
            [("1800000.0", "-_8"), ("1.8e6", "-_8="), (r#""18e5""#, r"+/\n8=\n")]
        {
            let fields = format!(r#""number": {number}, "key": {{"base64": "{base64}"}}"#);
            let txn = read_txn(&format!(r#"{{"compare": [{{{fields}}}]}}"#)).unwrap();
            assert_eq!(txn.compare[0].number, 1_800_000);
            assert_eq!(&txn.compare[0].key[..], b"\xfb\xff");
        }
    }

    #[test]
    fn mistake_is_refused_with_its_place() {
        for (text, expected) in [
            (r#"{"gaurds": []}"#, "request has no field gaurds; it has keyspace, compare"),
            (r#"{"then": {}}"#, "request.then must be an array"),
            (
                r#"{"then": [{}, {"put": {"value": 5}}]}"#,
                "request.then[1].put.value must be a string",
            ),
            (r#"{"then": [{"put": {}, "delete": {}}]}"#, "request.then[0] has both"),
            (r#"{"compare": [{"number": 1.5}]}"#, "number must be a whole number"),
            (r#"{"compare": [{"target": 9}]}"#, "target must be one of VERSION"),
            (r#"{"compare": [{"key": {"base64": "?"}}]}"#, "key has invalid base64"),
            (r#"{"compare": [{"number": 9007199254740993.0}]}"#, "number must be a whole number"),
            (r#"{"guards": [{}], "gu\u0061rds": null}"#, "field guards is given twice"),
            (r#"{"then": [{"put": {}, "put": {}}]}"#, "field put is given twice"),
            (r#"{"then": [{"put": {"ttl_ms": 1, "ttlMs": 0}}]}"#, "has the field ttl_ms twice"),
            (
                r#"{"then": [{"delete": {"start": "", "end": {"prefix": true}}}]}"#,
                "request.then[0].delete deletes by an empty prefix",
            ),
            ("{} {}", "trailing characters"),
            ("[]", "request must be an object"),
        ] {
            let refusal = read_txn(text).unwrap_err();
            assert!(refusal.contains(expected), "{refusal}");
        }
        read_txn(r#"{"then": [{"delete": {"start": "a", "end": {"prefix": true}}}]}"#).unwrap();
        read_txn(r#"{"then": [{"delete": {"end": {"unbounded": true}}}]}"#).unwrap();
        let schema = SCHEMA.get_message_by_name("atoll.v1.TxnRequest").unwrap();
        assert!(read(schema, b"\xff\xfe{\0}\0").unwrap_err().message().contains("UTF-8"));
    }

    #[test]
    fn every_field_of_every_route_can_be_converted() {
        let methods = ROUTES.values().map(|path| descriptor(path).unwrap());
        let mut open: Vec<_> = methods.flat_map(|it| [it.input(), it.output()]).collect();
        let mut seen = BTreeSet::new();
        while let Some(schema) = open.pop() {
            for field in schema.fields().filter(|it| seen.insert(it.full_name().to_owned())) {
                let json = write_value(&field.kind(), &Value::default_value(&field.kind()));
                assert!(!field.is_map() && read_value(field.kind(), json, "").is_ok(), "{field:?}");
                open.extend(field.kind().as_message().cloned());
            }
        }
        assert_eq!(
            grpc_path("/v1/coordination/grant_lease"),
            Some("/atoll.v1.Coordination/GrantLease")
        );
    }

    #[test]
    fn fuzz_request() {
        let sample = r#"{"compare":[{"key":"a","number":"1"}],"then":[{"put":{"value":{"base64":"YQ=="}}}]}"#;
        atoll_fuzz::check_text(&[sample], read_txn);
    }
}
