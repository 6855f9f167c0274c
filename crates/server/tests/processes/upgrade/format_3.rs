//! Data and a backup of the release `905dea4`.

use atoll_client::{AuthChange, ClusterFormat, KeyspaceSpec};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{LONG, stdout, unpack, upgrade};
use crate::auth::expect;
use crate::harness::{Cluster, done};
use crate::jetstream::{Nodes, bodies};

/// The SHA-256 of the sorted lines `key TAB value TAB expires_at` that the release finds in its data.
/// In `default`, `pb` and `weak` one key expires in 2035; those sums then need to be taken without it.
const SCANS: [(&str, &str); 6] = [
    ("default", "7659c21b96e00f2162402617a81888e2639ed78046f2e361e4a8a5351af48817"),
    ("orders", "2bc21b25fe9aa99349fb1e542ab8e27359ef43fd98e93262938fba0fc4e00415"),
    ("pb", "a2afdb1f57305aef91b76b28e4b3fd1b59fcc704a30047658e5237bc0b3ca11d"),
    ("weak", "564f15c27e80913f332159be3ddea8c6f54393f5a991ab0e9449ce7ba0a17b3a"),
    ("counts", "ef6240977e0579ea2daf776939af68dec4e0f27985efed1dc67f733af8efa9e9"),
    ("etcd", "89eb90bc17c15adf8cb594234fe2f5ddc7c5e4c4708b3baf965e7e103abcc7a9"),
];
const EVENTS: &str = "b7703f7bd998bf1bd1b143ad055c4bbc828d0855b5be7d662747a48ef14c437a";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_opens_and_upgrades() {
    let cluster = Cluster::prepare(3, &["--lanes=1"]);
    unpack("format-3-killed", cluster.folder());
    let mut nodes = Nodes::start_prepared(cluster).await;
    check_contents(&nodes).await;
    upgrade_and_restart(&mut nodes.cluster).await;
    check_contents(&nodes).await;
    check_consumers(&nodes).await;
    nodes.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_is_restored() {
    let mut nodes = Nodes::start(3).await;
    unpack("format-3-backup", &nodes.cluster.folder().join("backup"));
    stdout(&nodes.cluster, "backup restore backup");
    check_contents(&nodes).await;
    check_consumers(&nodes).await;
    nodes.cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_is_made_from_the_data() {
    let nodes = Nodes::start(3).await;
    unpack("format-3-killed", &nodes.cluster.folder().join("old"));
    stdout(&nodes.cluster, "backup create made --from-data old/node-1 old/node-2 old/node-3");
    stdout(&nodes.cluster, "backup restore made");
    check_contents(&nodes).await;
    check_consumers(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_is_made_under_load_before_the_upgrade() {
    let cluster = Cluster::prepare(3, &["--lanes=1"]);
    unpack("format-3-killed", cluster.folder());
    let nodes = Nodes::start_prepared(cluster).await;
    let client = nodes.cluster.client(LONG).await;
    client.create_keyspace(&KeyspaceSpec::new("busy")).await.expect("a keyspace");
    let busy = client.keyspace("busy");
    busy.stream("log").create(Default::default()).await.expect("a stream");
    let writer = tokio::spawn(async move {
        for next in 2_u64.. {
            let txn = busy.txn().put("next", next.to_string()).publish("log", Default::default());
            txn.commit().await.expect("a publish");
        }
    });
    done(&nodes.cluster, &["backup", "create", "made"]).await;
    assert!(!writer.is_finished(), "no write failed");
    writer.abort();
    stdout(&nodes.cluster, "backup restore made --replace");
    let busy = nodes.cluster.client(LONG).await.keyspace("busy");
    let next = busy.get("next").await.expect("a get").map_or("1".into(), |kv| kv.value);
    assert_eq!(next, busy.stream("log").info().await.expect("the stream").next.to_string());
    check_contents(&nodes).await;
    check_consumers(&nodes).await;
}

/// `tests/data/format-3-coordination.sh` wrote this data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_locks_and_leases_are_kept() {
    let mut cluster = Cluster::prepare(3, &["--lanes=1"]);
    unpack("format-3-coordination", cluster.folder());
    for (node, region) in cluster.all().zip(["eu", "us", "ap"]) {
        cluster.set_variables(node, vec![("ATOLL_REGION".into(), region.into())]);
    }
    cluster.start_all();
    cluster.ready().await;
    check_coordination(&cluster).await;
    upgrade_and_restart(&mut cluster).await;
    check_coordination(&cluster).await;

    // The waiter gets the lock with the next token, and the old token no longer writes.
    let holder = || object(&cluster, "lock report --show")["holders"][0].take();
    stdout(&cluster, &format!("lease revoke {}", field(&holder()["session"])));
    assert_eq!(holder()["token"], 5);
    expect(&cluster, "put guarded late --guard report=2", 3, "guard refused").await;
    stdout(&cluster, &format!("lease revoke {}", field(&object(&cluster, "get leased")["lease"])));
    assert_eq!(stdout(&cluster, "scan --prefix leased"), "");
    cluster.check_sound();
}

async fn upgrade_and_restart(cluster: &mut Cluster) {
    let format = async |cluster: &Cluster| {
        cluster.client(LONG).await.newest_catalog().await.expect("the catalog").format()
    };
    assert_eq!(format(cluster).await, ClusterFormat::V3);
    let change = AuthChange::SetJetStreamKeyspace { user: "app".into(), keyspace: "team".into() };
    let refusal = cluster.client(LONG).await.change_auth(&change).await.expect_err("a refusal");
    assert!(refusal.message.contains("need cluster format 4"), "{refusal}");
    upgrade(cluster).await;
    cluster.all().for_each(|node| cluster.kill_node(node));
    cluster.start_all();
    cluster.ready().await;
    assert_eq!(format(cluster).await, ClusterFormat::NEWEST);
}

async fn check_contents(nodes: &Nodes) {
    let (cluster, digest) = (&nodes.cluster, |text: String| format!("{:x}", Sha256::digest(text)));
    for (keyspace, expected) in SCANS {
        let scan = stdout(cluster, &format!("scan -k {keyspace} -o json"));
        let rows = scan.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        let fields = rows.map(|row| ["key", "value", "expires_at"].map(|name| field(&row[name])));
        let mut lines: Vec<_> = fields.map(|row| row.join("\t") + "\n").collect();
        lines.sort();
        assert_eq!(digest(lines.concat()), expected, "keyspace {keyspace}");
    }
    assert_eq!(stdout(cluster, "counter get -k weak visits --copies quorum"), "41\n");
    assert_eq!(stdout(cluster, "set elements -k weak tags --copies quorum"), "blue\nred\n");
    assert_eq!(digest(stdout(cluster, "stream read events --from 1")), EVENTS);
    let user = object(cluster, "user list");
    assert_eq!((&user["user"], &user["roles"]), (&json!("app"), &json!(["reader"])));

    let mut nats = nodes.connect(1).await;
    let bucket = nats.must("STREAM.INFO.KV_settings", json!({"subjects_filter": ">"})).await;
    // The key `gone` has a value and the marker of its deletion.
    let versions =
        json!({"$KV.settings.colour": 3, "$KV.settings.gone": 2, "$KV.settings.size": 1});
    assert_eq!(bucket["state"]["subjects"], versions);
    // In base64: red, green and blue.
    for (sequence, colour) in (1..).zip(["cmVk", "Z3JlZW4=", "Ymx1ZQ=="]) {
        let stored = nats.must("STREAM.MSG.GET.KV_settings", json!({"seq": sequence})).await;
        assert_eq!(stored["message"]["data"], colour);
    }
}

/// Each consumer continues after its last acknowledged message.
async fn check_consumers(nodes: &Nodes) {
    let jobs = stdout(&nodes.cluster, "stream consume jobs --as w -n 6");
    assert_eq!(jobs, "5\n6\n7\n8\n9\n10\n");
    let clicks = stdout(&nodes.cluster, "stream consume clicks --as w --from 1 -n 12");
    let mut clicks: Vec<u32> = clicks.lines().map(|it| it.parse().expect("a number")).collect();
    clicks.sort_unstable();
    assert_eq!(clicks, Vec::from_iter(1..=12));
    let mail = nodes.connect(1).await.pull("MAIL.sender", json!({"batch": 4})).await;
    assert_eq!(bodies(&mail), ["m2", "m3", "m4", "m5"]);
}

async fn check_coordination(cluster: &Cluster) {
    for (keyspace, policy) in [
        ("users", "home eu, only eu (holds)"),
        ("prices", "home us, read in ap (holds)"),
        ("orders", "home us, survives a region"),
    ] {
        assert_eq!(stdout(cluster, &format!("get -k {keyspace} key")), format!("in {keyspace}"));
        let described = done(cluster, &["keyspace", "describe", keyspace]).await;
        assert!(described.contains(policy), "{described}");
    }
    let lock = object(cluster, "lock report --show");
    assert_eq!((&lock["holders"][0]["token"], &lock["waiting"]), (&json!(2), &json!(1)));
    stdout(cluster, "put guarded value --guard report=2");
    let pool = object(cluster, "semaphore pool --show");
    assert_eq!((&pool["limit"], &pool["holders"][0]["mode"]), (&json!(3), &json!(2)));
    assert_eq!(object(cluster, "elect chair --leader")["leader"]["value"], "first");
    assert_eq!(stdout(cluster, "lease list").lines().count(), 5);
    assert_eq!(stdout(cluster, "get leased"), "value");
}

/// The JSON object that a command prints.
fn object(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&stdout(cluster, &format!("{line} -o json"))).expect("JSON")
}

/// A value as jq's `@tsv` writes it.
fn field(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.replace('\\', "\\\\").replace('\t', "\\t").replace('\n', "\\n"),
        other => other.to_string(),
    }
}
