//! Aborts the process on fatal errors (FATAL-1, FATAL-2).

use std::io::{self, Write};

/// Logs the reason, writes it to standard error and aborts. Avoids `eprintln!`, whose output the
/// test harness captures and would lose on abort.
pub(crate) fn abort(why: &str) -> ! {
    tracing::error!("{why}");
    let _ = writeln!(io::stderr(), "atoll: {why}");
    std::process::abort();
}

/// Aborts when dropped during a panic, since other threads would wait forever (FATAL-2).
pub(super) struct AbortOnPanic(pub(super) &'static str);

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            abort(&format!("{} panicked, see above; start the node again", self.0));
        }
    }
}
