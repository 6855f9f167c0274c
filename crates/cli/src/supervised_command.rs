//! Runs a child process while a lock, permits or leadership are held, or a message is.
//!
//! `TERM`, `HUP`, `USR1` and `USR2` are forwarded to the child's process group, as are `INT` and
//! `QUIT` unless a terminal already delivers them. If what was held is lost, the group gets
//! `TERM`, then `KILL` after a grace period. On a terminal the child stays in this process's
//! group, so that input and job control work; signals then reach only the child. Its
//! [`descendants`](super::descendants) get `KILL` in any case. If this process dies, the [`watchdog`](super::watchdog) kills the child and its
//! descendants.

use std::ffi::OsStr;
use std::io::{IsTerminal as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use atoll_base::Feature;
use atoll_client::{Bytes, Client, Failure, HeldLock, LeaseState, Mode};
use atoll_text::quantity;
use clap::Args;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{broadcast, oneshot};

use super::connect::DataArgs;
use super::descendants::Descendants;
use super::exit::{Ended, Problem};
use super::guard;
use super::output::{Format, note};
use super::watchdog::Watched;

/// The child process and its supervision flags.
#[derive(Args, Clone, Debug)]
pub(crate) struct SupervisedCommandArgs {
    /// Session TTL: time without a keepalive until the lock is released, at least 2s
    #[arg(long, default_value = "15s", value_name = "TIME", value_parser = quantity::time)]
    ttl: Duration,
    /// Time between sending TERM and KILL to the command if the lock is lost
    #[arg(long, default_value = "5s", value_name = "TIME", value_parser = quantity::time)]
    grace: Duration,
    /// Command to run [default: hold until interrupted]
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl SupervisedCommandArgs {
    pub(crate) fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Reports the grant of `name`, runs the command or waits for a signal if there is none, then
    /// releases the lock.
    pub(crate) async fn run(
        &self,
        name: &str,
        held: HeldLock,
        client: &Client,
        data: &DataArgs,
    ) -> Result<Ended, Problem> {
        // On standard error, because standard output belongs to the child process.
        let token = held.token().0;
        match data.format() {
            Format::Json => note!("{}", json!({ "held": name, "token": token })),
            Format::Table => note!("holding {name} with token {token}"),
        }
        let grace = self.grace;
        let ended = match self.command.split_first() {
            Some((program, args)) => {
                let mut command = Command::new(program);
                command.args(args);
                set_environment(&mut command, &held, client, data);
                let mut received = signals();
                let mut child = SupervisedCommand::start(command, None)?;
                match child.supervise(&held, &mut received).await? {
                    Some(code) => Ended::Command(code),
                    None => {
                        child.end(tokio::time::sleep(grace)).await;
                        Ended::Lost
                    }
                }
            }
            None => tokio::select! {
                () = held.lost() => Ended::Lost,
                () = interrupted() => Ended::Success,
            },
        };
        if ended == Ended::Lost {
            note!("atoll: {} was lost, another client may hold it", shown(&held));
            return Ok(ended);
        }
        let name = shown(&held);
        match held.release().await {
            Ok(()) => Ok(ended),
            Err(failure) if failure.code == atoll_client::Code::PreconditionFailed => {
                note!("atoll: {name} was lost before the command ended: {failure}");
                Ok(Ended::Lost)
            }
            Err(failure) => {
                note!("atoll: {name} stays held until its session ends: {failure}");
                Ok(ended)
            }
        }
    }
}

fn shown(held: &HeldLock) -> String {
    held.name().escape_ascii().to_string()
}

/// Passes the lock, its guard, inherited guards and the connection settings to the child.
fn set_environment(command: &mut Command, held: &HeldLock, client: &Client, data: &DataArgs) {
    let token = held.token();
    command.envs(data.variables());
    command.env("ATOLL_LOCK_TOKEN", token.to_string());
    command.env("ATOLL_LOCK_SESSION", held.session().0.to_string());
    match held.name().contains(&0) {
        true => command.env_remove("ATOLL_LOCK"),
        false => command.env("ATOLL_LOCK", OsStr::from_bytes(held.name())),
    };
    // Under earlier formats, the holder with the largest token would shut out the other holders.
    if held.mode() == Mode::Exclusive || client.catalog().format().has(Feature::OwnGuardsOnly) {
        command.envs(guard::variables_with(&held.guard(), &data.keyspace));
    }
}

/// Awaits `acquire`. On a signal, closes the client, which gives up its place in the queue.
pub(crate) async fn unless_interrupted<T>(
    client: &Client,
    waiting: &str,
    acquire: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Problem> {
    tokio::select! {
        acquired = acquire => Ok(acquired?),
        () = interrupted() => {
            client.close().await;
            Err(Problem::Local(format!("interrupted while {waiting}")))
        }
    }
}

/// Waits for any of the handled signals.
pub(crate) async fn interrupted() {
    let mut received = signals();
    let _ = received.recv().await;
}

/// Installs signal handlers and yields the received signals.
pub(crate) fn signals() -> broadcast::Receiver<Signal> {
    let (sender, received) = broadcast::channel(8);
    let all = [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2];
    for one in all {
        let Ok(mut stream) = signal(SignalKind::from_raw(one.as_raw())) else { continue };
        let sender = sender.clone();
        tokio::spawn(async move {
            while stream.recv().await.is_some() {
                if sender.send(one).is_err() {
                    return;
                }
            }
        });
    }
    received
}

/// What a command runs under: a lock or a message.
pub(crate) trait Held {
    /// Its name in messages.
    fn shown(&self) -> String;
    /// As [`HeldLock::valid_for`].
    fn valid_for(&self) -> Duration;
    /// As [`HeldLock::changed`].
    fn changed(&self, from: LeaseState) -> impl Future<Output = LeaseState> + Send;
}

impl Held for HeldLock {
    fn shown(&self) -> String {
        shown(self)
    }

    fn valid_for(&self) -> Duration {
        self.valid_for()
    }

    async fn changed(&self, from: LeaseState) -> LeaseState {
        self.changed(from).await
    }
}

/// The process group of a child.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Group {
    /// Its own, so that signals reach its descendants.
    Own,
    /// The group of this process, so that the command can use the terminal.
    Foreground,
}

/// A running child process.
pub(crate) struct SupervisedCommand {
    pid: Pid,
    group: Group,
    ended: oneshot::Receiver<std::io::Result<ExitStatus>>,
}

impl SupervisedCommand {
    /// Without `input`, the child inherits standard input.
    pub(crate) fn start(mut command: Command, input: Option<Bytes>) -> Result<Self, Problem> {
        let program = command.get_program().to_string_lossy().into_owned();
        let group = if std::io::stdin().is_terminal() { Group::Foreground } else { Group::Own };
        if group == Group::Own {
            command.process_group(0);
        }
        if input.is_some() {
            command.stdin(Stdio::piped());
        }
        let mut child =
            command.spawn().map_err(|e| Problem::local(format!("start of {program}"), &e))?;
        let pid = Pid::from_child(&child);
        let watched = Watched::new(match group {
            Group::Own => -pid.as_raw_pid(),
            Group::Foreground => pid.as_raw_pid(),
        });
        if let Some((mut stdin, input)) = child.stdin.take().zip(input) {
            // The command may exit without reading its input, and a descendant keep the pipe open.
            std::thread::spawn(move || drop(stdin.write_all(&input)));
        }
        let (sender, ended) = oneshot::channel();
        std::thread::spawn(move || {
            let status = child.wait();
            drop(watched);
            drop(sender.send(status));
        });
        Ok(Self { pid, group, ended })
    }

    fn send(&self, signal: Signal) {
        let sent = match self.group {
            Group::Foreground => kill_process(self.pid, signal),
            Group::Own => kill_process_group(self.pid, signal),
        };
        if let Err(error) = sent {
            tracing::debug!(%error, "the command has ended");
        }
    }

    /// Forwards signals until the child exits, and returns its exit code. Returns `None` as soon as
    /// `held` is lost; the caller must then call [`SupervisedCommand::end`].
    ///
    /// Cancel safe: yes.
    pub(crate) async fn supervise(
        &mut self,
        held: &impl Held,
        signals: &mut broadcast::Receiver<Signal>,
    ) -> Result<Option<u8>, Problem> {
        let mut state = LeaseState::Held;
        loop {
            tokio::select! {
                ended = &mut self.ended => return code(ended).map(Some),
                Ok(signal) = signals.recv() => {
                    let by_tty = matches!(signal, Signal::INT | Signal::QUIT);
                    if !by_tty || self.group == Group::Own {
                        self.send(signal);
                    }
                }
                now = held.changed(state) => {
                    state = now;
                    match state {
                        LeaseState::Held => note!("atoll: connection to the cluster restored"),
                        LeaseState::Suspended => note!(
                            "atoll: the cluster is not responding; {} remains held for another \
                             {:.1} s",
                            held.shown(),
                            held.valid_for().as_secs_f64()
                        ),
                        LeaseState::Lost => return Ok(None),
                    }
                }
            }
        }
    }

    /// Ends the child and its descendants: with `TERM`, and with `KILL` once `grace` is ready.
    pub(crate) async fn end(mut self, grace: impl Future<Output = ()>) {
        let mut descendants = Descendants::default();
        if !self.ended.is_terminated() {
            descendants.add_those_of(self.pid);
            self.send(Signal::TERM);
            tokio::select! {
                _ = &mut self.ended => {}
                () = grace => {
                    descendants.add_those_of(self.pid);
                    self.send(Signal::KILL);
                    descendants.kill();
                    let _ = self.ended.await;
                    return;
                }
            }
        }
        descendants.kill();
        if self.group == Group::Own {
            // The group also has those whose parents had ended before.
            self.send(Signal::KILL);
        }
    }
}

/// The exit code, or 128 plus the signal number, as in shells.
fn code(
    ended: Result<std::io::Result<ExitStatus>, oneshot::error::RecvError>,
) -> Result<u8, Problem> {
    let status = match ended {
        Ok(Ok(status)) => status,
        Ok(Err(error)) => return Err(Problem::local("waiting for the command", &error)),
        Err(error) => return Err(Problem::local("waiting for the command", &error)),
    };
    let signal = status.signal().map_or(255, |signal| 128 + signal);
    Ok(u8::try_from(status.code().unwrap_or(signal)).unwrap_or(255))
}
