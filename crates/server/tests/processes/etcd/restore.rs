//! `atoll backup restore` of a snapshot that etcd wrote.

use std::time::Duration;

use atoll_client::{Action, KeyEnd};
use atoll_wire::etcd::etcdserverpb as pb;
use atoll_wire::etcd::mvccpb::KeyValue;
use sha2::{Digest, Sha256};

use super::etcdctl::Ctl;
use super::peer::{Peer, program};
use super::store::{Store, prefix, put};
use crate::harness::{Cluster, done, eventually, leader};

const LONG: Duration = Duration::from_secs(60);

async fn contents(store: &Store) -> (i64, Vec<KeyValue>) {
    let all = store.kv().range(prefix("k")).await.expect("a range").into_inner();
    (all.header.expect("a header").revision, all.kvs)
}

/// Two levels of pages, values that overflow one, history, leases, and a delete as the last write.
async fn fill(etcd: &Store, ctl: &Ctl) {
    for id in [7, 8, -9] {
        etcd.lease().lease_grant(pb::LeaseGrantRequest { ttl: 900, id }).await.expect("a lease");
    }
    for n in (0..400).rev() {
        let request = put(&format!("k{}", n % 300), &"v".repeat(n * 30));
        let lease = [7, 0, -9, 0][n % 4];
        etcd.kv().put(pb::PutRequest { lease, ..request }).await.expect("a put");
    }
    ctl.run(&["compaction", "200"]);
    ctl.run(&["del", "k5"]);
    ctl.run(&["role", "add", "app"]);
    ctl.run(&["role", "grant-permission", "app", "read", "k", "--prefix"]);
    ctl.run(&["role", "grant-permission", "app", "readwrite", "", "--from-key"]);
    ctl.run(&["user", "add", "ada:secret"]);
    ctl.run(&["user", "add", "by-certificate", "--no-password"]);
    ctl.run(&["user", "grant-role", "ada", "app"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_of_etcd_keeps_keys_leases_and_roles() {
    let Some(etcd) = program("etcd", "ETCD_BIN") else { return };
    let Some(program) = program("etcdctl", "ETCDCTL_BIN") else { return };
    let (peer, mut cluster) = tokio::join!(Peer::start(&etcd), Cluster::start(3, &[]));
    let (etcd, ctl) =
        (Store::connect(&peer.address).await, Ctl { program, endpoints: peer.address.clone() });
    fill(&etcd, &ctl).await;
    let path = cluster.folder().join("etcd.db").display().to_string();
    ctl.run(&["snapshot", "save", &path]);
    let client = cluster.client(LONG).await;
    let before = client.keyspaces().await.expect("the catalog");
    damaged_copies_are_refused(&cluster, &path).await;
    assert_eq!(client.keyspaces().await.expect("the catalog"), before);

    let (code, said) = cluster.run(&["backup", "restore", &path]).await;
    assert!(code == 0 && said.contains("etcd: 299 keys"), "{said}");
    assert!(
        said.contains("password of user ada is not") && !said.contains("by-certificate is not")
    );
    let auth = client.auth().await.expect("the users");
    assert!(auth.users["ada"].roles.contains("app") && auth.users.contains_key("by-certificate"));
    let permissions = auth.roles["app"].permissions.iter();
    let permissions: Vec<_> =
        permissions.map(|it| (&it.start[..], it.end.clone(), it.action)).collect();
    let read = (&b"k"[..], KeyEnd::Until("l".into()), Action::Read);
    assert_eq!(permissions, [(&b""[..], KeyEnd::ToEnd, Action::ReadWrite), read]);

    // The leases are replicated with their keys.
    let shard = client.describe_keyspace("etcd").await.expect("the keyspace").shards[0].shard;
    let old = leader(&client, shard).await;
    cluster.kill_node(old);
    let ctl = Ctl { endpoints: cluster.client_address(old % 3 + 1), ..ctl };
    let atoll = Store::connect(&ctl.endpoints).await;
    eventually("another node leads", LONG, async || {
        atoll.kv().range(prefix("none")).await.map_err(|status| status.to_string())
    })
    .await;
    let (theirs, ours) = (contents(&etcd).await, contents(&atoll).await);
    assert!(theirs.1 == ours.1 && theirs.0 < ours.0);
    assert!(ctl.fails(&["get", "k1", "--rev=400"]).contains("has been compacted"));
    assert!(ctl.run(&["lease", "timetolive", "8"]).contains("TTL(900s)"));
    for (store, id) in [(&etcd, 7), (&atoll, 7), (&etcd, -9), (&atoll, -9)] {
        store.lease().lease_revoke(pb::LeaseRevokeRequest { id }).await.expect("a revoke");
    }
    let (theirs, ours) = (contents(&etcd).await.1, contents(&atoll).await.1);
    assert!(theirs == ours && ours.len() == 149, "{} keys are left", ours.len());

    cluster.start_node(old);
    cluster.ready().await;
    let (code, said) = cluster.run(&["backup", "restore", &path]).await;
    assert!(code != 0 && said.contains("--replace"), "{said}");
    done(&cluster, &["backup", "restore", &path, "--replace"]).await;
    eventually("the gateway has the new keyspace", LONG, async || {
        let found = atoll.kv().range(prefix("k")).await.map_err(|status| status.to_string())?;
        if found.get_ref().count == 299 { Ok(()) } else { Err("it has the old one".to_owned()) }
    })
    .await;
    cluster.check_sound();
}

async fn damaged_copies_are_refused(cluster: &Cluster, path: &str) {
    let whole = std::fs::read(path).expect("the snapshot");
    let database = &whole[..whole.len() - 32];
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    // The checksum is right, but the pages that the root names are missing.
    let cut = [&database[..8192], &Sha256::digest(&database[..8192])[..]].concat();
    let cases = [
        (&flipped[..], "checksum is wrong"),
        (&whole[..whole.len() / 2], "truncated"),
        (database, "use etcdctl snapshot save"),
        (&cut, "it is damaged"),
        (b"", "neither a folder nor a snapshot"),
    ];
    let copy = format!("{path}.copy");
    for (bytes, cause) in cases {
        std::fs::write(&copy, bytes).expect("a copy");
        let (code, said) = cluster.run(&["backup", "restore", &copy]).await;
        assert!(code == 6 && said.contains(cause), "{cause}: {code}, {said}");
    }
}
