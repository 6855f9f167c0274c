//! No name changes the cause or the step of a refusal.

use atoll_base::Rng;
use serde_json::{Value, json};

use super::{LONG, call, post, refusal};
use crate::harness::{Cluster, done, eventually};

const WORDS: &[&str] = &[
    "stream",
    "not found",
    "has no consumer",
    "has no schedule",
    "is full: 1 messages, limit 1",
    "message 1 of",
    "is not held with token 9",
    "guard refused: lock",
    ", token 1 given,",
    "lost its session",
    "refused: adding 1 would pass the bound 0",
    "key has 1 bytes",
    "deadline passed after 1 attempts, the last one:",
    "; outcome unknown, ticket 1",
];

fn words(rng: &mut Rng) -> String {
    Vec::from_iter((0..rng.range(1, 3)).map(|_| *rng.pick(WORDS).expect("a word"))).join(" ")
}

/// Prepares steps that the keyspace `bad` refuses, and returns them with their causes. The flag says
/// whether the keyspace `good` accepts the same step.
fn refused_steps(cluster: &Cluster, rng: &mut Rng, round: u64) -> Vec<(Value, Value, bool)> {
    let [low, high, text, missing, full] =
        [1, 2, 3, 4, 5].map(|n| format!("{} {round}.{n} {}", words(rng), words(rng)));
    for (keyspace, key, value) in
        [("good", &low, "99"), ("bad", &high, "9223372036854775807"), ("bad", &text, "x")]
    {
        call(cluster, "kv/put", &json!({ "keyspace": keyspace, "key": key, "value": value }));
    }
    for stream in [&missing, &full] {
        call(cluster, "streams/create", &json!({ "keyspace": "good", "stream": stream }));
    }
    let options = json!({ "work": true, "max_messages": 1 });
    let create = json!({ "keyspace": "bad", "stream": full, "options": options });
    call(cluster, "streams/create", &create);
    let publish = |stream| json!({ "publish": { "stream": stream, "messages": [{}] } });
    call(cluster, "kv/txn", &json!({ "keyspace": "bad", "then": [publish(&full)] }));
    let add = |key, amount: i64| json!({ "increment": { "key": key, "amount": amount, "min": 0 } });
    let delivery = json!({ "stream": full, "consumer": low, "offset": 1, "token": 9 });
    vec![
        (add(&low, -1), json!("out_of_bounds"), true),
        (add(&high, 1), json!("overflow"), true),
        (add(&text, 1), json!("not_a_number"), true),
        (publish(&missing), json!("stream_not_found"), true),
        (publish(&full), json!("stream_full"), true),
        (json!({ "put": { "key": low, "ignore_lease": true } }), json!("key_not_found"), true),
        (json!({ "put": { "key": low, "lease": 5 } }), json!("lease_not_found"), false),
        (json!({ "ack": delivery }), json!("message_lost"), false),
        (json!({ "nak": { "delivery": delivery } }), json!("message_lost"), false),
        (json!({ "put": { "key": low, "value": "v".repeat(2000) } }), Value::Null, false),
    ]
}

