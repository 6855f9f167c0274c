//! Builds the Python package as a wheel, and tests that in an environment of its own.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::cargo::{command, require};

/// Whether the machine can run the steps. In CI they fail instead of skipping.
pub(crate) fn is_possible() -> bool {
    let check = "import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 11))";
    let output = Command::new("python3").args(["-c", check]).output();
    std::env::var_os("CI").is_some() || output.is_ok_and(|it| it.status.success())
}

/// Lints the package, and installs its wheel with the packages that its tests need.
pub(crate) fn build(root: &Path) -> Result<()> {
    let (package, folder) = (root.join("python"), folder()?);
    let (wheels, target) = (folder.join("wheels"), folder.join("target"));
    require(Command::new("python3").args(["-m", "venv"]).arg(folder.join("venv")))?;
    let install = "-m pip install --quiet --no-compile --disable-pip-version-check";
    require(&mut python(root, &format!("{install} --requirement tests/requirements.txt"))?)?;
    require(&mut command(&package, &["fmt", "--check"]))?;
    let clippy = ["clippy", "--quiet", "--locked", "--all-targets", "--", "-D", "warnings"];
    require(command(&package, &clippy).env("CARGO_TARGET_DIR", &target))?;
    let mut maturin = python(root, "-m maturin build --quiet --profile=dev --out")?;
    require(maturin.arg(&wheels).env("CARGO_TARGET_DIR", &target))?;
    let wheel = format!("{install} --force-reinstall --no-index atoll --find-links");
    require(python(root, &wheel)?.arg(&wheels))?;
    require(&mut python(root, "generate.py --check")?)?;
    let mypy = "-m mypy --strict atoll pyspark_atoll benchmark.py generate.py ../examples";
    require(python(root, mypy)?.env("MYPY_CACHE_DIR", folder.join("mypy")))?;
    require(python(root, "-m mypy.stubtest atoll._native")?.current_dir(&folder))
}

/// Runs some of the package's tests against the binary `atoll` of the Rust tests.
pub(crate) fn test(root: &Path, selection: &str) -> Result<()> {
    let mut pytest = python(root, &format!("-m pytest -p no:cacheprovider {selection}"))?;
    // In the package's folder, Python would import the sources instead of the wheel.
    pytest.current_dir(root.join("python/tests"));
    require(pytest.env("ATOLL_BIN", std::env::current_exe()?.with_file_name("atoll")))
}

/// `target/python`.
fn folder() -> Result<PathBuf> {
    let xtask = std::env::current_exe()?;
    Ok(xtask.ancestors().nth(2).context("xtask is not in a target folder")?.join("python"))
}

/// The environment's Python, in the package's folder.
fn python(root: &Path, args: &str) -> Result<Command> {
    let (programs, own) =
        (folder()?.join("venv/bin"), std::env::var_os("PATH").unwrap_or_default());
    let mut python = Command::new(programs.join("python"));
    let path = std::env::join_paths([programs].into_iter().chain(std::env::split_paths(&own)))?;
    python.args(args.split(' ')).current_dir(root.join("python")).env("PATH", path);
    python.env("PYTHONPYCACHEPREFIX", folder()?.join("bytecode"));
    Ok(python)
}
