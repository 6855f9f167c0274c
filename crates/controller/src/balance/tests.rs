//! The planner against a model of a cluster whose groups follow the catalog one round later.

mod copies;
mod operations;
mod regions;
mod scale;
mod splits;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::{TxnOp, TxnStep};
use atoll_base::member::Member;
use atoll_base::{ClusterFormat, Failure, Incarnation, NodeId, Revision, Rng, Role, ShardId, Time};
use atoll_cluster::catalog::NodeRecord;
use atoll_cluster::catalog::balance::{Move, MoveReason, NodeMode, NodePolicy, Pin};
use atoll_cluster::catalog::check::keeps_copies;
use atoll_cluster::catalog::operation::{Goal, MemberGoal, Operation};
use atoll_cluster::descriptor::{voters, votes};
use atoll_cluster::plan::test_catalog::{carry_out, cluster};
use atoll_cluster::plan::{self, KeyspaceSpec, balance, members};
use atoll_cluster::report::{
    LaneReport, ReplicaReport, Reports, ShardSize, WAITING_FOR_ANOTHER_SNAPSHOT, has_silent_nodes,
    with_silent_nodes,
};
use atoll_cluster::usage::ReplicaUsage;
use atoll_cluster::{Catalog, Descriptor, Protocol, placement};
use bytes::Bytes;

use super::*;
use crate::operation::OperationPlanner;

const ROUND: Duration = Duration::from_secs(5);
const DEFAULT: ShardId = ShardId(2);

#[derive(Default)]
struct Model {
    catalog: Catalog,
    present: BTreeMap<Bytes, Revision>,
    planner: Planner,
    now: Time,
    down: BTreeSet<u64>,
    disk_low: BTreeSet<u64>,
    /// The replicas that exist, and whether they have their data.
    replicas: BTreeMap<(NodeId, ShardId), bool>,
    /// The members that each group had when its leader last waited for nothing.
    groups: BTreeMap<ShardId, Vec<Member>>,
    /// What every leader is waiting for.
    waiting_for: String,
    /// Leaderless replicas refuse their deletion.
    is_handing_over: bool,
    /// The keys of `default`, each with 1 KiB.
    keys: Vec<Bytes>,
    /// Requests per second to its first shard.
    load: u64,
    requests: u64,
    /// What each shard's leader measures. Nothing is reported while this is empty.
    usage: BTreeMap<ShardId, ReplicaUsage>,
    /// The disk of each node, by id.
    capacities: Vec<u64>,
    is_counting: bool,
    log: Vec<Action>,
}

impl Model {
    fn new(nodes: u64) -> Self {
        let (catalog, present) = cluster(nodes);
        let mut model = Self { catalog, present, ..Self::default() };
        model.rounds(4);
        model
    }

    fn apply(&mut self, plan: impl FnOnce(&Catalog) -> Result<Option<TxnOp>, Failure>) {
        if let Some(txn) = plan(&self.catalog).unwrap() {
            assert!(carry_out(&mut self.catalog, &txn, &mut self.present));
        }
    }

    fn create(&mut self, name: &str, protocol: Protocol, shards: u32) {
        let spec = KeyspaceSpec { protocol, shards: Some(shards), ..KeyspaceSpec::new(name) };
        self.apply(|c| Ok(Some(plan::create_keyspace(c, &spec)?.txn)));
        self.rounds(2);
    }

    fn join(&mut self, id: u64) {
        let record = NodeRecord {
            id: NodeId(id),
            incarnation: Incarnation(1),
            client_address: format!("h{id}:1"),
            peer_address: format!("h{id}:2"),
            http_address: String::new(),
            unknown: Bytes::new(),
        };
        self.apply(|c| members::put_node(c, &record.with_format(ClusterFormat::NEWEST)));
    }

    fn node(&mut self, id: u64, change: impl FnOnce(&mut NodePolicy)) {
        self.apply(|c| balance::update_node(c, NodeId(id), change));
    }

    fn drain(&mut self, id: u64) {
        self.node(id, |it| it.mode = NodeMode::Draining);
    }

    fn fill(&mut self, keys: u64) {
        self.keys = (0..keys).map(|i| Bytes::from(format!("user{i:05}"))).collect();
    }

    fn shards(&self) -> Vec<Descriptor> {
        self.catalog.descriptors().filter(|d| !d.dropped).cloned().collect()
    }

