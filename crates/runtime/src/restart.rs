//! Restarts the process of a node, so that it replaces a damaged engine without a service manager.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

static IS_ALLOWED: AtomicBool = AtomicBool::new(false);
/// The path of the program at the start. Once a package upgrade has replaced the file, the system
/// reports a path that does not exist.
static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// Declares that this process runs one node, which the same command would start again.
pub fn allow() {
    if let Ok(program) = std::env::current_exe() {
        PROGRAM.get_or_init(|| program);
    }
    IS_ALLOWED.store(true, Relaxed);
}

/// Declares that the operator is stopping the node.
pub fn forbid() {
    IS_ALLOWED.store(false, Relaxed);
}

/// Replaces this process by a new run of the same command. Returns only if that fails.
pub fn restart() -> io::Error {
    if !IS_ALLOWED.load(Relaxed) {
        return io::Error::other("only atoll serve restarts by itself, unless it is stopping");
    }
    match PROGRAM.get() {
        Some(program) => {
            std::process::Command::new(program).args(std::env::args_os().skip(1)).exec()
        }
        None => io::Error::other("the path of the program is not known"),
    }
}
