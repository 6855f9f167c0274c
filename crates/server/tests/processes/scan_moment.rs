//! A scan shows one moment, over pages and shards, through each API. So it also shows which
//! writes of several keys are atomic.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use atoll_client::{
    Batch, Bytes, Client, Code, Failure, Increment, Keys, Keyspace, KeyspaceSpec, Previous,
};
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_wire::v1 as pb;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::auth::grpc::Caller;
use crate::harness::{Cluster, done};
use crate::past::time_of;

const LONG: Duration = Duration::from_secs(60);
const ALL: Option<pb::RangeEnd> =
    Some(pb::RangeEnd { end: Some(pb::range_end::End::Unbounded(true)) });
const ACCOUNTS: [&str; 4] = ["a", "h", "p", "z"];
/// Each reader scans until it has seen this many different states.
const STATES: usize = 40;

fn number(value: &[u8]) -> i64 {
    str::from_utf8(value).expect("text").parse().expect("a number")
}

async fn values(keyspace: &Keyspace, keys: Keys) -> Vec<i64> {
    let kvs = keyspace.scan(keys).page_keys(1).collect().await.expect("a scan");
    kvs.iter().map(|kv| number(&kv.value)).collect()
}

/// Reads one key with each call, each time through another node.
async fn values_by_pages(nodes: &[KvClient<Channel>], descending: bool) -> Vec<i64> {
    let keyspace = "bank".to_owned();
    let mut request =
        pb::RangeRequest { keyspace, end: ALL, limit: 1, descending, ..Default::default() };
    let mut values = Vec::new();
    for mut node in nodes.iter().cycle().cloned() {
        let page = node.range(request.clone()).await.expect("a page").into_inner();
        values.extend(page.kvs.iter().map(|kv| number(&kv.value)));
        request.snapshot = page.snapshot;
        match page.next {
            None => break,
            Some(next) if descending => {
                request.end = Some(pb::RangeEnd { end: Some(pb::range_end::End::Until(next)) });
            }
            Some(next) => request.start = next,
        }
    }
    values
}

fn kv_clients(cluster: &Cluster) -> Vec<KvClient<Channel>> {
    let channel = |node| Caller::anonymous(&cluster.client_address(node)).channel;
    cluster.all().map(channel).map(KvClient::new).collect()
}

/// Writers that run until they are stopped.
#[derive(Default)]
struct Writers {
    tasks: JoinSet<()>,
    is_stopped: Arc<AtomicBool>,
}

impl Writers {
    fn start<F: Future<Output = ()> + Send>(&mut self, write: impl Fn() -> F + Send + 'static) {
        let is_stopped = Arc::clone(&self.is_stopped);
        self.tasks.spawn(async move {
            while !is_stopped.load(Ordering::Relaxed) {
                write().await;
            }
        });
    }

