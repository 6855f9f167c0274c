//! A user has one share of a replica's watches, whichever API and node it calls.

use std::time::Duration;

use atoll_client::{Action, KeyEnd, Keys, KeyspaceSpec, Permission};
use atoll_transport::stub::v1::coordination_client::CoordinationClient;
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_wire::v1 as pb;

use super::grpc::Caller;
use super::{LONG, enable, grant_guest, log_in};
use crate::harness::{Cluster, eventually, within};

/// A watch of so long a key counts 39 times. So 230 of them are the share of 9,000.
const KEY_BYTES: usize = 16_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_through_all_apis_and_nodes_use_one_share() {
    let cluster = Cluster::start(3, &[]).await;
    let root = enable(&cluster).await;
    let spec = KeyspaceSpec { replicas: Some(1), ..KeyspaceSpec::new("one") };
    root.create_keyspace(&spec).await.unwrap();
    let (start, end) = ("".into(), KeyEnd::ToEnd);
    let all = Permission { keyspace: "one".into(), start, end, action: Action::Read };
    grant_guest(&root, all).await;
    let key = "k".repeat(KEY_BYTES);
    let over_grpc = async |caller: &Caller, timeout: Duration| {
        let start = key.clone().into();
        let watch = pb::WatchRequest { keyspace: "one".into(), start, ..Default::default() };
        let mut request = caller.request(watch);
        request.set_timeout(timeout);
        KvClient::new(caller.channel.clone()).watch(request).await.map_err(|it| it.to_string())
    };

    let (mut callers, mut watches) = (Vec::new(), Vec::new());
    for node in 1..=3 {
        let caller = Caller::log_in(&cluster.client_address(node), "guest").await;
        for _ in 0..70 {
            let watch = async || over_grpc(&caller, LONG * 10).await;
            watches.push(eventually("the node knows the permission", LONG, watch).await);
        }
        callers.push(caller);
    }
    let keys = log_in(&cluster, "guest").await.keyspace("one");
    let mut of_library = Vec::new();
    for _ in 0..20 {
        of_library.push(keys.watch(Keys::one(key.clone())).start().await.unwrap());
    }

    for caller in &callers {
        // A gateway does not wait for the share, however much time the call has.
        let refusal = within("a refusal", LONG, over_grpc(caller, LONG * 10)).await.unwrap_err();
        assert!(refusal.contains("has 8970 watches of shard"), "{refusal}");
    }
    for _ in 0..30 {
        of_library.push(keys.watch(Keys::one("short")).start().await.unwrap());
    }
    for caller in &callers {
        let observe =
            pb::ObserveRequest { keyspace: "one".into(), lock: "l".into(), ..Default::default() };
        let mut client = CoordinationClient::new(caller.channel.clone());
        let first =
            async { client.observe(caller.request(observe)).await?.into_inner().message().await };
        let refusal = within("the observer ends", LONG, first).await.unwrap_err();
        assert!(refusal.message().contains("has 9000 watches of shard"), "{refusal}");
    }
    root.keyspace("one").watch(Keys::one(key.clone())).start().await.unwrap();
    watches.clear();
    for caller in &callers {
        eventually("the share is free again", LONG, async || over_grpc(caller, LONG).await).await;
    }
}
