//! Region policies in the same model.

use atoll_base::Code;
use atoll_cluster::catalog::check::check_change;
use atoll_cluster::catalog::region::{Region, RegionPolicy};
use atoll_cluster::mapreduce::MapReduceRegions;
use atoll_cluster::placement::Placement;
use atoll_cluster::plan::region::{create_keyspace, place, set_region, set_replicas};

use super::*;

const NINE: &str = "eu eu eu us us us ap ap ap";

/// Reads words such as `home=eu only=eu,us survive read=us`.
fn policy(text: &str) -> RegionPolicy {
    let list = |word: &str| -> BTreeSet<Region> {
        let names = text.split(' ').find_map(|it| it.strip_prefix(word));
        names.into_iter().flat_map(|it| it.split(',')).map(|it| it.parse().unwrap()).collect()
    };
    let mut policy = RegionPolicy::default();
    policy.home = list("home=").pop_first();
    policy.only = list("only=");
    policy.survives_region = text.contains("survive");
    policy.read_in = list("read=");
    policy
}

impl Model {
    /// One node for each word.
    fn in_regions(regions: &str) -> Self {
        let mut model = Self::new(regions.split(' ').count() as u64);
        (1..).zip(regions.split(' ')).for_each(|(id, name)| model.locate(id, name));
        model.settle();
        model
    }

    fn locate(&mut self, id: u64, region: &str) {
        self.apply(|c| set_region(c, NodeId(id), Some(&region.parse().unwrap())));
    }

    fn try_create(&mut self, spec: &KeyspaceSpec, text: &str) -> Result<(), Failure> {
        let txn = create_keyspace(&self.catalog, spec, None, &policy(text))?.txn;
        check_change(&self.catalog, &txn, &|_| Ok(true))?;
        self.apply(|_| Ok(Some(txn)));
        self.rounds(2);
        Ok(())
    }

    fn create_in(&mut self, name: &str, shards: u32, text: &str) {
        let spec = KeyspaceSpec { shards: Some(shards), ..KeyspaceSpec::new(name) };
        self.try_create(&spec, text).unwrap();
    }

    fn place(&mut self, name: &str, text: &str) {
        self.apply(|c| place(c, name, &policy(text)));
        self.settle();
    }

    fn of_keyspace(&self, name: &str) -> Vec<Descriptor> {
        let id = self.catalog.keyspace(name).unwrap().record.id;
        self.shards().into_iter().filter(|d| self.catalog.owner(d.keyspace) == id).collect()
    }

    /// The different layouts of the shards: the region of the leader, then the others sorted.
    /// Learners have a `+`.
    fn layouts(&self, name: &str) -> Vec<String> {
        let layout = |d: Descriptor| {
            let words = d.members.iter().map(|m| {
                let region = self.catalog.balance().region(m.node).map_or("?", Region::as_str);
                format!("{region}{}", if m.role == Role::Learner { "+" } else { "" })
            });
            let mut words: Vec<String> = words.collect();
            words[1..].sort();
            words.join(" ")
        };
        let all: BTreeSet<String> = self.of_keyspace(name).into_iter().map(layout).collect();
        all.into_iter().collect()
    }

    fn problems(&self, name: &str) -> Vec<String> {
        let id = self.catalog.keyspace(name).unwrap().record.id;
        Placement::of(&self.catalog, id).problems.into_iter().map(|it| it.text).collect()
    }

    fn lose(&mut self, nodes: &[u64]) {
        self.down.extend(nodes);
        self.rounds(130);
        self.settle();
    }

    fn command(&mut self, goal: Goal) -> Result<(), Failure> {
        let mut planner = OperationPlanner::new(Operation::new(goal, Duration::MAX));
        (0..200).find_map(|_| self.step(&mut planner, |model| model.rounds(1))).unwrap()
    }
}

