//! Clients of the gRPC API, which don't know shards, beside splits.

use std::time::Duration;

use atoll_client::{Client, Keys, LeaseId, PutOp};
use atoll_transport::stub::v1::coordination_client::CoordinationClient;
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_wire::v1 as pb;
use tonic::transport::{Channel, Endpoint};

use crate::harness::{Cluster, eventually};

const LONG: Duration = Duration::from_secs(120);
const ID: Option<pb::CommandId> =
    Some(pb::CommandId { client: 7, sequence: 1, first_unacknowledged: 1, checksum: None });

async fn start() -> (Cluster, Client, Channel) {
    let cluster = Cluster::start(1, &[]).await;
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.client_address(1)));
    let channel = endpoint.expect("an address").connect().await.expect("it connects");
    let client = cluster.client(LONG).await;
    (cluster, client, channel)
}

fn txn(keyspace: &str, keys: [&'static str; 2]) -> pb::TxnRequest {
    let [then, otherwise] = keys.map(|key| {
        let put = pb::PutRequest { key: key.into(), ..Default::default() };
        vec![pb::TxnStep { step: Some(pb::txn_step::Step::Put(put)) }]
    });
    pb::TxnRequest { keyspace: keyspace.into(), then, otherwise, id: ID, ..Default::default() }
}

#[tokio::test]
async fn leases_continue_after_a_split() {
    let (mut cluster, client, channel) = start().await;
    let keyspace = client.keyspace("default");
    let (id, _) = keyspace.leases().grant_only(Some(LeaseId(2)), LONG).await.unwrap();
    for key in ["b", "y"] {
        let put = PutOp { key: key.into(), lease: Some(id), ..PutOp::default() };
        keyspace.put_with(put).await.unwrap();
    }
    client.split("default", "m").await.unwrap();
    let renew = |lease| pb::KeepAliveRequest { leases: vec![lease], ..Default::default() };
    let show = |lease| pb::LeaseShowRequest { lease, ..Default::default() };
    let revoke = |lease| pb::LeaseRevokeRequest { lease, ..Default::default() };

    let mut grpc = CoordinationClient::new(channel);
    let mut renewals = grpc.keep_alive(tokio_stream::once(renew(2))).await.unwrap().into_inner();
    assert_eq!(renewals.message().await.unwrap().unwrap().leases[0].ttl_ms, 120_000);
    assert_eq!(grpc.show_lease(show(2)).await.unwrap().get_ref().attached, 2);
    assert_eq!(grpc.revoke_lease(revoke(2)).await.unwrap().get_ref().deleted, 2);
    cluster.check_sound();
}

#[tokio::test]
async fn grpc_watch_and_transactions_continue_after_a_split() {
    let (mut cluster, client, channel) = start().await;
    let mut kv = KvClient::new(channel);
    let watch = kv.watch(pb::WatchRequest { start: "z".into(), ..Default::default() });
    let mut watch = watch.await.unwrap().into_inner();
    client.split("default", "m").await.unwrap();
    kv.txn(pb::TxnRequest { id: None, ..txn("", ["z", "a"]) }).await.unwrap();
    while watch.message().await.unwrap().unwrap().events.is_empty() {}

    // The ticket of command 7:1 at key `z` of keyspace 2, and of one that was never sent.
    kv.txn(txn("", ["z", "z"])).await.unwrap();
    let outcome = |ticket: &str| pb::TxnOutcomeRequest { ticket: ticket.into() };
    for (ticket, applied) in [("7-1-2-2-7a", true), ("7-2-2-2-7a", false)] {
        let response = kv.txn_outcome(outcome(ticket)).await.unwrap().into_inner();
        assert_eq!(response, pb::TxnOutcomeResponse { applied, succeeded: applied });
    }
    let id = ID.map(|id| pb::CommandId { sequence: 2, ..id });
    kv.txn(pb::TxnRequest { id, ..txn("", ["z", "z"]) }).await.expect_err("it was aborted");
    let refused = kv.txn_outcome(outcome("7")).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::InvalidArgument);
    cluster.check_sound();
}

#[tokio::test]
async fn requests_that_depend_on_boundaries_stop_automatic_splits() {
    let (mut cluster, client, channel) = start().await;
    cluster.keyspace(&client, "grpc-txn", &[]).await;
    let _watch = client.keyspace("default").watch(Keys::all()).start().await.unwrap();
    let _lock = client.lock("x").acquire().await.unwrap();
    let grant = pb::LeaseGrantRequest { ttl_ms: 5000, ..Default::default() };
    CoordinationClient::new(channel.clone()).grant_lease(grant).await.unwrap();
    KvClient::new(channel).txn(txn("grpc-txn", ["a", "z"])).await.unwrap();
    eventually("only one keyspace still splits", LONG, async || {
        let catalog = client.newest_catalog().await.unwrap();
        let splitting =
            catalog.keyspaces().filter(|it| catalog.balance().keyspace(it.id).auto_split);
        let names: Vec<_> = splitting.map(|it| &it.name).collect();
        if names == ["default"] { Ok(()) } else { Err(format!("{names:?}")) }
    })
    .await;
    cluster.check_sound();
}
