//! The model of the catalog: seeds pass, and the checkers catch injected bugs.

use atoll_sim::catalog::run_catalog;

#[test]
fn concurrent_changes_of_the_catalog_take_effect_in_order() {
    for seed in 0..10 {
        let commits = run_catalog(seed, None).unwrap_or_else(|it| panic!("seed {seed}: {it}"));
        assert!(commits > 50, "seed {seed} has only {commits} commits");
    }
}

/// With `--features injected-bugs`.
#[cfg(feature = "injected-bugs")]
#[test]
fn checkers_catch_injected_bugs() {
    use atoll_base::injected_bug::InjectedBug;

    for (bug, checker) in [
        (InjectedBug::ReplacementMissesNewQuota, "catalog"),
        (InjectedBug::DropMissesNewSubjects, "catalog"),
        (InjectedBug::AckToFirstPartition, "catalog"),
        (InjectedBug::SecondBranchUnchecked, "permissions"),
        (InjectedBug::QueueMemberPartlyAllowed, "permissions"),
        (InjectedBug::RevocationOutlived, "catalog"),
        (InjectedBug::JoinOnlyReads, "catalog"),
    ] {
        let catch = |seed| run_catalog(seed, Some(bug)).err();
        let (_, violation) = crate::pinned::search(&format!("{bug:?}"), 300, catch);
        assert_eq!(violation.checker, checker, "{bug:?}: {violation}");
    }
}
