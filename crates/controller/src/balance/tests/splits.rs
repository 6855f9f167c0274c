//! Splits while a replica is away.

use super::*;

fn with_small_shards() -> Model {
    let mut model = Model::new(3);
    model.apply(|c| balance::update_settings(c, |it| it.split_size = 64 << 10));
    model
}

fn plans_split(model: &Model) -> bool {
    let actions = Planner::default().plan(model.now, &model.catalog, &model.reports());
    actions.iter().any(|it| matches!(it, Action::Split { .. }))
}

#[test]
fn shard_splits_but_does_not_merge_while_a_node_is_down_or_lost() {
    for rounds_down in [0, 200] {
        let mut model = with_small_shards();
        model.down.insert(3);
        model.rounds(rounds_down);
        model.fill(200);
        model.rounds(4);
        assert_eq!(model.keys_per_shard(), [50; 4]);
        model.fill(4);
        model.rounds(200);
        assert_eq!(model.keys_per_shard().len(), 4);
    }
}

#[test]
fn split_command_still_needs_every_replica() {
    let mut model = Model::new(3);
    model.down.insert(3);
    let id = model.submit(&Goal::Split("default".to_owned(), "m".into()));
    let refusal = model.operate(id, 3).unwrap().unwrap_err();
    assert_eq!(refusal.message, "shard 2 can't be split now: node 3: down");
}

#[test]
fn large_shard_waits_only_for_a_majority() {
    let mut model = with_small_shards();
    model.apply(|c| balance::update_keyspace(c, "default", |it| it.target_shards = 2));
    model.fill(100);
    model.waiting_for = WAITING_FOR_ANOTHER_SNAPSHOT.to_owned();
    let members = model.catalog.live_shard(DEFAULT).unwrap().members.clone();
    model.replicas.insert((members[2].node, DEFAULT), false);
    assert!(plans_split(&model));
    model.replicas.insert((members[1].node, DEFAULT), false);
    assert!(!plans_split(&model));
}

#[test]
fn primary_backup_needs_exactly_its_in_sync_set() {
    let mut model = Model::new(3);
    model.create("a", Protocol::PrimaryBackup, 1);
    let shard = model.shards().pop().unwrap();
    let set = &model.catalog.in_sync(shard.shard).unwrap().nodes;
    assert!(members::can_commit(&model.catalog, &shard, |node| set.contains(&node)));
    for away in set {
        assert!(!members::can_commit(&model.catalog, &shard, |node| node != *away));
    }
}

#[test]
fn split_waits_for_a_change_of_members_but_not_for_a_backup() {
    let mut model = with_small_shards();
    model.fill(100);
    for (what, shards) in [("the group to agree on its members", 1), ("node 3 to be in sync", 2)] {
        model.waiting_for = what.to_owned();
        model.rounds(2);
        assert_eq!(model.keys_per_shard().len(), shards);
    }
}
