use std::time::Duration;

use atoll_base::{Code, Failure, Incarnation, ShardId, Time};

use super::*;
use crate::catalog::operation::{Goal, MemberGoal, Operation};
use crate::plan::balance::update_node;
use crate::plan::region::set_region;
use crate::plan::test_catalog::{carry_out, cluster};
use crate::{Catalog, Consistency, ReplicaMember, ReplicaStatus, RequestBody, ResponseBody};

const STALE: Consistency = Consistency::Stale { max: None };
const FOLLOWER: Consistency = Consistency::Stale { max: Some(Duration::ZERO) };

/// Nodes 1 to 3 are in eu, 4 and 5 in us, 6 in ap. Nodes 2 and 3 share a zone.
fn catalog() -> Catalog {
    let (mut catalog, mut present) = cluster(6);
    for (node, region) in (1..).map(NodeId).zip(["eu", "eu", "eu", "us", "us", "ap"]) {
        let txn = set_region(&catalog, node, Some(&region.parse().unwrap())).unwrap().unwrap();
        assert!(carry_out(&mut catalog, &txn, &mut present));
    }
    for node in [2, 3].map(NodeId) {
        let txn = update_node(&catalog, node, |it| it.zone = "eu-2".into()).unwrap().unwrap();
        assert!(carry_out(&mut catalog, &txn, &mut present));
    }
    catalog
}

fn shard(members: &[(u64, Role)]) -> Descriptor {
    let member =
        |&(node, role)| ReplicaMember { node: NodeId(node), incarnation: Incarnation(1), role };
    let members = members.iter().map(member).collect();
    Descriptor { shard: ShardId(9), members, ..Catalog::system_descriptor(&[]) }
}

fn at(region: &str, node: Option<u64>) -> Location {
    Location::new(region.parse().unwrap(), node.map(NodeId))
}

/// Nodes with larger ids respond sooner.
fn distance(node: NodeId) -> Option<Duration> {
    Some(Duration::from_millis(100 - node.0))
}

