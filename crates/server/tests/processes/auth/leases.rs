//! A lease can be used only with a permission on all that depends on it.

use atoll_client::{
    AcquireOp, Bytes, Include, LeaseId, LockRequestId, Mode, PutOp, StreamOptions, Wait,
};
use atoll_transport::stub::{etcdserverpb as etcd_stub, v1 as stub, v3electionpb, v3lockpb};
use atoll_wire::etcd::{etcdserverpb as etcd, v3electionpb as election, v3lockpb as lock};
use atoll_wire::v1 as pb;

use super::grpc::Caller;
use super::*;

/// Returns a client of `root`, after giving `guest` the prefix `z/`.
async fn two_teams(cluster: &Cluster) -> Client {
    let root = enable(cluster).await;
    for keyspace in ["default", "etcd"] {
        let (start, end, action) = ("z/".into(), KeyEnd::of_prefix(b"z/"), Action::ReadWrite);
        grant_guest(&root, Permission { keyspace: keyspace.into(), start, end, action }).await;
    }
    root
}

fn put(key: impl Into<Bytes>, lease: LeaseId) -> PutOp {
    PutOp { key: key.into(), lease: Some(lease), ..PutOp::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_with_keys_locks_or_workers_of_another_team_are_refused() {
    let cluster = Cluster::start(1, &[]).await;
    let root = two_teams(&cluster).await;
    let [app, guest] = [log_in(&cluster, "app").await, log_in(&cluster, "guest").await];
    let (own, other) = (app.keyspace("default"), guest.keyspace("default"));
    root.create_keyspace(&atoll_client::KeyspaceSpec::new("private")).await.unwrap();
    assert_denied(guest.keyspace("private").leases().grant(LONG).await);
    assert_denied(guest.keyspace("private").leases().list().await);

    let lease = own.leases().grant(LONG).await.unwrap();
    own.put_with(put("app/key", lease.id())).await.unwrap();
    let _held = own.lock("app/lock").ttl(LONG * 2).acquire().await.unwrap();
    own.stream("app/jobs").create(StreamOptions::default()).await.unwrap();
    let _worker = own.stream("app/jobs").consumer("c").start().await.unwrap();
    // The teams' names are then in different shards, and each lease has a copy in both.
    root.split("default", "m").await.unwrap();
    let ids = other.leases().list().await.unwrap();
    assert_eq!(ids.len(), 3);
    for id in ids {
        assert_denied(other.leases().revoke(id).await);
        assert_denied(other.leases().renew(id).await);
        assert_denied(other.leases().status(id, Include::Yes).await);
        assert_denied(other.put_with(put("z/key", id)).await);
        let claim = LockRequestId { lock: "z/lock".into(), session: id, request: 1 };
        let op = AcquireOp { claim, mode: Mode::Exclusive, wait: Wait::No, value: Bytes::new() };
        assert_denied(other.claim(&op, LONG).await);
        assert!(own.leases().renew(id).await.unwrap().is_some());
    }
    assert_eq!(own.leases().revoke(lease.id()).await, Ok(1));

    // A user who may write all keys can attach one to an idle session. The library takes a new one.
    let before = own.leases().list().await.unwrap();
    own.lock("app/idle").ttl(LONG).acquire().await.unwrap().release().await.unwrap();
    let idle =
        own.leases().list().await.unwrap().into_iter().find(|id| !before.contains(id)).unwrap();
    root.keyspace("default").put_with(put("b/key", idle)).await.unwrap();
    let _again = own.lock("app/idle").ttl(LONG).acquire().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_of_another_team_are_refused_over_grpc_and_etcd() {
    let cluster = Cluster::start(1, &[]).await;
    let root = two_teams(&cluster).await;
    let app = Caller::log_in(&cluster.client_address(1), "app").await;
    let mut leases = etcd_stub::lease_client::LeaseClient::new(app.channel.clone());
    leases.lease_grant(app.request(etcd::LeaseGrantRequest { ttl: 600, id: 7 })).await.unwrap();
    root.keyspace("default").leases().grant_only(Some(LeaseId(7)), LONG * 10).await.unwrap();
    let guest = Caller::log_in(&cluster.client_address(1), "guest").await;
    let denied = Some(tonic::Code::PermissionDenied);
    // The last calls renew and revoke the leases, which stay empty.
    assert_eq!(use_lease_7(&guest, "app/".into()).await[7..], [denied; 4]);
    for keyspace in ["default", "etcd"] {
        root.keyspace(keyspace).put_with(put("app/key", LeaseId(7))).await.unwrap();
    }
    assert_eq!(use_lease_7(&guest, "z/".into()).await, [denied; 11]);
    assert_eq!(use_lease_7(&app, "app/".into()).await, [None; 11]);
}

/// Returns the error of each call that uses a lease. The names begin with `prefix`.
async fn use_lease_7(caller: &Caller, prefix: String) -> Vec<Option<tonic::Code>> {
    let mut codes = Vec::new();
    macro_rules! call {
        ($client:ty, $method:ident, $message:expr) => {
            <$client>::new(caller.channel.clone()).$method(caller.request($message)).await
        };
    }
    macro_rules! unary {
        ($($call:tt)*) => { codes.push(call!($($call)*).err().map(|status| status.code())) };
    }
    type Kv = stub::kv_client::KvClient<tonic::transport::Channel>;
    type Locks = stub::coordination_client::CoordinationClient<tonic::transport::Channel>;
    type EtcdKv = etcd_stub::kv_client::KvClient<tonic::transport::Channel>;
    type Leases = etcd_stub::lease_client::LeaseClient<tonic::transport::Channel>;
    let name = |name: &str| Bytes::from(format!("{prefix}{name}"));

    unary!(Kv, put, pb::PutRequest { key: name("k"), lease: 7, ..Default::default() });
    let acquire =
        pb::AcquireRequest { lock: name("l"), session: 7, request: 1, ..Default::default() };
    unary!(Locks, acquire, acquire);
    let put = etcd::PutRequest { key: name("k"), lease: 7, ..Default::default() };
    unary!(EtcdKv, put, put.clone());
    let step = etcd::RequestOp { request: Some(etcd::request_op::Request::RequestPut(put)) };
    unary!(EtcdKv, txn, etcd::TxnRequest { success: vec![step], ..Default::default() });
    unary!(
        v3lockpb::lock_client::LockClient<_>,
        lock,
        lock::LockRequest { name: name("l"), lease: 7 }
    );
    let campaign = election::CampaignRequest { name: name("e"), lease: 7, value: Bytes::new() };
    unary!(v3electionpb::election_client::ElectionClient<_>, campaign, campaign);
    unary!(Leases, lease_time_to_live, etcd::LeaseTimeToLiveRequest { id: 7, keys: true });

    let renewal =
        tokio_stream::once(pb::KeepAliveRequest { leases: vec![7], ..Default::default() });
    let mut responses = call!(Locks, keep_alive, renewal).expect("a stream").into_inner();
    codes.push(responses.message().await.err().map(|status| status.code()));
    let renewal = tokio_stream::once(etcd::LeaseKeepAliveRequest { id: 7 });
    let mut responses = call!(Leases, lease_keep_alive, renewal).expect("a stream").into_inner();
    codes.push(responses.message().await.err().map(|status| status.code()));

    unary!(Locks, revoke_lease, pb::LeaseRevokeRequest { lease: 7, ..Default::default() });
    unary!(Leases, lease_revoke, etcd::LeaseRevokeRequest { id: 7 });
    codes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_that_its_user_may_no_longer_renew_ends_alone() {
    let cluster = Cluster::start(1, &[]).await;
    let root = two_teams(&cluster).await;
    root.change_auth(&AuthChange::GrantRole { user: "app".into(), role: "guest".into() })
        .await
        .unwrap();
    let app = log_in(&cluster, "app").await;
    let (leases, ttl) = (app.keyspace("default").leases(), Duration::from_secs(4));
    // Granted together, they share their keepalives.
    let (kept, lost) = tokio::try_join!(leases.grant(ttl), leases.grant(ttl)).unwrap();
    // The foreign key lies between two ranges of the user.
    let keys =
        [("app/1", &lost), ("other", &lost), ("z/1", &lost), ("app/2", &kept), ("z/2", &kept)];
    for (key, lease) in keys {
        root.keyspace("default").put_with(put(key, lease.id())).await.unwrap();
    }
    let both =
        app.keyspace("default").keep_alive(&"a".into(), vec![lost.id(), kept.id()]).await.unwrap();
    assert_eq!(
        Vec::from_iter(both.iter().map(|it| (it.id, it.ttl))),
        [(lost.id(), None), (kept.id(), Some(ttl))]
    );
    eventually("the lease expires", LONG, async || match leases.list().await.unwrap() {
        ids if ids.contains(&lost.id()) => Err(format!("{ids:?}")),
        _ => Ok(()),
    })
    .await;
    assert!(leases.renew(kept.id()).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_lease_stays_with_its_owner_unless_it_is_shared() {
    let cluster = Cluster::start(3, &[]).await;
    let root = two_teams(&cluster).await;
    let (start, end) = ("app/both/".into(), KeyEnd::of_prefix(b"app/both/"));
    let action = Action::ReadWrite;
    grant_guest(&root, Permission { keyspace: "default".into(), start, end, action }).await;
    let [app, guest] = [log_in(&cluster, "app").await, log_in(&cluster, "guest").await];
    let (own, other) = (app.keyspace("default"), guest.keyspace("default"));
    let before_split = own.leases().grant(LONG).await.unwrap();
    root.split("default", "m").await.unwrap();
    let after_split = own.leases().grant(LONG).await.unwrap();
    for id in [before_split.id(), after_split.id()] {
        assert_denied(other.leases().renew(id).await);
        assert_denied(other.leases().revoke(id).await);
        assert_denied(other.put_with(put("z/key", id)).await);
        other.put_with(put("app/both/key", id)).await.unwrap();
        assert!(other.leases().renew(id).await.unwrap().is_some());
        assert_denied(other.put_with(put("z/key", id)).await);
        assert!(own.leases().renew(id).await.unwrap().is_some());
        assert_eq!(other.leases().revoke(id).await, Ok(1));
    }
    let of_root = root.keyspace("default").leases().grant(LONG).await.unwrap();
    assert_denied(other.leases().revoke(of_root.id()).await);
    other.put_with(put("z/key", of_root.id())).await.unwrap();
    assert_eq!(other.leases().revoke(of_root.id()).await, Ok(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_lease_of_another_user_is_not_renewed_while_a_shard_is_silent() {
    let mut cluster = Cluster::start(3, &[]).await;
    let root = two_teams(&cluster).await;
    let mut spec = atoll_client::KeyspaceSpec::new("spread");
    spec.replicas = Some(1);
    spec.split_keys = vec!["m".into()];
    let shards = root.create_keyspace(&spec).await.unwrap().shards;
    let permission = Permission {
        keyspace: spec.name.clone(),
        start: "a".into(),
        end: KeyEnd::Single,
        action: Action::ReadWrite,
    };
    grant_guest(&root, permission).await;
    let keyspace = root.keyspace(&spec.name);
    let guest = log_in(&cluster, "guest").await.keyspace(&spec.name);
    let ttl = Duration::from_hours(1);
    let foreign = keyspace.leases().grant(ttl).await.unwrap();
    let own = guest.leases().grant(ttl).await.unwrap();
    let silent = crate::harness::leader(&root, shards[1].shard).await;
    let healthy = crate::harness::leader(&root, shards[0].shard).await;
    assert_ne!(silent, healthy);
    cluster.kill_node(silent);

    let renew = async |leases| {
        let request = atoll_cluster::RequestBody::KeepAlive { leases };
        guest
            .client()
            .ask_node(atoll_base::NodeId(healthy as u64), shards[0].shard, request, LONG)
            .await
    };
    let failure = renew(vec![foreign.id(), own.id()]).await.unwrap_err();
    assert!(failure.message.contains("lease was not renewed"), "{failure}");
    assert_eq!(failure.code, atoll_base::Code::PermissionDenied);
    renew(vec![own.id()]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_without_an_owner_serves_whoever_may_write_its_keys() {
    let cluster = Cluster::start(1, &[]).await;
    let lease = cluster.client(LONG).await.keyspace("default").leases().grant(LONG).await.unwrap();
    two_teams(&cluster).await;
    let [app, guest] = [log_in(&cluster, "app").await, log_in(&cluster, "guest").await];
    let (own, other, id) = (app.keyspace("default"), guest.keyspace("default"), lease.id());
    assert!(own.leases().renew(id).await.unwrap().is_some());
    own.put_with(put("app/key", id)).await.unwrap();
    assert_denied(other.leases().revoke(id).await);
    assert_eq!(own.leases().revoke(id).await, Ok(1));
}
