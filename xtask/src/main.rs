//! `cargo x`: the project's own tasks.
//!
//! [`gate`] runs the checks that a change must pass. [`tidy`] has the rules that the compiler and
//! clippy cannot check, over the files that [`tree`] lists.

mod cargo;
mod clients;
mod dist;
mod gate;
mod modules;
mod python;
mod releases;
mod tidy;
mod torture;
mod tree;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};

const HELP: &str = "\
usage: cargo x <task>

tasks:
  check   the gate: everything up to `torture`; stops at the first failure
  tidy    dependencies between crates and modules, the released API, lints, links in documents
  lint    formatting, clippy, ruff and mypy; the dependencies of the minimal client
  test    unit and integration tests (cargo nextest when it is installed), then doc tests
  doc     rustdoc of the workspace, warnings denied
  walk    one minute of the consensus core's random walk
  sim     simulator smoke run: one seed twice, the two traces compared
  bugs    bugs injected into the product, which the checkers must catch
  wasm    jobs with WebAssembly functions
  python  the Python package: lints, its wheel, and the tests of that; installs packages with pip
  upgrade rolling upgrades from each release, built from the repository's history
  torture real processes under load with kills, power loss, pauses and partitions:
          [--seconds 120] [--seed 1] [--nodes 3 or 5; without it 3, then 5]
  background
          the steps that `check` runs beside the tests, at a low priority
  dist    the distribution build, with profile-guided optimization; takes some minutes
  spark   the Python package's data source in a local Spark cluster; needs Java 17
  clients applications of etcd and NATS against Atoll; installs them with micromamba, pip and npm
  help    this text";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match run(args.first().map(String::as_str), args.get(1..).unwrap_or_default()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("cargo x: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs one task; `false` means that it ran and something failed.
fn run(task: Option<&str>, options: &[String]) -> Result<bool> {
    let root = root()?;
    if let Some(option) = options.first().filter(|_| task != Some("torture")) {
        bail!("this task takes no options, but was given {option}");
    }
    match task {
        Some("check") => gate::check(&root),
        Some("background") => gate::run(&root, gate::BACKGROUND),
        Some("tidy") => gate::run(&root, &[gate::Step::Tidy]),
        Some("lint") => gate::run(
            &root,
            &[
                gate::Step::Format,
                gate::Step::Python,
                gate::Step::Clippy,
                gate::Step::ClippyFeatures,
                gate::Step::MinimalClient,
            ],
        ),
        Some("test") => gate::run(&root, &[gate::Step::Test, gate::Step::DocTest]),
        Some("doc") => gate::run(&root, &[gate::Step::Doc]),
        Some("walk") => gate::run(&root, &[gate::Step::Walk]),
        Some("sim") => gate::run(&root, &[gate::Step::Simulate]),
        Some("bugs") => gate::run(&root, &[gate::Step::InjectedBugs]),
        Some("wasm") => gate::run(&root, &[gate::Step::Wasm]),
        Some("upgrade") => gate::run(&root, &[gate::Step::BuildReleases, gate::Step::Upgrade]),
        Some("python") => gate::run(
            &root,
            &[gate::Step::BuildTests, gate::Step::BuildWheel, gate::Step::TestWheel],
        ),
        Some("spark") => {
            gate::run(&root, &[gate::Step::BuildTests, gate::Step::BuildWheel, gate::Step::Spark])
        }
        Some("clients") => clients::run(&root),
        Some("torture") => torture::run(&root, torture::Options::parse(options)?),
        Some("dist") => dist::run(&root),
        Some("help" | "--help" | "-h") => {
            println!("{HELP}");
            Ok(true)
        }
        Some(other) => {
            eprintln!("cargo x: there is no task `{other}`\n\n{HELP}");
            Ok(false)
        }
        None => {
            eprintln!("{HELP}");
            Ok(false)
        }
    }
}

/// The workspace's root: the folder above this crate's.
fn root() -> Result<PathBuf> {
    let manifest = std::env::var_os("CARGO_MANIFEST_DIR")
        .context("run this through `cargo x`, not by hand")?;
    Ok(Path::new(&manifest).parent().context("xtask has no parent folder")?.to_path_buf())
}
