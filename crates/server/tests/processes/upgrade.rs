//! Data and nodes of the releases.

mod contents;
mod earlier_releases;
mod format_3;
mod format_4;
mod format_5;
mod format_6;
mod format_7;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use atoll_client::ClusterFormat;

use self::contents::digest;
use crate::harness::{Cluster, Load, command, done, eventually};

/// The settings of nodes that open the data of a release before the previous one.
pub(crate) const OLD_DATA: &[&str] = &["--lanes=1", "--upgrade-data"];
const LONG: Duration = Duration::from_secs(60);

/// The SHA-256 of what the first release exports from the data folders in `tests/data`.
const EXPORTS: [(&str, &str); 2] = [
    ("default", "cc6626dd3fd14ec9162da1a394d88953a0762e4c3aa9a0edcf89a6e33ee315e1"),
    ("orders", "0c9e230b55c1714d198f4cee33fd80b11428107251aa4f0ccf3ca45e6d93136c"),
];

/// Unpacks an archive of `tests/data` into `folder`, without its top folder.
pub(crate) fn unpack(name: &str, folder: &Path) {
    let path = format!("{}/tests/data/{name}.tar.zst", env!("CARGO_MANIFEST_DIR"));
    let archive = std::fs::read(path).expect("the archive");
    let mut archive = ruzstd::decoding::StreamingDecoder::new(&archive[..]).expect("a zstd frame");
    std::fs::create_dir_all(folder).expect("a folder");
    let mut tar = Command::new("tar");
    tar.args(["--strip-components=1", "--ignore-zeros", "-xf", "-"]).current_dir(folder);
    let mut tar = tar.stdin(Stdio::piped()).spawn().expect("tar starts");
    std::io::copy(&mut archive, &mut tar.stdin.take().expect("a pipe")).expect("tar reads");
    assert!(tar.wait().expect("tar ends").success());
}

