//! Group bootstrap and deletion under power loss.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::path::Path;
use std::time::Duration;

use atoll_base::{Epoch, LogIndex, NodeId, ShardId};
use atoll_cluster::plan::{self, KeyspaceSpec, members};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use atoll_node::Maintenance;
use atoll_raft::Role;
use atoll_replica::PeerBody;
use atoll_storage::{MemDisk, MemEngine};
use bytes::Bytes;

use crate::lanes::{Cluster, DATA, SECOND};

const INITIAL_EPOCH: Epoch = Epoch(1);
const SEGMENT: &str = "log/0000000000000001.seg";

/// Creates a keyspace with one shard on all nodes, and returns the shard.
fn create(cluster: &mut Cluster, name: &str) -> ShardId {
    let mut spec = KeyspaceSpec::new(name);
    spec.replicas = Some(3);
    spec.shards = Some(1);
    cluster.change(|catalog| match catalog.keyspace(name) {
        Some(_) => Ok(None),
        None => plan::create_keyspace(catalog, &spec).map(|planned| Some(planned.txn)),
    });
    let made = cluster.newest.keyspace(name).unwrap().record.id;
    let mut shards = cluster.newest.descriptors().filter(|d| d.keyspace == made);
    shards.next().unwrap().shard
}

fn restart_all(cluster: &mut Cluster) {
    let all: Vec<NodeId> = cluster.nodes.keys().copied().collect();
    all.iter().for_each(|node| cluster.crash(*node));
    all.iter().for_each(|node| cluster.start(*node));
}

/// Initial members with empty logs must know the voters when they restart after a descriptor
/// change. Otherwise all count as uninitialized and never elect a leader.
#[test]
fn initial_members_keep_their_first_configuration() {
    for persisted in [Duration::ZERO, 11 * SECOND] {
        let mut cluster = Cluster::new(3, Maintenance::default());
        // Drop all messages of the new shard.
        cluster.loses = Box::new(|_, _, m| m.shard.0 > DATA.0);
        let shard = create(&mut cluster, "orders");
        cluster.join(4);
        cluster.change(|c| members::add(c, shard, NodeId(4), Role::Learner));
        cluster.run(persisted);
        assert!(cluster.descriptor(shard).epoch > INITIAL_EPOCH);
        restart_all(&mut cluster);
        cluster.loses = Box::new(|_, _, _| false);
        cluster.settle(shard);
        cluster.put(shard, "k", "v");
        restart_all(&mut cluster);
        assert_eq!(cluster.get(shard, "k").as_deref(), Some(&b"v"[..]));
    }
}

/// A dropped keyspace's keys are deleted last, so no power loss leaves a replica without its keys.
#[test]
fn keyspace_drop_survives_power_loss() {
    let (mut stood, mut went) = (0, 0);
    for rounds in 0..12 {
        let mut cluster = Cluster::new(3, Maintenance::default());
        let shard = create(&mut cluster, "orders");
        cluster.put(shard, "k", "v");
        cluster.run(11 * SECOND);
        let node = NodeId(2);
        let mut dropped = cluster.descriptor(shard);
        dropped.epoch = dropped.epoch.next();
        dropped.dropped = true;
        // The log works for some rounds; later writes are lost in the crash.
        cluster.cut.insert(node);
        cluster.describe(node, vec![dropped.clone()]);
        let works = rounds / 2;
        for round in 0..works + 3 {
            if round == works {
                cluster.stalled.insert(node);
            }
            cluster.round();
        }
        cluster.crash(node);
        cluster.stalled.clear();
        cluster.start(node);
        cluster.run(Duration::from_millis(20));
        if cluster.has_replica(node, shard) {
            let (key, consistency) = (Bytes::from_static(b"k"), Consistency::Stale { max: None });
            match cluster.ask(node, shard, RequestBody::Get { key, at: None, consistency }) {
                Ok(ResponseBody::Get { kv, .. }) => {
                    stood += 1;
                    assert!(kv.is_some(), "after {rounds} rounds its key is gone");
                }
                other => panic!("after {rounds} rounds get answered {other:?}"),
            }
        } else {
            went += 1;
        }
        cluster.describe(node, vec![dropped]);
        cluster.run(SECOND);
        assert!(!cluster.has_replica(node, shard), "after {rounds} rounds");
    }
    assert!(stood > 0 && went > 0, "{stood} {went}: power failed on one side only");
}

/// Overwrites the segment through the last record of `shard`, including the records' shard ids.
fn corrupt_section(disk: &MemDisk, shard: ShardId) {
    let bytes = disk.contents(Path::new(SEGMENT)).unwrap();
    let word = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap()) as usize;
    let (mut at, mut end) = (64, 64);
    while word(at) > 0 {
        let next = at + word(at).next_multiple_of(8);
        if u64::from_le_bytes(bytes[at + 24..at + 32].try_into().unwrap()) == shard.0 {
            end = next;
        }
        at = next;
    }
    assert!(64 < end && end < at, "a later record shows that the section was durable");
    disk.overwrite(Path::new(SEGMENT), 64, &vec![0xee; end - 64]).unwrap();
}

