//! Aborts a node's process on fatal errors (FATAL-1 and FATAL-2 of the server).

use std::future::poll_fn;
use std::io::{self, Write};

/// Logs the reason, writes it to standard error and aborts. Avoids `eprintln!`, whose output the
/// test harness captures and would lose on abort.
pub fn abort(why: &str) -> ! {
    tracing::error!("{why}");
    let _ = writeln!(io::stderr(), "atoll: {why}");
    std::process::abort();
}

/// Wraps a task that a node can't work without: its panic aborts the process. The runtime alone
/// would drop the task and leave the node ready.
pub fn supervised<F: Future>(name: &'static str, task: F) -> impl Future<Output = F::Output> {
    let mut task = Box::pin(task);
    poll_fn(move |cx| {
        let _guard = AbortOnPanic(name);
        task.as_mut().poll(cx)
    })
}

/// Aborts when dropped during a panic, since other threads would wait forever (FATAL-2).
#[derive(Debug)]
pub struct AbortOnPanic(pub &'static str);

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            abort(&format!("{} panicked, see above; start the node again", self.0));
        }
    }
}
