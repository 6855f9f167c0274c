//! The near cache against real nodes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use atoll_client::{CacheStats, Cached, Code, Failure, KeyValue};
use tokio::task::JoinSet;

use crate::harness::{Cluster, done, eventually, leader};

const LONG: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

fn number(read: Result<Option<KeyValue>, Failure>) -> u64 {
    let kv = read.expect("the key can be read");
    kv.map_or(0, |kv| String::from_utf8_lossy(&kv.value).parse().expect("a number"))
}

/// Waits for a linearizable hit, which needs a working watch and working checks.
async fn confirmed(cached: &Cached, key: &str) {
    eventually("a linearizable get hits", LONG, async || {
        let before = cached.stats().hits;
        number(cached.get_linearizable(key).await);
        if cached.stats().hits > before { Ok(()) } else { Err(cached.stats().to_string()) }
    })
    .await;
}

#[tokio::test]
async fn hits_invalidations_and_refusals() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (users, _) = cluster.keyspace(&client, "users", &[]).await;
    let cached = client.cached("users").prefix("eu/").max_age(HOUR).start().await.unwrap();
    let gets =
        (0..10).map(|_| cached.clone()).map(|it| async move { number(it.get("eu/1").await) });
    assert_eq!(gets.collect::<JoinSet<_>>().join_all().await, [0; 10]);
    assert!(cached.stats().to_string().starts_with("90.0 % of 10 gets"), "{}", cached.stats());
    let metrics = CacheStats::prometheus(&[cached.stats()]);
    assert!(metrics.contains("atoll_cache_hits_total{keyspace=\"users\"} 9\n"), "{metrics}");

    users.put("eu/1", "1").await.unwrap();
    eventually("the watch removes the entry", LONG, async || {
        if number(cached.get("eu/1").await) == 1 { Ok(()) } else { Err("old".to_owned()) }
    })
    .await;
    cached.put("eu/1", "2").await.unwrap();
    assert_eq!(number(cached.get("eu/1").await), 2);
    assert!(cached.delete("eu/1").await.unwrap());
    assert_eq!(cached.get("eu/1").await.unwrap(), None);
    for n in 1..3 {
        users.put("us/1", n.to_string()).await.unwrap();
        assert_eq!(number(cached.get("us/1").await), n, "keys outside the prefix are not cached");
    }
    confirmed(&cached, "eu/1").await;

    let bench = ["bench", "get", "-k=users", "--cached", "--fill", "--keys=10", "-c=1", "-d=0.2"];
    assert!(done(&cluster, &bench).await.contains("gets from memory"));
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=1"]).await;
    let refused = client.cached("carts").start().await.err().unwrap();
    assert!(refused.message.contains("a cache needs; use a keyspace created with"), "{refused}");
    assert_eq!(client.cached("none").start().await.err().unwrap().code, Code::NotFound);
    let refused = client.cached("users").max_age(Duration::ZERO).start().await.err().unwrap();
    assert_eq!(refused.code, Code::InvalidArgument);

    // Without the cluster, entries are served until their age and no longer.
    let (impatient, max_age) =
        (cluster.client(Duration::from_secs(3)).await, Duration::from_millis(100));
    let brief = impatient.cached("users").max_age(max_age).start().await.unwrap();
    confirmed(&brief, "eu/1").await;
    cluster.kill_node(1);
    let killed = Instant::now();
    while let (began, Ok(_)) = (Instant::now(), brief.get("eu/1").await) {
        assert!(began <= killed + max_age);
    }
    assert_eq!(cached.get("eu/1").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gets_stay_current_through_split_merge_and_failover() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let (users, _) = cluster.keyspace(&client, "users", &[]).await;
    let max_age = Duration::from_millis(20);
    let cached = cluster.client(LONG).await.cached("users").max_age(max_age).start().await.unwrap();
    let idle = client.cached("users").max_age(HOUR).start().await.unwrap();
    let (stop, written) = (AtomicBool::new(false), AtomicU64::new(0));
    let load = async |key: &'static str| {
        for n in (1..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            users.put(key, n.to_string()).await.unwrap();
            let acknowledged = Instant::now();
            if n % 2 == 0 {
                assert_eq!(number(cached.get_linearizable(key).await), n, "CACHE-2");
            }
            while let (began, read) = (Instant::now(), number(cached.get(key).await))
                && read != n
            {
                assert!(began <= acknowledged + max_age, "CACHE-1");
                assert!(n % 2 == 1 && read == n - 1, "CACHE-3");
            }
            assert_eq!(number(cached.get(key).await), n, "CACHE-3");
            written.fetch_add(1, Ordering::Relaxed);
        }
    };
    let recovers = async || {
        let goal = written.load(Ordering::Relaxed) + 20;
        eventually("the load advances", LONG, async || {
            if written.load(Ordering::Relaxed) > goal { Ok(()) } else { Err("stuck".to_owned()) }
        })
        .await;
        for key in ["b", "y"] {
            users.put(key, goal.to_string()).await.unwrap();
            confirmed(&idle, key).await;
            assert_eq!(number(idle.get(key).await), goal);
        }
    };
    let faults = async {
        recovers().await;
        client.split("users", "m").await.unwrap();
        recovers().await;
        client.merge("users", "m").await.unwrap();
        recovers().await;
        let shard = client.describe_keyspace("users").await.unwrap().shards[0].shard;
        cluster.kill_node(leader(&client, shard).await);
        recovers().await;
        stop.store(true, Ordering::Relaxed);
    };
    tokio::join!(load("a"), load("z"), faults);
    assert!(cached.stats().hits > 0, "{}", cached.stats());
    cluster.check_sound();
}
