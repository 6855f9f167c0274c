//! Primary-backup shards: the in-sync set under failures, member changes, splits and recovery.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use atoll_api::{Command, KeyEnd, Op, PutOp};
use atoll_base::{Code, Failure, InSyncRecord, NodeId, ShardId};
use atoll_cluster::plan::{self, KeyspaceSpec, in_sync, members};
use atoll_cluster::{Consistency, Protocol, RequestBody, ResponseBody, WatchSpec};
use atoll_node::health::Health;
use atoll_node::{Input, Maintenance, RaftSettings};
use atoll_raft::{Body, Role};
use atoll_replica::PeerBody;

use crate::lanes::{Cluster, SECOND};

mod slow_disks;

const SHARD: ShardId = ShardId(3);

fn spec(replicas: u32) -> KeyspaceSpec {
    let (protocol, replicas) = (Protocol::PrimaryBackup, Some(replicas));
    KeyspaceSpec { protocol, replicas, ..KeyspaceSpec::new("orders") }
}

/// Five nodes and a shard that holds `a`. The nodes are its primary, its backups, then the others.
fn start(replicas: u32, min: u32) -> (Cluster, [NodeId; 5]) {
    add_shard(Cluster::new(5, Maintenance::default()), replicas, min)
}

fn add_shard(mut cluster: Cluster, replicas: u32, min: u32) -> (Cluster, [NodeId; 5]) {
    cluster.change(|c| Ok(Some(in_sync::create_keyspace(c, &spec(replicas), min)?.txn)));
    cluster.put(SHARD, "a", "1");
    cluster.settle(SHARD);
    let members = cluster.descriptor(SHARD).members;
    let mut nodes = [1, 2, 3, 4, 5].map(NodeId);
    nodes.sort_by_key(|node| members.iter().position(|m| m.node == *node).unwrap_or(5));
    assert_eq!(cluster.leader(SHARD), nodes[0]);
    (cluster, nodes)
}

/// After some seconds these nodes are in sync, and the first is the primary.
#[track_caller]
fn assert_in_sync(cluster: &mut Cluster, nodes: &[NodeId]) {
    cluster.run(3 * SECOND);
    let record = cluster.newest.in_sync(SHARD).unwrap();
    assert_eq!(record.nodes, nodes.iter().copied().collect());
    assert_eq!(record.primary, Some(nodes[0]));
}

fn refused_read(cluster: &mut Cluster, node: NodeId) -> Failure {
    let consistency = Consistency::Linearizable;
    cluster
        .ask(node, SHARD, RequestBody::Get { key: "a".into(), at: None, consistency })
        .unwrap_err()
}

fn replace(cluster: &mut Cluster, old: NodeId, new: NodeId) {
    cluster.change(|c| members::add(c, SHARD, new, Role::Learner));
    cluster.settle(SHARD);
    cluster.change(|c| members::promote(c, SHARD, new));
    cluster.settle(SHARD);
    assert!(cluster.newest.in_sync(SHARD).unwrap().nodes.contains(&new));
    cluster.change(|c| members::remove(c, SHARD, old));
    cluster.settle(SHARD);
    assert!(!cluster.newest.in_sync(SHARD).unwrap().nodes.contains(&old));
}

#[test]
fn isolated_primary_is_replaced_and_serves_no_read() {
    let (mut cluster, [primary, backup, ..]) = start(2, 1);
    cluster.cut.insert(primary);
    refused_read(&mut cluster, primary);
    assert_in_sync(&mut cluster, &[backup]);
    assert!(!cluster.nodes[&primary].lane.leads(SHARD));
    assert_eq!(cluster.get(SHARD, "a").unwrap(), "1");
    cluster.put(SHARD, "a", "2");
    cluster.cut.clear();
    assert_in_sync(&mut cluster, &[primary, backup]);
    assert_eq!(cluster.get(SHARD, "a").unwrap(), "2");
}

