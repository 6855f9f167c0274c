//! Client tests against a fake cluster with injected faults.

#![allow(clippy::unwrap_used, reason = "tests panic on unexpected errors")]

use std::collections::BTreeSet;
use std::time::Duration;

use crate::fake::{Fake, Fault};
use atoll_api::{Command, CommandId, Op};
use atoll_base::{ClientId, ClusterFormat, Sequence};
use atoll_client::{
    Bytes, Code, Copies, EventKind, Failure, Happened, Keys, Keyspace, KeyspaceSpec, NewMessage,
    Options, Previous, Protocol, PutOp, ReadOptions, Revision, ShardId, when,
};
use atoll_cluster::RequestBody;

fn short() -> Options {
    Options { timeout: Duration::from_secs(5), ..Options::default() }
}

async fn split(fake: &Fake) -> atoll_client::Client {
    let client = fake.client().await;
    let mut spec = KeyspaceSpec::new("split");
    spec.split_keys = ["f", "m", "t"].map(Bytes::from).to_vec();
    client.create_keyspace(&spec).await.unwrap();
    client
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[tokio::test]
async fn keys_are_written_read_and_deleted() {
    let client = Fake::new(3).client().await;
    let keys = client.keyspace("default");
    assert_eq!(keys.get("a").await.unwrap(), None);
    let first = keys.put("a", "1").await.unwrap();
    keys.put("a", "2").await.unwrap();
    let kv = keys.get("a").await.unwrap().unwrap();
    assert_eq!((&kv.value[..], kv.version), (&b"2"[..], 2));
    let options = ReadOptions { at: Some(first.revision), ..ReadOptions::default() };
    assert_eq!(keys.get_with("a", options).await.unwrap().kv.unwrap().value, "1");
    let deleted = keys.delete_with("a", Previous::Return).await.unwrap();
    assert_eq!((deleted.count, &deleted.previous[0].value[..]), (1, &b"2"[..]));
    assert!(!keys.delete("a").await.unwrap());
}

#[tokio::test]
async fn keyspace_lookup_follows_create_and_drop() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let failure = client.keyspace("nope").get("a").await.unwrap_err();
    assert_eq!((failure.code, failure.happened), (Code::NotFound, Happened::No));
    let other = fake.builder(2).connect().await.unwrap();
    other.create_keyspace(&KeyspaceSpec::new("nope")).await.unwrap();
    assert_eq!(client.keyspace("nope").get("a").await.unwrap(), None);
    let failure = client.create_keyspace(&KeyspaceSpec::new("nope")).await.unwrap_err();
    assert_eq!(failure.code, Code::AlreadyExists);
    other.drop_keyspace("nope").await.unwrap();
    assert_eq!(other.keyspace("nope").get("a").await.unwrap_err().code, Code::NotFound);
    let names: Vec<String> =
        client.keyspaces().await.unwrap().into_iter().map(|k| k.keyspace.name).collect();
    assert_eq!(names, ["default", "system"]);
}

#[tokio::test]
async fn client_with_an_old_epoch_finds_the_leader_without_the_catalog() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    fake.move_leader(2, 3);
    fake.change_unnoticed(2);
    fake.filter(|it| (it.shard == ShardId::SYSTEM).then_some(Fault::Refuse(Code::NoLeader)));
    client.keyspace("default").put("a", "1").await.unwrap();
}

#[tokio::test]
async fn redirect_updates_the_cached_leader() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let keys = client.keyspace("default");
    for leader in [3, 1, 2] {
        fake.move_leader(2, leader);
        keys.put("a", "1").await.unwrap();
        let before: Vec<u64> = (1..=3).map(|n| fake.requests(n)).collect();
        keys.put("a", "2").await.unwrap();
        let after: Vec<u64> = (1..=3).map(|n| fake.requests(n)).collect();
        let requests: u64 = after.iter().sum::<u64>() - before.iter().sum::<u64>();
        assert_eq!(requests, 1, "leader {leader} is known");
    }
}

