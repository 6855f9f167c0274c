//! On a full disk, writes are rejected and reads continue. Writes resume once there is space.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use atoll_client::{Code, Happened, Keys, Keyspace};
use atoll_storage::{
    Disk as _, Engine as _, EngineError, LsmEngine, LsmOptions, RealDisk, Tree, WriteBatch,
};

use crate::damage::{flip, places};
use crate::harness::{Cluster, Signal, done, eventually, leader, not_checked, within};

const LONG: Duration = Duration::from_secs(60);

/// A small file system, unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts it at `path`, or returns why that is not possible.
    fn mount(path: &Path, size: &str) -> Result<Self, String> {
        std::fs::create_dir_all(path).map_err(|e| e.to_string())?;
        let options = format!("size={size},mode=700");
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "atoll-test"])
            .arg(path)
            .output()
            .map_err(|e| format!("mount can't be run: {e}"))?;
        if mount.status.success() {
            Ok(Self(path.to_owned()))
        } else {
            Err(String::from_utf8_lossy(&mount.stderr).trim().to_owned())
        }
    }

    fn ballast(&self) -> PathBuf {
        self.0.join("ballast")
    }

    /// Fills the disk until `bytes` are free. It never overshoots, since the node would then
    /// release its reserve and free space again.
    fn fill_up_to(&self, bytes: u64) {
        let mut file = File::create(self.ballast()).expect("a file");
        let block = vec![1_u8; 64 << 10];
        loop {
            let free = RealDisk.free_bytes(&self.0).expect("the system says what is free");
            let more = free.saturating_sub(bytes).min(block.len() as u64);
            if more == 0 || file.write_all(&block[..more as usize]).is_err() {
                return;
            }
        }
    }

    fn make_room(&self) {
        std::fs::remove_file(self.ballast()).expect("the ballast is there");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Puts until the disk is full, and returns the acknowledged puts.
async fn put_until_full(keyspace: &Keyspace, from: u64) -> Vec<u64> {
    let mut acknowledged = Vec::new();
    let work = async {
        for n in from.. {
            match keyspace.put(key(n), value(n)).await {
                Ok(_) => acknowledged.push(n),
                Err(failure) if failure.code == Code::DiskFull => {
                    assert_eq!(failure.happened, Happened::No, "{failure}");
                    assert!(failure.message.contains("disk_reserve_bytes"), "{failure}");
                    return;
                }
                // A write that hit the full disk may block until its deadline.
                Err(failure) => assert_eq!(failure.code, Code::DeadlineExceeded, "{failure}"),
            }
        }
    };
    within("a put is refused", Duration::from_secs(120), work).await;
    acknowledged
}

fn key(n: u64) -> String {
    format!("key/{n:06}")
}

fn value(n: u64) -> Vec<u8> {
    vec![n as u8; 32 << 10]
}

async fn check_all(keyspace: &Keyspace, acknowledged: &[u64]) {
    let mut scan = keyspace.scan(Keys::all());
    let mut found = BTreeMap::new();
    while let Some(kv) = scan.next().await.expect("reads are served") {
        found.insert(kv.key.clone(), kv);
    }
    for n in acknowledged {
        let kv = found.get(key(*n).as_bytes()).unwrap_or_else(|| panic!("{} is lost", key(*n)));
        assert_eq!(kv.value, value(*n));
        assert_eq!(kv.version, 1, "{} was put once", key(*n));
    }
}

/// Runs one node on a small disk that is filled up to `room` free bytes.
async fn fill(room: u64) {
    let settings = [
        "--disk-reserve-bytes=32MiB",
        "--persist-interval=300ms",
        "--persist-bytes=1MiB",
        "--log-keep-entries=10",
    ];
    let mut cluster = Cluster::prepare(1, &settings);
    let disk = match SmallDisk::mount(&cluster.data(1), "512m") {
        Ok(disk) => disk,
        Err(why) => {
            not_checked(&format!("a small disk can't be mounted: {why}"));
            return;
        }
    };
    cluster.start_all();
    cluster.ready().await;
    let client = cluster.client(Duration::from_millis(1500)).await;
    let (keyspace, _) = cluster.keyspace(&client, "data", &[]).await;
    let mut acknowledged: Vec<u64> = (0..20).collect();
    for n in &acknowledged {
        keyspace.put(key(*n), value(*n)).await.expect("free space");
    }
    for round in 1..=2 {
        disk.fill_up_to(room);
        let put = put_until_full(&keyspace, round * 100_000).await;
        println!("round {round}: full after {} puts", put.len());
        acknowledged.extend(put);
        check_all(&keyspace, &acknowledged).await;
        let got = keyspace.get(key(7)).await.expect("a get is served");
        assert_eq!(got.expect("it is there").value, value(7));
        // The node may have freed log segments meanwhile.
        acknowledged.extend(put_until_full(&keyspace, round * 100_000 + 50_000).await);
        assert!(keyspace.delete(key(round)).await.expect("deletes go on"));
        acknowledged.retain(|n| *n != round);
        cluster.check_sound();
        disk.make_room();
        let last = round * 100_000 + 90_000;
        eventually("writes are taken again", LONG, async || {
            let put = keyspace.put(key(last), value(last)).await;
            put.map(drop).map_err(|failure| failure.to_string())
        })
        .await;
        acknowledged.push(last);
        check_all(&keyspace, &acknowledged).await;
    }
    // All data survives a restart.
    cluster.kill_node(1);
    cluster.start_node(1);
    cluster.ready().await;
    check_all(&keyspace, &acknowledged).await;
    cluster.check_sound();
    drop(cluster);
    drop(disk);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_filled_by_writes_recovers() {
    fill(44 << 20).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_filled_by_another_program_recovers() {
    fill(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_of_a_lock_can_free_a_full_disk_from_a_shell() {
    let mut cluster = Cluster::prepare(1, &["--disk-reserve-bytes=64MiB"]);
    let Ok(disk) = SmallDisk::mount(&cluster.data(1), "450m") else {
        return not_checked("a small disk can't be mounted");
    };
    cluster.start_all();
    cluster.ready().await;
    done(&cluster, &["keyspace", "create", "spare"]).await;
    let client = cluster.client(LONG).await;
    let held = client.lock("m").ttl(10 * LONG).acquire().await.unwrap();
    disk.fill_up_to(32 << 20);
    put_until_full(&client.keyspace("default").with_timeout(Duration::from_secs(5)), 0).await;
    for (token, code) in [(held.token().0 + 1, 3), (held.token().0, 0)] {
        let mut command = crate::harness::command(cluster.folder());
        command.env("ATOLL_ENDPOINTS", cluster.endpoints());
        command.env("ATOLL_GUARD", format!("m={token}@default"));
        let output = command.args(["keyspace", "drop", "spare", "--yes"]).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{}", output.stderr.escape_ascii());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guarded_deletes_and_acks_pass_a_full_disk_wherever_the_lock_is() {
    let mut cluster = Cluster::prepare(1, &["--disk-reserve-bytes=64MiB"]);
    let Ok(disk) = SmallDisk::mount(&cluster.data(1), "450m") else {
        return not_checked("a small disk can't be mounted");
    };
    cluster.start_all();
    cluster.ready().await;
    done(&cluster, &["keyspace", "create", "other"]).await;
    let client = cluster.client(LONG).await;
    let held = client.lock("m").ttl(10 * LONG).acquire().await.unwrap();
    let mut prepared = Vec::new();
    for name in ["default", "other"] {
        let keys = client.keyspace(name).guarded_by(held.guard());
        keys.put("old", "").await.unwrap();
        let jobs = keys.stream("jobs");
        jobs.create(atoll_client::StreamOptions::default()).await.unwrap();
        let mut worker = jobs.consumer("c").ttl(10 * LONG).start().await.unwrap();
        jobs.publish(atoll_client::NewMessage::default()).await.unwrap();
        let job = worker.next().await.unwrap().unwrap();
        prepared.push((keys, job, worker));
    }
    disk.fill_up_to(32 << 20);
    put_until_full(&client.keyspace("default").with_timeout(Duration::from_secs(5)), 0).await;
    for (keys, job, _worker) in prepared {
        assert!(keys.delete("old").await.unwrap());
        job.ack().await.unwrap();
    }
}

/// Keys arrive in no order, so each table has some that stay. History has its default length.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_frees_a_full_disk() {
    for protocol in ["raft", "leaderless"] {
        let mut cluster = Cluster::prepare(1, &["--disk-reserve-bytes=64MiB"]);
        let Ok(_disk) = SmallDisk::mount(&cluster.data(1), "450m") else {
            return not_checked("a small disk can't be mounted");
        };
        cluster.start_all();
        cluster.ready().await;
        done(&cluster, &["keyspace", "create", "data", "--protocol", protocol]).await;
        let keyspace = cluster.client(LONG).await.keyspace("data");
        let impatient = keyspace.clone().with_timeout(Duration::from_secs(5));
        let mut rng = atoll_base::Rng::new(1);
        let value: bytes::Bytes = (0..1 << 17).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        let key =
            |n: u64| format!("{}/{}/{n}", if n % 5 == 1 { "kept" } else { "old" }, n * 7 % 10);
        let mut count = 0;
        let refusal = loop {
            match impatient.put(key(count), value.clone()).await {
                Ok(_) => count += 1,
                Err(failure) => break failure,
            }
        };
        assert!(refusal.code == Code::DiskFull && count > 85, "after {count} puts: {refusal}");
        // More than one command may delete.
        let said = done(&cluster, &["delete", "-k", "data", "--prefix=old/", "--timeout=60"]).await;
        let kept = (1..count).step_by(5);
        let deleted = format!("{} deleted", count as usize - kept.clone().count());
        assert_eq!(said.lines().find(|line| !line.contains("in batches")), Some(&*deleted));
        for n in 0..20 {
            keyspace.put(format!("new/{n}"), value.clone()).await.expect("writes resume");
        }
        cluster.check_sound();
        cluster.kill_node(1);
        cluster.start_node(1);
        cluster.ready().await;
        assert_eq!(keyspace.scan(Keys::prefix("old/")).count().await, Ok(0));
        for n in kept {
            assert!(keyspace.get(key(n)).await.expect("a get").is_some_and(|kv| kv.value == value));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_until_a_majority_is_full() {
    let mut cluster = Cluster::prepare(3, &["--disk-reserve-bytes=16MiB"]);
    let [Ok(one), Ok(two)] = [1, 2].map(|node| SmallDisk::mount(&cluster.data(node), "200m"))
    else {
        return not_checked("a small disk can't be mounted");
    };
    cluster.start_all();
    cluster.ready().await;
    let client = cluster.client(LONG).await;
    let protocols = ["raft", "primary-backup", "leaderless"];
    for name in protocols {
        let shards = if name == "leaderless" { "--shards=3" } else { "--split=h,p" };
        done(&cluster, &["keyspace", "create", name, "--protocol", name, shards]).await;
    }
    one.fill_up_to(0);
    let catalog = client.newest_catalog().await.expect("the catalog");
    for shard in catalog.descriptors().filter(|it| !it.protocol.is_hashed()) {
        eventually("the full node leads nothing", LONG, async || {
            (leader(&client, shard.shard).await != 1).ok_or(format!("{shard:?}"))
        })
        .await;
    }
    for name in protocols {
        for key in 'a'..='z' {
            client.keyspace(name).put(key.to_string(), "1").await.expect("the others have space");
        }
    }
    two.fill_up_to(0);
    let keyspace = client.keyspace("raft");
    put_until_full(&keyspace.clone().with_timeout(Duration::from_secs(3)), 0).await;
    let mut watch = keyspace.watch(Keys::one("i")).start().await.expect("a watch");
    assert!(keyspace.delete("i").await.expect("deletes go on"));
    done(&cluster, &["keyspace", "drop", "leaderless", "--yes"]).await;
    two.make_room();
    keyspace.put("i", "2").await.expect("writes resume");
    let mut events = 0;
    while events < 2 {
        let next = within("an event", LONG, watch.next()).await.expect("the watch continues");
        events += next.expect("no failure").events.len();
    }
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_drops_history_only_when_keys_end() {
    let mut cluster = Cluster::prepare(1, &["--disk-reserve-bytes=64MiB"]);
    let Ok(disk) = SmallDisk::mount(&cluster.data(1), "400m") else {
        return not_checked("a small disk can't be mounted");
    };
    cluster.start_all();
    cluster.ready().await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    let first = keyspace.put("key", "1").await.unwrap().revision.to_string();
    let lease = keyspace.leases().grant(LONG * 9).await.unwrap();
    done(&cluster, &["put", "key", "2", "--lease", &lease.id().to_string()]).await;
    disk.fill_up_to(1 << 20);
    put_until_full(&keyspace.clone().with_timeout(Duration::from_secs(3)), 0).await;
    for _ in 0..2 {
        assert!(!keyspace.delete("missing").await.unwrap());
        assert_eq!(done(&cluster, &["get", "key", "--at", &first]).await.trim(), "1");
    }
    done(&cluster, &["lease", "revoke", &lease.id().to_string()]).await;
    eventually("the history is dropped", LONG, async || {
        let (_, said) = cluster.run(&["get", "key", "--at", &first]).await;
        said.contains("compacted").ok_or(said)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_damaged_nodes_recover_without_space_for_a_second_copy() {
    recover_with_little_space(&["a", "b", "c", "d", "e", "f"], &[""]).await;
}

/// Each file has keys of all shards, so none can be deleted before the last replica is moved.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebuild_needs_no_space_for_a_whole_keyspace() {
    recover_with_little_space(&["all"], &["a", "b", "c", "d", "e", "f"]).await;
}

/// Each keyspace has a shard of 17 MiB for each prefix, and node 1 has less free space than data.
/// Only node 3 keeps an intact replica of a further shard.
async fn recover_with_little_space(keyspaces: &[&str], prefixes: &[&str]) {
    let settings = [
        "--disk-reserve-bytes=0",
        "--persist-interval=300ms",
        // Too few to replay the first shard, but enough to catch up after a restart.
        "--log-keep-entries=10",
        "--engine-write-buffer-bytes=4MiB",
    ];
    let mut cluster = Cluster::prepare(3, &settings);
    let Ok(disk) = SmallDisk::mount(&cluster.data(1), "900m") else {
        return not_checked("a small disk can't be mounted");
    };
    cluster.start_all();
    cluster.ready().await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    let client = cluster.client(LONG).await;
    let mut rng = atoll_base::Rng::new(1);
    let value: bytes::Bytes = (0..1 << 17).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
    let (first, info) = cluster.keyspace(&client, "first", &[]).await;
    let first_shard = info.shards[0].shard;
    first.put("key", "value-to-damage").await.expect("a put");
    for _ in 0..50 {
        first.put("other", "").await.expect("a put");
    }
    for name in keyspaces {
        let (keyspace, _) = cluster.keyspace(&client, name, &prefixes[1..]).await;
        for n in 0..17 {
            for prefix in prefixes {
                keyspace.put(format!("{prefix}{}", key(n)), value.clone()).await.expect("a put");
            }
        }
    }
    for node in [1, 2] {
        cluster.send(node, Signal::Terminate);
        cluster.node(node).exit_code(LONG).await;
        cluster.kill_node(node);
        let tables = cluster.data(node).join("engine/fjall/keyspaces");
        let found = places(&tables, "value-to-damage");
        assert!(!found.is_empty(), "a table holds the value");
        found.iter().for_each(|(path, at)| flip(path, *at));
    }
    disk.fill_up_to(70 << 20);
    for node in [1, 2] {
        cluster.start_node(node);
    }
    eventually("both nodes meet the damage", LONG, async || {
        let _ = client.check_cluster().shard(first_shard, None).no_repair().run().await;
        let has = |node, name| cluster.data(node).join(name).exists();
        let is_replaced = |node| has(node, "engine.damaged") && has(node, "engine");
        [1, 2].into_iter().all(is_replaced).ok_or_else(String::new)
    })
    .await;
    disk.make_room();
    eventually("all replicas are equal", LONG, async || {
        cluster.check_sound();
        let report = client.check_cluster().no_repair().run().await.map_err(|e| e.to_string())?;
        report.findings.is_empty().ok_or(format!("{report:?}"))
    })
    .await;
    assert!(cluster.data(1).join("engine.damaged/COPIED").exists());
    assert_eq!(first.get("key").await.expect("a get").expect("the key").value, "value-to-damage");
    for name in keyspaces {
        let count = client.keyspace(name).scan(Keys::all()).count().await;
        assert_eq!(count, Ok(17 * prefixes.len() as u64));
    }
}

/// Every flush overlaps all earlier ones, so compactions need more space than is left.
#[tokio::test]
async fn engine_recovers_from_a_compaction_larger_than_free_space() {
    const KEYS: u64 = 48;
    let folder = tempfile::tempdir().expect("a temporary folder");
    let Ok(disk) = SmallDisk::mount(folder.path(), "256m") else {
        return not_checked("a small disk can't be mounted");
    };
    let engine = LsmEngine::open(&disk.0.join("engine"), LsmOptions::default()).expect("open");
    let random_value = |n| {
        let mut rng = atoll_base::Rng::new(n);
        (0..4096).flat_map(|_| rng.below(u64::MAX).to_le_bytes()).collect::<Vec<u8>>()
    };
    let keys_of = |round| (0..KEYS).map(move |n| n * 1000 + round);
    let flush = |round| {
        let mut batch = WriteBatch::new();
        for n in keys_of(round) {
            batch.put(Tree::Meta, key(n), random_value(n));
        }
        engine.write(batch).expect("the memtable has space");
        engine.persist()
    };
    disk.fill_up_to(32 << 20);
    let (last, refused) =
        (0..100).find_map(|round| Some((round, flush(round).err()?))).expect("the disk fills");
    assert!(matches!(refused, EngineError::DiskFull { .. }), "{refused}");
    let check = || {
        for n in (0..=last).flat_map(keys_of) {
            let found = engine.get(Tree::Meta, key(n).as_bytes()).expect("reads are served");
            assert!(found.is_some_and(|value| value == random_value(n)), "{}", key(n));
        }
    };
    check();
    disk.make_room();
    eventually("the flush ends", LONG, async || engine.persist().map_err(|e| e.to_string())).await;
    flush(last + 1).expect("no restart is needed");
    check();
}

/// The few entries of the catalog lie in the first segment, and segments are recycled in order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_shard_does_not_keep_the_log_growing() {
    let mut cluster = Cluster::start(1, &[]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    let first_segment = cluster.data(1).join("log/0000000000000001.seg");
    let mut puts = 0;
    while first_segment.exists() {
        assert!(puts < 600, "the first segment is still there after 600 MB");
        keyspace.put("key", vec![0; 1_000_000]).await.expect("a put");
        puts += 1;
    }
    cluster.kill_node(1);
    cluster.start_node(1);
    cluster.ready().await;
    assert_eq!(keyspace.get("key").await.expect("a get").expect("the key").version, puts);
}
