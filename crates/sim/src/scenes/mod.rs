//! Scenes: small fixed examples that the site draws, one for each idea of the course.
//!
//! A scene is a script that drives the product's cores. It runs twice: as the product is, and with
//! one safeguard removed by an injected bug. After each step the script gives a caption, and a
//! claim about the messages and states that were read from the run. A false claim panics, so no
//! picture can contradict its caption. The verdict is that of the simulator's checkers.
//!
//! A script runs on one of three stages: `raft_stage` has one Raft group and controls each message,
//! `cluster_stage` has whole nodes, and `mapreduce_stage` has the model of jobs.

mod cluster_stage;
mod conflict;
mod election;
mod failover;
mod fenced_lock;
mod figure_8;
mod json;
mod lost_map_task;
mod mapreduce_stage;
mod peer_words;
mod raft_stage;
mod read_repair;
mod scene;
mod shard_move;
mod stale_read;
mod step;
mod two_phase_commit;

pub use scene::Scene;

/// All scenes.
pub const ALL: [Scene; 10] = [
    election::SCENE,
    figure_8::SCENE,
    stale_read::SCENE,
    read_repair::SCENE,
    conflict::SCENE,
    failover::SCENE,
    two_phase_commit::SCENE,
    fenced_lock::SCENE,
    shard_move::SCENE,
    lost_map_task::SCENE,
];

#[cfg(test)]
mod tests {
    use super::scene::Safeguard;
    use super::*;

    #[test]
    fn scenes_pass_with_their_safeguard_and_fail_without_it() {
        for scene in ALL {
            for safeguard in [Safeguard::Kept, Safeguard::Removed] {
                let (name, run) = (scene.name, scene.run(safeguard));
                let verdict = scene.verdict(&run);
                assert_eq!(run.has_passed(), safeguard == Safeguard::Kept, "{name}: {verdict}");
                assert!((4..=9).contains(&run.steps.len()), "{name} has {}", run.steps.len());
                assert_is_plain(&verdict);
                for step in &run.steps {
                    assert!(step.messages.len() <= 12, "{name}: {step:#?}");
                    step.messages.iter().for_each(|it| assert_is_plain(&it.text));
                    step.states.iter().for_each(|it| assert_is_plain(&it.text));
                }
            }
        }
    }

    fn assert_is_plain(text: &str) {
        let has_symbols = text.contains(['{', '[', '(', '_', '\\']);
        let is_camel_case = |it: &[u8]| it[0].is_ascii_lowercase() && it[1].is_ascii_uppercase();
        assert!(!has_symbols && !text.as_bytes().windows(2).any(is_camel_case), "{text}");
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "the test reads the source of the product")]
    fn excerpts_are_short_and_have_the_deciding_line() {
        for Scene { name, code, .. } in ALL {
            let path = format!("{}/../../{}", env!("CARGO_MANIFEST_DIR"), code.path);
            let source = std::fs::read_to_string(path).unwrap();
            assert_eq!(source.matches(code.first).count(), 1, "{name}");
            let lines: Vec<_> = source.lines().skip_while(|it| !it.contains(code.first)).collect();
            let length = lines[1..].iter().position(|it| it.contains(code.last)).unwrap() + 2;
            assert!((12..=28).contains(&length), "{name} has {length} lines");
            assert!(lines[..length].iter().any(|it| it.contains(code.decides)), "{name}");
        }
    }
}
