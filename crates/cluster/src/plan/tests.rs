use std::collections::BTreeMap;

use atoll_api::{TxnOp, TxnStep};
use atoll_base::{
    ClusterFormat, Code, Epoch, Failure, Incarnation, KeyspaceId, NodeId, Revision, Rng, Role,
    ShardId,
};
use bytes::Bytes;

use super::test_catalog::{carry_out, cluster, nodes};
use super::*;
use crate::catalog::{Catalog, NodeRecord, Record};
use crate::placement;
use crate::subjects::Pattern;

#[test]
fn a_cluster_begins_with_two_keyspaces() {
    let (mut catalog, mut present) = cluster(3);
    assert_eq!(catalog.cluster().unwrap().cluster_id, 77);
    assert_eq!(catalog.keyspace("system").unwrap().record.id, KeyspaceId::SYSTEM);
    assert_eq!(catalog.keyspace("default").unwrap().record.id, KeyspaceId::DEFAULT);
    assert_eq!(catalog.keyspace_name(KeyspaceId(2)), Some("default"));
    let system = catalog.shard_of(KeyspaceId::SYSTEM, b"x").unwrap();
    let ids: Vec<NodeId> = nodes(3).iter().map(|n| n.id).collect();
    assert_eq!(*system, Catalog::system_descriptor(&ids));
    let default = catalog.shard_of(KeyspaceId::DEFAULT, b"x").unwrap();
    assert_eq!((default.shard, default.members.len()), (ShardId(2), 3));
    assert_ne!(default.members[0].node, system.members[0].node);
    let again = bootstrap(78, &nodes(3)).unwrap();
    assert!(!carry_out(&mut catalog, &again, &mut present), "only once");
    assert_eq!(cluster(2).0.shard_of(KeyspaceId::DEFAULT, b"").unwrap().members.len(), 2);
}

#[test]
fn a_bad_bootstrap_list_is_refused_by_name() {
    let refused = |nodes: &[BootstrapNode]| bootstrap(1, nodes).unwrap_err().message;
    assert!(refused(&[]).contains("no node"));
    let mut twice = nodes(2);
    twice[1].id = NodeId(1);
    assert!(refused(&twice).contains("node 1 twice"));
    let mut shared = nodes(2);
    shared[1].peer_address = "h1:1".to_owned();
    assert!(refused(&shared).contains("nodes 1 and 2 both have h1:1"));
    let mut zero = nodes(1);
    zero[0].id = NodeId(0);
    assert!(refused(&zero).contains("node 0"));
}

#[test]
fn keyspaces_are_created_whole_and_dropped_whole() {
    let (mut catalog, mut present) = cluster(3);
    let mut spec = KeyspaceSpec::new("orders");
    spec.split_keys = ["g", "p"].map(Bytes::from).to_vec();
    let plan = create_keyspace(&catalog, &spec).unwrap();
    let stale = create_keyspace(&catalog, &KeyspaceSpec::new("other")).unwrap();
    assert!(carry_out(&mut catalog, &plan.txn, &mut present));
    assert!(!carry_out(&mut catalog, &stale.txn, &mut present), "the ids were taken meanwhile");
    let id = catalog.keyspace("orders").unwrap().record.id;
    let shards: Vec<_> = catalog.shards_in(id, b"", None).cloned().collect();
    assert_eq!(shards, plan.shards);
    assert_eq!(shards[1].start, "g");
    assert_eq!(create_keyspace(&catalog, &spec).unwrap_err().code, Code::AlreadyExists);

    let drop = drop_keyspace(&catalog, "orders").unwrap();
    assert!(carry_out(&mut catalog, &drop, &mut present));
    assert!(catalog.keyspace("orders").is_none());
    let dropped: Vec<_> = catalog.descriptors().filter(|d| d.dropped).collect();
    assert!(dropped.len() == 3 && dropped.iter().all(|d| d.epoch.0 == 2));
    assert!(!carry_out(&mut catalog, &drop, &mut present), "only once");
    let again = create_keyspace(&catalog, &spec).unwrap();
    assert!(again.keyspace.id > id && again.shards[0].shard.0 > shards[2].shard.0, "new ids");
}

