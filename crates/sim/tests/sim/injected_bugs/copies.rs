//! Bugs that lower the copies of keys, or leave a member that nobody wants.

use super::*;

#[test]
fn merge_that_lowers_copies_is_caught() {
    is_caught_among(&HALF_FAILURES, InjectedBug::MergeLowersCopies, &["placement: CATALOG-5"]);
}

#[test]
fn removal_that_outlasts_a_move_is_caught() {
    is_caught_among(&HALF_FAILURES, InjectedBug::RemovalOutlastsMove, &["placement: CATALOG-5"]);
}

#[test]
fn restore_that_ignores_the_replaced_members_is_caught() {
    is_caught_among(&HALF_FAILURES, InjectedBug::WitnessRestoredAsVoter, &["placement: CATALOG-5"]);
}

#[test]
fn keeping_the_member_of_a_cancelled_addition_is_caught() {
    is_caught_among(&HALF_FAILURES, InjectedBug::CancelledMemberKept, &["operations: node"]);
}
