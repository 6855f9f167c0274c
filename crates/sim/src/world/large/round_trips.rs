//! Counts the round trips between regions that a call takes: the table in `docs/design/regions.md`.
//!
//! Nine nodes in three regions have the server's timeouts, and their keyspaces are placed by the
//! product's policies.

mod caller;
mod ending_session;
mod unread_messages;

use std::time::Duration;

use atoll_api::{AcquireOp, LeaseOp, LockOp, LockRequestId, Mode, Op, PutOp, TxnStep, Wait, Write};
use atoll_base::{Code, LeaseId, NodeId, Role, VersionVector};
use atoll_cluster::catalog::region::{Region, RegionPolicy};
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::txn::Plan;
use atoll_cluster::{
    Consistency, Copies, Descriptor, LeaderlessOp, LeaderlessRequest, LeaderlessResult, Protocol,
    RequestBody, ResponseBody,
};

use self::caller::Caller;
use super::{LargeCluster, SHORT_BOUND};
use crate::client::jobs::command;
use crate::network::{Distances, Place};
use crate::scale::ScaleOptions;

const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const ROUND_TRIP: Duration = Duration::from_millis(100);
const NODES: u64 = 9;

fn region(name: &str) -> Region {
    name.parse().unwrap()
}

fn region_of(node: NodeId) -> &'static str {
    REGIONS[node.0 as usize % REGIONS.len()]
}

fn nodes() -> impl Iterator<Item = NodeId> {
    (1..=NODES).map(NodeId)
}

/// `--home eu --survive region`.
fn surviving() -> RegionPolicy {
    let mut policy = RegionPolicy::default();
    (policy.home, policy.survives_region) = (Some(region("eu")), true);
    policy
}

/// `--home eu --read-in us`.
fn at_home() -> RegionPolicy {
    let mut policy = RegionPolicy::default();
    (policy.home, policy.read_in) = (Some(region("eu")), [region("us")].into());
    policy
}

/// A caller in eu, and the two shards of a keyspace whose leaders are there. The checker of
/// leaderless keyspaces follows one shard, which is returned twice.
fn start(
    seed: u64,
    (protocol, replicas): (Protocol, u32),
    policy: &RegionPolicy,
) -> (Caller, [Descriptor; 2]) {
    let options =
        ScaleOptions { seed, zones: NODES as usize, ..ScaleOptions::new(NODES as usize, 1) };
    let mut cluster = LargeCluster::start(&options, options.nodes).unwrap();
    let mut distances = Distances::default();
    for node in nodes() {
        let region = region(region_of(node));
        cluster.change(|it| plan::region::set_region(it, node, Some(&region))).unwrap();
        distances.locate(Place::Node(node), region);
    }
    for (a, b) in [("eu", "us"), ("eu", "ap"), ("us", "ap")] {
        distances.connect(&region(a), &region(b), ROUND_TRIP);
    }
    let (replicas, shards) = (Some(replicas), Some(if protocol.is_hashed() { 1 } else { 2 }));
    let spec = KeyspaceSpec { protocol, replicas, shards, ..KeyspaceSpec::new("placed") };
    let planned = plan::region::create_keyspace(cluster.catalog(), &spec, None, policy).unwrap();
    for shard in &planned.shards {
        let voters = shard.members.iter().filter(|it| it.role.votes());
        cluster.world.observer.logs.voters(shard.shard, voters.map(|it| it.node));
    }
    cluster.change(|it| Ok(it.keyspace("placed").is_none().then(|| planned.txn.clone()))).unwrap();
    // The balancer adds the learners.
    cluster.balance().unwrap();
    cluster.world.fabric.network.use_distances(distances);
    cluster.run_for(Duration::from_secs(3)).unwrap();
    if !protocol.is_hashed() {
        cluster.wait(SHORT_BOUND, LargeCluster::leaderless_shard).unwrap();
    }
    let shard = |at: usize| cluster.catalog().live_shard(planned.shards[at].shard).unwrap().clone();
    let shards = [0, planned.shards.len() - 1].map(shard);
    (Caller::new(cluster, region("eu")), shards)
}

fn key_in(shard: &Descriptor) -> bytes::Bytes {
    let keys = (0..=u8::MAX).map(|byte| [&shard.start[..], &[byte]].concat());
    keys.into_iter().find(|key| shard.contains(key)).unwrap().into()
}

