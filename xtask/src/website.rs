//! `cargo x docs`: builds the manual's site with the generator in `website/`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::cargo::{TEST_BUILD, cargo, require, target_folder};
use crate::{flags, long_tests, typescript};

/// Builds the binary unless `arguments` name one. Its help becomes a reference. The
/// simulator's scenes are always built, since they need bugs that no server has.
pub(crate) fn run(root: &Path, arguments: &[String]) -> Result<()> {
    let [binary] = flags::texts(arguments, ["--binary"])?;
    let existing =
        |path: &str| Path::new(path).canonicalize().with_context(|| format!("cannot read {path}"));
    let binary = binary.map(existing).transpose()?;
    install(root)?;
    typescript::generate(root)?;
    let binary = binary.map_or_else(|| build_binary(root), Ok)?;
    let features = "--package atoll-sim --features injected-bugs";
    require(&mut cargo(
        root,
        &format!("build --locked --profile quick {features} --example scenes"),
    ))?;
    build(root, &binary, &target_folder()?.join("quick/examples/scenes"))
}

pub(crate) fn install(root: &Path) -> Result<()> {
    require(Command::new("sh").arg(root.join("website/install.sh")).arg(tools(root)))
}

/// Builds the site, and tries it in Chromium. Needs the builds of the long tests and of the
/// TypeScript package.
pub(crate) fn test(root: &Path) -> Result<()> {
    let binary = long_tests::atoll()?;
    require(&mut cargo(
        root,
        &format!("build --quiet --profile test {TEST_BUILD} --example scenes"),
    ))?;
    build(root, &binary, &target_folder()?.join("debug/examples/scenes"))?;
    let mut pytest = python(root, "-m pytest -p no:cacheprovider tests");
    require(pytest.env("ATOLL_BIN", binary).env("ATOLL_SITE", folder()?.join("site")))
}

fn build_binary(root: &Path) -> Result<PathBuf> {
    require(&mut cargo(root, "build --locked --profile quick --bin atoll"))?;
    Ok(target_folder()?.join("quick/atoll"))
}

fn build(root: &Path, binary: &Path, scenes: &Path) -> Result<()> {
    require(python(root, "-m generator").args([binary, scenes]).arg(tools(root)).arg(folder()?))
}

/// The Python that `install.sh` has set up, in the folder `website`.
fn python(root: &Path, line: &str) -> Command {
    let mut python = Command::new(tools(root).join("venv/bin/python"));
    python.args(line.split(' ')).current_dir(root.join("website"));
    python
}

fn tools(root: &Path) -> PathBuf {
    root.join("target/tools/website")
}

fn folder() -> Result<PathBuf> {
    Ok(target_folder()?.join("website"))
}