#[test]
fn what_cannot_be_met_is_refused_by_name() {
    let (catalog, _) = cluster(3);
    let refused = |change: &dyn Fn(&mut KeyspaceSpec)| {
        let mut spec = KeyspaceSpec::new("k");
        change(&mut spec);
        let failure = create_keyspace(&catalog, &spec).unwrap_err();
        assert_eq!(failure.code, Code::InvalidArgument);
        failure.message
    };
    assert!(refused(&|s| s.name = "Orders".to_owned()).contains("'O'"));
    assert!(refused(&|s| s.name = String::new()).contains("has 0"));
    assert!(refused(&|s| s.name = "a".repeat(65)).contains("has 65"));
    assert!(refused(&|s| s.replicas = Some(2)).contains("odd"));
    assert!(refused(&|s| s.replicas = Some(5)).contains("has 3 nodes"));
    assert!(refused(&|s| s.shards = Some(0)).contains("1 to 4096"));
    assert!(refused(&|s| s.shards = Some(4097)).contains("1 to 4096"));
    let keys = |keys: &[&str]| keys.iter().map(|k| Bytes::from((*k).to_owned())).collect();
    assert!(refused(&|s| s.split_keys = keys(&["b", "a"])).contains("\"a\" follows \"b\""));
    assert!(refused(&|s| s.split_keys = keys(&[""])).contains("ascend"));
    let two = |s: &mut KeyspaceSpec| {
        s.split_keys = keys(&["a"]);
        s.shards = Some(5);
    };
    assert!(refused(&two).contains("1 split keys make 2"));
    let drop = |name| drop_keyspace(&catalog, name).unwrap_err().code;
    assert_eq!(drop("system"), Code::PreconditionFailed);
    assert_eq!(drop("nothing"), Code::NotFound);
    let empty = create_keyspace(&Catalog::new(), &KeyspaceSpec::new("k")).unwrap_err();
    assert_eq!(empty.code, Code::NoLeader);
}

/// Whatever is created and dropped: shards of a keyspace cover all keys once, ids are never used
/// twice, replicas lie on different nodes, and loads stay level while nothing is dropped.
#[test]
fn any_history_of_plans_keeps_the_catalog_sound() {
    for seed in 0..60 {
        let mut rng = Rng::new(seed);
        let count = rng.range(1, 8);
        let (mut catalog, mut present) = cluster(count);
        let mut used = std::collections::BTreeSet::new();
        let mut level = true;
        for i in 0..12 {
            if rng.chance(1, 4) {
                let names: Vec<String> =
                    catalog.keyspaces().filter(|k| k.id.0 > 2).map(|k| k.name.clone()).collect();
                let Some(name) = rng.pick(&names) else { continue };
                let plan = drop_keyspace(&catalog, name).unwrap();
                assert!(carry_out(&mut catalog, &plan, &mut present));
                level = false;
                continue;
            }
            let mut spec = KeyspaceSpec::new(format!("k{i}"));
            spec.shards = Some(rng.range(1, 40) as u32);
            let odd: Vec<u32> = (1..=count as u32).step_by(2).collect();
            spec.replicas = rng.pick(&odd).copied();
            let plan = create_keyspace(&catalog, &spec).unwrap();
            assert!(plan.shards.iter().all(|d| used.insert(d.shard)), "seed {seed}");
            assert!(carry_out(&mut catalog, &plan.txn, &mut present));
            if level {
                assert_level(&catalog, seed);
            }
        }
        assert_sound(&catalog, seed);
    }
}

fn assert_level(catalog: &Catalog, seed: u64) {
    let loads = placement::loads(catalog);
    let spread = |of: fn(&placement::Load) -> u64| {
        loads.values().map(of).max().unwrap() - loads.values().map(of).min().unwrap()
    };
    let replicas = spread(|l| l.replicas);
    assert!(replicas <= 1, "seed {seed}: {loads:?}");
    let leaders = spread(|l| l.leaders);
    assert!(leaders <= 2, "seed {seed}: {loads:?}");
}

