//! Runs cargo and other programs.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// What all tests are built with. Naming packages or other features instead would build the
/// dependencies again.
pub(crate) const TEST_BUILD: &str = "--locked --workspace --all-features";
/// The same build with only the server. It has no library, so `--lib` applies only to a further
/// package that is named beside it.
pub(crate) const SERVER_BUILD: &str = "--locked --package atoll-server --all-features";

/// The cargo that runs us, so that a toolchain override reaches the steps too.
pub(crate) fn command(root: &Path, args: &[&str]) -> Command {
    let program = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(program);
    command.current_dir(root).args(args).stdin(Stdio::null());
    // `cargo run` sets these for xtask. The build script of `ring` reruns when they differ, so each
    // change between `cargo x` and plain cargo would compile most crates again.
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// Cargo with the words of `line` as its arguments.
pub(crate) fn cargo(root: &Path, line: &str) -> Command {
    command(root, &line.split_whitespace().collect::<Vec<_>>())
}

/// Cargo's target folder, in which this program was built.
pub(crate) fn target_folder() -> Result<PathBuf> {
    let xtask = std::env::current_exe()?;
    Ok(xtask.ancestors().nth(2).context("xtask is not in a target folder")?.to_owned())
}

/// Whether to run a check that needs `program`. A check that is left out is reported. In CI none is
/// left out, so that a missing program fails its check.
pub(crate) fn is_available(program: &str) -> bool {
    let is_available = is_on_path(program) || std::env::var_os("CI").is_some();
    if !is_available {
        println!("NOT CHECKED with {program}, which is not on the path");
    }
    is_available
}

/// Whether a program is installed.
pub(crate) fn is_on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|folder| folder.join(program).is_file())
}

/// Runs a program, which must succeed.
pub(crate) fn require(command: &mut Command) -> Result<()> {
    let words = [command.get_program()].into_iter().chain(command.get_args());
    let line = words.map(|it| it.to_string_lossy()).collect::<Vec<_>>().join(" ");
    let status = command.status().with_context(|| format!("cannot start `{line}`"))?;
    ensure!(status.success(), "`{line}` ended with {status}");
    Ok(())
}

/// Runs a program, which must succeed, and returns what it prints.
pub(crate) fn stdout_of(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot start {command:?}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} ended with {}: {errors}", output.status);
    Ok(String::from_utf8(output.stdout)?)
}