    fn members(&self, shard: ShardId) -> BTreeSet<u64> {
        self.catalog.live_shard(shard).unwrap().members.iter().map(|m| m.node.0).collect()
    }

    fn held_by(&self, node: u64) -> usize {
        self.replicas.keys().filter(|(id, _)| id.0 == node).count()
    }

    fn keys_per_shard(&self) -> Vec<usize> {
        let shards = self.catalog.shards_in(atoll_base::KeyspaceId::DEFAULT, b"", None);
        shards.map(|d| self.keys.iter().filter(|key| d.contains(key)).count()).collect()
    }

    fn has_data(&self, node: NodeId, shard: ShardId) -> bool {
        self.replicas.get(&(node, shard)) == Some(&true)
    }

    fn reports(&self) -> Reports {
        let mut reports = Reports::new();
        for node in self.catalog.nodes().filter(|it| !self.down.contains(&it.id.0)) {
            reports.entry(node.id).or_default().is_disk_low = self.disk_low.contains(&node.id.0);
        }
        for (&(node, shard), &is_ready) in &self.replicas {
            let Some(d) = self.catalog.live_shard(shard) else { continue };
            // A group that waits for silent nodes still has its old voters.
            let old = self.groups.get(&shard).filter(|_| has_silent_nodes(&self.waiting_for));
            let old = old.map(|it| it.iter().filter(|m| m.role.votes()).map(|m| m.node).collect());
            let all: Vec<_> = old.unwrap_or_else(|| voters(d).collect());
            let up: Vec<_> = all.iter().copied().filter(|it| !self.down.contains(&it.0)).collect();
            let keys = self.keys.iter().filter(|key| d.contains(key)).count() as u64;
            let can_elect = d.protocol != Protocol::Raft || up.len() * 2 > all.len();
            let is_leader = can_elect && up.first() == Some(&node);
            let replica = ReplicaReport {
                shard,
                epoch: d.epoch,
                is_leader: is_leader && d.protocol != Protocol::Leaderless,
                is_ready,
                waiting_for: self.waiting_for.clone(),
                size: Some(ShardSize { keys, bytes: keys << 10 }),
                requests: if is_leader && shard == DEFAULT { self.requests } else { 0 },
                load_key: Some(Bytes::from("m")),
                snapshot_bytes: 0,
            };
            reports.entry(node).and_modify(|it| drop(it.replicas.insert(shard, replica)));
        }
        reports
    }

    fn rounds(&mut self, count: usize) {
        self.rounds_of(ROUND, count);
    }

    fn rounds_of(&mut self, time: Duration, count: usize) {
        for _ in 0..count {
            self.now = self.now.after(time);
            self.requests += self.load * time.as_secs();
            let before = self.shards();
            self.follow_catalog();
            let then = before.iter().filter_map(|d| plan::in_sync::first_record(d, 1)).collect();
            self.apply(|_| Ok(Some(TxnOp { then, ..TxnOp::default() })));
            if !self.usage.is_empty() {
                self.planner.on_usage(self.measure());
            }
            for action in self.planner.plan(self.now, &self.catalog, &self.reports()) {
                self.execute(&action);
                self.planner.on_resized(self.now, &action, &Ok::<(), ()>(()));
                self.log.push(action);
            }
            self.check(&before);
        }
    }

    fn follow_catalog(&mut self) {
        for d in self.shards() {
            if self.waiting_for.is_empty() {
                let members = d.members.iter().map(|m| Member { node: m.node, role: m.role });
                self.groups.insert(d.shard, members.collect());
            }
            for m in d.members.iter().filter(|m| !self.down.contains(&m.node.0)) {
                self.replicas.entry((m.node, d.shard)).and_modify(|it| *it = true).or_default();
            }
        }
    }

    fn resize(&mut self, goal: Goal) {
        let mut planner = OperationPlanner::new(Operation::new(goal, ROUND)).mergeable();
        let outcome = (0..9).find_map(|_| self.step(&mut planner, Self::follow_catalog));
        assert_eq!(outcome, Some(Ok(())));
    }

