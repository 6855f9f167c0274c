//! The whole request path through three lanes in one thread, with in-memory storage and a reliable
//! network. The simulator covers network faults.

use std::time::Duration;

use crate::lanes::{Cluster, DATA, SECOND};
use atoll_api::{Command, CommandId, KeyEnd, Op, PutOp, TxnOp, TxnStep};
use atoll_base::{ClientId, ClusterFormat, Code, Epoch, NodeId, Sequence, ShardId};
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::{
    CallerId, Consistency, Include, RequestBody, ResponseBody, ShardRequest, WatchSpec,
};
use atoll_node::{Input, Maintenance};
use atoll_storage::MemDisk;
use bytes::Bytes;

fn follower(cluster: &mut Cluster) -> NodeId {
    NodeId(cluster.leader(DATA).0 % 3 + 1)
}

#[test]
fn writes_are_agreed_on_and_read_back() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    for n in 0..50 {
        cluster.put(DATA, &format!("k{n}"), &format!("v{n}"));
    }
    assert_eq!(cluster.get(DATA, "k7").as_deref(), Some(&b"v7"[..]));
    assert_eq!(cluster.get(DATA, "nothing"), None);
}

#[test]
fn everything_survives_a_power_failure_of_all_nodes() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    for n in 0..20 {
        cluster.put(DATA, &format!("k{n}"), &format!("v{n}"));
    }
    (1..=3).map(NodeId).for_each(|n| cluster.crash(n));
    (1..=3).map(NodeId).for_each(|n| cluster.start(n));
    for n in 0..20 {
        assert_eq!(cluster.get(DATA, &format!("k{n}")), Some(Bytes::from(format!("v{n}"))));
    }
}

#[test]
fn old_leader_catches_up_after_failover() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "a", "1");
    let old = cluster.leader(DATA);
    cluster.crash(old);
    cluster.put(DATA, "a", "2");
    cluster.start(old);
    cluster.put(DATA, "a", "3");
    cluster.run(Duration::from_secs(1));
    assert_eq!(cluster.get(DATA, "a").as_deref(), Some(&b"3"[..]));
    let applied: Vec<_> = cluster.nodes.values().map(|n| n.lane.applied(DATA)).collect();
    assert_eq!(applied[0], applied[1]);
    assert_eq!(applied[1], applied[2]);
}

#[test]
fn new_leader_that_missed_an_upgrade_asks_for_a_retry() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    let put = PutOp { key: "k".into(), ..PutOp::default() };
    let newest = Op::EtcdRangeTxn(TxnOp { then: vec![TxnStep::Put(put)], ..TxnOp::default() });
    let request = RequestBody::Command(Command::anonymous(newest));
    cluster.ask_leader(DATA, &request).unwrap();
    let old = cluster.leader(DATA);
    for node in (1..=3).map(NodeId).filter(|node| *node != old) {
        cluster.misses_format.insert(node);
        cluster.crash(node);
        cluster.start(node);
    }
    cluster.crash(old);
    cluster.run(3 * SECOND);
    let failure = cluster.ask_leader(DATA, &request).unwrap_err();
    assert_eq!(failure.code, Code::Overloaded, "{failure}");

    cluster.misses_format.clear();
    for node in cluster.nodes.values_mut() {
        node.inputs.push(Input::Format(ClusterFormat::NEWEST));
    }
    cluster.ask_leader(DATA, &request).unwrap();
}

#[test]
fn lagging_follower_gets_a_snapshot() {
    let maintenance = Maintenance {
        persist_bytes: 1,
        persist_interval: Duration::from_millis(1),
        log_keep_entries: 3,
        ..Maintenance::default()
    };
    let mut cluster = Cluster::new(3, maintenance);
    cluster.put(DATA, "a", "1");
    let away = follower(&mut cluster);
    cluster.crash(away);
    for n in 0..100 {
        cluster.put(DATA, &format!("k{n}"), &format!("v{n}"));
    }
    cluster.start(away);
    cluster.run(Duration::from_secs(3));
    let leader = cluster.leader(DATA);
    assert_eq!(cluster.nodes[&away].lane.applied(DATA), cluster.nodes[&leader].lane.applied(DATA));
    cluster.crash(away);
    cluster.start(away);
    cluster.put(DATA, "a", "2");
    cluster.run(Duration::from_secs(1));
    assert_eq!(cluster.nodes[&away].lane.applied(DATA), cluster.nodes[&leader].lane.applied(DATA));
}

