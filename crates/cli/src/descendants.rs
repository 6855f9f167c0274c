//! The descendants of a command, for those that a signal to its process group does not reach.
//!
//! Only Linux lists the children of a process. Elsewhere none are found.

use rustix::process::Pid;

/// Handles of processes. Unlike ids, they can't come to mean other processes.
#[derive(Default)]
pub(crate) struct Descendants(#[cfg(target_os = "linux")] Vec<std::os::fd::OwnedFd>);

#[cfg(target_os = "linux")]
impl Descendants {
    /// Adds those that `parent` has now. They can't be found after it has ended.
    pub(crate) fn add_those_of(&mut self, parent: Pid) {
        use rustix::process::{PidfdFlags, pidfd_open};

        // Any of these processes may end meanwhile.
        let Ok(threads) = std::fs::read_dir(format!("/proc/{}/task", parent.as_raw_pid())) else {
            return;
        };
        for thread in threads.flatten() {
            let ids = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            for child in ids.split_whitespace().filter_map(|id| Pid::from_raw(id.parse().ok()?)) {
                self.0.extend(pidfd_open(child, PidfdFlags::empty()));
                self.add_those_of(child);
            }
        }
    }

    pub(crate) fn kill(self) {
        for process in self.0 {
            // It may have ended by itself.
            _ = rustix::process::pidfd_send_signal(process, rustix::process::Signal::KILL);
        }
    }
}

#[cfg(not(target_os = "linux"))]
impl Descendants {
    pub(crate) fn add_those_of(&mut self, _parent: Pid) {}

    pub(crate) fn kill(self) {}
}
