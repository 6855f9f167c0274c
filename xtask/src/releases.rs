//! Rolling upgrades from the releases, whose binaries are built from the repository's history.

use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use anyhow::Result;

use crate::cargo::{command, require, target_folder};
use crate::long_tests::process_tests;

/// The commit of the last release.
pub(crate) const LAST: &str = "c7cf89e";
const OLDER: [&str; 3] = ["616c115", "dd5c1b4", "905dea4"];

pub(crate) fn build_last(root: &Path) -> Result<()> {
    build(root, &[LAST])
}

pub(crate) fn build_older(root: &Path) -> Result<()> {
    build(root, &OLDER)
}

pub(crate) fn upgrade_from_last(root: &Path) -> Result<()> {
    upgrade(root, &[LAST])
}

pub(crate) fn upgrade_from_older(root: &Path) -> Result<()> {
    upgrade(root, &OLDER)
}

fn upgrade(root: &Path, commits: &[&str]) -> Result<()> {
    let mut test = process_tests(root, "--ignored upgrade::");
    test.env("ATOLL_TEST_RELEASES", folder()?);
    require(test.env("ATOLL_TEST_UPGRADE_FROM", commits.join(",")))
}

/// Where the binaries are kept: `ATOLL_TEST_RELEASES`, or else the temporary folder of the tests.
fn folder() -> Result<PathBuf> {
    match std::env::var_os("ATOLL_TEST_RELEASES") {
        Some(folder) => Ok(absolute(folder)?),
        None => Ok(target_folder()?.join("tmp")),
    }
}

/// Builds the missing `atoll-COMMIT` files.
fn build(root: &Path, commits: &[&str]) -> Result<()> {
    let folder = folder()?;
    let clone = target_folder()?.join("releases");
    std::fs::create_dir_all(&folder)?;
    for commit in commits {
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
        // The folder may be on another file system, and must never hold half of a binary.
        let partial = folder.join(format!("partial-{}", std::process::id()));
        std::fs::copy(clone.join("target/debug/atoll"), &partial)?;
        std::fs::rename(partial, &binary)?;
    }
    Ok(())
}
