//! etcd's locks, leases and watches while leaders and clients are paused, killed and restarted.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use atoll_wire::etcd::{etcdserverpb as pb, mvccpb, v3lockpb};
use tokio::task::JoinSet;

use super::store::{SOON, Store, prefix, put, text};
use crate::harness::{Cluster, Signal, eventually, sized, within};

const LONG: Duration = Duration::from_secs(90);

pub(super) async fn stores(cluster: &Cluster) -> Vec<Store> {
    let mut stores = Vec::new();
    for node in cluster.all() {
        stores.push(Store::connect_lazily(&cluster.client_address(node)));
    }
    stores
}

/// Retries until the request succeeds, since nodes may be down.
async fn retry<T>(what: &str, ask: impl AsyncFnMut() -> Result<T, tonic::Status>) -> T {
    let mut ask = ask;
    eventually(what, LONG, async || {
        let asked = tokio::time::timeout(Duration::from_secs(10), ask()).await;
        asked.map_err(|_| "no answer".to_owned())?.map_err(|s| text(&s))
    })
    .await
}

async fn grant(store: &Store, ttl: i64) -> i64 {
    let grant = pb::LeaseGrantRequest { ttl, id: 0 };
    retry("a grant", async || Ok(store.lease().lease_grant(grant).await?.into_inner().id)).await
}

/// The store's current leader.
pub(super) async fn leader(stores: &[Store]) -> usize {
    eventually("the store has a leader", LONG, async || {
        for (n, store) in stores.iter().enumerate() {
            let ask = store.maintenance();
            let mut ask = ask;
            let status = ask.status(pb::StatusRequest {});
            let status = tokio::time::timeout(Duration::from_secs(5), status).await;
            if let Ok(Ok(status)) = status
                && status.get_ref().leader == n as u64 + 1
            {
                return Ok(n + 1);
            }
        }
        Err("no node is the leader".to_owned())
    })
    .await
}

/// A put that requires the lock's key to exist, which is how etcd's users fence writes.
fn fenced(key: &bytes::Bytes, created: i64, op: pb::PutRequest) -> pb::TxnRequest {
    let compare = pb::Compare {
        result: pb::compare::CompareResult::Equal as i32,
        target: pb::compare::CompareTarget::Create as i32,
        key: key.clone(),
        target_union: Some(pb::compare::TargetUnion::CreateRevision(created)),
        ..Default::default()
    };
    let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(op)) };
    pb::TxnRequest { compare: vec![compare], success: vec![op], ..Default::default() }
}

/// Known failures T26, T27, T30: a holder paused past its lease cannot write, the next waiter gets
/// the lock, and a paused leader grants it to no other client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_holder_and_leader_are_fenced() {
    let mut cluster = Cluster::start(3, &[]).await;
    let stores = stores(&cluster).await;
    let leads = leader(&stores).await;
    let (one, two) = (leads % 3, (leads + 1) % 3);
    // The holder sends no keepalives, like a paused process.
    let lease = grant(&stores[one], 2).await;
    let held = v3lockpb::LockRequest { name: "door".into(), lease };
    let held = stores[one].lock().lock(held).await.expect("a free lock").into_inner();
    let created = held.header.expect("a header").revision;
    let write = fenced(&held.key, created, put("guarded", "by the first"));
    let done = stores[one].kv().txn(write.clone()).await.expect("an answer").into_inner();
    assert!(done.succeeded, "it holds the lock: {done:?}");

    let next_lease = grant(&stores[two], 600).await;
    let mut client = stores[two].lock();
    let request = v3lockpb::LockRequest { name: "door".into(), lease: next_lease };
    let next = tokio::spawn(async move { client.lock(request).await });
    let place = format!("door/{next_lease:x}");
    eventually("it waits", LONG, async || {
        let place = value_at(&stores[one], &place).await.map_err(|s| text(&s))?;
        place.map(drop).ok_or_else(|| "its place is not there".to_owned())
    })
    .await;
    // Pause the leader for longer than the TTL; the others elect a new one.
    cluster.send(leads, Signal::Stop);
    let next = within("the next one has it", LONG, next).await.expect("no panic");
    cluster.send(leads, Signal::Continue);
    let next = next.expect("the lock").into_inner();
    assert_eq!(next.key, place);
    let done = retry("an answer", async || stores[one].kv().txn(write.clone()).await).await;
    assert!(!done.into_inner().succeeded, "it slept past its lease");
    let next_created = retry("the key", async || {
        let read = pb::RangeRequest { key: next.key.clone(), ..Default::default() };
        Ok(stores[two].kv().range(read).await?.into_inner().kvs[0].create_revision)
    })
    .await;
    assert!(next_created > created, "tokens never go back");
    let write = fenced(&next.key, next_created, put("guarded", "by the second"));
    let done = retry("an answer", async || stores[two].kv().txn(write.clone()).await).await;
    assert!(done.into_inner().succeeded);
    // The old holder's unlock must not release the new holder's lock.
    let unlock = v3lockpb::UnlockRequest { key: held.key };
    stores[one].lock().unlock(unlock).await.expect("nothing to do");
    let queue = stores[two].kv().range(prefix("door/")).await.expect("a range").into_inner();
    assert_eq!(queue.kvs.len(), 1, "the second still has it");
    // The resumed old leader returns the new value too.
    eventually("the old leader catches up", LONG, async || {
        let read = stores[leads - 1].kv().range(prefix("guarded")).await.map_err(|s| text(&s))?;
        let value = read.into_inner().kvs[0].value.clone();
        if value == "by the second" { Ok(()) } else { Err(format!("{value:?}")) }
    })
    .await;
    cluster.check_sound();
}