#[test]
fn new_keyspaces_follow_their_policy_and_stay_there() {
    let mut model = Model::in_regions(NINE);
    let cases = [
        (Protocol::Raft, None, "home=eu only=eu", "eu eu eu"),
        (Protocol::Raft, None, "home=eu read=us,ap", "eu ap+ eu eu us+"),
        (Protocol::Raft, None, "home=us survive read=ap", "us ap eu"),
        (Protocol::PrimaryBackup, None, "home=ap read=eu", "ap ap ap eu+"),
        (Protocol::PrimaryBackup, None, "home=ap survive", "ap eu us"),
        (Protocol::Leaderless, None, "only=us", "us us us"),
        (Protocol::Raft, Some(1), "only=us", "us"),
    ];
    for (i, (protocol, replicas, text, layout)) in cases.into_iter().enumerate() {
        let name = format!("k{i}");
        let spec = KeyspaceSpec { protocol, replicas, shards: Some(6), ..KeyspaceSpec::new(&name) };
        model.try_create(&spec, text).unwrap();
        assert_eq!(model.layouts(&name), [layout], "{text}");
    }
    let five = KeyspaceSpec { replicas: Some(5), shards: Some(6), ..KeyspaceSpec::new("five") };
    model.try_create(&five, "home=eu survive").unwrap();
    model.apply(|c| plan::partitions::create(c, ("k1", &"s".into()), 3, None));
    model.settle();
    for (i, (.., text, layout)) in cases.into_iter().enumerate() {
        assert_eq!(model.layouts(&format!("k{i}")), [layout], "{text}");
        assert_eq!(model.problems(&format!("k{i}")), [""; 0]);
    }
    assert_eq!(model.of_keyspace("k1").len(), 9);
    assert!(model.layouts("five").iter().all(|it| it.matches("eu").count() == 2));
    assert_eq!(model.problems("five"), [""; 0]);
}

#[test]
fn impossible_policy_is_refused_with_what_is_missing() {
    let mut model = Model::in_regions("eu eu us us us");
    let cases = [
        (Protocol::Raft, "only=eu", "users needs 3 nodes in eu, which has 2"),
        (Protocol::Raft, "home=eu", "users needs 3 nodes in eu, which has 2"),
        (Protocol::Raft, "only=eu,ap", "users needs 3 nodes in ap,eu, which have 2"),
        (Protocol::Raft, "read=ap", "users needs a node in ap, which has 0"),
        (Protocol::Raft, "survive", "at most 1 in each region, to survive a region: eu has 2, us"),
        (Protocol::Raft, "home=eu only=us", "eu is not one of the allowed regions"),
        (Protocol::Leaderless, "read=us", "learners of leaderless shards serve no reads"),
    ];
    for (protocol, text, expected) in cases {
        let spec = KeyspaceSpec { protocol, ..KeyspaceSpec::new("users") };
        let message = model.try_create(&spec, text).unwrap_err().message;
        assert!(message.contains(expected), "{text}: {message}");
    }
    let spec = KeyspaceSpec { protocol: Protocol::PrimaryBackup, ..KeyspaceSpec::new("users") };
    let refused = create_keyspace(&model.catalog, &spec, Some(1), &policy("survive")).unwrap_err();
    assert!(refused.message.contains("needs min-in-sync 2"), "{refused}");
    let refused = place(&model.catalog, "system", &policy("only=us")).unwrap_err();
    assert_eq!(refused.code, Code::InvalidArgument);
}

#[test]
fn place_moves_voters_leaders_and_learners() {
    let mut model = Model::in_regions(NINE);
    model.apply(|c| balance::update_settings(c, |it| it.enabled = false));
    model.create("a", Protocol::Raft, 7);
    let first = model.of_keyspace("a")[0].shard;
    model.apply(|c| Ok(balance::with_pin(c, first, Pin::Members, None)));
    let steps = [
        ("home=eu only=eu", "eu eu eu"),
        ("home=eu read=us,ap", "eu ap+ eu eu us+"),
        ("home=us survive", "us ap eu"),
        ("home=ap only=ap,eu read=eu", "ap ap ap eu+"),
        ("", "ap ap ap"),
    ];
    for (text, layout) in steps {
        model.place("a", text);
        assert_eq!(model.layouts("a"), [layout], "{text}");
        assert_eq!((model.problems("a").len(), model.states().len()), (0, 0), "{text}");
    }
}

#[test]
fn only_outranks_repair_and_drains() {
    let mut model = Model::in_regions("eu eu eu us us");
    model.create_in("a", 2, "only=eu");
    model.create_in("b", 2, "home=eu");
    model.lose(&[3]);
    assert_eq!(model.layouts("a"), ["eu eu eu"]);
    assert_eq!(model.problems("a"), ["2 of 3 replicas exist"]);
    assert_eq!(model.layouts("b"), ["eu eu us"], "a home yields to a repair");
    model.down.clear();
    model.settle();
    assert_eq!((model.layouts("b"), model.problems("a").len()), (vec!["eu eu eu".to_owned()], 0));
    model.drain(1);
    model.settle();
    assert_eq!(model.states()[..2], ["waits for a node that its region policy allows"; 2]);
    let up = [1, 2, 3, 4, 5].map(NodeId);
    assert_eq!(waiting_drains(&model.catalog, &up).len(), 2);
    model.join(6);
    model.settle();
    assert_eq!(model.held_by(1), 2, "a node without a region is outside");
    model.locate(6, "eu");
    model.settle();
    assert_eq!((model.held_by(1), model.problems("a").len(), model.problems("b").len()), (0, 0, 0));
}

