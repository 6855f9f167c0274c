//! `cargo x clients`: installs applications of etcd and NATS, and runs their tests against Atoll.

use std::env::{join_paths, split_paths};
use std::path::{Path, absolute};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo::command;

const CONDA: &str = "kubernetes-server=1.34 kubernetes-client=1.34 postgresql=18 python=3.12 \
    traefik=3.7 nodejs=22 etcd=3.4";
const PYPI: &str = "patroni[etcd3,psycopg2-binary]==4.1.5 etcd3gw==2.8.0 nats-py==2.17.0 \
    faststream[nats]==0.7.8 pytest==9.2.0";
const NPM: &str = "@nats-io/transport-node@3.4.0 @nats-io/jetstream@3.4.0 @nats-io/kv@3.4.0";
const UNPACK_NATS: &str =
    "apt-get download -qq nats-server; dpkg-deb --extract nats-server_*.deb .";
const TESTS: &str = "test --locked --workspace --test processes -- --ignored --nocapture \
    --test-threads=1 clients:: etcd::";

/// Returns whether all tests passed.
pub(crate) fn run(root: &Path) -> Result<bool> {
    // For root: PostgreSQL runs as another user, who may be unable to enter the clone.
    let default = || root.join("target/tools/clients");
    let folder = absolute(std::env::var_os("ATOLL_CLIENTS").map_or_else(default, Into::into))?;
    let [conda, venv, node] = ["conda", "venv", "node"].map(|name| folder.join(name));
    let verb = if conda.exists() { "install" } else { "create" };
    let flags = "--yes --quiet --override-channels --channel conda-forge --prefix".split(' ');
    install(Command::new("micromamba").arg(verb).args(flags).arg(&conda), CONDA)?;
    install(Command::new(conda.join("bin/python3")).args(["-m", "venv"]).arg(&venv), "")?;
    install(Command::new(venv.join("bin/pip")).args(["install", "--quiet"]), PYPI)?;
    // Programs that the machine has come first.
    let own = std::env::var_os("PATH").unwrap_or_default();
    let path = join_paths(split_paths(&own).chain([conda.join("bin"), folder.join("usr/sbin")]))?;
    install(
        Command::new("npm").env("PATH", &path).args(["install", "--silent", "--prefix"]).arg(&node),
        NPM,
    )?;
    if !split_paths(&path).any(|it| it.join("nats-server").exists()) {
        install(Command::new("sh").args(["-ec", UNPACK_NATS]).current_dir(&folder), "")?;
    }
    let status = command(root, &TESTS.split_whitespace().collect::<Vec<_>>())
        .env("CI", "true")
        .env("PATH", path)
        .env("ATOLL_CLIENTS_BIN", conda.join("bin"))
        .env("ATOLL_CLIENTS_PYTHON", venv.join("bin/python3"))
        .env("ATOLL_CLIENTS_NODE", node)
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
