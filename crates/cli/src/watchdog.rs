//! Kills the commands of this process if it dies before them, as after `KILL` or an abort.
//!
//! Such a command would run on beside that of the next holder of its lock or message. A dead process
//! can't act, so a shell does: it reads the list of running commands from a pipe, and kills them
//! when the pipe closes. Linux's parent-death signal would reach a command, but not its children.
//!
//! There is no grace period, because the lock may expire at any moment.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{ChildStdin, Command, Stdio};
use std::sync::{Mutex, Once, PoisonError};

use super::output::note;

/// Each line replaces the list. A line that the death has cut short is not taken.
///
/// A command on a terminal has no group of its own, and programs such as `timeout` leave the command's
/// group. So its descendants are looked up in Linux's `/proc`. Each process is stopped before it is
/// killed, so that it can't start another one meanwhile. They are all listed before the first is stopped:
/// the kernel sends `HUP` to a stopped group that loses its parent, which would cut the others off.
const SCRIPT: &str = r#"
children() { cat /proc/"${1#-}"/task/*/children; }
tree() {
  echo "$1"
  for child in $(children "$1"); do tree "$child"; done
}
end() {
  kill -s STOP -- "$1"
  for child in $(children "$1"); do end "$child"; done
  kill -s KILL -- "$1"
}
while read -r line; do targets=$line; done
for process in $(for target in $targets; do tree "$target"; done); do end "$process"; done"#;

/// One watchdog serves all commands, since a worker may start hundreds in a second.
static WATCHDOG: Mutex<Watchdog> = Mutex::new(Watchdog { pipe: None, targets: BTreeSet::new() });

struct Watchdog {
    pipe: Option<ChildStdin>,
    targets: BTreeSet<i32>,
}

/// A command that is killed if this process dies. Drop it as soon as the command has ended, since
/// the system may then give its id to another process.
pub(crate) struct Watched {
    target: i32,
}

impl Watched {
    /// `target` is the id of a process, or the negated id of a process group, as `kill` takes them.
    pub(crate) fn new(target: i32) -> Self {
        let mut watchdog = WATCHDOG.lock().unwrap_or_else(PoisonError::into_inner);
        watchdog.targets.insert(target);
        if let Err(error) = watchdog.send_targets() {
            // The container image has no shell. There this process is the first one, and the
            // container ends with it.
            static NOTED: Once = Once::new();
            NOTED.call_once(|| {
                note!("atoll: if atoll is killed, its command keeps running: /bin/sh: {error}");
            });
        }
        Self { target }
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        let mut watchdog = WATCHDOG.lock().unwrap_or_else(PoisonError::into_inner);
        watchdog.targets.remove(&self.target);
        // A watchdog that can't be told has ended, so it kills nothing.
        _ = watchdog.send_targets();
    }
}

impl Watchdog {
    fn send_targets(&mut self) -> io::Result<()> {
        // After a failure no pipe is kept, so the next change starts another watchdog.
        let mut pipe = self.pipe.take().map_or_else(start, Ok)?;
        let targets = Vec::from_iter(self.targets.iter().map(i32::to_string));
        pipe.write_all((targets.join(" ") + "\n").as_bytes())?;
        self.pipe = Some(pipe);
        Ok(())
    }
}

fn start() -> io::Result<ChildStdin> {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", SCRIPT]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    // A signal to this process's group, as from `timeout` or a terminal, must not reach it.
    shell.process_group(0);
    Ok(shell.spawn()?.stdin.expect("the input is piped"))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn descendants_of_a_command_without_a_group_are_killed() {
        let mut command = Command::new("sh");
        command.args(["-c", "sh -c 'sleep 100 & echo started; wait; echo survived'; true"]);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        assert_eq!(lines.next().as_deref(), Some("started"));

        let mut watchdog = Watchdog { pipe: None, targets: [child.id().cast_signed()].into() };
        watchdog.send_targets().unwrap();
        drop(watchdog);
        // The output ends when the last of the three processes has ended.
        assert_eq!(lines.next(), None);
        assert_eq!(child.wait().unwrap().code(), None);
    }
}
