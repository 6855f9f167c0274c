//! Clocks that jump to the right time, and majorities of clocks that are wrong.

use std::time::{Duration, SystemTime};

use atoll_client::{Client, Code, Keys, Keyspace, NewMessage, ReadOptions, StreamOptions};
use serde_json::json;

use super::LONG;
use crate::harness::{Cluster, HostFaults, done, eventually, within};
use crate::jetstream::{Nodes, bodies};
use crate::past::time_of;

const TTL: Duration = Duration::from_mins(30);
const DAY_SECONDS: i64 = 86_400;

/// Starts nodes whose clocks are all wrong by this much.
async fn start(nodes: usize, seconds: i64) -> (Cluster, HostFaults, Client) {
    let mut cluster = Cluster::prepare(nodes, &["--lanes=1"]);
    let faults = HostFaults::compile(cluster.folder());
    for node in cluster.all() {
        cluster.set_variables(node, faults.variables(node, Vec::new()));
        faults.set_clock_error(node, seconds);
    }
    cluster.start_all();
    cluster.ready().await;
    let client = cluster.client(LONG).await;
    (cluster, faults, client)
}

/// Writes a key with a TTL, and checks that it expires no sooner by the true time.
async fn put_lasting(keyspace: &Keyspace, key: &'static str) {
    let sent = SystemTime::now() - Duration::from_secs(2);
    keyspace.put_with_ttl(key, "", TTL).await.unwrap();
    let (_, expires_at) = keyspace.get_with_expiry(key, ReadOptions::default()).await.unwrap();
    assert!(expires_at.unwrap() >= sent + TTL, "{key} expires at {expires_at:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ttl_that_is_set_right_after_waking_lasts() {
    for nodes in [1, 3] {
        let (cluster, faults, client) = start(nodes, -DAY_SECONDS).await;
        done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless"]).await;
        let keyspaces = ["default", "carts"].map(|name| client.keyspace(name));
        for keyspace in &keyspaces {
            keyspace.put_with_ttl("before", "", TTL).await.unwrap();
        }
        cluster.all().for_each(|node| faults.set_clock_error(node, 0));
        tokio::join!(put_lasting(&keyspaces[0], "after"), put_lasting(&keyspaces[1], "after"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn majority_that_is_briefly_behind_spoils_no_ttl_and_no_undo() {
    let (cluster, faults, client) = start(3, 0).await;
    let keyspace = client.keyspace("default");
    keyspace.put("order", "good").await.unwrap();
    let before_mistake = time_of(&keyspace, "order").await;
    keyspace.delete("order").await.unwrap();

    (1..=2).for_each(|node| faults.set_clock_error(node, -DAY_SECONDS));
    let yesterday = || SystemTime::now() - Duration::from_secs(DAY_SECONDS.unsigned_abs());
    eventually("the leader has seen the jump", LONG, async || {
        match client.snapshot_as_of(["default"], yesterday()).await {
            Err(failure) if failure.message.contains("has seen the clocks jump") => Ok(()),
            other => Err(format!("{:?}", other.err())),
        }
    })
    .await;
    put_lasting(&keyspace, "session").await;
    cluster.all().for_each(|node| faults.set_clock_error(node, 0));

    eventually("the rewind is done", LONG, async || {
        let plan = keyspace.rewind(Keys::prefix("order"), before_mistake).await;
        plan.map_err(|it| it.to_string())?.apply().await.map_err(|it| it.to_string())
    })
    .await;
    assert_eq!(keyspace.get("order").await.unwrap().unwrap().value, "good");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn past_is_refused_after_nodes_have_started_with_old_clocks() {
    let (mut cluster, faults, client) = start(3, 0).await;
    let keyspace = client.keyspace("default");
    keyspace.put("order", "good").await.unwrap();
    let before_mistake = time_of(&keyspace, "order").await;
    keyspace.delete("order").await.unwrap();

    let mut restart_with = async |seconds| {
        cluster.all().for_each(|node| cluster.kill_node(node));
        cluster.all().for_each(|node| faults.set_clock_error(node, seconds));
        cluster.start_all();
        cluster.ready().await;
    };
    restart_with(-DAY_SECONDS).await;
    eventually("the good dates are overwritten", LONG, async || {
        let versions = keyspace.key_history("order", None).await.map_err(|it| it.to_string())?;
        (versions[0].time.unwrap() < before_mistake).ok_or_else(String::new)
    })
    .await;
    restart_with(0).await;

    let refusal = keyspace.rewind(Keys::prefix("order"), before_mistake).await.err().unwrap();
    assert_eq!(refusal.code, Code::PreconditionFailed, "{refusal}");
    keyspace.put("order", "new").await.unwrap();
    let later = time_of(&keyspace, "order").await;
    client.snapshot_as_of(["default"], later).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_is_retried_while_a_clock_is_being_set_right() {
    let (_cluster, faults, client) = start(1, 7200).await;
    let mail = client.stream("mail");
    mail.create(StreamOptions::default()).await.unwrap();
    let mut worker = mail.consumer("mailer").start().await.unwrap();
    mail.publish(NewMessage::default()).await.unwrap();
    let job = within("the first try", LONG, worker.next()).await.unwrap().unwrap();

    faults.set_clock_error(1, 0);
    let sees_jump = async || match client.snapshot_as_of(["default"], SystemTime::now()).await {
        Err(failure) if failure.message.contains("has seen the clocks jump") => Ok(()),
        other => Err(format!("{:?}", other.err())),
    };
    eventually("the node has seen the jump", LONG, sees_jump).await;
    job.nak(None).await.unwrap();
    let retry = within("the retry", LONG, worker.next()).await.unwrap().unwrap();
    sees_jump().await.expect("the retry has not waited for the end of the transition");
    retry.ack().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_jetstream_consumer_redelivers_after_the_clock_is_set_back() {
    let mut nodes = Nodes::prepare(Cluster::prepare(1, &[]));
    let faults = HostFaults::compile(nodes.cluster.folder());
    let mut variables = faults.variables(1, Vec::new());
    variables.push(("ATOLL_NATS_LISTEN".into(), nodes.addresses[0].clone()));
    nodes.cluster.set_variables(1, variables);
    faults.set_clock_error(1, DAY_SECONDS);
    nodes.cluster.start_all();
    nodes.cluster.ready().await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("S", json!({})).await;
    nats.add_consumer("S.c", json!({ "ack_wait": 1_000_000_000 })).await;
    nats.store("S.a", "", "job").await;
    assert_eq!(bodies(&nats.pull("S.c", json!({ "batch": 1 })).await), ["job"]);

    // A node that starts believes its clock without a transition.
    nodes.cluster.kill_node(1);
    faults.set_clock_error(1, 0);
    nodes.cluster.start_all();
    nodes.cluster.ready().await;
    let mut nats = nodes.connect(1).await;
    assert_eq!(bodies(&nats.pull("S.c", json!({ "batch": 1 })).await), ["job"]);
}