fn assert_sound(catalog: &Catalog, seed: u64) {
    for keyspace in catalog.keyspaces() {
        let mut at = Some(Bytes::new());
        for d in catalog.shards_in(keyspace.id, b"", None) {
            assert_eq!(Some(&d.start), at.as_ref(), "seed {seed}: gap or overlap before {d:?}");
            at.clone_from(&d.end);
            let mut nodes: Vec<NodeId> = d.members.iter().map(|m| m.node).collect();
            nodes.sort_unstable();
            nodes.dedup();
            assert_eq!(nodes.len(), keyspace.replicas as usize, "seed {seed}: {d:?}");
        }
        assert_eq!(at, None, "seed {seed}: {} does not reach the end", keyspace.name);
    }
}

#[test]
fn member_is_added_promoted_and_removed() {
    let (mut catalog, mut present) = cluster(3);
    let (shard, four) = (ShardId(2), NodeId(4));
    assert_eq!(
        members::add(&catalog, shard, four, Role::Learner).unwrap_err().code,
        Code::NotFound
    );
    let record = NodeRecord {
        id: four,
        incarnation: Incarnation(1),
        client_address: "h4:1".to_owned(),
        peer_address: "h4:2".to_owned(),
        http_address: String::new(),
        unknown: Bytes::new(),
    }
    .with_format(ClusterFormat::NEWEST);
    type Plan = fn(&Catalog, ShardId, NodeId) -> Result<Option<TxnOp>, Failure>;
    let steps: [Plan; 4] = [
        |c, s, n| members::add(c, s, n, Role::Learner),
        members::promote,
        members::prefer,
        members::remove,
    ];
    let joined = members::put_node(&catalog, &record).unwrap().unwrap();
    assert!(carry_out(&mut catalog, &joined, &mut present));
    assert_eq!(members::put_node(&catalog, &record).unwrap(), None);
    for (epoch, step) in (2..).zip(steps) {
        let txn = step(&catalog, shard, four).unwrap().unwrap();
        assert!(carry_out(&mut catalog, &txn, &mut present));
        assert!(!carry_out(&mut catalog, &txn, &mut present), "a step is made once");
        assert_eq!(catalog.shard(shard).unwrap().record.descriptor.epoch, Epoch(epoch));
        if epoch < 5 {
            assert_eq!(step(&catalog, shard, four).unwrap(), None, "a repeated step is none");
        }
        if epoch == 4 {
            assert_eq!(catalog.shard(shard).unwrap().record.descriptor.members[0].node, four);
        }
    }
    // Forgetting a node and placing something on it exclude each other.
    let forget = members::forget_node(&catalog, four).unwrap().unwrap();
    let created = create_keyspace(&catalog, &KeyspaceSpec::new("new")).unwrap();
    assert!(carry_out(&mut catalog, &created.txn, &mut present));
    assert!(!carry_out(&mut catalog, &forget, &mut present));
}

#[test]
fn steps_that_would_harm_are_refused() {
    let (catalog, _) = cluster(1);
    let (shard, one) = (ShardId(2), NodeId(1));
    let code = |r: Result<Option<TxnOp>, Failure>| r.unwrap_err().code;
    assert_eq!(code(members::remove(&catalog, shard, one)), Code::PreconditionFailed);
    assert_eq!(code(members::forget_node(&catalog, one)), Code::PreconditionFailed);
    assert_eq!(code(members::add(&catalog, shard, one, Role::Witness)), Code::PreconditionFailed);
    assert_eq!(code(members::prefer(&catalog, shard, NodeId(2))), Code::PreconditionFailed);
    assert_eq!(code(members::remove(&catalog, ShardId(99), one)), Code::NotFound);
}

