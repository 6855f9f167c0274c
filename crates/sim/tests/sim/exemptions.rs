//! Where a checker or a client accepts something that looks like a fault, the manual allows it, and
//! the product still does it.
//!
//! Such a place has a comment `Allowed by docs/PAGE.md: "a sentence"`. If it is a branch, that also has
//! a coverage mark which begins with `exempt:`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use atoll_sim::{FaultKind, Options, Script, marks, run};

const PREFIX: &str = "exempt: ";
/// The search ends as soon as each exemption has been reached.
const SEEDS_MAX: u64 = 10_000;
/// Among all faults these seldom coincide, so every tenth seed of the search has no others.
const CLOCK_FAULTS: [FaultKind; 3] =
    [FaultKind::Sleep, FaultKind::WrongMajority, FaultKind::WrongClock];

fn files(path: PathBuf) -> Vec<PathBuf> {
    match path.read_dir() {
        Ok(entries) => entries.flat_map(|entry| files(entry.expect("a file").path())).collect(),
        Err(_) => vec![path],
    }
}

#[test]
fn each_exemption_quotes_the_manual() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let read = |path: &Path| std::fs::read_to_string(path).expect("a text file");
    let places = ["crates/sim/src", "crates/server/tests/processes/serving/exemptions.txt"];
    let mut quotes = 0;
    for file in places.into_iter().flat_map(|place| files(root.join(place))) {
        let text = read(&file);
        let lines: Vec<&str> = text.lines().collect();
        for (number, line) in lines.iter().enumerate() {
            let place = format!("{}:{}", file.display(), number + 1);
            if let Some((_, source)) = line.split_once("Allowed by ") {
                // A quote may go on in the comment's next line.
                let next = lines.get(number + 1).map_or("", |it| it.trim_start_matches([' ', '/']));
                let source =
                    if source.ends_with('"') { source } else { &format!("{source} {next}") };
                let (page, quote) = source.split_once(": \"").expect("a page and a quote");
                let words = |text: &str| Vec::from_iter(text.split_whitespace()).join(" ");
                let quote = quote.strip_suffix('"').expect("a quote of one or two lines");
                let page = words(&read(&root.join(page)));
                assert!(page.contains(quote), "{place}: the page does not say that");
                quotes += 1;
            } else if line.contains(&format!("cov_mark!(\"{PREFIX}")) {
                let above = &lines[number.saturating_sub(6)..number];
                assert!(above.iter().any(|it| it.contains("Allowed by ")), "{place} has no quote");
            }
        }
    }
    assert!(quotes > 0);
}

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
    for file in files(Path::new(env!("CARGO_MANIFEST_DIR")).join("testscripts")) {
        let script = Script::read(&std::fs::read_to_string(file).unwrap()).unwrap();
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
