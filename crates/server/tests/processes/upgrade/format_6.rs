//! Data and backups of the release `4125f97`.

use serde_json::json;

use super::contents::{
    Contents, check_consumers, check_coordination, check_waiter_and_lease, object,
    start_in_regions, upgrade_and_restart,
};
use super::{LONG, OLD_DATA, format_5, stdout, unpack};
use crate::harness::{Cluster, eventually};
use crate::jetstream::Nodes;

/// What the release finds in the keyspaces that the data of format 4 has too.
const CONTENTS: Contents = Contents {
    scans: [
        ("default", "a0d567c0f53651d9b839a0d007ed70d12c3a62fb77feed5b16231567e0f23ca0"),
        ("orders", "90e3b7b1a2a344b7ff74979eef21cda983cacd89ffb06380d0808c6892460119"),
        ("pb", "cfddaf3e81f4fcfb3c1f6fca223fe9c8040d2205db2b86106cd5f1212e14259d"),
        ("weak", "552500d686bcf028c66a38d8be67df50fbeaa3fc313ba5c0049c0f16f3f4eb5d"),
        ("counts", "3c4b0276c74da16c434b8b2904817c03f6d2cdd4df9f2aaf842d3c5e7a5871ed"),
        ("etcd", "06edc0e1788a2e736bcdde60c042bf0c8a37edc7002a670136d67d57730cb61b"),
    ],
    events: "02d36ee22aefffbb3eac4f90f703dd0be636851031144132b43af85384a2afcd",
    bucket: &[("colour", 3), ("size", 1)],
};

/// `next` is incremental. Both backups are encrypted to the key beside them, which guards nothing
/// else.
pub(super) const RESTORE: &str = "backup restore backups/next --identity backups/test.key";
const MAIL_ERROR: &str = "exit code 3: no mail server";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_opens_and_upgrades() {
    let cluster = Cluster::prepare(3, OLD_DATA);
    unpack("format-6-killed", cluster.folder());
    let mut nodes = Nodes::start_prepared(cluster).await;
    check_keyspaces(&nodes, &CONTENTS).await;
    upgrade_and_restart(&mut nodes.cluster).await;
    check_keyspaces(&nodes, &CONTENTS).await;
    check_consumers(&nodes).await;
    nodes.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_chain_of_backups_is_restored() {
    let mut nodes = Nodes::start(3).await;
    unpack("format-6-backup", &nodes.cluster.folder().join("backups"));
    stdout(&nodes.cluster, RESTORE);
    check_keyspaces(&nodes, &CONTENTS).await;
    check_consumers(&nodes).await;
    nodes.cluster.check_sound();
}

/// `tests/data/coordination.sh` wrote this data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_locks_leases_owners_and_retries_are_kept() {
    let mut cluster = start_in_regions("format-6-coordination").await;
    check_coordination(&cluster).await;
    check_items_of_user(&cluster);
    upgrade_and_restart(&mut cluster).await;
    check_coordination(&cluster).await;
    check_items_of_user(&cluster);
    check_waiter_and_lease(&cluster).await;
    check_last_try(&cluster).await;
    cluster.check_sound();
}

pub(super) async fn check_keyspaces(nodes: &Nodes, contents: &Contents) {
    format_5::check_keyspaces(nodes, contents).await;
    check_invoices(&nodes.cluster, "large");
}

/// Checks the records that are new in format 6. The cancelled job would be a second delayed one.
fn check_invoices(cluster: &Cluster, keyspace: &str) {
    let job = |state: &str| {
        let job = object(cluster, &format!("stream jobs -k {keyspace} invoices --state {state}"));
        // From format 8 on, the id of the stream follows.
        let offset = job["job"].as_str().and_then(|it| it.split('@').next());
        json!([offset, job["body"], job["last_error"]])
    };
    assert_eq!(job("delayed"), json!(["2", "stays", null]));
    assert_eq!(job("dead"), json!(["dead:1", "fails", MAIL_ERROR]));
    let schedule = object(cluster, &format!("stream schedules -k {keyspace} invoices"));
    assert_eq!(json!([schedule["name"], schedule["paused"]]), json!(["paused", true]));
}

/// The records of all these items name the user `app`, but only a lock's holder shows that.
pub(super) fn check_items_of_user(cluster: &Cluster) {
    assert_eq!(object(cluster, "lock -k team deploy --show")["holders"][0]["user"], "app");
    assert_eq!(object(cluster, "semaphore -k team slots --show")["limit"], 2);
    assert_eq!(object(cluster, "stream schedules -k team mail")["name"], "leap-day");
}

/// The job that has failed once keeps its error, and has one of its two tries left.
pub(super) async fn check_last_try(cluster: &Cluster) {
    let jobs =
        |state: &str| stdout(cluster, &format!("stream jobs -k team mail --state {state} -o json"));
    // Its backoff is long over, but the shard may not have noted that yet.
    let listed = jobs("retrying") + &jobs("waiting");
    assert!(listed.contains(MAIL_ERROR), "{listed}");
    let consume = "stream consume -k team mail --as sender --drain --tries 2 --limit 1 -- false";
    cluster.run(&Vec::from_iter(consume.split(' '))).await;
    eventually("the dead letter", LONG, async || match jobs("dead") {
        dead if dead.contains(r#""body":"second""#) => Ok(()),
        other => Err(other),
    })
    .await;
}