#[test]
fn isolated_primary_at_its_minimum_ends_its_watches_and_those_of_its_learner() {
    let (mut cluster, [primary, backup, learner, ..]) = start(2, 2);
    cluster.change(|c| members::add(c, SHARD, learner, Role::Learner));
    cluster.assert_equal(SHARD);
    let next = cluster.put(SHARD, "a", "2").next();
    let watch = |from| RequestBody::Watch(WatchSpec::new("a".into(), KeyEnd::Single, from));
    let calls = [
        cluster.call(primary, SHARD, watch(None)),
        cluster.call(learner, SHARD, watch(Some(next))),
        cluster.call(primary, SHARD, RequestBody::Observe { lock: "a".into() }),
    ];
    for call in calls {
        cluster.answer(call).unwrap();
    }
    cluster.cut.extend(cluster.nodes.keys().filter(|it| ![primary, learner].contains(it)));
    for node in [primary, learner] {
        let input = Input::PeerLiveness { node: backup, alive: false };
        cluster.nodes.get_mut(&node).unwrap().inputs.push(input);
    }
    let codes = calls.map(|call| cluster.answer(call).unwrap_err().code);
    assert_eq!(codes, [Code::NoLeader, Code::NoLeader, Code::NotLeader]);
    assert_eq!(cluster.ask(primary, SHARD, watch(None)).unwrap_err().code, Code::NoLeader);
}

#[test]
fn silent_voter_gets_time_to_return_if_the_others_are_below_the_minimum() {
    for returns in [true, false] {
        let (mut cluster, [primary, staying, leaving, ..]) = start(3, 2);
        cluster.cut.insert(leaving);
        cluster.put(SHARD, "a", "2");
        cluster.crash(staying);
        cluster.change(|c| members::remove(c, SHARD, leaving));
        cluster.run(3 * SECOND);
        if returns {
            cluster.cut.clear();
            assert_in_sync(&mut cluster, &[primary, leaving]);
        }
        cluster.run(15 * SECOND);
        assert_eq!(cluster.status(primary, SHARD).members.len(), if returns { 3 } else { 2 });
    }
}

#[test]
fn dead_voter_is_removed_at_the_limit_of_uncommitted_bytes() {
    let (mut cluster, [primary, staying, leaving, ..]) = start(3, 2);
    cluster.raft.uncommitted_bytes_max = 1;
    cluster.crash(primary);
    cluster.start(primary);
    cluster.run(5 * SECOND);
    cluster.crash(leaving);
    assert_in_sync(&mut cluster, &[primary, staying]);
    cluster.crash(staying);
    let put = Op::Put(PutOp { key: "a".into(), ..PutOp::default() });
    cluster.call(primary, SHARD, RequestBody::Command(Command::anonymous(put)));
    cluster.run(3 * SECOND);
    let status = cluster.status(primary, SHARD);
    assert!(status.commit_index < status.last_index);
    cluster.change(|c| members::remove(c, SHARD, leaving));
    cluster.run(15 * SECOND);
    assert_eq!(cluster.status(primary, SHARD).members.len(), 2);
}

#[test]
fn promotion_and_removal_that_reach_the_primary_together_keep_enough_in_sync() {
    let (mut cluster, [primary, old, new, ..]) = start(2, 2);
    cluster.change(|c| members::add(c, SHARD, new, Role::Learner));
    cluster.settle(SHARD);
    // The learner lags, so its promotion waits.
    cluster.loses = Box::new(move |from, _, message| from == new && message.shard == SHARD);
    (0..2000).for_each(|_| _ = cluster.put(SHARD, "a", "1"));
    cluster.change(|c| members::promote(c, SHARD, new));
    cluster.change(|c| members::remove(c, SHARD, old));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.settle(SHARD);
    assert_in_sync(&mut cluster, &[primary, new]);
}

#[test]
fn cut_link_keeps_the_primary() {
    let (mut cluster, [primary, backup, ..]) = start(2, 1);
    let term = cluster.status(primary, SHARD).term;
    cluster.loses = Box::new(|_, _, message| message.shard == SHARD);
    assert_in_sync(&mut cluster, &[primary]);
    cluster.loses = Box::new(|_, _, _| false);
    assert_in_sync(&mut cluster, &[primary, backup]);
    assert_eq!(cluster.status(primary, SHARD).term, term);
}

