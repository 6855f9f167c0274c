//! `cargo x proxies`: runs clients through the proxies of `docs/proxies.md`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::cargo::require;
use crate::long_tests;
use crate::test_folder::require_in_memory;

pub(crate) fn install(root: &Path) -> Result<()> {
    require(Command::new("sh").arg(root.join("scenarios/proxies/install.sh")).arg(folder(root)))
}

/// Needs the builds of the long tests and of the TypeScript package.
pub(crate) fn test(root: &Path) -> Result<()> {
    let mut node = Command::new("node");
    node.arg(root.join("scenarios/proxies/main.mjs")).env("ATOLL_PROXIES", folder(root));
    require_in_memory(node.env("ATOLL_BIN", long_tests::atoll()?))
}

fn folder(root: &Path) -> PathBuf {
    root.join("target/tools/proxies")
}