#[tokio::test]
async fn lost_response_is_retried_exactly_once() {
    let fake = Fake::new(3);
    let client = fake.client_with(short()).await;
    let keys = client.keyspace("default");
    keys.put("a", "0").await.unwrap();
    fake.fault(Fault::Disconnect);
    let put = keys.put("a", "1").await.unwrap();
    let kv = keys.get("a").await.unwrap().unwrap();
    assert_eq!((kv.version, kv.mod_revision), (2, put.revision), "applied once");
    let commands = fake.applied();
    assert_eq!(commands.len(), 3);
    let (sent, again) = (commands[1].id.unwrap(), commands[2].id.unwrap());
    assert_eq!((sent.client, sent.sequence), (again.client, again.sequence));
}

/// One write of each kind, by number. The last two need a leaderless keyspace.
async fn write_of_kind(kind: u32, keys: &Keyspace) -> Result<(), Failure> {
    let (key, ttl) = (Bytes::from("a"), Duration::from_secs(60));
    let put = || Op::Put(PutOp { key: key.clone(), ..PutOp::default() });
    let sequence = Sequence(1);
    let id = Some(CommandId {
        client: ClientId(7),
        sequence,
        first_unacknowledged: sequence,
        checksum: None,
    });
    match kind {
        0 => keys.put("a", "1").await.map(drop),
        1 => keys.put_with_ttl("a", "1", ttl).await.map(drop),
        2 => keys.delete("a").await.map(drop),
        3 => keys.delete_range(Keys::prefix("a"), Previous::Drop).await.map(drop),
        4 => keys.batch().put("a", "1").put("b", "1").commit().await.map(drop),
        5 => keys.txn().put("a", "1").commit().await.map(drop),
        6 => keys.carry_out(&key, Command { id, op: put() }).await.map(drop),
        7 => keys.carry_out(&key, Command::anonymous(put())).await.map(drop),
        8 => keys.stream("s").publish(NewMessage::default()).await.map(drop),
        9 => keys.grant_lease(None, None, (ttl, Duration::ZERO)).await.map(drop),
        10 => keys.lock("l").acquire().await.map(drop),
        11 => keys.clone().copies(Copies::Quorum).put("a", "1").await.map(drop),
        _ => keys.add("a", 1).await.map(drop),
    }
}

#[tokio::test(start_paused = true)]
async fn write_with_a_lost_response_may_have_happened_when_its_keyspace_is_gone() {
    for (kind, is_renamed) in (0..=12).flat_map(|kind| [(kind, false), (kind, true)]) {
        let fake = Fake::new(3);
        let client = fake.client().await;
        let protocol = if kind < 11 { Protocol::Raft } else { Protocol::Leaderless };
        let spec = KeyspaceSpec { protocol, shards: Some(1), ..KeyspaceSpec::new("old") };
        client.create_keyspace(&spec).await.unwrap();
        let (sender, mut attempts) = tokio::sync::mpsc::channel(1);
        fake.filter(move |request| match &request.body {
            _ if request.shard == ShardId::SYSTEM => None,
            // The session of the lock.
            RequestBody::Command(Command { op: Op::Lease(_), .. }) if kind == 10 => None,
            RequestBody::Command(_) | RequestBody::Leaderless(_) => {
                let _ = sender.try_send(());
                Some(Fault::Refuse(Code::Indeterminate))
            }
            _ => None,
        });
        let remove = async {
            attempts.recv().await;
            match is_renamed {
                true => client.rename_keyspaces(&[("old".into(), "new".into())]).await,
                false => client.drop_keyspace("old").await,
            }
        };
        let keys = client.keyspace("old");
        let (lost, removed) = tokio::join!(write_of_kind(kind, &keys), remove);
        removed.unwrap();
        assert_eq!(lost.unwrap_err().happened, Happened::Maybe, "kind {kind}, {is_renamed}");
        let unsent = write_of_kind(kind, &keys).await.unwrap_err();
        assert_eq!((unsent.code, unsent.happened), (Code::NotFound, Happened::No), "kind {kind}");
    }
}

