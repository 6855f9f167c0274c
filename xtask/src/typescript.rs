//! Builds, lints and tests the TypeScript package with the scripts of its `package.json`.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Result;

use crate::cargo::{is_available, require};
use crate::test_folder::require_in_memory;
use crate::{long_tests, report};

const INSTALL: &str = "ci --ignore-scripts --prefer-offline --no-audit --no-fund";
const SITE_SCRIPT: &str = "website/timeline.js";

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

/// Lints the built package, the programs of the scenarios, and the script of the site's timelines.
pub(crate) fn lint(root: &Path) -> Result<()> {
    if !is_available("npm") {
        return Ok(());
    }
    require(&mut npm(root, "run lint"))?;
    require(&mut npm(root, "run lint:package"))?;
    for name in ["typescript.ts", "contract.mjs", "surface.mjs"] {
        lint_outside_package(root, &format!("scenarios/programs/{name}"))?;
    }
    lint_outside_package(root, SITE_SCRIPT)?;
    let mut tsc = Command::new(root.join("typescript/node_modules/.bin/tsc"));
    let flags = "--noEmit --allowJs --checkJs --strict --target es2025 --skipLibCheck";
    require(tsc.args(flags.split(' ')).arg(SITE_SCRIPT).current_dir(root))
}

/// The package's settings apply only to its own files. So the linters get the program on their
/// standard input, under the name of a test.
fn lint_outside_package(root: &Path, path: &str) -> Result<()> {
    let package = root.join("typescript");
    for (program, flags) in [
        ("prettier", "--check --stdin-filepath=test/scenarios.ts"),
        ("eslint", "--max-warnings=0 --stdin --stdin-filename=test/scenarios.ts"),
    ] {
        let mut linter = Command::new(package.join("node_modules/.bin").join(program));
        linter.stdin(File::open(root.join(path))?);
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
