//! Every gRPC method, and logins.

use std::collections::BTreeSet;

use atoll_transport::stub::{etcdserverpb as etcd_stub, v1 as stub};
use atoll_wire::etcd::etcdserverpb as etcd;
use atoll_wire::v1 as pb;
use prost::Message as _;
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use super::*;
use crate::harness::{http_get, within};

/// The methods whose empty request is not refused to a user without a role.
const ANY_USER: &str = "Admin/ClusterStatus Admin/DescribeKeyspace Admin/ListKeyspaces \
    Admin/ListOperations Admin/RoundTrips \
    Auth/AuthStatus Auth/Authenticate Auth/Login Cluster/MemberList Coordination/KeepAlive \
    Maintenance/Alarm Maintenance/Status Session/Open Subjects/Open Watch/Watch Kv/TxnOutcome \
    Kv/Leaderless Kv/Transact Diagnostics/Inspect Diagnostics/CloseClient Calls/Open";

/// A connection and a token.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) channel: Channel,
    pub(crate) token: String,
}

impl Caller {
    pub(crate) fn anonymous(address: &str) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
        Self { channel: endpoint.connect_lazy(), token: String::new() }
    }

    pub(crate) async fn log_in(address: &str, user: &str) -> Self {
        Self::anonymous(address).authenticate(user, PASSWORD).await.expect("a login")
    }

    pub(super) async fn authenticate(self, user: &str, password: &str) -> Result<Self, Status> {
        let request = etcd::AuthenticateRequest { name: user.into(), password: password.into() };
        let mut auth = etcd_stub::auth_client::AuthClient::new(self.channel.clone());
        Ok(Self { token: auth.authenticate(request).await?.into_inner().token, ..self })
    }

    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if !self.token.is_empty() {
            let bearer = format!("Bearer {}", self.token).parse().expect("ASCII");
            request.metadata_mut().insert("authorization", bearer);
        }
        request
    }

    /// The value takes several frames.
    pub(crate) async fn put(&self, key: &'static str) -> Result<(), Status> {
        let (key, value) = (key.into(), vec![7; 100_000].into());
        let put = self.request(pb::PutRequest { key, value, ..Default::default() });
        stub::kv_client::KvClient::new(self.channel.clone()).put(put).await.map(drop)
    }

    /// Returns the methods that don't refuse an empty request with `code`.
    async fn admitted(&self, code: atoll_client::Code) -> BTreeSet<String> {
        let schema = prost_types::FileDescriptorSet::decode(atoll_wire::DESCRIPTORS);
        let mut admitted = BTreeSet::new();
        for file in schema.expect("a schema").file {
            let methods = file.service.iter().flat_map(|s| s.method.iter().map(move |m| (s, m)));
            for (service, method) in methods {
                let name = format!("{}/{}", service.name(), method.name());
                let path = format!("/{}.{name}", file.package()).parse().expect("a path");
                let mut grpc = tonic::client::Grpc::new(self.channel.clone());
                grpc.ready().await.expect("a connection");
                let codec = tonic_prost::ProstCodec::<(), ()>::default();
                let status = grpc.server_streaming(self.request(()), path, codec).await.err();
                if status.is_none_or(|s| atoll_transport::status::from_status(&s).code != code) {
                    admitted.insert(name);
                }
            }
        }
        admitted
    }
}

async fn keyspaces(caller: &Caller) -> BTreeSet<String> {
    let mut admin = stub::admin_client::AdminClient::new(caller.channel.clone());
    let list = admin.list_keyspaces(caller.request(pb::ListKeyspacesRequest::default())).await;
    let all = list.expect("a list").into_inner().keyspaces;
    all.into_iter().filter_map(|it| Some(it.spec?.name)).collect()
}

