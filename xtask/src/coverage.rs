//! `cargo x coverage`: the code of the cores that no simulated run executes.
//!
//! Builds the simulator with LLVM's source coverage, and runs a batch of seeds. Only seeded runs
//! with checkers count. [`report`] lists what they missed, and compares it with [`RECORD`].

mod report;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::SystemTime;

use anyhow::{Context, Result, anyhow, bail, ensure};

use crate::cargo::{cargo, is_on_path, require, stdout_of, target_folder};
use crate::flags;
use report::Report;

/// For each file, how many of its lines the runs have missed.
const RECORD: &str = "crates/sim/coverage.txt";
const SCRIPTS: &str = "crates/sim/testscripts";
/// As in the test of a script: not every seed reaches what the script is about.
const SCRIPT_SEEDS: u64 = 5;
const MODELS: [&str; 6] = ["cache", "catalog", "jobs", "quotas", "subjects", "transactions"];
/// The number of whole clusters in a batch. A smaller batch is not compared with the record.
const SEEDS: u64 = 400;
const SEEDS_PER_PROCESS: u64 = 10;

pub(crate) fn run(root: &Path, arguments: &[String]) -> Result<()> {
    let (record, numbers): (Vec<_>, Vec<_>) =
        arguments.iter().cloned().partition(|it| it == "--record");
    let [first, count] = flags::numbers(&numbers, ["--seed", "--seeds"])?;
    let count = count.unwrap_or(SEEDS);
    ensure!(record.is_empty() || count >= SEEDS, "--record needs {SEEDS} seeds, not {count}");
    let first = first.unwrap_or(SystemTime::UNIX_EPOCH.elapsed()?.as_secs() * 1_000_000);
    let report = measure(root, first, count)?;
    if count < SEEDS {
        return Ok(());
    }
    if !record.is_empty() {
        fs::write(root.join(RECORD), report.record())?;
    }
    let below = report.cores_below_floor();
    ensure!(below.is_empty(), "{}\nlet a workload reach more lines", below.join("\n"));
    compare(root, &report)
}

/// The soak's step: fails if a core is below its floor, or a file has fallen behind the record.
pub(crate) fn check(root: &Path) -> Result<()> {
    run(root, &[])
}

/// Builds the instrumented simulator. Generic code of the cores is compiled in the simulator's
/// crate, so that is instrumented too.
pub(crate) fn build(root: &Path) -> Result<()> {
    let mut build =
        cargo(root, "build --locked --profile test --package atoll-sim --example seeds");
    build.arg("--target-dir").arg(folder()?).env("RUSTFLAGS", "-C instrument-coverage");
    build.env("CARGO_INCREMENTAL", "0").env("CARGO_PROFILE_TEST_CODEGEN_UNITS", "1");
    // Build scripts would write their counts beside their sources.
    require(build.env("LLVM_PROFILE_FILE", folder()?.join("build.profraw")))
}

fn folder() -> Result<PathBuf> {
    Ok(target_folder()?.join("coverage"))
}

/// Runs a batch, and prints what it missed.
fn measure(root: &Path, first: u64, count: u64) -> Result<Report> {
    let (profdata, cov) = (llvm_tool(root, "llvm-profdata")?, llvm_tool(root, "llvm-cov")?);
    build(root)?;
    let program = folder()?.join("debug/examples/seeds");
    let counts = tempfile::tempdir_in(folder()?)?;
    println!("== cargo x coverage --seed {first} --seeds {count}");
    let failures = run_all(&program, root, batch(root, first, count)?, counts.path())?;

    let merged = folder()?.join("seeds.profdata");
    require(
        Command::new(profdata).args(["merge", "--sparse", "-o"]).args([&merged, counts.path()]),
    )?;
    let mut export = Command::new(cov);
    export.args(["export", "--format=lcov", "--instr-profile"]).args([&merged, &program]);
    let report =
        Report::read(&stdout_of(&mut export)?, root, |path| fs::read_to_string(path).ok())?;
    let list = folder()?.join("missed.txt");
    fs::write(&list, report.missed())?;
    println!(
        "{}\n{} lists the functions and lines that never ran",
        report.totals(),
        list.display()
    );
    ensure!(failures.is_empty(), "runs have failed:\n{}", failures.join("\n"));
    Ok(report)
}

fn compare(root: &Path, report: &Report) -> Result<()> {
    let behind = report.files_behind(&fs::read_to_string(root.join(RECORD)).context(RECORD)?);
    ensure!(
        behind.is_empty(),
        "{}\nlet a workload reach these lines; if no run can, `cargo x coverage --record` accepts them",
        behind.join("\n")
    );
    Ok(())
}

/// The arguments of each process of a batch.
fn batch(root: &Path, first: u64, count: u64) -> Result<Vec<String>> {
    let mut all = Vec::new();
    let mut add = |kind: &str, count: u64| {
        for from in (first..first + count).step_by(SEEDS_PER_PROCESS as usize) {
            all.push(format!("{from}..{} {kind}", (from + SEEDS_PER_PROCESS).min(first + count)));
        }
    };
    add("", count);
    add("only=leaderless", count / 4);
    for model in MODELS {
        add(&format!("only={model}"), count);
    }
    for script in root.join(SCRIPTS).read_dir()? {
        add(&format!("script={SCRIPTS}/{}", script?.file_name().display()), SCRIPT_SEEDS);
    }
    Ok(all)
}

/// Runs a process on each core until the batch is done. Returns the runs that have failed.
fn run_all(program: &Path, root: &Path, batch: Vec<String>, counts: &Path) -> Result<Vec<String>> {
    let batch = Mutex::new(batch.into_iter());
    let next = || batch.lock().expect("no thread panics").next();
    let work = || -> Result<Vec<String>> {
        let mut failures = Vec::new();
        while let Some(arguments) = next() {
            let mut seeds = Command::new(program);
            seeds.current_dir(root).env("LLVM_PROFILE_FILE", counts.join("%4m.profraw"));
            let output = seeds.args(arguments.split_whitespace()).arg("go").output()?;
            if !output.status.success() {
                failures.push(format!("cargo x sim {arguments}"));
            }
        }
        Ok(failures)
    };
    let cores = std::thread::available_parallelism()?.get();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        let mut failures = Vec::new();
        for thread in threads {
            failures.extend(thread.join().map_err(|_| anyhow!("a thread has panicked"))??);
        }
        Ok(failures)
    })
}

/// A program of the compiler's own version of LLVM, from rustup or from the system.
fn llvm_tool(root: &Path, name: &str) -> Result<PathBuf> {
    let rustc = |flag| stdout_of(Command::new("rustc").arg(flag).current_dir(root));
    let of_rustup =
        Path::new(rustc("--print=target-libdir")?.trim()).with_file_name("bin").join(name);
    if of_rustup.exists() {
        return Ok(of_rustup);
    }
    let versions = rustc("-vV")?;
    let (_, version) = versions.split_once("LLVM version: ").context("rustc names no LLVM")?;
    let of_system = format!("{name}-{}", version.split('.').next().unwrap_or_default());
    if !is_on_path(&of_system) {
        bail!("there is no {of_system}: `rustup component add llvm-tools` brings it");
    }
    Ok(of_system.into())
}
