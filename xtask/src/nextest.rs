//! Runs tests with cargo-nextest, on the build that all tests share.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::cargo::{TEST_BUILD, cargo, require};
use crate::report;
use crate::test_folder::require_in_memory;

/// Whether a version that can read the settings is installed.
pub(crate) fn is_installed(root: &Path) -> bool {
    cargo(root, "nextest show-config version").output().is_ok_and(|it| it.status.success())
}

/// A profile of `.config/nextest.toml`. Its name labels its tests in the report.
#[derive(Clone, Copy)]
pub(crate) enum Profile {
    Quick,
    Processes,
    Simulations,
}

impl Profile {
    fn name(self) -> &'static str {
        match self {
            Self::Quick => "quick",
            Self::Processes => "processes",
            Self::Simulations => "simulations",
        }
    }
}

/// Builds `targets`, which are flags of cargo, and runs those of their tests that nextest's
/// `filterset` selects.
pub(crate) fn run(root: &Path, profile: Profile, targets: &str, filterset: &str) -> Result<()> {
    ensure!(
        is_installed(root),
        "these tests need a recent nextest: cargo install --locked cargo-nextest"
    );
    let name = profile.name();
    let junit = root.join(format!("target/nextest/{name}/junit.xml"));
    if junit.exists() {
        std::fs::remove_file(&junit)?;
    }
    let flags = format!("--cargo-quiet --no-fail-fast --profile {name} {TEST_BUILD} {targets}");
    let mut nextest = cargo(root, &format!("nextest run {flags} --filterset"));
    nextest.arg(filterset);
    let outcome = match profile {
        Profile::Processes => require_in_memory(&mut nextest),
        // Some unit tests are about the disk.
        Profile::Quick | Profile::Simulations => require(&mut nextest),
    };
    let copied = std::fs::copy(junit, report::junit_file(name)?);
    outcome.and(copied.map(drop).context("nextest has left no report"))
}