/// Where a read goes first if node 1 leads, and with which consistency.
fn read(
    location: &Location,
    shard: &Descriptor,
    consistency: Consistency,
    avoided: &Avoided,
) -> Option<(u64, Consistency)> {
    let (catalog, body) = (catalog(), RequestBody::Get { key: "k".into(), at: None, consistency });
    let proximity = Proximity::new(&catalog, location, distance);
    match proximity.replica_for_read((shard, NodeId(1)), &body, (avoided, Time::ZERO))? {
        (node, RequestBody::Get { consistency, .. }) => Some((node.0, consistency)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn order_is_node_zone_region_then_measured_time() {
    let (catalog, location) = (catalog(), at("eu", Some(3)));
    let all = shard(&[1, 2, 3, 4, 5, 6].map(|node| (node, Role::Voter)));
    let measured = |node| distance(node).filter(|_| node != NodeId(6));
    let order = Proximity::new(&catalog, &location, measured).voters(&all, None);
    assert_eq!(order, [3, 2, 1, 5, 4, 6].map(NodeId));
}

#[test]
fn reads_go_to_a_near_replica_with_data() {
    let shard =
        shard(&[(1, Role::Voter), (2, Role::Voter), (6, Role::Witness), (4, Role::Learner)]);
    let read =
        |region, consistency| read(&at(region, None), &shard, consistency, &Avoided::default());
    assert_eq!(read("eu", STALE), Some((1, STALE)), "the leader among equals");
    assert_eq!(read("eu", Consistency::Linearizable), None);
    assert_eq!(read("us", STALE), Some((4, STALE)));
    assert_eq!(read("us", Consistency::Linearizable), Some((4, FOLLOWER)));
    assert_eq!(read("ap", STALE), Some((4, STALE)));
    assert_eq!(read("ap", Consistency::Linearizable), None, "a far follower only adds a hop");
}

#[test]
fn replica_that_failed_is_avoided_unless_the_request_was_at_fault() {
    let (us, shard) = (at("us", None), shard(&[(1, Role::Voter), (4, Role::Voter)]));
    let mut avoided = Avoided::default();
    assert!(!avoided.on_failure(NodeId(4), &Failure::new(Code::Compacted, ""), Time::ZERO));
    assert_eq!(read(&us, &shard, STALE, &avoided), Some((4, STALE)));
    assert!(avoided.on_failure(NodeId(4), &Failure::new(Code::Damaged, ""), Time::ZERO));
    assert_eq!(read(&us, &shard, STALE, &avoided), Some((1, STALE)));
    assert_eq!(read(&us, &shard, Consistency::Linearizable, &avoided), None);
}

#[test]
fn transaction_is_delegated_only_to_one_other_region() {
    let (catalog, location) = (catalog(), at("us", None));
    let delegates = |leaders: [u64; 2]| {
        Proximity::new(&catalog, &location, distance).delegates(leaders.map(NodeId))
    };
    assert_eq!([[1, 2], [4, 5], [1, 4], [1, 6]].map(delegates), [true, false, false, false]);
}

#[test]
fn unknown_region_and_missing_local_replica_are_explained() {
    let catalog = catalog();
    let refusal = at("mars", None).check(&catalog).unwrap_err().message;
    assert_eq!(refusal, "no node is in region mars: the cluster's regions are ap, eu, us");
    assert_eq!(at("mars", None).check(&cluster(1).0), Ok(()));
    let (ap, shard) = (at("ap", None), shard(&[(1, Role::Voter)]));
    let refusal = Proximity::new(&catalog, &ap, distance).local_voters(&shard).unwrap_err();
    assert_eq!(refusal.message, "local copies refused: shard 9 has no replica in region ap");
}

#[test]
fn silent_voter_does_not_delay_the_search() {
    let shard = shard(&[1, 2, 4].map(|node| (node, Role::Voter)));
    let after = |pauses| Time::ZERO.after(LeaderSearch::PAUSE * pauses);
    let status = |state| Ok(ResponseBody::Status(ReplicaStatus { state, ..Default::default() }));
    let mut search = LeaderSearch::new(&catalog(), &shard, NodeId(1), after(0));
    assert_eq!(search.take_due(after(0)), [NodeId(1)]);
    assert_eq!(search.take_due(after(1)), [NodeId(2), NodeId(4)]);
    assert_eq!(search.on_response(NodeId(4), &status("candidate"), after(1)), None);
    assert_eq!(search.next_deadline(), Some(after(2)));
    assert_eq!(search.take_due(after(2)), [NodeId(4)]);
    assert_eq!(search.on_response(NodeId(4), &status("leader"), after(2)), Some(NodeId(4)));
}

#[test]
fn rotation_reaches_all_members_although_each_names_a_former_leader() {
    let (catalog, shard) = (catalog(), shard(&[1, 2, 3].map(|it| (it, Role::Voter))));
    for (former, expected) in [(4, [1, 2, 3, 1]), (1, [2, 3, 2, 3])] {
        let mut rotation = MemberRotation::default();
        let tried = [(); 4].map(|()| rotation.next(&catalog, &shard, NodeId(former)).unwrap().0);
        assert_eq!(tried, expected);
    }
}

/// A catalog with the records of two operations that remove nodes 1 and 3 from shard 9.
fn catalog_with_removals(outcome: Option<&Result<(), Failure>>) -> Catalog {
    let mut catalog = catalog();
    for id in [1, 3] {
        let goal = Goal::Members(NodeId(id), None, MemberGoal::Remove);
        let new = Operation::new(goal, Duration::ZERO);
        let removal = Operation { id, shard: ShardId(9), outcome: outcome.cloned(), ..new };
        let key = catalog.balance().operations.key(id);
        let record = catalog.balance().operations.encode(id, &removal);
        catalog.put(&key, &record, catalog.revision().next()).unwrap();
    }
    catalog
}

#[test]
fn removed_nodes_that_could_form_a_majority_are_asked_until_their_removal_is_done() {
    let asked = |outcome, members: &[(u64, Role)]| {
        let nodes = candidates(&catalog_with_removals(outcome), &shard(members));
        Vec::from_iter(nodes.iter().map(|node| node.0))
    };
    let cancelled = Err(Failure::new(Code::PreconditionFailed, "it was cancelled"));
    for outcome in [None, Some(&cancelled)] {
        assert_eq!(asked(outcome, &[(2, Role::Voter)]), [2, 1, 3]);
        assert_eq!(asked(outcome, &[(2, Role::Voter), (1, Role::Learner)]), [2, 1, 3]);
        assert_eq!(asked(outcome, &[(2, Role::Voter), (1, Role::Voter)]), [2, 1]);
    }
    assert_eq!(asked(Some(&Ok(())), &[(2, Role::Voter)]), [2]);
}
