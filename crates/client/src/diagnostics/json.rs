//! The records of the service `Diagnostics` as the CLI and the console show them.

use std::time::{Duration, UNIX_EPOCH};

use atoll_client_lite::rfc3339;
use atoll_wire::v1 as pb;
use serde_json::{Value, json};

use super::keys_text;

/// Returns an object with a field for each list. `escape` turns bytes into text.
#[must_use]
pub fn to_json(all: &pb::InspectResponse, escape: fn(&[u8]) -> String) -> Value {
    let with = |mut object: Value, requester: &Option<_>, keys: &Option<pb::RequestKeys>| {
        object["keyspace"] = json!(keys.as_ref().map(|it| &it.keyspace));
        object["keys"] = json!(keys.as_ref().map(|it| keys_text(it, escape)));
        with_requester(object, requester)
    };
    let hot_key = |it: &pb::HotKey| {
        let caller = |it: &pb::hot_key::Caller| {
            with_requester(json!({ "requests_per_second": rounded(it.requests) }), &it.requester)
        };
        json!({
            "keyspace": it.keys.as_ref().map(|it| &it.keyspace),
            "keys": it.keys.as_ref().map(|it| keys_text(it, escape)),
            "reads_per_second": rounded(it.reads),
            "writes_per_second": rounded(it.writes),
            "callers": Value::from_iter(it.callers.iter().map(caller)),
        })
    };
    let event = |it: &pb::ClusterEvent| {
        let object =
            json!({ "time": time(it.time_ms), "node": it.node, "kind": it.kind, "text": it.text });
        with(object, &it.requester, &it.keys)
    };
    let missing = all.missing.iter().map(|it| json!({ "node": it.node, "reason": it.reason }));
    json!({
        "slow": Value::from_iter(all.slow.iter().map(|it| with(slow(it), &it.requester, &it.keys))),
        "clients": Value::from_iter(all.clients.iter().map(client)),
        "hot_keys": Value::from_iter(all.hot_keys.iter().map(hot_key)),
        "events": Value::from_iter(all.events.iter().map(event)),
        "missing": Value::from_iter(missing),
    })
}

fn slow(it: &pb::SlowRequest) -> Value {
    let ms = |micros: u64| rounded(micros as f64 / 1000.0);
    json!({
        "time": time(it.time_ms),
        "api": it.api,
        "call": it.call,
        "failure": or_null(&it.failure),
        "request_bytes": it.request_bytes,
        "response_bytes": it.response_bytes,
        "total_ms": ms(it.total_us),
        "gateway_ms": ms(it.gateway_us),
        "queue_ms": ms(it.queue_us),
        "consensus_ms": ms(it.consensus_us),
        "disk_ms": ms(it.disk_us),
        "apply_ms": ms(it.apply_us),
    })
}

fn client(it: &pb::ClientConnection) -> Value {
    let object = json!({
        "apis": it.apis,
        "age_ms": it.age_ms,
        "requests_per_second": rounded(it.requests_per_second),
        "bytes_per_second": it.bytes_per_second as u64,
        "watches": it.watches,
        "leases": it.leases,
    });
    with_requester(object, &it.requester)
}

fn with_requester(mut object: Value, requester: &Option<pb::Requester>) -> Value {
    let it = requester.as_ref();
    object["client"] = json!(it.map(|it| format!("{}-{}", it.node, it.connection)));
    object["address"] = json!(it.and_then(|it| or_null(&it.address)));
    object["name"] = json!(it.and_then(|it| or_null(&it.name)));
    object["user"] = json!(it.and_then(|it| or_null(&it.user)));
    object
}

fn or_null(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

fn rounded(number: f64) -> f64 {
    (number * 10.0).round() / 10.0
}

fn time(ms: u64) -> String {
    rfc3339(UNIX_EPOCH + Duration::from_millis(ms))
}
