//! The tests of `cargo x ci`: all simulations, and most of the tests with real processes.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, bail};

use crate::cargo::{TEST_BUILD, cargo, is_available, require, target_folder};
use crate::nextest::{self, Profile};
use crate::pinned_seeds;
use crate::quick_tests::{self, cargo_test};
use crate::test_folder::require_in_memory;

/// The test binaries that `cargo x check` does not run whole.
const TARGETS: &str = "--test processes --test sim";

/// External programs that tests use if they are installed.
const PEERS: &str = "etcd etcdctl nats-server chromedriver dpkg-deb fakeroot systemd-analyze \
    promtool curl grpcurl weed kubernetes-validate";

pub(crate) fn build(root: &Path) -> Result<()> {
    let examples = "--example walk --example aging --example scenarios --example contract";
    require(&mut cargo(
        root,
        &format!("build --quiet --profile test {TEST_BUILD} {TARGETS} {examples}"),
    ))
}

/// The binary `atoll` of this build.
pub(crate) fn atoll() -> Result<PathBuf> {
    Ok(target_folder()?.join("debug/atoll"))
}

/// `cargo x long`: runs the tests whose names contain one of `names`, or else all.
pub(crate) fn run(root: &Path, names: &[String]) -> Result<()> {
    if let Some(flag) = names.iter().find(|name| name.starts_with('-')) {
        bail!("`long` takes parts of the names of tests, not {flag}");
    }
    let filters: Vec<String> = names.iter().map(|name| format!("test(~{name})")).collect();
    let filterset = if filters.is_empty() { "all()".to_owned() } else { filters.join(" | ") };
    nextest::run(root, Profile::Processes, TARGETS, &filterset)
}

/// Runs the tests with real processes that `cargo x check` leaves out.
pub(crate) fn run_processes(root: &Path) -> Result<()> {
    run_processes_matching(root, "all()")
}

/// The same for only the tests that nextest's `filterset` selects.
pub(crate) fn run_processes_matching(root: &Path, filterset: &str) -> Result<()> {
    let filterset = format!("({filterset}) - ({})", quick_tests::process_filterset());
    nextest::run(root, Profile::Processes, "--test processes --no-tests=warn", &filterset)?;
    // Names each program that was missing.
    PEERS.split_whitespace().for_each(|program| _ = is_available(program));
    Ok(())
}

pub(crate) fn run_simulations(root: &Path) -> Result<()> {
    pinned_seeds::forget_recorded()?;
    nextest::run(root, Profile::Simulations, "--test sim", "all()")?;
    pinned_seeds::report_outdated(root)
}

/// `cargo x sim`: runs seeds without building the server.
pub(crate) fn run_seeds(root: &Path, arguments: &[String]) -> Result<()> {
    require(&mut cargo(root, &format!("build --profile test {TEST_BUILD} --example seeds")))?;
    require(Command::new(target_folder()?.join("debug/examples/seeds")).args(arguments))
}

/// Runs tests with real processes one at a time, and shows their output. `selection` is given to
/// the test binary.
pub(crate) fn process_tests(root: &Path, selection: &str) -> Command {
    let flags = "--format=pretty --nocapture --test-threads=1";
    cargo_test(root, &format!("--test processes -- {flags} {selection}"))
}

/// Runs a node into those limits of the manual that need much data.
pub(crate) fn reach_large_limits(root: &Path) -> Result<()> {
    require_in_memory(&mut cargo_test(
        root,
        "--test processes -- --ignored limits:: jetstream::sizes::",
    ))
}

/// Checks that each exemption of the simulator's checkers and of the tests of requests is needed.
pub(crate) fn reach_exemptions(root: &Path) -> Result<()> {
    let tests = format!("--no-fail-fast {TARGETS} -- --ignored _exemption_is_needed");
    require_in_memory(&mut cargo_test(root, &tests))
}

/// Checks that random runs still catch those of Atoll's past bugs that few seeds reach.
pub(crate) fn catch_rare_bugs(root: &Path) -> Result<()> {
    require(&mut cargo_test(root, "--test sim -- --ignored --nocapture past_bugs::"))
}

pub(crate) fn build_benchmark(root: &Path) -> Result<()> {
    require(&mut cargo(root, &format!("build --quiet --profile test {TEST_BUILD} --bins")))
}

/// Runs `atoll-bench size` with a tenth of its data, on the disk. It fails if a node takes too much
/// memory, if a call of the light client fails, or if data is missing at the end.
pub(crate) fn bulk_work(_root: &Path) -> Result<()> {
    let mut bench = Command::new(target_folder()?.join("debug/atoll-bench"));
    bench.args("size --megabytes 100,1000 --peer-megabytes 0 --folder".split(' '));
    require(bench.arg(target_folder()?))
}

/// Walks the same seeds each time, since a gate must not fail by chance. The soak walks new ones.
pub(crate) fn walk_fixed_seeds(_root: &Path) -> Result<()> {
    require(walk()?.args(["--steps", "10000000"]))
}

/// The random walk of the consensus core. It prints a failure as a script, with the command that
/// repeats it.
pub(crate) fn walk() -> Result<Command> {
    Ok(Command::new(target_folder()?.join("debug/examples/walk")))
}

/// Ages an engine by 100,000 flushes, which must not make it a quarter slower or larger. On a disk
/// their syncs alone would take the time of a soak.
pub(crate) fn age_engine(_root: &Path) -> Result<()> {
    let in_memory = Some("/dev/shm").filter(|it| Path::new(it).is_dir());
    require(
        Command::new(target_folder()?.join("debug/examples/aging")).arg("100000").args(in_memory),
    )
}
