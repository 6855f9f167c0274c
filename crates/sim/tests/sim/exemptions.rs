//! The product still does what each exemption of a checker or a client accepts.
//!
//! A branch that is an exemption has a coverage mark which begins with `exempt:`.

use std::collections::BTreeSet;
use std::path::Path;

use atoll_sim::{FaultKind, Options, Script, marks, run};

const PREFIX: &str = "exempt: ";
/// The search ends as soon as each exemption has been reached.
const SEEDS_MAX: u64 = 10_000;
/// Among all faults these seldom coincide, so every tenth seed of the search has no others.
const CLOCK_FAULTS: [FaultKind; 3] =
    [FaultKind::Sleep, FaultKind::WrongMajority, FaultKind::WrongClock];

#[test]
#[ignore = "runs hundreds of seeds: cargo x exemptions"]
fn each_exemption_is_needed() {
    let mut unreached: BTreeSet<&str> =
        marks::ALL.iter().copied().filter(|mark| mark.starts_with(PREFIX)).collect();
    let of_subjects = (0..20).flat_map(|seed| {
        atoll_base::cov_mark::start();
        atoll_sim::subjects::run_subjects(seed, None).expect("the model passes");
        atoll_base::cov_mark::take().into_keys()
    });
    for mark in of_subjects {
        unreached.remove(mark);
    }
    // The test of a script requires that it reaches its marks.
    for file in Path::new(env!("CARGO_MANIFEST_DIR")).join("testscripts").read_dir().unwrap() {
        let script = Script::read(&std::fs::read_to_string(file.unwrap().path()).unwrap()).unwrap();
        unreached.retain(|mark| script.reach.iter().all(|it| it != mark));
    }
    for seed in 0..SEEDS_MAX {
        let mut options = Options::new(seed);
        let mut replay = format!("atoll sim --seed {seed}");
        if seed % 10 == 2 {
            options.faults = CLOCK_FAULTS.to_vec();
            replay += " --faults sleep,wrong-majority,wrong-clock";
        }
        let outcome = run(&options);
        assert!(outcome.is_ok(), "{outcome}; replay: {replay}");
        unreached.retain(|mark| !outcome.marks.contains_key(mark));
        if unreached.is_empty() {
            return;
        }
    }
    panic!("remove these exemptions, or write scripts that reach them: {unreached:#?}");
}
