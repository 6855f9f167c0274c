//! Data and backups of the release `c7cf89e`.

use serde_json::json;

use super::contents::{
    Contents, check_consumers, check_contents, check_coordination, check_waiter_and_lease, object,
    start_in_regions, upgrade_and_restart,
};
use super::{OLD_DATA, stdout, unpack};
use crate::harness::Cluster;
use crate::jetstream::Nodes;

/// What the release finds in its data. In `default`, `pb` and `weak` one key expires in 2035; those
/// sums then need to be taken without it.
const CONTENTS: Contents = Contents {
    scans: [
        ("default", "7fb47d085d099dda4dab0ec49b9a8b76c4f7394bc0091ece58910c2c034b3147"),
        ("orders", "7d6f05917dfa8034264abc69e06adbd363db227035a710963973e110117d1a44"),
        ("pb", "593c249460801665abc433ff53cae0ce0650c0bff12d26e3ca2a509e0bb54e24"),
        ("weak", "552500d686bcf028c66a38d8be67df50fbeaa3fc313ba5c0049c0f16f3f4eb5d"),
        ("counts", "3c4b0276c74da16c434b8b2904817c03f6d2cdd4df9f2aaf842d3c5e7a5871ed"),
        ("etcd", "06edc0e1788a2e736bcdde60c042bf0c8a37edc7002a670136d67d57730cb61b"),
    ],
    events: "02d36ee22aefffbb3eac4f90f703dd0be636851031144132b43af85384a2afcd",
    bucket: &[("colour", 3), ("size", 1)],
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_opens_and_upgrades() {
    let cluster = Cluster::prepare(3, OLD_DATA);
    unpack("format-4-killed", cluster.folder());
    let mut nodes = Nodes::start_prepared(cluster).await;
    check_keyspaces(&nodes, &CONTENTS).await;
    stdout(&nodes.cluster, "stream create new-jobs --work");
    let of_format_5 = [
        "increment new-count",
        "stream limit new-jobs c --rate 1/s",
        "stream pause new-jobs c",
        "stream schedule new-jobs tick --every 1h",
    ];
    upgrade_and_restart(&mut nodes.cluster).await;
    of_format_5.into_iter().for_each(|line| _ = stdout(&nodes.cluster, line));
    stdout(&nodes.cluster, "delete new-count");
    check_keyspaces(&nodes, &CONTENTS).await;
    check_consumers(&nodes).await;
    let schedule = object(&nodes.cluster, "backup schedule list");
    assert_eq!(schedule["name"], "yearly");
    assert_eq!(schedule["location"], "/dev/null/backups");
    assert_eq!(schedule["every_seconds"], 25_920_000.0);
    nodes.cluster.check_sound();
}

/// `next` is incremental. Both backups are encrypted to the key beside them, which guards nothing
/// else.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_chain_of_backups_is_restored() {
    let mut nodes = Nodes::start(3).await;
    unpack("format-4-backup", &nodes.cluster.folder().join("backups"));
    stdout(&nodes.cluster, "backup restore backups/next --identity backups/test.key");
    check_keyspaces(&nodes, &CONTENTS).await;
    check_consumers(&nodes).await;
    nodes.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_is_made_from_the_data() {
    let nodes = Nodes::start(3).await;
    unpack("format-4-killed", &nodes.cluster.folder().join("old"));
    stdout(&nodes.cluster, "backup create made --from-data old/node-1 old/node-2 old/node-3");
    stdout(&nodes.cluster, "backup restore made");
    check_keyspaces(&nodes, &CONTENTS).await;
    check_consumers(&nodes).await;
}

/// `tests/data/coordination.sh` wrote this data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_locks_and_leases_are_kept() {
    let mut cluster = start_in_regions("format-4-coordination").await;
    check_coordination(&cluster).await;
    upgrade_and_restart(&mut cluster).await;
    check_coordination(&cluster).await;
    assert_eq!(object(&cluster, "lock report --show")["holders"][0]["host"], "127.0.0.1");
    check_waiter_and_lease(&cluster).await;
    cluster.check_sound();
}

/// Checks the contents, and the settings that are new in format 4.
pub(super) async fn check_keyspaces(nodes: &Nodes, contents: &Contents) {
    check_contents(nodes, contents).await;
    let cluster = &nodes.cluster;
    assert_eq!(stdout(cluster, "get -k orders only-in-the-incremental-backup"), "yes");
    let quota = &object(cluster, "keyspace quota orders")["quota"];
    assert_eq!(quota, &json!({"bytes": 1 << 30, "rate": 50_000}));
    let shards = stdout(cluster, "keyspace history orders -o json");
    assert_eq!(shards.matches(r#""keep_seconds":86400.0"#).count(), 2, "{shards}");
}
