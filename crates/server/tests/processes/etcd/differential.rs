//! Sends the same random requests to etcd and Atoll and compares the responses field by field,
//! except for the server's identity. Revisions, leases and events are compared directly, since both
//! stores start at revision 1.

use atoll_base::Rng;
use atoll_wire::etcd::{etcdserverpb as pb, mvccpb};
use tonic::{Response, Status};

use super::peer::{Peer, program};
use super::random::{AnyRequest, RequestGenerator};
use super::store::{Store, Watches, prefix, text};
use super::ties::{untie, untie_all};
use crate::harness::{Cluster, sized};

const SEED: u64 = 20_261_122;
/// The suffix of the error for a transaction that writes a key twice.
const DUPLICATE_KEY: &str = "duplicate key given in txn request";
/// Requests of one sequence.
const REQUESTS: u64 = 25;

/// Sends a request and formats the response without the server's identity.
async fn ask(store: &Store, ask: AnyRequest) -> String {
    match ask {
        AnyRequest::Range(r) => said(store.kv().range(r.clone()).await, |a| {
            blank(&mut a.header);
            untie(&r, a);
        }),
        AnyRequest::Put(r) => said(store.kv().put(r).await, |a| blank(&mut a.header)),
        AnyRequest::Delete(r) => said(store.kv().delete_range(r).await, |a| blank(&mut a.header)),
        AnyRequest::Txn(r) => said(store.kv().txn(r.clone()).await, |a| {
            blank(&mut a.header);
            untie_all(&r, a);
        }),
        AnyRequest::Compact(r) => said(store.kv().compact(r).await, |a| blank(&mut a.header)),
        AnyRequest::Grant(r) => said(store.lease().lease_grant(r).await, |a| blank(&mut a.header)),
        AnyRequest::Revoke(r) => {
            said(store.lease().lease_revoke(r).await, |a| blank(&mut a.header))
        }
        AnyRequest::TimeToLive(r) => said(store.lease().lease_time_to_live(r).await, |a| {
            blank(&mut a.header);
            a.keys.sort();
            // Both have just been granted for hours.
            a.ttl = a.ttl.min(1);
        }),
        AnyRequest::Leases(r) => said(store.lease().lease_leases(r).await, |a| {
            blank(&mut a.header);
            a.leases.sort_by_key(|l| l.id);
        }),
    }
}

fn said<T: std::fmt::Debug>(
    answer: Result<Response<T>, Status>,
    blank: impl FnOnce(&mut T),
) -> String {
    match answer {
        Ok(answer) => {
            let mut answer = answer.into_inner();
            blank(&mut answer);
            format!("{answer:?}")
        }
        Err(status) => text(&status),
    }
}

fn blank(header: &mut Option<pb::ResponseHeader>) {
    let header = header.as_mut().expect("every answer has a header");
    (header.cluster_id, header.member_id, header.raft_term) = (0, 0, 0);
}

async fn revision(store: &Store) -> i64 {
    let answer = store.kv().range(prefix("a")).await.expect("a range").into_inner();
    answer.header.expect("a header").revision
}

/// A watch's events up to revision `last`, regardless of batching.
async fn events(watches: &mut Watches, last: i64) -> (Vec<mvccpb::Event>, Option<(i64, i64)>) {
    let mut all = Vec::new();
    loop {
        let answer = watches.receive().await;
        assert!(!answer.created, "one watch was asked for");
        if answer.canceled {
            return (all, Some((answer.compact_revision, answer.watch_id)));
        }
        all.extend(answer.decoded_events().expect("events"));
        let is_last = |e: &mvccpb::Event| e.kv.as_ref().is_some_and(|kv| kv.mod_revision >= last);
        if all.iter().any(is_last) {
            return (all, None);
        }
    }
}

/// At the oldest retained revision, Atoll reports previous values and deletions that etcd has
/// dropped. Removes those from Atoll's events, unless etcd reported them too.
fn remove_compacted_events(etcd: &[mvccpb::Event], atoll: &mut Vec<mvccpb::Event>) {
    let at = |e: &mvccpb::Event| e.kv.as_ref().map_or(0, |kv| kv.mod_revision);
    let oldest = atoll.first().map_or(0, at);
    if etcd.first().is_some_and(|first| at(first) > oldest) {
        let is_delete = |e: &mvccpb::Event| e.r#type == mvccpb::event::EventType::Delete as i32;
        atoll.retain(|e| !(is_delete(e) && at(e) == oldest));
    }
    for (theirs, ours) in etcd.iter().zip(atoll) {
        let is_first = theirs.kv.as_ref().is_some_and(|kv| kv.create_revision == kv.mod_revision);
        if theirs.prev_kv.is_none() && !is_first {
            ours.prev_kv = None;
        }
    }
}

