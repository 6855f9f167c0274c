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
    for what in requests.into_iter().chain(repairs) {
        assert!(total.contains_key(what), "no run had {what}");
    }
}

#[test]
fn same_seed_gives_the_same_run() {
    assert_eq!(run_leaderless(3, None), run_leaderless(3, None));
}

#[cfg(feature = "injected-bugs")]
#[test]
fn leaderless_checker_catches_injected_bugs() {
    use atoll_base::injected_bug::InjectedBug as Bug;

    let rows: &[&str] = &["replay", "convergence"];
    let bugs: [(Bug, &[&str]); 12] = [
        (Bug::CausalOrderIgnored, rows),
        (Bug::CounterDeletedTwice, &["replay"]),
        (Bug::SnapshotReplacesRows, rows),
        (Bug::SnapshotRevivesRows, rows),
        (Bug::UpdateSentBeforeSync, &["updates", "lost update", "quorum"]),
        (Bug::IncarnationKept, &["updates"]),
        (Bug::SyncSkipped, &["quorum"]),
        (Bug::ReadNotHeld, &["quorum"]),
        (Bug::SessionIgnored, &["session"]),
        (Bug::RetiredWithWrites, &["lost update"]),
        (Bug::EpochsIgnored, &["quorum"]),
        (Bug::EpochForgotten, &["epochs"]),
    ];
    let is_missed = |(bug, checkers): &(Bug, &[&str])| {
        // Few seeds catch these bugs, so the search begins at one that has.
        let first = match bug {
            Bug::UpdateSentBeforeSync => 91,
            Bug::IncarnationKept => 664,
            Bug::RetiredWithWrites => 840,
            _ => 0,
        };
        let mut failed = (first..1000)
            .chain(0..first)
            .filter_map(|seed| Some((seed, run_leaderless(seed, Some(*bug)).err()?)));
        let caught = failed.find(|(_, violation)| checkers.contains(&violation.checker));
        println!("{bug:?}: {:?}", caught.as_ref().map(|(seed, it)| (seed, it.checker)));
        caught.is_none()
    };
    assert_eq!(bugs.into_iter().filter(is_missed).collect::<Vec<_>>(), []);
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
        assert!((0..100).any(|seed| run_cache(seed, Some(bug)).is_err()), "{bug:?} is not caught");
    }
}