async fn check_contents(cluster: &Cluster) {
    let client = cluster.client(LONG).await;
    let get = async |keyspace, key: &'static str| {
        client.keyspace(keyspace).get(key).await.expect("a get").expect("the key exists")
    };
    assert!(get("big", "blob").await.value == "x".repeat(1_000_000));
    assert_eq!(get("etcd", "etcd/key").await.value, "value");
    assert_eq!(get("default", "versions/x").await.version, 20);
    assert!(get("default", "leased").await.lease.is_some());
    for (keyspace, expected) in EXPORTS {
        done(cluster, &["export", "-k", keyspace, "export.jsonl", "--ignore-leases"]).await;
        let export = std::fs::read(cluster.folder().join("export.jsonl")).expect("the export");
        assert_eq!(digest(export), expected, "keyspace {keyspace}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_1_data_opens_and_upgrades() {
    for name in ["killed", "stopped"] {
        let mut cluster = Cluster::prepare(3, OLD_DATA);
        unpack(&format!("format-1-{name}"), cluster.folder());
        cluster.start_all();
        cluster.ready().await;
        check_contents(&cluster).await;
        upgrade(&cluster).await;
        cluster.all().for_each(|node| cluster.kill_node(node));
        cluster.start_all();
        cluster.ready().await;
        check_contents(&cluster).await;
        let lock = ["lock", "--endpoints", &cluster.endpoints(), "report", "--", "true"];
        assert!(done(&cluster, &lock).await.contains("token 2"));
        cluster.check_sound();
    }
}

/// The SHA-256 of the sorted lines `key TAB value` that the release of format 2 finds in its data.
const SCANS: [(&str, &str); 6] = [
    ("default", "30966bf08ba70394ef6bc4d567e759cc5aa8a7a90e63043024cc4f826837dd98"),
    ("orders", "cca3f8bc464268edcdb079e499d977792475b0f01fb2a5ab532dc32bbe840b76"),
    ("pb", "28989b71f4faee007123dce946f22980c13d156215e2117ed3cf641e8b54991e"),
    ("weak", "30966bf08ba70394ef6bc4d567e759cc5aa8a7a90e63043024cc4f826837dd98"),
    ("counts", "77707a6af5900150ab218f1a41117646e429a7865dd65216c17bf4c323462c25"),
    ("etcd", "968560812d2d7be9ff92fddac8eb5de481e8f3d159e20cf374c8d153cabadc84"),
];
const EVENTS: &str = "93d4e5c77838e0aa5cb6647c385c810a7c2782bf769029e6c420052048ab22bb";

/// The standard output of a command that must succeed.
fn stdout(cluster: &Cluster, line: &str) -> String {
    let mut command = command(cluster.folder());
    command.args(line.split(' ')).args(["--timeout=60", "--endpoints", &cluster.endpoints()]);
    let output = command.output().expect("the binary starts");
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

fn check_format_2_contents(cluster: &Cluster) {
    let json = |line: &str| serde_json::from_str::<serde_json::Value>(line).expect("JSON");
    for (keyspace, expected) in SCANS {
        let scan = stdout(cluster, &format!("scan -k {keyspace} -o json"));
        let rows = scan.lines().map(json).filter(|row| row["key"] != "expiring");
        let fields = rows.map(|row| ["key", "value"].map(|f| row[f].as_str().map(str::to_owned)));
        let mut lines: Vec<_> =
            fields.map(|row| row.map(Option::unwrap_or_default).join("\t") + "\n").collect();
        lines.sort();
        assert_eq!(digest(lines.concat()), expected, "keyspace {keyspace}");
    }
    assert_eq!(stdout(cluster, "counter get -k weak visits --copies quorum"), "41\n");
    assert_eq!(stdout(cluster, "set elements -k weak tags --copies quorum"), "red\n");
    assert_eq!(digest(stdout(cluster, "stream read events --from 1")), EVENTS);
    let user = json(&stdout(cluster, "user list -o json"));
    assert!(
        user["user"] == "app"
            && user["roles"] == serde_json::json!(["atoll.open-subjects", "reader"]),
        "{user}"
    );
}

/// The consumer continues after its last acknowledged message.
fn check_format_2_consumer(cluster: &Cluster) {
    assert_eq!(stdout(cluster, "stream consume jobs --as w -n 5 --ack"), "11\n12\n13\n14\n15\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_2_data_opens_and_upgrades() {
    let mut cluster = Cluster::prepare(3, OLD_DATA);
    unpack("format-2-killed", cluster.folder());
    cluster.start_all();
    cluster.ready().await;
    check_format_2_contents(&cluster);
    upgrade(&cluster).await;
    done(&cluster, &["stream", "update", "jobs", "--max-bytes=2GiB"]).await;
    cluster.all().for_each(|node| cluster.kill_node(node));
    cluster.start_all();
    cluster.ready().await;
    check_format_2_contents(&cluster);
    let expiring = cluster.client(LONG).await.keyspace("pb").get("expiring").await;
    assert!(expiring.expect("a get").expect("the key exists").lease.is_some());
    let lock = ["lock", "--endpoints", &cluster.endpoints(), "report", "--", "true"];
    // The shard has given one token to this lock and ten to deliveries.
    assert_eq!(done(&cluster, &lock).await.trim(), "holding report with token 12");
    check_format_2_consumer(&cluster);
    done(&cluster, &["delete", "-k=weak", "visits", "--copies=quorum"]).await;
    assert_eq!(stdout(&cluster, "counter get -k weak visits --copies quorum"), "0\n");
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_2_backup_is_restored() {
    let mut cluster = Cluster::start(3, &[]).await;
    unpack("format-2-backup", &cluster.folder().join("backup"));
    done(&cluster, &["backup", "restore", "backup"]).await;
    check_format_2_contents(&cluster);
    check_format_2_consumer(&cluster);
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_is_made_from_the_data_of_each_release() {
    let cluster = Cluster::start(1, &[]).await;
    unpack("format-2-killed", &cluster.folder().join("2"));
    stdout(&cluster, "backup create second --from-data 2/node-1 2/node-3");
    stdout(&cluster, "backup restore second");
    check_format_2_contents(&cluster);
    check_format_2_consumer(&cluster);
    assert!(stdout(&cluster, "get -k pb expiring -o json").contains("expires_at"));

    unpack("format-1-killed", &cluster.folder().join("1"));
    stdout(&cluster, "backup create first --from-data 1/node-2");
    stdout(&cluster, "backup restore first --replace");
    // Removes the TTL that the key has in place of its lease.
    stdout(&cluster, &format!("put leased {}", stdout(&cluster, "get leased")));
    for (keyspace, expected) in EXPORTS {
        let export = stdout(&cluster, &format!("export -k {keyspace}"));
        assert_eq!(digest(export), expected, "keyspace {keyspace}");
    }
}

/// Raises the format, once all nodes have registered their build, and compares the replicas.
async fn upgrade(cluster: &Cluster) {
    eventually("the upgrade", LONG, async || match cluster.run(&["cluster", "upgrade"]).await {
        (0, _) => Ok(()),
        (_, output) => Err(output),
    })
    .await;
    done(cluster, &["cluster", "check", "--no-repair", "--timeout=60"]).await;
}

/// The binary of the previous release, in the folder `ATOLL_TEST_RELEASES` or under `target`.
fn previous_release() -> PathBuf {
    let folder = std::env::var_os("ATOLL_TEST_RELEASES");
    let folder = PathBuf::from(folder.unwrap_or_else(|| env!("CARGO_TARGET_TMPDIR").into()));
    let binary = folder.join("atoll-6499484");
    assert!(binary.exists(), "{} is missing: `cargo x upgrade` builds it", binary.display());
    binary
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release; `cargo x upgrade` runs it"]
async fn rolling_upgrade_under_load_loses_nothing() {
    let (old, format) = (previous_release(), ClusterFormat::OLDEST);
    let mut cluster = Cluster::prepare(3, &["--history-revisions=100000000"]);
    cluster.all().for_each(|node| cluster.start_old_node(node, &old));
    cluster.ready().await;
    let load = Load::start(&cluster, 16).await;
    // Node 1 is also rolled back once.
    for (node, binary) in [(1, None), (1, Some(&old)), (1, None), (2, None), (3, None)] {
        load.advances(300).await;
        let (code, output) = cluster.run(&["cluster", "upgrade"]).await;
        assert!(
            code != 0 || output.contains(&format!("has format {format}")),
            "an old node is left: {output}"
        );
        cluster.kill_node(node);
        match binary {
            Some(old) => cluster.start_old_node(node, old),
            None => cluster.start_node(node),
        }
        cluster.node_ready(node).await;
        cluster.check_sound();
    }
    upgrade(&cluster).await;
    done(&cluster, &["keyspace", "split", "default", "--at", "m"]).await;
    load.advances(300).await;
    load.finish(&cluster.client(LONG).await).await;
    cluster.check_sound();

    cluster.kill_node(1);
    cluster.start_old_node(1, &old);
    assert_ne!(cluster.node(1).exit_code(LONG).await, 0);
    assert!(cluster.node(1).said().contains(&format!("has format {}", ClusterFormat::NEWEST)));
}
