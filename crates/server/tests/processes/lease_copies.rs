//! Leases that are granted after a split.

use std::cell::Cell;
use std::time::Duration;

use atoll_client::{Code, Keys, Keyspace, LeaseId, LeaseOp, PutOp};
use atoll_cluster::RequestBody;
use atoll_transport::stub::v1::coordination_client::CoordinationClient;
use atoll_wire::v1 as pb;
use tonic::transport::Endpoint;

use crate::harness::{Cluster, done, eventually};

const LONG: Duration = Duration::from_secs(120);

async fn attach(keyspace: &Keyspace, id: LeaseId) -> Result<(), Code> {
    for key in ["a", "k", "p", "z"] {
        let put = PutOp { key: key.into(), lease: Some(id), ..PutOp::default() };
        keyspace.put_with(put).await.map_err(|failure| failure.code)?;
    }
    Ok(())
}

#[tokio::test]
async fn lease_without_a_key_holds_keys_of_all_shards() {
    let mut cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    let client = cluster.client(LONG).await;
    let keyspace = client.keyspace("default");
    let leases = keyspace.leases();
    for key in ["f", "m"] {
        client.split("default", key).await.unwrap();
    }
    let said = done(&cluster, &["lease", "grant", "120", "--id", "5"]).await;
    assert!(!said.contains("--key"), "{said}");
    done(&cluster, &["put", "z", "v", "--lease", "5"]).await;
    assert_eq!(leases.revoke(LeaseId(5)).await, Ok(1));

    // A gRPC retry returns the same lease, also after a split and a merge.
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.client_address(1)));
    let mut grpc = CoordinationClient::new(endpoint.unwrap().connect().await.unwrap());
    for (sequence, lease) in [(1, 0), (2, 6)] {
        let id =
            Some(pb::CommandId { client: 7, sequence, first_unacknowledged: 1, checksum: None });
        let grant = pb::LeaseGrantRequest { id, lease, ttl_ms: 120_000, ..Default::default() };
        let granted = grpc.grant_lease(grant.clone()).await.unwrap().into_inner();
        attach(&keyspace, LeaseId(granted.lease)).await.unwrap();
        client.merge("default", "f").await.unwrap();
        client.split("default", "f").await.unwrap();
        assert_eq!(grpc.grant_lease(grant).await.unwrap().into_inner(), granted);
        assert_eq!(leases.revoke(LeaseId(granted.lease)).await, Ok(4));
    }

    // An id that one shard uses is refused, and its lease stays.
    let (id, _) = keyspace.leases_for("z").grant_only(Some(LeaseId(7)), LONG).await.unwrap();
    assert_eq!(leases.grant_only(Some(id), LONG).await.unwrap_err().code, Code::AlreadyExists);
    assert_eq!(attach(&keyspace, id).await, Err(Code::NotFound));
    assert_eq!(keyspace.leases_for("z").renew(id).await, Ok(Some(LONG)));

    // Also if that lease is granted after the check, while the first copy waits.
    let (id, first) =
        (LeaseId(9), client.describe_keyspace("default").await.unwrap().shards[0].shard);
    client
        .ask_leader(first, RequestBody::DelayWrites { time: Duration::from_secs(2) })
        .await
        .unwrap();
    let other = async {
        for _ in 0..20 {
            keyspace.get("z").await.unwrap();
        }
        keyspace.leases_for("z").grant_only(Some(id), LONG).await
    };
    match tokio::join!(leases.grant_only(Some(id), LONG), other) {
        (Err(failure), Ok(_)) | (Ok(_), Err(failure)) => {
            assert_eq!(failure.code, Code::AlreadyExists)
        }
        both => panic!("{both:?}"),
    }
    assert_eq!(keyspace.leases_for("z").renew(id).await, Ok(Some(LONG)));
    keyspace.leases_for("z").revoke(id).await.unwrap();

    // A client that stops after the first copy leaves a lost lease.
    let (id, start) = (LeaseId(8), "".into());
    let first = LeaseOp::GrantCopy { id: Some(id), ttl_ms: 2000, lock_delay_ms: 0, start };
    keyspace.lease_command(&"a".into(), first).await.unwrap();
    assert_eq!(leases.renew(id).await, Ok(None));
    let (silent, _) = leases.grant_only(None, Duration::from_secs(5)).await.unwrap();
    attach(&keyspace, silent).await.unwrap();
    eventually("both leases expire", LONG, async || {
        let keys = keyspace.scan(Keys::all()).count().await.unwrap();
        let left = (keys, leases.list().await.unwrap().len());
        if left == (0, 0) { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .await;
    cluster.check_sound();
}

#[tokio::test]
async fn grants_continue_while_shards_split_and_merge() {
    let mut cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    let client = cluster.client(LONG).await;
    let (orders, _) = cluster.keyspace(&client, "orders", &["f"]).await;
    let leases = orders.leases();
    let of_all_shards = leases.grant(LONG).await.unwrap();
    assert_eq!(attach(&orders, of_all_shards.id()).await, Ok(()));
    let (of_first_shard, _) = leases.grant_only(Some(LeaseId(5000)), LONG).await.unwrap();
    assert_eq!(attach(&orders, of_first_shard).await, Err(Code::NotFound));
    client.split("orders", "t").await.unwrap();
    let is_done = Cell::new(false);
    let reshape = async {
        for _ in 0..5 {
            client.split("orders", "m").await.unwrap();
            client.merge("orders", "m").await.unwrap();
        }
        is_done.set(true);
    };
    let grant = async |chosen: fn(u64) -> Option<LeaseId>| {
        let mut ids = Vec::new();
        for number in (1..1000).take_while(|_| !is_done.get()) {
            ids.push(leases.grant_only(chosen(number), 5 * LONG).await.unwrap().0);
        }
        ids
    };
    let ((), generated, chosen) =
        tokio::join!(reshape, grant(|_| None), grant(|n| Some(LeaseId(n))));
    assert_eq!(leases.list().await.unwrap().len(), 2 + generated.len() + chosen.len());
    for id in generated.into_iter().chain(chosen) {
        attach(&orders, id).await.unwrap();
        assert_eq!(leases.renew(id).await, Ok(Some(5 * LONG)));
        assert_eq!(leases.revoke(id).await, Ok(4));
    }
    cluster.check_sound();
}