/// Starts the same watch on both stores.
async fn start(stores: &[Store; 2], request: &pb::WatchCreateRequest) -> Vec<Watches> {
    let mut both = Vec::new();
    for store in stores {
        let mut watches = store.watches();
        watches.create(request.clone()).await;
        let created = watches.receive().await;
        assert!(created.created && !created.canceled, "{created:?}");
        both.push(watches);
    }
    both
}

fn watch_request(generator: &mut RequestGenerator, start_revision: i64) -> pb::WatchCreateRequest {
    let (mut key, mut range_end) = generator.keys();
    let is_empty = !range_end.is_empty() && range_end != [0][..] && range_end <= key;
    if key.is_empty() || is_empty {
        (key, range_end) = (vec![0].into(), vec![0].into());
    }
    let filters = match generator.rng.below(4) {
        0 => vec![pb::watch_create_request::FilterType::Noput as i32],
        1 => vec![pb::watch_create_request::FilterType::Nodelete as i32],
        _ => Vec::new(),
    };
    let prev_kv = generator.rng.chance(1, 2);
    pb::WatchCreateRequest {
        key,
        range_end,
        start_revision,
        filters,
        prev_kv,
        fragment: generator.rng.chance(1, 4),
        ..Default::default()
    }
}

/// Puts and deletes the first key of the range, so that the watch gets a final event under any
/// filter. Returns that event's revision.
async fn close(stores: &[Store; 2], request: &pb::WatchCreateRequest) -> i64 {
    let mut last = 0;
    for store in stores {
        let put = pb::PutRequest { key: request.key.clone(), ..Default::default() };
        store.kv().put(put).await.expect("a put");
        let key = request.key.clone();
        let delete = pb::DeleteRangeRequest { key, ..Default::default() };
        let deleted = store.kv().delete_range(delete).await.expect("a deletion").into_inner();
        last = deleted.header.expect("a header").revision;
    }
    let no_delete = pb::watch_create_request::FilterType::Nodelete as i32;
    if request.filters.contains(&no_delete) { last - 1 } else { last }
}

async fn sequence(stores: &[Store; 2], seed: u64) -> u64 {
    let revision_now = revision(&stores[0]).await;
    let mut generator =
        RequestGenerator { rng: Rng::new(seed), revision: revision_now, compacted: 2 };
    // The compacted revision is unknown here; both stores reject older ones alike.
    generator.compacted = (revision_now - 30).max(2);
    let live = watch_request(&mut generator, 0);
    let mut live_watches = start(stores, &live).await;
    let (mut compared, mut duplicates) = (0, 0);
    for step in 0..REQUESTS {
        let one = generator.next();
        let atoll = ask(&stores[1], one.clone()).await;
        if atoll.ends_with(DUPLICATE_KEY) {
            // Atoll rejected it. etcd misses some duplicates (see docs/etcd.md) and would apply
            // them, so the stores would diverge.
            duplicates += 1;
            continue;
        }
        let etcd = ask(&stores[0], one.clone()).await;
        assert_eq!(
            etcd, atoll,
            "seed {seed}, request {step}: {one:#?}\nleft is etcd's answer, right is Atoll's"
        );
        generator.revision = revision(&stores[0]).await;
        compared += 1;
    }
    let last = close(stores, &live).await;
    let mut response =
        [events(&mut live_watches[0], last).await, events(&mut live_watches[1], last).await];
    let [etcd, atoll] = &mut response;
    remove_compacted_events(&etcd.0, &mut atoll.0);
    assert_eq!(response[0], response[1], "seed {seed}: live watch {live:#?}");

    let from = generator.past().max(1);
    let past = watch_request(&mut generator, from);
    let last = close(stores, &past).await;
    let mut past_watches = start(stores, &past).await;
    let mut response =
        [events(&mut past_watches[0], last).await, events(&mut past_watches[1], last).await];
    let [etcd, atoll] = &mut response;
    remove_compacted_events(&etcd.0, &mut atoll.0);
    assert_eq!(response[0], response[1], "seed {seed}: watch of the past {past:#?}");
    assert!(duplicates < REQUESTS, "seed {seed}: there was nothing else to compare");
    compared + 2
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_and_atoll_answer_alike() {
    let Some(binary) = program("etcd", "ETCD_BIN") else { return };
    let peer = Peer::start(&binary).await;
    let mut cluster = Cluster::start(1, &[]).await;
    let stores =
        [Store::connect(&peer.address).await, Store::connect(&cluster.client_address(1)).await];
    let number = |name: &str| std::env::var(name).ok().and_then(|v| v.parse::<u64>().ok());
    let first = number("ATOLL_TEST_SEED").unwrap_or(SEED);
    let sequences = number("ATOLL_TEST_SEQUENCES").unwrap_or(sized(10, 3000));
    let mut compared = 0;
    for seed in first..first + sequences {
        compared += sequence(&stores, seed).await;
    }
    assert!(compared >= sequences * REQUESTS / 2, "{compared} answers of {sequences} sequences");
    eprintln!("{compared} answers of {sequences} sequences were alike");
    cluster.check_sound();
}
