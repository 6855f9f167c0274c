//! Copysets, and balancing by bytes and load.

use atoll_cluster::usage::{ClusterUsage, LaneUsage, NodeUsage};

use super::*;

impl Model {
    pub(super) fn measure(&self) -> ClusterUsage {
        let lane = |node: NodeId| {
            let capacity_bytes = self.capacities.get(node.0 as usize - 1).copied().unwrap_or(0);
            let mut lane = LaneUsage::default();
            lane.node = node;
            lane.lanes = 1;
            lane.capacity_bytes = capacity_bytes;
            lane
        };
        let up = self.catalog.nodes().filter(|it| !self.down.contains(&it.id.0));
        let mut lanes: BTreeMap<_, _> = up.map(|it| (it.id, lane(it.id))).collect();
        for d in self.shards() {
            let Some(leader) = voters(&d).find(|id| lanes.contains_key(id)) else { continue };
            let mut it = self.usage.get(&d.shard).copied().unwrap_or_default();
            it.shard = d.shard;
            it.is_leader = true;
            it.bytes = it.bytes.or(Some(0)).filter(|_| !self.is_counting);
            lanes.get_mut(&leader).unwrap().replicas.push(it);
        }
        ClusterUsage::new(&self.catalog, &lanes.into_values().collect::<Vec<_>>())
    }

    /// Three nodes with a keyspace, which the others then join.
    fn grown(nodes: u64, shards: u32, zones: u64) -> Self {
        let mut model = Self::new(3);
        model.create("a", Protocol::Raft, shards);
        (1..=nodes).for_each(|id| model.join_zone(id, zones));
        model.settle();
        model
    }

    /// A keyspace that is created when all nodes have joined.
    fn placed(nodes: u64, shards: u32, zones: u64) -> Self {
        let mut model = Self::new(3);
        (1..=nodes).for_each(|id| model.join_zone(id, zones));
        model.create("a", Protocol::Raft, shards);
        model
    }

    fn join_zone(&mut self, id: u64, zones: u64) {
        if id > 3 {
            self.join(id);
        }
        if let Some(zone) = id.checked_rem(zones) {
            self.node(id, |it| it.zone = zone.to_string());
        }
    }

    fn own_shards(&self) -> Vec<Descriptor> {
        self.shards().into_iter().filter(|d| d.shard > DEFAULT).collect()
    }

    fn set_usage(&mut self, shard: ShardId, writes: u64, bytes: u64) {
        let mut usage = ReplicaUsage::default();
        usage.writes = writes;
        usage.bytes = Some(bytes);
        self.usage.insert(shard, usage);
    }

    /// The most nodes that one shares a shard of the keyspace with.
    fn partners(&self) -> usize {
        let mut partners = BTreeMap::<NodeId, BTreeSet<NodeId>>::new();
        for d in self.own_shards() {
            voters(&d).for_each(|id| partners.entry(id).or_default().extend(voters(&d)));
        }
        partners.values().map(|nodes| nodes.len() - 1).max().unwrap()
    }

    /// The largest differences between the replicas, and the leaders, of nodes that are up.
    fn spreads(&self) -> (u64, u64) {
        let mut loads = placement::loads(&self.catalog);
        loads.retain(|id, _| !self.down.contains(&id.0));
        let spread = |of: fn(&placement::Load) -> u64| {
            loads.values().map(of).max().unwrap() - loads.values().map(of).min().unwrap()
        };
        (spread(|it| it.replicas), spread(|it| it.leaders))
    }

    fn most_to_mean(&self, of: fn(&NodeUsage) -> u64) -> f64 {
        let values: Vec<u64> = self.measure().nodes.values().map(of).collect();
        (*values.iter().max().unwrap() * values.len() as u64) as f64
            / values.iter().sum::<u64>() as f64
    }

    fn moves(&self) -> usize {
        self.log.iter().filter(|it| matches!(it, Action::Retire { .. })).count()
    }

    fn reasons(&self) -> Vec<String> {
        let hot = hot_shards(&self.catalog, &self.reports(), &self.measure(), usize::MAX);
        hot.into_iter().map(|it| it.reason).collect()
    }

    fn assert_zones(&self, zones: u64) {
        for d in self.shards() {
            let used: BTreeSet<u64> = voters(&d).map(|id| id.0 % zones).collect();
            assert_eq!((used.len(), d.members.len()), (3, 3), "{d:?}");
        }
    }

