//! Users who manage their own streams, and whose JetStream is in a keyspace of their own.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use atoll_client::{
    Action, AuthChange, Client, KeyEnd, KeyspaceSpec, Permission, Secret, password,
};
use serde_json::{Value, json};

use super::client::{Nats, assert_error, bodies};
use super::{LONG, Nodes};
use crate::auth::{PASSWORD, enable, expect};
use crate::harness::{done, eventually};

const ADVISORIES: &str = "$JS.EVENT.ADVISORY.CONSUMER.*.JOBS.*";

/// Adds a user and a role `name`, with all keys of a keyspace and the subjects `name.>`.
pub(super) async fn add_team(root: &Client, name: &str, keyspace: &str) {
    root.create_keyspace(&KeyspaceSpec::new(keyspace)).await.unwrap();
    let (start, end, action) = ("".into(), KeyEnd::ToEnd, Action::ReadWrite);
    let password = password::hash(&Secret::new(PASSWORD)).unwrap();
    let grant = |permission| AuthChange::Grant { role: name.into(), permission };
    for change in [
        AuthChange::AddRole { role: name.into() },
        grant(Permission { keyspace: keyspace.into(), start, end, action }),
        grant(Permission::for_subjects(&format!("{name}.>"), action)),
        grant(Permission::for_subjects(&format!("last-{name}"), action)),
        AuthChange::AddUser { user: name.into(), password, roles: vec![name.into()] },
        AuthChange::SetJetStreamKeyspace { user: name.into(), keyspace: keyspace.into() },
    ] {
        root.change_auth(&change).await.unwrap();
    }
}

async fn run(nodes: &Nodes, line: &str, code: i32, text: &str) {
    std::fs::write(nodes.cluster.folder().join("pw"), PASSWORD).unwrap();
    expect(&nodes.cluster, &format!("{line} --user=root --password-file=pw"), code, text).await;
}

/// `verb` is `CREATE` or `UPDATE`.
async fn configure(nats: &mut Nats, verb: &str, name: &str, subjects: &[&str]) -> Value {
    nats.call(&format!("STREAM.{verb}.{name}"), json!({ "name": name, "subjects": subjects })).await
}

async fn create(nats: &mut Nats, name: &str, subject: &str) {
    let response = configure(nats, "CREATE", name, &[subject]).await;
    assert_eq!(response["did_create"], true, "{response}");
    // The stream refuses this message, once the node knows its subject.
    eventually("the node knows the subject", LONG, async || {
        let subject = subject.replace(['*', '>'], "x");
        let response = nats.request(&subject, "Nats-Expected-Stream: other", "").await;
        response.status().map_or(Ok(()), |it| Err(it.to_owned()))
    })
    .await;
}

