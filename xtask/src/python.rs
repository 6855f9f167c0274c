//! Builds the Python package as a wheel, and tests that in an environment of its own.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo::{cargo, command, require, target_folder};
use crate::test_folder::require_in_memory;
use crate::{long_tests, releases, report};

const INSTALL: &str = "-m pip install --quiet --no-compile --disable-pip-version-check";
const REQUIREMENTS: &str = "--requirement tests/requirements.txt";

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

/// Lints the package, and compares its API with that of the last release.
pub(crate) fn lint(root: &Path) -> Result<()> {
    if !is_possible() {
        return Ok(());
    }
    require(&mut command(&root.join("python"), &["fmt", "--check"]))?;
    install(root, REQUIREMENTS)?;
    for name in ["atoll", "pyspark_atoll"] {
        let check = format!("-m griffe check {name} --search python --against {}", releases::LAST);
        require(python(root, &check)?.current_dir(root))?;
    }
    require(&mut python(root, "generate.py --check")?)?;
    let mypy = "-m mypy --strict atoll pyspark_atoll benchmark.py generate.py ../examples";
    require(python(root, mypy)?.env("MYPY_CACHE_DIR", folder()?.join("mypy")))
}

/// Installs the package's wheel with the packages that its tests need, and checks its stubs.
pub(crate) fn build(root: &Path) -> Result<()> {
    if !is_possible() {
        return Ok(());
    }
    install(root, REQUIREMENTS)?;
    // Clippy is the compiler of this build. Run alone, it would compile all dependencies again.
    let mut maturin = maturin(root, "dev")?;
    maturin.env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver");
    require(maturin.args(["--", "-D", "warnings"]))?;
    let wheel = wheel_of("dev")?;
    require(python(root, &format!("{INSTALL} --force-reinstall --no-index"))?.arg(wheel))?;
    require(python(root, "-m mypy.stubtest atoll._native")?.current_dir(folder()?))
}

/// Builds the wheel for a release, still without the binary `atoll`, and returns its path.
pub(crate) fn build_optimized(root: &Path) -> Result<PathBuf> {
    install(root, "maturin --constraint tests/requirements.txt")?;
    require(&mut maturin(root, "release")?)?;
    wheel_of("release")
}

/// The wheel that was last built with one of cargo's profiles.
pub(crate) fn wheel_of(profile: &str) -> Result<PathBuf> {
    let wheel = std::fs::read_dir(wheels(profile)?)?.next();
    Ok(wheel.with_context(|| format!("no wheel was built with the profile {profile}"))??.path())
}

/// The tests mostly wait for their clusters, so four run at once even on two cores.
pub(crate) fn test(root: &Path) -> Result<()> {
    let selection = "--ignore=test_spark.py --numprocesses=4 --dist=worksteal";
    pytest(root, &long_tests::atoll()?, selection)
}

/// The wheel's data source in a Spark cluster; needs Java.
pub(crate) fn test_spark(root: &Path) -> Result<()> {
    ensure!(is_possible(), "Spark was not tested");
    pytest(root, &long_tests::atoll()?, "test_spark.py")
}

/// Builds the binary of README's first command, and runs README's example against it. All other
/// tests run a binary with all features.
pub(crate) fn test_default_build(root: &Path) -> Result<()> {
    ensure!(is_possible(), "the default build was not tested");
    require(&mut cargo(root, "build --quiet --locked --profile quick --bin atoll"))?;
    pytest(root, &target_folder()?.join("quick/atoll"), "test_examples.py -k example_of_the_readme")
}

/// Runs some of the package's tests against the binary `atoll`.
fn pytest(root: &Path, atoll: &Path, selection: &str) -> Result<()> {
    // In the package's folder, Python would import the sources instead of the wheel.
    pytest_in(root, "python/tests", atoll, selection)
}

/// Runs the tests of a folder with the installed wheel, against the binary `atoll`.
pub(crate) fn pytest_in(root: &Path, tests: &str, atoll: &Path, selection: &str) -> Result<()> {
    if !is_possible() {
        return Ok(());
    }
    let mut pytest = python(root, &format!("-m pytest -p no:cacheprovider {selection}"))?;
    let suite = tests.split('/').next().unwrap_or(tests);
    pytest.current_dir(root.join(tests)).arg("--junit-xml").arg(report::junit_file(suite)?);
    require_in_memory(pytest.env("ATOLL_BIN", atoll))
}

/// Creates the environment unless it exists, and installs packages into it.
fn install(root: &Path, packages: &str) -> Result<()> {
    require(Command::new("python3").args(["-m", "venv"]).arg(folder()?.join("venv")))?;
    require(&mut python(root, &format!("{INSTALL} {packages}"))?)
}

/// Removes the wheel of one of cargo's profiles, and returns the command that builds it again.
fn maturin(root: &Path, profile: &str) -> Result<Command> {
    let wheels = wheels(profile)?;
    // An earlier wheel may have another version in its name.
    if wheels.exists() {
        std::fs::remove_dir_all(&wheels)?;
    }
    let mut maturin = python(root, &format!("-m maturin build --quiet --profile={profile} --out"))?;
    maturin.arg(wheels).env("CARGO_TARGET_DIR", folder()?.join("target"));
    Ok(maturin)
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