/// The catalog of `n` nodes that hold everything and of one more that joined.
fn with_newcomer(n: u64) -> (Catalog, BTreeMap<Bytes, Revision>, NodeId) {
    let (mut catalog, mut present) = cluster(n);
    let node = NodeId(n + 1);
    let record = NodeRecord {
        id: node,
        incarnation: Incarnation(1),
        client_address: "new:1".to_owned(),
        peer_address: "new:2".to_owned(),
        http_address: String::new(),
        unknown: Bytes::new(),
    }
    .with_format(ClusterFormat::NEWEST);
    let txn = members::put_node(&catalog, &record).unwrap().unwrap();
    assert!(carry_out(&mut catalog, &txn, &mut present));
    (catalog, present, node)
}

#[test]
fn witness_keeps_its_role_until_removed() {
    let (mut catalog, mut present, three) = with_newcomer(2);
    let shard = ShardId(2);
    // Two copies are worth no more than one, so a cluster of two begins with one.
    type Plan = fn(&Catalog, ShardId, NodeId) -> Result<Option<TxnOp>, Failure>;
    let steps: [Plan; 2] = [|c, s, n| members::add(c, s, n, Role::Learner), members::promote];
    for (node, step) in [1, 2].into_iter().flat_map(|n| steps.map(|step| (NodeId(n), step))) {
        if let Some(txn) = step(&catalog, shard, node).unwrap() {
            assert!(carry_out(&mut catalog, &txn, &mut present));
        }
    }
    let add = |c: &Catalog, role| members::add(c, shard, three, role);
    let txn = add(&catalog, Role::Witness).unwrap().unwrap();
    assert!(carry_out(&mut catalog, &txn, &mut present));
    assert_eq!(add(&catalog, Role::Witness).unwrap(), None, "a repeated step is none");
    let refused = [
        (add(&catalog, Role::Learner), "node 3 is a witness of shard 2: remove it first"),
        (members::promote(&catalog, shard, three), "it votes already and has no data"),
        (members::prefer(&catalog, shard, three), "node 3 can't lead shard 2: it is a witness"),
        (
            members::remove(&catalog, shard, NodeId(1)),
            "shard 2 would have witnesses: 1, voters with data: 1",
        ),
        (
            members::add(&catalog, shard, NodeId(1), Role::Witness),
            "node 1 holds data of shard 2: remove it first",
        ),
    ];
    for (planned, words) in refused {
        let failure = planned.unwrap_err();
        assert_eq!(failure.code, Code::PreconditionFailed, "{failure}");
        assert!(failure.message.contains(words), "{failure}");
    }
    let txn = members::remove(&catalog, shard, three).unwrap().unwrap();
    assert!(carry_out(&mut catalog, &txn, &mut present));
    let txn = add(&catalog, Role::Learner).unwrap().unwrap();
    assert!(carry_out(&mut catalog, &txn, &mut present));
}

#[test]
fn a_witness_beside_a_single_voter_is_refused() {
    let (catalog, _, two) = with_newcomer(1);
    let failure = members::add(&catalog, ShardId(2), two, Role::Witness).unwrap_err();
    assert_eq!(failure.code, Code::PreconditionFailed);
    assert!(failure.message.contains("more voters than witnesses"), "{failure}");
}

/// A record of a node that runs a build of this format.
fn node_with(id: u64, format: ClusterFormat) -> NodeRecord {
    let record = NodeRecord {
        id: NodeId(id),
        incarnation: Incarnation(1),
        client_address: format!("h{id}:1"),
        peer_address: format!("h{id}:2"),
        http_address: String::new(),
        unknown: Bytes::new(),
    };
    match format {
        ClusterFormat::FIRST => record,
        newer => record.with_format(newer),
    }
}

