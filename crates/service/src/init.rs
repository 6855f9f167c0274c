//! Does the work of process 1 in a container whose node runs the commands of jobs.
//!
//! Process 1 inherits the background processes that those commands leave, and they stay as zombies
//! until it waits for them. A node can't wait for any child, since that would take the exit codes of
//! the commands from their tasks. So the node runs in a second process.

use std::io;
use std::process::{Command, ExitCode};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use tokio::signal::unix::{SignalKind, signal};

/// Runs this process's command again, passes signals on to it, and returns its exit code.
pub(crate) fn run_node_as_child() -> io::Result<ExitCode> {
    tokio::runtime::Builder::new_current_thread().enable_io().build()?.block_on(async {
        let (mut ended, mut hangup) = (signal(SignalKind::child())?, signal(SignalKind::hangup())?);
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let node = Command::new(std::env::current_exe()?).args(std::env::args_os().skip(1)).spawn();
        let node = Pid::from_child(&node?);
        loop {
            tokio::select! {
                _ = ended.recv() => {}
                _ = hangup.recv() => kill_process(node, Signal::HUP)?,
                _ = interrupt.recv() => kill_process(node, Signal::INT)?,
                _ = terminate.recv() => kill_process(node, Signal::TERM)?,
            }
            while let Some((child, status)) = wait(WaitOptions::NOHANG)? {
                if child == node {
                    // As a shell reports it.
                    let of_signal = status.terminating_signal().map(|number| 128 + number);
                    return Ok(ExitCode::from(
                        status.exit_status().or(of_signal).unwrap_or(1) as u8
                    ));
                }
            }
        }
    })
}
