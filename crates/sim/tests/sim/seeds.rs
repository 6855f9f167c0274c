//! A smoke test of a few seeds.

use std::time::Duration;

use atoll_sim::{Options, run};

fn short(seed: u64) -> Options {
    Options { duration: Some(Duration::from_secs(3)), ..Options::new(seed) }
}

#[test]
fn the_first_seeds_are_fine() {
    for seed in 0..15 {
        let outcome = run(&short(seed));
        assert!(outcome.is_ok(), "{outcome}; replay: atoll sim --seed {seed}");
    }
}

#[test]
fn seeds_with_many_large_entries_are_fine() {
    for seed in (20..).step_by(13).take(12) {
        let outcome = run(&short(seed));
        assert!(outcome.is_ok(), "{outcome}; replay: atoll sim --seed {seed}");
    }
}