#[test]
fn upgrade_needs_every_node_and_excludes_nodes_that_change_meanwhile() {
    let (mut catalog, mut present) = cluster(2);
    assert_eq!(catalog.format(), ClusterFormat::NEWEST, "new clusters begin with it");
    let older = ClusterFormat(ClusterFormat::FIRST.0 + 1);
    assert_eq!(upgrade(&catalog, older).unwrap(), None);
    let next = ClusterFormat(ClusterFormat::NEWEST.0 + 1);
    let failure = upgrade(&catalog, next).unwrap_err();
    assert!(failure.message.contains("node 1 has never been started"), "{failure}");
    let mut start = |catalog: &mut Catalog, id, format| {
        let txn = members::put_node(catalog, &node_with(id, format)).unwrap().unwrap();
        assert!(carry_out(catalog, &txn, &mut present));
        present.clone()
    };
    start(&mut catalog, 1, next);
    start(&mut catalog, 2, ClusterFormat::NEWEST);
    let failure = upgrade(&catalog, next).unwrap_err();
    let expected = format!("the build of node 2 supports up to {}", ClusterFormat::NEWEST);
    assert!(failure.message.contains(&expected), "{failure}");
    start(&mut catalog, 2, next);
    let txn = upgrade(&catalog, next).unwrap().unwrap();
    // The node goes back to the older build in the last moment.
    let mut present = start(&mut catalog, 2, ClusterFormat::NEWEST);
    assert!(!carry_out(&mut catalog, &txn, &mut present));
    let txn = members::put_node(&catalog, &node_with(2, next)).unwrap().unwrap();
    assert!(carry_out(&mut catalog, &txn, &mut present));
    let txn = upgrade(&catalog, next).unwrap().unwrap();
    assert!(carry_out(&mut catalog, &txn, &mut present));
    assert_eq!(catalog.format(), next);
    let (mut joined, mut present) = (catalog, present);
    let old = members::put_node(&joined, &node_with(5, ClusterFormat::FIRST)).unwrap().unwrap();
    assert!(carry_out(&mut joined, &old, &mut present));
    let failure = members::add(&joined, ShardId(2), NodeId(5), Role::Learner).unwrap_err();
    assert!(failure.message.contains("node 5 can't hold data: its build supports"), "{failure}");
}

#[test]
fn largest_keyspace_is_dropped_in_one_transaction() {
    let (mut catalog, mut present) = cluster(3);
    let spec = KeyspaceSpec { protocol: crate::Protocol::PrimaryBackup, ..KeyspaceSpec::new("a") };
    let plan = create_keyspace(&catalog, &spec).unwrap();
    let mut txn = plan.txn;
    for id in 4..=SHARDS_OF_CLUSTER_MAX as u64 {
        let (shard, start) = (ShardId(id), id.to_be_bytes().repeat(256).into());
        let descriptor = crate::Descriptor { shard, start, ..plan.shards[0].clone() };
        txn.then.extend(in_sync::first_record(&descriptor, 1));
        let record = crate::catalog::ShardRecord { descriptor, unknown: Bytes::new() };
        txn.then.push(put(&Record::Shard(record)));
    }
    assert!(carry_out(&mut catalog, &txn, &mut present));
    let refusal = create_keyspace(&catalog, &KeyspaceSpec::new("b")).map(drop).unwrap_err();
    assert!(refusal.message.contains("limit 10000"), "{refusal}");
    let txn = drop_keyspace(&catalog, "a").unwrap();
    let parts = (txn.compares.len() + txn.then.len()) as u64;
    assert!(parts <= atoll_api::CATALOG_TXN_PARTS_MAX, "{parts}");
    assert!(txn.then.iter().all(|it| !matches!(it, TxnStep::Put(put) if put.value.len() > 64)));
    assert!(carry_out(&mut catalog, &txn, &mut present));
    assert_eq!(catalog.descriptors().filter(|d| !d.dropped).count(), 2);
}

#[test]
fn split_keys_are_kept_up_to_the_limits_of_a_new_keyspace() {
    let (catalog, _) = cluster(3);
    for (count, bytes, shards) in [(4095, 4, 4096), (4096, 4, 2049), (1024, 4096, 257), (0, 4, 1)] {
        let key = |n: u32| Bytes::from(n.to_be_bytes().repeat(bytes / 4));
        let mut spec = KeyspaceSpec::new("a");
        let note = spec.split_at_most(&(1..=count).map(key).collect::<Vec<_>>());
        assert_eq!(note.is_some_and(|it| it.contains("at most 4096")), shards <= count as usize);
        assert_eq!(create_keyspace(&catalog, &spec).unwrap().shards.len(), shards);
    }
}

