//! Which nodes serve a client in a region, by their counters, and a region on its own.

use std::time::Duration;

use atoll_client::{Client, KeyspaceSpec, NodeId, Options, Protocol, RegionPolicy, Secret, when};
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_wire::v1 as pb;

use crate::auth::{PASSWORD, enable};
use crate::harness::{Cluster, DevCluster, Signal, eventually, http_get};

const LONG: Duration = Duration::from_secs(60);

async fn client_in(region: &str, endpoints: &str) -> Client {
    let builder = Client::builder().addresses(endpoints.split(',')).region(region.parse().ok());
    let builder = builder.login("root", Secret::new(PASSWORD));
    builder
        .options(Options { timeout: LONG, ..Options::default() })
        .connect()
        .await
        .expect("a node")
}

/// Node 1 is in eu and has the only replica of the catalog; node 2 is in us. Users are enabled.
async fn two_regions() -> (Cluster, Client) {
    let mut cluster = Cluster::prepare(1, &[]);
    for region in ["eu", "us"] {
        let node = if region == "eu" { 1 } else { cluster.prepare_node() };
        cluster.set_variables(node, vec![("ATOLL_REGION".into(), region.into())]);
        cluster.start_node(node);
        cluster.node_ready(node).await;
    }
    let root = enable(&cluster).await;
    eventually("both regions are known", LONG, async || {
        let catalog = root.newest_catalog().await.map_err(|it| it.to_string())?;
        catalog.balance().regions().nth(1).map(drop).ok_or_else(String::new)
    })
    .await;
    (cluster, root)
}

async fn create(root: &Client, name: &str, home: &str, read_in: Option<&str>) {
    let mut policy = RegionPolicy::default();
    policy.home = home.parse().ok();
    policy.read_in.extend(read_in.and_then(|it| it.parse().ok()));
    let spec =
        KeyspaceSpec { replicas: Some(1), split_keys: vec!["m".into()], ..KeyspaceSpec::new(name) };
    root.create_keyspace_in(&spec, None, &policy).await.expect("a possible policy");
}

fn counter(client: &Client, node: u64, name: &str) -> u64 {
    let address = client.catalog().node(NodeId(node)).expect("a node").http_address.clone();
    let (_, page) = http_get(&address, "/metrics").expect("the metrics");
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.and_then(|value| value.parse().ok()).expect("a counter")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_stay_in_the_region_and_the_home_coordinates() {
    const READS: u64 = 200;
    let (cluster, root) = two_regions().await;
    create(&root, "prices", "eu", Some("us")).await;
    let client = client_in("us", &cluster.endpoints()).await;
    let prices = client.keyspace("prices");

    let create = || prices.txn().when(when::missing("z")).put("a", "1").put("z", "1").commit();
    assert_eq!(create().await.unwrap().results.len(), 2);
    assert!(!create().await.unwrap().succeeded);
    let change = client.transaction(async |t| {
        t.put("prices", "a", t.get("prices", "z").await?.unwrap_or_default());
        Ok(())
    });
    change.await.unwrap();
    let coordinated = [1, 2].map(|it| counter(&root, it, "atoll_transactions_coordinated_total"));
    assert_eq!(coordinated, [3, 0]);

    // The learner gets reads once it has its snapshot.
    let requests = || [1, 2].map(|node| counter(&root, node, "atoll_requests_total"));
    eventually("the learner serves all reads", LONG, async || {
        let [eu, us] = requests();
        for _ in 0..READS / 2 {
            assert_eq!(prices.get("a").await.unwrap().unwrap().version, 2);
            prices.get_stale("a", None).await.unwrap();
        }
        let [eu, us] = [requests()[0] - eu, requests()[1] - us];
        (us >= READS && eu < READS / 2).ok_or(format!("eu {eu}, us {us}"))
    })
    .await;
}

/// REGION-4.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn region_serves_old_and_new_clients_without_the_catalog() {
    let (mut cluster, root) = two_regions().await;
    create(&root, "users", "us", None).await;
    let carts = KeyspaceSpec {
        protocol: Protocol::Leaderless,
        replicas: Some(2),
        ..KeyspaceSpec::new("carts")
    };
    root.create_keyspace(&carts).await.unwrap();
    root.keyspace("carts").copies(atoll_client::Copies::All).put("k", "0").await.unwrap();
    let old = client_in("us", &cluster.endpoints()).await;
    old.keyspace("users").txn().put("a", "0").put("z", "0").commit().await.unwrap();
    let system =
        old.catalog().live_shard(atoll_client::ShardId::SYSTEM).unwrap().role_of(NodeId(2));
    assert_eq!(system, None, "node 2 has no replica of the catalog");
    let (code, said) = cluster.run(&["get", "a", "--region=mars", "--as-node"]).await;
    assert!(code == 2 && said.contains("the cluster's regions are eu, us"), "{code} {said}");

    cluster.send(1, Signal::Stop);
    let new = client_in("us", &cluster.endpoints()).await;
    for client in [old, new] {
        client.keyspace("users").txn().put("a", "1").put("z", "1").commit().await.unwrap();
        assert_eq!(client.keyspace("users").get("z").await.unwrap().unwrap().value, "1");
        client.keyspace("carts").local_copies().put("k", "1").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_reads_near_and_transactions_outlast_their_coordinator() {
    const READS: u64 = 100;
    let dev = DevCluster::with(&["--regions=eu,us,ap", "--nodes=3", "--rtt=20ms"]).await;
    let client = client_in("us", &dev.endpoints.join(",")).await;
    let mut policy = RegionPolicy::default();
    (policy.home, policy.survives_region) = ("eu".parse().ok(), true);
    let spec = KeyspaceSpec { split_keys: vec!["m".into()], ..KeyspaceSpec::new("orders") };
    client.create_keyspace_in(&spec, None, &policy).await.unwrap();
    let orders = client.keyspace("orders");
    let write = || orders.txn().put("a", "1").put("z", "1").commit();
    let mut written = 0;
    eventually("the home coordinates", LONG, async || {
        write().await.unwrap();
        written += 1;
        let coordinated = counter(&client, 1, "atoll_transactions_coordinated_total");
        (coordinated > 0).ok_or_else(String::new)
    })
    .await;

    let ap = tonic::transport::Endpoint::from_shared(format!("http://{}", dev.endpoints[2]));
    let mut gateway = KvClient::new(ap.unwrap().connect_lazy());
    let requests = || [1, 3].map(|node| counter(&client, node, "atoll_requests_total"));
    let [eu, ap] = requests();
    for consistency in [0, 1].into_iter().cycle().take(READS as usize) {
        let get = pb::GetRequest {
            keyspace: "orders".into(),
            key: "a".into(),
            consistency,
            ..Default::default()
        };
        assert_eq!(gateway.get(get).await.unwrap().into_inner().kv.unwrap().version, written);
    }
    let [eu, ap] = [requests()[0] - eu, requests()[1] - ap];
    assert!(ap >= READS && eu < READS / 2, "eu {eu}, ap {ap}");

    dev.run(&format!("dev isolate --region eu --console {}", dev.console));
    let (txn, put) = tokio::join!(write(), orders.put("k", "v"));
    assert!(txn.unwrap().succeeded && put.is_ok(), "{put:?}");
    assert_eq!(orders.get("z").await.unwrap().unwrap().version, written + 1);
}
