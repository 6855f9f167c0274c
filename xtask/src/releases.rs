//! Builds the binaries of the releases from the repository's history, for the upgrade tests.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::cargo::{command, require};

const COMMITS: [&str; 2] = ["616c115", crate::tidy::RELEASE];

/// Builds the missing `atoll-COMMIT` files in the folder `ATOLL_TEST_RELEASES`, or else in the
/// temporary folder of the tests.
pub(crate) fn build(root: &Path) -> Result<()> {
    let folder = match std::env::var_os("ATOLL_TEST_RELEASES") {
        Some(folder) => PathBuf::from(folder),
        None => std::env::current_exe()?.with_file_name("../tmp"),
    };
    let clone = folder.join("releases");
    for commit in COMMITS {
        let binary = folder.join(format!("atoll-{commit}"));
        if binary.exists() {
            continue;
        }
        require(Command::new("git").args(["init", "--quiet"]).arg(&clone))?;
        require(
            Command::new("git")
                .args(["fetch", "--quiet"])
                .arg(root)
                .arg("HEAD")
                .current_dir(&clone),
        )?;
        require(Command::new("git").args(["checkout", "--quiet", commit]).current_dir(&clone))?;
        let build = ["build", "--quiet", "--locked", "--bin=atoll", "--target-dir=target"];
        let quickest = ["debug=false", "incremental=false", "package.'*'.opt-level=0"];
        require(
            command(&clone, &build).args(quickest.map(|it| format!("--config=profile.dev.{it}"))),
        )?;
        std::fs::rename(clone.join("target/debug/atoll"), &binary)?;
    }
    Ok(())
}
