//! The programs that the tables start.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

#[derive(clap::Args)]
pub(super) struct Programs {
    /// The atoll binary; defaults to the one next to this program.
    #[arg(long, env = "ATOLL_BIN")]
    pub(super) binary: Option<PathBuf>,
    /// A Python that has the package `atoll`.
    #[arg(long, default_value = "python3")]
    python: PathBuf,
    /// The etcd program, 3.5 or later.
    #[arg(long, env = "ETCD_BIN", default_value = "etcd")]
    pub(super) etcd: PathBuf,
    /// The redis-server program.
    #[arg(long, default_value = "redis-server")]
    pub(super) redis: PathBuf,
    /// The nats-server program, 2.10 or later.
    #[arg(long, env = "NATS_BIN", default_value = "nats-server")]
    pub(super) nats: PathBuf,
    /// DuckDB's command line.
    #[arg(long, default_value = "duckdb")]
    pub(super) duckdb: PathBuf,
}

impl Programs {
    pub(super) fn python_driver(&self, port: u16) -> Command {
        let mut command = Command::new(&self.python);
        // With -P, Python imports the installed package, and not the sources beside the script.
        command.args(["-P", "python/benchmark.py", &format!("127.0.0.1:{port}")]);
        command
    }
}

/// `library` is `atoll`, `etcd3` or `bullmq`.
pub(super) fn node_driver(library: &str, port: u16) -> Command {
    let mut command = Command::new("node");
    command.args(["typescript/benchmark.ts", library, &format!("127.0.0.1:{port}")]);
    command
}

/// The first number with a dot in what a program prints for `--version`.
pub(super) fn version(program: &Path) -> Result<String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.with_context(|| format!("cannot start {}", program.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let mut numbers = text.split(|letter: char| !letter.is_ascii_digit() && letter != '.');
    let version = numbers.find(|number| number.contains('.'));
    Ok(version.with_context(|| format!("{} prints no version", program.display()))?.to_owned())
}