fn put(shard: &Descriptor) -> RequestBody {
    command(Op::Put(PutOp { key: key_in(shard), value: "v".into(), ..PutOp::default() }))
}

fn get(shard: &Descriptor, consistency: Consistency) -> RequestBody {
    RequestBody::Get { key: key_in(shard), at: None, consistency }
}

/// The round trips of a put, a lock, a linearizable get, a stale get and a transaction.
fn measure(caller: &mut Caller, shards: &[Descriptor; 2], lease: LeaseId) -> [u32; 5] {
    let shard = &shards[0];
    let grant = LeaseOp::Grant { id: Some(lease), ttl_ms: 600_000, lock_delay_ms: 0 };
    caller.call(shard.shard, command(Op::Lease(grant))).unwrap();
    let claim = LockRequestId { lock: key_in(shard), session: lease, request: 1 };
    let acquire = AcquireOp { claim, mode: Mode::Shared, wait: Wait::No, value: "".into() };
    let bodies = [
        put(shard),
        command(Op::Lock(LockOp::Acquire(acquire))),
        get(shard, Consistency::Linearizable),
        get(shard, Consistency::Stale { max: None }),
    ];
    let [put, lock, get, stale] = bodies.map(|body| {
        caller.round_trips(|it| {
            let response = it.call(shard.shard, body).unwrap();
            assert!(!matches!(response, ResponseBody::Get { kv: None, .. }), "{response:?}");
        })
    });
    let then = shards.iter().map(|it| (it.keyspace, TxnStep::put(key_in(it), "t"))).collect();
    [put, lock, get, stale, caller.round_trips(|it| it.transact(&Plan { then, ..Plan::default() }))]
}

/// For a caller in the home, and in another region with a replica.
fn column(keyspace: (Protocol, u32), policy: &RegionPolicy) -> [[u32; 5]; 2] {
    let (mut caller, shards) = start(1, keyspace, policy);
    let home = measure(&mut caller, &shards, LeaseId(1));
    caller.move_to(region("us"));
    [home, measure(&mut caller, &shards, LeaseId(2))]
}

#[test]
fn keyspace_that_survives_a_region() {
    assert_eq!(column((Protocol::Raft, 3), &surviving()), [[1, 1, 1, 0, 2], [2, 2, 1, 0, 3]]);
    assert_eq!(column((Protocol::Raft, 5), &surviving()), [[1, 1, 1, 0, 2], [2, 2, 2, 0, 3]]);
}

#[test]
fn keyspace_with_a_home_and_learners() {
    for protocol in [Protocol::Raft, Protocol::PrimaryBackup] {
        assert_eq!(column((protocol, 3), &at_home()), [[0; 5], [1, 1, 1, 0, 1]], "{protocol:?}");
    }
}

#[test]
fn overlapping_follower_reads_take_one_round_trip_each() {
    let (mut caller, [shard, _]) = start(1, (Protocol::Raft, 3), &surviving());
    caller.move_to(region("us"));
    let body = get(&shard, Consistency::Linearizable);
    let (node, earlier) = caller.near_replica(shard.shard, &body).unwrap();
    caller.send(node, shard.shard, earlier, ROUND_TRIP * 5);
    caller.wait(ROUND_TRIP / 5);
    let took = caller.time(|it| drop(it.call(shard.shard, body).unwrap()));
    assert!(took < ROUND_TRIP * 5 / 4, "{took:?}");
}

#[test]
fn new_learner_serves_no_stale_read_before_its_snapshot() {
    let (mut caller, [shard, _]) = start(1, (Protocol::Raft, 3), &at_home());
    caller.call(shard.shard, put(&shard)).unwrap();
    caller.move_to(region("ap"));
    // It learns of its replica through the catalog's node in its region.
    let new = nodes().filter(|it| region_of(*it) == "ap").last().unwrap();
    let leader = Place::Node(shard.members[0].node);
    caller.cluster.world.fabric.network.part(&[leader], &[Place::Node(new)]);
    caller.cluster.change(|it| plan::members::add(it, shard.shard, new, Role::Learner)).unwrap();
    caller.wait(Duration::from_secs(5));
    let mut lanes = caller.cluster.world.nodes[super::index(new)].lanes();
    assert!(lanes.any(|lane| lane.conditions().any(|(it, ..)| it == shard.shard)));
    drop(lanes);
    let stale = get(&shard, Consistency::Stale { max: None });
    assert_eq!(caller.near_replica(shard.shard, &stale).unwrap().0, new);
    let response = caller.call(shard.shard, stale);
    assert!(matches!(response, Ok(ResponseBody::Get { kv: Some(_), .. })), "{response:?}");
}