/// The value of `key`, if it exists.
async fn value_at(store: &Store, key: &str) -> Result<Option<String>, tonic::Status> {
    let read = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
    let found = store.kv().range(read).await?.into_inner().kvs.pop();
    Ok(found.map(|kv| String::from_utf8_lossy(&kv.value).into_owned()))
}

/// Known failure R1: every node serves reads locally, and none misses an acknowledged write:
/// neither a lagging follower nor a paused leader that was replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_write_is_visible_on_every_node() {
    let mut cluster = Cluster::start(3, &[]).await;
    let stores = stores(&cluster).await;
    let leads = leader(&stores).await;
    for n in 0..sized(150, 3_000) {
        let value = n.to_string();
        stores[n % 3].kv().put(put("news", &value)).await.expect("a put");
        let reads = stores.iter().map(|store| value_at(store, "news"));
        for (at, read) in reads.enumerate() {
            assert_eq!(read.await.expect("a read"), Some(value.clone()), "node {}", at + 1);
        }
    }
    // Pause the leader until its successor acknowledges a write, then read from it as it resumes.
    cluster.send(leads, Signal::Stop);
    let awake = &stores[leads % 3];
    retry("a put", async || awake.kv().put(put("news", "of the next leader")).await).await;
    let asked = retry("a read", async || value_at(&stores[leads - 1], "news").await);
    let wake = async { cluster.send(leads, Signal::Continue) };
    let (response, ()) = tokio::join!(asked, wake);
    assert_eq!(response.as_deref(), Some("of the next leader"));
    cluster.check_sound();
}

/// Known failure T29: killing the leader makes no lease expire early.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_shortens_no_lease() {
    const TTL: Duration = Duration::from_secs(4);
    let mut cluster = Cluster::start(3, &[]).await;
    let stores = stores(&cluster).await;
    let leads = leader(&stores).await;
    let other = &stores[leads % 3];
    let lease = grant(other, TTL.as_secs() as i64).await;
    // Measured from before the last renewal until the key's deletion is observed.
    let put = pb::PutRequest { lease, ..put("leased", "v") };
    other.kv().put(put).await.expect("a put");
    let (sender, requests) = tokio::sync::mpsc::channel(1);
    let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
    sender.send(pb::LeaseKeepAliveRequest { id: lease }).await.expect("an open stream");
    let renewed_at = Instant::now();
    let mut kept = other.lease().lease_keep_alive(requests).await.expect("a stream").into_inner();
    let kept = within("kept alive", SOON, kept.message()).await.expect("no end").expect("one");
    assert_eq!(kept.ttl, TTL.as_secs() as i64);
    cluster.kill_node(leads);
    eventually("the key goes in the end", LONG, async || {
        let read = other.kv().range(prefix("leased")).await.map_err(|s| text(&s))?;
        if read.into_inner().count == 0 { Ok(()) } else { Err("it is there".to_owned()) }
    })
    .await;
    assert!(renewed_at.elapsed() >= TTL, "it lived {:?} of {TTL:?}", renewed_at.elapsed());
    cluster.start_node(leads);
    cluster.node_ready(leads).await;
    cluster.check_sound();
}

