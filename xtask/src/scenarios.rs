//! Runs the scenarios that every client library passes. `scenarios/README.md` describes them.

use std::path::Path;

use anyhow::Result;

use crate::cargo::is_available;
use crate::{long_tests, python};

/// Needs the build of the long tests, the installed wheel, and the TypeScript package's tools.
pub(crate) fn test(root: &Path) -> Result<()> {
    // The test of the checks has a cluster of its own, and runs beside the first fault.
    let mut selection = "--numprocesses=2 --dist=loadfile".to_owned();
    if !is_available("npm") {
        selection += " --library=rust --library=python";
    }
    python::pytest_in(root, "scenarios", &long_tests::atoll()?, &selection)
}
