//! `atoll cluster slow`, its log lines, and the metric of latencies.

use std::time::Duration;

use atoll_client::ShardId;

use super::*;
use crate::auth::enable;
use crate::auth::nats::{connect as connect_nats, exchange, login_line};
use crate::harness::{HostFaults, Ports, http_get};

const SLOW_SYNC: Duration = Duration::from_millis(400);

async fn start(nodes: usize, settings: &[&str]) -> (Cluster, HostFaults) {
    let mut cluster = Cluster::prepare(nodes, &[&["--election-timeout=2s"], settings].concat());
    let faults = HostFaults::start(&mut cluster).await;
    (cluster, faults)
}

fn ms(request: &Value, stage: &str) -> f64 {
    request[format!("{stage}_ms")].as_f64().expect("a time")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_disk_is_named_for_every_api_and_shown_only_to_readers() {
    let mut ports = Ports::new();
    let nats_address = format!("127.0.0.1:{}", ports.reserve());
    let (mut cluster, faults) = start(1, &[&format!("--nats-listen={nats_address}")]).await;
    let root = enable(&cluster).await;
    crate::auth::open_subjects(&root).await;
    root.stream("app/mail").create_with_subjects(Default::default(), &["mail"]).await.unwrap();
    let library = connect(&cluster, "app", "billing").await.keyspace("default");
    let caller = Caller::log_in(&cluster.client_address(1), "app").await;
    open_etcd(&caller).await;
    let (mut nats, _) = connect_nats(&nats_address);
    assert_eq!(exchange(&mut nats, &format!("{}SUB r 1\r\nPING\r\n", login_line("app"))), "PONG");

    faults.delay_syncs(1, SLOW_SYNC);
    library.put("app/a\nfake line\x1b[0m", "secret value").await.unwrap();
    caller.put("app/grpc").await.unwrap();
    etcd_put(&caller, "app/etcd").await.unwrap();
    assert!(exchange(&mut nats, "PUB mail r 2\r\nhi\r\n").starts_with("MSG r"));
    root.keyspace("default").put("private", "").await.unwrap();
    faults.delay_syncs(1, Duration::ZERO);

    for (api, call, keys) in [
        ("library", "Put", r"app/a\nfake line"),
        ("grpc", "Kv.Put", "app/grpc"),
        ("etcd", "KV.Put", "app/etcd"),
        ("nats", "Publish", "stream app/mail"),
    ] {
        let has_keys = |it: &Value| it["keys"].as_str().is_some_and(|it| it.starts_with(keys));
        let it = find(&cluster, "app", "cluster slow", |it| it["api"] == api && has_keys(it)).await;
        assert!(it["call"] == call && it["user"] == "app" && ms(&it, "disk") >= 390.0, "{it}");
        assert!(api != "library" || it["name"] == "billing", "{it}");
        assert!(api != "grpc" || it["request_bytes"].as_u64() > Some(100_000), "{it}");
        let (_, metrics) = http_get(&cluster.http_address(1), "/metrics").unwrap();
        let count = format!(r#"atoll_request_duration_seconds_count{{api="{api}",call="{call}"}}"#);
        assert!(metrics.contains(&count), "{count} in {metrics}");
        // Prometheus computes no quantile without this bucket.
        let last = format!(r#"_duration_seconds_bucket{{le="+Inf",api="{api}",call="{call}"}}"#);
        assert!(metrics.contains(&last), "{last} in {metrics}");
    }
    find(&cluster, "root", "cluster slow", |it| it["keys"] == "private").await;
    assert!(list(&cluster, "app", "cluster slow").await.iter().all(|it| it["keys"] != "private"));
    assert!(list(&cluster, "guest", "cluster slow").await.iter().all(|it| it["user"] == "guest"));
    let log = cluster.node(1).said();
    let line = log.lines().find(|line| line.contains(r#"keys="app/...""#)).expect("a line");
    assert!(line.contains("slow request") && line.contains("disk_ms="), "{line}");
    assert!(
        !log.contains("secret value") && !log.contains("fake line") && !log.contains('\x1b'),
        "{log}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_request_is_listed_once_with_the_stages_of_the_leader() {
    let (cluster, faults) = start(3, &[]).await;
    let client = cluster.client(LONG).await;
    cluster.lead(&client, 1, ShardId(2)).await;
    let follower = Caller::anonymous(&cluster.client_address(2));
    follower.put("first").await.unwrap();
    let is_put = |key| move |it: &Value| it["keys"] == key;

    [2, 3].into_iter().for_each(|node| faults.delay_syncs(node, SLOW_SYNC));
    follower.put("slow-followers").await.unwrap();
    faults.delay_syncs(1, SLOW_SYNC);
    follower.put("all-slow").await.unwrap();
    cluster.all().for_each(|node| faults.delay_syncs(node, Duration::ZERO));

    let it = find(&cluster, "", "cluster slow", is_put("slow-followers")).await;
    assert!(ms(&it, "consensus") > ms(&it, "disk"), "{it}");
    let mut all = list(&cluster, "", "cluster slow").await;
    all.retain(is_put("all-slow"));
    let [it] = &all[..] else { panic!("{all:?}") };
    assert!(ms(it, "disk") >= 300.0 && it["client"].as_str().unwrap().starts_with("2-"), "{it}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gets_of_one_client_run_inline_while_all_disks_are_slow() {
    let (cluster, faults) = start(3, &[]).await;
    let data = cluster.client(LONG).await.keyspace("default");
    data.put("read", "").await.unwrap();
    cluster.all().for_each(|node| faults.delay_syncs(node, SLOW_SYNC));
    let inline_turns = || crate::quiet::sum(&cluster, &[1, 2, 3], "atoll_inline_turns_total");
    crate::harness::eventually("gets overtake a put, inline", LONG, async || {
        let (before, mut gets) = (inline_turns()?, 0);
        let read = async {
            while data.get("read").await.is_ok() {
                gets += 1;
            }
        };
        tokio::select! {
            put = data.put("written", "") => drop(put.unwrap()),
            () = read => panic!("a get failed"),
        }
        let turns = inline_turns()? - before;
        (gets >= 20 && turns >= 20)
            .then_some(())
            .ok_or(format!("{gets} gets, {turns} inline turns"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_sorted_range_shows_its_keys_and_what_it_read() {
    let cluster = Cluster::start(1, &["--slow-request-time=1ms"]).await;
    let caller = Caller::anonymous(&cluster.client_address(1));
    open_etcd(&caller).await;
    let store = cluster.client(LONG).await.keyspace("etcd");
    let puts = (0..2000).map(|number| store.put(format!("heavy/{number}"), vec![7; 2000]));
    futures_util::future::try_join_all(puts).await.unwrap();
    let (key, range_end) = ("heavy/".into(), "heavy0".into());
    let sort_target = etcd::range_request::SortTarget::Value.into();
    let sort_order = etcd::range_request::SortOrder::Ascend.into();
    let first = etcd::RangeRequest { sort_target, sort_order, limit: 1, ..Default::default() };
    let range = etcd::RangeRequest { key, range_end, ..first };
    KvClient::new(caller.channel.clone()).range(range).await.unwrap();
    let it = find(&cluster, "", "cluster slow", |it| it["keys"] == "prefix heavy/").await;
    assert!(it["response_bytes"].as_u64() >= Some(4_000_000) && ms(&it, "apply") > 0.0, "{it}");
}