#[test]
fn idle_engine_is_persisted_early() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    let interval = Maintenance::default().persist_interval;
    let persists =
        |cluster: &Cluster| cluster.nodes.values().map(|n| n.persists).collect::<Vec<_>>();
    cluster.run(interval * 2);
    let value = "v".repeat(200 << 10);
    cluster.put(DATA, "a", &value);
    cluster.run(Duration::from_secs(1));
    // The first write after the idle period was persisted, which starts a new interval.
    let before = persists(&cluster);
    cluster.put(DATA, "b", &value);
    cluster.run(Duration::from_secs(2));
    assert_eq!(persists(&cluster), before, "so little waits for the interval");
    for n in 0..6 {
        cluster.put(DATA, &format!("k{n}"), &value);
        cluster.run(Duration::from_millis(400));
        assert_eq!(persists(&cluster), before, "that was no pause");
    }
    cluster.run(Duration::from_millis(200));
    assert!(persists(&cluster).iter().zip(&before).all(|(now, before)| *now == before + 1));
}

#[test]
fn burst_is_persisted_despite_trickling_writes() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    let interval = Maintenance::default().persist_interval;
    let persists = |cluster: &Cluster| cluster.nodes.values().map(|n| n.persists).sum::<usize>();
    let write = |cluster: &mut Cluster, times: usize, bytes: usize, pause: Duration| {
        for _ in 0..times {
            cluster.put(DATA, "a", &"v".repeat(bytes));
            cluster.run(pause);
        }
    };
    cluster.run(interval * 2);
    write(&mut cluster, 1, 200 << 10, Duration::from_secs(1));
    // The first write after the idle period was persisted, which starts a new interval.
    let before = persists(&cluster);
    write(&mut cluster, 20, 200 << 10, Duration::from_millis(10));
    write(&mut cluster, 8, 10 << 10, Duration::from_millis(100));
    assert_eq!(persists(&cluster), before + 3, "the burst is over, whatever follows");
    write(&mut cluster, 70, 40 << 10, Duration::from_millis(100));
    assert_eq!(persists(&cluster), before + 3, "a steady load waits for the interval");
}

#[test]
fn expired_write_gets_no_second_response_when_leadership_ends() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "a", "1");
    let leader = cluster.leader(DATA);
    cluster.cut.insert(leader);
    let put = Op::Put(PutOp { key: "a".into(), ..PutOp::default() });
    let request = ShardRequest {
        origin: CallerId(2),
        id: 7,
        shard: DATA,
        epoch: Epoch::ZERO,
        deadline: cluster.now.after(Duration::from_millis(20)),
        body: RequestBody::Command(Command::anonymous(put)),
    };
    cluster.take_answers();
    cluster.send(leader, vec![request]);
    cluster.run(Duration::from_secs(5));
    let responses = cluster.take_answers().into_iter().map(|r| (r.id, r.body.unwrap_err().code));
    assert_eq!(Vec::from_iter(responses), [(7, Code::DeadlineExceeded)]);
}

#[test]
fn watch_delivers_every_change_in_order() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "w0", "before");
    let leader = cluster.leader(DATA);
    let spec = WatchSpec {
        start: Bytes::from_static(b"w"),
        end: KeyEnd::of_prefix(b"w"),
        from: None,
        puts: Include::Yes,
        deletes: Include::Yes,
        previous: Include::No,
        progress: Include::No,
        values: Include::Yes,
    };
    let watch = cluster.call(leader, DATA, RequestBody::Watch(spec));
    assert!(matches!(cluster.answer(watch), Ok(ResponseBody::WatchStarted { .. })));
    let mut delivered = Vec::new();
    for n in 0..10 {
        cluster.put(DATA, &format!("w{n}"), "x");
        cluster.put(DATA, &format!("other{n}"), "x");
        let Ok(ResponseBody::Watch(batch)) = cluster.answer(watch) else { panic!("no events") };
        delivered.extend(batch.events.into_iter().map(|e| e.key));
        cluster.call(leader, DATA, RequestBody::WatchCredit { watch });
    }
    let wanted: Vec<Bytes> = (0..10).map(|n| Bytes::from(format!("w{n}"))).collect();
    assert_eq!(delivered, wanted);
}

