//! The binary of `cargo x dist`, built with profile-guided optimization.
//!
//! Builds an instrumented server, benchmarks three of them for about a minute, and rebuilds with
//! the profile. Code that the training misses is treated as cold, so it covers both protocols, few
//! and many clients, and a restart.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::cargo::{self, require, stdout_of};

/// The training operations, for each protocol.
const OPERATIONS: &str = "put,get,range,page,cas,watch,watch-shared,lock";
const PROTOCOLS: [&str; 2] = ["atoll-etcd", "atoll"];
const SERVER: &str = "atoll-server";
/// The environment variable for compiler flags, and its separator.
const FLAGS: &str = "CARGO_ENCODED_RUSTFLAGS";
const FLAGS_BETWEEN: &str = "\u{1f}";

/// Paths of the build.
struct Paths {
    root: PathBuf,
    /// The host triple. With an explicit target, build scripts and macros are built without the
    /// flags.
    host: String,
    merger: PathBuf,
    target: PathBuf,
}

/// Fails if a program that [`build`] needs is missing.
pub(crate) fn check_tools(root: &Path) -> Result<()> {
    Paths::find(root).map(drop)
}

/// Builds the binary and returns its path.
pub(crate) fn build(root: &Path) -> Result<PathBuf> {
    let paths = Paths::find(root)?;
    let counts = paths.target.join("dist-counts");
    if counts.exists() {
        fs::remove_dir_all(&counts)
            .with_context(|| format!("cannot empty {}", counts.display()))?;
    }
    let profile = paths.target.join("dist.profdata");
    let counting = paths.target.join("dist-counting");
    println!("== instrumented build");
    let flag = format!("-Cprofile-generate={}", counts.display());
    paths.build(&counting, &flag)?;
    println!("== the load generator");
    let load = ["build", "--release", "--locked", "--package", "atoll-bench"];
    require(&mut cargo::command(root, &load))?;
    for protocol in PROTOCOLS {
        println!("== training: {protocol}");
        paths.train(protocol, &paths.built(&counting), &counts)?;
    }
    paths.merge(&counts, &profile)?;
    println!("== optimized build");
    paths.build(&paths.target, &format!("-Cprofile-use={}", profile.display()))?;
    println!("{}", paths.built(&paths.target).display());
    Ok(paths.built(&paths.target))
}

impl Paths {
    fn find(root: &Path) -> Result<Self> {
        let version = stdout_of(Command::new("rustc").arg("-vV").current_dir(root))?;
        let host = host_in(&version).context("rustc -vV names no host")?.to_owned();
        let sysroot =
            stdout_of(Command::new("rustc").args(["--print", "sysroot"]).current_dir(root))?;
        let library = Path::new(sysroot.trim()).join("lib/rustlib");
        let merger = library.join(&host).join("bin/llvm-profdata");
        if !merger.exists() {
            let path = merger.display();
            bail!("there is no {path}: `rustup component add llvm-tools` brings it");
        }
        let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
        Ok(Self { root: root.to_owned(), host, merger, target: root.join(target) })
    }

    /// Builds the server below a target folder.
    fn build(&self, target: &Path, flag: &str) -> Result<()> {
        let args = ["build", "--profile", "dist", "--locked", "--package", SERVER];
        let mut command = cargo::command(&self.root, &args);
        command.args(["--target", &self.host]).arg("--target-dir").arg(target);
        let given = std::env::var("RUSTFLAGS").unwrap_or_default();
        let flags: Vec<&str> = given.split_whitespace().chain([flag]).collect();
        require(command.env_remove("RUSTFLAGS").env(FLAGS, flags.join(FLAGS_BETWEEN)))
    }

    /// The path of the resulting binary.
    fn built(&self, target: &Path) -> PathBuf {
        target.join(&self.host).join("dist/atoll")
    }

    /// Benchmarks an instrumented build, which writes its profile on exit.
    fn train(&self, protocol: &str, server: &Path, counts: &Path) -> Result<()> {
        let mut command = Command::new(self.target.join("release/atoll-bench"));
        command
            .current_dir(&self.root)
            .env("LLVM_PROFILE_FILE", counts.join("%p-%m.profraw"))
            .args(["--keys", "20000", "--seconds", "1", "--clients", "16,256"])
            .args(["--operations", OPERATIONS, "--folder"])
            .arg(&self.target)
            .arg("--json")
            .arg(self.target.join("dist-training.json"))
            .args([protocol, "--binary"])
            .arg(server);
        require(&mut command)
    }

    fn merge(&self, counts: &Path, profile: &Path) -> Result<()> {
        let mut command = Command::new(&self.merger);
        require(command.args(["merge", "--sparse", "--output"]).arg(profile).arg(counts))
    }
}

fn host_in(version: &str) -> Option<&str> {
    version.lines().find_map(|line| line.strip_prefix("host: "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_is_found() {
        let version = "rustc 1.100.0\nbinary: rustc\nhost: x86_64-unknown-linux-gnu\n";
        assert_eq!(host_in(version), Some("x86_64-unknown-linux-gnu"));
        assert_eq!(host_in("rustc"), None);
    }
}
