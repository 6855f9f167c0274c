//! Upgrades from the last release, whose binary is built from the repository's history.

use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo::{TEST_BUILD, cargo, require, target_folder};
use crate::long_tests::process_tests;

/// The commit of the last release.
pub(crate) const LAST: &str = "6499484";

pub(crate) fn upgrade_from_last(root: &Path) -> Result<()> {
    let mut test = process_tests(root, "--ignored upgrade::");
    require(test.env("ATOLL_TEST_RELEASES", folder()?))
}

/// Where the binaries are kept: `ATOLL_TEST_RELEASES`, or else the temporary folder of the tests.
fn folder() -> Result<PathBuf> {
    match std::env::var_os("ATOLL_TEST_RELEASES") {
        Some(folder) => Ok(absolute(folder)?),
        None => Ok(target_folder()?.join("tmp")),
    }
}

/// Builds the file `atoll-COMMIT`, unless it exists.
pub(crate) fn build_last(root: &Path) -> Result<()> {
    let folder = folder()?;
    let clone = target_folder()?.join("releases");
    std::fs::create_dir_all(&folder)?;
    let binary = folder.join(format!("atoll-{LAST}"));
    if binary.exists() {
        return Ok(());
    }
    require(Command::new("git").args(["init", "--quiet"]).arg(&clone))?;
    require(
        Command::new("git").args(["fetch", "--quiet"]).arg(root).arg("HEAD").current_dir(&clone),
    )?;
    require(
        Command::new("git").args(["checkout", "--quiet", "--force", LAST]).current_dir(&clone),
    )?;
    require(&mut build_command(root, &clone)?)?;
    // The folder may be on another file system, and must never hold half of a binary.
    let partial = folder.join(format!("partial-{}", std::process::id()));
    std::fs::copy(clone.join("target/debug/atoll"), &partial)?;
    std::fs::rename(partial, &binary)?;
    Ok(())
}

/// Builds the release that is checked out in `clone`. With the profile, the features and the build
/// folder of the tests, it reuses each dependency that still has the same version.
fn build_command(root: &Path, clone: &Path) -> Result<Command> {
    let manifest = |folder: &Path| -> Result<toml::Table> {
        Ok(std::fs::read_to_string(folder.join("Cargo.toml"))?.parse()?)
    };
    let mut profiles = manifest(root)?["profile"].clone();
    let packages = profiles["test"]["package"].as_table_mut().context("no profiles of packages")?;
    // The release only has to carry a light load, so its own crates are not optimized.
    packages.retain(|name, _| !name.starts_with("atoll-"));
    let mut released = manifest(clone)?;
    // Cargo tells the crates of the two workspaces apart only by their versions.
    let version = &released["workspace"]["package"]["version"];
    ensure!(
        version.as_str() != Some(env!("CARGO_PKG_VERSION")),
        "the release has the version {version}, as this clone has: raise it in Cargo.toml"
    );
    released.insert("profile".to_owned(), profiles);
    std::fs::write(clone.join("Cargo.toml"), released.to_string())?;

    // An example among the targets turns on the features that the tests need.
    let targets = "--bin=atoll --example=three_cores --target-dir=target";
    let mut build = cargo(clone, &format!("build --quiet --profile test {TEST_BUILD} {targets}"));
    build.env("CARGO_BUILD_BUILD_DIR", target_folder()?).env("CARGO_INCREMENTAL", "0");
    Ok(build)
}