async fn messages(nats: &mut Nats, stream: &str) -> Value {
    nats.must(&format!("STREAM.INFO.{stream}"), Value::Null).await["state"]["messages"].take()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn team_manages_streams_only_on_its_own_names_and_subjects() {
    let nodes = Nodes::start(1).await;
    let root = enable(&nodes.cluster).await;
    for grant in [
        "readwrite --prefix=shop",
        "readwrite KV_shop",
        "readwrite --subjects=shop.>",
        "readwrite --subjects=$KV.shop.>",
        "read --subjects=news.>",
        "write --subjects=log.>",
    ] {
        run(&nodes, &format!("role grant app {grant}"), 0, "").await;
    }
    let mut admin = Nats::connect(&nodes.addresses[0], "root").await;
    let mut app = Nats::connect(&nodes.addresses[0], "app").await;
    create(&mut admin, "shop-audit", "audit.>").await;
    create(&mut admin, "other", "shop.taken").await;
    create(&mut app, "shop", "shop.orders.*").await;
    create(&mut app, "KV_shop", "$KV.shop.>").await;
    assert_eq!(app.store("$KV.shop.color", "", "red").await["seq"], 1);
    let updated = configure(&mut app, "UPDATE", "shop", &["shop.a", "shop.b"]).await;
    assert_eq!(updated["config"]["subjects"], json!(["shop.a", "shop.b"]), "{updated}");

    for subject in ["open", "news.a", "log.a", "audit.a", "_INBOX.a.>", "$JS.EVENT.>", ADVISORIES] {
        for (verb, name) in [("CREATE", "shop2"), ("UPDATE", "shop")] {
            let response = configure(&mut app, verb, name, &["shop.c", subject]).await;
            assert_eq!(response["error"]["code"], 403, "{verb} {subject}: {response}");
        }
    }
    for (verb, name) in [("CREATE", "foreign"), ("UPDATE", "other"), ("UPDATE", "shop-audit")] {
        assert_eq!(configure(&mut app, verb, name, &["shop.c"]).await["error"]["code"], 403);
    }
    for name in ["other", "shop-audit"] {
        let response = app.call(&format!("STREAM.DELETE.{name}"), Value::Null).await;
        assert_eq!(response["error"]["code"], 403, "{name}");
    }
    assert_error(&configure(&mut app, "CREATE", "shop2", &["shop.taken"]).await, 10065, "overlap");

    // The team has 3 of its 128 patterns. The other two streams are not its own.
    crate::auth::teams::leave_128_patterns(&root, 2).await;
    let many: Vec<_> = (0..126).map(|n| format!("shop.n{n}")).collect();
    let many: Vec<_> = many.iter().map(String::as_str).collect();
    assert_error(&configure(&mut app, "CREATE", "shop2", &many).await, 10052, "limit 128");
    let names = admin.must("STREAM.NAMES", Value::Null).await["streams"].take();
    assert_eq!(names, json!(["KV_shop", "other", "shop", "shop-audit"]));
    assert_eq!(configure(&mut app, "CREATE", "shop2", &many[1..]).await["did_create"], true);
    assert_error(&configure(&mut app, "CREATE", "shop3", &many[..1]).await, 10052, "limit 128");
    app.must("STREAM.DELETE.KV_shop", Value::Null).await;
    create(&mut app, "shop3", many[0]).await;
    create(&mut admin, "more", "more").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn teams_in_two_keyspaces_share_names_but_no_messages_or_advisories() {
    let nodes = Nodes::start(3).await;
    let root = enable(&nodes.cluster).await;
    let mut teams = Vec::new();
    for (name, keyspace) in [("red", "eu.red"), ("blue", "blue")] {
        add_team(&root, name, keyspace).await;
        let mut near = Nats::connect(&nodes.addresses[0], name).await;
        let mut far = Nats::connect(&nodes.addresses[1], name).await;
        create(&mut near, "JOBS", &format!("{name}.>")).await;
        assert_eq!(configure(&mut near, "CREATE", "DEAD", &[ADVISORIES]).await["did_create"], true);
        near.add_consumer("JOBS.p", json!({ "deliver_subject": "_INBOX.push" })).await;
        for nats in [&mut near, &mut far] {
            nats.subscribe(ADVISORIES, "advisory").await;
            nats.subscribe("_INBOX.push", "push").await;
        }
        let member = if name == "red" { &mut near } else { &mut far };
        member.subscribe(&format!("{ADVISORIES} handlers"), "queued").await;
        // The catalog is applied in order, so the far node then knows `DEAD` too.
        create(&mut far, "LAST", &format!("last-{name}")).await;
        teams.push((name, keyspace, near, far));
    }
    // Red's second round shows that it got nothing of blue's first.
    for round in 1..=2 {
        for (name, keyspace, near, far) in &mut teams {
            assert_eq!(near.store(&format!("{name}.a"), "", name).await["seq"], round);
            let deliveries = [near.next("push").await, far.next("push").await];
            assert_eq!(bodies(&deliveries), [*name; 2]);
            far.ack(&deliveries[0], &format!("+TERM {name}")).await;
            for advisory in [near.next("advisory").await, far.next("advisory").await] {
                assert!(advisory.body.contains(&format!(r#""reason":"{name}""#)), "{advisory:?}");
                assert_eq!(advisory.headers, format!("|Atoll-Keyspace: {keyspace}"));
            }
            let member = if *name == "red" { &mut *near } else { &mut *far };
            assert!(member.next("queued").await.body.contains(&format!(r#""reason":"{name}""#)));
            assert_eq!(messages(near, "DEAD").await, round);
            assert_eq!(
                root.keyspace(keyspace).stream("JOBS").status().await.unwrap().messages,
                round
            );
        }
    }
    assert!(root.keyspace("default").streams().await.unwrap().is_empty());
    let [(_, _, red, _), (_, _, blue, _)] = &mut teams[..] else { unreachable!() };
    let forged = "$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.JOBS.p";
    assert_error(&red.store(forged, "Atoll-Keyspace: blue", "{}").await, 10077, "permission");
    assert!(red.next("reply").await.body.contains("permission"), "both streams respond");

    // A bucket's name is part of its subjects, which belong to the whole cluster.
    run(&nodes, "role grant red readwrite --subjects=$KV.config.>", 0, "").await;
    create(red, "KV_config", "$KV.config.>").await;
    let bucket =
        async |nats: &mut Nats| configure(nats, "CREATE", "KV_config", &["$KV.config.>"]).await;
    assert_eq!(bucket(blue).await["error"]["code"], 403);
    run(&nodes, "role grant blue readwrite --subjects=$KV.config.>", 0, "").await;
    assert_error(&bucket(blue).await, 10065, "overlap");
    assert_error(&blue.call("STREAM.INFO.KV_config", Value::Null).await, 10059, "not found");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyspace_of_a_user_can_be_changed_restored_and_dropped() {
    let nodes = Nodes::start(1).await;
    let root = enable(&nodes.cluster).await;
    add_team(&root, "red", "old").await;
    let mut red = Nats::connect(&nodes.addresses[0], "red").await;
    let take_job = async |nats: &mut Nats, subject: &str| {
        create(nats, "JOBS", subject).await;
        nats.add_consumer("JOBS.c", json!({})).await;
        nats.store(subject, "", subject).await;
        nats.pull("JOBS.c", json!({})).await.remove(0)
    };
    let unacknowledged = async |nats: &mut Nats| {
        nats.must("CONSUMER.INFO.JOBS.c", Value::Null).await["num_ack_pending"].take()
    };
    let old_job = take_job(&mut red, "red.old").await;
    red.ask("JOBS.c", &json!({})).await;
    assert_eq!(red.must("CONSUMER.INFO.JOBS.c", Value::Null).await["num_waiting"], 1);

    run(&nodes, "keyspace create carts --protocol=leaderless --shards=1", 0, "").await;
    run(&nodes, "user jetstream red carts", 3, "can't have streams").await;
    run(&nodes, "user jetstream red system", 2, "reserved").await;
    run(&nodes, "user jetstream nobody old", 1, "nobody").await;
    run(&nodes, "user jetstream red new", 0, "keyspace new does not exist").await;
    assert_error(&red.call("STREAM.NAMES", Value::Null).await, 10039, "new does not exist");
    run(&nodes, "keyspace create new", 0, "named new: red").await;
    assert_eq!(red.call("STREAM.INFO.JOBS", Value::Null).await["error"]["code"], 403);
    run(&nodes, "role grant red readwrite --all -k new", 0, "").await;
    assert_error(&red.call("STREAM.INFO.JOBS", Value::Null).await, 10059, "not found");
    assert_eq!(red.store("red.old", "", "").await["seq"], 2, "the old stream keeps its subject");
    assert_eq!(red.next("pull").await.status(), Some("403"));

    // Both jobs have the same stream, consumer and sequence.
    assert_eq!(take_job(&mut red, "red.new").await.body, "red.new");
    red.ack(&old_job, "+ACK").await;
    assert_eq!(unacknowledged(&mut red).await, 1);
    run(&nodes, "user jetstream red old", 0, "stay there").await;
    assert_eq!(unacknowledged(&mut red).await, 0);
    run(&nodes, "user list -ojson", 0, r#""jetstream_keyspace":"old""#).await;

    run(&nodes, "backup create saved", 0, "").await;
    let target = Nodes::start(1).await;
    let saved = nodes.cluster.folder().join("saved").display().to_string();
    done(&target.cluster, &["backup", "restore", &saved, "--without-auth"]).await;
    done(&target.cluster, &["auth", "enable"]).await;
    let mut restored = Nats::connect(&target.addresses[0], "red").await;
    assert_eq!(restored.store("red.old", "", "").await["seq"], 3);
    assert_eq!(messages(&mut restored, "JOBS").await, 3);

    run(&nodes, "keyspace drop old --yes", 0, "JetStream is in any keyspace named old: red").await;
    eventually("JetStream is refused", LONG, async || {
        let response = configure(&mut red, "CREATE", "JOBS", &["red.old"]).await;
        if response["error"]["err_code"] == 10039 { Ok(()) } else { Err(response.to_string()) }
    })
    .await;
    assert_eq!(red.request("red.old", "", "").await.status(), Some("503"));
    assert!(root.keyspace("default").streams().await.unwrap().is_empty());
}
