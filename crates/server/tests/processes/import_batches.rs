//! Imports that are large enough for batches, and for sorting.

use std::collections::BTreeSet;
use std::io::{Seek, SeekFrom, Write};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_client::{KeyValue, Keys, Keyspace};
use serde_json::Value;

use crate::harness::{Cluster, Process, command, eventually, leader};

const LONG: Duration = Duration::from_secs(120);

/// Distinct keys, out of order.
fn key(number: u64) -> String {
    format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

fn rows(count: u64, value: &str) -> String {
    let rows = (0..count).map(|number| format!("{},{value}\n", key(number)));
    std::iter::once("key,value\n".to_owned()).chain(rows).collect()
}

async fn stored(keyspace: &Keyspace) -> Vec<KeyValue> {
    keyspace.scan(Keys::all()).collect().await.expect("a scan")
}

fn revisions(all: &[KeyValue]) -> usize {
    all.iter().map(|it| it.mod_revision).collect::<BTreeSet<_>>().len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_keys_go_in_batches_and_overwrites_one_by_one() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let keyspace = client.keyspace("default");
    let input = cluster.folder().join("in.csv");
    std::fs::write(&input, rows(5000, "old") + &format!("{},last\n", key(4999))).unwrap();
    assert_eq!(cluster.run(&["import", "in.csv", "--last-wins"]).await.0, 0);
    let all = stored(&keyspace).await;
    assert_eq!(all.len(), 5000);
    assert!(revisions(&all) < 4000, "{} revisions", revisions(&all));
    assert_eq!(keyspace.get(key(4999)).await.unwrap().unwrap().value, "last");

    std::fs::write(&input, rows(5000, "new")).unwrap();
    assert_eq!(cluster.run(&["import", "in.csv"]).await.0, 0);
    assert_eq!(revisions(&stored(&keyspace).await), 5000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replayed_pipe_writes_only_missing_keys() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (keyspace, _) = cluster.keyspace(&client, "parts", &["4", "c"]).await;
    let some = (0..5000).filter(|number| number % 10 == 7);
    some.fold(keyspace.batch(), |batch, number| batch.put(key(number), "v"))
        .commit()
        .await
        .unwrap();
    let input = cluster.folder().join("in.csv");
    std::fs::write(&input, rows(5000, "v")).unwrap();
    let mut import = command(cluster.folder());
    import.args(["import", "-", "-k", "parts", "--endpoints", &cluster.endpoints()]);
    let ended = import.stdin(std::fs::File::open(input).unwrap()).output().unwrap();
    assert!(ended.status.success(), "{ended:?}");
    let all = stored(&keyspace).await;
    assert_eq!(all.iter().filter(|it| it.version == 1).count(), 5000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_batches_name_the_line_or_go_one_by_one() {
    let cluster = Cluster::start(1, &["--txn-ops-max=16"]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    let input = cluster.folder().join("in.csv");
    std::fs::write(&input, rows(3000, "v")).unwrap();
    assert_eq!(cluster.run(&["import", "in.csv"]).await.0, 0);
    assert_eq!(stored(&keyspace).await.len(), 3000);

    let bad = rows(3000, "v").replace(&key(2500), &"k".repeat(20_000));
    std::fs::write(&input, bad).unwrap();
    let (code, said) = cluster.run(&["import", "in.csv", "--key-prefix=b/"]).await;
    assert!(code != 0 && said.contains("line 2502: ") && said.contains("key_bytes_max"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sorted_import_resumes_unless_the_file_has_changed() {
    let cluster = Cluster::start(1, &[]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    let (input, value) = (cluster.folder().join("in.csv"), "v".repeat(1000));
    std::fs::write(&input, rows(50_000, &value)).unwrap();
    let args = ["import", "in.csv", "--endpoints", &cluster.endpoints()].map(str::to_owned);
    let mut import = Process::start(cluster.folder(), "import", &args);
    let progress = cluster.folder().join("in.csv.atoll-import");
    eventually("records are stored", LONG, async || {
        let text = std::fs::read_to_string(&progress).unwrap_or_default();
        let noted: Value = serde_json::from_str(&text).unwrap_or_default();
        noted["progress"]["records"].as_u64().filter(|it| *it > 0).ok_or(text)
    })
    .await;
    import.kill();

    let set_last_byte = |byte| {
        let mut file = std::fs::File::options().write(true).open(&input).unwrap();
        file.seek(SeekFrom::End(-2)).and_then(|_| file.write_all(&[byte])).unwrap();
    };
    set_last_byte(b'x');
    let (code, said) = cluster.run(&["import", "in.csv"]).await;
    assert!(code == 2 && said.contains("the file has changed"), "{said}");
    set_last_byte(b'v');
    let (code, said) = cluster.run(&["import", "in.csv"]).await;
    assert!(code == 0 && said.contains("resuming in key order"), "{said}");
    assert!(said.contains("50000 records imported"), "{said}");
    let all = stored(&keyspace).await;
    assert_eq!(all.iter().filter(|it| it.version == 1 && it.value == value).count(), 50_000);
    let names = cluster.folder().read_dir().unwrap().map(|it| it.unwrap().file_name());
    assert_eq!(names.filter(|it| it.to_string_lossy().starts_with("in.csv")).count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_survive_a_split_and_a_killed_leader() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let keyspace = client.keyspace("default");
    let mut import = command(cluster.folder());
    import.args(["import", "-", "--timeout=120", "--endpoints", &cluster.endpoints()]);
    let mut import = import.stdin(Stdio::piped()).spawn().unwrap();
    let mut input = import.stdin.take().unwrap();
    // The input stays open, and so the import runs, until the faults are over.
    let is_over = Arc::new(AtomicBool::new(false));
    let feeder = std::thread::spawn({
        let is_over = Arc::clone(&is_over);
        move || {
            writeln!(input, "key,value").unwrap();
            let numbers = (0..).take_while(|_| !is_over.load(Ordering::Relaxed));
            numbers.map(|number| writeln!(input, "{},v", key(number)).unwrap()).count()
        }
    });
    eventually("records are stored", LONG, async || {
        keyspace.get(key(1000)).await.ok().flatten().ok_or(String::new())
    })
    .await;
    client.split("default", "8").await.unwrap();
    let shard = client.describe_keyspace("default").await.unwrap().shards[0].shard;
    cluster.kill_node(leader(&client, shard).await);
    is_over.store(true, Ordering::Relaxed);
    let count = feeder.join().unwrap();
    assert!(import.wait().unwrap().success());
    let all = stored(&keyspace).await;
    assert_eq!(all.iter().filter(|it| it.version == 1).count(), count);
    assert!(revisions(&all) < count / 2, "{} revisions, {count} keys", revisions(&all));
}
