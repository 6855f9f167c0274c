//! Leaderless keyspaces: every node accepts writes during a partition, and replicas converge.

mod defaults;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use atoll_client::{
    Client, Code, Context, Copies, Happened, Keys, KeyspaceSpec, Options, Protocol, Write,
};
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_wire::v1 as pb;
use tokio::task::JoinHandle;

use crate::damage::{flip, places};
use crate::harness::{Cluster, done, eventually, replicas, sized};
use crate::torture::links::Links;

const LONG: Duration = Duration::from_secs(60);
const NODES: usize = 3;
const SHORT_LOGS: [&str; 2] = ["--log-keep-entries=0", "--persist-interval=100ms"];

/// A client that writes through one node until stopped.
struct Writer {
    client: Client,
    stop: Arc<AtomicBool>,
    written: Arc<AtomicU64>,
    task: JoinHandle<BTreeMap<String, String>>,
}

async fn client_of(cluster: &Cluster, node: usize) -> Client {
    let options = Options { timeout: Duration::from_secs(20), ..Options::default() };
    let builder = Client::builder().addresses([cluster.client_address(node)]).options(options);
    builder.connect().await.expect("the node is there")
}

impl Writer {
    async fn start(cluster: &Cluster, node: usize) -> Self {
        let client = client_of(cluster, node).await;
        let (stop, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (carts, stopped, count) = (client.keyspace("carts"), stop.clone(), written.clone());
        let task = tokio::spawn(async move {
            let mut own = BTreeMap::new();
            while !stopped.load(Ordering::Relaxed) {
                let n = count.load(Ordering::Relaxed);
                let (key, value) = (format!("own/{node}/{:03}", n % 200), format!("{n}"));
                carts.put(key.clone(), value.clone()).await.expect("the node takes it");
                own.insert(key, value);
                let shared = format!("shared/{}", n % 20);
                carts.put(shared, format!("{node}.{n}")).await.expect("the node takes it");
                count.fetch_add(1, Ordering::Relaxed);
            }
            own
        });
        Self { client, stop, written, task }
    }

    /// Waits for this many more successful writes.
    async fn advances(&self, writes: u64) {
        let goal = self.written.load(Ordering::Relaxed) + writes;
        eventually("writes come through", LONG, async || {
            let now = self.written.load(Ordering::Relaxed);
            if now >= goal { Ok(()) } else { Err(format!("{now} of {goal}")) }
        })
        .await;
    }
}

/// All values of each key on one node.
async fn contents(client: &Client) -> Result<BTreeMap<String, Vec<String>>, String> {
    let carts = client.keyspace("carts").copies(Copies::One).last_writer_wins();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut all = BTreeMap::new();
    for kv in carts.scan(Keys::all()).page_keys(50).collect().await.expect("it can be read") {
        let found = carts.versions(kv.key.clone()).await.expect("it can be read");
        if found.values.first() != Some(&kv.value) {
            return Err(format!("{:?} changed between a scan and a get", kv.key));
        }
        all.insert(text(&kv.key), found.values.iter().map(|value| text(value)).collect());
    }
    Ok(all)
}

/// Waits until all nodes have the same contents, and returns them.
async fn equal(clients: &[Client]) -> BTreeMap<String, Vec<String>> {
    eventually("all replicas are equal", LONG, async || {
        let first = contents(&clients[0]).await?;
        for client in &clients[1..] {
            let other = contents(client).await?;
            if let Some((key, values)) = first.iter().find(|(key, v)| other.get(*key) != Some(*v)) {
                return Err(format!("{key}: {values:?} and {:?}", other.get(key)));
            }
            if other.len() != first.len() {
                return Err(format!("{} and {} keys", first.len(), other.len()));
            }
        }
        Ok(first)
    })
    .await
}

async fn scene(settings: &[&str]) -> (Cluster, Links) {
    let mut cluster = Cluster::prepare(NODES, settings);
    let targets: Vec<_> = cluster.all().map(|node| (node, cluster.peer_address(node))).collect();
    let links = Links::open(&targets).await.expect("free ports");
    for node in cluster.all() {
        cluster.tell_peer_port(node, links.port(node));
    }
    cluster.start_all();
    for node in cluster.all() {
        links.started(node, cluster.node(node).id());
    }
    cluster.ready().await;
    let mut spec = KeyspaceSpec::new("carts");
    (spec.protocol, spec.shards) = (Protocol::Leaderless, Some(4));
    let client = cluster.client(LONG).await;
    let info = client.create_keyspace(&spec).await.expect("the keyspace is made");
    for shard in info.shards {
        eventually("every node has its replica", LONG, async || {
            let count = replicas(&client, shard.shard).await.len();
            if count == NODES { Ok(()) } else { Err(format!("{count} have")) }
        })
        .await;
    }
    (cluster, links)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_accept_writes_while_cut_off_and_become_equal() {
    let (mut cluster, links) = scene(&[]).await;
    let mut writers = Vec::new();
    for node in cluster.all() {
        writers.push(Writer::start(&cluster, node).await);
    }
    let enough = sized(50, 5_000);
    for writer in &writers {
        writer.advances(enough).await;
    }
    // Isolate every node.
    let pairs = vec![(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)];
    links.cut(&pairs);
    let (one, other) = (writers[0].client.keyspace("carts"), writers[2].client.keyspace("carts"));
    one.put("fruit", "apple").await.expect("node 1 takes it alone");
    other.put("fruit", "pear").await.expect("node 3 takes it alone");
    for writer in &writers {
        writer.advances(enough).await;
    }
    let seen = one.versions("fruit").await.expect("node 1 reads alone").values;
    assert_eq!(seen, ["apple"], "nothing comes through the cut");
    links.mend(&pairs);

    // One is killed under load, and comes back.
    writers[1].stop.store(true, Ordering::Relaxed);
    let killed = writers.remove(1);
    let mut own = killed.task.await.expect("all its writes were taken");
    cluster.kill_node(2);
    for writer in &writers {
        writer.advances(enough).await;
    }
    cluster.start_node(2);
    links.started(2, cluster.node(2).id());
    cluster.node_ready(2).await;

    let mut clients = vec![killed.client];
    for writer in writers {
        writer.stop.store(true, Ordering::Relaxed);
        own.extend(writer.task.await.expect("all its writes were taken"));
        clients.push(writer.client);
    }
    let all = equal(&clients).await;
    for (key, value) in &own {
        assert_eq!(all.get(key), Some(&vec![value.clone()]), "{key}: an acknowledged write");
    }
    let mut fruit = all["fruit"].clone();
    fruit.sort_unstable();
    assert_eq!(fruit, ["apple", "pear"], "neither client knew of the other's write");

    // A write that has seen both values replaces both; a delete leaves none.
    clients[2].keyspace("carts").put("fruit", "plum").await.expect("it is taken");
    clients[1].keyspace("carts").delete("shared/1").await.expect("it is taken");
    let all = equal(&clients).await;
    assert_eq!((all["fruit"].as_slice(), all.get("shared/1")), (&["plum".to_owned()][..], None));
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_work_or_are_refused_with_the_reason() {
    let cluster = Cluster::start(1, &[]).await;
    let create = ["keyspace", "create", "carts", "--protocol=leaderless", "--shards=2"];
    assert!(done(&cluster, &create).await.contains("leaderless"));
    assert!(done(&cluster, &["put", "-k=carts", "u1", "apple"]).await.contains("1 of 1 copies"));
    assert!(done(&cluster, &["get", "-k=carts", "u1", "--versions"]).await.contains("apple"));
    for (args, what) in [
        (&["txn", "-k=carts", "then\nput a 1"][..], "transactions"),
        (&["lock", "-k=carts", "m", "--show"], "locks"),
        (&["watch", "-k=carts", "u1"], "watches"),
        (&["get", "-k=carts", "u1", "--at=3"], "revisions"),
        (&["put", "-k=carts", "u1", "x", "--previous"], "previous values"),
    ] {
        let (code, said) = cluster.run(args).await;
        let is_refused = said.contains("is leaderless: it has no ")
            && said.contains(what)
            && said.contains("--protocol raft");
        assert!(code == 3 && is_refused, "{args:?} ended with {code}: {said}");
    }
    for line in ["get u1 --versions", "put a 1 --copies=all", "scan --copies=all", "counter add a"]
    {
        let (code, said) = cluster.run(&line.split(' ').collect::<Vec<_>>()).await;
        assert!(code == 3 && said.contains("--protocol leaderless"), "{line}: {code}: {said}");
    }
    let session = format!("--session={}", cluster.folder().join("session").display());
    for (line, expected) in [
        ("counter add u1 5", "1 of 1 copies"),
        ("counter add u1 -7 --copies=quorum", "1 of 1 copies"),
        ("counter get u1", "-2"),
        ("counter list", "u1\t-2"),
        ("set insert u1 red", "1 of 1 copies"),
        ("set insert u1 blue", "1 of 1 copies"),
        ("set elements u1", "blue\nred"),
        ("set remove u1 blue", "1 removed"),
        ("set list", "u1\tred"),
        ("get u1 --copies=all", "apple"),
        ("delete u1 --copies=all", "1 deleted"),
    ] {
        let args: Vec<&str> = line.split(' ').chain(["-k=carts", &session]).collect();
        let output = done(&cluster, &args).await;
        assert!(output.contains(expected), "{line}: {output}");
    }
    std::fs::write(cluster.folder().join("session"), "no token").unwrap();
    let (code, said) = cluster.run(&["get", "-k=carts", "u1", &session]).await;
    assert!(code != 0 && said.contains("invalid session token"), "{code}: {said}");

    let client = cluster.client(LONG).await;
    let carts = client.keyspace("carts");
    let refused = carts.transact(atoll_client::TxnOp::default()).await;
    assert_eq!(refused.expect_err("it is empty").code, Code::InvalidArgument);
    for key in 0..300 {
        carts.put(format!("k{key:03}"), "v").await.expect("it is taken");
    }
    let scan = || carts.scan(Keys::prefix("k")).page_keys(7);
    let keys = scan().keys_only().collect().await.expect("it can be read");
    assert!(keys.len() == 300 && keys.is_sorted_by(|a, b| a.key < b.key), "{} keys", keys.len());
    let last = scan().descending().keys_only().limit(20).collect().await.expect("it can be read");
    assert!(last.iter().eq(keys.iter().rev().take(20)), "{last:?}");
    assert_eq!(scan().count().await.expect("it can be read"), 300);
    let deleted = carts.delete_range(Keys::prefix("k1"), atoll_client::Previous::Drop).await;
    assert_eq!(deleted.expect("it is taken").count, 100);
    assert_eq!(scan().count().await.expect("it can be read"), 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_sets_limits_and_grpc() {
    let cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=2"]).await;
    let carts = cluster.client(LONG).await.keyspace("carts");
    let names: Vec<String> = (0..2500).map(|n| format!("{n:04}")).collect();
    let insert = |name: &String| Write::Insert { key: "s".into(), element: name.clone().into() };
    carts.write_all(names.iter().map(insert).collect()).await.unwrap();
    carts.insert("s\0", "other").await.unwrap();
    assert_eq!(carts.elements("s").await.unwrap(), names);
    assert_eq!(carts.insert("s", vec![0; 70_000]).await.unwrap_err().code, Code::TooLarge);
    assert_eq!(carts.delete(vec![1; 70_000]).await.unwrap_err().code, Code::TooLarge);

    for _ in 0..100 {
        carts.put_after(&Context::default(), "k", "v").await.unwrap();
    }
    let refused = carts.put_after(&Context::default(), "k", "v").await.unwrap_err();
    assert!(refused.message.contains("has 100 other versions, limit 100"), "{refused}");
    let mut context = carts.versions("k").await.unwrap().context;
    context.versions.pop();
    carts.delete_after(&context, "k").await.unwrap();
    assert_eq!(carts.versions("k").await.unwrap().values, ["v"]);

    let endpoint = tonic::transport::Endpoint::new(format!("http://{}", cluster.client_address(1)));
    let mut kv = KvClient::new(endpoint.unwrap().connect().await.unwrap());
    let add = |amount: &str, token| {
        let change = Some(pb::leaderless_write::Change::Add(amount.to_owned()));
        let writes = vec![pb::LeaderlessWrite { key: "n".into(), change, ..Default::default() }];
        pb::LeaderlessRequest { keyspace: "carts".into(), writes, token, ..Default::default() }
    };
    let token = kv.leaderless(add("40", Default::default())).await.unwrap().into_inner().token;
    kv.leaderless(add("2", token.clone())).await.unwrap();
    assert_eq!(
        kv.leaderless(add("x", token)).await.unwrap_err().code(),
        tonic::Code::InvalidArgument
    );
    assert_eq!(carts.counter("n").await.unwrap(), 42);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_values_above_the_size_of_a_message_are_read_and_saved() {
    let cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=1"]).await;
    let client = cluster.client(LONG).await;
    let carts = client.keyspace("carts").copies(Copies::Quorum);
    let values = [vec![1; 6 << 20], Vec::new(), vec![2; 6 << 20], vec![3; 6 << 20]];
    for value in values.iter().rev() {
        carts.put_after(&Context::default(), "plan", value.clone()).await.unwrap();
    }
    assert!(carts.versions("plan").await.unwrap().values == values);
    assert!(
        carts.clone().last_writer_wins().get("plan").await.unwrap().unwrap().value == values[0]
    );
    done(&cluster, &["backup", "create", "saved", "--timeout=60"]).await;
    client.drop_keyspace("carts").await.unwrap();
    done(&cluster, &["backup", "restore", "saved", "--keyspace=carts", "--timeout=60"]).await;
    let restored = cluster.client(LONG).await.keyspace("carts");
    assert!(restored.versions("plan").await.unwrap().values == values);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_remove_counters_and_sets() {
    let cluster = &Cluster::start(1, &[]).await;
    done(cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=2"]).await;
    let carts = cluster.client(LONG).await.keyspace("carts");
    carts.put("k", "v").await.unwrap();
    carts.add("n", 42).await.unwrap();
    carts.insert("s", "old").await.unwrap();
    carts.insert("s\0", "other").await.unwrap();
    carts.delete_after(&Context::default(), "n").await.unwrap();
    assert_eq!(carts.counter("n").await.unwrap(), 42);
    for key in ["n", "s"] {
        assert!(carts.delete(key).await.unwrap() && !carts.delete(key).await.unwrap(), "{key}");
    }
    carts.add("n", 6).await.unwrap();
    carts.insert("s", "new").await.unwrap();
    assert_eq!(carts.counter("n").await.unwrap(), 6);
    assert_eq!(carts.elements("s").await.unwrap(), ["new"]);
    assert_eq!(carts.elements("s\0").await.unwrap(), ["other"]);

    let add = |key: &str, amount| Write::Add { key: key.to_owned().into(), amount };
    let insert = |key: &str| Write::Insert { key: key.to_owned().into(), element: "e".into() };
    let in_order = vec![add("o", 1), insert("o"), Write::delete("o"), add("o", 2)];
    carts.write_all(in_order).await.unwrap();
    assert_eq!(carts.counter("o").await.unwrap(), 2);
    assert!(carts.elements("o").await.unwrap().is_empty());

    // Each shard needs several updates for these keys.
    let keys: Vec<String> = (0..60).map(|n| format!("{n:016000}")).collect();
    carts.write_all(keys.iter().map(|key| add(key, 1)).collect()).await.unwrap();
    carts.write_all(keys[10..].iter().map(|key| insert(key)).collect()).await.unwrap();
    carts.put(keys[0].clone(), "v").await.unwrap();
    for expected in ["65 deleted", "0 deleted"] {
        let said = done(cluster, &["delete", "-k=carts", "--all", "--yes"]).await;
        assert!(said.starts_with(expected), "{said}");
    }
    for kind in ["counter", "set"] {
        assert_eq!(done(cluster, &[kind, "list", "-k=carts"]).await, "");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_with_truncated_logs_merges_both_sides() {
    let (mut cluster, links) = scene(&SHORT_LOGS).await;
    let clients = [client_of(&cluster, 1).await, client_of(&cluster, 3).await];
    let all = cluster.client(LONG).await.keyspace("carts").copies(Copies::All);
    let shards = clients[0].describe_keyspace("carts").await.unwrap().shards;
    assert_eq!(all.put_copies("gone", "old").await.unwrap().copies, 3);
    all.insert("tags", "kept").await.unwrap();
    all.insert("tags", "removed").await.unwrap();
    all.add("both", 6).await.unwrap();
    all.insert("both", "old").await.unwrap();

    let pairs = vec![(1, 3), (3, 1), (2, 3), (3, 2)];
    links.cut(&pairs);
    let [left, right] = clients.each_ref().map(|client| client.keyspace("carts").session());
    left.delete("gone").await.unwrap();
    left.add("visits", 5).await.unwrap();
    right.add("visits", 7).await.unwrap();
    assert!(left.remove("tags", "kept").await.unwrap());
    right.insert("tags", "kept").await.unwrap();
    assert!(right.remove("tags", "removed").await.unwrap());
    assert!(right.delete("both").await.unwrap());
    right.add("both", 2).await.unwrap();
    right.insert("both", "new").await.unwrap();
    left.add("both", 100).await.unwrap();
    assert!(left.delete("both").await.unwrap());
    right.put("alone", "3").await.unwrap();
    assert_eq!(left.get("alone").await.unwrap(), None);
    left.clone().copies(Copies::Quorum).put("majority", "1").await.unwrap();

    // These start at the wrong side and find the replica that can serve them.
    let resumed =
        client_of(&cluster, 1).await.keyspace("carts").resume_session(right.session_token());
    assert_eq!(resumed.get("alone").await.unwrap().unwrap().value, "3");
    let quorum = clients[1].keyspace("carts").copies(Copies::Quorum);
    assert_eq!(quorum.get("majority").await.unwrap().unwrap().value, "1");
    let impatient = all.clone().with_timeout(Duration::from_millis(500));
    eventually("a write to all is refused without effect", LONG, async || {
        let failure = impatient.delete("missing").await.unwrap_err();
        let is_refused =
            failure.happened == Happened::No && failure.message.contains("all needs 3 of 3");
        if is_refused { Ok(()) } else { Err(failure.to_string()) }
    })
    .await;

    for shard in shards {
        eventually("all logs are empty", LONG, async || {
            let found = replicas(&clients[0], shard.shard).await;
            let empty = found.iter().filter(|it| it.first_index > it.last_index).count();
            if empty == NODES { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
    }
    // A cut link still holds what was sent; a restart discards it.
    cluster.all().for_each(|node| cluster.kill_node(node));
    links.mend(&pairs);
    cluster.start_all();
    cluster.all().for_each(|node| links.started(node, cluster.node(node).id()));
    cluster.ready().await;
    assert_eq!(all.counter("visits").await.unwrap(), 12);
    assert_eq!(all.elements("tags").await.unwrap(), ["kept"]);
    assert_eq!(all.counter("both").await.unwrap(), 2);
    assert_eq!(all.elements("both").await.unwrap(), ["new"]);
    let clients = [client_of(&cluster, 1).await, client_of(&cluster, 3).await];
    all.scan(Keys::all()).count().await.unwrap();
    assert!(equal(&clients).await.keys().eq(["alone", "majority"]));
    assert!(cluster.node(3).said().contains("fetches a snapshot"));
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_node_is_replaced_and_others_leave_under_load() {
    let mut cluster = Cluster::start(3, &SHORT_LOGS).await;
    done(&cluster, &["cluster", "balance", "off"]).await;
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=2"]).await;
    let client = cluster.client(LONG).await;
    let carts = client.keyspace("carts").copies(Copies::Quorum);
    let writes = (0..2000).map(|n| Write::put(format!("old/{n}"), vec![b'v'; 1000]));
    carts.write_all(writes.collect()).await.unwrap();
    let stop = AtomicBool::new(false);
    let load = async {
        let mut count = 0;
        while !stop.load(Ordering::Relaxed) {
            carts.put(format!("new/{count}"), "v").await.unwrap();
            assert!(carts.get(format!("new/{count}")).await.unwrap().is_some());
            count += 1;
        }
        count
    };
    let changes = async {
        cluster.kill_node(3);
        std::fs::remove_dir_all(cluster.data(3)).unwrap();
        let node = cluster.join_node(&client).await.to_string();
        done(&cluster, &["cluster", "add", &node]).await;
        for shard in client.describe_keyspace("carts").await.unwrap().shards {
            let shard = shard.shard;
            // The lost node can't confirm that it has deleted its replica.
            let remove = || client.change_members(atoll_client::NodeId(3)).shard(shard);
            eventually("the lost node is removed", LONG, async || {
                remove().wait(Duration::from_secs(1)).remove().await.map_err(|f| f.to_string())
            })
            .await;
            for node in ["1", "2"] {
                let output =
                    done(&cluster, &["cluster", "remove", node, &format!("--shard={shard}")]).await;
                assert!(!output.contains("keeps its replica"), "{output}");
            }
            let left: Vec<_> = replicas(&client, shard).await.iter().map(|it| it.node.0).collect();
            assert_eq!(left, [4]);
        }
        stop.store(true, Ordering::Relaxed);
    };
    let (written, ()) = tokio::join!(load, changes);
    assert_eq!(carts.scan(Keys::all()).count().await.unwrap(), 2000 + written);
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_with_damaged_log_is_rebuilt() {
    let mut cluster = Cluster::start(3, &["--persist-interval=1h"]).await;
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=1"]).await;
    let client = client_of(&cluster, 3).await;
    let all = client.keyspace("carts").copies(Copies::All).with_timeout(LONG);
    for n in 0..20 {
        all.put(format!("k{n}"), format!("value-{n:04}")).await.unwrap();
    }
    cluster.kill_node(3);
    for (path, offset) in places(&cluster.data(3).join("log"), "value-0010") {
        flip(&path, offset);
    }
    cluster.start_node(3);
    cluster.node_ready(3).await;
    assert_eq!(all.scan(Keys::all()).count().await.unwrap(), 20);
    assert!(cluster.node(3).said().contains("is rebuilt from its peers"));
    cluster.kill_node(1);
    cluster.kill_node(2);
    client.keyspace("carts").put("k20", "new").await.unwrap();
    assert_eq!(contents(&client).await.unwrap().len(), 21);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_moves_the_only_replica() {
    let mut cluster = Cluster::start(1, &SHORT_LOGS).await;
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=2"]).await;
    let client = cluster.client(LONG).await;
    let carts = client.keyspace("carts");
    cluster.join_node(&client).await;
    let stop = AtomicBool::new(false);
    let load = async {
        let mut count = 0;
        while !stop.load(Ordering::Relaxed) {
            carts.add("visits", 1).await.unwrap();
            count += 1;
        }
        count
    };
    let drain = async {
        done(&cluster, &["cluster", "drain", "1"]).await;
        stop.store(true, Ordering::Relaxed);
    };
    let (added, ()) = tokio::join!(load, drain);
    for shard in client.describe_keyspace("carts").await.unwrap().shards {
        assert!(shard.members.iter().map(|member| member.node.0).eq([2]), "{shard:?}");
    }
    eventually("node 2 has all additions", LONG, async || {
        let sum = carts.counter("visits").await.unwrap();
        if sum == added { Ok(()) } else { Err(format!("{sum} of {added}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_replica_with_damaged_log_is_quarantined() {
    let mut cluster = Cluster::start(1, &["--persist-interval=1h"]).await;
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=1"]).await;
    let carts = cluster.client(LONG).await.keyspace("carts");
    for n in 0..20 {
        carts.put(format!("k{n}"), format!("value-{n:04}")).await.unwrap();
    }
    cluster.kill_node(1);
    for (path, offset) in places(&cluster.data(1).join("log"), "value-0010") {
        flip(&path, offset);
    }
    cluster.start_node(1);
    let impatient = carts.with_timeout(Duration::from_millis(400));
    eventually("reads are refused", LONG, async || {
        let message = impatient.get("k19").await.unwrap_err().message;
        if message.contains("no other replica to rebuild it from") { Ok(()) } else { Err(message) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_writes_replace_what_their_replica_missed() {
    let mut cluster = Cluster::start(NODES, &[]).await;
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=1"]).await;
    let quorum = |client: Client| client.keyspace("carts").copies(Copies::Quorum);
    let (first, third) =
        (quorum(client_of(&cluster, 1).await), quorum(client_of(&cluster, 3).await));
    third.clone().copies(Copies::All).put("warm", "up").await.unwrap();
    cluster.send(3, crate::harness::Signal::Stop);
    for _ in 0..12 {
        first.put("missed", vec![0; 1 << 20]).await.unwrap();
    }
    first.put("deleted", "old").await.unwrap();
    first.put("replaced", "old").await.unwrap();
    first.insert("set", "old").await.unwrap();
    cluster.send(3, crate::harness::Signal::Continue);
    tokio::try_join!(
        third.delete("deleted"),
        third.put("replaced", "new"),
        third.remove("set", "old")
    )
    .unwrap();
    assert_eq!(first.get("deleted").await.unwrap(), None);
    assert_eq!(first.versions("replaced").await.unwrap().values, ["new"]);
    assert!(!first.remove("set", "old").await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn elements_of_one_set_are_imported_together() {
    const ELEMENTS: u64 = 3_000;
    let cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=1"]).await;
    let lines = (0..ELEMENTS).map(|n| format!("s,{n},set\n"));
    let table = format!("key,value,atoll_type\n{}", lines.collect::<String>());
    std::fs::write(cluster.folder().join("set.csv"), table).unwrap();
    done(&cluster, &["import", "--keyspace=carts", "set.csv"]).await;
    let carts = cluster.client(LONG).await.keyspace("carts");
    assert_eq!(carts.elements("s").await.unwrap().len() as u64, ELEMENTS);
    // A version has the number of its update, and each update has cost a sync.
    carts.put("last", "").await.unwrap();
    let updates = carts.versions("last").await.unwrap().context.versions[0].number;
    assert!(updates < ELEMENTS / 2, "{updates} updates");
}