async fn lock(store: Store, lease: i64) -> Result<bytes::Bytes, tonic::Status> {
    let request = v3lockpb::LockRequest { name: "door".into(), lease };
    store.lock().lock(request).await.map(|held| held.into_inner().key)
}

/// Retries on errors, without a timeout: cancelling a waiting call would lose its position.
async fn lock_with_retries(store: Store, lease: i64) -> bytes::Bytes {
    let begin = Instant::now();
    loop {
        match lock(store.clone(), lease).await {
            Ok(key) => return key,
            Err(status) => assert!(begin.elapsed() < LONG, "{}", text(&status)),
        }
        tokio::task::yield_now().await;
    }
}

/// A waiter whose node dies reconnects to another one and keeps its position.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_keep_their_place_when_they_come_back() {
    let mut cluster = Cluster::start(3, &[]).await;
    let stores = stores(&cluster).await;
    let leads = leader(&stores).await;
    let (dying, other) = (leads - 1, leads % 3);
    let mut leases = Vec::new();
    for _ in 0..4 {
        leases.push(grant(&stores[other], 600).await);
    }
    let mut held = lock(stores[other].clone(), leases[0]).await.expect("a free lock");
    let mut waiting = Vec::new();
    for (n, lease) in leases.iter().enumerate().skip(1) {
        waiting.push(tokio::spawn(lock(stores[dying].clone(), *lease)));
        eventually("it is in the queue", SOON, async || {
            let queue = stores[other].kv().range(prefix("door/")).await.map_err(|s| text(&s))?;
            let count = queue.into_inner().count;
            if count == n as i64 + 1 { Ok(()) } else { Err(format!("{count} are in it")) }
        })
        .await;
    }
    // After `kill -9` the waiters' keys stay in the queue.
    cluster.kill_node(leads);
    for waiter in waiting {
        let lost = within("its call ends", LONG, waiter).await.expect("no panic");
        lost.expect_err("its node is gone");
    }
    // They reconnect in reverse order.
    let mut waiting = BTreeMap::new();
    for lease in leases[1..].iter().rev() {
        waiting.insert(*lease, tokio::spawn(lock_with_retries(stores[other].clone(), *lease)));
    }
    for lease in &leases[1..] {
        let unlock = v3lockpb::UnlockRequest { key: held.clone() };
        retry("unlocked", async || stores[other].lock().unlock(unlock.clone()).await).await;
        let next = waiting.remove(lease).expect("it waits");
        held = within("it is its turn", LONG, next).await.expect("no panic");
        assert_eq!(held, format!("door/{lease:x}"), "in the order in which they came first");
        assert!(waiting.values().all(|waiter| !waiter.is_finished()), "one at a time");
    }
    cluster.start_node(leads);
    cluster.node_ready(leads).await;
    cluster.check_sound();
}

/// The events that one watcher received, in order.
#[derive(Default)]
struct Received {
    events: Vec<mvccpb::Event>,
    /// The last revision that is complete.
    through: i64,
}

impl Received {
    /// Checks that events are ordered, unique and atomic per revision.
    fn take(&mut self, response: &pb::WatchResponse, keys_per_txn: usize) {
        let events = response.decoded_events().expect("events");
        let mut by_revision: BTreeMap<i64, usize> = BTreeMap::new();
        for event in events {
            let kv = event.kv.as_ref().expect("a pair");
            assert!(kv.mod_revision > self.through, "duplicate or late event: {kv:?}");
            let last = self.events.last().and_then(|e| e.kv.as_ref()).map_or(0, |k| k.mod_revision);
            assert!(kv.mod_revision >= last, "out of order: {kv:?} after {last}");
            *by_revision.entry(kv.mod_revision).or_default() += 1;
            self.events.push(event);
        }
        for (revision, count) in by_revision {
            assert_eq!(count, keys_per_txn, "revision {revision} came in pieces");
            self.through = revision;
        }
        if !response.created && !response.canceled && response.events.is_empty() {
            // A progress notification: all events up to it were delivered.
            let mark = response.header.as_ref().expect("a header").revision;
            assert!(mark >= self.through, "a mark at {mark} behind {}", self.through);
            self.through = mark;
        }
    }
}