#[test]
fn restore_needs_room_only_for_what_remains() {
    let (mut catalog, mut present) = cluster(3);
    let spec = |name, shards| KeyspaceSpec { shards: Some(shards), ..KeyspaceSpec::new(name) };
    for (name, shards) in [("a", 4096), ("b", 4096), ("c", 1806), ("atoll.restore.1", 1807)] {
        let txn = create_keyspace(&catalog, &spec(name, shards)).unwrap().txn;
        assert!(carry_out(&mut catalog, &txn, &mut present));
    }
    let over = "the cluster would have 10001 shards, limit 10000";
    assert_eq!(create_keyspace(&catalog, &spec("d", 1)).unwrap_err().message, over);
    let publish =
        |name: &str| rename_keyspaces(&catalog, &[("atoll.restore.1".into(), name.into())]);
    assert_eq!(publish("c").unwrap_err().message, over);
    assert!(publish("b").is_ok());
    assert!(check_room(&catalog, 1806, &["c"]).is_ok() && check_room(&catalog, 1, &[]).is_err());
}

#[test]
fn partitions_follow_their_keyspace_through_rename_and_drop() {
    let (mut catalog, mut present) = cluster(3);
    let mut apply = |catalog: &mut Catalog, txn: TxnOp| {
        crate::catalog::check::check_change(catalog, &txn, &|_| Ok(true)).unwrap();
        assert!(carry_out(catalog, &txn, &mut present));
    };
    let (name, hidden) = (Bytes::from("s"), "atoll.restore.1");
    let txn = create_keyspace(&catalog, &KeyspaceSpec::new(hidden)).unwrap().txn;
    apply(&mut catalog, txn);
    for keyspace in ["default", hidden] {
        let txn = partitions::create(&catalog, (keyspace, &name), 4, None).unwrap().unwrap();
        apply(&mut catalog, txn);
    }
    let create = |at, count| partitions::create(&catalog, (at, &name), count, None);
    assert_eq!(create("default", 4), Ok(None));
    assert_eq!(create("default", 5).unwrap_err().code, Code::AlreadyExists);
    assert!(create("default", 257).unwrap_err().message.contains("1 to 256"));
    assert_eq!(create("system", 4).unwrap_err().code, Code::Unsupported);

    let txn = rename_keyspaces(&catalog, &[(hidden.into(), "default".into())]).unwrap();
    apply(&mut catalog, txn);
    let [record] = catalog.partitioned().iter().collect::<Vec<_>>()[..] else { panic!("not one") };
    assert_eq!(catalog.stream_in(&record.keyspace_name()), Some(("default", &name)));
    for (at, shard) in (0..).zip(catalog.shards_in(record.keyspace, b"", None)) {
        assert!(shard.contains(&record.name_of(&name, at)) && shard.members.len() == 3);
    }
    assert!(drop_keyspace(&catalog, &record.keyspace_name()).is_err());
    let txn = partitions::delete(&catalog, record);
    apply(&mut catalog, txn);
    assert_eq!(catalog.descriptors().filter(|it| !it.dropped).count(), 2);
    assert_eq!(catalog.partitioned().iter().count(), 0);
}

#[test]
fn a_replacement_keeps_members_that_were_added() {
    let (mut catalog, mut present) = cluster(4);
    let spec = KeyspaceSpec { replicas: Some(1), ..KeyspaceSpec::new("grown") };
    let plan = create_keyspace(&catalog, &spec).unwrap();
    assert!(carry_out(&mut catalog, &plan.txn, &mut present));
    let mut descriptor = plan.shards[0].clone();
    let first = descriptor.members[0].node;
    // A new raft keyspace can't have an even number.
    for (node, kept) in (1..=4).map(NodeId).filter(|it| *it != first).zip([1, 3, 3]) {
        let incarnation = Incarnation(100 + node.0);
        let member = crate::descriptor::ReplicaMember { node, incarnation, role: Role::Voter };
        descriptor.members.push(member);
        descriptor.epoch = Epoch(descriptor.epoch.0 + 1);
        let shard =
            crate::catalog::ShardRecord { descriptor: descriptor.clone(), unknown: Bytes::new() };
        let txn = TxnOp { then: vec![put(&Record::Shard(shard))], ..TxnOp::default() };
        assert!(carry_out(&mut catalog, &txn, &mut present));
        assert_eq!(Settings::of(&catalog, "grown").replicas, Some(kept));
    }
}

