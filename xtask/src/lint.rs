//! The steps that check files without running the product.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Result, bail, ensure};

use crate::cargo::{SERVER_BUILD, TEST_BUILD, cargo, is_available, require};
use crate::tidy::{self, Finding};
use crate::tree::Tree;

pub(crate) fn format(root: &Path) -> Result<()> {
    require(&mut cargo(root, "fmt --all --check"))
}

pub(crate) fn tidy(root: &Path) -> Result<()> {
    report(&tidy::check(&Tree::load(root)?)?)
}

fn report(findings: &[Finding]) -> Result<()> {
    for finding in findings {
        println!("{finding}");
    }
    ensure!(findings.is_empty(), "findings: {}", findings.len());
    Ok(())
}

/// Ruff on all Python files, and mypy on those that are not tests.
pub(crate) fn python(root: &Path) -> Result<()> {
    run_if_available(root, "ruff", "format --check --no-cache")?;
    run_if_available(root, "ruff", "check --no-cache")?;
    let sources =
        "examples packaging python/atoll scenarios/driver scenarios/programs website/generator";
    run_if_available(root, "mypy", &format!("--strict --cache-dir=target/mypy {sources}"))
}

pub(crate) fn workflows(root: &Path) -> Result<()> {
    run_if_available(root, "actionlint", "")
}

/// Applies `deny.toml` to both workspaces. Security advisories appear without a change here, so
/// the scheduled workflow checks them and the gate does not.
pub(crate) fn dependencies(root: &Path) -> Result<()> {
    for manifest in ["Cargo.toml", "python/Cargo.toml"] {
        let check = "check --config deny.toml bans licenses sources";
        let line = format!("--locked --manifest-path {manifest} {check}");
        run_if_available(root, "cargo-deny", &line)?;
    }
    Ok(())
}

fn run_if_available(root: &Path, program: &str, arguments: &str) -> Result<()> {
    if !is_available(program) {
        return Ok(());
    }
    require(Command::new(program).args(arguments.split_whitespace()).current_dir(root))
}

/// Clippy on every target, and again with all features on the tests that have code behind one.
/// Both runs name the whole workspace, so that they share the dependencies.
pub(crate) fn clippy(root: &Path) -> Result<()> {
    const FEATURES: &str =
        "--all-features --test raft --test state_machine --test job --test sim --example walk";
    for targets in ["--all-targets", FEATURES] {
        let line =
            format!("clippy --quiet --keep-going --locked --workspace {targets} -- -D warnings");
        require(&mut cargo(root, &line))?;
    }
    Ok(())
}

/// The server's tests turn on all features of the workspace's tests, so both share one build.
pub(crate) fn test_features(root: &Path) -> Result<()> {
    let packages = |build: &str| -> Result<BTreeSet<String>> {
        let mut tree = cargo(root, &format!("tree {build} --prefix none --format"));
        let output = tree.arg("{p} [{f}]").stderr(Stdio::inherit()).output()?;
        ensure!(output.status.success(), "cargo tree ended with {}", output.status);
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(text.lines().map(|it| it.trim_end_matches(" (*)").to_owned()).collect())
    };
    let (server, workspace) = (packages(SERVER_BUILD)?, packages(TEST_BUILD)?);
    let differing = Vec::from_iter(server.difference(&workspace).map(String::as_str)).join("\n");
    ensure!(
        differing.is_empty(),
        "turn on the missing features of these packages in the server's dev-dependencies:\n{differing}"
    );
    Ok(())
}

/// The light client with its example, and the full client without its default features, have few
/// dependencies and pass clippy.
pub(crate) fn minimal_client(root: &Path) -> Result<()> {
    check_few_packages(root, "atoll-client-lite", "normal,build,dev", "--lib --examples")?;
    check_few_packages(root, "atoll-client", "no-dev", "--lib")
}

fn check_few_packages(root: &Path, name: &str, edges: &str, targets: &str) -> Result<()> {
    const PACKAGES_MAX: usize = 140;
    const LEFT_OUT: [&str; 4] = ["lsm-tree ", "atoll-raft ", "atoll-state-machine ", "ruzstd "];
    let client = format!("--quiet --locked -p {name} --no-default-features");
    let tree = cargo(root, &format!("tree {client} --edges {edges} --prefix none")).output()?;
    let tree = String::from_utf8_lossy(&tree.stdout);
    let packages: BTreeSet<_> = tree.lines().map(|it| it.trim_end_matches(" (*)")).collect();
    let unwanted = packages.iter().find(|it| LEFT_OUT.iter().any(|name| it.starts_with(name)));
    match (unwanted, packages.len()) {
        (Some(package), _) => bail!("{name} depends on {package}"),
        (None, 1..=PACKAGES_MAX) => {
            require(&mut cargo(root, &format!("clippy {client} {targets} -- -D warnings")))
        }
        (None, count) => bail!("{name} needs {count} packages, limit {PACKAGES_MAX}"),
    }
}

/// With an example among the targets, the dependencies have the features that clippy has checked
/// them with, so they are not compiled again.
pub(crate) fn doc(root: &Path) -> Result<()> {
    let targets = "--lib --bins --example three_cores";
    let mut doc = cargo(root, &format!("doc --quiet --workspace --locked --no-deps {targets}"));
    require(doc.env("RUSTDOCFLAGS", "-D warnings"))
}