/// Watches up to a revision, resuming after the last event whenever the stream ends.
async fn watch_until(stores: Vec<Store>, first: usize, last: impl Fn() -> Option<i64>) -> Received {
    let mut received = Received::default();
    let mut turn = first;
    loop {
        let create = pb::WatchCreateRequest {
            key: "w/".into(),
            range_end: "w0".into(),
            start_revision: received.through + 1,
            progress_notify: true,
            ..Default::default()
        };
        let mut watches = stores[turn % stores.len()].watches();
        watches.create(create).await;
        while let Ok(Ok(Some(response))) =
            tokio::time::timeout(Duration::from_secs(8), watches.try_receive()).await
        {
            assert!(!response.canceled, "{response:?}");
            received.take(&response, 3);
            if last().is_some_and(|last| received.through >= last) {
                return received;
            }
        }
        turn += 1;
    }
}

/// Watches stay ordered, unique, complete, atomic, resumable and bookmarkable across failovers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_guarantees_hold_across_failovers() {
    let mut cluster = Cluster::start(3, &[]).await;
    let stores = stores(&cluster).await;
    leader(&stores).await;
    let last = std::sync::Arc::new(std::sync::atomic::AtomicI64::new(0));
    let mut watchers = JoinSet::new();
    for n in 0..6 {
        let (stores, last) = (stores.clone(), last.clone());
        let end = move || {
            let last = last.load(std::sync::atomic::Ordering::SeqCst);
            (last != 0).then_some(last)
        };
        watchers.spawn(watch_until(stores, n, end));
    }
    let mut written: Vec<i64> = Vec::new();
    let rounds = sized(2, 8);
    let per_round = sized(60, 500);
    for round in 0..rounds {
        for n in 0..per_round {
            let op = |key: &str| {
                let put = put(key, &format!("{round}/{n}"));
                pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
            };
            let success = ["w/a", "w/b", "w/c"].iter().map(|key| op(key)).collect();
            let txn = pb::TxnRequest { success, ..Default::default() };
            // A write without a response is not retried, since it may have been applied.
            let mut kv = stores[n % 3].kv();
            let asked = kv.txn(txn);
            if let Ok(Ok(done)) = tokio::time::timeout(Duration::from_secs(5), asked)
                .await
                .map(|answer| answer.map(|a| a.into_inner().header.expect("a header").revision))
            {
                written.push(done);
            }
        }
        let leads = leader(&stores).await;
        cluster.kill_node(leads);
        cluster.start_node(leads);
        cluster.node_ready(leads).await;
    }
    let end = retry("the last write", async || {
        let keys = ["w/a", "w/b", "w/c"].iter();
        let op = |key: &&str| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(put(key, "end"))),
        };
        let txn = pb::TxnRequest { success: keys.map(op).collect(), ..Default::default() };
        Ok(stores[0].kv().txn(txn).await?.into_inner().header.expect("a header").revision)
    })
    .await;
    written.push(end);
    last.store(end, std::sync::atomic::Ordering::SeqCst);
    let mut all = Vec::new();
    while let Some(received) =
        within("all watchers come to the end", LONG * 2, watchers.join_next()).await
    {
        all.push(received.expect("a watcher's word holds"));
    }
    assert!(written.len() > rounds * per_round / 2, "{} writes were answered", written.len());
    assert_all_received(&all, &written);
    cluster.check_sound();
}

/// Checks that all watchers received the same events, including every acknowledged write.
fn assert_all_received(all: &[Received], written: &[i64]) {
    let end = written.last().copied().expect("there is one");
    for received in all {
        let response: Vec<i64> = received
            .events
            .iter()
            .filter_map(|e| e.kv.as_ref())
            .map(|kv| kv.mod_revision)
            .collect();
        let is_told = |revision: &i64| response.binary_search(revision).is_ok();
        assert!(written.iter().all(is_told), "every acknowledged write is delivered");
        let upto = |received: &Received| -> Vec<mvccpb::Event> {
            let is_before =
                |e: &&mvccpb::Event| e.kv.as_ref().is_some_and(|kv| kv.mod_revision <= end);
            received.events.iter().filter(is_before).cloned().collect()
        };
        assert_eq!(upto(received), upto(&all[0]), "all watchers get the same events");
    }
}