#[test]
fn replacement_is_planned_again_after_a_change_of_a_quota() {
    // The rates of `old` and `new` at first, and the change that overtakes the replacement.
    for (first, name, rate) in [(None, "old", Some(5)), (Some(5), "new", None)] {
        let (mut catalog, mut present) = cluster(3);
        for name in ["old", "new"] {
            let txn = create_keyspace(&catalog, &KeyspaceSpec::new(name)).unwrap().txn;
            assert!(carry_out(&mut catalog, &txn, &mut present));
            let txn = quota::update(&catalog, name, |it| it.rate = first).unwrap();
            assert!(txn.is_none_or(|txn| carry_out(&mut catalog, &txn, &mut present)));
        }
        let replacement = rename_keyspaces(&catalog, &[("new".into(), "old".into())]).unwrap();
        let txn = quota::update(&catalog, name, |it| it.rate = rate).unwrap().unwrap();
        assert!(carry_out(&mut catalog, &txn, &mut present));
        assert!(!carry_out(&mut catalog, &replacement, &mut present), "{name}");
    }
}

#[test]
fn split_policy_that_is_set_during_a_replacement_is_not_lost() {
    let create = |catalog: &Catalog, name| create_keyspace(catalog, &KeyspaceSpec::new(name));
    let replace = |catalog: &Catalog| rename_keyspaces(catalog, &[("new".into(), "old".into())]);
    let set_target = |catalog: &Catalog, name, target| {
        balance::update_keyspace(catalog, name, |it| it.target_shards = target).unwrap().unwrap()
    };
    let (mut catalog, mut present) = cluster(3);
    let mut commit = |catalog: &mut Catalog, txn: &TxnOp| carry_out(catalog, txn, &mut present);
    for name in ["new", "old"] {
        let txn = create(&catalog, name).unwrap().txn;
        assert!(commit(&mut catalog, &txn));
    }
    for target in [5, 6] {
        let replacement = replace(&catalog).unwrap();
        let change = set_target(&catalog, "old", target);
        assert!(commit(&mut catalog, &change));
        assert!(!commit(&mut catalog, &replacement), "{target}");
    }
    let replacement = replace(&catalog).unwrap();
    let late_change = set_target(&catalog, "old", 7);
    let creation = create(&catalog, "other").unwrap().txn;
    assert!(commit(&mut catalog, &creation));
    let other_change = set_target(&catalog, "other", 8);
    assert!(commit(&mut catalog, &other_change));
    assert!(commit(&mut catalog, &replacement));
    assert!(!commit(&mut catalog, &late_change));
    assert_eq!(Settings::of(&catalog, "old").splits.unwrap().target_shards, 6);
}

#[test]
fn drop_is_planned_again_after_a_stream_has_got_subjects() {
    let (mut catalog, mut present) = cluster(3);
    let txn = create_keyspace(&catalog, &KeyspaceSpec::new("a")).unwrap().txn;
    assert!(carry_out(&mut catalog, &txn, &mut present));
    let drop = drop_keyspace(&catalog, "a").unwrap();
    let (name, patterns) = (("a".into(), "s".into()), [Pattern::new("x").unwrap()]);
    let step = catalog.stream_subjects().plan(&name, &patterns).unwrap();
    let txn = TxnOp { then: Vec::from_iter(step), ..TxnOp::default() };
    assert!(carry_out(&mut catalog, &txn, &mut present));
    assert!(!carry_out(&mut catalog, &drop, &mut present));
}