fn leaderless(op: LeaderlessOp, copies: Copies) -> RequestBody {
    RequestBody::Leaderless(LeaderlessRequest { op, copies, after: VersionVector::EMPTY })
}

#[test]
fn leaderless_requests_stay_in_the_region() {
    let (mut caller, [shard, _]) = start(1, (Protocol::Leaderless, 5), &surviving());
    let write = LeaderlessOp::Write(vec![Write::put(key_in(&shard), "v")]);
    let read = LeaderlessOp::Versions { key: key_in(&shard) };
    for name in REGIONS {
        caller.move_to(region(name));
        for op in [&write, &read] {
            let local = LeaderlessOp::Among(caller.local_voters(&shard), Box::new(op.clone()));
            let bodies =
                [(op.clone(), Copies::One), (local, Copies::Quorum), (op.clone(), Copies::Quorum)];
            let [one, local, quorum] = bodies.map(|(op, copies)| {
                caller.round_trips(|it| drop(it.call(shard.shard, leaderless(op, copies)).unwrap()))
            });
            assert!(one == 0 && local == 0 && quorum > 0, "{name} {op:?}: {one} {local} {quorum}");
        }
    }
}

#[test]
fn local_quorum_needs_its_region_and_no_other() {
    let (mut caller, [shard, _]) = start(1, (Protocol::Leaderless, 5), &surviving());
    let local = caller.local_voters(&shard);
    let write = LeaderlessOp::Write(vec![Write::put(key_in(&shard), "v")]);
    let write = leaderless(LeaderlessOp::Among(local.clone(), Box::new(write)), Copies::Quorum);
    caller.cut_off("eu");
    let Ok(ResponseBody::Leaderless(response)) = caller.call(shard.shard, write.clone()) else {
        panic!("the write failed")
    };
    assert!(matches!(response.result, LeaderlessResult::Written { copies: 2, .. }), "{response:?}");
    caller.cluster.world.fabric.network.heal();
    caller.cluster.world.crash(super::index(local[1]));
    caller.wait(Duration::from_secs(2));
    assert_eq!(caller.call(shard.shard, write).unwrap_err().code, Code::DeadlineExceeded);
}

#[test]
fn put_succeeds_soon_after_the_leaders_region_falls_silent() {
    for (seed, replicas) in (1..=8).zip([3, 5].into_iter().cycle()) {
        let (mut caller, [shard, _]) = start(seed, (Protocol::Raft, replicas), &surviving());
        caller.move_to(region("us"));
        caller.call(shard.shard, put(&shard)).unwrap();
        // Idle groups have quiesced.
        caller.wait(Duration::from_secs(if seed % 4 < 2 { 3 } else { 0 }));
        caller.cut_off("eu");
        let took = caller.time(|it| drop(it.call(shard.shard, put(&shard)).unwrap()));
        assert!(took < Duration::from_millis(2500), "seed {seed}: {took:?}");
    }
}

/// REGION-4, and REGION-3 for the learner that is left behind.
#[test]
fn home_serves_while_it_is_cut_off_and_its_learner_does_not() {
    let (mut caller, shards) = start(1, (Protocol::Raft, 3), &at_home());
    caller.cut_off("eu");
    caller.wait(Duration::from_secs(5));
    assert_eq!(measure(&mut caller, &shards, LeaseId(1)), [0; 5]);
    caller.move_to(region("us"));
    caller.cut_off("eu");
    let mut get = |consistency| caller.call(shards[0].shard, get(&shards[0], consistency));
    assert!(matches!(
        get(Consistency::Stale { max: None }),
        Ok(ResponseBody::Get { kv: None, .. })
    ));
    assert_eq!(get(Consistency::Linearizable).unwrap_err().code, Code::DeadlineExceeded);
}