    fn execute(&mut self, action: &Action) {
        match action {
            Action::Commit(txn) | Action::Change { txn, .. } => {
                assert!(keeps_copies(&self.catalog, txn), "CATALOG-5: {action:?}");
                carry_out(&mut self.catalog, txn, &mut self.present);
            }
            Action::Undo { shard, .. } => {
                let group = self.groups[shard].clone();
                self.apply(|c| members::restore(c, *shard, &group));
            }
            Action::Retire { .. } if self.is_handing_over => {}
            Action::Retire { shard, node, .. } => drop(self.replicas.remove(&(*node, *shard))),
            Action::Split { shard, at } => {
                let mut keys = self.keys.iter().filter(|key| shard.contains(key));
                let key = match at {
                    SplitAt::Key(key) => key,
                    SplitAt::Rank(rank) => keys.nth(*rank as usize).unwrap(),
                };
                self.resize(Goal::Split("default".to_owned(), key.clone()));
            }
            Action::Merge { left, right } => {
                assert_eq!(self.members(*left), self.members(right.shard));
                self.resize(Goal::Merge("default".to_owned(), right.start.clone()));
            }
        }
    }

    fn check(&self, before: &[Descriptor]) {
        for old in before {
            let Some(new) = self.catalog.live_shard(old.shard) else { continue };
            let copies = |d| voters(d).filter(|node| self.has_data(*node, old.shard)).count();
            let wanted = if old.protocol == Protocol::PrimaryBackup { 2 } else { 3 };
            assert!(copies(new) >= copies(old).min(wanted), "BALANCE-1: {old:?} became {new:?}");
            let (a, b) = (voters(old).collect::<BTreeSet<_>>(), voters(new).collect());
            assert!(old.protocol == Protocol::Raft || a.symmetric_difference(&b).count() <= 1);
        }
        // The learners of an operator are no copies in progress.
        let learners = |node| Goal::Members(node, None, MemberGoal::Add(Role::Learner));
        let goals: Vec<_> = self.catalog.balance().operations().map(|it| &it.goal).collect();
        for node in self.catalog.nodes().filter(|it| !goals.contains(&&learners(it.id))) {
            let copies = before.iter().filter(|d| d.role_of(node.id) == Some(Role::Learner));
            let is_permanent = |d: &Descriptor| {
                placement::Rules::of(&self.catalog, d.keyspace).is_some_and(|it| it.is_explicit)
                    && self
                        .catalog
                        .balance()
                        .move_of(d.shard)
                        .is_none_or(|it| it.to != Some(node.id))
            };
            let copies = copies.filter(|d| !is_permanent(d));
            assert!(copies.count() <= COPIES_PER_NODE_MAX, "BALANCE-3: node {}", node.id);
        }
    }

    /// Runs until a minute passes without an action.
    fn settle(&mut self) {
        let is_quiet = (0..100).any(|_| {
            let before = self.log.len();
            self.rounds(12);
            self.log.len() == before
        });
        assert!(is_quiet, "BALANCE-4: {:?}", self.log.last());
    }

    fn states(&self) -> Vec<String> {
        progress(&self.catalog, &self.reports()).into_iter().map(|it| it.state).collect()
    }
}

#[test]
fn joined_node_gets_its_share() {
    let mut model = Model::new(3);
    model.create("a", Protocol::Raft, 18);
    model.join(4);
    model.rounds(2);
    assert_eq!(model.catalog.balance().moves().count(), 0, "the join delay is not over");
    model.settle();
    for (node, load) in placement::loads(&model.catalog) {
        assert_eq!((load.replicas, load.leaders, model.held_by(node.0)), (15, 5, 15));
    }
    let moves = model.log.iter().filter(|it| matches!(it, Action::Retire { .. }));
    assert_eq!(moves.count(), 15, "no replica moves twice");
}

#[test]
fn single_node_grows_to_three_replicas() {
    let mut model = Model::new(1);
    let spec = plan::KeyspaceSpec::new("orders");
    model.apply(|c| plan::create_keyspace(c, &spec).map(|it| Some(it.txn)));
    model.join(2);
    model.settle();
    assert!(model.shards().iter().all(|d| votes(d) == 2), "writes are on two disks");
    model.join(3);
    model.settle();
    assert!(model.shards().iter().all(|d| votes(d) == 3));
}

#[test]
fn partitions_in_default_grow_to_three_replicas() {
    let mut model = Model::new(1);
    model.apply(|c| plan::partitions::create(c, ("default", &"s".into()), 2, None));
    model.rounds(2);
    model.join(2);
    model.join(3);
    model.settle();
    assert_eq!(model.shards().iter().map(votes).collect::<Vec<_>>(), [3; 4]);
}

