//! Runs the scenarios that every client library passes. `scenarios/README.md` describes them.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::cargo::{is_available, require};
use crate::{long_tests, python};

/// Needs the build of the long tests, the installed wheel, and the TypeScript package's tools.
pub(crate) fn test(root: &Path) -> Result<()> {
    // The test of the checks has a cluster of its own, and runs beside the first fault.
    let mut selection = "--numprocesses=2 --dist=loadfile --durations=5".to_owned();
    if is_available("npm") {
        for name in ["typescript.ts", "contract.mjs", "surface.mjs"] {
            lint_node_program(root, name)?;
        }
    } else {
        selection += " --library=rust --library=python";
    }
    python::pytest_in(root, "scenarios", &long_tests::atoll()?, &selection)
}

/// The package's settings apply only to its own files. So the linters get the program on their
/// standard input, under the name of a test.
fn lint_node_program(root: &Path, name: &str) -> Result<()> {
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
