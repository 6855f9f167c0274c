//! `atoll doctor`.

mod bundle;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use crate::harness::{Cluster, Ports, Process, done, eventually};

/// Waits for a report with all these texts, and checks that its exit code matches its levels.
pub(crate) async fn expect(cluster: &Cluster, flags: &[&str], texts: &[&str]) {
    eventually(&format!("doctor reports {texts:?}"), Duration::from_secs(60), async || {
        let (code, report) = cluster.run(&[&["doctor"], flags].concat()).await;
        let is_bad = report.lines().any(|line| line.starts_with("bad "));
        assert_eq!(code, if is_bad { 3 } else { 0 }, "{report}");
        if texts.iter().all(|text| report.contains(text)) { Ok(()) } else { Err(report) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_reports_lost_nodes_and_quorum() {
    let mut cluster = Cluster::start(3, &[]).await;
    expect(&cluster, &[], &["ok    nodes", "ok    shards", "ok    clocks", "ok    versions"]).await;
    cluster.kill_node(3);
    expect(&cluster, &[], &["bad   nodes: node 3", "warn  shards: 2 of 3 replicas are up"]).await;
    cluster.kill_node(2);
    expect(&cluster, &[], &["bad   shards: no quorum, 1 of 3"]).await;
    cluster.kill_node(1);
    expect(&cluster, &["--timeout=0.2"], &["bad   cluster"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_checks_settings_and_disk_offline() {
    let cluster = Cluster::prepare(1, &[]);
    let cases: [(&str, &[&str]); 4] = [
        ("data = 'new'", &["ok    settings", "fsync: p99", "disk:", "open files:"]),
        ("data = 'new'\ninsecure_listen = true", &["warn  settings: insecure_listen"]),
        ("data = 'new'\nlanes = 999", &["bad   settings: setting lanes refused"]),
        ("data = 'node.toml'", &["bad   disk: can't write"]),
    ];
    for (settings, texts) in cases {
        let file = cluster.folder().join("node.toml");
        std::fs::write(file, format!("node_id = 1\n{settings}")).unwrap();
        expect(&cluster, &["--config=node.toml", "--offline"], texts).await;
    }
    assert!(!cluster.folder().join("new").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_data_folder_is_private_and_an_open_one_is_a_warning() {
    let cluster = Cluster::start(1, &[]).await;
    let data = cluster.data(1);
    assert_eq!(data.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    std::fs::set_permissions(&data, Permissions::from_mode(0o755)).unwrap();
    let settings = format!("node_id = 1\ndata = '{}'", data.display());
    std::fs::write(cluster.folder().join("node.toml"), settings).unwrap();
    expect(&cluster, &["--config=node.toml", "--offline"], &["warn  permissions", "755"]).await;
}

/// As in a container: the client knows the node by another port than the one that it advertises.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_node_that_advertises_no_host_warns_and_is_reached() {
    let cluster = Cluster::prepare(1, &[]);
    let mut ports = Ports::new();
    let mut args = cluster.args(1);
    args.retain(|flag| !flag.starts_with("--bootstrap"));
    args.push(format!("--bootstrap=1=0.0.0.0:{}/{}", ports.reserve(), ports.reserve()));
    let node = Process::start(cluster.folder(), "node", &args);
    done(&cluster, &["put", "hello", "world", "--timeout=60"]).await;
    assert!(node.said().contains("this node advertises 0.0.0.0:"), "{}", node.said());
    expect(&cluster, &[], &["ok    versions"]).await;
}

#[test]
fn certificate_of_another_host_is_a_warning_before_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let run = |line: &str| {
        let output = crate::harness::command(folder.path()).args(line.split(' ')).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    run("certs create certs --node db1.lan --node db2.lan");
    let (cluster, alone) = ("bootstrap = '1=db1.lan,2=db2.lan'", "listen = '0.0.0.0:7400'");
    for (members, host, warns) in
        [(cluster, "db1.lan", true), (cluster, "db2.lan", false), (alone, "db2.lan", false)]
    {
        let settings = format!("node_id = 2\ndata = 'data'\n{members}\ntls_dir = 'certs/{host}'");
        std::fs::write(folder.path().join("node.toml"), settings).unwrap();
        let report = run("doctor --config node.toml --offline");
        assert!(report.contains("node.toml is valid"), "{report}");
        assert_eq!(report.contains("certificate: is not valid for"), warns, "{report}");
    }
}