#[test]
fn slow_backup_is_removed_and_returns() {
    let (mut cluster, [primary, backup, ..]) = start(2, 1);
    cluster.stalled.insert(backup);
    cluster.put(SHARD, "a", "2");
    assert_in_sync(&mut cluster, &[primary]);
    cluster.crash(backup);
    cluster.stalled.clear();
    cluster.start(backup);
    assert_in_sync(&mut cluster, &[primary, backup]);
    cluster.crash(primary);
    assert_eq!(cluster.get(SHARD, "a").unwrap(), "2");
}

#[test]
fn outdated_backup_waits_for_the_last_in_sync_replica() {
    let (mut cluster, [primary, backup, ..]) = start(2, 1);
    cluster.crash(backup);
    cluster.put(SHARD, "a", "2");
    let term = cluster.status(primary, SHARD).term;
    cluster.crash(primary);
    cluster.start(backup);
    assert_in_sync(&mut cluster, &[primary]);
    let expected = format!("shard 3 waits for node {primary}, its only in-sync replica");
    assert_eq!(refused_read(&mut cluster, backup).message, expected);
    let refused = members::remove(&cluster.newest, SHARD, primary).unwrap_err();
    assert!(refused.message.contains("the only in-sync replica"), "{refused}");
    cluster.start(primary);
    assert_eq!(cluster.get(SHARD, "a").unwrap(), "2");
    assert!(cluster.status(primary, SHARD).term > term, "a restart begins a new term");
}

#[test]
fn backup_whose_disk_lost_its_latest_writes_gets_them_again() {
    let (mut cluster, [primary, first, second, ..]) = start(3, 2);
    cluster.keeps_nothing = true;
    let older = cluster.nodes[&second].disk.fork(1);
    cluster.put(SHARD, "a", "2");
    cluster.crash(second);
    cluster.nodes.get_mut(&second).unwrap().disk = older;
    cluster.loses = Box::new(|_, _, message| {
        let PeerBody::Raft(raft) = &message.body else { return false };
        matches!(raft.body, Body::RecoverTo { .. })
    });
    cluster.start(second);
    cluster.run(SECOND);
    assert_eq!(cluster.status(second, SHARD).state, "rebuilding");
    for (alive, state) in [(false, "follower"), (true, "rebuilding")] {
        let link = Input::PeerLiveness { node: primary, alive };
        cluster.nodes.get_mut(&second).unwrap().inputs.push(link);
        cluster.run(SECOND / 2);
        assert_eq!(cluster.status(second, SHARD).state, state, "a recovery needs a follower");
    }
    cluster.loses = Box::new(|_, _, _| false);
    cluster.run(5 * SECOND);
    assert_in_sync(&mut cluster, &[primary, first, second]);
    cluster.assert_equal(SHARD);
    assert_eq!(cluster.status(second, SHARD).state, "follower");
}

#[test]
fn shard_serves_without_the_catalog() {
    let (mut cluster, [_, _, others @ ..]) = start(2, 1);
    others.into_iter().for_each(|node| cluster.crash(node));
    cluster.run(3 * SECOND);
    cluster.put(SHARD, "a", "2");
    assert_eq!(cluster.get(SHARD, "a").unwrap(), "2");
}

#[test]
fn transfer_keeps_the_primary_that_an_earlier_takeover_would_have_dropped() {
    let (mut cluster, [primary, backup, ..]) = start(2, 1);
    let tell_backup = |cluster: &mut Cluster, alive| {
        let input = Input::PeerLiveness { node: primary, alive };
        cluster.nodes.get_mut(&backup).unwrap().inputs.push(input);
    };
    // The backup's request reaches no catalog.
    cluster.cut.insert(backup);
    tell_backup(&mut cluster, false);
    while cluster.status(backup, SHARD).state != "candidate" {
        cluster.run(SECOND / 100);
    }
    cluster.cut.clear();
    tell_backup(&mut cluster, true);
    cluster.put(SHARD, "a", "2");
    assert_in_sync(&mut cluster, &[primary, backup]);
    cluster.ask(primary, SHARD, RequestBody::Transfer(backup)).unwrap();
    let record = cluster.newest.in_sync(SHARD).unwrap();
    assert_eq!((record.primary, record.nodes.len()), (Some(backup), 2));
}

