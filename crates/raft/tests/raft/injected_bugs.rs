//! The random walk must catch every injected safety bug.
//!
//! `cargo test --release -p atoll-raft --features injected-bugs --test raft injected_bugs:: --
//! --nocapture`
#![cfg(feature = "injected-bugs")]

use crate::world::shrink::{Shrunk, run, shrink};
use crate::world::walk::walk;
use atoll_raft::injected_bug::InjectedBug;

/// The bugs that violate safety. `NoPreVote` and `NoCheckQuorum` only cost availability, and
/// `ChangeBeforeCommit` is harmless while every change of voters is joint. `OldGenerationCounts`
/// has its own test.
const BUGS: [InjectedBug; 17] = [
    InjectedBug::VoteTwice,
    InjectedBug::VoteBeforeDurable,
    InjectedBug::VoteForStaleLog,
    InjectedBug::CountUnwritten,
    InjectedBug::HalfQuorum,
    InjectedBug::CommitEarlierTerm,
    InjectedBug::HeartbeatCommitsUnmatched,
    InjectedBug::NoPrevCheck,
    InjectedBug::TruncateOnShortAppend,
    InjectedBug::AckUnwritten,
    InjectedBug::ReadBeforeCommit,
    InjectedBug::ReadWithoutRound,
    InjectedBug::ReuseRound,
    InjectedBug::NoJoint,
    InjectedBug::VoteIgnoresLogLoss,
    InjectedBug::RecoveredTooEarly,
    InjectedBug::KeepCutMembers,
];

#[test]
fn walk_catches_every_injected_bug() {
    std::panic::set_hook(Box::new(|_| {}));
    let mut missed = Vec::new();
    for bug in BUGS {
        let (mut steps, mut caught) = (0, None);
        for seed in 1..=1_500 {
            match walk(seed, 6_000, Some(&format!("{bug:?}"))) {
                Ok(walked) => steps += walked.steps,
                Err(failure) => {
                    steps += failure.step;
                    caught = Some(failure);
                    break;
                }
            }
        }
        match caught {
            Some(f) => println!("{bug:?}: {steps} steps, seed {}: {}", f.seed, first_line(&f.text)),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not caught: {missed:?}");
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

/// A failing walk of thousands of actions shrinks to a short script that fails only with the bug.
#[test]
fn a_failing_walk_shrinks_to_a_short_script() {
    for (bug, lines_max) in [(InjectedBug::VoteTwice, 40), (InjectedBug::ReadWithoutRound, 60)] {
        let name = format!("{bug:?}");
        let failures = (1..=200).filter_map(|seed| walk(seed, 6_000, Some(&name)).err());
        // Shrinking ends in a local minimum, whose length differs between walks.
        let all = failures.take(3).map(|it| (shrink(&it).expect("its actions fail"), it));
        let shortest = all.min_by_key(|(shrunk, _)| shrunk.actions.len());
        let (shrunk, failure) = shortest.expect("the walk catches it");
        let (long, short) = (failure.actions.len(), shrunk.actions.len());
        let script = shrunk.script(&format!("{name}, seed {}", failure.seed));
        println!("{name}: {long} actions, {short} after {} tries\n{script}", shrunk.tries);
        assert!(short <= lines_max, "{short} actions are left of {long}");
        assert!(script.contains("# fails: "), "{script}");
        // Read back from its own text, it fails the same way.
        let mut world = None;
        let commands = Shrunk::commands(&script);
        let (last, before) = commands.split_last().expect("it has commands");
        for command in before {
            crate::world::script::play(&mut world, command);
        }
        let hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(|_| {}));
        let end = std::panic::AssertUnwindSafe(|| crate::world::script::play(&mut world, last));
        let played = std::panic::catch_unwind(end);
        let mut setup = shrunk.setup.clone();
        setup.bug = None;
        let sound = run(&setup, &shrunk.actions);
        std::panic::set_hook(hook);
        assert!(played.is_err(), "the script fails when it is played");
        assert_eq!(sound, None, "without the bug it passes");
    }
}

/// Counting an acknowledgement of an earlier log generation is safe, because the recovery target
/// covers it, but its entries are never resent. Walks rarely hit this, so a golden script does.
#[test]
fn an_old_acknowledgement_that_counts_keeps_a_follower_behind() {
    let scripts = include_str!("testscripts/log_loss.txt");
    let title = "## an acknowledgement from an earlier log generation is ignored (T20)\n";
    let (_, rest) = scripts.split_once(title).expect("the script is there");
    let (script, _) = rest.split_once("\n## ").expect("another one follows");
    let has_intact_log = |bug: Option<InjectedBug>| {
        let mut world = None;
        for command in script.lines().filter_map(|line| line.strip_prefix("> ")) {
            let nodes = command.starts_with("nodes");
            let injected = bug.filter(|_| nodes).map_or(String::new(), |b| format!(" bug={b:?}"));
            crate::world::script::play(&mut world, &format!("{command}{injected}"));
        }
        world.expect("the script makes one").replica(crate::world::n(2)).has_intact_log()
    };
    assert!(has_intact_log(None));
    assert!(!has_intact_log(Some(InjectedBug::OldGenerationCounts)));
}