/// Known failure T14: a replica does not vote if a gap in the log may have held all its records.
#[test]
fn replica_with_lost_log_does_not_vote() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    let leader = cluster.leader(DATA);
    let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|n| *n != leader).collect();
    let (damaged, behind) = (others[0], others[1]);
    // Only the leader and the replica to be damaged get the last write.
    cluster.cut.insert(behind);
    cluster.put(DATA, "k", "v");
    cluster.run(Duration::from_millis(100));
    for n in 4..10 {
        cluster.join(n);
        cluster.crash(NodeId(n));
    }
    (1..=3).for_each(|n| cluster.crash(NodeId(n)));
    corrupt_section(&cluster.nodes[&damaged].disk, DATA);
    cluster.cut.clear();
    for restarts in 0..3 {
        // New writes of the damaged replica must not hide the loss.
        cluster.start(damaged);
        cluster.start(behind);
        cluster.run(5 * SECOND);
        let status = cluster.status(damaged, DATA);
        assert_eq!(status.state, "rebuilding", "restart {restarts}: {status:?}");
        let status = cluster.status(behind, DATA);
        assert_ne!(status.state, "leader", "restart {restarts}: elected by a damaged replica");
        cluster.crash(damaged);
        cluster.crash(behind);
    }
    for node in [leader, damaged, behind] {
        cluster.start(node);
    }
    assert_eq!(cluster.get(DATA, "k").as_deref(), Some(&b"v"[..]));
    cluster.run(5 * SECOND);
    let status = cluster.status(damaged, DATA);
    assert!(status.applied_index > LogIndex(0), "it is rebuilt: {status:?}");
}

#[test]
fn initial_member_that_missed_the_first_descriptor_forms_a_majority() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    let late = NodeId(3);
    cluster.crash(late);
    let shard = create(&mut cluster, "orders");
    cluster.put(shard, "k", "v");
    for node in [1, 2].map(NodeId) {
        cluster.change(|c| members::prefer(c, shard, node));
    }
    cluster.settle(shard);
    cluster.crash(NodeId(2));
    cluster.loses =
        Box::new(move |_, _, m| m.shard == shard && !matches!(m.body, PeerBody::Raft(_)));
    cluster.start(late);
    cluster.describe(late, vec![cluster.descriptor(shard)]);
    cluster.run(15 * SECOND);
    // It has received the log but no snapshot, and must not replay that log after a restart.
    cluster.crash(late);
    cluster.cut.insert(late);
    cluster.start(late);
    let status = cluster.status(late, shard);
    assert!(status.last_index > LogIndex::ZERO, "{status:?}");
    assert_eq!(status.state, "joining");
    cluster.cut.clear();
    cluster.loses = Box::new(|_, _, _| false);
    cluster.run(5 * SECOND);
    cluster.put(shard, "l", "w");
    assert_eq!(cluster.get(shard, "k").unwrap(), "v");
    cluster.assert_equal(shard);
}

#[test]
fn initial_member_that_is_removed_while_its_replica_is_created_still_votes() {
    let mut cluster = Cluster::new(3, Maintenance::default());
    let late = NodeId(3);
    cluster.crash(late);
    let shard = create(&mut cluster, "orders");
    cluster.put(shard, "k", "v");
    for node in [1, 2].map(NodeId) {
        cluster.change(|c| members::prefer(c, shard, node));
    }
    cluster.settle(shard);
    let as_member = cluster.descriptor(shard);
    // The group can't carry the removal out before it loses its leader.
    cluster.loses = Box::new(move |_, _, message| message.shard == shard);
    cluster.change(|c| members::remove(c, shard, late));
    cluster.crash(NodeId(2));
    cluster.loses = Box::new(|_, _, _| false);
    // It restarts before it has heard of a term.
    cluster.cut.insert(late);
    cluster.start(late);
    cluster.describe(late, vec![as_member, cluster.descriptor(shard)]);
    cluster.run(5 * SECOND);
    assert!(cluster.has_replica(late, shard));
    cluster.persist(late);
    cluster.crash(late);
    cluster.cut.clear();
    cluster.start(late);
    cluster.run(15 * SECOND);
    cluster.put(shard, "l", "w");
    assert_eq!(cluster.get(shard, "k").unwrap(), "v");
}

#[test]
fn replaced_engine_does_not_restore_the_initial_configuration() {
    let maintenance = Maintenance { log_keep_entries: 0, ..Maintenance::default() };
    let mut cluster = Cluster::new(3, maintenance);
    let (first, damaged) = (cluster.descriptor(DATA), NodeId(3));
    for id in [4, 5] {
        cluster.join(id);
        cluster.change(|c| members::add(c, DATA, NodeId(id), Role::Learner));
        cluster.change(|c| members::promote(c, DATA, NodeId(id)));
        cluster.settle(DATA);
    }
    cluster.put(DATA, "k", "v");
    cluster.run(30 * SECOND);
    cluster.crash(damaged);
    cluster.nodes.get_mut(&damaged).unwrap().engine = MemEngine::default();
    cluster.start(damaged);
    // A node that replays the catalog's log sees old descriptors first.
    cluster.describe(damaged, vec![first]);
    cluster.run(15 * SECOND);
    cluster.assert_equal(DATA);
    assert_eq!(cluster.status(damaged, DATA).members.len(), 5);
}