#[tokio::test]
async fn transient_errors_are_retried() {
    let fake = Fake::new(1);
    let keys = fake.client_with(short()).await.keyspace("default");
    for code in [Code::NoLeader, Code::Overloaded, Code::NotLeader, Code::Indeterminate] {
        fake.fault(Fault::Refuse(code));
        keys.put("a", "1").await.unwrap();
    }
    assert_eq!(keys.get("a").await.unwrap().unwrap().version, 4);
    fake.fault(Fault::Refuse(Code::PreconditionFailed));
    let failure = keys.put("a", "1").await.unwrap_err();
    assert_eq!((failure.code, failure.happened), (Code::PreconditionFailed, Happened::No));
}

#[tokio::test]
async fn timeout_reports_whether_the_write_happened() {
    let fake = Fake::new(1);
    let keys = fake.client().await.keyspace("default").with_timeout(Duration::from_millis(60));
    fake.fault(Fault::DropResponse);
    let failure = keys.put("a", "1").await.unwrap_err();
    assert_eq!((failure.code, failure.happened), (Code::DeadlineExceeded, Happened::Maybe));
    fake.down(1);
    let failure = keys.put("a", "1").await.unwrap_err();
    assert_eq!((failure.code, failure.happened), (Code::DeadlineExceeded, Happened::No));
    fake.up(1);
    let patient = keys.with_timeout(Duration::from_secs(5));
    assert_eq!(patient.get("a").await.unwrap().unwrap().version, 1);
}

#[tokio::test]
async fn shared_connections_apply_each_write_once() {
    let fake = Fake::new(3);
    let client = fake.client_with(short()).await;
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..100 {
        let keys = client.keyspace("default");
        tasks.spawn(async move {
            for i in 0..20 {
                keys.put(format!("k{task}"), format!("{i}")).await?;
            }
            Ok::<(), Failure>(())
        });
        if task % 10 == 0 {
            fake.fault(Fault::Disconnect);
        }
    }
    while let Some(done) = tasks.join_next().await {
        done.unwrap().unwrap();
    }
    let all = client.keyspace("default").scan(Keys::all()).collect().await.unwrap();
    assert_eq!(all.len(), 100);
    assert!(all.iter().all(|kv| kv.version == 20 && kv.value == "19"), "each exactly once");
}

#[tokio::test]
async fn dropped_call_acknowledges_its_id() {
    let fake = Fake::new(1);
    let keys = fake.client().await.keyspace("default");
    keys.put("a", "0").await.unwrap();
    for _ in 0..300 {
        fake.fault(Fault::DropResponse);
        let call = keys.put("a", "1");
        assert!(tokio::time::timeout(Duration::from_millis(1), call).await.is_err());
    }
    fake.clear_faults(); // some calls were dropped before they left
    keys.put("a", "2").await.unwrap();
    let id = fake.applied().last().unwrap().id.unwrap();
    assert_eq!(id.sequence, id.first_unacknowledged);
}

