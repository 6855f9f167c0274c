//! `cargo x soak`: the checks that try new seeds, or that need large applications.
//!
//! The soak goes on after a failure. At the end it lists the command that replays each failure.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};

use crate::cargo::require;
use crate::gate::{self, Step};
use crate::{flags, long_tests, quick_tests, torture};

/// Builds and installations. Their time does not count towards `--minutes`.
const PREPARATION: &[Step] = &[
    gate::BUILD_LONG_TESTS,
    ("build of the unit tests", |root| require(&mut decoder_tests(root, "--no-run"))),
    gate::BUILD_BENCHMARK,
    gate::BUILD_COVERAGE,
    gate::BUILD_WHEEL,
    gate::BUILD_TYPESCRIPT,
    gate::INSTALL_CLIENTS,
    gate::INSTALL_PROXIES,
    gate::INSTALL_WEBSITE,
    gate::INSTALL_IMAGE,
];

/// Suites of a fixed length, and the tasks of `cargo x` that replay them.
const SUITES: &[(Step, &str)] = &[
    (gate::CLIENTS, "clients"),
    (gate::PROXIES, "proxies"),
    (gate::WEBSITE, "website"),
    (gate::IMAGE, "image"),
    (gate::SPARK, "spark"),
    (gate::DEFAULT_BUILD, "default-build"),
    (gate::EXEMPTIONS, "exemptions"),
    (gate::RARE_BUGS, "rare-bugs"),
    (gate::COVERAGE, "coverage"),
    (gate::LIMITS, "limits"),
    (gate::AGING, "aging"),
    (gate::SIZE, "size"),
];

/// Tries new seeds for some time. The error of a failure is the command that replays it.
type Search = fn(&Path, u64, Duration) -> Result<()>;

/// The searches, and the percentage of the time that each of them gets.
const SEARCHES: &[(&str, Search, u32)] = &[
    ("generated input for decoders", fuzz_decoders, 15),
    ("random walk of the consensus core", walk, 5),
    ("simulator", simulate_clusters, 30),
    ("simulated components", simulate_components, 10),
    ("torture of real processes", torture_processes, 40),
];

/// The values of `atoll sim --only`.
const COMPONENTS: [&str; 7] =
    ["leaderless", "cache", "catalog", "jobs", "quotas", "subjects", "transactions"];
/// Seeds of one `atoll sim` process. The soak looks at the clock between two processes.
const SEEDS_PER_PROCESS: u64 = 20;
const MINUTES_MAX: u64 = 7 * 24 * 60;

pub(crate) fn run(root: &Path, arguments: &[String]) -> Result<()> {
    let [minutes, seed] = flags::numbers(arguments, ["--minutes", "--seed"])?;
    let minutes = minutes.unwrap_or(20);
    ensure!((1..=MINUTES_MAX).contains(&minutes), "--minutes is {minutes}, not 1 to {MINUTES_MAX}");
    // The factor keeps the seeds of two soaks apart.
    let seed = seed.unwrap_or(SystemTime::UNIX_EPOCH.elapsed()?.as_secs() * 1_000_000);
    gate::run(root, PREPARATION)?;

    println!("== cargo x soak --minutes {minutes} --seed {seed}");
    let (begin, length, mut failures) = (Instant::now(), Duration::from_mins(minutes), Vec::new());
    let mut attempt = |name: &str, run: &dyn Fn() -> Result<()>| {
        println!("== {name}");
        let start = Instant::now();
        let outcome = run();
        let word = if outcome.is_ok() { "ok" } else { "FAILED" };
        println!("== {name}: {word} in {:.1} s\n", start.elapsed().as_secs_f64());
        failures.extend(outcome.err().map(|error| format!("{name}: {error}")));
    };
    for ((name, suite), task) in SUITES {
        attempt(name, &|| replayed_by(suite(root), &format!("cargo x {task}")));
    }
    let left = length.saturating_sub(begin.elapsed()).max(length / 2);
    for (name, search, percent) in SEARCHES {
        attempt(name, &|| search(root, seed, left * *percent / 100));
    }
    if !failures.is_empty() {
        bail!("the soak FAILED; these commands replay its failures:\n{}", failures.join("\n"));
    }
    println!("== the soak passed in {:.1} s", begin.elapsed().as_secs_f64());
    Ok(())
}

