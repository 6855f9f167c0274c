//! Data and backups of the release `6499484`.

use std::time::{Duration, SystemTime};

use atoll_client::{Client, Options};
use serde_json::json;

use super::contents::{
    Contents, check_consumers, check_coordination, check_waiter_and_lease, object,
    start_in_regions, upgrade_and_restart,
};
use super::{LONG, format_6, stdout, unpack};
use crate::auth::expect;
use crate::damage::{flip, places};
use crate::harness::{Cluster, done, eventually};
use crate::jetstream::Nodes;

/// What the release finds in the keyspaces that the data of format 4 has too.
const CONTENTS: Contents = Contents {
    scans: [
        ("default", "df02f42712ce667cd0c5af07789c10db2fc3cf33e8edeb6b2c75b8b9021b94a9"),
        ("orders", "51a5a73c06bf8e53558eac2c221c6ca3e554f1ac75bbccc010eb64be47a374d5"),
        ("pb", "49ae3dec7bd7dcb176d5d3a98b50562d0a973d76bb8a2f0ff0e14ea43c4e0140"),
        ("weak", "552500d686bcf028c66a38d8be67df50fbeaa3fc313ba5c0049c0f16f3f4eb5d"),
        ("counts", "3c4b0276c74da16c434b8b2904817c03f6d2cdd4df9f2aaf842d3c5e7a5871ed"),
        ("etcd", "06edc0e1788a2e736bcdde60c042bf0c8a37edc7002a670136d67d57730cb61b"),
    ],
    events: "02d36ee22aefffbb3eac4f90f703dd0be636851031144132b43af85384a2afcd",
    bucket: &[("colour", 3), ("size", 1)],
};

/// The time to which a worker has postponed its job, in milliseconds since 1970.
const POSTPONED_TO: u64 = 1_830_941_823_837;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_opens_and_upgrades() {
    let cluster = Cluster::prepare(3, &["--lanes=1"]);
    unpack("format-7-killed", cluster.folder());
    let mut nodes = Nodes::start_prepared(cluster).await;
    check_keyspaces(&nodes).await;
    upgrade_and_restart(&mut nodes.cluster).await;
    check_keyspaces(&nodes).await;
    check_consumers(&nodes).await;
    nodes.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_chain_of_backups_is_restored() {
    let mut nodes = Nodes::start(3).await;
    unpack("format-7-backup", &nodes.cluster.folder().join("backups"));
    stdout(&nodes.cluster, format_6::RESTORE);
    check_keyspaces(&nodes).await;
    check_consumers(&nodes).await;
    nodes.cluster.check_sound();
}

/// `tests/data/coordination.sh` wrote the data of this test and of the next two.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_locks_leases_owners_and_waiting_jobs_are_kept() {
    let mut cluster = start_in_regions("format-7-coordination").await;
    check_coordination(&cluster).await;
    check_postponed_job(&cluster);
    upgrade_and_restart(&mut cluster).await;
    check_coordination(&cluster).await;
    check_postponed_job(&cluster);
    format_6::check_items_of_user(&cluster);
    check_waiter_and_lease(&cluster).await;
    format_6::check_last_try(&cluster).await;
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_password_hashes_still_match() {
    let cluster = start_in_regions("format-7-coordination").await;
    std::fs::write(cluster.folder().join("right"), "throw-away-password").unwrap();
    std::fs::write(cluster.folder().join("wrong"), "throw-away-passwort").unwrap();
    done(&cluster, &["auth", "enable"]).await;
    let get = "get -k team missing --user app --password-file";
    expect(&cluster, &format!("{get} right"), 1, "").await;
    expect(&cluster, &format!("{get} wrong"), 3, "unauthenticated").await;
}

/// The release has stored no checksum by which a peer's copy of a compressed value is recognized.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_compressed_value_is_repaired_by_a_rebuild() {
    let mut cluster = start_in_regions("format-7-coordination").await;
    cluster.stop_node(1).await;
    let found = places(&cluster.data(1).join("engine"), "line 1 of page 2");
    let mut found = found.into_iter();
    let in_value_file = found.find(|(path, _)| path.parent().unwrap().ends_with("values"));
    let (path, at) = in_value_file.expect("a value file has the page");
    flip(&path, at);
    cluster.start_node(1);
    cluster.node_ready(1).await;

    // A read goes to a replica in the client's region, which is otherwise that of its fastest seed.
    let addresses = cluster.all().map(|node| cluster.client_address(node));
    let options = Options { timeout: LONG, ..Options::default() };
    let client = Client::builder().addresses(addresses).options(options).region("eu".parse().ok());
    let client = client.connect().await.unwrap();
    let shard = client.describe_keyspace("pages").await.unwrap().shards[0].shard;
    let lines = Vec::from_iter((1..=200).map(|line| format!("line {line} of page 2")));
    let read_at_node_1 = async || {
        cluster.lead(&client, 1, shard).await;
        let page = client.keyspace("pages").get("2").await.unwrap().unwrap();
        assert_eq!(page.value, lines.join(", "));
    };
    eventually("the rebuild", LONG, async || {
        read_at_node_1().await;
        let is_rebuilt = cluster.data(1).join("engine.damaged").exists();
        is_rebuilt.ok_or_else(|| "no read has met the damage".to_owned())
    })
    .await;
    read_at_node_1().await;
    done(&cluster, &["cluster", "check", "--no-repair", "--timeout=60"]).await;
    assert!(!cluster.node(1).said().contains("was fetched from a peer"));
}

/// Checks the contents, and the named jobs that are new in format 7. One of them was replaced and
/// one was cancelled.
async fn check_keyspaces(nodes: &Nodes) {
    format_6::check_keyspaces(nodes, &CONTENTS).await;
    let job = object(&nodes.cluster, "stream read -k large named");
    let fields = json!([job["offset"], job["body"], job["headers"]]);
    assert_eq!(fields, json!([2, "stays", {"atoll-job-name": "remind-1"}]));
}

fn check_postponed_job(cluster: &Cluster) {
    let is_due = SystemTime::now() > SystemTime::UNIX_EPOCH + Duration::from_millis(POSTPONED_TO);
    let state = if is_due { "waiting" } else { "delayed" };
    let job = object(cluster, &format!("stream jobs -k team reports --state {state}"));
    assert_eq!(json!([job["body"], job["failures"]]), json!(["yearly", 0]));
    assert!(is_due || job["due_at_ms"] == POSTPONED_TO, "{job}");
}
