//! `atoll clients`, `atoll cluster hot --keys`, and each user's share of connections and watches.

use atoll_client::Keys;
use atoll_transport::stub::etcdserverpb::lease_client::LeaseClient;
use atoll_transport::stub::etcdserverpb::watch_client::WatchClient;
use tokio_stream::StreamExt as _;

use super::*;
use crate::auth::enable;
use crate::auth::nats::{connect as connect_nats, exchange, login_line};
use crate::harness::{Ports, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_key_leads_to_its_client_which_is_then_closed() {
    let cluster = Cluster::start(3, &[]).await;
    let root = enable(&cluster).await;
    let caller = Caller::log_in(&cluster.client_address(3), "app").await;
    open_etcd(&caller).await;
    let grant = caller.request(etcd::LeaseGrantRequest { ttl: 600, id: 0 });
    LeaseClient::new(caller.channel.clone()).lease_grant(grant).await.unwrap();
    let create = etcd::WatchCreateRequest { key: "app/watched".into(), ..Default::default() };
    let request_union = Some(etcd::watch_request::RequestUnion::CreateRequest(create));
    let requests = caller.request(tokio_stream::iter([etcd::WatchRequest { request_union }]));
    let mut watch =
        WatchClient::new(caller.channel.clone()).watch(requests).await.unwrap().into_inner();
    assert!(watch.next().await.unwrap().unwrap().created);
    let mut kv = KvClient::new(caller.channel.clone());
    for number in 0..1800 {
        let key = if number % 4 == 0 { format!("app/{number}") } else { "app/hot".to_owned() };
        let get = etcd::RangeRequest { key: key.into(), ..Default::default() };
        kv.range(caller.request(get)).await.unwrap();
        if number % 3 == 0 {
            root.keyspace("default").get("private").await.unwrap();
        }
    }

    let hot = list(&cluster, "root", "cluster hot --keys").await;
    assert!(hot[0]["keys"] == "app/hot" && hot[1]["keys"] == "private", "{hot:?}");
    let culprit = &hot[0]["callers"][0];
    assert!(hot[0]["keyspace"] == "etcd" && culprit["user"] == "app", "{hot:?}");
    assert!(
        list(&cluster, "app", "cluster hot --keys").await.iter().all(|it| it["keys"] != "private")
    );
    assert_eq!(list(&cluster, "guest", "cluster hot --keys").await, [Value::Null; 0]);

    let it = find(&cluster, "root", "clients", |it| it["client"] == culprit["client"]).await;
    assert!(it["apis"][0] == "etcd" && it["watches"] == 1 && it["leases"] == 1, "{it}");
    assert!(it["name"].as_str().unwrap().starts_with("tonic"), "{it}");
    assert!(list(&cluster, "root", "clients").await.iter().all(|it| it["user"] != "(node)"));
    assert!(list(&cluster, "guest", "clients").await.iter().all(|it| it["user"] == "guest"));
    let close = format!("clients --close {}", it["client"].as_str().unwrap());
    let (code, output) = run(&cluster, "guest", &close).await;
    assert!(code != 0 && output.contains("is not connected"), "{output}");
    assert_eq!(run(&cluster, "root", &close).await.0, 0);
    assert!(within("the watch ends", LONG, watch.next()).await.is_none_or(|it| it.is_err()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_user_takes_neither_all_connections_nor_all_watches() {
    let mut ports = Ports::new();
    let address = format!("127.0.0.1:{}", ports.reserve());
    let cluster =
        Cluster::start(1, &[&format!("--nats-listen={address}"), "--connections-max=40"]).await;
    let root = enable(&cluster).await;
    crate::auth::open_subjects(&root).await;
    let log_in = |user| {
        let (mut stream, _) = connect_nats(&address);
        (exchange(&mut stream, &format!("{}PING\r\n", login_line(user))) == "PONG")
            .then_some(stream)
    };
    let taken: Vec<_> = std::iter::from_fn(|| log_in("app")).collect();
    assert_eq!(taken.len(), 36);
    let mut other = log_in("guest").expect("another user connects");
    let it =
        find(&cluster, "root", "clients", |it| it["apis"][0] == "nats" && it["user"] == "guest")
            .await;
    // A publisher's cache of subscriptions must not keep the socket open.
    assert_eq!(exchange(&mut other, "SUB news 1\r\nPING\r\n"), "PONG");
    assert_eq!(exchange(&mut &taken[0], "PUB news 0\r\n\r\nPING\r\n"), "PONG");
    let close = format!("clients --close {}", it["client"].as_str().unwrap());
    assert_eq!(run(&cluster, "root", &close).await.0, 0);
    std::io::read_to_string(other).expect("the connection ends");

    // Connections that never log in give way to those that do.
    let silent = async || {
        let caller = Caller::anonymous(&cluster.client_address(1));
        let _ = etcd_put(&caller, "a").await;
        caller
    };
    let mut idle = Vec::new();
    for _ in 0..50 {
        idle.push(silent().await);
    }
    let app = connect(&cluster, "app", "watcher").await.keyspace("default");
    let app = app.with_timeout(Duration::from_secs(2));
    let watch = || app.watch(Keys::one("app/a")).start();
    let patient = app.clone().with_timeout(LONG);
    let all = (0..10_000).map(|_| patient.watch(Keys::one("app/a")).start());
    let mut watches = futures_util::future::try_join_all(all).await.unwrap();
    // The client tries until its deadline. If that passes during an attempt, it names only that.
    eventually("the refusal names the share", LONG, async || {
        let Err(refusal) = watch().await else { panic!("the share is exceeded") };
        let is_named = refusal.message.contains("user app has 10000 watches");
        is_named.ok_or(refusal.message)
    })
    .await;
    root.keyspace("default").watch(Keys::one("other")).start().await.unwrap();
    let all = list(&cluster, "root", "clients").await;
    let counts =
        all.iter().filter(|it| it["name"] == "watcher").filter_map(|it| it["watches"].as_u64());
    assert_eq!(counts.sum::<u64>(), 10_000);
    watches.pop();
    patient.watch(Keys::one("app/a")).start().await.unwrap();
}
