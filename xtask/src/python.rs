//! Builds the Python package as a wheel, and tests that in an environment of its own.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo::{command, require, target_folder};
use crate::{long_tests, releases};

const INSTALL: &str = "-m pip install --quiet --no-compile --disable-pip-version-check";

/// Whether the machine can run the steps. In CI they fail instead of skipping.
pub(crate) fn is_possible() -> bool {
    let check = "import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 11))";
    let output = Command::new("python3").args(["-c", check]).output();
    let is_possible =
        std::env::var_os("CI").is_some() || output.is_ok_and(|it| it.status.success());
    if !is_possible {
        println!("NOT CHECKED: it needs python3, 3.11 or later, with venv");
    }
    is_possible
}

/// Lints the package, compares its API with that of the last release, and installs its wheel with
/// the packages that its tests need.
pub(crate) fn build(root: &Path) -> Result<()> {
    if !is_possible() {
        return Ok(());
    }
    let (package, folder) = (root.join("python"), folder()?);
    install(root, "--requirement tests/requirements.txt")?;
    for name in ["atoll", "pyspark_atoll"] {
        let check = format!("-m griffe check {name} --search python --against {}", releases::LAST);
        require(python(root, &check)?.current_dir(root))?;
    }
    require(&mut command(&package, &["fmt", "--check"]))?;
    let clippy = ["clippy", "--quiet", "--locked", "--all-targets", "--", "-D", "warnings"];
    require(command(&package, &clippy).env("CARGO_TARGET_DIR", folder.join("target")))?;
    let wheel = build_wheel(root, "dev")?;
    require(python(root, &format!("{INSTALL} --force-reinstall --no-index"))?.arg(wheel))?;
    require(&mut python(root, "generate.py --check")?)?;
    let mypy = "-m mypy --strict atoll pyspark_atoll benchmark.py generate.py ../examples";
    require(python(root, mypy)?.env("MYPY_CACHE_DIR", folder.join("mypy")))?;
    require(python(root, "-m mypy.stubtest atoll._native")?.current_dir(&folder))
}

/// Builds the wheel for a release, still without the binary `atoll`, and returns its path.
pub(crate) fn build_optimized(root: &Path) -> Result<PathBuf> {
    install(root, "maturin --constraint tests/requirements.txt")?;
    build_wheel(root, "release")
}

/// The wheel that was last built with one of cargo's profiles.
pub(crate) fn wheel_of(profile: &str) -> Result<PathBuf> {
    let wheel = std::fs::read_dir(wheels(profile)?)?.next();
    Ok(wheel.with_context(|| format!("no wheel was built with the profile {profile}"))??.path())
}

pub(crate) fn test(root: &Path) -> Result<()> {
    pytest(root, "--ignore=test_spark.py --ignore=test_examples.py")?;
    // The pages mostly wait for their clusters.
    pytest(root, "test_examples.py --numprocesses=2")
}

/// The wheel's data source in a Spark cluster; needs Java.
pub(crate) fn test_spark(root: &Path) -> Result<()> {
    ensure!(is_possible(), "Spark was not tested");
    pytest(root, "test_spark.py")
}

/// Runs some of the package's tests against the binary `atoll` of the long tests.
fn pytest(root: &Path, selection: &str) -> Result<()> {
    if !is_possible() {
        return Ok(());
    }
    let mut pytest = python(root, &format!("-m pytest -p no:cacheprovider {selection}"))?;
    // In the package's folder, Python would import the sources instead of the wheel.
    pytest.current_dir(root.join("python/tests"));
    require(pytest.env("ATOLL_BIN", long_tests::atoll()?))
}

/// Creates the environment unless it exists, and installs packages into it.
fn install(root: &Path, packages: &str) -> Result<()> {
    require(Command::new("python3").args(["-m", "venv"]).arg(folder()?.join("venv")))?;
    require(&mut python(root, &format!("{INSTALL} {packages}"))?)
}

fn build_wheel(root: &Path, profile: &str) -> Result<PathBuf> {
    let wheels = wheels(profile)?;
    // An earlier wheel may have another version in its name.
    if wheels.exists() {
        std::fs::remove_dir_all(&wheels)?;
    }
    let mut maturin = python(root, &format!("-m maturin build --quiet --profile={profile} --out"))?;
    require(maturin.arg(wheels).env("CARGO_TARGET_DIR", folder()?.join("target")))?;
    wheel_of(profile)
}

fn wheels(profile: &str) -> Result<PathBuf> {
    Ok(folder()?.join("wheels").join(profile))
}

/// `target/python`.
fn folder() -> Result<PathBuf> {
    Ok(target_folder()?.join("python"))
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
