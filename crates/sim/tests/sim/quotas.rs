//! The model of a rate quota: seeds pass, and the checker catches an injected bug.

use atoll_sim::quotas::run_quotas;

#[test]
fn nodes_share_a_rate_fairly() {
    for seed in 0..20 {
        run_quotas(seed, None).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    }
}

/// With `--features injected-bugs`.
#[cfg(feature = "injected-bugs")]
#[test]
fn checker_catches_a_node_that_ignores_the_others() {
    let bug = atoll_base::injected_bug::InjectedBug::DemandOfOthersIgnored;
    crate::pinned::search(&format!("{bug:?}"), 100, |seed| run_quotas(seed, Some(bug)).err());
}