    /// Runs until a new planner changes nothing after all rests. No state recurs (SCALE-1).
    fn assert_final(&mut self) {
        let members = |model: &Self| -> Vec<Vec<NodeId>> {
            model.shards().iter().map(|d| voters(d).collect()).collect()
        };
        let mut seen = vec![members(self)];
        for _ in 0..8 {
            self.settle();
            self.rounds_of(Duration::from_secs(100), 4);
            self.planner = Planner::default();
            let (shards, state) = (self.shards(), members(self));
            self.rounds(6);
            if shards == self.shards() && self.catalog.balance().steps().next().is_none() {
                return;
            }
            assert!(!seen[..seen.len() - 1].contains(&state), "SCALE-1: steps were undone");
            seen.push(state);
        }
        panic!("SCALE-1: {:?}", self.log.last());
    }
}

#[test]
fn new_keyspace_is_in_copysets_and_stays() {
    for (nodes, zones, partners) in [(12, 0, 2), (13, 0, 3), (12, 3, 2), (12, 4, 2), (14, 3, 4)] {
        let mut model = Model::placed(nodes, 48, zones);
        assert_eq!(model.partners(), partners, "{nodes} nodes in {zones} zones");
        model.settle();
        assert_eq!(model.partners(), partners, "{nodes} nodes in {zones} zones");
        assert!(nodes != 12 || model.moves() <= 3, "{} moves in {zones} zones", model.moves());
    }
}

#[test]
fn grown_cluster_has_two_partners_and_equal_shares() {
    for (nodes, zones) in [(12, 0), (24, 3)] {
        let model = Model::grown(nodes, 4 * nodes as u32, zones);
        let mut shares = BTreeMap::<NodeId, (u64, u64)>::new();
        for d in model.own_shards() {
            voters(&d).for_each(|id| shares.entry(id).or_default().0 += 1);
            shares.entry(d.members[0].node).or_default().1 += 1;
        }
        assert_eq!(model.partners(), 2);
        assert_eq!(Vec::from_iter(shares.into_values()), vec![(12, 4); nodes as usize]);
        assert!(model.moves() as u64 <= 12 * (nodes - 3) + 6, "{} moves", model.moves());
    }
}

#[test]
fn nodes_that_join_and_leave_one_by_one_keep_few_partners() {
    let mut model = Model::grown(3, 34, 0);
    for id in 4..=9 {
        model.join(id);
        model.settle();
        assert!(model.partners() <= 2 + id as usize % 3, "{id} nodes");
        assert!(model.spreads() <= (2, 2), "{id} nodes: {:?}", model.spreads());
    }
    model.down.insert(5);
    model.rounds(125);
    model.settle();
    assert!(model.shards().iter().all(|d| votes(d) == 3 && d.role_of(NodeId(5)).is_none()));
    assert!(model.partners() <= 4 && model.spreads() <= (2, 2), "{:?}", model.spreads());
    model.join(10);
    model.settle();
    assert_eq!(model.partners(), 2);
}

#[test]
fn lost_zone_is_replaced_and_used_again() {
    let mut model = Model::placed(12, 24, 3);
    model.apply(|c| balance::update_settings(c, |it| it.replace_after = ROUND));
    model.down = [3, 6, 9, 12].into();
    model.settle();
    assert!(model.shards().iter().all(|d| voters(d).filter(|id| id.0 % 3 > 0).count() == 3));
    assert!(model.partners() <= 4, "{}", model.partners());
    model.down.clear();
    model.settle();
    model.assert_zones(3);
    assert_eq!(model.partners(), 2);
}

#[test]
fn hot_shards_of_one_node_are_spread_within_a_minute() {
    for nodes in [3, 4, 6, 12] {
        let mut model = Model::placed(nodes, 8 * nodes as u32, 0);
        model.settle();
        let hot = model.own_shards().into_iter().filter(|d| d.members[0].node == NodeId(2));
        hot.for_each(|d| model.set_usage(d.shard, 1_000, 0));
        let (before, revision) = (model.log.len(), model.catalog.revision());
        model.rounds(4);
        assert_eq!(model.log.len(), before, "the load has not lasted");
        model.rounds(1);
        let moves = progress(&model.catalog, &model.reports());
        let steps = moves.into_iter().chain(transfers_since(&model.catalog, revision));
        let steps: Vec<String> = steps.map(|it| it.change).collect();
        assert!(!steps.is_empty() && steps.iter().all(|it| it.contains("(load: ")), "{steps:?}");
        // While the catalog changes, rounds follow each other at once.
        model.rounds_of(Duration::from_millis(500), 80);
        let ratio = model.most_to_mean(|it| it.load);
        assert!(ratio <= 1.3, "{nodes} nodes: {ratio}");
        model.assert_final();
        assert!(model.partners() <= 3 && model.spreads().0 <= 2, "{:?}", model.spreads());
    }
}