#[test]
fn new_primary_with_slow_syncs_gets_time_to_learn_of_its_appointment() {
    check_wait_for_new_primary([0, 2], 6);
}

#[test]
fn new_primary_gets_four_syncs_if_all_disks_are_slow() {
    check_wait_for_new_primary([12, 12], 47);
}

/// All times are in election timeouts: a sync of the old and of the new primary, and the wait.
fn check_wait_for_new_primary([old_sync, new_sync]: [u32; 2], wait: u32) {
    let (mut cluster, [old, new, ..]) = start(2, 1);
    let timeout = RaftSettings::default().election_timeout_min;
    let sync_times = [(old, old_sync * timeout), (new, new_sync * timeout)].into();
    let health = Health { sync_times, ..Health::default() };
    cluster.nodes.get_mut(&old).unwrap().inputs.push(Input::Health(health));
    let primary = |cluster: &Cluster| cluster.newest.in_sync(SHARD).unwrap().primary;
    cluster.call(old, SHARD, RequestBody::Transfer(new));
    let deadline = cluster.now.after(SECOND);
    while primary(&cluster) != Some(new) {
        assert!(cluster.now < deadline, "the transfer has not reached the catalog");
        if !cluster.round() {
            cluster.now = cluster.now.after(SECOND / 1000);
        }
    }
    // A silent primary with a quick disk is replaced after three to four timeouts.
    cluster.cut.insert(new);
    cluster.run(wait * timeout);
    assert_eq!(primary(&cluster), Some(new));
    cluster.run(old_sync * timeout);
    assert_in_sync(&mut cluster, &[old]);
}

#[test]
fn shard_below_min_in_sync_stops_until_any_replica_returns() {
    let (mut cluster, [primary, first, second, ..]) = start(3, 2);
    cluster.crash(first);
    cluster.put(SHARD, "a", "2");
    cluster.crash(second);
    assert_in_sync(&mut cluster, &[primary, second]);
    let refused = refused_read(&mut cluster, primary);
    assert_eq!(refused.message, "shard 3 is unavailable: 1 of 2 required replicas in sync");
    cluster.start(first);
    assert_in_sync(&mut cluster, &[primary, first]);
    assert_eq!(cluster.get(SHARD, "a").unwrap(), "2");
}

#[test]
fn dead_primary_is_replaced_below_min_in_sync() {
    let (mut cluster, [primary, backup, new, ..]) = start(2, 2);
    cluster.run(SECOND);
    cluster.crash(primary);
    assert_in_sync(&mut cluster, &[backup, primary]);
    replace(&mut cluster, primary, new);
    assert_in_sync(&mut cluster, &[backup, new]);
    assert_eq!(cluster.get(SHARD, "a").unwrap(), "1");
}

#[test]
fn dead_primary_is_replaced_while_the_time_is_disputed() {
    let mut cluster = Cluster::new(5, Maintenance::default());
    cluster.run(3 * SECOND);
    let (mut cluster, [primary, backup, new, ..]) = add_shard(cluster, 2, 2);
    // The backup inherits an entry that it can't commit alone.
    cluster.loses = Box::new(move |from, _, message| {
        let PeerBody::Raft(raft) = &message.body else { return false };
        message.shard == SHARD && from == primary && matches!(raft.body, Body::Heartbeat { .. })
    });
    cluster.put(SHARD, "a", "2");
    cluster.crash(primary);
    cluster.time_dispute.earlier_ms = 1_000;
    assert_in_sync(&mut cluster, &[backup, primary]);
    let status = cluster.status(backup, SHARD);
    assert!(status.applied_index.next() < status.last_index);
    replace(&mut cluster, primary, new);
    assert_eq!(cluster.get(SHARD, "a").unwrap(), "2");
}

#[test]
fn uncommitted_change_does_not_block_a_replacement() {
    let (mut cluster, [primary, backup, dead, new, _]) = start(2, 2);
    cluster.crash(backup);
    cluster.crash(dead);
    cluster.change(|c| members::add(c, SHARD, dead, Role::Learner));
    assert_in_sync(&mut cluster, &[primary, backup]);
    replace(&mut cluster, backup, new);
    assert_eq!(cluster.get(SHARD, "a").unwrap(), "1");
}