#[test]
fn fewer_replicas_keep_one_in_each_region() {
    let mut model = Model::in_regions("eu eu us us ap");
    let spec = KeyspaceSpec { replicas: Some(5), shards: Some(4), ..KeyspaceSpec::new("a") };
    model.try_create(&spec, "home=eu survive").unwrap();
    model.apply(|c| set_replicas(c, "a", 3));
    for _ in 0..40 {
        model.rounds(1);
        let layouts = model.layouts("a");
        let has_all = |it: &String| ["eu", "us", "ap"].iter().all(|region| it.contains(region));
        assert!(layouts.iter().all(has_all), "{layouts:?}");
    }
    model.settle();
    assert_eq!(model.layouts("a"), ["eu ap us"]);
}

#[test]
fn drain_keeps_survival_and_repair_restores_it_later() {
    let mut model = Model::in_regions("eu eu us us ap");
    model.create_in("a", 3, "home=eu survive");
    model.drain(5);
    model.settle();
    assert_eq!((model.layouts("a"), model.held_by(5)), (vec!["eu ap us".to_owned()], 3));
    model.node(5, |it| it.mode = NodeMode::Automatic);
    model.lose(&[5]);
    assert!(model.layouts("a").iter().all(|it| !it.contains("ap")));
    assert!(model.problems("a")[0].contains("half of the votes"));
    model.down.clear();
    model.settle();
    assert_eq!(model.layouts("a"), ["eu ap us"]);
}

#[test]
fn catalog_survives_a_region_when_there_are_three() {
    for regions in ["eu eu eu us ap", "eu eu us ap", NINE] {
        assert_eq!(Model::in_regions(regions).problems("system"), [""; 0], "{regions}");
    }
    let mut model = Model::in_regions("eu eu eu");
    for (id, region) in [(4, "us"), (5, "ap")] {
        model.join(id);
        model.locate(id, region);
        model.settle();
    }
    assert_eq!(model.layouts("system"), ["eu ap us"]);
}

#[test]
fn permanent_learners_are_replaced_and_balanced() {
    let mut model = Model::in_regions("eu eu eu us");
    model.create_in("a", 8, "home=eu read=us");
    model.join(5);
    model.locate(5, "us");
    model.settle();
    let learners = |model: &Model, id| {
        model.of_keyspace("a").iter().filter(|d| d.role_of(NodeId(id)).is_some()).count()
    };
    assert!(learners(&model, 4).min(learners(&model, 5)) >= 3);
    model.lose(&[4]);
    assert_eq!((learners(&model, 5), model.layouts("a")), (8, vec!["eu eu eu us+".to_owned()]));
    model.lose(&[5]);
    assert_eq!(model.problems("a"), ["a region of us has no replica"]);
    model.down.clear();
    model.settle();
    assert_eq!(model.layouts("a"), ["eu eu eu us+"]);
}

#[test]
fn second_voter_in_the_home_leads_while_the_first_is_down() {
    let mut model = Model::in_regions("eu eu us us ap");
    let spec = KeyspaceSpec { replicas: Some(5), ..KeyspaceSpec::new("a") };
    model.try_create(&spec, "home=eu survive").unwrap();
    let shard = model.of_keyspace("a").remove(0);
    // In the model the next voter takes over.
    let mut members = shard.members.clone();
    members.swap(1, 2);
    let reordered = Descriptor { members, ..shard.clone() };
    model.apply(|c| Ok(Some(plan::txn::change(c.shard(shard.shard).unwrap(), reordered))));
    model.down.insert(shard.members[0].node.0);
    model.rounds(2);
    assert_eq!(model.of_keyspace("a")[0].members[0].node, shard.members[1].node);
}

#[test]
fn merges_keep_the_policy() {
    for (text, layout) in [("home=eu survive", "eu ap us"), ("home=eu read=us", "eu eu eu us+")] {
        let mut model = Model::in_regions(NINE);
        let spec = KeyspaceSpec { split_keys: vec!["m".into()], ..KeyspaceSpec::new("a") };
        model.try_create(&spec, text).unwrap();
        let shards = model.of_keyspace("a");
        assert_ne!(model.members(shards[0].shard), model.members(shards[1].shard));
        model.apply(|c| balance::update_settings(c, |it| it.enabled = false));
        assert_eq!(model.command(Goal::Merge("a".to_owned(), "m".into())), Ok(()));
        assert_eq!(
            (model.of_keyspace("a").len(), model.layouts("a")),
            (1, vec![layout.to_owned()])
        );
        assert_eq!(model.command(Goal::Split("a".to_owned(), "m".into())), Ok(()));
        model.settle();
        assert_eq!(model.layouts("a"), [layout]);
    }
}

