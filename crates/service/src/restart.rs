//! Restarts the process of a node, so that it replaces a damaged engine without a service manager.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

static IS_ALLOWED: AtomicBool = AtomicBool::new(false);

/// Declares that this process runs one node, which the same command would start again.
pub(crate) fn allow() {
    IS_ALLOWED.store(true, Relaxed);
}

/// Declares that the operator is stopping the node.
pub(crate) fn forbid() {
    IS_ALLOWED.store(false, Relaxed);
}

/// Replaces this process by a new run of the same command. Returns only if that fails.
pub(crate) fn restart() -> io::Error {
    if !IS_ALLOWED.load(Relaxed) {
        return io::Error::other("only atoll serve restarts by itself, unless it is stopping");
    }
    match std::env::current_exe() {
        Ok(program) => std::process::Command::new(program).args(std::env::args_os().skip(1)).exec(),
        Err(error) => error,
    }
}
