//! Data and backups of the release `d4be55d`.

use serde_json::{Value, json};

use super::contents::{
    Contents, check_consumers, check_coordination, check_waiter_and_lease, digest, object,
    start_in_regions, upgrade_and_restart,
};
use super::{OLD_DATA, format_4, stdout, unpack};
use crate::harness::Cluster;
use crate::jetstream::Nodes;

/// What the release finds in the keyspaces that the data of format 4 has too.
const CONTENTS: Contents = Contents {
    scans: [
        ("default", "5470a1891014fec3e941c06298f586a6f27374e8272e8a5c89b86f90edccaaf7"),
        ("orders", "9b2c225e7e73de186bcb5ed252d6b77964376164dde40c52462ba080e4417b78"),
        ("pb", "c6e88ca3d3ac322d65f75127a3efdc5edc5581d120e70a94546ecf4afea4b1ce"),
        ("weak", "552500d686bcf028c66a38d8be67df50fbeaa3fc313ba5c0049c0f16f3f4eb5d"),
        ("counts", "3c4b0276c74da16c434b8b2904817c03f6d2cdd4df9f2aaf842d3c5e7a5871ed"),
        ("etcd", "06edc0e1788a2e736bcdde60c042bf0c8a37edc7002a670136d67d57730cb61b"),
    ],
    events: "02d36ee22aefffbb3eac4f90f703dd0be636851031144132b43af85384a2afcd",
    bucket: &[("colour", 3), ("size", 1)],
};

/// The keyspaces with values in value files, and the SHA-256 of their lines `["KEY","VALUE"]`.
const LARGE: [(&str, &str); 3] = [
    ("large", "134d36546b5593b5d614853cee2525249df09a7e66a8ebf293115d94c1747e5d"),
    ("large-pb", "eab06d2f7c168ffa8ca884a5d80116daeef3080d83ad992c5892757af4e798df"),
    ("large-weak", "a7d14d240b98611547a3b018571d9a1208d0b79c6abb680ca91e4cf6a92ab9dd"),
];
const REMINDERS: &str = "93d4e5c77838e0aa5cb6647c385c810a7c2782bf769029e6c420052048ab22bb";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_opens_and_upgrades() {
    let cluster = Cluster::prepare(3, OLD_DATA);
    unpack("format-5-killed", cluster.folder());
    let mut nodes = Nodes::start_prepared(cluster).await;
    check_keyspaces(&nodes, &CONTENTS).await;
    upgrade_and_restart(&mut nodes.cluster).await;
    check_keyspaces(&nodes, &CONTENTS).await;
    check_consumers(&nodes).await;
    nodes.cluster.check_sound();
}

/// `next` is incremental. Both backups are encrypted to the key beside them, which guards nothing
/// else.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_chain_of_backups_is_restored() {
    let mut nodes = Nodes::start(3).await;
    unpack("format-5-backup", &nodes.cluster.folder().join("backups"));
    stdout(&nodes.cluster, "backup restore backups/next --identity backups/test.key");
    check_keyspaces(&nodes, &CONTENTS).await;
    check_consumers(&nodes).await;
    nodes.cluster.check_sound();
}

/// `tests/data/coordination.sh` wrote this data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_locks_and_leases_are_kept() {
    let mut cluster = start_in_regions("format-5-coordination").await;
    check_coordination(&cluster).await;
    upgrade_and_restart(&mut cluster).await;
    check_coordination(&cluster).await;
    check_waiter_and_lease(&cluster).await;
    cluster.check_sound();
}

/// Checks the contents, and the records that are new in format 5.
pub(super) async fn check_keyspaces(nodes: &Nodes, contents: &Contents) {
    format_4::check_keyspaces(nodes, contents).await;
    let cluster = &nodes.cluster;
    for (keyspace, expected) in LARGE {
        let scan = stdout(cluster, &format!("scan -k {keyspace} -o json"));
        let rows = scan.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        let lines: Vec<_> = rows.map(|row| json!([row["key"], row["value"]]).to_string()).collect();
        assert_eq!(digest(lines.join("\n") + "\n"), expected, "keyspace {keyspace}");
    }
    assert_eq!(stdout(cluster, "get -k large hits"), "42");
    assert_eq!(digest(stdout(cluster, "stream read -k large reminders")), REMINDERS);
    let info = object(cluster, "stream info -k large reminders").to_string();
    for field in [r#""cron":"0 9 29 2 *""#, r#""time_zone":"Europe/Berlin""#, r#""paused":true"#] {
        assert!(info.contains(field), "{info}");
    }
}
