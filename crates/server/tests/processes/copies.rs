//! Backups and exports keep expiry times, counters and sets.

use std::time::{Duration, SystemTime};

use atoll_client::{Bytes, Client, Keys, Keyspace, LeaseOp, LeaseReply, PutOp};

use crate::harness::{Cluster, done};

const LONG: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_hours(1);

pub(crate) async fn contents(keyspace: &Keyspace) -> Vec<(Bytes, Bytes, Option<SystemTime>)> {
    let (mut scan, mut all) = (keyspace.scan(Keys::all()).with_stored_expiry(), Vec::new());
    while let Some(kv) = scan.next().await.expect("a scan") {
        all.push((kv.key.clone(), kv.value, scan.expires_at(&kv.key)));
    }
    all
}

async fn create(cluster: &Cluster, name: &str, protocol: &str) {
    done(cluster, &["keyspace", "create", name, "--protocol", protocol, "--shards=2"]).await;
}

/// Keyspaces named after their protocols, and a key on a lease in `default`.
async fn filled() -> (Cluster, Client) {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    for protocol in ["raft", "leaderless"] {
        create(&cluster, protocol, protocol).await;
        client.keyspace(protocol).put("a", "stays").await.expect("a put");
        client.keyspace(protocol).put_with_ttl("b", "expires", HOUR).await.expect("a put");
    }
    client.keyspace("leaderless").add("a", -7).await.expect("an addition");
    client.keyspace("leaderless").insert("a", "red").await.expect("an insert");
    let (default, key) = (client.keyspace("default"), Bytes::from("leased"));
    let grant = LeaseOp::Grant { id: None, ttl_ms: 3_600_000, lock_delay_ms: 0 };
    let Ok(LeaseReply::Granted { id, .. }) = default.lease_command(&key, grant).await else {
        panic!("no lease");
    };
    default.put_with(PutOp { key, lease: Some(id), ..PutOp::default() }).await.expect("a put");
    (cluster, client)
}

async fn check_lease_became_ttl(keyspace: &Keyspace) {
    let left = keyspace.ttl("leased").await.expect("a read").expect("a TTL");
    assert!((HOUR / 2..HOUR).contains(&left), "{left:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_keeps_expiry_times() {
    let ((source, original), target) = (filled().await, Cluster::start(1, &[]).await);
    let path = source.folder().join("saved").display().to_string();
    done(&source, &["backup", "create", &path]).await;
    done(&target, &["backup", "restore", &path]).await;
    let restored = target.client(LONG).await;
    for name in ["raft", "leaderless"] {
        let found = contents(&restored.keyspace(name)).await;
        assert!(found[1].2.is_some());
        assert_eq!(found, contents(&original.keyspace(name)).await);
    }
    check_lease_became_ttl(&restored.keyspace("default")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_keeps_expiry_times_counters_and_sets() {
    let (cluster, client) = filled().await;
    for format in ["jsonl", "csv"] {
        done(&cluster, &["export", "-k", "raft,leaderless", &format!("{{keyspace}}.{format}")])
            .await;
        for protocol in ["raft", "leaderless"] {
            let copy = client.keyspace(&format!("{protocol}-{format}"));
            create(&cluster, copy.name(), protocol).await;
            for _ in 0..2 {
                done(&cluster, &["import", "-k", copy.name(), &format!("{protocol}.{format}")])
                    .await;
            }
            assert_eq!(contents(&copy).await, contents(&client.keyspace(protocol)).await);
        }
        let copy = client.keyspace(&format!("leaderless-{format}"));
        assert_eq!(copy.counter("a").await.expect("a read"), -7);
        assert_eq!(copy.elements("a").await.expect("a read"), ["red"]);
    }
    let (code, said) = cluster.run(&["import", "-k", "raft", "leaderless.csv"]).await;
    assert!(code != 0 && said.contains("--protocol leaderless"), "{said}");

    let said = done(&cluster, &["export", "--format=csv", "--ignore-leases"]).await;
    assert!(said.contains("key,value\nleased,\n"), "{said}");
    done(&cluster, &["export", "--lease-times", "leased.csv"]).await;
    done(&cluster, &["import", "-k", "raft", "leased.csv"]).await;
    check_lease_became_ttl(&client.keyspace("raft")).await;

    let past = "key,value,Atoll Expires At\nold,v,2001-01-01T00:00:00+02:00\n";
    std::fs::write(cluster.folder().join("past.csv"), past).expect("a file");
    assert!(done(&cluster, &["import", "past.csv"]).await.contains("1 of them had expired"));
    assert_eq!(client.keyspace("default").get("old").await, Ok(None));
}