#[test]
fn a_follower_refuses_and_names_the_leader() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "a", "1");
    let leader = cluster.leader(DATA);
    let follower = follower(&mut cluster);
    let (key, consistency) = (Bytes::from_static(b"a"), Consistency::Linearizable);
    let id =
        cluster.call(follower, DATA, RequestBody::Get { key: key.clone(), at: None, consistency });
    let failure = cluster.answer(id).unwrap_err();
    assert_eq!(failure.leader, Some(leader));
    let consistency = Consistency::Stale { max: None };
    let id = cluster.call(follower, DATA, RequestBody::Get { key, at: None, consistency });
    assert!(matches!(cluster.answer(id), Ok(ResponseBody::Get { kv: Some(_), .. })));
}

#[test]
fn replica_without_log_rebuilds_before_voting() {
    let maintenance = Maintenance {
        persist_bytes: 1,
        persist_interval: Duration::from_millis(1),
        ..Maintenance::default()
    };
    let mut cluster = Cluster::new(3, maintenance);
    for n in 0..10 {
        cluster.put(DATA, &format!("k{n}"), "v");
    }
    let lost = follower(&mut cluster);
    cluster.crash(lost);
    cluster.nodes.get_mut(&lost).unwrap().disk = MemDisk::new(99);
    cluster.start(lost);
    assert_eq!(cluster.status(lost, DATA).state, "rebuilding");
    cluster.put(DATA, "after", "v");
    cluster.run(Duration::from_secs(3));
    assert_eq!(cluster.status(lost, DATA).state, "follower");
    let leader = cluster.leader(DATA);
    let applied = |n: NodeId| cluster.nodes[&n].lane.applied(DATA);
    assert_eq!(applied(lost), applied(leader));
    cluster.crash(leader);
    cluster.put(DATA, "again", "v");
}

/// No replica could decode a log entry with such an id.
#[test]
fn request_ids_outside_their_range_are_refused() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    let leader = cluster.leader(DATA);
    for (sequence, first) in [(0, 0), (3, 0), (3, 4)] {
        let id = Some(CommandId {
            client: ClientId(5),
            sequence: Sequence(sequence),
            first_unacknowledged: Sequence(first),
            checksum: None,
        });
        let op = Op::Put(PutOp { key: "a".into(), ..PutOp::default() });
        let call = cluster.call(leader, DATA, RequestBody::Command(Command { id, op }));
        let failure = cluster.answer(call).unwrap_err();
        assert_eq!(failure.code, Code::InvalidArgument, "{failure}");
    }
    cluster.put(DATA, "a", "1");
}

#[test]
fn damaged_replica_serves_nothing_until_rebuilt() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "a", "1");
    let follower = follower(&mut cluster);
    let (shard, reason) = (DATA, "a bit was flipped".to_owned());
    cluster.nodes.get_mut(&follower).unwrap().inputs.push(Input::Damaged { shard, reason });
    let (key, consistency) = (Bytes::from_static(b"a"), Consistency::Stale { max: None });
    let id = cluster.call(follower, DATA, RequestBody::Get { key, at: None, consistency });
    let failure = cluster.answer(id).unwrap_err();
    assert!(failure.message.contains("a bit was flipped"), "{failure}");
    cluster.put(DATA, "a", "2");
    cluster.run(Duration::from_secs(3));
    assert_eq!(cluster.status(follower, DATA).state, "follower");
}

