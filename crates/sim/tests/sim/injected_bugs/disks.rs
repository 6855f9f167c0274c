//! Safeguards against slow disks that do harm when their alarm is false, and damaged values.

use super::*;

const SLOW_DISKS: [FaultKind; 2] = [FaultKind::DiskStall, FaultKind::DiskHang];

#[test]
fn removing_the_last_backup_for_its_slow_disk_is_caught() {
    is_caught_among(&SLOW_DISKS, InjectedBug::LastBackupRemoved, &["false alarm: shard"]);
}

#[test]
fn damaged_value_that_is_not_fetched_is_caught() {
    is_caught_by_script("values_damaged.txt", InjectedBug::DamagedValueNotFetched, &["liveness"]);
}

#[test]
fn rebuild_after_read_errors_that_have_passed_is_caught() {
    let bug = InjectedBug::PassedErrorCausesRebuild;
    is_caught_by_script("read_errors_pass.txt", bug, &["false alarm: node"]);
}

#[test]
fn only_copy_that_stops_at_a_damaged_value_is_caught() {
    let options = Options { nodes: Some(1), ..Options::new(0) };
    is_caught_with(options, InjectedBug::DamagedValueStopsReplica, &["size"]);
}

#[test]
fn verdict_on_equally_slow_disks_is_caught() {
    is_caught_among(&SLOW_DISKS, InjectedBug::EqualDisksJudged, &["false alarm: node"]);
}

#[test]
fn elections_that_need_quick_syncs_are_caught() {
    let checkers = ["availability", "false alarm: shard"];
    is_caught_among(&SLOW_DISKS, InjectedBug::ElectionsNeedQuickSyncs, &checkers);
}
