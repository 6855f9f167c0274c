//! Consumers across nodes, through the kill of a leader, a split and a restore.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::client::{Nats, bodies};
use super::{LONG, Nodes, stream_leader};
use crate::harness::{done, eventually, http_json};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deliveries_outlive_their_node_a_split_and_a_restore() {
    let mut nodes = Nodes::start(3).await;
    let root = crate::auth::enable(&nodes.cluster).await;
    let killed = stream_leader(&root).await;
    let mut first = Nats::connect(&nodes.addresses[killed - 1], "root").await;
    let mut other = Nats::connect(&nodes.addresses[killed % 3], "root").await;
    first.add_stream("work", json!({ "retention": "workqueue", "num_replicas": 3 })).await;
    first.add_stream("zone", json!({ "max_msgs_per_subject": 1 })).await;
    for body in ["1", "2", "3", "4"] {
        first.store("work.a", "", body).await;
        first.store("zone.a", "", body).await;
    }
    first.add_consumer("work.c", json!({})).await;
    first.send("SUB push push").await;
    // Created through another node than the subscriber's.
    other
        .add_consumer("zone.p", json!({ "deliver_subject": "push", "ack_wait": 500_000_000 }))
        .await;
    assert_eq!(first.next("push").await.body, "4");
    let taken = first.pull("work.c", json!({ "batch": 3 })).await;
    first.ack(&taken[0], "+ACK").await;

    nodes.cluster.kill_node(killed);
    // A client that reconnects only subscribes again.
    other.send("SUB push push").await;
    let again = other.next("push").await;
    assert!(again.body == "4" && again.numbers()[0] > 1, "{again:?}");
    other.ack(&again, "+ACK").await;
    other.send("UNSUB push").await;
    other.ack(&taken[1], "+ACK").await;
    other.ack(&taken[2], "-NAK").await;
    let rest = other.pull("work.c", json!({ "batch": 3, "no_wait": true })).await;
    assert_eq!(bodies(&rest), ["3", "4", "404"]);
    assert_eq!(rest[0].numbers(), [2, 3, 4, 1]);
    other.ack(&rest[0], "+ACK").await;

    nodes.cluster.start_node(killed);
    nodes.cluster.ready().await;
    other.ask("zone.p", &json!({})).await;
    assert_eq!(other.next("pull").await.status(), Some("409"));
    other.ask("work.c", &json!({})).await;
    root.split("default", "m").await.expect("a split");
    other.store("work.a", "", "5").await;
    let after_split = other.next("pull").await;
    assert_eq!(after_split.body, "5");
    other.ack(&after_split, "+TERM").await;

    let path = nodes.cluster.folder().join("backup").display().to_string();
    std::fs::write(nodes.cluster.folder().join("pw"), crate::auth::PASSWORD).unwrap();
    done(&nodes.cluster, &["backup", "create", &path, "--user=root", "--password-file=pw"]).await;
    let config = other.must("STREAM.INFO.work", Value::Null).await["config"].take();
    nodes.cluster.check_sound();
    let mut target = Nodes::start(1).await;
    done(&target.cluster, &["backup", "restore", &path, "--without-auth"]).await;
    let mut nats = target.connect(1).await;
    let info = nats.must("STREAM.INFO.work", Value::Null).await;
    assert_eq!((&info["config"], &info["state"]["messages"]), (&config, &json!(1)));
    assert_eq!(nats.store("work.a", "", "6").await["seq"], 6);
    let open = nats.pull("work.c", json!({ "batch": 3, "no_wait": true })).await;
    assert_eq!(bodies(&open), ["4", "6", "404"]);
    let last = nats.must("STREAM.MSG.GET.zone", json!({ "last_by_subj": "zone.a" })).await;
    assert_eq!(last["message"]["seq"], 4);
    target.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_a_group_on_two_nodes_get_each_message_once() {
    let mut nodes = Nodes::start(3).await;
    let mut members = [nodes.connect(1).await, nodes.connect(2).await];
    let mut publisher = nodes.connect(3).await;
    publisher.add_stream("S", json!({})).await;
    let config = json!({
        "deliver_subject": "push", "deliver_group": "g", "ack_policy": "none",
        "idle_heartbeat": 100_000_000,
    });
    publisher.add_consumer("S.p", config).await;
    for member in &mut members {
        member.send("SUB push g push").await;
        assert_eq!(member.next("push").await.status(), Some("100"), "it is bound");
    }
    for number in 1..=100 {
        assert_eq!(publisher.store("S.a", "", "x").await["seq"], number);
    }
    let mut all = BTreeSet::new();
    for member in &mut members {
        crate::harness::within("all messages are delivered", LONG, async {
            loop {
                let it = member.next("push").await;
                match it.status() {
                    None => assert!(all.insert(it.numbers()[1]), "twice: {it:?}"),
                    Some(_) if it.headers.contains("|Nats-Last-Consumer: 100|") => break,
                    Some(_) => {}
                }
            }
        })
        .await;
    }
    assert_eq!(all, (1..=100).collect());
    nodes.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_subscribers_on_three_nodes_get_every_message_in_order() {
    let mut nodes = Nodes::start(3).await;
    let mut publisher = nodes.connect(1).await;
    publisher.add_stream("S", json!({})).await;
    let config =
        json!({ "deliver_subject": "push", "ack_policy": "none", "idle_heartbeat": 100_000_000 });
    publisher.add_consumer("S.p", config).await;
    let mut all = Vec::new();
    for node in 1..=3 {
        let mut nats = nodes.connect(node).await;
        nats.subscribe("push", "push").await;
        assert_eq!(nats.next("push").await.status(), Some("100"), "it is bound");
        all.push(nats);
    }
    // The subscribers leave one by one, so that another node has to take over.
    for first in [1, 51, 101] {
        for _ in 0..50 {
            publisher.store("S.a", "", "x").await;
        }
        for nats in &mut all {
            for number in first..first + 50 {
                let mut it = nats.next("push").await;
                while it.status().is_some() {
                    it = nats.next("push").await;
                }
                assert_eq!((&*it.subject, &it.numbers()[..3]), ("S.a", &[1, number, number][..]));
            }
        }
        all.remove(0);
    }
    nodes.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_nodes_publish_the_advisories_for_the_deliveries_of_a_killed_one() {
    let mut nodes = Nodes::start(3).await;
    let (mut worker, mut nats) = (nodes.connect(1).await, nodes.connect(2).await);
    nats.add_stream("S", json!({})).await;
    let subject = "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.>";
    nats.must("STREAM.CREATE.DEAD", json!({ "name": "DEAD", "subjects": [subject] })).await;
    for _ in 0..300 {
        nats.publish("S.a", "", "", "x").await;
    }
    nats.store("S.a", "", "x").await;
    nats.add_consumer("S.c", json!({ "max_deliver": 1, "ack_wait": 2_000_000_000 })).await;
    assert_eq!(worker.pull("S.c", json!({ "batch": 301 })).await.len(), 301);
    nodes.cluster.kill_node(1);
    let mut third = nodes.connect(3).await;
    for it in [&mut nats, &mut third] {
        it.ask("S.c", &json!({})).await;
    }
    eventually("all messages are given up", LONG, async || {
        let info = nats.request("$JS.API.CONSUMER.INFO.S.c", "", "").await.body;
        let info: Value = serde_json::from_str(&info).map_err(|it| it.to_string())?;
        if info["ack_floor"]["stream_seq"] == 301 { Ok(()) } else { Err(info.to_string()) }
    })
    .await;
    assert_eq!(nats.must("STREAM.INFO.DEAD", Value::Null).await["state"]["messages"], 301);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_quota_loses_no_advisory() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    let subjects = ["$JS.EVENT.ADVISORY.CONSUMER.*.S.c"];
    nats.must("STREAM.CREATE.DEAD", json!({ "name": "DEAD", "subjects": subjects })).await;
    nats.add_stream("S", json!({})).await;
    nats.add_consumer("S.c", json!({ "max_deliver": 1, "ack_wait": 3_600_000_000_000_u64 })).await;
    for body in ["refused", "terminated"] {
        nats.store("S.a", "", body).await;
    }
    let jobs = nats.pull("S.c", json!({ "batch": 2 })).await;
    let fill = async |nats: &mut Nats, headers: &str| {
        eventually("the quota refuses a message", LONG, async || {
            for _ in 0..100 {
                nats.publish("S.a", "", headers, "").await;
            }
            let response = nats.store("S.a", headers, "").await.to_string();
            if response.contains("over its byte quota") { Ok(()) } else { Err(response) }
        })
        .await;
    };
    let advisories = async |nats: &mut Nats| {
        nats.must("STREAM.INFO.DEAD", Value::Null).await["state"]["messages"].clone()
    };

    done(&nodes.cluster, &["keyspace", "quota", "default", "--bytes=8000"]).await;
    fill(&mut nats, "Kind: data").await;
    assert_eq!(nats.must("INFO", Value::Null).await["limits"]["max_storage"], 8000);
    nats.ack(&jobs[0], "-NAK").await;
    eventually("the reserve takes the advisory", LONG, async || {
        let count = advisories(&mut nats).await;
        if count == 1 { Ok(()) } else { Err(count.to_string()) }
    })
    .await;

    // Markers of deleted keys use up the reserve.
    fill(&mut nats, &format!("KV-Operation: DEL|Padding: {}", "x".repeat(800))).await;
    assert_eq!(nats.request(&jobs[1].reply, "", "+TERM").await.status(), Some("503"));
    done(&nodes.cluster, &["keyspace", "quota", "default", "--remove"]).await;
    eventually("the termination takes effect", LONG, async || {
        let response = nats.request(&jobs[1].reply, "", "+TERM").await;
        response.status().map_or(Ok(()), |it| Err(it.to_owned()))
    })
    .await;
    assert_eq!(advisories(&mut nats).await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_bucket_uses_no_revision_again() {
    let mut nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("KV_b", json!({ "max_msgs_per_subject": 1 })).await;
    nats.store("KV_b.untouched", "", "old").await;
    let expecting = |seq: u64| format!("Nats-Expected-Last-Subject-Sequence: {seq}");
    // The second backup has the gap that the first restore has left.
    for round in ["first", "second"] {
        let saved = nats.store("KV_b.key", "", "saved").await["seq"].as_u64().unwrap();
        let path = nodes.cluster.folder().join(round).display().to_string();
        done(&nodes.cluster, &["backup", "create", &path]).await;
        let lost = nats.store("KV_b.key", "", "lost").await["seq"].as_u64().unwrap();
        done(&nodes.cluster, &["backup", "restore", &path, "--replace"]).await;

        let watcher = format!("KV_b.{round}");
        let resume = json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": lost + 1 });
        let new = nats.store("KV_b.key", &expecting(saved), "new").await;
        assert!(new["seq"].as_u64() > Some(lost), "{new}");
        let stale = nats.store("KV_b.key", &expecting(lost), "stale").await;
        assert_eq!(stale["error"]["err_code"], 10071);
        nats.add_consumer(&watcher, resume).await;
        assert_eq!(bodies(&nats.pull(&watcher, json!({})).await), ["new"]);
    }
    assert_eq!(nats.add_consumer("KV_b.all", json!({})).await["num_pending"], 2);
    assert_eq!(bodies(&nats.pull("KV_b.all", json!({ "batch": 2 })).await), ["old", "new"]);
    nodes.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn termination_of_an_earlier_message_at_the_same_offset_has_no_advisory() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    let subjects = ["$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.S.c"];
    nats.must("STREAM.CREATE.DEAD", json!({ "name": "DEAD", "subjects": subjects })).await;
    nats.add_stream("S", json!({ "retention": "workqueue" })).await;
    nats.add_consumer("S.c", json!({})).await;
    nats.store("S.a", "", "job").await;
    let current = nats.pull("S.c", json!({})).await.remove(0).reply;
    let stale = |offset| format!("$JS.ACK.S.c.1.{offset}.1.1000000000.0");
    for (subject, advisories) in [(stale(1), 0), (stale(2), 0), (current, 1)] {
        assert_eq!(nats.request(&subject, "", "+TERM").await.status(), None);
        let info = nats.must("STREAM.INFO.DEAD", Value::Null).await;
        assert_eq!(info["state"]["messages"], advisories, "{subject}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_read_more_than_the_memory_for_their_pages() {
    const CONSUMERS: usize = 70;
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    let body = "x".repeat(1_000_000);
    nats.add_stream("S", json!({})).await;
    for number in 0..CONSUMERS {
        let name = format!("S.c{number}");
        nats.add_consumer(&name, json!({ "headers_only": true })).await;
        nats.ask(&name, &json!({})).await;
    }
    // All consumers read it at once, and those beyond the limit wait.
    nats.store("S.a", "", &body).await;
    for _ in 0..CONSUMERS {
        assert!(nats.next("pull").await.headers.contains("Nats-Msg-Size: 1000000"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ack_from_before_a_restore_settles_no_newer_message() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("S", json!({ "retention": "limits" })).await;
    nats.add_consumer("S.c", json!({})).await;
    let path = nodes.cluster.folder().join("backup").display().to_string();
    done(&nodes.cluster, &["backup", "create", &path]).await;
    assert_eq!(nats.store("S.a", "", "lost").await["seq"], 1);
    let lost = nats.pull("S.c", json!({})).await.remove(0);
    done(&nodes.cluster, &["backup", "restore", &path, "--replace"]).await;
    assert_eq!(nats.store("S.a", "", "new").await["seq"], 1);
    let new = nats.pull("S.c", json!({})).await.remove(0);
    for (delivery, left) in [(lost, 1), (new, 0)] {
        nats.ack(&delivery, "+ACK").await;
        assert_eq!(nats.must("CONSUMER.INFO.S.c", Value::Null).await["num_ack_pending"], left);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_shows_the_last_page_of_a_restored_bucket() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("KV_b", json!({})).await;
    for _ in 0..120 {
        nats.store("KV_b.key", "", "saved").await;
    }
    let path = nodes.cluster.folder().join("backup").display().to_string();
    done(&nodes.cluster, &["backup", "create", &path]).await;
    done(&nodes.cluster, &["backup", "restore", &path, "--replace"]).await;
    let page = |from: &Value| {
        let body = json!({ "keyspace": "default", "stream": "KV_b", "from": from });
        let address = nodes.cluster.http_address(1);
        http_json(&address, "POST /api/messages", "atoll-console: 1\r\n", &body).unwrap().1
    };
    for (first, newest) in [("21", "saved"), ("22", "new")] {
        let last = page(&page(&json!(""))["last"]);
        assert_eq!(last["rows"][0]["offset"], first, "{last}");
        assert_eq!(last["rows"][99]["body"], newest);
        nats.store("KV_b.key", "", "new").await;
    }
}
