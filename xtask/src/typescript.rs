//! Builds, lints and tests the TypeScript package with the scripts of its `package.json`.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Result;

use crate::cargo::{is_available, require};
use crate::test_folder::require_in_memory;
use crate::{long_tests, report};

const INSTALL: &str = "ci --ignore-scripts --prefer-offline --no-audit --no-fund";

/// Installs the locked dependencies, and generates the messages.
pub(crate) fn generate(root: &Path) -> Result<()> {
    require(&mut npm(root, INSTALL))?;
    require(&mut npm(root, "run generate"))
}

/// Installs the locked dependencies, generates the messages, and compiles the package.
pub(crate) fn build(root: &Path) -> Result<()> {
    if !is_available("npm") {
        return Ok(());
    }
    require(&mut npm(root, INSTALL))?;
    require(&mut npm(root, "run build"))
}

/// Lints the built package, and the programs of the scenarios.
pub(crate) fn lint(root: &Path) -> Result<()> {
    if !is_available("npm") {
        return Ok(());
    }
    require(&mut npm(root, "run lint"))?;
    require(&mut npm(root, "run lint:package"))?;
    let programs = ["typescript.ts", "contract.mjs", "surface.mjs"];
    programs.iter().try_for_each(|name| lint_scenario_program(root, name))
}

/// The package's settings apply only to its own files. So the linters get the program on their
/// standard input, under the name of a test.
fn lint_scenario_program(root: &Path, name: &str) -> Result<()> {
    let package = root.join("typescript");
    for (program, flags) in [
        ("prettier", "--check --stdin-filepath=test/scenarios.ts"),
        ("eslint", "--max-warnings=0 --stdin --stdin-filename=test/scenarios.ts"),
    ] {
        let mut linter = Command::new(package.join("node_modules/.bin").join(program));
        linter.stdin(File::open(root.join("scenarios/programs").join(name))?);
        require(linter.args(flags.split(' ')).current_dir(&package))?;
    }
    Ok(())
}

/// Runs the package's tests against the binary of the long tests.
pub(crate) fn test(root: &Path) -> Result<()> {
    if !is_available("npm") {
        return Ok(());
    }
    let junit = report::junit_file("typescript")?;
    let reporter = format!("--test-reporter=junit --test-reporter-destination={junit:?}");
    let mut tests = npm(root, "test");
    require_in_memory(tests.env("NODE_OPTIONS", reporter).env("ATOLL_BIN", long_tests::atoll()?))
}

/// npm with the words of `line` as its arguments, in the package's folder.
fn npm(root: &Path, line: &str) -> Command {
    let mut npm = Command::new("npm");
    npm.args(line.split(' ')).current_dir(root.join("typescript")).stdin(Stdio::null());
    npm
}