#[test]
fn write_delay_of_a_damaged_replica_leaves_no_overdue_timer() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.put(DATA, "a", "1");
    let leader = cluster.leader(DATA);
    let time = Duration::from_millis(40);
    cluster.ask_leader(DATA, &RequestBody::DelayWrites { time }).unwrap();
    cluster.cut.insert(leader);
    let (shard, reason) = (DATA, "a bit was flipped".to_owned());
    cluster.nodes.get_mut(&leader).unwrap().inputs.push(Input::Damaged { shard, reason });
    let delay_end = cluster.now.after(time);
    cluster.run(Duration::from_secs(1));
    let next = cluster.nodes[&leader].lane.next_deadline();
    assert!(next.is_none_or(|at| at > delay_end), "{next:?}");
}

/// A cluster with 40 shards that node 1 leads.
fn cluster_with_many_shards() -> (Cluster, Vec<ShardId>) {
    let mut cluster = Cluster::new(3, Maintenance::default());
    let spec = KeyspaceSpec { shards: Some(40), ..KeyspaceSpec::new("many") };
    cluster.change(|catalog| Ok(plan::create_keyspace(catalog, &spec).ok().map(|it| it.txn)));
    let shards: Vec<_> = (3..43).map(ShardId).collect();
    for shard in &shards {
        cluster.change(|catalog| plan::members::prefer(catalog, *shard, NodeId(1)));
    }
    cluster.run(2 * crate::lanes::SECOND);
    // The first command of a shard follows an entry that upgrades its rules.
    put_to_each(&mut cluster, &shards);
    cluster.run(crate::lanes::SECOND);
    (cluster, shards)
}

/// Gives node 1 a put for each shard.
fn put_to_each(cluster: &mut Cluster, shards: &[ShardId]) {
    for shard in shards {
        let key = [&cluster.descriptor(*shard).start[..], b"\0"].concat().into();
        let put = Command::anonymous(Op::Put(PutOp { key, ..PutOp::default() }));
        cluster.call(NodeId(1), *shard, RequestBody::Command(put));
    }
}

#[test]
fn busy_lane_defers_commit_notices_unless_a_follower_waits() {
    let (mut cluster, shards) = cluster_with_many_shards();
    let [.., watched, read, other] = shards[..] else { unreachable!() };
    let range = cluster.descriptor(watched).range();
    let watch = WatchSpec::new(range.start.clone(), range.key_end(), Some(atoll_base::Revision(2)));
    cluster.ask(NodeId(2), watched, RequestBody::Watch(watch)).unwrap();
    let is_current = |cluster: &Cluster, shard| {
        let [leader, follower] = [1, 2].map(|id| cluster.nodes[&NodeId(id)].lane.applied(shard));
        leader == follower
    };
    put_to_each(&mut cluster, &shards);
    // Rounds take no time, so no heartbeat is sent.
    while cluster.round() {}
    assert_eq!([watched, read, other].map(|it| is_current(&cluster, it)), [true, false, false]);
    let (key, consistency) =
        (cluster.descriptor(read).start, Consistency::Stale { max: Some(Duration::ZERO) });
    let id = cluster.call(NodeId(2), read, RequestBody::Get { key, at: None, consistency });
    while cluster.round() {}
    assert!(cluster.take_answers().iter().any(|it| it.id == id && it.body.is_ok()));
    cluster.run(Duration::from_millis(81));
    assert!(is_current(&cluster, other), "after two heartbeat intervals");
    put_to_each(&mut cluster, &[other]);
    while cluster.round() {}
    assert!(is_current(&cluster, other), "the lane is no longer busy");
}

#[test]
fn commands_are_gathered_only_behind_an_entry_and_in_large_turns() {
    let (mut cluster, shards) = cluster_with_many_shards();
    for (written, entries) in [(&shards[..], 2), (&shards[..2], 3)] {
        let before = cluster.nodes[&NodeId(1)].lane.applied(shards[0]).unwrap();
        cluster.take_answers();
        for _ in 0..3 {
            put_to_each(&mut cluster, written);
            cluster.round();
        }
        // No time passes: the gathered commands follow as soon as the first entry is applied.
        while cluster.round() {}
        assert_eq!(cluster.take_answers().len(), 3 * written.len());
        assert_eq!(cluster.nodes[&NodeId(1)].lane.applied(shards[0]), Some(before.plus(entries)));
    }
}
