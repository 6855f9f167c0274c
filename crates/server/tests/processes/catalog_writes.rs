//! No write through any API damages the catalog or the records of jobs.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use atoll_client::link::{BoxFuture, Connector, Link, RemoteLinks};
use atoll_client::{Client, Code, Failure, Keys, KeyspaceSpec, PutOp, Revision, TxnStep, when};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::Channel;

use crate::auth::expect;
use crate::harness::{Cluster, eventually};

const LONG: Duration = Duration::from_secs(60);
const SHARD: &str = "shard/0000000000000002";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn own_keyspaces_refuse_writes_of_users() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    client.create_keyspace(&KeyspaceSpec::new("atoll.jobs")).await.unwrap();
    std::fs::write(cluster.folder().join("in.jsonl"), r#"{"key":"a","value":"b"}"#).unwrap();
    expect(&cluster, "stream create log -k system", 3, "keyspace system holds").await;
    for (name, key) in [("system", SHARD), ("atoll.jobs", "next")] {
        for command in [
            "put KEY x",
            "put KEY x --ttl 9",
            "delete KEY",
            "delete --all --yes",
            "import in.jsonl --restart",
        ] {
            let line = format!("{} -k {name}", command.replace("KEY", key));
            expect(&cluster, &line, 3, &format!("keyspace {name} holds")).await;
        }
        let keyspace = client.keyspace(name);
        let compared = || keyspace.txn().when(when::missing("none"));
        let lease = keyspace.leases().grant(LONG).await.unwrap();
        let value = keyspace.get(key).await.unwrap().map_or("1".into(), |kv| kv.value);
        let leased = PutOp { key: key.into(), value, lease: Some(lease.id()), ..PutOp::default() };
        for txn in [
            compared().put(key, "x"),
            compared().delete(Keys::one(key)),
            compared().delete(Keys::all()),
            compared().when(when::exists("none")).otherwise().delete(Keys::one(key)),
            compared().step(TxnStep::Put(leased)),
        ] {
            assert_eq!(txn.commit().await.unwrap_err().code, Code::PreconditionFailed);
        }
        compared().put(key, "x").keyspace("default").put("a", "1").commit().await.unwrap_err();
        let refusal = keyspace.loader(Revision(1)).await.err().unwrap();
        assert!(refusal.message.contains("holds"), "{refusal}");
    }
    expect(&cluster, "keyspace create atoll.mine", 3, "reserved").await;
    client.rename_keyspaces(&[("default".into(), "atoll.jobs".into())]).await.unwrap_err();
    expect(&cluster, "get a", 1, "not found").await;
}

/// Each of the two is valid alone, and the leader receives them together.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_changes_are_validated_in_turn() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (system, catalog) = (client.keyspace("system"), client.newest_catalog().await.unwrap());
    let create = |name| {
        let plan = atoll_cluster::plan::create_keyspace(&catalog, &KeyspaceSpec::new(name));
        let mut txn = plan.unwrap().txn;
        txn.compares = vec![when::missing("none")];
        system.transact(txn)
    };
    let (first, second) = tokio::join!(create("a"), create("b"));
    assert_ne!(first.is_ok(), second.is_ok(), "{first:?}, {second:?}");
}

/// Sends the first Admin call through a proxy.
struct FirstCallProxied {
    links: RemoteLinks,
    proxy: String,
    calls: AtomicUsize,
}

impl Connector for FirstCallProxied {
    fn link(&self, address: &str) -> Result<Arc<dyn Link>, Failure> {
        self.links.link(address)
    }

    fn channel<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<Channel, Failure>> {
        let is_first = self.calls.fetch_add(1, Ordering::Relaxed) == 0;
        self.links.channel(if is_first { &self.proxy } else { address })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_is_applied_once_when_its_request_or_response_is_lost() {
    let cluster = Cluster::start(1, &[]).await;
    let (direct, address) = (cluster.client(LONG).await, cluster.client_address(1));
    for (lost, calls) in [("request", 2), ("response", 1)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = listener.local_addr().unwrap().to_string();
        let links = Arc::new(FirstCallProxied {
            links: RemoteLinks::new(1 << 20, LONG),
            proxy,
            calls: AtomicUsize::new(0),
        });
        let client =
            Client::builder().addresses([&address]).links(links.clone()).connect().await.unwrap();
        let proxy = async {
            let mut caller = listener.accept().await.unwrap().0;
            caller.readable().await.unwrap();
            if lost == "response" {
                let mut node = TcpStream::connect(&address).await.unwrap();
                let exists = async || direct.describe_keyspace(lost).await.map_err(|it| it.message);
                tokio::select! {
                    _ = tokio::io::copy(&mut caller, &mut node) => {}
                    _ = eventually("it is created", LONG, exists) => {}
                }
            }
            drop(listener);
        };
        let spec = KeyspaceSpec::new(lost);
        tokio::join!(client.create_keyspace(&spec), proxy).0.unwrap();
        assert_eq!(links.calls.load(Ordering::Relaxed), calls, "{lost}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_concurrent_changes_of_the_catalog_all_succeed() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG * 3).await;
    let specs = Vec::from_iter((0..40).map(|n| KeyspaceSpec::new(format!("k{n}"))));
    let creations = specs.iter().map(|spec| client.create_keyspace(spec));
    futures_util::future::try_join_all(creations).await.unwrap();
}
