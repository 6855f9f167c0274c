//! Seeds that reach a case which the other tests don't.

use atoll_sim::{Extra, Options, run};

/// An optional part would change what the seed reaches.
fn passes(seed: u64) {
    assert_eq!(run(&Options { extras: Some(Vec::new()), ..Options::new(seed) }).violation, None);
}

#[test]
fn leader_that_has_missed_the_upgrade_ends_no_delay_early() {
    passes(4_320_059);
}

#[test]
fn client_finds_a_leader_among_the_nodes_that_are_being_removed() {
    passes(4_320_704);
}

#[test]
fn removals_that_leave_the_catalog_only_a_dead_member_can_be_cancelled() {
    passes(4_330_475);
}

#[test]
fn shard_serves_although_its_restarted_node_has_an_older_catalog() {
    passes(4_340_783);
}

#[test]
fn client_passes_a_learner_that_names_a_former_leader() {
    passes(4_343_988);
}

#[test]
fn voter_that_a_survival_goal_needs_does_not_become_a_learner() {
    passes(4_354_794);
}

#[test]
fn replica_without_state_is_not_offered_an_old_snapshot_again_and_again() {
    passes(4_360_455);
}

#[test]
fn new_primary_outside_the_catalog_keeps_its_shard_beside_a_slow_disk() {
    passes(4_380_151);
}

#[test]
fn initial_member_whose_disk_hung_until_its_removal_forms_a_majority() {
    passes(4_393_757);
}

#[test]
fn date_that_a_transaction_brings_from_a_wrong_clock_is_refused() {
    passes(4_404_015);
}

#[test]
fn backup_without_state_gets_the_entries_that_a_later_snapshot_needs() {
    passes(4_412_932);
}

#[test]
fn client_finds_a_leader_whose_removal_was_cancelled() {
    passes(4_420_699);
}

#[test]
fn range_user_accepts_that_its_session_has_expired_while_the_nodes_slept() {
    let names = "pull-consumers,dead-letters,removals,knobs,full-quotas,outages,scrub".split(',');
    let extras = names.map(|name| Extra::from_name(name).expect("a known part"));
    let options = Options { extras: Some(extras.collect()), ..Options::new(3_173) };
    assert_eq!(run(&options).violation, None);
}
