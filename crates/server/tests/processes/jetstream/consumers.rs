//! What consumers do over time: expiry, redelivery, heartbeats and flow control.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::client::{Nats, assert_error, bodies};
use super::{LONG, Nodes, Peer};
use crate::harness::{eventually, within};

const MS: u64 = 1_000_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pull_requests_wait_expire_and_get_redeliveries() {
    let mut nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("S", json!({})).await;
    let config =
        json!({ "ack_wait": 200 * MS, "max_deliver": 2, "max_batch": 3, "max_waiting": 1 });
    nats.add_consumer("S.c", config).await;
    for (request, status) in [
        (json!({ "no_wait": true }), " 404 No Messages"),
        (json!({ "batch": 4 }), " 409 Exceeded MaxRequestBatch of 3"),
        (json!({ "min_pending": 1 }), " 400 Bad Request - min_pending is not supported"),
        (json!({ "idle_heartbeat": MS }), " 400 Bad Request - heartbeat value too large"),
        (
            json!({ "batch": 2, "expires": 20 * MS }),
            " 408 Request Timeout|Nats-Pending-Messages: 2|Nats-Pending-Bytes: 0",
        ),
    ] {
        assert_eq!(nats.pull("S.c", request).await[0].headers, status);
    }
    assert_eq!(bodies(&nats.pull("S.other", json!({})).await), ["503"]);

    nats.ask("S.c", &json!({ "batch": 2 })).await;
    assert_eq!(nats.pull("S.c", json!({})).await[0].headers, " 409 Exceeded MaxWaiting");
    nats.store("S.a", "", "1").await;
    assert_eq!(nats.next("pull").await.numbers(), [1, 1, 1, 0]);
    assert_eq!(nats.next("pull").await.numbers(), [2, 1, 2, 0], "after ack_wait");
    nats.store("S.a", "", "2").await;
    let small = nats.pull("S.c", json!({ "max_bytes": 5 })).await;
    assert!(small[0].headers.starts_with(" 409 Message Size Exceeds MaxBytes|"), "{small:?}");

    nats.add_consumer("S.d", json!({ "max_ack_pending": 1 })).await;
    let first = nats.pull("S.d", json!({ "no_wait": true })).await;
    assert_eq!(bodies(&first), ["1"]);
    let held_back = json!({ "no_wait": true, "expires": 20 * MS });
    assert_eq!(bodies(&nats.pull("S.d", held_back).await), ["408"]);
    nats.ack(&first[0], "+WPI").await;
    nats.ack(&first[0], &format!(r#"-NAK {{"delay":{}}}"#, 50 * MS)).await;
    let again = nats.pull("S.d", json!({})).await.remove(0);
    assert_eq!(again.numbers(), [2, 1, 2, 1]);
    nats.publish(&again.reply, "_INBOX.pull", "", "+NXT").await;
    assert_eq!(nats.next("pull").await.body, "2");

    nats.ask("S.d", &json!({ "expires": 60_000 * MS, "idle_heartbeat": 50 * MS })).await;
    let heartbeat = " 100 Idle Heartbeat|Nats-Last-Consumer: 3|Nats-Last-Stream: 2";
    assert_eq!(nats.next("pull").await.headers, heartbeat);
    nats.must("CONSUMER.DELETE.S.d", Value::Null).await;
    let mut last = nats.next("pull").await;
    while last.headers == heartbeat {
        last = nats.next("pull").await;
    }
    assert_eq!(last.headers, " 409 Consumer Deleted");
    assert_eq!(nats.request(&again.reply, "", "+ACK").await.status(), Some("503"));
    nodes.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_consumer_stops_until_flow_control_is_answered() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("S", json!({})).await;
    for _ in 0..8 {
        nats.store("S.a", "", &"x".repeat(900_000)).await;
    }
    nats.send("SUB push push").await;
    let config = json!({
        "deliver_subject": "push", "ack_policy": "none", "flow_control": true,
        "idle_heartbeat": 100 * MS,
    });
    assert_eq!(nats.add_consumer("S.p", config).await["push_bound"], true);
    assert_eq!(nats.pull("S.p", json!({})).await[0].headers, " 409 Consumer is push based");
    let (mut delivered, mut request, mut stalls) = (0, String::new(), Vec::new());
    while delivered < 8 {
        let it = nats.next("push").await;
        if it.status().is_none() {
            delivered += 1;
            assert_eq!(it.numbers(), [1, delivered, delivered, 8 - delivered]);
        } else if it.headers == " 100 FlowControl Request" {
            request = it.reply;
        } else if it.headers.ends_with(&format!("|Nats-Consumer-Stalled: {request}")) {
            stalls.push(delivered);
            nats.publish(&request, "", "", "").await;
        }
    }
    assert_eq!(stalls.first(), Some(&5), "4 MiB are sent without a response");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_match_has_no_pending_messages_in_a_long_stream() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("S", json!({})).await;
    for _ in 0..2 {
        nats.publish("S.rare", "", "", "x").await;
        nats.send(&vec!["PUB S.other 0\r\n"; 4500].join("\r\n")).await;
    }
    assert_eq!(nats.store("S.other", "", "").await["seq"], 9003);
    let created = nats.add_consumer("S.c", json!({ "filter_subject": "S.rare" })).await;
    assert_eq!(created["num_pending"], 2);
    let all = nats.pull("S.c", json!({ "batch": 3, "no_wait": true })).await;
    assert_eq!(bodies(&all), ["x", "x", "404"]);
    assert!(all[0].numbers()[3] > 0 && all[1].numbers() == [1, 4502, 2, 0], "{all:?}");
    let purge = json!({ "filter": "S.other", "keep": 3000 });
    assert_eq!(nats.must("STREAM.PURGE.S", purge).await["purged"], 6001);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn info_follows_deliveries_acknowledgements_and_updates() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("S", json!({})).await;
    for subject in ["S.a", "S.b", "S.c", "S.a"] {
        nats.store(subject, "", subject).await;
    }
    let time = nats.must("STREAM.MSG.GET.S", json!({ "seq": 1 })).await["message"]["time"].take();
    let mut config = json!({
        "filter_subjects": ["S.a", "S.c"], "backoff": [50 * MS, 60_000 * MS],
        "deliver_policy": "by_start_time", "opt_start_time": time,
    });
    assert_eq!(nats.add_consumer("S.c", config.clone()).await["num_pending"], 3);
    let all = nats.pull("S.c", json!({ "batch": 6 })).await;
    assert_eq!(bodies(&all), ["S.a", "S.c", "S.a", "S.a", "S.c", "S.a"]);
    nats.ack(&all[0], "+ACK").await;
    config["headers_only"] = true.into();
    let mut info = nats.add_consumer("S.c", config.clone()).await;
    for position in ["delivered", "ack_floor"] {
        let time = info[position].as_object_mut().and_then(|it| it.remove("last_active"));
        assert!(time.is_some_and(|it| it.is_string()), "{position}");
    }
    assert_eq!(info["delivered"], json!({ "consumer_seq": 6, "stream_seq": 4 }));
    assert_eq!(info["ack_floor"], json!({ "consumer_seq": 1, "stream_seq": 2 }));
    assert_eq!([&info["num_ack_pending"], &info["num_redelivered"]], [2, 2]);
    nats.ack(&all[1], "-NAK").await;
    assert_eq!(nats.pull("S.c", json!({})).await[0].headers, "|Nats-Msg-Size: 3");

    config["opt_start_time"] = "2999-01-01T00:00:00Z".into();
    assert_error(&nats.try_add_consumer("S.c", config.clone()).await, 10012, "start time");
    assert_eq!(nats.add_consumer("S.late", config).await["num_pending"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_for_exceeded_bytes_is_in_one_write_with_the_last_message() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("S", json!({})).await;
    for _ in 0..10 {
        nats.store("S.a", "", "x").await;
    }
    nats.add_consumer("S.c", json!({})).await;
    for _ in 0..9 {
        nats.ask("S.c", &json!({ "batch": 5, "max_bytes": 60 })).await;
        assert_eq!(nats.next("pull").await.body, "x");
        assert!(nats.has_buffered(), "the status comes later");
        assert_eq!(nats.next("pull").await.status(), Some("409"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listings_miss_no_key_while_keys_are_overwritten() {
    const KEYS: usize = 20;
    let nodes = Nodes::start(1).await;
    let (mut nats, mut writer) = (nodes.connect(1).await, nodes.connect(1).await);
    nats.add_stream("S", json!({ "max_msgs_per_subject": 1 })).await;
    for key in 0..KEYS {
        writer.store(&format!("S.{key}"), "", "").await;
    }
    // Only a consumer without acknowledgements gets a key that is overwritten without pause.
    for (acks, written) in [("none", 1), ("none", KEYS), ("explicit", KEYS)] {
        let list = async {
            for number in 0..10 {
                let name = format!("{acks}{written}-{number}");
                let config = json!({
                    "deliver_policy": "last_per_subject", "filter_subject": "S.>",
                    "deliver_subject": name, "ack_policy": acks,
                });
                nats.send(&format!("SUB {name} {name}")).await;
                nats.add_consumer(&format!("S.{name}"), config).await;
                let (mut keys, mut pending) = (BTreeSet::new(), 1);
                while pending > 0 && keys.len() < KEYS {
                    let it = nats.next(&name).await;
                    pending = it.numbers()[3];
                    keys.insert(it.subject);
                }
                assert_eq!(keys.len(), KEYS, "{name}: {keys:?}");
                while pending > 0 && acks == "none" {
                    pending = nats.next(&name).await.numbers()[3];
                }
                nats.send(&format!("UNSUB {name}")).await;
            }
        };
        let is_done = std::cell::Cell::new(false);
        let write = async {
            for key in (0..written).cycle().take_while(|_| !is_done.get()) {
                writer.store(&format!("S.{key}"), "", "").await;
            }
        };
        let list = async {
            within("the listings end", LONG, list).await;
            is_done.set(true);
        };
        tokio::join!(list, write);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_is_the_same_state_as_that_of_atolls_own_api() {
    const LATER: &str = "2200-01-01T00:00:00.000Z";
    let nodes = Nodes::start(1).await;
    let (mut nats, stream) = (nodes.connect(1).await, nodes.cluster.client(LONG).await.stream("S"));
    nats.add_stream("S", json!({})).await;
    nats.store("S.a", "", "1").await;
    let info = nats.add_consumer("S.c", json!({ "pause_until": LATER })).await;
    assert_eq!((&info["paused"], &info["config"]["pause_until"]), (&json!(true), &json!(LATER)));
    assert!(stream.controls().await.expect("its controls").consumers[0].is_paused);
    assert_eq!(bodies(&nats.pull("S.c", json!({ "expires": 50 * MS })).await), ["408"]);

    // A request that waits gets its message when the pause ends, by a call or by time.
    nats.ask("S.c", &json!({})).await;
    assert_eq!(nats.must("CONSUMER.PAUSE.S.c", Value::Null).await["paused"], false);
    assert_eq!(nats.next("pull").await.body, "1");
    let paused = nats.must("CONSUMER.PAUSE.S.c", json!({ "pause_until": LATER })).await;
    assert!(paused["paused"] == true && paused["pause_remaining"].as_u64() > Some(0), "{paused}");
    nats.store("S.a", "", "2").await;
    let info = nats.add_consumer("S.c", json!({ "max_deliver": 9 })).await;
    assert_eq!((&info["paused"], &info["num_pending"]), (&json!(true), &json!(1)), "an update");
    nats.ask("S.c", &json!({})).await;
    stream.pause_for("c", std::time::Duration::from_millis(200)).await.expect("a pause");
    assert_eq!(nats.next("pull").await.body, "2");
    assert!(nats.must("CONSUMER.INFO.S.c", Value::Null).await.get("paused").is_none());

    assert_error(
        &nats.call("CONSUMER.PAUSE.S.other", Value::Null).await,
        10014,
        "consumer not found",
    );
    // A refused create leaves no pause behind.
    nats.add_stream("ONE", json!({ "max_consumers": 1 })).await;
    nats.add_consumer("ONE.a", json!({})).await;
    let config = json!({ "durable_name": "b", "ack_policy": "explicit", "pause_until": LATER });
    let request = json!({ "stream_name": "ONE", "config": config });
    assert_error(&nats.call("CONSUMER.CREATE.ONE.b", request).await, 10026, "maximum consumers");
    let left = stream.keyspace().stream("ONE").controls().await.expect("its controls");
    assert_eq!(left.consumers, []);
    // Nor does it change the pause of a consumer with workers.
    let _worker = stream.consumer("b").start().await.expect("a worker");
    stream.pause("b").await.expect("a pause");
    let request = json!({ "stream_name": "S", "config": config });
    assert_error(&nats.call("CONSUMER.CREATE.S.b", request).await, 10012, "already exists");
    let kept = stream.controls().await.expect("its controls").consumers.remove(0);
    assert!(kept.is_paused && kept.paused_until_ms.is_none(), "{kept:?}");
    let limits = atoll_client::ConsumerLimits::default().in_progress(1);
    assert!(
        stream.limit("c", limits).await.is_err_and(|it| it.message.contains("max_ack_pending"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_ack_removes_no_other_job_with_the_same_sequence() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    let mut deliveries = Vec::new();
    for job in ["old", "new"] {
        nats.call("STREAM.DELETE.Q", Value::Null).await;
        nats.add_stream("Q", json!({ "retention": "workqueue" })).await;
        nats.add_consumer("Q.c", json!({})).await;
        assert_eq!(nats.store("Q.job", "", job).await["seq"], 1);
        deliveries.extend(nats.pull("Q.c", json!({ "batch": 1 })).await);
    }
    for (delivery, left) in deliveries.iter().zip([1, 0]) {
        nats.ack(delivery, "+ACK").await;
        assert_eq!(nats.must("STREAM.INFO.Q", Value::Null).await["state"]["messages"], left);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_job_keeps_its_consumer_active() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("S", json!({})).await;
    nats.store("S.a", "", "x").await;
    nats.add_consumer("S.c", json!({})).await;
    let job = nats.pull("S.c", json!({})).await.remove(0);
    for kind in ["+WPI", r#"-NAK {"delay": 3600000000000}"#] {
        let before = nats.must("CONSUMER.INFO.S.c", json!(null)).await["delivered"].take();
        eventually("last_active moves", LONG, async || {
            nats.ack(&job, kind).await;
            let now = nats.must("CONSUMER.INFO.S.c", json!(null)).await["delivered"].take();
            if now["last_active"] == before["last_active"] { Err(now.to_string()) } else { Ok(()) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pedantic_requests_are_refused_as_by_nats_server() {
    let (nodes, peer) = (Nodes::start(1).await, Peer::start_current().await);
    let mut servers = vec![nodes.connect(1).await];
    if let Some(peer) = &peer {
        servers.push(Nats::connect(&peer.address, "").await);
    }
    for mut nats in servers {
        for mut config in [json!({ "max_msgs": -2 }), json!({ "max_age": 1000 * MS })] {
            config["pedantic"] = true.into();
            assert_error(&nats.try_add_stream("S", config).await, 10157, "pedantic");
        }
        let limits = json!({ "inactive_threshold": 5000 * MS, "max_ack_pending": 9 });
        nats.add_stream("S", json!({ "consumer_limits": limits })).await;
        let mut create = async |name: &str, value| {
            let mut config = limits.clone();
            (config["durable_name"], config["ack_policy"]) = ("c".into(), "explicit".into());
            config[name] = value;
            let request = json!({ "stream_name": "S", "config": config, "pedantic": true });
            nats.call("CONSUMER.CREATE.S.c", request).await
        };
        for (name, value) in [
            ("inactive_threshold", json!(0)),
            ("max_ack_pending", json!(0)),
            ("max_deliver", json!(-2)),
            ("backoff", json!([MS])),
        ] {
            assert_error(&create(name, value).await, 10157, "pedantic");
        }
        assert_eq!(create("backoff", json!([30_000 * MS])).await["error"], json!(null));
    }
}
