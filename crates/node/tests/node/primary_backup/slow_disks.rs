//! A primary-backup shard waits for the slow disks that it needs.

use std::time::Duration;

use atoll_raft::Body;
use atoll_replica::{DiskState, NodeFaults, PeerBody};

use super::*;

fn tell_all(cluster: &mut Cluster, health: &Health) {
    for node in cluster.nodes.values_mut() {
        node.inputs.push(Input::Health(health.clone()));
    }
}

fn with_sync_times(cluster: &mut Cluster, times: &[(NodeId, Duration)]) {
    tell_all(cluster, &Health { sync_times: times.iter().copied().collect(), ..Health::default() });
}

/// Loses the appends for which `is_lost` holds, given their receiver and shard.
fn lose_appends(cluster: &mut Cluster, is_lost: impl Fn(NodeId, ShardId) -> bool + 'static) {
    cluster.loses = Box::new(move |_, to, message| {
        let PeerBody::Raft(raft) = &message.body else { return false };
        is_lost(to, message.shard) && matches!(raft.body, Body::Append { .. })
    });
}

/// Begins a write, which `backup` does not acknowledge, and lets time pass.
fn write_without(cluster: &mut Cluster, backup: NodeId, time: Duration) {
    let primary = cluster.leader(SHARD);
    cluster.stalled.insert(backup);
    let put = Op::Put(PutOp { key: "a".into(), ..PutOp::default() });
    cluster.call(primary, SHARD, RequestBody::Command(Command::anonymous(put)));
    cluster.run(time);
}

#[test]
fn move_to_a_slow_node_keeps_a_backup() {
    for min in [1, 2] {
        let (mut cluster, [primary, old, new, ..]) = start(2, min);
        let slow = NodeFaults { disk: DiskState::Slow, ..NodeFaults::default() };
        tell_all(&mut cluster, &Health { faults: [(new, slow)].into(), ..Health::default() });
        cluster.change(|c| members::add(c, SHARD, new, Role::Learner));
        cluster.settle(SHARD);
        cluster.change(|c| members::promote(c, SHARD, new));
        assert_in_sync(&mut cluster, &[primary, old]);
        cluster.change(|c| members::remove(c, SHARD, old));
        for _ in 0..300 {
            assert!(cluster.newest.in_sync(SHARD).unwrap().nodes.len() > 1, "with minimum {min}");
            cluster.run(SECOND / 100);
        }
        assert_in_sync(&mut cluster, &[primary, new]);
    }
}

#[test]
fn slow_replacement_is_still_awaited_during_a_slow_probe() {
    let (mut cluster, [primary, old, new, ..]) = start(2, 2);
    let timeout = RaftSettings::default().election_timeout_min;
    let faults = [(new, NodeFaults { disk: DiskState::Slow, ..NodeFaults::default() })].into();
    let sync_times = [(new, 2 * timeout)].into();
    tell_all(&mut cluster, &Health { faults, sync_times, ..Health::default() });
    cluster.change(|c| members::add(c, SHARD, new, Role::Learner));
    cluster.settle(SHARD);
    cluster.change(|c| members::promote(c, SHARD, new));
    assert_in_sync(&mut cluster, &[primary, old]);
    lose_appends(&mut cluster, move |to, _| to == new);
    cluster.change(|c| members::remove(c, SHARD, old));
    lose_appends(&mut cluster, |_, shard| shard == ShardId::SYSTEM);
    cluster.run(timeout);
    let awaited = |it: &Cluster| it.nodes[&primary].lane.core(SHARD).unwrap().returning_backup();
    assert_eq!(awaited(&cluster), Some(new));
    // The first probe expires before the catalog has answered, and the second one takes long.
    lose_appends(&mut cluster, move |to, shard| to == new || shard == ShardId::SYSTEM);
    cluster.run(6 * timeout);
    assert_eq!(awaited(&cluster), Some(new));
    cluster.loses = Box::new(|_, _, _| false);
    assert_in_sync(&mut cluster, &[primary, new]);
}

#[test]
fn backup_that_the_minimum_needs_gets_time_for_its_syncs() {
    let (mut cluster, [primary, backup, ..]) = start(3, 3);
    let timeout = RaftSettings::default().election_timeout_min;
    with_sync_times(&mut cluster, &[(backup, 2 * timeout)]);
    write_without(&mut cluster, backup, 5 * timeout);
    assert_eq!(cluster.nodes[&primary].lane.core(SHARD).unwrap().in_sync_shortage(), None);
}

#[test]
fn only_backup_gets_more_time_beside_a_primary_that_is_slow_too() {
    let (mut cluster, [primary, backup, ..]) = start(2, 1);
    let timeout = RaftSettings::default().election_timeout_min;
    with_sync_times(&mut cluster, &[(primary, timeout / 2), (backup, 4 * timeout)]);
    write_without(&mut cluster, backup, 9 * timeout);
    assert_eq!(cluster.newest.in_sync(SHARD).unwrap().nodes.len(), 2);
    assert_in_sync(&mut cluster, &[primary]);
}

#[test]
fn transfer_waits_until_its_target_has_learned_that_it_is_in_sync() {
    let (mut cluster, [primary, backup, ..]) = start(2, 1);
    cluster.change(|c| members::prefer(c, ShardId::SYSTEM, primary));
    cluster.run(3 * SECOND);
    cluster.loses = Box::new(move |from, _, message| from == backup && message.shard == SHARD);
    cluster.put(SHARD, "a", "2");
    assert_in_sync(&mut cluster, &[primary]);
    cluster.loses = Box::new(move |_, to, message| {
        let PeerBody::Raft(raft) = &message.body else { return false };
        (to, message.shard) == (backup, ShardId::SYSTEM) && matches!(raft.body, Body::Append { .. })
    });
    assert_in_sync(&mut cluster, &[primary, backup]);
    with_sync_times(&mut cluster, &[(primary, 6 * SECOND), (backup, 6 * SECOND)]);
    let transfer = cluster.call(primary, SHARD, RequestBody::Transfer(backup));
    cluster.run(2 * SECOND);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.answer(transfer).unwrap();
}

#[test]
fn primary_waits_for_the_catalog_only_if_its_majority_needs_a_slow_disk() {
    for (slow, waits) in [(1, false), (3, true)] {
        let (mut cluster, [primary, backup, others @ ..]) = start(2, 1);
        with_sync_times(&mut cluster, &others.map(|node| (node, 2 * SECOND))[..slow]);
        cluster.stalled.extend(others);
        write_without(&mut cluster, backup, 6 * SECOND);
        assert_eq!(cluster.nodes[&primary].lane.leads(SHARD), waits);
        cluster.run(6 * SECOND);
        assert!(!cluster.nodes[&primary].lane.leads(SHARD));
    }
}

#[test]
fn primary_that_is_cut_off_does_not_wait_for_its_own_disk() {
    let (mut cluster, [primary, others @ ..]) = start(2, 1);
    with_sync_times(&mut cluster, &[(primary, SECOND)]);
    cluster.cut.insert(primary);
    let losses = others.map(|node| Input::PeerLiveness { node, alive: false });
    cluster.nodes.get_mut(&primary).unwrap().inputs.extend(losses);
    cluster.run(3 * SECOND);
    assert!(!cluster.nodes[&primary].lane.leads(SHARD));
}
