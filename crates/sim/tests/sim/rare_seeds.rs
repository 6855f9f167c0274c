//! Seeds that reach a case which the other tests don't.

use atoll_sim::{Options, run};

#[test]
fn leader_that_has_missed_the_upgrade_ends_no_delay_early() {
    assert_eq!(run(&Options::new(4_320_059)).violation, None);
}

#[test]
fn client_finds_a_leader_among_the_nodes_that_are_being_removed() {
    assert_eq!(run(&Options::new(4_320_704)).violation, None);
}

#[test]
fn removals_that_leave_the_catalog_only_a_dead_member_can_be_cancelled() {
    assert_eq!(run(&Options::new(4_330_475)).violation, None);
}

#[test]
fn shard_serves_although_its_restarted_node_has_an_older_catalog() {
    assert_eq!(run(&Options::new(4_340_783)).violation, None);
}

#[test]
fn client_passes_a_learner_that_names_a_former_leader() {
    assert_eq!(run(&Options::new(4_343_988)).violation, None);
}

#[test]
fn voter_that_a_survival_goal_needs_does_not_become_a_learner() {
    assert_eq!(run(&Options::new(4_354_794)).violation, None);
}

#[test]
fn replica_without_state_is_not_offered_an_old_snapshot_again_and_again() {
    assert_eq!(run(&Options::new(4_360_455)).violation, None);
}

#[test]
fn new_primary_outside_the_catalog_keeps_its_shard_beside_a_slow_disk() {
    assert_eq!(run(&Options::new(4_380_151)).violation, None);
}

#[test]
fn initial_member_whose_disk_hung_until_its_removal_forms_a_majority() {
    assert_eq!(run(&Options::new(4_393_757)).violation, None);
}

#[test]
fn date_that_a_transaction_brings_from_a_wrong_clock_is_refused() {
    assert_eq!(run(&Options::new(4_404_015)).violation, None);
}

#[test]
fn backup_without_state_gets_the_entries_that_a_later_snapshot_needs() {
    assert_eq!(run(&Options::new(4_412_932)).violation, None);
}

#[test]
fn client_finds_a_leader_whose_removal_was_cancelled() {
    assert_eq!(run(&Options::new(4_420_699)).violation, None);
}