#[test]
fn drain_waits_for_a_node_with_space() {
    let mut model = Model::new(3);
    model.apply(|c| balance::update_settings(c, |it| it.enabled = false));
    model.drain(2);
    model.join(4);
    model.disk_low.insert(4);
    model.settle();
    assert_eq!(model.states(), ["waits for a node to join"; 2]);
    model.disk_low.clear();
    model.settle();
    assert_eq!((model.held_by(2), model.held_by(4), model.states().len()), (0, 2, 0));
}

#[test]
fn copies_of_a_leaving_node_are_movable_if_needed_and_there_is_room() {
    let movable =
        |model: &Model, node| movable_from(&model.catalog, &model.reports(), NodeId(node));
    let mut model = Model::new(3);
    assert_eq!(movable(&model, 3), []);
    model.join(4);
    assert_eq!(movable(&model, 3), [ShardId::SYSTEM, DEFAULT]);
    assert_eq!(movable(&model, 4), []);
    model.disk_low.insert(4);
    assert_eq!(movable(&model, 3), []);
    (model.disk_low, model.down) = (BTreeSet::new(), BTreeSet::from([4]));
    assert_eq!(movable(&model, 3), []);

    model.down.clear();
    model.run(&operations::members(4, None, MemberGoal::Add(Role::Voter)));
    model.join(5);
    assert_eq!(movable(&model, 3), [], "each shard has a spare vote");
}

#[test]
fn shard_is_short_of_votes_that_are_down_or_removed() {
    let short = |model: &Model| short_of_votes(&model.catalog, &model.reports());
    let mut model = Model::new(3);
    assert_eq!(short(&model), []);
    model.down.insert(3);
    assert_eq!(short(&model), [ShardId::SYSTEM, DEFAULT]);
    model.down.clear();
    model.run(&operations::members(3, None, MemberGoal::Remove));
    assert_eq!(short(&model), [ShardId::SYSTEM, DEFAULT]);
}

#[test]
fn drain_removes_spare_replicas() {
    let mut model = Model::new(5);
    model.drain(1);
    model.settle();
    assert_eq!((model.held_by(1), model.members(ShardId::SYSTEM)), (0, [2, 3, 4, 5].into()));
}

#[test]
fn drain_without_majority_moves_nothing() {
    let mut model = Model::new(3);
    model.join(4);
    model.down = [2, 3].into();
    model.drain(2);
    model.settle();
    assert_eq!(model.states(), ["waits for node 2, 3"; 2]);
    assert_eq!(model.log, []);
}

#[test]
fn lost_node_is_replaced_then_cleaned() {
    let mut model = Model::new(3);
    model.down.insert(3);
    model.join(4);
    model.rounds(119);
    assert_eq!(model.log, []);
    model.settle();
    assert_eq!(model.members(ShardId::SYSTEM), [1, 2, 4].into());
    model.down.clear();
    model.rounds(1);
    assert_eq!((model.held_by(3), model.catalog.balance().node(NodeId(3)).is_lost), (0, false));
}

#[test]
fn move_with_failed_target_is_rolled_back() {
    let blocked = with_silent_nodes("node 4 to catch up".to_owned(), [NodeId(4)]);
    for (stage, waiting_for) in [(Role::Learner, String::new()), (Role::Voter, blocked)] {
        let mut model = Model::new(3);
        model.join(4);
        while model.catalog.live_shard(DEFAULT).unwrap().role_of(NodeId(4)) != Some(stage) {
            assert!(model.now < Time::from_millis(100_000));
            model.rounds(1);
        }
        model.down.insert(4);
        model.waiting_for = waiting_for;
        model.rounds(14);
        model.waiting_for.clear();
        model.settle();
        assert_eq!((model.members(DEFAULT), model.states().len()), ([1, 2, 3].into(), 0));
    }
}

#[test]
fn change_is_not_undone_for_a_replaced_leader_that_is_cut_off() {
    let mut model = Model::new(3);
    model.apply(|c| balance::update_settings(c, |it| it.enabled = false));
    model.join(4);
    model.apply(|c| members::add(c, DEFAULT, NodeId(4), Role::Learner));
    model.rounds(2);
    let mut reports = model.reports();
    for (node, report) in &mut reports {
        report.replicas.get_mut(&DEFAULT).unwrap().is_leader = [1, 3].contains(&node.0);
    }
    let replaced = reports.get_mut(&NodeId(3)).unwrap().replicas.get_mut(&DEFAULT).unwrap();
    replaced.waiting_for = with_silent_nodes("node 4 to catch up".to_owned(), [NodeId(4)]);
    let mut undoes = |reports: &Reports| {
        let actions = model.planner.plan(model.now, &model.catalog, reports);
        actions.iter().any(|it| matches!(it, Action::Undo { .. }))
    };
    assert!(!undoes(&reports));
    reports.get_mut(&NodeId(1)).unwrap().replicas.get_mut(&DEFAULT).unwrap().is_leader = false;
    assert!(undoes(&reports));
}