#[test]
fn commands_are_refused_or_skip_the_shard() {
    let mut model = Model::in_regions("eu eu eu us ap");
    model.create_in("a", 1, "home=eu only=eu,us read=us");
    let shard = model.of_keyspace("a")[0].shard;
    let cases = [
        (5, MemberGoal::Add(Role::Voter), "stored only in eu,us"),
        (5, MemberGoal::Add(Role::Witness), "stored only in eu,us"),
        (4, MemberGoal::Promote, "its voters are in eu"),
    ];
    for (node, goal, expected) in cases {
        let refused = model.command(Goal::Members(NodeId(node), Some(shard), goal)).unwrap_err();
        assert!(refused.message.contains(expected), "{refused}");
        let all = atoll_cluster::plan::operation::shards(
            &model.catalog,
            &Goal::Members(NodeId(node), None, goal),
        );
        assert!(all.iter().all(|d| d.shard != shard));
    }
    model.create_in("b", 1, "home=eu survive");
    let refused = members::prefer(&model.catalog, model.of_keyspace("b")[0].shard, NodeId(4));
    assert!(refused.unwrap_err().message.contains("it is led in eu"));
}

#[test]
fn plans_from_an_older_catalog_cannot_break_only() {
    let mut model = Model::in_regions("eu eu eu us");
    model.create_in("a", 1, "home=eu");
    model.join(5);
    model.locate(5, "eu");
    let shard = model.of_keyspace("a")[0].shard;
    let add = |model: &Model, id| members::add(&model.catalog, shard, NodeId(id), Role::Learner);
    let refusal = |model: &Model, txn: &TxnOp| {
        assert!(
            atoll_cluster::catalog::check::change_of(&atoll_api::Op::Txn(txn.clone())).is_some()
        );
        check_change(&model.catalog, txn, &|_| Ok(true)).unwrap_err().message
    };
    let outside = add(&model, 4).unwrap().unwrap();
    model.apply(|c| place(c, "a", &policy("only=eu")));
    assert!(!carry_out(&mut model.catalog, &outside, &mut model.present), "the policy is compared");
    assert!(refusal(&model, &outside).contains("stored only in eu, node 4 is outside"));

    let (us, inside) = ("us".parse().unwrap(), add(&model, 5).unwrap().unwrap());
    let relocation = set_region(&model.catalog, NodeId(5), Some(&us)).unwrap().unwrap();
    let before = (model.catalog.clone(), model.present.clone());
    model.locate(5, "us");
    assert!(refusal(&model, &inside).contains("node 5 is outside"));
    (model.catalog, model.present) = before;
    model.apply(|_| Ok(Some(inside)));
    assert!(refusal(&model, &relocation).contains("node 5 has replicas in region eu"));
    assert_eq!(
        set_region(&model.catalog, NodeId(5), None).unwrap_err().code,
        Code::InvalidArgument
    );
}

#[test]
fn jobs_and_replacements_inherit_only() {
    let mut model = Model::in_regions(NINE);
    for (name, text) in
        [("a", "only=eu,us"), ("b", "only=eu,ap"), ("c", "only=us"), ("d", "home=ap")]
    {
        model.create_in(name, 1, text);
    }
    let catalog = &model.catalog;
    let job = MapReduceRegions::of(catalog, ["a", "d", "b"]).unwrap();
    assert_eq!(job.policy, policy("only=eu"));
    let is_blocked = |id| job.obstacle(catalog.balance().region(NodeId(id))).is_some();
    assert_eq!([1, 4].map(is_blocked), [false, true]);
    assert_eq!(MapReduceRegions::default().or_of(catalog, ["a", "b"]).unwrap(), job);
    assert!(MapReduceRegions::default().or_of(catalog, ["a", "gone"]).is_err());
    assert_eq!(job.clone().or_of(catalog, ["gone"]).unwrap(), job);
    assert!(job.withheld(catalog).is_some());
    assert_eq!(MapReduceRegions::of(catalog, ["d"]).unwrap().withheld(catalog), None);
    assert!(MapReduceRegions::of(catalog, ["b", "c"]).unwrap_err().message.contains("only in us"));
    let replace = |new: &str| plan::rename_keyspaces(catalog, &[(new.to_owned(), "a".to_owned())]);
    assert_eq!(["b", "c", "d"].map(|new| replace(new).is_ok()), [false, true, false]);
}