    /// Moves money between two accounts. With `log`, the transaction is decided in that keyspace.
    fn transfer(
        &mut self,
        client: &Client,
        [from, to]: [&'static str; 2],
        log: Option<&'static str>,
    ) {
        let client = client.clone();
        self.start(move || {
            let client = client.clone();
            async move {
                let transfer = client.transaction(async |txn| {
                    if let Some(log) = log {
                        txn.put(log, from, to);
                    }
                    txn.increment("bank", Increment::new(from, -1));
                    txn.increment("bank", Increment::new(to, 1));
                    Ok::<_, Failure>(())
                });
                transfer.await.expect("a transfer");
            }
        });
    }

    async fn stop(self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.tasks.join_all().await;
    }
}

/// Reads until the values have changed [`STATES`] times, and checks each result.
async fn check_states(read: impl AsyncFn() -> Vec<i64>, is_right: impl Fn(&[i64]) -> bool) {
    let (mut before, mut states) = (Vec::new(), 0);
    while states < STATES {
        let values = read().await;
        assert!(is_right(&values), "a scan shows {values:?}");
        states += usize::from(values != before);
        before = values;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn totals_hold_beside_transfers_splits_and_merges() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    cluster.keyspace(&client, "audit", &[]).await;
    let (bank, _) = cluster.keyspace(&client, "bank", &["g", "t"]).await;
    for account in ACCOUNTS {
        bank.put(account, "100").await.unwrap();
    }
    let mut writers = Writers::default();
    writers.transfer(&client, ["a", "p"], None);
    writers.transfer(&client, ["z", "h"], Some("audit"));
    let has_total = |values: &[i64]| values.len() == 4 && values.iter().sum::<i64>() == 400;
    let nodes = kv_clients(&cluster);
    let read_all = async || {
        tokio::join!(
            check_states(async || values(&bank, Keys::all()).await, has_total),
            check_states(async || values(&bank, Keys::from("a")).await, has_total),
            check_states(async || values_by_pages(&nodes, false).await, has_total),
            check_states(async || values_by_pages(&nodes, true).await, has_total),
        )
    };
    read_all().await;
    let reshape = async {
        for command in ["split", "merge"] {
            done(&cluster, &["keyspace", command, "bank", "--at", "m"]).await;
        }
    };
    tokio::join!(read_all(), reshape);
    writers.stop().await;
    cluster.check_sound();
}

/// No transaction connects these writes, so only their order in time does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_and_counts_keep_the_order_of_plain_writes() {
    let cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let (bank, _) = cluster.keyspace(&client, "bank", &["m"]).await;
    for (key, value) in [("a", "0"), ("z", "0"), ("b/token", "")] {
        bank.put(key, value).await.unwrap();
    }
    let (mut writers, keyspace, turns) =
        (Writers::default(), bank.clone(), Arc::new(AtomicU64::new(0)));
    let counted = Arc::clone(&turns);
    writers.start(move || {
        let (keyspace, turn) = (keyspace.clone(), counted.fetch_add(1, Ordering::Relaxed) + 1);
        async move {
            keyspace.put("a", turn.to_string()).await.unwrap();
            keyspace.put("z", turn.to_string()).await.unwrap();
            // At any moment, at least one shard has the token.
            let [to, from] =
                if turn % 2 == 1 { ["y/token", "b/token"] } else { ["b/token", "y/token"] };
            keyspace.put(to, "").await.unwrap();
            keyspace.delete(from).await.unwrap();
        }
    });
    let read = async || {
        assert_ne!(bank.scan(Keys::between("b", "z")).count().await.unwrap(), 0);
        let kvs = bank.scan(Keys::all()).collect().await.unwrap();
        kvs.iter().filter(|kv| !kv.value.is_empty()).map(|kv| number(&kv.value)).collect()
    };
    check_states(read, |values| (0..=1).contains(&(values[0] - values[1]))).await;
    writers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_range_deletes_and_rewinds_are_seen_whole() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (bank, _) = cluster.keyspace(&client, "bank", &["g", "t"]).await;
    let write = async {
        for turn in 0..i64::MAX {
            let put = |batch: Batch, key| batch.put(key, turn.to_string());
            let done = ACCOUNTS.into_iter().fold(bank.batch(), put).commit().await.unwrap();
            assert_eq!(done.parts, 1);
            let time = time_of(&bank, "z").await;
            assert_eq!(bank.delete_range(Keys::all(), Previous::Drop).await.unwrap().count, 4);
            let report = bank.rewind(Keys::all(), time).await.unwrap().apply().await.unwrap();
            assert_eq!((report.restored, report.is_divided), (4, false));
        }
    };
    let is_whole = |values: &[i64]| values.is_empty() || values == [values[0]; 4];
    tokio::select! {
        () = write => unreachable!("the writer does not end"),
        () = check_states(async || values(&bank, Keys::all()).await, is_whole) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_beyond_the_shards_of_a_transaction_say_so() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let keys = Vec::from_iter((100..165).map(|it| it.to_string()));
    let splits = Vec::from_iter(keys[1..].iter().map(String::as_str));
    let (bank, _) = cluster.keyspace(&client, "bank", &splits).await;
    let batch = keys.iter().fold(bank.batch(), |batch, key| batch.put(key.clone(), "1"));
    assert_eq!(batch.commit().await.unwrap().parts, 65);
    let refused = bank.delete_range(Keys::all(), Previous::Drop).await.unwrap_err();
    assert_eq!((refused.code, bank.scan(Keys::all()).count().await.unwrap()), (Code::TooLarge, 65));
    let said = done(&cluster, &["delete", "-k", "bank", "--all", "--yes"]).await;
    assert!(said.contains("deleted in batches") && said.contains("65 deleted"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_needs_only_the_shards_that_it_reads() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let mut spec = KeyspaceSpec::new("bank");
    (spec.replicas, spec.split_keys) = (Some(1), vec!["g".into(), "t".into()]);
    client.create_keyspace(&spec).await.unwrap();
    let bank = client.keyspace("bank");
    for account in ACCOUNTS {
        bank.put(account, "100").await.unwrap();
    }
    let shards = client.describe_keyspace("bank").await.unwrap().shards;
    let nodes: Vec<_> = shards.iter().map(|it| it.members[0].node.0 as usize).collect();
    assert!(!nodes[..2].contains(&nodes[2]), "the shards are on the nodes {nodes:?}");
    cluster.stop_node(nodes[2]).await;

    assert_eq!(values(&bank, Keys::between("a", "t")).await, [100; 3]);
    assert_eq!(bank.scan(Keys::all()).limit(1).collect().await.unwrap().len(), 1);
    let mut stale = bank.scan(Keys::all()).stale(None);
    assert_eq!(stale.next().await.unwrap().unwrap().key, "a");
    let impatient = bank.clone().with_timeout(Duration::from_secs(1));
    assert!(impatient.scan(Keys::all()).next().await.is_err());
    bank.put("a", "written after the pause").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_of_a_page_serves_only_its_own_range_and_keyspace() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (bank, _) = cluster.keyspace(&client, "bank", &["m"]).await;
    for account in ACCOUNTS {
        bank.put(account, "100").await.unwrap();
    }
    let mut kv = kv_clients(&cluster).remove(0);
    let (keyspace, start) = ("bank".to_owned(), Bytes::from("b"));
    let first = pb::RangeRequest { keyspace, start, end: ALL, limit: 1, ..Default::default() };
    let page = kv.range(first.clone()).await.unwrap().into_inner();
    bank.delete("z").await.unwrap();
    let next = pb::RangeRequest { snapshot: page.snapshot, limit: 0, ..first };
    let count = kv.range(pb::RangeRequest { count_only: true, ..next.clone() }).await;
    assert_eq!(count.unwrap().into_inner().count, 3);

    for (request, code) in [
        (pb::RangeRequest { start: "a".into(), ..next.clone() }, Code::InvalidArgument),
        (pb::RangeRequest { snapshot: "other".into(), ..next.clone() }, Code::InvalidArgument),
        (pb::RangeRequest { at_revision: 2, ..next.clone() }, Code::InvalidArgument),
        (pb::RangeRequest { keyspace: "default".into(), ..next.clone() }, Code::NotFound),
    ] {
        let status = kv.range(request).await.unwrap_err();
        assert_eq!(atoll_transport::status::from_status(&status).code, code, "{status}");
    }
}
