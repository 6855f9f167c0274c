//! `cargo x pin-seeds`: pins each injected bug of the simulator to a seed that catches it.
//!
//! Each test of such a bug begins at its pinned seed, and records the seed that caught the bug
//! (`crates/sim/tests/sim/pinned.rs`).

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::cargo::target_folder;
use crate::nextest::{self, Profile};
use crate::report;

const FILE: &str = "crates/sim/tests/sim/pinned_seeds.txt";

/// Runs the tests of all injected bugs, and writes the seeds that they record into the file.
pub(crate) fn write(root: &Path) -> Result<()> {
    forget_recorded()?;
    nextest::run(root, Profile::Simulations, "--test sim", "test(/bug|injected/)")?;
    let lines: String = recorded()?.into_iter().collect();
    Ok(fs::write(root.join(FILE), lines)?)
}

/// Removes the seeds that earlier runs have recorded.
pub(crate) fn forget_recorded() -> Result<()> {
    let folder = folder()?;
    if folder.exists() {
        fs::remove_dir_all(folder)?;
    }
    Ok(())
}

/// Says how many bugs the last run has caught only after a search. That is no failure, but it
/// makes the gate slower.
pub(crate) fn report_outdated(root: &Path) -> Result<()> {
    let pinned = fs::read_to_string(root.join(FILE))?;
    let pinned: BTreeSet<&str> = pinned.split_inclusive('\n').collect();
    let outdated = recorded()?.iter().filter(|line| !pinned.contains(line.as_str())).count();
    if outdated > 0 {
        report::add_notice(&format!(
            "{outdated} pinned seeds are outdated: run `cargo x pin-seeds`"
        ))?;
    }
    Ok(())
}

/// The lines `CASE: SEED` that the tests have recorded.
fn recorded() -> Result<BTreeSet<String>> {
    let Ok(files) = fs::read_dir(folder()?) else { return Ok(BTreeSet::new()) };
    files.map(|file| Ok(fs::read_to_string(file?.path())?)).collect()
}

fn folder() -> Result<PathBuf> {
    Ok(target_folder()?.join("tmp/caught-seeds"))
}
