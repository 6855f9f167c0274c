//! `cargo x clients`: installs applications of etcd, and runs their tests against Atoll.

use std::path::{Path, absolute};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo::command;

const CONDA: &str = "kubernetes-server=1.34 kubernetes-client=1.34 postgresql=18 python=3.12";
const PYPI: &str = "patroni[etcd3,psycopg2-binary]==4.1.5 etcd3gw==2.8.0";
const TESTS: &str = "test --locked --workspace --test processes -- --ignored --nocapture \
    --test-threads=1 clients:: etcd::";

/// Returns whether all tests passed.
pub(crate) fn run(root: &Path) -> Result<bool> {
    // For root: PostgreSQL runs as another user, who may be unable to enter the clone.
    let default = || root.join("target/tools/clients");
    let folder = absolute(std::env::var_os("ATOLL_CLIENTS").map_or_else(default, Into::into))?;
    let [conda, venv] = ["conda", "venv"].map(|name| folder.join(name));
    let verb = if conda.exists() { "install" } else { "create" };
    let flags = "--yes --quiet --override-channels --channel conda-forge --prefix".split(' ');
    install(Command::new("micromamba").arg(verb).args(flags).arg(&conda), CONDA)?;
    install(Command::new(conda.join("bin/python3")).args(["-m", "venv"]).arg(&venv), "")?;
    install(Command::new(venv.join("bin/pip")).args(["install", "--quiet"]), PYPI)?;
    let status = command(root, &TESTS.split_whitespace().collect::<Vec<_>>())
        .env("CI", "true")
        .env("ATOLL_CLIENTS_BIN", conda.join("bin"))
        .env("ATOLL_CLIENTS_PYTHON", venv.join("bin/python3"))
        .status();
    Ok(status.context("cargo could not run")?.success())
}

fn install(installer: &mut Command, packages: &str) -> Result<()> {
    let name = installer.get_program().display().to_string();
    let status = installer.args(packages.split_whitespace()).status();
    let status = status.with_context(|| format!("{name} is needed on the path"))?;
    ensure!(status.success(), "{name} failed: {status}");
    Ok(())
}
