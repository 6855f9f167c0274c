//! Commands do not report success when a value is lost.

use std::time::Duration;

use atoll_base::Rng;
use atoll_client::{Copies, NewMessage, StreamOptions};

use crate::damage::{flip, places};
use crate::harness::{Cluster, done, eventually};

const LONG: Duration = Duration::from_secs(90);

/// Stored as it is, since it does not compress.
fn large_value() -> String {
    let mut rng = Rng::new(1);
    (0..4000).map(|_| char::from(b'0' + rng.below(64) as u8)).collect()
}

async fn stop_and_damage(cluster: &mut Cluster, node: usize) {
    cluster.stop_node(node).await;
    let mut found = places(&cluster.data(node).join("engine"), &large_value()[500..540]);
    found.retain(|(path, _)| path.parent().is_some_and(|it| it.ends_with("values")));
    let (path, at) = found.pop().expect("a value file has it");
    flip(&path, at);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rescue_keeps_the_keys_that_only_a_damaged_leaderless_replica_has() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    done(&cluster, &["keyspace", "create", "z", "--protocol=leaderless", "--shards=1"]).await;
    client.keyspace("z").copies(Copies::All).put("old", "v").await.unwrap();
    cluster.stop_node(1).await;
    let keyspace = client.keyspace("z").copies(Copies::Quorum);
    keyspace.put("large", large_value()).await.unwrap();
    keyspace.put("new", "v").await.unwrap();
    stop_and_damage(&mut cluster, 2).await;
    for order in [[1, 2], [2, 1]] {
        let rescued = cluster.folder().join(format!("rescued-{}", order[0])).display().to_string();
        let data = order.map(|node| format!("--from-data={}", cluster.data(node).display()));
        let (code, said) = cluster.run(&["backup", "create", &rescued, &data[0], &data[1]]).await;
        assert_eq!(code, 6, "{said}");
        assert!(said.contains("key \"large\" is damaged"), "{said}");
        assert!(said.contains("z: 2 keys"), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_backup_succeeds_once_the_damaged_key_is_written() {
    let mut cluster = Cluster::start(1, &["--log-keep-entries=0"]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    keyspace.put("large", large_value()).await.unwrap();
    stop_and_damage(&mut cluster, 1).await;
    cluster.start_node(1);
    cluster.node_ready(1).await;
    let saved = cluster.folder().join("saved").display().to_string();
    // The second run continues the first, and starts over only once.
    for _ in 0..2 {
        let (code, said) = cluster.run(&["backup", "create", &saved]).await;
        assert_ne!(code, 0, "{said}");
        assert!(said.contains("key \"large\" is damaged"), "{said}");
    }
    keyspace.put("large", "fresh").await.unwrap();
    done(&cluster, &["backup", "create", &saved]).await;
    done(&cluster, &["backup", "restore", &saved, "--as", "copy", "--keyspace", "default"]).await;
    let copy = cluster.client(LONG).await.keyspace("copy");
    assert_eq!(copy.get("large").await.unwrap().unwrap().value, "fresh");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_lists_the_versions_around_a_lost_one() {
    let mut cluster = Cluster::start(1, &["--log-keep-entries=0"]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    keyspace.put("large", "older").await.unwrap();
    keyspace.put("large", large_value()).await.unwrap();
    stop_and_damage(&mut cluster, 1).await;
    cluster.start_node(1);
    cluster.node_ready(1).await;
    keyspace.put("large", "newer").await.unwrap();
    let (code, said) = cluster.run(&["history", "large"]).await;
    assert_ne!(code, 0, "{said}");
    for text in ["newer", "is damaged at revision", "older"] {
        assert!(said.contains(text), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_reports_a_placeholder_until_its_key_is_written() {
    let mut cluster = Cluster::start(1, &["--log-keep-entries=0"]).await;
    let client = cluster.client(LONG).await;
    client.keyspace("default").put("large", large_value()).await.unwrap();
    stop_and_damage(&mut cluster, 1).await;
    cluster.start_node(1);
    cluster.node_ready(1).await;
    // The snapshot for a new replica makes the loss permanent.
    cluster.join_node(&client).await;
    done(&cluster, &["cluster", "add", "2"]).await;
    let (code, said) = cluster.run(&["cluster", "check", "--no-repair"]).await;
    assert_eq!(code, 3, "{said}");
    assert!(said.contains("node 2 is damaged: it has lost values"), "{said}");
    client.keyspace("default").put("large", "fresh").await.unwrap();
    eventually("the finding ends", LONG, async || {
        let (_, said) = cluster.run(&["cluster", "check", "--no-repair"]).await;
        if said.contains("lost values") { Err(said) } else { Ok(()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rescue_saves_the_keys_around_damaged_blocks() {
    let mut cluster = Cluster::start(1, &["--log-keep-entries=0"]).await;
    done(&cluster, &["keyspace", "create", "z", "--protocol=leaderless", "--shards=1"]).await;
    done(&cluster, &["keyspace", "create", "counts", "--protocol=leaderless", "--shards=1"]).await;
    let client = cluster.client(LONG).await;
    let mut rng = Rng::new(1);
    let mut damaged = Vec::new();
    for name in ["default", "z"] {
        for number in 0..200 {
            let value: String = (0..800).map(|_| char::from(b'0' + rng.below(64) as u8)).collect();
            if [0, 100, 140].contains(&number) {
                damaged.push(value[400..420].to_owned());
            }
            client.keyspace(name).put(format!("k{number:03}"), value).await.unwrap();
        }
    }
    let stream = client.stream("log");
    stream.create(StreamOptions::default()).await.unwrap();
    for number in 0..60 {
        let mut text =
            || -> String { (0..800).map(|_| char::from(b'0' + rng.below(64) as u8)).collect() };
        let body = text();
        let counter = format!("c{number:02}{}", text());
        if [0, 30].contains(&number) {
            damaged.extend([&body, &counter].map(|it| it[400..420].to_owned()));
        }
        stream.publish(NewMessage { body: body.into(), ..NewMessage::default() }).await.unwrap();
        client.keyspace("counts").add(counter, 1).await.unwrap();
    }
    client.keyspace("counts").add("last", 7).await.unwrap();
    cluster.stop_node(1).await;
    for text in &damaged {
        let mut places = places(&cluster.data(1).join("engine"), text);
        // A table repeats some keys in its index, after the blocks.
        places.dedup_by(|a, b| a.0 == b.0);
        places.into_iter().for_each(|(path, at)| flip(&path, at));
    }
    let rescued = cluster.folder().join("rescued").display().to_string();
    let data = format!("--from-data={}", cluster.data(1).display());
    let (code, said) = cluster.run(&["backup", "create", &rescued, &data]).await;
    assert_eq!(code, 6, "{said}");
    for name in ["default", "z"] {
        assert!((182..198).any(|keys| said.contains(&format!("{name}: {keys} keys"))), "{said}");
    }
    assert_eq!(said.matches("stream log: messages ").count(), 2, "{said}");
    assert!(said.contains("of counts, counters from"), "{said}");
    // The same replicas, as a rebuild leaves them behind.
    let aside = cluster.data(1).join("engine.damaged");
    std::fs::rename(cluster.data(1).join("engine"), &aside).unwrap();
    std::fs::create_dir(cluster.data(1).join("engine")).unwrap();
    std::fs::write(aside.join("LAST-COPY"), "1\n2\n3\n4\n").unwrap();
    let (_, again) = cluster.run(&["backup", "create", &format!("{rescued}-2"), &data]).await;
    assert!(again.contains("stream log: messages 1 to "), "{again}");
    let restored = Cluster::start(1, &[]).await;
    done(&restored, &["backup", "restore", &rescued]).await;
    let client = restored.client(LONG).await;
    assert_eq!(client.keyspace("counts").counter("last").await.unwrap(), 7);
    assert_eq!(client.stream("log").info().await.unwrap().next, 61);
}
