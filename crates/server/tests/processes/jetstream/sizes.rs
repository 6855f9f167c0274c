//! The largest message and batch, and ten thousand buckets.

use atoll_client::backup::{Existing, Users};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::client::Nats;
use super::{LONG, Nodes};
use crate::harness::{done, eventually, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_of_the_announced_size_is_stored() {
    let mut nodes = Nodes::start(3).await;
    let (mut nats, mut other) = (nodes.connect(1).await, nodes.connect(2).await);
    assert!(nats.info.contains(r#""max_payload":1048576"#), "{}", nats.info);
    nats.add_stream("S", json!({})).await;
    nats.add_consumer("S.p", json!({ "deliver_subject": "push" })).await;
    for it in [&mut nats, &mut other] {
        it.subscribe("push", "push").await;
    }
    let subject = format!("S.{}", "s".repeat(1022));
    let header = format!("Nats-Msg-Id: {}", "i".repeat(16 << 10));
    let body = "x".repeat((1 << 20) - "NATS/1.0\r\n\r\n\r\n".len() - header.len());
    assert_eq!(nats.store(&subject, &header, &body).await["seq"], 1);
    for it in [&mut nats, &mut other] {
        assert!(it.next("push").await.body == body);
    }
    let path = nodes.cluster.folder().join("backup").display().to_string();
    done(&nodes.cluster, &["backup", "create", &path]).await;
    nodes.cluster.check_sound();
    let target = Nodes::start(1).await;
    done(&target.cluster, &["backup", "restore", &path]).await;
    let restored = target.cluster.client(LONG).await.stream("S").read().start().next().await;
    assert!(restored.unwrap().unwrap().body == body);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_get_reads_many_pages_up_to_its_limit() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("S", json!({ "allow_direct": true })).await;
    let body = "x".repeat(1 << 20);
    for number in 1..=66 {
        nats.store(&format!("S.{number}"), "", &body).await;
    }
    for request in [r#"{"seq":1,"batch":100}"#, r#"{"multi_last":["S.*"]}"#] {
        // A batch also ends after a time, which a busy machine may need.
        let whole = eventually("a batch reaches its limit", LONG, async || {
            let (offsets, end) = batch(&mut nats, request).await;
            let (count, left) = (offsets.len(), 66 - offsets.len());
            assert!(offsets.into_iter().eq(1..=count));
            let expected = format!(" 204 EOB|Nats-Num-Pending: {left}|Nats-Last-Sequence: {count}");
            assert!(end.starts_with(&expected), "{end}");
            if count < 64 { Err(end) } else { Ok(count) }
        });
        assert_eq!(whole.await, 64);
    }
}

/// Returns the offsets of a batch get, and the headers of its end.
async fn batch(nats: &mut Nats, request: &str) -> (Vec<usize>, String) {
    nats.publish("$JS.API.DIRECT.GET.S", "_INBOX.pull", "", request).await;
    let mut offsets = Vec::new();
    loop {
        let it = nats.next("pull").await;
        match it.headers.split('|').find_map(|it| it.strip_prefix("Nats-Sequence: ")) {
            Some(offset) => offsets.push(offset.parse().expect("an offset")),
            None => return (offsets, it.headers),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_messages_include_a_key_that_is_rewritten_between_pages() {
    let nodes = Nodes::start(1).await;
    let (mut nats, mut writer) = (nodes.connect(1).await, nodes.connect(1).await);
    nats.add_stream("S", json!({ "allow_direct": true, "max_msgs_per_subject": 1 })).await;
    for number in 1..=5 {
        nats.store(&format!("S.{number}"), "", &"x".repeat(1 << 20)).await;
    }
    nats.store("S.hot", "", "").await;
    let write = async {
        loop {
            writer.store("S.hot", "", "").await;
        }
    };
    let read = async {
        for _ in 0..5 {
            let (offsets, end) = batch(&mut nats, r#"{"multi_last":["S.*"]}"#).await;
            assert!(offsets.len() == 6 || !end.contains("Pending: 0"), "{offsets:?} {end}");
        }
    };
    tokio::select! { () = read => {}, () = write => {} }
}

/// A user creates buckets as clients do, with the account's info before each.
async fn create_buckets(address: &str, numbers: impl Iterator<Item = usize>) {
    let mut nats = Nats::connect(address, "app").await;
    for (done, number) in numbers.enumerate() {
        if done % 100 == 0 {
            nats.must("INFO", Value::Null).await;
        }
        let (name, subjects) = (format!("KV_c{number}"), [format!("$KV.c{number}.>")]);
        let config = json!({ "name": name, "subjects": subjects, "max_msgs_per_subject": 1 });
        nats.must(&format!("STREAM.CREATE.{name}"), config).await;
        assert_eq!(nats.store(&format!("$KV.c{number}.k"), "", &name).await["seq"], 1);
    }
}

async fn buckets_survive_a_restart_a_split_and_a_restore(count: usize) {
    let mut nodes = Nodes::start(1).await;
    let root = crate::auth::enable(&nodes.cluster).await;
    std::fs::write(nodes.cluster.folder().join("pw"), crate::auth::PASSWORD).expect("a file");
    let as_root = async |nodes: &Nodes, words: &[&str]| {
        let login = ["--user=root", "--password-file=pw", "--timeout=120"];
        done(&nodes.cluster, &[words, &login].concat()).await
    };
    as_root(&nodes, &["role", "grant", "app", "readwrite", "--prefix=KV_"]).await;
    as_root(&nodes, &["role", "grant", "app", "readwrite", "--subjects=$KV.>"]).await;
    create_buckets(&nodes.addresses[0], 0..count).await;
    root.split("default", "KV_c5").await.expect("a split");
    nodes.cluster.stop_node(1).await;
    nodes.cluster.start_node(1);
    nodes.cluster.ready().await;
    let path = nodes.cluster.folder().join("backup").display().to_string();
    as_root(&nodes, &["backup", "create", &path]).await;
    let mut target = Nodes::start(1).await;
    // Each bucket takes several commits, so this lasts longer than the tests wait for a command.
    let backup = target.cluster.client(LONG).await.backup(&path).without_auth();
    let restore = backup.restore(Existing::Refuse, Users::IntoNewCluster);
    within("the restore", LONG * 15, restore).await.expect("a restore");
    let clients = [Nats::connect(&nodes.addresses[0], "app").await, target.connect(1).await];
    let check = async |mut nats: Nats| {
        assert_eq!(nats.must("INFO", Value::Null).await["streams"], count);
        let subject = format!("$KV.c{}.k", count - 1);
        let stored = eventually("the node knows the subject", LONG, async || {
            let response = nats.request(&subject, "", "new").await;
            response.status().map_or(Ok(response.body.clone()), |it| Err(it.to_owned()))
        });
        assert!(!stored.await.contains("error"));
        let got = nats.must("STREAM.MSG.GET.KV_c1", json!({ "last_by_subj": "$KV.c1.k" })).await;
        assert_eq!(got["message"]["data"], "S1ZfYzE=");
    };
    join_all(clients.map(check)).await;
    nodes.cluster.check_sound();
    target.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_has_many_buckets() {
    buckets_survive_a_restart_a_split_and_a_restore(60).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes: `cargo x limits` runs it"]
async fn user_has_ten_thousand_buckets() {
    buckets_survive_a_restart_a_split_and_a_restore(10_000).await;
}
