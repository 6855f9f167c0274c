//! Nodes need only each other's peer port, and a client needs only one node.

use atoll_client::{AuthMode, Client, Code, Keys, NodeId, Options, Secret};
use atoll_wire::etcd::etcdserverpb as etcd;

use super::{LONG, lead_all};
use crate::auth::{PASSWORD, add_users, revoke_shared};
use crate::etcd::store::{Store, prefix, put};
use crate::harness::{Cluster, Ports, done, eventually, within};

/// A cluster in which only node 1 is reached under its advertised client address. Node 2 leads.
async fn start() -> (Cluster, Ports) {
    let (mut cluster, mut closed) = (Cluster::prepare(3, &["--lanes=1"]), Ports::new());
    for node in [2, 3] {
        cluster.tell_client_port(node, closed.reserve());
    }
    cluster.start_all();
    cluster.ready().await;
    done(&cluster, &["keyspace", "create", "etcd"]).await;
    lead_all(&cluster, &cluster.client(LONG).await, 2).await;
    (cluster, closed)
}

async fn log_in(address: &str, user: &str) -> Client {
    let options = Options { timeout: LONG, ..Options::default() };
    let builder = Client::builder().addresses([address]).options(options);
    builder.login(user, Secret::new(PASSWORD)).connect().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_and_operations_need_only_peer_ports() {
    let (mut cluster, _closed) = start().await;
    let store = Store::connect_lazily(&cluster.client_address(3));
    let mut watches = store.watches();
    let watch =
        etcd::WatchCreateRequest { key: "k".into(), start_revision: 1, ..Default::default() };
    watches.create(watch).await;
    store.kv().put(put("k", "v")).await.unwrap();
    assert_eq!(store.kv().range(prefix("k")).await.unwrap().get_ref().count, 1);
    let next_event =
        async { while watches.try_receive().await.unwrap().unwrap().events.is_empty() {} };
    within("the event", LONG, next_event).await;

    done(&cluster, &["keyspace", "split", "default", "--at=m"]).await;
    done(&cluster, &["keyspace", "create", "orders", "--protocol=primary-backup"]).await;
    done(&cluster, &["put", "-k", "orders", "17", "paid"]).await;
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_is_served_through_another_node_with_its_own_rights() {
    let (mut cluster, _closed) = start().await;
    let root = add_users(&cluster).await;
    // Node 2 leads the catalog, so it enforces this at once, and node 1 confirms that it does.
    let applied = root.set_auth_mode(AuthMode::On).await.unwrap().applied;
    assert!(applied.contains(&NodeId(1)), "{applied:?}");
    // Each node is a seed in turn, also under an address that the catalog does not have.
    for node in cluster.all() {
        let keyspace = log_in(&cluster.client_address(node), "app").await.keyspace("default");
        keyspace.put("app/key", node.to_string()).await.unwrap();
        assert_eq!(keyspace.get("app/key").await.unwrap().unwrap().value, node.to_string());
        assert_eq!(keyspace.put("other", "").await.unwrap_err().code, Code::PermissionDenied);
        keyspace.lock("app/lock").acquire().await.unwrap().release().await.unwrap();
    }
    let keyspace = log_in(&cluster.client_address(1), "app").await.keyspace("default");
    let mut watch = keyspace.watch(Keys::one("shared/1")).start().await.unwrap();
    root.keyspace("default").put("shared/1", "v").await.unwrap();
    assert_eq!(within("the event", LONG, watch.next()).await.unwrap().unwrap().events.len(), 1);
    root.change_auth(&revoke_shared("default")).await.unwrap();
    let ended = within("the watch ends", LONG, watch.next()).await.unwrap();
    assert_eq!(ended.unwrap_err().code, Code::PermissionDenied);
    eventually("the read is denied", LONG, async || match keyspace.get("shared/1").await {
        Err(failure) if failure.code == Code::PermissionDenied => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    cluster.check_sound();
}
