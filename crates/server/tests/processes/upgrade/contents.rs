//! What the data and the backups of formats 3 to 7 have in common.

use atoll_client::ClusterFormat;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{LONG, OLD_DATA, stdout, unpack, upgrade};
use crate::auth::expect;
use crate::harness::{Cluster, done};
use crate::jetstream::{Nodes, bodies};

pub(super) async fn upgrade_and_restart(cluster: &mut Cluster) {
    let format = async |cluster: &Cluster| {
        cluster.client(LONG).await.newest_catalog().await.expect("the catalog").format()
    };
    assert_eq!(format(cluster).await, ClusterFormat::OLDEST);
    upgrade(cluster).await;
    cluster.all().for_each(|node| cluster.kill_node(node));
    cluster.start_all();
    cluster.ready().await;
    assert_eq!(format(cluster).await, ClusterFormat::NEWEST);
}

/// What differs between the data of the releases.
pub(super) struct Contents {
    /// For each keyspace, the SHA-256 of its sorted lines `key TAB value TAB expires_at`.
    pub(super) scans: [(&'static str, &'static str); 6],
    /// The SHA-256 of the stream `events`.
    pub(super) events: &'static str,
    /// The keys of the bucket `settings`, and how many versions each has.
    pub(super) bucket: &'static [(&'static str, u64)],
}

pub(super) async fn check_contents(nodes: &Nodes, contents: &Contents) {
    let cluster = &nodes.cluster;
    for (keyspace, expected) in contents.scans {
        let scan = stdout(cluster, &format!("scan -k {keyspace} -o json"));
        let rows = scan.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        let fields = rows.map(|row| ["key", "value", "expires_at"].map(|name| field(&row[name])));
        let mut lines: Vec<_> = fields.map(|row| row.join("\t") + "\n").collect();
        lines.sort();
        assert_eq!(digest(lines.concat()), expected, "keyspace {keyspace}");
    }
    assert_eq!(stdout(cluster, "counter get -k weak visits --copies quorum"), "41\n");
    assert_eq!(stdout(cluster, "set elements -k weak tags --copies quorum"), "blue\nred\n");
    assert_eq!(digest(stdout(cluster, "stream read events --from 1")), contents.events);
    let user = object(cluster, "user list");
    assert_eq!(
        (&user["user"], &user["roles"]),
        (&json!("app"), &json!(["atoll.open-subjects", "reader"]))
    );

    let mut nats = nodes.connect(1).await;
    let bucket = nats.must("STREAM.INFO.KV_settings", json!({"subjects_filter": ">"})).await;
    let versions =
        contents.bucket.iter().map(|(key, count)| (format!("$KV.settings.{key}"), *count));
    assert_eq!(bucket["state"]["subjects"], Value::from_iter(versions));
    // In base64: red, green and blue.
    for (sequence, colour) in (1..).zip(["cmVk", "Z3JlZW4=", "Ymx1ZQ=="]) {
        let stored = nats.must("STREAM.MSG.GET.KV_settings", json!({"seq": sequence})).await;
        assert_eq!(stored["message"]["data"], colour);
    }
}

/// Each consumer continues after its last acknowledged message.
pub(super) async fn check_consumers(nodes: &Nodes) {
    let jobs = stdout(&nodes.cluster, "stream consume jobs --as w -n 6 --ack");
    assert_eq!(jobs, "5\n6\n7\n8\n9\n10\n");
    let clicks = stdout(&nodes.cluster, "stream consume clicks --as w --from 1 -n 12");
    let mut clicks: Vec<u32> = clicks.lines().map(|it| it.parse().expect("a number")).collect();
    clicks.sort_unstable();
    assert_eq!(clicks, Vec::from_iter(1..=12));
    let mail = nodes.connect(1).await.pull("MAIL.sender", json!({"batch": 4})).await;
    assert_eq!(bodies(&mail), ["m2", "m3", "m4", "m5"]);
}

/// Starts the nodes of an archive that `tests/data/coordination.sh` wrote.
pub(super) async fn start_in_regions(archive: &str) -> Cluster {
    let mut cluster = Cluster::prepare(3, OLD_DATA);
    unpack(archive, cluster.folder());
    for (node, region) in cluster.all().zip(["eu", "us", "ap"]) {
        cluster.set_variables(node, vec![("ATOLL_REGION".into(), region.into())]);
    }
    cluster.start_all();
    cluster.ready().await;
    cluster
}

pub(super) async fn check_coordination(cluster: &Cluster) {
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

/// The waiter gets the lock with the next token, and the old token no longer writes.
pub(super) async fn check_waiter_and_lease(cluster: &Cluster) {
    let holder = || object(cluster, "lock report --show")["holders"][0].take();
    stdout(cluster, &format!("lease revoke {}", field(&holder()["session"])));
    assert_eq!(holder()["token"], 5);
    expect(cluster, "put guarded late --guard report=2", 3, "guard refused").await;
    stdout(cluster, &format!("lease revoke {}", field(&object(cluster, "get leased")["lease"])));
    assert_eq!(stdout(cluster, "scan --prefix leased"), "");
}

/// The SHA-256 of a text, in hexadecimal digits.
pub(super) fn digest(text: impl AsRef<[u8]>) -> String {
    Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The JSON object that a command prints.
pub(super) fn object(cluster: &Cluster, line: &str) -> Value {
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