#[test]
fn shard_moves_to_other_nodes() {
    let (mut cluster, [primary, backup, first, second, _]) = start(2, 1);
    for (old, new) in [(primary, first), (backup, second)] {
        replace(&mut cluster, old, new);
        let confirmed = cluster.settle(SHARD);
        let retired = cluster.ask(old, SHARD, RequestBody::Retire(confirmed));
        assert!(matches!(retired, Ok(ResponseBody::Retired)), "{retired:?}");
    }
    assert_in_sync(&mut cluster, &[first, second]);
    assert_eq!(cluster.get(SHARD, "a").unwrap(), "1");
}

#[test]
fn split_child_inherits_min_in_sync_and_fails_over() {
    let (mut cluster, [primary, ..]) = start(3, 2);
    let child = ShardId(4);
    cluster.put(SHARD, "z", "1");
    cluster.change(|c| Ok(plan::split(c, "orders", &"m".into())?.map(|plan| plan.txn)));
    cluster.put(child, "n", "1");
    assert_eq!(cluster.newest.in_sync(child).unwrap().min_in_sync, 2);
    cluster.crash(primary);
    for (shard, key) in [(SHARD, "a"), (child, "n"), (child, "z")] {
        assert_eq!(cluster.get(shard, key).unwrap(), "1");
    }
    cluster.change(|c| plan::drop_keyspace(c, "orders").map(Some));
    assert_eq!((cluster.newest.in_sync(SHARD), cluster.newest.in_sync(child)), (None, None));
}

#[test]
fn backup_that_missed_a_split_and_has_left_the_parent_joins_the_child() {
    let (mut cluster, [primary, backup, away, stranger, _]) = start(3, 2);
    let child = ShardId(4);
    cluster.persist(away);
    cluster.crash(away);
    assert_in_sync(&mut cluster, &[primary, backup]);
    cluster.change(|c| Ok(plan::split(c, "orders", &"m".into())?.map(|plan| plan.txn)));
    cluster.put(child, "n", "1");
    cluster.change(|c| plan::finish_split(c, child));
    cluster.change(|c| members::remove(c, SHARD, away));
    cluster.settle(SHARD);
    cluster.crash(backup);
    cluster.start(away);
    cluster.report_up(away, stranger);
    assert!(cluster.nodes[&away].lane.state_machine(SHARD).is_some(), "it knows no other copy");
    cluster.report_up(away, primary);
    assert_eq!(cluster.get(child, "n").unwrap(), "1");
}

#[test]
fn recovery_discards_longer_logs() {
    let (mut cluster, [primary, backup, outdated, ..]) = start(3, 2);
    cluster.crash(outdated);
    let lost = (0..20).map(|_| cluster.put(SHARD, "lost", "1")).max().unwrap();
    cluster.start(outdated);
    cluster.crash(primary);
    cluster.cut.insert(backup);
    cluster.run(3 * SECOND);
    cluster.change(|c| in_sync::recover(c, "orders", SHARD, outdated).map(Some));
    assert_in_sync(&mut cluster, &[outdated]);
    assert!(refused_read(&mut cluster, outdated).message.contains("1 of 2"));
    cluster.start(primary);
    cluster.cut.clear();
    assert_in_sync(&mut cluster, &[primary, backup, outdated]);
    assert_eq!((cluster.get(SHARD, "lost"), cluster.get(SHARD, "a")), (None, Some("1".into())));
    assert!(cluster.put(SHARD, "a", "2") > lost);
    cluster.assert_equal(SHARD);
    let hashes =
        [primary, backup, outdated].map(|n| cluster.nodes[&n].lane.check(SHARD).unwrap().unwrap());
    assert_eq!(hashes, [hashes[0]; 3]);
}