/// Whether the caller can list the services.
async fn reflects(caller: &Caller) -> bool {
    #[derive(prost::Message)]
    struct Request {
        #[prost(string, tag = "7")]
        list_services: String,
    }
    let path = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo".parse().expect("a path");
    let mut grpc = tonic::client::Grpc::new(caller.channel.clone());
    grpc.ready().await.expect("a connection");
    let request = caller.request(Request { list_services: "*".to_owned() });
    let codec = tonic_prost::ProstCodec::<_, ()>::default();
    let Ok(responses) = grpc.server_streaming(request, path, codec).await else { return false };
    matches!(responses.into_inner().message().await, Ok(Some(())))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_method_refuses_callers_without_rights() {
    use atoll_client::Code::{PermissionDenied, Unauthenticated};
    let cluster = Cluster::start(1, &[]).await;
    enable(&cluster).await;
    let names = |list: &str| list.split(' ').map(str::to_owned).collect::<BTreeSet<_>>();
    let guest = Caller::log_in(&cluster.client_address(1), "guest").await;
    assert_eq!(guest.admitted(PermissionDenied).await, names(ANY_USER));
    assert_eq!(keyspaces(&guest).await, BTreeSet::new());
    let app = keyspaces(&Caller::log_in(&cluster.client_address(1), "app").await).await;
    assert!(app.contains("default") && !app.contains("system"), "{app:?}");
    let root = keyspaces(&Caller::log_in(&cluster.client_address(1), "root").await).await;
    assert!(root.contains("system"), "{root:?}");
    for token in ["", "node", &guest.token[1..]] {
        let stranger = Caller { token: token.to_owned(), ..guest.clone() };
        assert_eq!(stranger.admitted(Unauthenticated).await, names("Auth/AuthStatus"));
    }
    assert!(reflects(&Caller::anonymous(&cluster.client_address(1))).await);
    for (path, status) in [("/health", 200), ("/metrics", 200), ("/", 200), ("/api/cluster", 401)] {
        assert_eq!(http_get(&cluster.http_address(1), path).unwrap().0, status, "{path}");
    }
    assert_eq!(http_get(&cluster.client_address(1), "/health").unwrap().0, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_of_the_past_needs_permission_to_read_all_keys() {
    let cluster = Cluster::start(1, &[]).await;
    let keyspace = enable(&cluster).await.keyspace("default");
    keyspace.put("secret", "1").await.unwrap();
    let time = keyspace.key_history("secret", None).await.unwrap()[0].time.unwrap();
    let as_of_ms = Some(time.duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as u64);
    let denied = Some(Code::PermissionDenied);
    for (user, expected) in [("guest", denied), ("app", denied), ("root", None)] {
        let caller = Caller::log_in(&cluster.client_address(1), user).await;
        let take = pb::SnapshotTakeRequest { keyspaces: vec!["default".into()], as_of_ms };
        let mut snapshots = stub::snapshots_client::SnapshotsClient::new(caller.channel.clone());
        let refusal = snapshots.take(caller.request(take)).await.err();
        assert_eq!(refusal.as_ref().map(Status::code), expected, "{user}: {refusal:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_permission_ends_grpc_watches() {
    let cluster = Cluster::start(1, &[]).await;
    let root = enable(&cluster).await;
    let app = Caller::log_in(&cluster.client_address(1), "app").await;
    let watch = app.request(pb::WatchRequest { start: "shared/1".into(), ..Default::default() });
    let mut kv = stub::kv_client::KvClient::new(app.channel.clone());
    let mut events = kv.watch(watch).await.unwrap().into_inner();
    assert!(events.message().await.unwrap().unwrap().started);
    root.change_auth(&revoke_shared("default")).await.unwrap();
    let ended = within("the watch ends", LONG, events.message()).await;
    assert_eq!(ended.unwrap_err().code(), Code::PermissionDenied);

    let creates = ["shared/1", "app/1", "other"].map(|key| {
        let create = etcd::WatchCreateRequest { key: key.into(), ..Default::default() };
        let request = etcd::watch_request::RequestUnion::CreateRequest(create);
        etcd::WatchRequest { request_union: Some(request) }
    });
    let requests = app.request(tokio_stream::iter(creates).chain(tokio_stream::pending()));
    let mut client = etcd_stub::watch_client::WatchClient::new(app.channel.clone());
    let mut responses = client.watch(requests).await.unwrap().into_inner();
    let mut next = async || {
        let next = within("a response", LONG, responses.message()).await.unwrap().unwrap();
        (next.watch_id, next.canceled && next.cancel_reason.ends_with("permission denied"))
    };
    assert_eq!([next().await, next().await, next().await], [(0, false), (1, false), (-1, true)]);
    root.change_auth(&revoke_shared("etcd")).await.unwrap();
    assert_eq!(next().await, (0, true));
    for key in ["shared/1", "app/1"] {
        root.keyspace("etcd").put(key, "v").await.unwrap();
    }
    assert_eq!(next().await, (1, false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_wrong_passwords_are_bounded_and_never_logged() {
    let mut cluster = Cluster::start(1, &["--log-level=debug"]).await;
    enable(&cluster).await;
    let app = Caller::log_in(&cluster.client_address(1), "app").await;
    // Each name has only a share of the queue.
    let users = (0..200).flat_map(|n| ["app".to_owned(), format!("wrong-horse{n}")]);
    let log_in = |caller: Caller, user: String| async move {
        caller.authenticate(&user, "wrong-horse").await
    };
    let logins: JoinSet<_> = users.map(|user| log_in(app.clone(), user)).collect();
    app.put("app/1").await.unwrap();
    let refusals = logins.join_all().await.into_iter().map(|login| login.err().unwrap());
    let refusals: BTreeSet<_> = refusals.map(|status| status.message().to_owned()).collect();
    let wrong = "etcdserver: authentication failed, invalid user ID or password";
    assert_eq!(Vec::from_iter(refusals), [wrong, "etcdserver: too many requests"]);
    Caller::log_in(&cluster.client_address(1), "app").await;

    let metrics = http_get(&cluster.http_address(1), "/metrics").unwrap().1;
    let refused = metrics.lines().find_map(|line| line.strip_prefix("atoll_auth_refused_total "));
    assert!(refused.unwrap().parse::<u64>().unwrap() >= 66);
    let published = cluster.node(1).said() + &metrics;
    for secret in ["horse", "$argon2", &app.token] {
        assert!(!published.contains(secret), "{secret}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keep_alive_in_an_internal_keyspace_needs_root() {
    let cluster = Cluster::start(1, &[]).await;
    enable(&cluster).await;
    let app = Caller::log_in(&cluster.client_address(1), "app").await;
    let requests = ["default", "system"].map(|name| pb::KeepAliveRequest {
        keyspace: name.into(),
        leases: vec![1],
        ..Default::default()
    });
    let mut client = stub::coordination_client::CoordinationClient::new(app.channel.clone());
    let responses = client.keep_alive(app.request(tokio_stream::iter(requests))).await;
    let mut responses = responses.unwrap().into_inner();
    responses.message().await.unwrap();
    assert_eq!(responses.message().await.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn txn_outcome_needs_a_permission_for_the_key_of_the_ticket() {
    let cluster = Cluster::start(1, &[]).await;
    enable(&cluster).await;
    let app = Caller::log_in(&cluster.client_address(1), "app").await;
    let mut kv = stub::kv_client::KvClient::new(app.channel.clone());
    let denied = Some(Code::PermissionDenied);
    // Keys `app/` and `z` of `default`, then `app/` of `system` and of an unknown keyspace.
    for (key, code) in
        [("2-6170702f", None), ("2-7a", denied), ("1-6170702f", denied), ("ff-6170702f", denied)]
    {
        let request = app.request(pb::TxnOutcomeRequest { ticket: format!("7-1-2-{key}") });
        let status = kv.txn_outcome(request).await.err();
        assert_eq!(status.as_ref().map(|it| it.code()), code, "{key}");
        let names_read = status.is_some_and(|it| it.message().contains("no read permission"));
        assert!(names_read || key != "2-7a");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_missed_enabling_users_forwards_no_anonymous_write() {
    use crate::harness::Signal;
    let mut cluster = Cluster::start(3, &[]).await;
    Caller::anonymous(&cluster.client_address(3)).put("before").await.unwrap();
    cluster.send(3, Signal::Terminate);
    cluster.node(3).exit_code(LONG).await;
    cluster.kill_node(3);
    expect(&cluster, "auth enable --no-password", 0, "2 of 3").await;
    (1..=2).for_each(|node| cluster.send(node, Signal::Stop));
    cluster.start_node(3);
    let third = Client::connect([cluster.client_address(3)]).await.unwrap();
    let resume = async {
        // Stale reads are served while shard 1 is unavailable.
        eventually("a stale read is served", LONG, async || {
            let consistency = atoll_client::Consistency::Stale { max: None };
            let get =
                atoll_cluster::RequestBody::Get { key: "before".into(), at: None, consistency };
            let (node, shard) = (atoll_client::NodeId(3), atoll_client::ShardId(2));
            third.ask_node(node, shard, get, LONG).await.map_err(|it| it.to_string())
        })
        .await;
        (1..=2).for_each(|node| cluster.send(node, Signal::Continue));
    };
    let caller = Caller::anonymous(&third.known_nodes()[2].client_address);
    let code = tokio::join!(caller.put("after"), resume).0.unwrap_err().code();
    assert!(matches!(code, Code::Unauthenticated | Code::DeadlineExceeded), "{code}");
    expect(&cluster, "get after --as-node", 1, "not found").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_serves_other_nodes_while_the_catalog_has_no_leader() {
    let mut cluster = Cluster::start(2, &[]).await;
    // Node 2 has the only replica of the keyspace.
    expect(&cluster, "cluster balance off", 0, "").await;
    expect(&cluster, "cluster remove 1 --shard=2", 0, "").await;
    expect(&cluster, "put a 1", 0, "ok").await;
    cluster.kill_node(1);
    cluster.send(2, crate::harness::Signal::Terminate);
    cluster.node(2).exit_code(LONG).await;
    cluster.kill_node(2);
    cluster.start_node(2);
    expect(&cluster, "put a 2 --as-node --timeout 60", 0, "ok").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deep_transaction_is_invalid_and_the_scheme_has_any_case() {
    let cluster = Cluster::start(1, &[]).await;
    enable(&cluster).await;
    let nest = |txn| etcd::RequestOp { request: Some(etcd::request_op::Request::RequestTxn(txn)) };
    let deep = (0..60).fold(etcd::TxnRequest::default(), |txn, _| etcd::TxnRequest {
        success: vec![nest(txn)],
        ..Default::default()
    });
    for user in ["app", "root"] {
        let Caller { channel, token } = Caller::log_in(&cluster.client_address(1), user).await;
        let mut request = Request::new(deep.clone());
        request.metadata_mut().insert("authorization", format!("bearer {token}").parse().unwrap());
        let status = etcd_stub::kv_client::KvClient::new(channel).txn(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        assert!(status.message().contains("recursion limit"), "{status}");
    }
}