/// Returns a transaction that runs `step` among others, and the step's field. Branches that don't
/// run have `decoy`. The other steps use `keys`.
fn around(
    step: &Value,
    decoy: &Value,
    keys: &[&str],
    depth: u64,
    rng: &mut Rng,
) -> (Value, String) {
    let other = |rng: &mut Rng| {
        let read = json!({ "range": { "start": rng.pick(keys) } });
        let nested = json!({ "txn": { "then": [read], "otherwise": [read, read] } });
        if rng.chance(1, 4) { nested } else { read }
    };
    let mut steps = Vec::from_iter((0..rng.below(4)).map(|_| other(rng)));
    let at = rng.below(steps.len() as u64 + 1) as usize;
    let mut field = format!("[{at}]");
    if depth > 0 && rng.chance(1, 3) {
        let (inner, inner_field) = around(step, decoy, keys, depth - 1, rng);
        steps.insert(at, json!({ "txn": inner }));
        field += &format!(".txn.{inner_field}");
    } else {
        steps.insert(at, step.clone());
    }
    let skipped = json!([other(rng), decoy]);
    let fails = json!([{ "key": keys[0], "number": 77 }]);
    let (branch, txn) = match rng.below(3) {
        0 => ("then", json!({ "then": steps })),
        1 => ("then", json!({ "then": steps, "otherwise": skipped })),
        _ => ("otherwise", json!({ "compare": fails, "then": skipped, "otherwise": steps })),
    };
    (txn, format!("{branch}{field}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_transaction_gets_its_cause_and_step_through_any_node() {
    let cluster = Cluster::start(3, &["--value-bytes-max=1KiB"]).await;
    done(&cluster, &["keyspace", "create", "good"]).await;
    done(&cluster, &["keyspace", "create", "bad"]).await;
    cluster.client(LONG).await.split("bad", "y").await.unwrap();
    let mut ids = (1..).map(|sequence: u64| json!({ "client": 77, "sequence": sequence }));
    let check = |node: u64, route: &str, request: &Value, cause: &Value, step: &str| {
        let error = post(&cluster, 1 + node as usize % 3, route, request).1["error"].take();
        assert_eq!((&error["cause"], &error["step"]), (cause, &json!(step)), "{request}: {error}");
    };
    for round in 0..9 {
        let rng = &mut Rng::new(round);
        for (step, cause, suits_good) in refused_steps(&cluster, rng, round) {
            // Sizes are checked in both branches.
            let read = json!({ "range": { "start": "a" } });
            let decoy = if cause.is_null() { &read } else { &step };
            let (mut txn, field) = around(&step, decoy, &["a"], 2, rng);
            txn["keyspace"] = json!("bad");
            check(round, "kv/txn", &txn, &cause, &field);
            txn["id"] = json!(ids.next());
            check(round, "kv/txn", &txn, &cause, &field);
            // This node gets the stored reply.
            check(round + 1, "kv/txn", &txn, &cause, &field);

            let (mut txn, field) = around(&step, decoy, &["a", "z"], 2, rng);
            txn["keyspace"] = json!("bad");
            check(round, "kv/txn", &txn, &cause, &field);
            let twin = if suits_good { &step } else { &read };
            let otherwise = Vec::from_iter(txn.get("otherwise").map(|_| twin));
            let good = json!({ "keyspace": "good", "then": [twin], "otherwise": otherwise });
            let at = rng.below(2);
            let parts = if at == 0 { [txn, good] } else { [good, txn] };
            let request = json!({ "id": ids.next(), "parts": parts });
            check(round, "kv/transact", &request, &cause, &format!("parts[{at}].{field}"));
        }

        let lock = format!("{round} {}", words(rng));
        let grant = json!({ "keyspace": "good", "ttl_ms": 600_000 });
        let lease = call(&cluster, "coordination/grant_lease", &grant)["lease"].take();
        let acquire = json!({ "keyspace": "good", "lock": lock, "session": lease, "request": 1 });
        let token = call(&cluster, "coordination/acquire", &acquire)["token"].take();
        let guards = json!([{ "lock": lock, "token": token }]);
        let part =
            |it| json!({ "keyspace": it, "guards": guards, "then": [{ "put": { "key": "k" } }] });
        let request = json!({ "id": ids.next(), "parts": [part("good"), part("bad")] });
        check(round, "kv/transact", &request, &json!("lock_lost"), "parts[1].guards[0]");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_consumer_or_schedule_is_told_from_a_missing_stream() {
    let cluster = Cluster::start(1, &[]).await;
    let rng = &mut Rng::new(1);
    for (round, last) in WORDS.iter().enumerate() {
        let stream = format!("{round} {}", words(rng));
        call(&cluster, "streams/create", &json!({ "stream": stream }));
        let name = format!("{} {last}", words(rng));
        for (route, field, kind) in [
            ("streams/pause", "consumer", "consumer"),
            ("streams/resume", "consumer", "consumer"),
            ("streams/delete_consumer", "consumer", "consumer"),
            ("streams/delete_schedule", "name", "schedule"),
            ("streams/pause_schedule", "name", "schedule"),
            ("streams/run_schedule", "name", "schedule"),
        ] {
            let missing = format!("{stream} has no {kind} page");
            for (stream, cause) in [(&stream, Value::Null), (&missing, json!("stream_not_found"))] {
                let error = refusal(&cluster, route, &json!({ "stream": stream, field: name }));
                assert_eq!(error["code"], "not_found", "{error}");
                assert_eq!(error["cause"], cause, "{error}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_over_its_rate_quota_has_no_effect_and_keeps_its_id() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    client.change_quota("default", |it| it.rate = Some(1)).await.unwrap();
    let puts = Vec::from_iter((0..20).map(|it| json!({ "put": { "key": format!("k{it}") } })));
    let sequence = std::cell::Cell::new(0);
    let send = || {
        let id = json!({ "client": 77, "sequence": sequence.get() });
        post(&cluster, 1, "kv/transact", &json!({ "id": id, "parts": [{ "then": puts }] })).1
    };
    let error = eventually("the quota refuses a transaction", LONG, async || {
        sequence.set(sequence.get() + 1);
        send().get("error").cloned().ok_or("it is applied".to_owned())
    })
    .await;
    let fields = ["code", "cause", "happened", "step"].map(|it| &error[it]);
    assert_eq!(fields, ["overloaded", "rate_quota", "no", "parts[0]"]);

    client.change_quota("default", |it| it.rate = None).await.unwrap();
    let response = eventually("the repeat is applied", LONG, async || {
        let response = send();
        if response["txn"]["succeeded"] == true { Ok(response) } else { Err(response.to_string()) }
    })
    .await;
    assert_ne!(response["repeated"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn valid_step_is_not_blamed_for_the_next_one() {
    let cluster = Cluster::start(1, &[]).await;
    let options = json!({ "work": true, "max_messages": 1 });
    call(&cluster, "streams/create", &json!({ "stream": "jobs", "options": options }));
    let publish = json!({ "publish": { "stream": "jobs", "messages": [{}] } });
    let error = refusal(&cluster, "kv/txn", &json!({ "then": [publish, publish] }));
    assert_eq!((&error["cause"], &error["step"]), (&json!("stream_full"), &Value::Null));

    let take = json!({ "increment": { "key": "stock", "amount": -1, "min": 0 } });
    let error = refusal(&cluster, "kv/txn", &json!({ "then": [{ "put": { "key": "a" } }, take] }));
    assert_eq!(error["step"], "then[1]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guard_of_a_dropped_keyspace_is_named() {
    let cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["keyspace", "create", "old"]).await;
    let client = cluster.client(LONG).await;
    let old = client.keyspace("old").id().await.unwrap().0;
    client.drop_keyspace("old").await.unwrap();
    let guards = json!([{ "keyspace_id": old, "lock": "a", "token": 1 }]);
    let mut txn = json!({ "guards": guards, "then": [{ "put": { "key": "k" } }] });
    let error = eventually("the gateway learns of the drop", LONG, async || {
        post(&cluster, 1, "kv/txn", &txn).1.get("error").cloned().ok_or("it is applied".to_owned())
    })
    .await;
    assert_eq!([&error["cause"], &error["step"]], ["lock_lost", "guards[0]"]);
    txn["id"] = json!({ "client": 77, "sequence": 1 });
    assert_eq!(refusal(&cluster, "kv/txn", &txn)["step"], "guards[0]");
    let id = json!({ "client": 78, "sequence": 1 });
    let transact = json!({ "id": id, "parts": [{ "guards": guards, "then": txn["then"] }] });
    assert_eq!(refusal(&cluster, "kv/transact", &transact)["cause"], "lock_lost");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeat_at_a_byte_quota_gets_its_first_response() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let mut add = json!({ "key": "n", "amount": 1, "id": { "client": 77, "sequence": 1 } });
    let first = call(&cluster, "kv/increment", &add);
    let keys = client.keyspace("default");
    keys.put("large", vec![0; 1 << 20]).await.unwrap();
    client.change_quota("default", |it| it.bytes = Some(1 << 20)).await.unwrap();
    let is_full = async || keys.put("k", "v").await.err().ok_or("it is applied".to_owned());
    eventually("the quota refuses a put", LONG, is_full).await;

    assert_eq!(call(&cluster, "kv/increment", &add), first);
    add["id"]["sequence"] = json!(2);
    assert_eq!(refusal(&cluster, "kv/increment", &add)["cause"], "byte_quota");
}
