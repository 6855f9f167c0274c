//! Transactions and command ids of callers that have no session.

use std::time::Duration;

use serde_json::{Value, json};

use super::{LONG, call, refusal};
use crate::harness::{Cluster, done};

fn id(sequence: u64) -> Value {
    json!({ "client": 77, "sequence": sequence })
}

fn put(key: &str, value: &str) -> Value {
    json!({ "put": { "key": key, "value": value } })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusal_names_its_step_and_its_cause() {
    let cluster = Cluster::start(1, &["--value-bytes-max=1KiB"]).await;
    done(&cluster, &["keyspace", "create", "other"]).await;
    done(&cluster, &["stream", "create", "full jobs", "--work", "--max-messages=1"]).await;
    done(&cluster, &["stream", "publish", "full jobs", "m"]).await;
    done(&cluster, &["stream", "create", "parts", "--partitions=2"]).await;
    let publish = |stream| json!({ "publish": { "stream": stream, "messages": [{}] } });
    let ack = |stream, token: u64| json!({ "ack": { "stream": stream, "consumer": "c", "offset": 1, "token": token } });
    let steps = [
        (publish("none"), json!("stream_not_found")),
        (publish("full jobs"), json!("stream_full")),
        (ack("full jobs", 9), json!("message_lost")),
        (ack("parts", (1 << 55) + 9), json!("message_lost")),
        (json!({ "put": { "key": "k", "lease": 5 } }), json!("lease_not_found")),
        (json!({ "put": { "key": "k", "ignore_lease": true } }), json!("key_not_found")),
        (put("k", &"v".repeat(2000)), Value::Null),
    ];
    for (sequence, (step, cause)) in (1..).zip(steps) {
        let part = json!({ "then": [put("a", "1"), step] });
        let parts = json!([{ "keyspace": "other", "then": [put("b", "1"), put("c", "1")] }, part]);
        let error =
            refusal(&cluster, "kv/transact", &json!({ "id": id(sequence), "parts": parts }));
        assert_eq!(
            (&error["cause"], &error["step"]),
            (&cause, &json!("parts[1].then[1]")),
            "{error}"
        );
        let error = refusal(&cluster, "kv/txn", &part);
        assert_eq!((&error["cause"], &error["step"]), (&cause, &json!("then[1]")), "{error}");
    }

    let lease =
        call(&cluster, "coordination/grant_lease", &json!({ "ttl_ms": 600_000 }))["lease"].take();
    let lock = json!({ "lock": "a, b", "session": lease, "request": 1 });
    let token = call(&cluster, "coordination/acquire", &lock)["token"].take();
    let guard = |lock| json!({ "keyspace": "default", "lock": lock, "token": token });
    let part = json!({ "keyspace": "other", "guards": [guard("a, b"), guard("a")], "then": [put("b", "1")] });
    let error = refusal(&cluster, "kv/transact", &json!({ "id": id(20), "parts": [part] }));
    assert_eq!([&error["cause"], &error["step"]], ["lock_lost", "parts[0].guards[1]"]);
    let parts = json!([{ "then": [put("a", "1")] }, { "keyspace": "none" }]);
    let error = refusal(&cluster, "kv/transact", &json!({ "id": id(21), "parts": parts }));
    assert_eq!([&error["code"], &error["step"]], ["not_found", "parts[1]"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn id_with_other_content_is_refused_also_after_a_restart_and_a_split() {
    let mut cluster = Cluster::start(1, &[]).await;
    let requests = |value: &str| {
        let ttl_ms = 600_000 + value.len();
        [
            ("kv/put", json!({ "id": id(1), "key": "x1", "value": value })),
            ("kv/txn", json!({ "id": id(2), "then": [put("x2", value)] })),
            ("kv/transact", json!({ "id": id(3), "parts": [{ "then": [put("x3", value)] }] })),
            ("kv/delete", json!({ "id": id(4), "start": format!("x{value}") })),
            ("coordination/grant_lease", json!({ "id": id(5), "ttl_ms": ttl_ms })),
            ("coordination/set_semaphore", json!({ "id": id(6), "lock": "x", "limit": ttl_ms })),
        ]
    };
    for (route, request) in requests("first") {
        call(&cluster, route, &request);
    }
    cluster.client(LONG).await.split("default", "m").await.unwrap();
    cluster.kill_node(1);
    cluster.start_node(1);
    cluster.ready().await;
    for (route, request) in requests("second") {
        let error = refusal(&cluster, route, &request);
        assert_eq!([&error["cause"], &error["happened"]], ["id_reused", "no"], "{route}: {error}");
    }
    // This one is refused before its commit, and must not get the outcome of the first either.
    let part = json!({ "guards": [{ "lock": "a", "token": 1 }], "then": [put("x3", "third")] });
    let error = refusal(&cluster, "kv/transact", &json!({ "id": id(3), "parts": [part] }));
    assert_eq!(error["cause"], "id_reused");
    for (route, request) in requests("first") {
        let repeated = call(&cluster, route, &request);
        assert!(route != "kv/transact" || repeated["repeated"] == true, "{repeated}");
    }
    for key in ["x1", "x2", "x3"] {
        let kv = call(&cluster, "kv/get", &json!({ "key": key }))["kv"].take();
        assert_eq!([&kv["value"], &kv["version"]], ["first", "1"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_read_modify_write_gets_its_turn() {
    /// How long the transaction computes, unless the other writer is done before.
    const COMPUTING: Duration = Duration::from_millis(300);
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    client.split("default", "m").await.unwrap();
    let keys = client.keyspace("default");
    keys.put("x", "0").await.unwrap();
    let (mut priority, mut sequence) = (json!(""), 0);
    let began = tokio::time::Instant::now();
    let waiting = loop {
        let read = call(&cluster, "kv/get", &json!({ "key": "x" }))["kv"].take();
        let writer = keys.clone();
        let mut write = tokio::spawn(async move { writer.put("x", "steady").await.unwrap() });
        let has_written = tokio::time::timeout(COMPUTING, &mut write).await.is_ok();
        let compare =
            json!({ "key": "x", "target": "MOD_REVISION", "number": read["mod_revision"] });
        // The first step puts the decision into the other shard.
        let part = json!({ "compare": [compare], "then": [put("a", "slow"), put("x", "slow")] });
        sequence += 1;
        let request = json!({ "id": id(sequence), "parts": [part], "priority": priority });
        let mut response = call(&cluster, "kv/transact", &request);
        if response["txn"]["succeeded"] == true {
            assert!(!has_written);
            break write;
        }
        priority = response["priority"].take();
        assert!(began.elapsed() < LONG, "{sequence} tries have failed");
    };
    waiting.await.unwrap();
    assert_eq!(keys.get("x").await.unwrap().unwrap().value, "steady");
}
