//! A user has one share of a replica's watches, whichever API and node it calls.

use std::time::Duration;

use atoll_client::{Action, Client, KeyEnd, Keys, KeyspaceSpec, Permission, Watch};
use atoll_transport::stub::etcdserverpb::lease_client::LeaseClient;
use atoll_transport::stub::etcdserverpb::watch_client::WatchClient;
use atoll_transport::stub::v1::coordination_client::CoordinationClient;
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_transport::stub::v3lockpb::lock_client::LockClient;
use atoll_wire::etcd::etcdserverpb::watch_request::RequestUnion;
use atoll_wire::etcd::etcdserverpb::{LeaseGrantRequest, WatchCreateRequest, WatchRequest};
use atoll_wire::etcd::v3lockpb::{LockRequest, UnlockRequest};
use atoll_wire::v1 as pb;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tonic::{Code, Status};

use super::grpc::Caller;
use super::{LONG, enable, grant_guest, log_in};
use crate::harness::{Cluster, eventually, within};

/// A watch of so long a key counts 39 times. So 256 of them and 16 others are the share.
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
    for _ in 0..46 {
        of_library.push(keys.watch(Keys::one(key.clone())).start().await.unwrap());
    }

    for caller in &callers {
        // A gateway does not wait for the share, however much time the call has.
        let refusal = within("a refusal", LONG, over_grpc(caller, LONG * 10)).await.unwrap_err();
        assert!(refusal.contains("has 9984 watches of shard"), "{refusal}");
    }
    for _ in 0..16 {
        of_library.push(keys.watch(Keys::one("short")).start().await.unwrap());
    }
    for caller in &callers {
        let observe =
            pb::ObserveRequest { keyspace: "one".into(), lock: "l".into(), ..Default::default() };
        let mut client = CoordinationClient::new(caller.channel.clone());
        let first =
            async { client.observe(caller.request(observe)).await?.into_inner().message().await };
        let refusal = within("the observer ends", LONG, first).await.unwrap_err();
        assert!(refusal.message().contains("has 10000 watches of shard"), "{refusal}");
    }
    root.keyspace("one").watch(Keys::one(key.clone())).start().await.unwrap();
    watches.clear();
    for caller in &callers {
        eventually("the share is free again", LONG, async || over_grpc(caller, LONG).await).await;
    }
}

/// Waits for the lock `app/l` of etcd's API with a new lease, and returns the key that holds it.
async fn lock_over_etcd(caller: &Caller) -> Result<Bytes, Status> {
    let grant = caller.request(LeaseGrantRequest { ttl: 600, id: 0 });
    let lease = LeaseClient::new(caller.channel.clone()).lease_grant(grant).await?.into_inner().id;
    let lock = caller.request(LockRequest { name: "app/l".into(), lease });
    Ok(LockClient::new(caller.channel.clone()).lock(lock).await?.into_inner().key)
}

/// Creates the keyspace `etcd`, and returns the watches that fill the share of `guest` in it.
async fn fill_share_of_guest(cluster: &Cluster, root: &Client) -> Vec<Watch> {
    let spec = KeyspaceSpec { replicas: Some(1), ..KeyspaceSpec::new("etcd") };
    root.create_keyspace(&spec).await.expect("a new keyspace");
    let (start, end) = ("".into(), KeyEnd::ToEnd);
    let all = Permission { keyspace: "etcd".into(), start, end, action: Action::ReadWrite };
    grant_guest(root, all).await;
    let keys = log_in(cluster, "guest").await.keyspace("etcd");
    let mut watches = Vec::new();
    for (count, key) in [(256, "k".repeat(KEY_BYTES)), (16, "short".to_owned())] {
        for _ in 0..count {
            let watch = async || keys.watch(Keys::one(key.clone())).start().await;
            let watch = async || watch().await.map_err(|it| it.to_string());
            watches.push(eventually("the node knows the permission", LONG, watch).await);
        }
    }
    watches
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn share_refuses_a_new_etcd_watch_and_delays_an_established_one() {
    const PUTS: usize = 24;
    let cluster = Cluster::start(1, &[]).await;
    let root = enable(&cluster).await;
    let watches = fill_share_of_guest(&cluster, &root).await;
    let watch = async |fragment| {
        let guest = Caller::log_in(&cluster.client_address(1), "guest").await;
        let create = WatchCreateRequest { key: "big".into(), fragment, ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = guest.request(stream::iter([create]).chain(stream::pending()));
        let mut client = WatchClient::new(guest.channel.clone());
        let mut responses = client.watch(requests).await.unwrap().into_inner();
        let first = within("the first response", LONG, responses.message()).await;
        (first.unwrap().unwrap(), responses)
    };

    // This watch is not read for now, so it falls behind the feed and needs a place of its own.
    let (created, mut responses) = watch(false).await;
    assert!(!created.canceled, "{created:?}");
    for _ in 0..PUTS {
        root.keyspace("etcd").put("big", vec![7; 1 << 20]).await.unwrap();
    }
    let read_all = async {
        let mut events = 0;
        while events < PUTS {
            let response = responses.message().await.unwrap().unwrap();
            assert!(!response.canceled, "{}", response.cancel_reason);
            events += response.events.len();
        }
    };
    // A watch with fragments needs such a place at once, and waits five seconds for it.
    let refuse_and_free = async {
        let reason = watch(true).await.0.cancel_reason;
        assert!(reason.starts_with("watch refused: user guest has 10000 watches"), "{reason}");
        drop(watches);
    };
    within("all events arrive", LONG, async { tokio::join!(read_all, refuse_and_free) }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_of_an_etcd_lock_counts_as_a_watch_of_each_user_who_waits() {
    let cluster = Cluster::start(3, &[]).await;
    let root = enable(&cluster).await;
    let _watches = fill_share_of_guest(&cluster, &root).await;

    // Two of the nodes pass the watch of the queue on to the third.
    for node in 1..=3 {
        let address = cluster.client_address(node);
        let app = Caller::log_in(&address, "app").await;
        let guest = Caller::log_in(&address, "guest").await;
        let unlock = async |key| {
            let request = app.request(UnlockRequest { key });
            LockClient::new(app.channel.clone()).unlock(request).await.unwrap();
        };
        let holder = lock_over_etcd(&app).await.unwrap();
        let refuse_and_unlock = async {
            eventually("the waiter is refused", LONG, async || {
                match lock_over_etcd(&guest).await {
                    Err(status) if status.code() == Code::ResourceExhausted => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
            .await;
            unlock(holder).await;
        };
        let both = async { tokio::join!(lock_over_etcd(&app), refuse_and_unlock) };
        let (next_holder, ()) = within("the other user's waiter is served", LONG, both).await;
        unlock(next_holder.unwrap()).await;
    }
}
