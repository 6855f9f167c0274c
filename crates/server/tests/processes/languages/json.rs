//! Atoll's API as JSON below `/v1/`.

use serde_json::{Value, json};

use super::{LONG, call, post, refusal};
use crate::auth::{PASSWORD, enable};
use crate::harness::{Cluster, done, eventually, http_json, post_json};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_leases_and_locks_take_text() {
    let cluster = Cluster::start(1, &[]).await;
    // Commas in a value do not count against the limit on the values of a request.
    let value = "größe, \"<b>\"\n".repeat(60_000);
    let lease = call(&cluster, "coordination/grant_lease", &json!({ "ttl_ms": 600_000 }));
    let lease = &lease["lease"];
    let lock = json!({ "lock": "l", "session": lease, "request": 1 });
    let guards =
        json!([{ "lock": "l", "token": call(&cluster, "coordination/acquire", &lock)["token"] }]);
    call(
        &cluster,
        "kv/put",
        &json!({ "key": "ü", "value": value, "lease": lease, "guards": guards }),
    );
    assert_eq!(call(&cluster, "kv/get", &json!({ "key": "ü" }))["kv"]["value"], value);
    let kept =
        call_stream(&cluster, "coordination/keep_alive", &json!({ "leases": [lease] })).next();
    assert_eq!(kept.unwrap()["leases"][0]["ttl_ms"], "600000");

    let binary = json!({ "base64": "/wA=" });
    call(&cluster, "kv/put", &json!({ "key": binary, "value": "" }));
    let kv = call(&cluster, "kv/get", &json!({ "key": binary }))["kv"].take();
    assert_eq!((&kv["key"], &kv["value"]), (&binary, &json!("")));

    call(&cluster, "coordination/revoke_lease", &json!({ "lease": lease }));
    let error = refusal(&cluster, "kv/put", &json!({ "key": "ü", "guards": guards }));
    let fields = ["code", "cause", "happened", "retry"].map(|name| &error[name]);
    assert_eq!(fields, ["precondition_failed", "lock_lost", "no", "never"]);
}

