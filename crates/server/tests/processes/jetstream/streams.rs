//! Streams: refusals, buckets, rights, and those of Atoll's own API.

use atoll_client::{Action, AuthChange, KeyEnd, NewMessage, Permission, StreamOptions};
use serde_json::{Value, json};

use super::client::{Nats, assert_error, bodies};
use super::{LONG, Nodes, stream_leader};
use crate::harness::{done, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_options_are_refused_by_name() {
    let mut nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    assert!(nats.info.contains(r#""jetstream":true"#), "{}", nats.info);
    for (field, value) in [
        ("mirror", json!({ "name": "other" })),
        ("sources", json!([{ "name": "other" }])),
        ("placement", json!({ "cluster": "east" })),
        ("republish", json!({ "src": ">", "dest": "copy.>" })),
        ("sealed", json!(true)),
        ("allow_msg_counter", json!(true)),
        ("subject_transform", json!({ "src": ">", "dest": "copy.>" })),
    ] {
        assert_error(&nats.try_add_stream("S", json!({ field: value })).await, 10052, field);
    }
    assert_error(&nats.try_add_stream("S", json!({ "num_replicas": 3 })).await, 10074, "replicas");
    let long = json!({ "description": "x".repeat(5000) });
    assert_error(&nats.try_add_stream("S", long).await, 10052, "4096");
    assert_eq!(nats.must("STREAM.NAMES", Value::Null).await["total"], 0);

    let unused = json!({ "mirror": null, "sources": [], "compression": "none", "sealed": false });
    assert_eq!(nats.add_stream("S", unused).await["did_create"], true);
    let overlapping = json!({ "name": "T", "subjects": ["S.a"] });
    assert_error(&nats.call("STREAM.CREATE.T", overlapping).await, 10065, "overlap");
    for (field, value) in [
        ("replay_policy", json!("original")),
        ("rate_limit_bps", json!(8)),
        ("priority_groups", json!(["a"])),
    ] {
        assert_error(&nats.try_add_consumer("S.c", json!({ field: value })).await, 10003, field);
    }
    nats.add_stream("I", json!({ "retention": "interest" })).await;
    let late = json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": 2 });
    assert_error(&nats.try_add_consumer("I.c", late).await, 10003, "at most 1");
    assert_error(&nats.call("STREAM.SNAPSHOT.S", Value::Null).await, 10003, "SNAPSHOT");
    assert_error(&nats.store("$JS.API.STREAM.CREATE.S", "", "{").await, 10025, "JSON");
    assert_error(&nats.store("S.a", "Nats-Incr: 5", "x").await, 10003, "Nats-Incr");
    nats.send("SUB batch.> batch").await;
    nats.publish("S.a", "batch.5.fail.1.0.$FI", "", "x").await;
    assert!(nats.next("batch").await.body.contains("batch publish is not supported"));
    assert_eq!(nats.must("STREAM.INFO.S", Value::Null).await["state"]["messages"], 0);
    let large = nats.request("$JS.API.INFO", "", &" ".repeat(70_000)).await;
    assert!(large.status() == Some("503") && nats.errors[0].contains("limit 65536"), "{large:?}");
    nodes.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bucket_keeps_history_and_lists_the_last_value_of_each_key() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    let config =
        json!({ "max_msgs_per_subject": 2, "allow_rollup_hdrs": true, "allow_direct": true });
    nats.add_stream("KV", config).await;
    for (key, value) in [("KV.a", "1"), ("KV.b", "2"), ("KV.a", "3"), ("KV.a", "4")] {
        nats.store(key, "", value).await;
    }
    let expects = "Nats-Expected-Last-Subject-Sequence: 3";
    assert_error(&nats.store("KV.a", expects, "5").await, 10071, "wrong last sequence: 4");
    let got = nats.request("$JS.API.DIRECT.GET.KV.KV.a", "", "").await;
    assert!(got.body == "4" && got.headers.contains("|Nats-Sequence: 4|"), "{got:?}");
    assert_eq!(nats.request("$JS.API.DIRECT.GET.KV.KV.c", "", "").await.status(), Some("404"));
    let info = nats.must("STREAM.INFO.KV", json!({ "subjects_filter": ">" })).await;
    assert_eq!(info["state"]["subjects"], json!({ "KV.a": 2, "KV.b": 1 }));

    let config = json!({
        "deliver_policy": "last_per_subject", "filter_subject": "KV.>", "deliver_subject": "keys",
        "headers_only": true, "max_deliver": 1, "flow_control": true,
        "idle_heartbeat": 5_000_000_000_u64, "inactive_threshold": 300_000_000_000_u64,
    });
    nats.must("CONSUMER.CREATE.KV", json!({ "stream_name": "KV", "config": config })).await;
    nats.send("SUB keys keys").await;
    for (key, numbers) in [("KV.b", [1, 2, 1, 1]), ("KV.a", [1, 4, 2, 0])] {
        let it = nats.next("keys").await;
        assert_eq!((&*it.subject, it.numbers(), &*it.headers), (key, numbers, "|Nats-Msg-Size: 1"));
    }
    nats.store("KV.a", "Nats-Rollup: sub", "").await;
    assert_eq!(nats.next("keys").await.numbers(), [1, 5, 3, 0]);
    assert_eq!(nats.must("STREAM.INFO.KV", Value::Null).await["state"]["messages"], 2);

    nats.send("UNSUB keys").await;
    eventually("the ordered consumer expires", LONG, async || {
        let names = nats.must("CONSUMER.NAMES.KV", Value::Null).await;
        if names["total"] == 0 { Ok(()) } else { Err(names.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_need_the_rights_on_their_stream() {
    let nodes = Nodes::start(1).await;
    let root = crate::auth::enable(&nodes.cluster).await;
    // Only Atoll's own API makes names with a slash, and subjects and headers that NATS can't carry.
    for name in ["app/jobs", "shared/news"] {
        root.stream(name).create(StreamOptions::default()).await.unwrap();
        let headers = vec![("a".into(), "1\r\n\r\n2".into())];
        let message = NewMessage {
            subject: "a b".into(),
            headers,
            body: "x".into(),
            ..NewMessage::default()
        };
        root.stream(name).publish(message).await.unwrap();
    }
    let mut admin = Nats::connect(&nodes.addresses[0], "root").await;
    admin.add_stream("S", json!({})).await;
    admin.store("S.a", "", "secret").await;
    admin.add_consumer("S.c", json!({})).await;
    admin.add_consumer("S.p", json!({ "deliver_subject": "_INBOX.push" })).await;
    let native = json!({ "name": "T" });
    root.stream("T").create(StreamOptions::default()).await.unwrap();
    assert_error(&admin.call("STREAM.UPDATE.T", native).await, 10052, "atoll stream update");

    let mut app = Nats::connect(&nodes.addresses[0], "app").await;
    app.send("SUB _INBOX.push push").await;
    let names = app.must("STREAM.NAMES", Value::Null).await;
    assert_eq!(names["streams"], json!(["app/jobs", "shared/news"]));
    app.must("STREAM.MSG.GET.shared/news", json!({ "seq": 1 })).await;
    for call in [
        "STREAM.INFO.S",
        "STREAM.CREATE.U",
        "STREAM.MSG.GET.S",
        "STREAM.UPDATE.shared/news",
        "STREAM.MSG.DELETE.shared/news",
        "STREAM.DELETE.S",
        "STREAM.PURGE.shared/news",
        "CONSUMER.CREATE.shared/news",
        "CONSUMER.DELETE.S.c",
        "CONSUMER.LIST.S",
    ] {
        assert_eq!(app.call(call, Value::Null).await["error"]["code"], 403, "{call}");
        assert!(app.errors.pop().is_some_and(|it| it.contains("Permissions Violation")), "{call}");
    }
    admin.add_stream("KV", json!({ "allow_rollup_hdrs": true })).await;
    let permission = Permission::for_subjects("KV.mine", Action::Write);
    root.change_auth(&AuthChange::Grant { role: "app".into(), permission }).await.unwrap();
    assert_eq!(app.store("KV.mine", "Nats-Rollup: sub", "").await["seq"], 1);
    assert_error(&app.store("KV.mine", "Nats-Rollup: all", "").await, 10077, "call refused");
    assert_eq!(bodies(&app.pull("S.c", json!({})).await), ["403"]);
    assert_eq!(app.request("$JS.API.DIRECT.GET.S.S.a", "", "").await.status(), Some("403"));
    let taken = admin.pull("S.c", json!({})).await.remove(0);
    assert_eq!(app.request(&taken.reply, "", "+ACK").await.status(), Some("503"));
    assert_eq!(admin.must("CONSUMER.INFO.S.c", Value::Null).await["num_ack_pending"], 1);
    admin.send("SUB _INBOX.push push").await;
    assert_eq!(admin.next("push").await.numbers(), [1, 1, 1, 0], "the first delivery");

    app.add_consumer("app/jobs.c", json!({})).await;
    let job = app.pull("app/jobs.c", json!({})).await.remove(0);
    assert_eq!((&*job.subject, &*job.headers, &*job.body), ("app/jobs", "|a: 1    2", "x"));
    app.ack(&job, "+ACK").await;

    // A request that waits gets nothing after its user has lost the right.
    app.ask("app/jobs.c", &json!({})).await;
    assert_eq!(app.must("CONSUMER.INFO.app/jobs.c", Value::Null).await["num_waiting"], 1);
    let (start, end) = ("app/".into(), KeyEnd::of_prefix(b"app/"));
    let (role, keyspace) = ("app".into(), "default".into());
    root.change_auth(&AuthChange::Revoke { role, keyspace, start, end }).await.unwrap();
    root.stream("app/jobs").publish(NewMessage::default()).await.unwrap();
    assert_eq!(app.next("pull").await.status(), Some("403"));

    // Its subscription is served from the moment that it has the right.
    admin.send("UNSUB push").await;
    admin.store("S.a", "", "shared").await;
    let permission = Permission {
        keyspace: "default".into(),
        start: "S".into(),
        end: KeyEnd::Single,
        action: Action::ReadWrite,
    };
    root.change_auth(&AuthChange::Grant { role: "app".into(), permission }).await.unwrap();
    assert_eq!(app.next("push").await.body, "shared");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_and_advisories_go_only_to_users_with_rights_on_the_stream() {
    let nodes = Nodes::start(3).await;
    let root = crate::auth::enable(&nodes.cluster).await;
    let mut admin = Nats::connect(&nodes.addresses[0], "root").await;
    let mut users = Vec::new();
    for address in &nodes.addresses[..2] {
        let mut app = Nats::connect(address, "app").await;
        app.subscribe("_INBOX.push", "push").await;
        app.subscribe("$JS.EVENT.>", "advisory").await;
        users.push(app);
    }
    admin.subscribe("_INBOX.push", "push").await;
    admin.add_stream("S", json!({})).await;
    root.stream("app/jobs").create(StreamOptions::default()).await.unwrap();
    root.stream("app/jobs").set_subjects(&["jobs"]).await.unwrap();
    eventually("the node knows the subject", LONG, async || {
        let response = admin.request("jobs", "Nats-Expected-Stream: other", "").await;
        response.status().map_or(Ok(()), |it| Err(it.to_owned()))
    })
    .await;
    for (stream, subject) in [("S", "S.a"), ("app/jobs", "jobs")] {
        admin
            .add_consumer(&format!("{stream}.p"), json!({ "deliver_subject": "_INBOX.push" }))
            .await;
        admin.store(subject, "", stream).await;
        let delivery = admin.next("push").await;
        admin.ack(&delivery, "+TERM").await;
    }
    for app in &mut users {
        assert_eq!(app.next("push").await.body, "app/jobs");
        assert!(app.next("advisory").await.subject.ends_with(".app/jobs.p"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn updates_and_limits_take_effect() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    let mut config = nats.add_stream("S", json!({ "deny_purge": true })).await["config"].take();
    for body in ["1", "2", "3"] {
        nats.store("S.a", "", body).await;
    }
    assert_error(&nats.call("STREAM.PURGE.S", Value::Null).await, 10110, "not permitted");
    assert_eq!(nats.request("$JS.API.DIRECT.GET.S.S.a", "", "").await.status(), Some("503"));
    (config["max_msgs"], config["subjects"]) = (2.into(), json!(["new.*"]));
    assert_eq!(nats.must("STREAM.UPDATE.S", config.clone()).await["config"], config);
    assert_eq!(nats.request("S.a", "", "").await.status(), Some("503"));
    assert_eq!(nats.store("new.a", "", "4").await["seq"], 4);
    assert_eq!(nats.must("STREAM.INFO.S", Value::Null).await["state"]["first_seq"], 3);
    (config["max_age"], config["duplicate_window"]) = (100_000_000.into(), 0.into());
    nats.must("STREAM.UPDATE.S", config.clone()).await;
    eventually("the messages expire", LONG, async || {
        let state = nats.must("STREAM.INFO.S", Value::Null).await["state"].take();
        if state["messages"] == 0 { Ok(()) } else { Err(state.to_string()) }
    })
    .await;
    config["deny_purge"] = false.into();
    assert_error(&nats.call("STREAM.UPDATE.S", config).await, 10052, "cancel deny purge");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_with_partitions_is_refused_and_not_listed() {
    let nodes = Nodes::start(1).await;
    done(&nodes.cluster, &["stream", "create", "P", "--partitions=2", "--timeout=60"]).await;
    let mut nats = nodes.connect(1).await;
    assert_eq!(nats.must("STREAM.LIST", Value::Null).await["total"], 0);
    assert_error(&nats.try_add_stream("P", json!({})).await, 10003, "has partitions");
    assert_error(&nats.try_add_consumer("P.c", json!({})).await, 10003, "has partitions");
    for call in ["STREAM.INFO.P", "STREAM.PURGE.P"] {
        assert_error(&nats.call(call, Value::Null).await, 10003, "has partitions");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_the_tools_of_nats_are_accepted() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    // The Terraform provider and the Kubernetes controller.
    let created = nats.add_stream("S", json!({ "pedantic": true })).await;
    assert_eq!(created["config"], nats.add_stream("S", json!({})).await["config"]);
    let update = json!({ "name": "S", "subjects": ["S.>"], "max_msgs": 9, "pedantic": true });
    assert_eq!(nats.must("STREAM.UPDATE.S", update).await["config"]["max_msgs"], 9);
    let consumer = json!({ "stream_name": "S", "config": { "name": "c" }, "pedantic": true });
    nats.must("CONSUMER.CREATE.S.c", consumer).await;

    let bench = json!({
        "retention": "limits", "discard": "new", "storage": "file", "num_replicas": 1,
        "max_bytes": 1 << 30, "allow_direct": true, "allow_atomic": true, "allow_batched": true,
        "persist_mode": "default",
    });
    for _ in 0..2 {
        assert_eq!(nats.add_stream("B", bench.clone()).await["config"]["allow_atomic"], true);
    }
    assert_eq!(nats.store("B.a", "", "x").await["seq"], 1);
    assert_error(&nats.store("B.a", "Nats-Batch-Id: 1", "x").await, 10003, "Nats-Batch-Id");
}

/// `nats server check stream` needs a leader, the expected number of peers, and none offline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn infos_name_the_leader_and_the_replicas() {
    let mut nodes = Nodes::start(3).await;
    let client = nodes.cluster.client(LONG).await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("S", json!({})).await;
    nats.add_consumer("S.c", json!({})).await;
    for dead in [None, Some(3)] {
        if let Some(node) = dead {
            nodes.cluster.kill_node(node);
        }
        for call in ["STREAM.INFO.S", "CONSUMER.INFO.S.c"] {
            eventually("the info has all nodes", LONG, async || {
                let leader = stream_leader(&client).await;
                let replica = |node| {
                    let is_up = Some(node) != dead;
                    let name = format!("atoll-{node}");
                    json!({ "name": name, "current": is_up, "offline": !is_up, "active": 0 })
                };
                let replicas: Value = (1..=3).filter(|it| *it != leader).map(replica).collect();
                let cluster = nats.call(call, Value::Null).await["cluster"].take();
                let is_right = cluster["leader"] == format!("atoll-{leader}")
                    && cluster["replicas"] == replicas;
                if is_right { Ok(()) } else { Err(cluster.to_string()) }
            })
            .await;
        }
    }
}
