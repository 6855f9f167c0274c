//! Leaderless shards and the near cache: seeds pass, and the checkers catch injected bugs.

use atoll_sim::cache::run_cache;
use atoll_sim::leaderless::{Counts, run_leaderless};

#[test]
fn replicas_converge_and_lose_no_update() {
    let mut total = Counts::new();
    for seed in 0..20 {
        let counts = run_leaderless(seed, None);
        for (what, count) in counts.unwrap_or_else(|violation| panic!("seed {seed}: {violation}")) {
            *total.entry(what).or_default() += count;
        }
    }
    println!("{total:?}");
    let requests = ["writes", "reads", "quorum writes", "quorum reads", "retirements"];
    let repairs = ["snapshot chunks", "repairs from a log", "logs lost", "engines lost"];
    for what in requests.into_iter().chain(repairs).chain(["requests without a quorum"]) {
        assert!(total.contains_key(what), "no run had {what}");
    }
}

#[test]
fn same_seed_gives_the_same_run() {
    assert_eq!(run_leaderless(3, None), run_leaderless(3, None));
}

#[cfg(feature = "injected-bugs")]
mod injected {
    use atoll_base::injected_bug::InjectedBug as Bug;

    use super::run_leaderless;
    use crate::pinned;

    fn is_caught(bug: Bug, checkers: &[&str]) {
        pinned::search(&format!("{bug:?}"), 1000, |seed| {
            run_leaderless(seed, Some(bug)).err().filter(|it| checkers.contains(&it.checker))
        });
    }

    #[test]
    fn leaderless_checker_catches_injected_bugs() {
        let rows: &[&str] = &["replay", "convergence"];
        is_caught(Bug::CausalOrderIgnored, rows);
        is_caught(Bug::CounterDeletedTwice, &["replay"]);
        is_caught(Bug::SnapshotReplacesRows, rows);
        is_caught(Bug::SnapshotRevivesRows, rows);
        is_caught(Bug::SyncSkipped, &["quorum"]);
        is_caught(Bug::ReadNotHeld, &["quorum"]);
        is_caught(Bug::QuorumAssumed, &["quorum"]);
        is_caught(Bug::QuorumNotAwaited, &["quorum"]);
        is_caught(Bug::SessionIgnored, &["session"]);
        is_caught(Bug::EpochsIgnored, &["quorum"]);
        is_caught(Bug::EpochForgotten, &["epochs"]);
    }

    #[test]
    fn update_that_is_sent_before_its_sync_is_caught() {
        is_caught(Bug::UpdateSentBeforeSync, &["updates", "lost update", "quorum"]);
    }

    #[test]
    fn kept_incarnation_is_caught() {
        is_caught(Bug::IncarnationKept, &["updates"]);
    }

    #[test]
    fn retirement_with_writes_is_caught() {
        is_caught(Bug::RetiredWithWrites, &["lost update"]);
    }
}

#[test]
fn cache_keeps_its_guarantees() {
    let run = |seed| run_cache(seed, None).unwrap_or_else(|found| panic!("seed {seed}: {found}"));
    let hits: u64 = (0..100).map(run).sum();
    assert!(hits > 10_000, "only {hits} hits");
}

#[cfg(feature = "injected-bugs")]
#[test]
fn cache_checker_catches_injected_bugs() {
    use atoll_base::injected_bug::InjectedBug as Bug;

    for bug in [
        Bug::CacheEventOvertaken,
        Bug::CacheAgeFromResponse,
        Bug::CacheOwnWriteIgnored,
        Bug::CacheWatchLagIgnored,
    ] {
        crate::pinned::search(&format!("{bug:?}"), 100, |seed| run_cache(seed, Some(bug)).err());
    }
}
