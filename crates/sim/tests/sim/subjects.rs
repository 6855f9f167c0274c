//! Publish-subscribe: seeds pass, and the checker catches injected bugs.

use atoll_sim::subjects::run_subjects;

#[test]
fn publish_subscribe_keeps_its_guarantees_when_links_break() {
    // In the last seed, a connection that was given up arrives after its successor.
    for seed in (0..100).chain([1_798_559_211_000_106]) {
        let history = run_subjects(seed, None);
        let history = history.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        assert!(history.len() > 100, "seed {seed} did nothing");
    }
}

/// With `--features injected-bugs`.
#[cfg(feature = "injected-bugs")]
#[test]
fn checker_catches_injected_bugs() {
    use atoll_base::injected_bug::InjectedBug;

    // A forwarded message arrives twice, or ahead of an older one.
    let bugs: [(InjectedBug, &[&str]); 4] = [
        (InjectedBug::PeerMessageForwarded, &["SUBJECT-1", "SUBJECT-2"]),
        (InjectedBug::QueuePickedByEachNode, &["SUBJECT-3"]),
        (InjectedBug::LossNotCounted, &["SUBJECT-4"]),
        (InjectedBug::FlushUnconfirmed, &["SUBJECT-5"]),
    ];
    for (injected_bug, invariants) in bugs {
        let catch = |seed| run_subjects(seed, Some(injected_bug)).err();
        let (_, violation) = crate::pinned::search(&format!("{injected_bug:?}"), 100, catch);
        let is_expected = invariants.iter().any(|label| violation.what.contains(label));
        assert!(is_expected, "{injected_bug:?}: {violation}");
    }
}
