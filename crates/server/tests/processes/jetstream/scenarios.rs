//! The same scripted requests to nats-server and Atoll. Each scenario states what both do.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::client::{Nats, Received, assert_error, bodies};
use super::{LONG, Nodes, Peer};
use crate::harness::eventually;

const MS: u64 = 1_000_000;

/// Runs a scenario, which gets a server's address, on nats-server and on Atoll.
async fn on_both(scenario: impl AsyncFn(&str)) {
    if let Some(peer) = Peer::start_current().await {
        println!("on nats-server");
        scenario(&peer.address).await;
    }
    println!("on Atoll");
    let mut nodes = Nodes::start(1).await;
    scenario(&nodes.addresses[0]).await;
    nodes.cluster.check_sound();
}

/// Connects, and creates the stream `S` with the messages 1 to `count`.
async fn filled(address: &str, config: Value, count: u64) -> Nats {
    let mut nats = Nats::connect(address, "").await;
    nats.add_stream("S", config).await;
    for number in 1..=count {
        nats.store(&format!("S.{number}"), "", &number.to_string()).await;
    }
    nats
}

/// The bytes that a delivery without headers counts against `max_bytes`.
fn size(it: &Received) -> usize {
    it.subject.len() + it.reply.len() + it.body.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_has_the_keys_that_are_overwritten_while_it_is_read() {
    on_both(async |address| {
        let mut nats = filled(address, json!({ "max_msgs_per_subject": 1 }), 4).await;
        let config = json!({
            "deliver_policy": "last_per_subject", "filter_subject": "S.>", "ack_policy": "none",
        });
        nats.add_consumer("S.c", config).await;
        let mut listed = nats.pull("S.c", json!({})).await;
        for key in ["S.1", "S.4"] {
            nats.store(key, "", "new").await;
        }
        while listed.last().is_some_and(|it| it.numbers()[3] > 0) {
            listed.extend(nats.pull("S.c", json!({})).await);
        }
        let keys: BTreeSet<_> = listed.iter().map(|it| it.subject.as_str()).collect();
        assert_eq!(keys, ["S.1", "S.2", "S.3", "S.4"].into());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_ends_when_its_batch_or_its_bytes_are_used() {
    on_both(async |address| {
        let mut nats = filled(address, json!({}), 7).await;
        nats.add_consumer("S.c", json!({})).await;
        let first = nats.pull("S.c", json!({ "batch": 1, "max_bytes": 1000 })).await;
        let (one, rest) = (size(&first[0]), "Nats-Pending-Messages: 0|Nats-Pending-Bytes");
        let status = format!(" 409 Batch Completed|{rest}: {}", 1000 - one);
        assert_eq!(nats.next("pull").await.headers, status);

        let all = nats.pull("S.c", json!({ "batch": 9, "max_bytes": 2 * one + 5 })).await;
        assert_eq!(bodies(&all), ["2", "3", "409"]);
        let rest = "Nats-Pending-Messages: 7|Nats-Pending-Bytes: 5";
        assert_eq!(all[2].headers, format!(" 409 Message Size Exceeds MaxBytes|{rest}"));

        // No status follows a message that takes the last byte.
        assert_eq!(bodies(&nats.pull("S.c", json!({ "max_bytes": one })).await), ["4"]);
        let all = nats.pull("S.c", json!({ "batch": 9, "no_wait": true })).await;
        assert_eq!(bodies(&all), ["5", "6", "7", "404"]);
        let waits = json!({ "no_wait": true, "expires": 20 * MS });
        assert_eq!(bodies(&nats.pull("S.c", waits).await), ["408"]);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_without_waiting_stays_while_messages_are_held_back() {
    on_both(async |address| {
        let mut nats = filled(address, json!({}), 2).await;
        nats.add_consumer("S.c", json!({ "max_ack_pending": 1 })).await;
        let first = nats.pull("S.c", json!({})).await.remove(0);
        nats.ask("S.c", &json!({ "batch": 5, "no_wait": true })).await;
        let second = nats.pull("S.c", json!({ "no_wait": true })).await;
        assert_eq!(second[0].headers, " 408 Requests Pending");
        nats.ack(&first, "+ACK").await;
        assert_eq!(nats.next("pull").await.body, "2");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_without_acks_leaves_the_response_to_a_service() {
    on_both(async |address| {
        let mut nats = filled(address, json!({ "no_ack": true }), 0).await;
        nats.add_consumer("S.c", json!({})).await;
        for (body, headers) in [("1", ""), ("refused", "Nats-Expected-Stream: T"), ("2", "")] {
            nats.publish("S.a", "_INBOX.pull", headers, body).await;
            if headers.is_empty() {
                assert_eq!(bodies(&nats.pull("S.c", json!({})).await), [body]);
            }
        }
        nats.must("STREAM.UPDATE.S", json!({ "name": "S", "subjects": ["S.>"] })).await;
        assert_eq!(nats.store("S.a", "", "3").await["seq"], 3);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_and_level_of_the_api_agree() {
    on_both(async |address| {
        let mut nats = Nats::connect(address, "").await;
        let level = nats.must("INFO", Value::Null).await["api"]["level"].as_u64().unwrap();
        assert!(nats.version() >= (2, 11) && (level == 1) == (nats.version() == (2, 11)));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn surplus_request_gets_a_status_only_if_it_expects_no_heartbeats() {
    on_both(async |address| {
        let mut nats = filled(address, json!({}), 0).await;
        nats.add_consumer("S.c", json!({ "max_waiting": 1 })).await;
        nats.ask("S.c", &json!({})).await;
        nats.ask("S.c", &json!({ "expires": 60_000 * MS, "idle_heartbeat": 30_000 * MS })).await;
        assert_eq!(nats.pull("S.c", json!({})).await[0].headers, " 409 Exceeded MaxWaiting");
        nats.store("S.a", "", "1").await;
        assert_eq!(nats.next("pull").await.body, "1");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_plain_subscriber_of_a_push_consumer_gets_every_message() {
    on_both(async |address| {
        let mut nats = filled(address, json!({}), 0).await;
        nats.add_consumer("S.p", json!({ "deliver_subject": "all" })).await;
        nats.add_consumer("S.g", json!({ "deliver_subject": "one", "deliver_group": "g" })).await;
        let mut second = Nats::connect(address, "").await;
        nats.subscribe("one g", "one").await;
        second.subscribe("one", "one").await;
        for it in [&mut nats, &mut second] {
            it.subscribe("all", "all").await;
        }
        for _ in 0..20 {
            nats.store("S.a", "", "x").await;
        }
        for (number, sid) in (1..=20).flat_map(|it| [(it, "all"), (it, "one")]) {
            let delivery = nats.next(sid).await;
            assert_eq!(delivery.numbers()[..3], [1, number, number]);
            assert_eq!(second.next(sid).await, delivery);
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_may_not_take_the_subjects_of_the_api() {
    on_both(async |address| {
        let mut nats = filled(address, json!({}), 0).await;
        for subject in [">", "*.>", "*.API.INFO", "$JS.>", "$JS.*.x", "$JS.ACK.>"] {
            for (call, name) in [("CREATE", "T"), ("UPDATE", "S")] {
                let config = json!({ "name": name, "subjects": [subject] });
                let response = nats.call(&format!("STREAM.{call}.{name}"), config).await;
                assert_eq!(response["error"]["err_code"], 10052, "{subject}: {response}");
            }
        }
        nats.must("STREAM.CREATE.T", json!({ "name": "T", "subjects": ["$JS.EVENT.>"] })).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_does_not_expire_while_a_worker_has_its_message() {
    on_both(async |address| {
        let mut nats = filled(address, json!({}), 1).await;
        let config = json!({ "ack_wait": 600_000 * MS, "inactive_threshold": 2000 * MS });
        nats.add_consumer("S.busy", config).await;
        let task = nats.pull("S.busy", json!({})).await.remove(0);
        // Without the message, the first consumer would expire before this one.
        nats.add_consumer("S.idle", json!({ "inactive_threshold": 3500 * MS })).await;
        let left = eventually("the idle consumer expires", LONG, async || {
            let names = nats.must("CONSUMER.NAMES.S", Value::Null).await["consumers"].take();
            if names.to_string().contains("idle") { Err(names.to_string()) } else { Ok(names) }
        });
        assert_eq!(left.await, json!(["busy"]));
        nats.ack(&task, "+ACK").await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_starts_beyond_the_end_of_its_stream() {
    on_both(async |address| {
        let mut nats = filled(address, json!({}), 1).await;
        let config = json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": 4 });
        assert_eq!(nats.add_consumer("S.c", config).await["delivered"]["stream_seq"], 3);
        nats.store("S.a", "", "2").await;
        assert_eq!(nats.must("CONSUMER.INFO.S.c", Value::Null).await["num_pending"], 0);
        assert_eq!(bodies(&nats.pull("S.c", json!({ "no_wait": true })).await), ["404"]);
        nats.ask("S.c", &json!({ "batch": 2 })).await;
        for body in ["3", "4", "5"] {
            nats.store("S.a", "", body).await;
        }
        assert_eq!(bodies(&[nats.next("pull").await, nats.next("pull").await]), ["4", "5"]);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_is_deleted_with_or_without_erasing() {
    on_both(async |address| {
        let mut nats = filled(address, json!({}), 2).await;
        nats.must("STREAM.MSG.DELETE.S", json!({ "seq": 1, "no_erase": true })).await;
        nats.must("STREAM.MSG.DELETE.S", json!({ "seq": 2 })).await;
        assert_eq!(nats.must("STREAM.INFO.S", Value::Null).await["state"]["messages"], 0);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_with_a_ttl_expires_and_leaves_a_marker() {
    on_both(async |address| {
        let mut nats = filled(address, json!({}), 1).await;
        assert_error(&nats.store("S.a", "Nats-TTL: 1", "x").await, 10166, "disabled");
        let mut config = json!({ "name": "S", "subjects": ["S.>"], "allow_msg_ttl": true });
        nats.must("STREAM.UPDATE.S", config.clone()).await;
        assert_error(&nats.store("S.a", "Nats-TTL: 5ms", "x").await, 10165, "invalid");
        assert_eq!(nats.store("S.a", "Nats-TTL: 1s", "x").await["seq"], 2);
        eventually("the message expires", LONG, async || {
            let state = nats.must("STREAM.INFO.S", Value::Null).await["state"].take();
            if state["messages"] == 1 { Ok(()) } else { Err(state.to_string()) }
        })
        .await;
        config["allow_msg_ttl"] = false.into();
        assert_error(&nats.call("STREAM.UPDATE.S", config).await, 10052, "can not be disabled");

        let config =
            json!({ "max_msgs_per_subject": 1, "subject_delete_marker_ttl": 600_000 * MS });
        nats.add_stream("M", config).await;
        nats.store("M.a", "Nats-TTL: 1", "x").await;
        nats.add_consumer("M.c", json!({})).await;
        nats.ask("M.c", &json!({ "batch": 2 })).await;
        let mut marker = nats.next("pull").await;
        if marker.body == "x" {
            marker = nats.next("pull").await;
        }
        let headers = "|Nats-Marker-Reason: MaxAge|Nats-TTL: 10m0s|Nats-Rollup: sub";
        assert_eq!((&*marker.subject, &*marker.headers), ("M.a", headers));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sealed_object_store_keeps_its_messages() {
    on_both(async |address| {
        let mut nats = Nats::connect(address, "").await;
        let mut config = json!({
            "name": "OBJ_b", "subjects": ["$O.b.C.>", "$O.b.M.>"], "allow_rollup_hdrs": true,
        });
        nats.must("STREAM.CREATE.OBJ_b", config.clone()).await;
        nats.store("$O.b.C.1", "", "chunk").await;
        config["sealed"] = true.into();
        let sealed = nats.must("STREAM.UPDATE.OBJ_b", config.clone()).await["config"].take();
        assert!(sealed["sealed"] == true && sealed["deny_purge"] == true, "{sealed}");
        assert_error(&nats.store("$O.b.C.2", "", "chunk").await, 10109, "sealed");
        assert_error(&nats.call("STREAM.PURGE.OBJ_b", Value::Null).await, 10109, "sealed");
        config["sealed"] = false.into();
        assert_error(&nats.call("STREAM.UPDATE.OBJ_b", config).await, 10052, "unseal");
    })
    .await;
}

/// Returns the next advisory without its id and time, after checking that the stream `DEAD` has it
/// under this sequence.
async fn advisory(nats: &mut Nats, sid: &str, sequence: u64) -> (String, Value) {
    let Received { subject, body, .. } = nats.next(sid).await;
    let stored = eventually("the advisory is stored", LONG, async || {
        let it =
            nats.request("$JS.API.DIRECT.GET.DEAD", "", &format!(r#"{{"seq":{sequence}}}"#)).await;
        if it.status().is_none() { Ok(it.body) } else { Err(it.headers) }
    });
    assert_eq!(stored.await, body);
    let mut fields: serde_json::Map<_, _> = serde_json::from_str(&body).expect("JSON");
    for name in ["id", "timestamp"] {
        assert!(fields.remove(name).is_some_and(|it| it.is_string()), "{body}");
    }
    (subject, fields.into())
}

/// Creates the stream `DEAD` for the advisories about `S`, and subscribes to them.
async fn collect_advisories(nats: &mut Nats) {
    let subjects = ["MAX_DELIVERIES", "MSG_TERMINATED"]
        .map(|it| format!("$JS.EVENT.ADVISORY.CONSUMER.{it}.S.*"));
    let config = json!({ "name": "DEAD", "subjects": subjects, "allow_direct": true });
    nats.must("STREAM.CREATE.DEAD", config).await;
    nats.subscribe(&subjects[0], "used").await;
    nats.subscribe(&subjects[1], "terminated").await;
}

fn used_up(offset: u64, deliveries: u64) -> (String, Value) {
    let fields = json!({
        "type": "io.nats.jetstream.advisory.v1.max_deliver", "stream": "S", "consumer": "c",
        "stream_seq": offset, "deliveries": deliveries,
    });
    ("$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.S.c".into(), fields)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_that_is_refused_too_often_has_an_advisory() {
    on_both(async |address| {
        let mut nats = filled(address, json!({}), 2).await;
        collect_advisories(&mut nats).await;
        nats.add_consumer("S.c", json!({ "max_deliver": 2, "ack_wait": 600_000 * MS })).await;
        for verdict in ["-NAK", "+ACK", "-NAK", "-NAK"] {
            let delivery = nats.pull("S.c", json!({})).await.remove(0);
            nats.ack(&delivery, verdict).await;
        }
        // nats-server notices it only with the next request.
        nats.ask("S.c", &json!({})).await;
        assert_eq!(advisory(&mut nats, "used", 1).await, used_up(2, 2));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_time_out_or_are_terminated_have_advisories() {
    on_both(async |address| {
        let mut nats = filled(address, json!({ "retention": "workqueue" }), 2).await;
        collect_advisories(&mut nats).await;
        let mut config = json!({ "max_deliver": 1, "ack_wait": 600_000 * MS });
        nats.add_consumer("S.c", config.clone()).await;
        let first = nats.pull("S.c", json!({})).await.remove(0);
        nats.ack(&first, "+TERM no such user").await;
        let fields = json!({
            "type": "io.nats.jetstream.advisory.v1.terminated", "stream": "S", "consumer": "c",
            "consumer_seq": 1, "stream_seq": 1, "deliveries": 1, "reason": "no such user",
        });
        let subject = "$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.S.c".to_owned();
        assert_eq!(advisory(&mut nats, "terminated", 1).await, (subject, fields));

        config["ack_wait"] = (100 * MS).into();
        nats.add_consumer("S.c", config).await;
        nats.pull("S.c", json!({})).await;
        assert_eq!(advisory(&mut nats, "used", 2).await, used_up(2, 1));
        // A work queue keeps it, so that a program can read its dead letter.
        nats.must("STREAM.MSG.GET.S", json!({ "seq": 2 })).await;
    })
    .await;
}