#[test]
fn only_the_primary_that_the_catalog_names_gets_its_change_undone() {
    let mut model = Model::new(3);
    model.apply(|c| balance::update_settings(c, |it| it.enabled = false));
    model.create("a", Protocol::PrimaryBackup, 1);
    model.join(4);
    let shard = model.shards().pop().unwrap();
    let (id, replaced, primary) = (shard.shard, shard.members[0].node, shard.members[1].node);
    model.apply(|c| members::add(c, id, NodeId(4), Role::Learner));
    model.rounds(2);
    let mut in_sync = model.catalog.in_sync(id).unwrap().clone();
    in_sync.primary = Some(primary);
    let TxnStep::Txn(takeover) = plan::in_sync::update([(id, in_sync)]).then.remove(0) else {
        panic!("each update is a transaction");
    };
    model.apply(|_| Ok(Some(takeover)));
    for (blocked, other) in [(replaced, primary), (primary, replaced)] {
        let mut reports = model.reports();
        // The successor's report may be missing, and the replaced primary still reports that it leads.
        reports.get_mut(&other).unwrap().replicas.get_mut(&id).unwrap().is_leader =
            other == replaced;
        let report = reports.get_mut(&blocked).unwrap().replicas.get_mut(&id).unwrap();
        report.is_leader = true;
        report.waiting_for = with_silent_nodes("node 4 to catch up".to_owned(), [NodeId(4)]);
        let actions = model.planner.plan(model.now, &model.catalog, &reports);
        let undoes = actions.iter().any(|it| matches!(it, Action::Undo { .. }));
        assert_eq!(undoes, blocked == primary, "node {blocked}");
    }
}

#[test]
fn move_says_when_the_log_has_outgrown_its_budget() {
    let mut model = Model::new(3);
    model.join(4);
    while model.catalog.balance().move_of(DEFAULT).is_none() {
        assert!(model.now < Time::from_millis(100_000));
        model.rounds(1);
    }
    model.replicas.insert((NodeId(4), DEFAULT), false);
    model.waiting_for = WAITING_FOR_ANOTHER_SNAPSHOT.to_owned();
    let moves = progress(&model.catalog, &model.reports());
    let state = moves.iter().find(|it| it.shard == DEFAULT).map(|it| it.state.as_str());
    assert_eq!(state, Some("waits for another snapshot: the log outgrew its budget"));
}

#[test]
fn read_replica_that_repeats_its_snapshot_delays_no_repair() {
    let mut model = Model::new(3);
    model.join(5);
    model.node(5, |it| it.mode = NodeMode::Manual);
    model.apply(|it| members::add(it, DEFAULT, NodeId(5), Role::Learner));
    model.waiting_for = WAITING_FOR_ANOTHER_SNAPSHOT.to_owned();
    model.down.insert(3);
    model.join(4);
    model.rounds(140);
    assert_eq!(model.members(DEFAULT), [1, 2, 4, 5].into());
}

#[test]
fn moving_shard_is_not_split() {
    let mut model = Model::new(3);
    model.join(4);
    model.rounds(3);
    let refusal = plan::split(&model.catalog, "default", &Bytes::from("m")).unwrap_err();
    assert!(refusal.message.contains("shard 2 is being moved"), "{refusal}");
}

#[test]
fn pinned_shard_is_not_repaired() {
    let mut model = Model::new(3);
    let remove = |c: &Catalog| members::remove(c, DEFAULT, NodeId(3));
    model.apply(|c| Ok(balance::with_pin(c, DEFAULT, Pin::Members, remove(c)?)));
    model.settle();
    assert_eq!(model.members(DEFAULT), [1, 2].into());
    model.apply(|c| Ok(balance::unpin(c)));
    model.settle();
    assert_eq!(model.members(DEFAULT), [1, 2, 3].into());
}