#[tokio::test]
async fn scans_go_through_shards_in_order_in_both_directions() {
    let fake = Fake::new(3);
    let keys = split(&fake).await.keyspace("split");
    let names: Vec<String> = ('a'..='z').flat_map(|c| [format!("{c}1"), format!("{c}2")]).collect();
    let mut batch = keys.batch();
    for name in &names {
        batch = batch.put(name.clone(), "v");
    }
    let done = batch.commit().await.unwrap();
    assert_eq!((done.changes, done.parts), (52, 1));
    let got = |kvs: Vec<atoll_client::KeyValue>| -> Vec<String> {
        kvs.into_iter().map(|kv| text(&kv.key)).collect()
    };
    for page in [1, 3, 1000] {
        let scan = keys.scan(Keys::all()).page_keys(page);
        assert_eq!(got(scan.collect().await.unwrap()), names);
        let scan = keys.scan(Keys::all()).page_keys(page).descending();
        let backward: Vec<String> = names.iter().rev().cloned().collect();
        assert_eq!(got(scan.collect().await.unwrap()), backward);
        let scan = keys.scan(Keys::between("e2", "n")).page_keys(page).descending().limit(5);
        assert_eq!(got(scan.collect().await.unwrap()), ["m2", "m1", "l2", "l1", "k2"]);
    }
    assert_eq!(keys.scan(Keys::prefix("m")).count().await.unwrap(), 2);
    assert_eq!(keys.scan(Keys::all()).count().await.unwrap(), 52);
    let deleted = keys.delete_range(Keys::between("b", "y"), Previous::Drop).await.unwrap();
    assert_eq!((deleted.count, deleted.revisions.len()), (46, 0));
    let left = keys.scan(Keys::all()).keys_only().collect().await.unwrap();
    assert_eq!(got(left), ["a1", "a2", "y1", "y2", "z1", "z2"]);
}

#[tokio::test]
async fn scans_show_one_moment_of_the_shards_that_they_read_ahead() {
    for has_regions in [false, true] {
        let fake = Fake::new(3);
        if has_regions {
            (1..=3).for_each(|node| fake.set_region(node, "eu"));
        }
        let keys = split(&fake).await.keyspace("split");
        for key in ["a", "g", "n1", "n2", "u"] {
            keys.put(key, "old").await.unwrap();
        }
        let mut scan = keys.scan(Keys::all());
        for key in ["a", "g"] {
            assert_eq!(scan.next().await.unwrap().unwrap().key, key);
        }
        // This lets the early requests finish.
        keys.get("u").await.unwrap();
        keys.put("u", "new").await.unwrap();
        let rest = scan.collect().await.unwrap();
        assert_eq!(rest.iter().map(|kv| text(&kv.key)).collect::<Vec<_>>(), ["n1", "n2", "u"]);
        assert_eq!(rest[2].value, "old");
        // The early page of the third shard has more keys than the limit leaves.
        let first = keys.scan(Keys::all()).limit(3).collect().await.unwrap();
        assert_eq!(first.iter().map(|kv| text(&kv.key)).collect::<Vec<_>>(), ["a", "g", "n1"]);
    }
}

#[tokio::test]
async fn a_scan_reads_a_shard_at_one_revision() {
    let fake = Fake::new(1);
    let keys = fake.client().await.keyspace("default");
    for key in ["a", "b", "c"] {
        keys.put(key, "old").await.unwrap();
    }
    let mut scan = keys.scan(Keys::all()).page_keys(1);
    assert_eq!(scan.next().await.unwrap().unwrap().key, "a");
    keys.put("b", "new").await.unwrap();
    keys.put("aa", "new").await.unwrap();
    assert_eq!(scan.next().await.unwrap().unwrap().value, "old");
    assert_eq!(scan.next().await.unwrap().unwrap().key, "c");
    assert_eq!(scan.next().await.unwrap(), None);
}

