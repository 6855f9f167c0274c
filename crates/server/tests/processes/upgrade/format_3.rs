//! Data and a backup of the release `905dea4`.

use super::contents::{
    Contents, check_consumers, check_contents, check_coordination, check_waiter_and_lease,
    start_in_regions, upgrade_and_restart,
};
use super::{OLD_DATA, stdout, unpack};
use crate::harness::Cluster;
use crate::jetstream::Nodes;

/// What the release finds in its data.
/// In `default`, `pb` and `weak` one key expires in 2035; those sums then need to be taken without it.
const CONTENTS: Contents = Contents {
    scans: [
        ("default", "7659c21b96e00f2162402617a81888e2639ed78046f2e361e4a8a5351af48817"),
        ("orders", "2bc21b25fe9aa99349fb1e542ab8e27359ef43fd98e93262938fba0fc4e00415"),
        ("pb", "a2afdb1f57305aef91b76b28e4b3fd1b59fcc704a30047658e5237bc0b3ca11d"),
        ("weak", "564f15c27e80913f332159be3ddea8c6f54393f5a991ab0e9449ce7ba0a17b3a"),
        ("counts", "ef6240977e0579ea2daf776939af68dec4e0f27985efed1dc67f733af8efa9e9"),
        ("etcd", "89eb90bc17c15adf8cb594234fe2f5ddc7c5e4c4708b3baf965e7e103abcc7a9"),
    ],
    events: "b7703f7bd998bf1bd1b143ad055c4bbc828d0855b5be7d662747a48ef14c437a",
    // The key `gone` has a value and the marker of its deletion.
    bucket: &[("colour", 3), ("gone", 2), ("size", 1)],
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_opens_and_upgrades() {
    let cluster = Cluster::prepare(3, OLD_DATA);
    unpack("format-3-killed", cluster.folder());
    let mut nodes = Nodes::start_prepared(cluster).await;
    check_contents(&nodes, &CONTENTS).await;
    upgrade_and_restart(&mut nodes.cluster).await;
    check_contents(&nodes, &CONTENTS).await;
    check_consumers(&nodes).await;
    nodes.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_is_restored() {
    let mut nodes = Nodes::start(3).await;
    unpack("format-3-backup", &nodes.cluster.folder().join("backup"));
    stdout(&nodes.cluster, "backup restore backup");
    check_contents(&nodes, &CONTENTS).await;
    check_consumers(&nodes).await;
    nodes.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_is_made_from_the_data() {
    let nodes = Nodes::start(3).await;
    unpack("format-3-killed", &nodes.cluster.folder().join("old"));
    stdout(&nodes.cluster, "backup create made --from-data old/node-1 old/node-2 old/node-3");
    stdout(&nodes.cluster, "backup restore made");
    check_contents(&nodes, &CONTENTS).await;
    check_consumers(&nodes).await;
}

/// `tests/data/coordination.sh` wrote this data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_locks_and_leases_are_kept() {
    let mut cluster = start_in_regions("format-3-coordination").await;
    check_coordination(&cluster).await;
    upgrade_and_restart(&mut cluster).await;
    check_coordination(&cluster).await;
    check_waiter_and_lease(&cluster).await;
    cluster.check_sound();
}