#[test]
fn witness_gets_no_data_and_moves_as_witness() {
    let mut model = Model::new(2);
    model.create("a", Protocol::Raft, 8);
    model.join(3);
    model.apply(|c| members::add(c, ShardId::SYSTEM, NodeId(3), Role::Witness));
    model.settle();
    assert_eq!(model.held_by(3), 1);
    model.join(4);
    model.drain(3);
    model.settle();
    assert_eq!((model.held_by(3), model.held_by(4)), (0, 1));
    assert_eq!(model.shards()[0].role_of(NodeId(4)), Some(Role::Witness));
}

#[test]
fn new_keyspace_uses_all_zones_and_no_draining_node() {
    let mut model = Model::new(6);
    for (id, zone) in (1..).zip(["a", "a", "a", "b", "c", "c"]) {
        model.node(id, |it| it.zone = zone.to_owned());
    }
    model.drain(6);
    let spec = KeyspaceSpec { shards: Some(9), ..KeyspaceSpec::new("k") };
    for shard in plan::create_keyspace(&model.catalog, &spec).unwrap().shards {
        let others: BTreeSet<u64> = voters(&shard).map(|id| id.0).filter(|id| *id > 3).collect();
        assert_eq!(others, [4, 5].into());
    }
}

/// Nodes join, fail and drain while planners are replaced at any step.
fn random_run(seed: u64) -> Model {
    let (mut rng, mut model) = (Rng::new(seed), Model::new(3));
    for (i, protocol) in Protocol::ALL.iter().enumerate() {
        model.create(&format!("k{i}"), *protocol, rng.range(1, 8) as u32);
    }
    let nodes = rng.range(6, 9);
    for id in 1..=nodes {
        if id > 3 {
            model.join(id);
        }
        model.node(id, |it| it.zone = (id % 3).to_string());
        model.rounds(rng.below(6) as usize);
    }
    let drained = rng.range(1, nodes);
    model.drain(drained);
    for _ in 0..10 {
        model.down = [rng.range(1, 2 * nodes)].into();
        model.planner = Planner::default();
        model.rounds(rng.below(16) as usize);
    }
    model.down.clear();
    model.settle();
    assert_eq!((model.held_by(drained), model.states()), (0, vec![]), "seed {seed}");
    for shard in model.shards() {
        let zones: BTreeSet<u64> = voters(&shard).map(|id| id.0 % 3).collect();
        let name = model.catalog.keyspace_name(shard.keyspace).unwrap();
        let wanted = model.catalog.keyspace(name).unwrap().record.replicas as usize;
        assert_eq!((zones.len(), shard.members.len()), (wanted, wanted), "seed {seed}: {shard:?}");
    }
    model
}

#[test]
fn random_changes_converge_deterministically() {
    for seed in 1..40 {
        random_run(seed);
    }
    assert_eq!(random_run(0).log, random_run(0).log);
}

#[test]
fn large_shard_splits_then_merges_across_nodes() {
    let mut model = Model::new(5);
    model.apply(|c| balance::update_settings(c, |it| it.split_size = 64 << 10));
    model.fill(400);
    model.settle();
    assert_eq!(model.keys_per_shard(), [50; 8]);
    assert!((1..=5).all(|node| model.held_by(node) >= 5));
    model.fill(8);
    model.rounds(119);
    assert_eq!(model.keys_per_shard().len(), 8);
    model.rounds(1000);
    assert_eq!(model.keys_per_shard(), [8]);
}

#[test]
fn only_lasting_load_splits() {
    let mut model = Model::new(3);
    for (load, rounds, shards) in [(20_000, 5, 1), (9_000, 20, 1), (20_000, 8, 2)] {
        model.load = load;
        model.rounds(rounds);
        assert_eq!(model.keys_per_shard().len(), shards);
    }
}

#[test]
fn operator_boundaries_never_merge() {
    let mut model = Model::new(3);
    model.create("a", Protocol::Raft, 4);
    model.rounds(200);
    assert_eq!(model.shards().len(), 6);
}

#[test]
fn ascending_keys_stay_spread() {
    let mut model = Model::new(3);
    model.apply(|c| balance::update_keyspace(c, "default", |it| it.target_shards = 5));
    model.fill(100);
    model.settle();
    assert_eq!(model.keys_per_shard(), [20; 5]);
    for keys in [200, 400, 800, 1600] {
        model.fill(keys);
        model.settle();
        let shards = model.keys_per_shard();
        assert!((5..=10).contains(&shards.len()), "{shards:?}");
        assert!(shards.iter().all(|count| *count as u64 * 5 < keys * 2), "{shards:?}");
    }
}