#[test]
fn random_sizes_and_zipf_load_end_in_the_band_or_with_a_reason() {
    for (seed, nodes) in (0..).zip([3, 4, 5, 7, 9, 14]) {
        let (mut rng, mut model) = (Rng::new(seed), Model::placed(nodes, 8 * nodes as u32, 0));
        let mut shards = model.own_shards();
        shards.sort_by_cached_key(|_| rng.next_u64());
        for (rank, d) in (1..).zip(&shards) {
            let large = if d.role_of(NodeId(1)).is_some() { 4 } else { 1 };
            model.set_usage(d.shard, 100_000 / rank, (large * rng.range(10, 100)) << 20);
        }
        model.assert_final();
        let (load, bytes) = (model.most_to_mean(|it| it.load), model.most_to_mean(|it| it.bytes));
        assert!(bytes <= 1.15, "{nodes} nodes: bytes {bytes}");
        let reasons = model.reasons();
        assert!(
            load <= 1.15 || reasons[0].contains("overload any node"),
            "{nodes}: {load}: {reasons:?}"
        );
    }
}

#[test]
fn busy_shards_are_exchanged_for_quiet_ones_of_their_size() {
    let mut model = Model::placed(6, 24, 0);
    model.settle();
    for d in model.own_shards() {
        let writes = if d.role_of(NodeId(1)).is_some() { 1_000 } else { 50 };
        model.set_usage(d.shard, writes, 1 << 30);
    }
    model.assert_final();
    assert!(model.most_to_mean(|it| it.load) <= 1.15, "{:?}", model.measure().nodes);
    assert!(model.most_to_mean(|it| it.bytes) <= 1.15);
}

#[test]
fn small_disks_get_less_once_they_fill_and_after_a_restart() {
    let mut model = Model::placed(6, 24, 0);
    model.capacities = [[100 << 30; 3], [1000 << 30; 3]].concat();
    for (bytes, on_small) in [(1 << 30, 11..14), (8 << 30, 4..7)] {
        model.own_shards().iter().for_each(|d| model.set_usage(d.shard, 0, bytes));
        model.assert_final();
        let held = model.own_shards().iter().filter(|d| d.role_of(NodeId(1)).is_some()).count();
        assert!(on_small.contains(&held), "{held} shards of {bytes} bytes");
    }
    let shards = model.shards();
    (model.planner, model.is_counting) = (Planner::default(), true);
    model.rounds(10);
    assert!(shards == model.shards(), "shards that are not counted yet moved back");
}

#[test]
fn noise_moves_nothing() {
    let (mut rng, mut model) = (Rng::new(1), Model::placed(9, 45, 0));
    model.settle();
    let before = model.log.len();
    for _ in 0..100 {
        for d in model.own_shards() {
            model.set_usage(d.shard, rng.range(900, 1_100), rng.range(90, 110) << 20);
        }
        model.rounds(1);
    }
    assert_eq!(model.log.len(), before);
}

#[test]
fn one_hot_key_is_reported_and_stays() {
    let mut model = Model::placed(6, 12, 0);
    model.settle();
    let hot = model.own_shards().remove(0);
    model.set_usage(hot.shard, 10, 0);
    model.rounds(8);
    assert!(model.reasons()[0].contains("under rebalance-load"), "{:?}", model.reasons());
    model.set_usage(hot.shard, 10_000, 0);
    model.rounds(100);
    assert_eq!(model.own_shards()[0], hot);
    assert!(model.reasons()[0].contains("3.0 times the mean load; the shard would overload"));
}

#[test]
fn shard_that_overloads_any_node_splits_early() {
    let mut model = Model::new(3);
    model.load = 3_000;
    model.rounds(10);
    assert_eq!(model.keys_per_shard().len(), 1);
    model.set_usage(DEFAULT, 3_000, 0);
    model.rounds(8);
    assert_eq!(model.keys_per_shard().len(), 2);
}

/// `Model::check` watches the replicas.
#[test]
fn wrong_and_missing_usage_breaks_no_policy() {
    let (mut rng, mut model) = (Rng::new(2), Model::placed(9, 18, 3));
    let pinned = model.own_shards().remove(0);
    model.apply(|c| Ok(balance::with_pin(c, pinned.shard, Pin::Leader, None)));
    for _ in 0..30 {
        for d in model.shards() {
            let mut wild = || rng.next_u64() >> rng.below(64);
            model.set_usage(d.shard, wild(), wild());
        }
        model.down = [rng.range(1, 30)].into();
        model.rounds(6);
    }
    model.down.clear();
    model.settle();
    model.assert_zones(3);
    assert!(model.moves() > 0 && model.own_shards()[0] == pinned, "SCALE-2");
}

#[test]
fn large_cluster_starts_moves_to_all_new_nodes_at_once() {
    let mut model = Model::new(3);
    (0..4).for_each(|i| model.create(&format!("k{i}"), Protocol::Raft, 250));
    (4..=99).for_each(|id| model.join(id));
    model.rounds(4);
    assert_eq!(model.catalog.balance().moves().count(), 96 * COPIES_PER_NODE_MAX);
}