fn call_stream(
    cluster: &Cluster,
    route: &str,
    body: &Value,
) -> impl Iterator<Item = Value> + use<> {
    let path = format!("/v1/{route}");
    let (status, lines) = post_json(&cluster.client_address(1), &path, "", &body.to_string());
    assert_eq!(status, 200, "{route}");
    lines
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_has_heartbeats_and_resumes_at_its_position_after_a_split() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    client.split("default", "m").await.unwrap();
    let mut request = json!({ "end": { "unbounded": true }, "heartbeat_ms": 100 });
    let mut first = call_stream(&cluster, "kv/watch", &request);
    call(&cluster, "kv/put", &json!({ "key": "a" }));
    first.find(|line| line["events"][0]["kv"]["key"] == "a").unwrap();
    request["position"] = first.find(|line| line["heartbeat"] == true).unwrap()["position"].take();
    drop(first);

    client.split("default", "t").await.unwrap();
    for key in ["b", "n", "z"] {
        call(&cluster, "kv/put", &json!({ "key": key }));
    }
    let events = |mut line: Value| line["events"].take().as_array().unwrap().clone();
    let resumed = call_stream(&cluster, "kv/watch", &request).flat_map(events);
    let mut keys: Vec<_> = resumed.take(3).map(|it| it["kv"]["key"].to_string()).collect();
    keys.sort();
    assert_eq!(keys, [r#""b""#, r#""n""#, r#""z""#]);

    request["heartbeat_ms"] = json!(5);
    assert_eq!(refusal(&cluster, "kv/watch", &request)["code"], "invalid_argument");
    let mut leaders =
        call_stream(&cluster, "coordination/observe", &json!({ "lock": "l", "heartbeat_ms": 100 }));
    assert!(leaders.any(|line| line["heartbeat"] == true));
    call(&cluster, "streams/create", &json!({ "stream": "s" }));
    let read = json!({ "stream": "s", "follow": true, "heartbeat_ms": 100 });
    assert!(call_stream(&cluster, "streams/read", &read).any(|line| line["heartbeat"] == true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistaken_and_foreign_requests_store_nothing() {
    let cluster = Cluster::start(1, &["--message-bytes-max=1MiB"]).await;
    let put = json!({ "key": "k", "value": "v" });
    let send =
        |request, headers| http_json(&cluster.client_address(1), request, headers, &put).unwrap();
    for (request, headers, status, text) in [
        ("POST /v1/kv/put", "origin: https://example.com\r\n", 403, "web pages"),
        ("POST /v1/kv/put", "origin: null\r\n", 403, "web pages"),
        ("GET /v1/kv/put", "", 405, "use POST"),
        ("POST /atoll.v1.Kv/Put", "", 415, "post JSON to /v1/kv/put"),
        ("POST /etcdserverpb.KV/Put", "", 415, "takes only gRPC"),
        ("POST /v1/kv/set", "", 404, "/v1/kv/put"),
        ("POST /v1/admin/drop_keyspace", "", 404, "is no route"),
        ("POST /v1/kv/get", "", 400, "has no field value"),
    ] {
        let (found, body) = send(request, headers);
        let message = body["error"]["message"].as_str().unwrap_or_default();
        assert!(found == status && message.contains(text), "{request}: {found} {body}");
        assert_eq!(body["error"]["happened"], "no", "{request}");
    }
    let error = refusal(&cluster, "kv/put", &json!({ "key": "k", "value": "v".repeat(1 << 20) }));
    assert_eq!([&error["code"], &error["retry"]], ["too_large", "never"]);
    assert_eq!(call(&cluster, "kv/get", &json!({ "key": "k" }))["kv"], Value::Null);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_and_quotas_apply() {
    let cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["stream", "create", "app/jobs"]).await;
    let root = enable(&cluster).await;
    assert_eq!(post(&cluster, 1, "kv/get", &json!({ "key": "app/k" })).0, 401);
    // This client sends its whole request before it reads.
    let large = " ".repeat(16 << 20);
    let stale = "authorization: Bearer old\r\n";
    assert_eq!(post_json(&cluster.client_address(1), "/v1/kv/put", stale, &large).0, 401);
    let wrong = refusal(&cluster, "auth/login", &json!({ "user": "app", "password": "x" }));
    assert_eq!(wrong["cause"], "login_failed");
    let login = call(&cluster, "auth/login", &json!({ "user": "app", "password": PASSWORD }));
    let header = format!("authorization: Bearer {}\r\n", login["token"].as_str().unwrap());
    let send = |route: &str, body: &Value| {
        let request = format!("POST /v1/{route}");
        http_json(&cluster.client_address(1), &request, &header, body).unwrap()
    };
    assert_eq!(send("kv/put", &json!({ "key": "shared/k" })).0, 403);
    assert_eq!(send("kv/put", &json!({ "key": "app/k" })).0, 200);

    let mut fetch = json!({ "join": { "stream": "app/jobs", "consumer": "c" }, "wait_ms": 1 });
    fetch["worker"] = send("streams/fetch", &fetch).1["worker"].take();
    assert_eq!(send("streams/fetch", &fetch).1["rejoined"], false);
    // A worker's state does not let its user renew or revoke the lease of another.
    let keys = root.keyspace("default");
    let (lease, _) =
        keys.grant_lease(None, Some(atoll_client::LeaseId(7)), (LONG, LONG)).await.unwrap();
    let put = atoll_client::PutOp { key: "other".into(), lease: Some(lease), ..Default::default() };
    keys.put_with(put).await.unwrap();
    fetch["worker"] = json!("AQUBBgEBB6wC");
    assert_eq!(send("streams/fetch", &fetch).0, 403);
    let leave = json!({ "stream": "app/jobs", "consumer": "c", "worker": fetch["worker"] });
    assert_eq!(send("streams/leave", &leave).0, 403);

    root.change_quota("default", |it| it.rate = Some(1)).await.unwrap();
    let error = eventually("the quota refuses a put", LONG, async || {
        match send("kv/put", &json!({ "key": "app/k" })) {
            (429, mut body) => Ok(body["error"].take()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    assert_eq!([&error["cause"], &error["retry"]], ["rate_quota", "after"]);
    assert!(error["retry_after_ms"].is_u64(), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_that_a_library_acts_on_have_a_cause() {
    let cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=1"]).await;
    let put = json!({ "keyspace": "carts", "key": "k", "id": { "client": 1, "sequence": 1 } });
    assert_eq!(refusal(&cluster, "kv/put", &put)["cause"], "leaderless");

    let grant = |lease: u64| json!({ "lease": lease, "ttl_ms": 600_000 });
    let acquire = |session: u64| json!({ "lock": "l", "session": session, "request": 1, "wait_forever": true });
    for lease in [1, 2] {
        call(&cluster, "coordination/grant_lease", &grant(lease));
    }
    call(&cluster, "coordination/acquire", &acquire(1));
    let address = cluster.client_address(1);
    let waiter = tokio::task::spawn_blocking(move || {
        http_json(&address, "POST /v1/coordination/acquire", "", &acquire(2)).unwrap().1
    });
    eventually("the request waits", LONG, async || {
        let lock = call(&cluster, "coordination/show_lock", &json!({ "lock": "l" }));
        if lock["state"]["busy"]["waiting"] == "1" { Ok(()) } else { Err(lock.to_string()) }
    })
    .await;
    call(&cluster, "coordination/revoke_lease", &json!({ "lease": 2 }));
    assert_eq!(waiter.await.unwrap()["error"]["cause"], "lease_not_found");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_in_a_transaction_names_its_partition() {
    let cluster = Cluster::start(1, &[]).await;
    call(&cluster, "streams/create", &json!({ "stream": "s", "partitions": 2 }));
    let publish = json!({ "stream": "s", "messages": [{ "key": "k" }] });
    let alone = call(&cluster, "streams/publish", &publish);
    let parts = json!([{ "then": [{ "publish": publish }] }]);
    let request = json!({ "id": { "client": 1, "sequence": 1 }, "parts": parts });
    let step = call(&cluster, "kv/transact", &request)["txn"]["results"][0]["publish"].take();
    assert_eq!(step["messages"][0]["partition"], alone["messages"][0]["partition"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_job_is_listed_with_its_reason_and_cancelled_once() {
    let cluster = Cluster::start(1, &[]).await;
    call(&cluster, "streams/create", &json!({ "stream": "s", "options": { "work": true } }));
    let publish = json!({ "stream": "s", "message": {}, "due_at_ms": 1 });
    let job = call(&cluster, "streams/publish_job", &publish)["job"].take();
    assert!(job.as_str().is_some_and(|it| it.starts_with("1@")), "{job}");
    let mut fetch = json!({ "join": { "stream": "s", "consumer": "c", "ttl_ms": 600_000 } });
    let token = loop {
        let response = call(&cluster, "streams/fetch", &fetch);
        fetch["worker"] = response["worker"].clone();
        if let Some(delivery) = response["deliveries"].get(0) {
            assert_eq!(delivery["job"], job);
            break delivery["token"].clone();
        }
    };
    let nak = json!({
        "stream": "s", "consumer": "c", "offset": 1, "token": token,
        "pause_ms": 600_000, "reason": "<b>",
    });
    call(&cluster, "streams/nak", &nak);
    let mut list = json!({ "stream": "s", "consumer": "c", "state": "retrying" });
    assert_eq!(call(&cluster, "streams/list_jobs", &list)["jobs"][0]["last_error"], "<b>");
    list["state"] = json!("failed");
    assert_eq!(refusal(&cluster, "streams/list_jobs", &list)["code"], "invalid_argument");

    let change =
        |at: u64| json!({ "stream": "s", "job": "1", "id": { "client": 1, "sequence": at } });
    for (sequence, outcome) in [(1, "done"), (1, "done"), (2, "gone")] {
        assert_eq!(call(&cluster, "streams/cancel_job", &change(sequence))["outcome"], outcome);
    }
    assert_eq!(refusal(&cluster, "streams/run_job_now", &change(2))["cause"], "id_reused");
}
