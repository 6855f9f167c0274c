//! Runs each regression script with a few seeds, and checks that it reaches its coverage marks.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use atoll_sim::{Options, Script, run};

/// Seeds that each script is run with.
const SEEDS: u64 = 5;

fn folder() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testscripts")
}

/// Runs the script of this name with every seed.
fn run_script(name: &str) {
    let text = std::fs::read_to_string(folder().join(name)).expect("a script");
    let script = Arc::new(Script::read(&text).unwrap_or_else(|error| panic!("{name}, {error}")));
    assert!(!script.reach.is_empty(), "{name} has no `reach` line");
    let mut reached = BTreeSet::new();
    for seed in 0..SEEDS {
        let options = Options { script: Some(Arc::clone(&script)), ..Options::new(seed) };
        let outcome = run(&options);
        let replay = format!("atoll sim --script crates/sim/testscripts/{name} --seed {seed}");
        assert!(outcome.is_ok(), "{name}: {outcome}; replay: {replay}");
        reached.extend(outcome.marks.into_keys());
    }
    for mark in &script.reach {
        assert!(reached.contains(mark.as_str()), "{name}: none of {SEEDS} seeds reached: {mark}");
    }
}

/// One test per script, and a list of all of them.
macro_rules! scripts {
    ($($test:ident),* $(,)?) => {
        $(
            #[test]
            fn $test() {
                run_script(concat!(stringify!($test), ".txt"));
            }
        )*

        #[test]
        fn every_script_is_played() {
            let files = std::fs::read_dir(folder()).unwrap();
            let found: BTreeSet<String> =
                files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
            let played = [$(concat!(stringify!($test), ".txt")),*];
            assert_eq!(found, played.iter().map(ToString::to_string).collect());
        }
    };
}

scripts! {
    all_protocols_balanced,
    automatic_splits_and_merges,
    backup_lost_during_a_split,
    child_lost_and_split_skipped,
    clocks_ahead_twice,
    clocks_behind_until_a_correction,
    damaged_catalog_voter_removed,
    deletion_outruns_the_log,
    drain_primary_backup,
    drain_with_crashes,
    engines_lost_on_a_majority,
    filled_node_becomes_a_witness,
    first_snapshot_with_a_full_disk,
    keyspace_dropped_and_power_lost,
    leader_misses_a_second_jump,
    load_and_bytes_balanced,
    log_damaged_before_its_replica_starts,
    log_damaged_twice,
    lost_node_replaced,
    nodes_become_small_again,
    one_shot_clients,
    power_lost_after_first_member_change,
    power_lost_between_snapshot_and_log,
    power_lost_during_merges,
    power_lost_during_splits,
    primary_backup_damaged_backup,
    primary_backup_distant_catalog,
    primary_backup_failover,
    primary_backup_lease,
    primary_backup_members,
    primary_backup_splits,
    progress_of_primary_backup,
    progress_while_a_disk_hangs,
    progress_while_a_node_is_cut_off,
    read_errors_pass,
    recovering_catalog_voter_removed,
    regions_home_cut_off,
    regions_home_leads_again,
    regions_jitter,
    regions_only_outranks_repair,
    regions_primary_backup,
    regions_survive_drain_and_loss,
    retired_and_power_lost,
    scans_beside_transfers,
    shards_split_and_merge,
    keys_expire,
    snapshot_outlives_its_sender,
    splits_missed_and_log_damaged,
    transactions_during_splits,
    transactions_meet_reservations,
    transactions_with_late_commits,
    values_damaged,
    voter_added_again_as_witness,
    votes_and_power_loss,
}