/// Prints the cause of a failure, and replaces it by the command that replays the failure.
fn replayed_by(outcome: Result<()>, command: &str) -> Result<()> {
    outcome.inspect_err(|error| println!("{error:#}")).ok().context(command.to_owned())
}

/// Runs all tests that use `atoll-fuzz`, each time with the next seed.
fn fuzz_decoders(root: &Path, first: u64, length: Duration) -> Result<()> {
    repeat(length, |round| {
        let seed = first.wrapping_add(round);
        let outcome = fuzz(root, seed);
        replayed_by(outcome, &format!("cargo x fuzz --seed {seed}"))
    })
}

/// `cargo x fuzz`: gives each decoder more inputs than the gate does.
pub(crate) fn fuzz(root: &Path, seed: u64) -> Result<()> {
    let mut tests = decoder_tests(root, "--no-fail-fast fuzz_");
    tests.env("ATOLL_FUZZ_SEED", seed.to_string());
    let output = tests.output().context("cannot start cargo")?;
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    let counts = text.lines().filter_map(|line| line.strip_prefix("test result: ok. "));
    let passed: u64 = counts.filter_map(|it| it.split(' ').next()?.parse::<u64>().ok()).sum();
    ensure!(passed > 0, "no test has `fuzz_` in its name");
    println!("seed {seed}: {passed} tests of decoders passed");
    Ok(())
}

fn decoder_tests(root: &Path, arguments: &str) -> Command {
    quick_tests::cargo_test(root, &format!("--lib {arguments}"))
}

fn walk(_root: &Path, seed: u64, length: Duration) -> Result<()> {
    let flags = format!("--seed {seed} --seconds {}", length.as_secs().max(1));
    let outcome = require(long_tests::walk()?.args(flags.split(' ')));
    replayed_by(outcome, &format!("cargo run --release -p atoll-raft --example walk -- {flags}"))
}

fn simulate_clusters(_root: &Path, first: u64, length: Duration) -> Result<()> {
    let jobs = std::thread::available_parallelism()?;
    repeat(length, |round| simulate(&format!("--jobs {jobs}"), first, round))
}

fn simulate_components(_root: &Path, first: u64, length: Duration) -> Result<()> {
    repeat(length, |round| {
        COMPONENTS.iter().try_for_each(|name| simulate(&format!("--only {name}"), first, round))
    })
}

/// Runs the seeds of one round, and shows the output only if one of them fails.
fn simulate(flags: &str, first: u64, round: u64) -> Result<()> {
    let from = first.wrapping_add(round * SEEDS_PER_PROCESS);
    let line = format!("sim {flags} --seeds {from}..{}", from.saturating_add(SEEDS_PER_PROCESS));
    let atoll = long_tests::atoll()?;
    let output = Command::new(&atoll).args(line.split(' ')).output()?;
    if !output.status.success() {
        print!("{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
        bail!("{} {line}", atoll.display());
    }
    Ok(())
}

fn torture_processes(root: &Path, seed: u64, length: Duration) -> Result<()> {
    let seconds = length.as_secs();
    let outcome = torture::run(root, torture::Options { seconds, seed, nodes: None });
    replayed_by(outcome, &format!("cargo x torture --seconds {seconds} --seed {seed}"))
}

/// Runs rounds 0, 1 and so on until `length` has passed or one of them fails.
fn repeat(length: Duration, mut round: impl FnMut(u64) -> Result<()>) -> Result<()> {
    let (begin, mut rounds) = (Instant::now(), 0);
    while rounds == 0 || begin.elapsed() < length {
        round(rounds)?;
        rounds += 1;
    }
    println!("{rounds} rounds");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_ends_a_search_and_names_its_replay() {
        let outcome = repeat(Duration::MAX, |round| {
            let outcome = if round < 3 { Ok(()) } else { Err(anyhow::anyhow!("a violation")) };
            replayed_by(outcome, &format!("cargo x fuzz --seed {round}"))
        });
        assert_eq!(outcome.unwrap_err().to_string(), "cargo x fuzz --seed 3");
    }
}
