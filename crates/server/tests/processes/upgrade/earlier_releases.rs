//! The two ways from a release before the previous one: one stop, or through the previous release.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use atoll_client::{ClusterFormat, Keys};

use super::{
    LONG, check_format_2_consumer, check_format_2_contents, previous_release, stdout, unpack,
    upgrade,
};
use crate::harness::{Cluster, Process, done, eventually};

const FLAG: &str = "--upgrade-data";

/// The length and the time of the last change of each file.
fn files(folder: &Path) -> BTreeMap<PathBuf, (u64, std::time::SystemTime)> {
    let mut all = BTreeMap::new();
    for entry in std::fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        let about = path.metadata().expect("a file");
        match about.is_dir() {
            true => all.append(&mut files(&path)),
            false => _ = all.insert(path, (about.len(), about.modified().expect("a time"))),
        }
    }
    all
}

fn start_with_flag(cluster: &mut Cluster, node: usize) {
    let args = [cluster.args(node), vec![FLAG.to_owned()]].concat();
    cluster.start_node_with(node, Path::new(env!("CARGO_BIN_EXE_atoll")), &args);
}

async fn await_line(cluster: &mut Cluster, node: usize, text: &str) {
    eventually(text, LONG, async || {
        let said = cluster.node(node).said();
        if said.contains(text) { Ok(()) } else { Err(said) }
    })
    .await;
}

/// Checks that the cluster has each put that `tests/data/under-load.sh` saw succeed.
async fn check_acknowledged(cluster: &Cluster) {
    let (client, mut found) = (cluster.client(LONG).await, BTreeSet::new());
    for name in ["load-a", "load-b", "load-c"] {
        for kv in client.keyspace(name).scan(Keys::all()).collect().await.expect("a scan") {
            assert_eq!(kv.key, kv.value);
            found.insert(format!("{name} {}", kv.key.escape_ascii()));
        }
    }
    let puts = std::fs::read_to_string(cluster.folder().join("acknowledged")).expect("the list");
    assert!(puts.lines().count() >= 400);
    assert_eq!(Vec::from_iter(puts.lines().filter(|it| !found.contains(*it))), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn folder_is_left_as_it_is_without_the_flag() {
    for archive in ["format-1-killed", "format-6-coordination"] {
        let mut cluster = Cluster::prepare(3, &["--lanes=1"]);
        unpack(archive, cluster.folder());
        let before = files(&cluster.data(1));
        cluster.start_node(1);
        assert_eq!(cluster.node(1).exit_code(LONG).await, 1);
        let said = cluster.node(1).said();
        assert!(said.contains("to 0.5.0 first") && said.contains(FLAG), "{said}");
        assert_eq!(files(&cluster.data(1)), before);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_needs_no_flag() {
    let cluster = Cluster::prepare(0, &[]);
    unpack("format-2-killed", &cluster.folder().join("data"));
    let args = ["dev", "--data=data", "--port=0"].map(str::to_owned);
    let dev = Process::start(cluster.folder(), "dev", &args);
    let address = eventually("the cluster is up", LONG, async || {
        let said = dev.said();
        let rest = said.split_once("clients ").filter(|_| said.contains("Ctrl-C stops it"));
        let address = rest.and_then(|(_, it)| Some(it.split_once(',')?.0.to_owned()));
        address.ok_or(said)
    })
    .await;
    let client = atoll_client::Client::connect([address]).await.expect("a client");
    assert!(client.keyspace("pb").get("expiring").await.expect("a get").is_some());
}

/// The logs of the three nodes end differently. Node 3 is upgraded last, after the others serve.
async fn survives_kills_during_the_upgrade(archive: &str, regions: &[&str]) {
    let mut cluster = Cluster::prepare(3, &["--lanes=1"]);
    unpack(archive, cluster.folder());
    for (node, region) in cluster.all().zip(regions) {
        cluster.set_variables(node, vec![("ATOLL_REGION".into(), (*region).into())]);
    }
    // One is killed while it opens its data, and the other before the catalog has a majority.
    for (node, moment) in [(1, "the data folder was upgraded"), (2, "node is up")] {
        start_with_flag(&mut cluster, node);
        await_line(&mut cluster, node, moment).await;
        cluster.kill_node(node);
    }
    [1, 2].into_iter().for_each(|node| cluster.start_node(node));
    cluster.ready().await;
    check_acknowledged(&cluster).await;
    done(&cluster, &["put", "-k=load-a", "later", "later", "--timeout=60"]).await;

    start_with_flag(&mut cluster, 3);
    cluster.ready().await;
    upgrade(&cluster).await;
    cluster.kill_node(1);
    check_acknowledged(&cluster).await;
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_1_was_killed_under_load() {
    survives_kills_during_the_upgrade("format-1-under-load", &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_2_was_killed_under_load() {
    survives_kills_during_the_upgrade("format-2-under-load", &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_4_was_killed_under_load() {
    survives_kills_during_the_upgrade("format-4-under-load", &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_6_was_killed_under_load() {
    survives_kills_during_the_upgrade("format-6-under-load", &["eu", "us", "ap"]).await;
}

/// The previous release has upgraded this cluster from format 2, and written only to new shards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_shards_with_old_rules_go_on() {
    let mut cluster = Cluster::prepare(3, &["--lanes=1"]);
    unpack("format-7-under-load", cluster.folder());
    cluster.start_all();
    cluster.ready().await;
    check_acknowledged(&cluster).await;
    check_format_2_contents(&cluster);
    upgrade(&cluster).await;
    assert_eq!(stdout(&cluster, "increment -k orders counted"), "1\n");
    stdout(&cluster, "delete -k orders counted");
    check_format_2_contents(&cluster);
    check_format_2_consumer(&cluster);
    done(&cluster, &["cluster", "check", "--no-repair", "--timeout=60"]).await;
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release; `cargo x upgrade` runs it"]
async fn running_cluster_is_refused_until_the_previous_release_has_upgraded_it() {
    let (old, mut cluster) = (previous_release(), Cluster::prepare(3, &["--lanes=1"]));
    unpack("format-4-under-load", cluster.folder());
    cluster.all().for_each(|node| cluster.start_old_node(node, &old));
    cluster.ready().await;
    let (code, said) = cluster.run(&["get", "k", "--timeout=600"]).await;
    let needed = format!("needs format {} or later", ClusterFormat::OLDEST);
    assert!(code != 0 && said.contains(&needed), "{said}");

    cluster.kill_node(3);
    start_with_flag(&mut cluster, 3);
    await_line(&mut cluster, 1, "uses cluster format 4").await;
    cluster.kill_node(3);
    // That node can still return to the previous release.
    cluster.start_old_node(3, &old);
    cluster.ready().await;

    let endpoints = format!("--endpoints={}", cluster.endpoints());
    let args = ["cluster", "upgrade", "--timeout=60", &endpoints].map(str::to_owned);
    let mut command = Process::start_binary(&old, cluster.folder(), "upgrade", &args, &[]);
    assert_eq!(command.exit_code(LONG * 2).await, 0, "{}", command.said());
    for node in cluster.all() {
        cluster.kill_node(node);
        cluster.start_node(node);
        cluster.node_ready(node).await;
    }
    upgrade(&cluster).await;
    check_acknowledged(&cluster).await;
    cluster.check_sound();
}