#[test]
fn load_is_evened_out_within_the_home() {
    let mut model = Model::in_regions(NINE);
    model.create_in("a", 9, "home=eu");
    model.settle();
    let busy = model.of_keyspace("a").into_iter().filter(|d| d.members[0].node == NodeId(1));
    let busy: Vec<ShardId> = busy.map(|d| d.shard).collect();
    for shard in model.shards().iter().map(|d| d.shard) {
        let reads = if busy.contains(&shard) { 9_000 } else { 0 };
        let mut usage = ReplicaUsage::default();
        usage.reads = reads;
        model.usage.insert(shard, usage);
    }
    model.settle();
    let leader = |id: &ShardId| model.catalog.live_shard(*id).unwrap().members[0].node.0;
    assert_eq!(busy.iter().map(leader).collect::<BTreeSet<_>>(), [1, 2, 3].into());
    assert_eq!(model.layouts("a"), ["eu eu eu"]);
}

#[test]
fn catalog_keeps_five_voters_while_nodes_get_their_regions() {
    let mut model = Model::new(5);
    for (id, region) in (1..).zip(["eu", "us", "ap", "eu", "us"]) {
        model.locate(id, region);
        model.settle();
    }
    assert_eq!((model.members(ShardId::SYSTEM).len(), model.problems("system").len()), (5, 0));
}

#[test]
fn policy_does_not_hold_during_a_rollback() {
    let mut model = Model::in_regions("eu eu eu eu");
    model.create_in("a", 1, "only=eu");
    let shard = model.of_keyspace("a").remove(0);
    let from = (1..=4).map(NodeId).find(|id| shard.role_of(*id).is_none());
    let undo = Move { from, to: Some(shard.members[0].node), reason: MoveReason::Rollback };
    model.apply(|c| Ok(Some(balance::with_move(c, shard.shard, undo, TxnOp::default()))));
    assert_eq!(model.problems("a"), ["a replica is moving"]);
}

#[test]
fn home_with_only_a_witness_is_refused() {
    let mut model = Model::in_regions("us us us eu eu ap");
    model.create_in("a", 1, "home=us");
    let shard = model.of_keyspace("a")[0].shard;
    model.apply(|c| members::add(c, shard, NodeId(4), Role::Witness));
    let refused = place(&model.catalog, "a", &policy("home=eu survive")).unwrap_err();
    assert!(refused.message.contains("only a witness: remove node 4"), "{refused}");
}

#[test]
fn replacement_conflicts_with_a_new_policy() {
    let mut model = Model::in_regions("eu eu eu");
    ["old", "new"].into_iter().for_each(|name| model.create_in(name, 1, ""));
    let txn = plan::rename_keyspaces(&model.catalog, &[("new".into(), "old".into())]).unwrap();
    model.apply(|c| place(c, "old", &policy("only=eu")));
    assert!(!carry_out(&mut model.catalog, &txn, &mut model.present));
}

#[test]
fn zones_are_spread_across_the_allowed_regions() {
    let mut model = Model::in_regions("eu eu eu eu us");
    for (id, zone) in (1..).zip(["a", "a", "b", "b", "a"]) {
        model.node(id, |it| it.zone = zone.to_owned());
    }
    model.create_in("a", 1, "only=eu");
    model.place("a", "only=eu,us");
    assert!(model.layouts("a")[0].contains("us"));
}

#[test]
fn split_passes_a_pin_on_only_while_the_keyspace_has_a_policy() {
    for (text, inherited) in [("home=eu", Pin::Members), ("", Pin::None)] {
        let mut model = Model::in_regions("eu eu eu eu");
        model.create_in("orders", 1, "home=eu");
        model.place("orders", text);
        let shard = model.of_keyspace("orders").remove(0);
        let spare = (1..=4).find(|id| shard.role_of(NodeId(*id)).is_none()).unwrap();
        model.run(&super::operations::members(
            spare,
            Some(shard.shard),
            MemberGoal::Add(Role::Voter),
        ));
        model.run(&Goal::Split("orders".to_owned(), "m".into()));
        let child = model.catalog.shard_of(shard.keyspace, b"z").unwrap().shard;
        assert_eq!(model.catalog.balance().shard(child).pin, inherited, "{text:?}");
    }
}