#[test]
fn invalid_requests_name_value_and_limit() {
    let (cluster, [primary, _, other, ..]) = start(2, 2);
    let catalog = &cluster.newest;
    let create = |spec: KeyspaceSpec, min| {
        let spec = KeyspaceSpec { name: "new".to_owned(), ..spec };
        in_sync::create_keyspace(catalog, &spec, min).unwrap_err()
    };
    for (refused, expected) in [
        (create(spec(1), 1), "1 replicas requested, a primary-backup keyspace has 2 to 5"),
        (create(spec(2), 3), "min-in-sync is 3, 2 replicas allow 1 to 2"),
        (create(spec(2), 0), "min-in-sync is 0"),
        (create(KeyspaceSpec::new(""), 2), "needs protocol primary-backup, not raft"),
        (members::add(catalog, SHARD, other, Role::Witness).unwrap_err(), "need protocol raft"),
        (members::remove(catalog, SHARD, primary).unwrap_err(), "1 replicas, min-in-sync is 2"),
        (in_sync::recover(catalog, "orders", SHARD, other).unwrap_err(), "has no replica"),
        (in_sync::recover(catalog, "default", SHARD, primary).unwrap_err(), "has no shard 3"),
    ] {
        assert!(refused.message.contains(expected), "{refused}");
    }
    let raft = in_sync::recover(catalog, "default", crate::lanes::DATA, primary).unwrap_err();
    assert_eq!(raft.code, Code::Unsupported);
}

#[test]
fn required_backup_is_rebuilt_before_the_first_commit() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    cluster.loses = Box::new(|_, _, message| message.shard == SHARD);
    cluster.change(|c| Ok(Some(in_sync::create_keyspace(c, &spec(2), 2)?.txn)));
    let primary = cluster.leader(SHARD);
    assert_eq!(cluster.status(primary, SHARD).commit_index.0, 0);
    let backup = cluster.descriptor(SHARD).members[1].node;
    let damage = Input::Damaged { shard: SHARD, reason: "injected".to_owned() };
    cluster.nodes.get_mut(&backup).unwrap().inputs.push(damage);
    cluster.loses = Box::new(|_, _, _| false);
    assert_in_sync(&mut cluster, &[primary, backup]);
    cluster.put(SHARD, "a", "1");
    cluster.assert_equal(SHARD);
}

#[test]
fn eviction_acknowledges_no_write_below_min_in_sync() {
    let (mut cluster, [primary, backup, spare, ..]) = start(2, 2);
    let put = |key: &'static str| {
        let put = PutOp { key: key.into(), ..PutOp::default() };
        RequestBody::Command(Command::anonymous(Op::Put(put)))
    };
    cluster.loses = Box::new(move |_, to, message| to == backup && message.shard == SHARD);
    let pending = cluster.call(primary, SHARD, put("pending"));
    assert_eq!(in_sync::evict(&cluster.newest, SHARD, primary), None);
    cluster.change(|c| Ok(in_sync::evict(c, SHARD, backup)));
    assert_eq!(cluster.answer(pending).unwrap_err().code, Code::Indeterminate);
    assert_in_sync(&mut cluster, &[primary]);
    let refused = cluster.ask(primary, SHARD, put("refused")).unwrap_err();
    assert!(refused.message.contains("1 of 2 required replicas"), "{refused}");
    replace(&mut cluster, backup, spare);
    assert_eq!(cluster.get(SHARD, "a").unwrap(), "1");
    assert_eq!(cluster.get(SHARD, "refused"), None);
    cluster.put(SHARD, "a", "2");
}

#[test]
fn slow_catalog_logs_a_repeated_request_for_a_record_once() {
    let (mut cluster, _) = start(2, 1);
    let leader = cluster.leader(ShardId::SYSTEM);
    cluster.stalled = (1..=5).map(NodeId).filter(|node| *node != leader).collect();
    let record = cluster.newest.in_sync(SHARD).unwrap().clone();
    let request = |request| {
        let update = in_sync::update([(SHARD, InSyncRecord { request, ..record.clone() })]);
        RequestBody::Command(Command::anonymous(Op::Txn(update)))
    };
    let before = cluster.status(leader, ShardId::SYSTEM).last_index;
    for number in [1, 1, 2, 1, 2] {
        cluster.call(leader, ShardId::SYSTEM, request(number));
        while cluster.round() {}
    }
    assert_eq!(cluster.status(leader, ShardId::SYSTEM).last_index, before.next().next());
    let failure = cluster.ask(leader, ShardId::SYSTEM, request(2)).unwrap_err();
    assert_eq!(failure.code, Code::Overloaded, "{failure}");
}