#[tokio::test]
async fn transactions_compare_before_they_change() {
    let fake = Fake::new(3);
    let keys = split(&fake).await.keyspace("split");
    let create = || keys.txn().when(when::missing("a")).put("a", "1").otherwise().get("a").commit();
    assert!(create().await.unwrap().succeeded);
    let second = create().await.unwrap();
    assert!(!second.succeeded);
    let at = Revision(second.revision.0);
    let swapped = keys.txn().when(when::unchanged_since("a", at)).put("a", "2").commit();
    assert!(swapped.await.unwrap().succeeded);
    let wide = keys.txn().delete(Keys::from("a")).commit().await.unwrap();
    assert!(wide.succeeded);
    assert_eq!(keys.get("a").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn old_watch_survives_a_lost_connection() {
    let fake = Fake::new(3);
    let client = fake.client_with(short()).await;
    client.create_keyspace(&KeyspaceSpec::new("old")).await.unwrap();
    let keys = client.keyspace("old");
    let mut watch = keys.watch(Keys::all()).start().await.unwrap();
    // Longer than the client's timeout, then longer than the deadline of a reconnect.
    for age in [2 * short().timeout, Duration::from_secs(48 * 3600)] {
        tokio::time::advance(age).await;
        fake.disconnect();
        let put = keys.put("a", "v").await.unwrap();
        let changes = watch.next().await.unwrap().unwrap();
        assert_eq!(changes.events[0].revision, put.revision);
    }
}

#[tokio::test]
async fn watch_survives_reconnects_and_leader_changes() {
    let fake = Fake::new(3);
    let client = split(&fake).await;
    let keys = client.keyspace("split");
    let mut watch = keys.watch(Keys::all()).start().await.unwrap();
    assert_eq!(watch.from().len(), 4);
    let writer = async {
        for round in 0..40_u64 {
            for first in ["a", "g", "n", "u"] {
                keys.put(format!("{first}{round}"), "v").await.unwrap();
            }
            if round % 8 == 3 {
                fake.disconnect();
            }
            if round % 8 == 5 {
                for shard in 3..=6 {
                    fake.move_leader(shard, round % 3 + 1);
                }
            }
            tokio::task::yield_now().await;
        }
    };
    let mut seen = Vec::new();
    let reader = async {
        while seen.len() < 160 {
            let changes = watch.next().await.unwrap().unwrap();
            for event in changes.events {
                assert!(matches!(event.kind, EventKind::Put(_)));
                assert!(event.revision <= changes.through);
                seen.push((changes.shard, event.revision, text(&event.key)));
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(20), async { tokio::join!(writer, reader) })
        .await
        .expect("every change is delivered");
    let distinct: BTreeSet<&String> = seen.iter().map(|(_, _, key)| key).collect();
    assert_eq!(distinct.len(), 160, "none lost, none twice");
    for shard in 3..=6 {
        let revisions: Vec<Revision> =
            seen.iter().filter(|(s, ..)| *s == ShardId(shard)).map(|(_, r, _)| *r).collect();
        assert!(revisions.is_sorted(), "shard {shard}: {revisions:?}");
    }
}

#[tokio::test]
async fn slow_watch_restarts_without_losing_events() {
    let fake = Fake::new(1);
    let options = Options { watch_bytes_max: 500, ..short() };
    let keys = fake.client_with(options).await.keyspace("default");
    let mut watch = keys.watch(Keys::prefix("k")).start().await.unwrap();
    for i in 0..200 {
        keys.put(format!("k{i}"), "0123456789").await.unwrap();
    }
    for i in 0..200 {
        let mut events = Vec::new();
        while events.is_empty() {
            let next = tokio::time::timeout(Duration::from_secs(10), watch.next());
            events = next.await.expect("in time").unwrap().unwrap().events;
        }
        for (offset, event) in events.iter().enumerate() {
            assert_eq!(text(&event.key), format!("k{}", i + offset), "in order");
        }
        if events.len() > 1 {
            return check_rest(watch, i + events.len()).await;
        }
    }
}

async fn check_rest(mut watch: atoll_client::Watch, from: usize) {
    let mut next = from;
    while next < 200 {
        let wait = tokio::time::timeout(Duration::from_secs(10), watch.next());
        for event in wait.await.expect("in time").unwrap().unwrap().events {
            assert_eq!(text(&event.key), format!("k{next}"));
            next += 1;
        }
    }
}

#[tokio::test]
async fn compacted_history_ends_a_watch() {
    let fake = Fake::new(1);
    let keys = fake.client().await.keyspace("default");
    for i in 0..10 {
        keys.put("a", format!("{i}")).await.unwrap();
    }
    fake.compact(2, Revision(8));
    let mut watch = keys.watch(Keys::one("a")).from(Revision(2)).start().await.unwrap();
    let failure = watch.next().await.unwrap().unwrap_err();
    assert_eq!(failure.code, Code::Compacted);
    assert!(failure.message.contains("revision 2"), "{failure}");
    assert!(watch.next().await.is_none());
    let mut watch = keys.watch(Keys::one("a")).from(Revision(9)).start().await.unwrap();
    assert_eq!(watch.next().await.unwrap().unwrap().events.len(), 3);
}

#[tokio::test]
async fn unreachable_cluster_is_reported_with_its_cause() {
    let fake = Fake::new(3);
    fake.down(2);
    let options = Options { timeout: Duration::from_millis(100), ..Options::default() };
    let refused = fake.builder(2).options(options).connect().await;
    assert_eq!(refused.err().unwrap().code, Code::Unreachable);
    let client = fake.builder(2).options(short()).start().unwrap();
    fake.up(2);
    client.keyspace("default").put("a", "1").await.unwrap();
}

#[tokio::test]
async fn status_lists_live_and_unreachable_nodes() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    fake.down(3);
    let status = client.cluster_status().await.unwrap();
    assert_eq!((status.cluster_id, status.nodes.len()), (1, 3));
    assert_eq!(status.nodes[0].replicas.as_ref().unwrap().len(), 2);
    assert_eq!(status.nodes[2].replicas.as_ref().unwrap_err().code, Code::Unreachable);
    client.transfer_leader(ShardId(2), atoll_client::NodeId(1)).await.unwrap();
    client.keyspace("default").put("a", "1").await.unwrap();
    let status = client.cluster_status().await.unwrap();
    let shard = status.nodes[0].replicas.as_ref().unwrap().iter().find(|r| r.shard.0 == 2);
    assert_eq!(shard.unwrap().state, "leader");
}

#[tokio::test(start_paused = true)]
async fn batch_has_no_effect_only_if_no_part_has_one() {
    let refusal = Fault::Refuse(Code::TooLarge);
    for (second, happened) in [(refusal, Happened::No), (Fault::DropResponse, Happened::Maybe)] {
        let fake = Fake::new(3);
        let keyspace = split(&fake).await.keyspace("split");
        fake.fault(refusal);
        (0..1000).for_each(|_| fake.fault(second));
        let batch = keyspace.batch().shard_by_shard().put("a", "1").put("z", "1");
        assert_eq!(batch.commit().await.unwrap_err().happened, happened);
    }
}

#[tokio::test(start_paused = true)]
async fn range_delete_that_fails_in_a_later_shard_deletes_nothing() {
    let fake = Fake::new(3);
    let keyspace = split(&fake).await.keyspace("split");
    keyspace.put("a", "1").await.unwrap();
    let last = keyspace.put("z", "1").await.unwrap().shard;
    fake.filter(move |request| (request.shard == last).then_some(Fault::Refuse(Code::TooLarge)));
    for start in ["z", "a"] {
        let failure = keyspace.delete_range(Keys::from(start), Previous::Drop).await.unwrap_err();
        assert_eq!(failure.happened, Happened::No);
    }
    assert!(keyspace.get("a").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn leaderless_requests_prefer_a_seed_given_as_a_url() {
    let fake = Fake::new(3);
    let protocol = Protocol::Leaderless;
    let spec = KeyspaceSpec { protocol, ..KeyspaceSpec::new("carts") };
    fake.filter(|it| (it.shard != ShardId::SYSTEM).then_some(Fault::Refuse(Code::TooLarge)));
    fake.client().await.create_keyspace(&spec).await.unwrap();
    for node in 1..=3 {
        let builder = atoll_client::Client::builder().links(std::sync::Arc::new(fake.clone()));
        let client = builder.addresses([format!("http://node{node}:1/")]).connect().await.unwrap();
        // The client's watch of the catalog starts meanwhile and must not be counted.
        client.keyspace("carts").get("a").await.unwrap_err();
        let before = fake.requests(node);
        client.keyspace("carts").get("a").await.unwrap_err();
        assert!(fake.requests(node) > before, "node {node}");
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_of_an_earlier_release_is_refused_at_once() {
    let fake = Fake::new(3);
    fake.set_format(ClusterFormat::OLDEST.0 - 1);
    let began = tokio::time::Instant::now();
    let refusal = fake.builder(1).connect().await.map(drop).unwrap_err();
    assert_eq!(refusal.code, Code::Unsupported);
    assert!(refusal.message.contains("upgrade the cluster"), "{refusal}");
    assert!(began.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn failed_merge_leaves_no_pin() {
    let fake = Fake::new(4);
    let client = split(&fake).await;
    let right = client.keyspace("split").put("m", "1").await.unwrap().shard;
    let before = client.catalog();
    // The fake's replicas never report that they are closed.
    let failure = tokio::select! {
        merged = client.merge("split", "m") => merged.unwrap_err(),
        () = atoll_client::Balancer::new(fake.client().await, "etcd").run() => unreachable!(),
    };
    assert!(failure.message.contains("was cancelled"), "{failure}");
    assert_eq!(client.operations().await.unwrap().len(), 1);
    let after = client.newest_catalog().await.unwrap();
    let [old, new] = [&before, &after].map(|it| &it.live_shard(right).unwrap().members);
    assert_ne!(old, new, "{failure}");
    assert_eq!(after.balance().shard(right), before.balance().shard(right));
}

#[tokio::test]
async fn write_to_a_silent_leader_moves_to_its_successor() {
    let fake = Fake::new(3);
    let keys = fake.client().await.keyspace("default");
    fake.move_leader(2, 1);
    keys.put("a", "1").await.unwrap();
    let applied = fake.applied().len();
    fake.fault(Fault::DropResponse);
    let elect = async {
        while fake.applied().len() == applied {
            tokio::task::yield_now().await;
        }
        fake.move_leader(2, 3);
    };
    tokio::join!(keys.put("a", "2"), elect).0.unwrap();
    assert_eq!(keys.get("a").await.unwrap().unwrap().version, 2, "it was applied once");
}

#[tokio::test]
async fn slow_call_to_a_responsive_leader_polls_no_other_node() {
    let fake = Fake::new(3);
    let keys = fake.client().await.keyspace("default");
    fake.move_leader(2, 1);
    keys.put("a", "1").await.unwrap();
    let before = fake.requests(3);
    fake.fault(Fault::DropResponse);
    keys.with_timeout(Duration::from_secs(1)).put("a", "2").await.unwrap_err();
    assert_eq!(fake.requests(3), before);
}

#[tokio::test(start_paused = true)]
async fn leader_without_an_address_does_not_keep_the_client_at_a_dead_voter() {
    let fake = Fake::new(3);
    let keys = fake.client().await.keyspace("default").with_timeout(Duration::from_secs(2));
    fake.move_leader(2, 9);
    keys.put("a", "1").await.unwrap_err();
    fake.down(1);
    fake.move_leader(2, 3);
    keys.put("a", "2").await.unwrap();
}

#[tokio::test]
async fn retried_write_keeps_its_place_on_its_key() {
    let fake = Fake::new(3);
    let keys = fake.client().await.keyspace("default");
    fake.fault(Fault::Refuse(Code::NoLeader));
    let (first, second, read) =
        tokio::join!(biased; keys.put("a", "1"), keys.put("a", "2"), keys.get("a"));
    assert!(first.unwrap().revision < second.unwrap().revision);
    assert_eq!(read.unwrap().unwrap().value, "2");
}
