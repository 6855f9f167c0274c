//! Runs commands as functions, with the conventions of Hadoop Streaming.
//!
//! A command reads lines from standard input and writes lines to standard output. It runs in a
//! temporary folder that holds only the files shipped with the job. Standard error is the attempt's
//! log, except for lines `reporter:counter:GROUP,NAME,N` and `reporter:status:TEXT`.

use std::ffi::OsString;
use std::fs;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, ExitStatus, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions};

use crate::JobError;
use crate::engine::merge::Merge;
use crate::engine::options::CommandOptions;
use crate::engine::progress::Progress;

/// A command that neither reads nor writes for this long has failed.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// How long a background process may keep standard input or error open after the command ended.
const BACKGROUND_MAX: Duration = Duration::from_secs(1);
/// How often a running command is checked for cancellation and inactivity.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// The longest line of a log.
const LOG_LINE_BYTES_MAX: u64 = 8 << 10;

/// A user's shell command.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    pub(crate) command: String,
    files: Vec<(String, Bytes)>,
    pub(crate) options: CommandOptions,
}

/// The standard input of a running command.
pub(crate) struct Feed<'p> {
    stdin: BufWriter<ChildStdin>,
    always_tab: bool,
    progress: &'p Progress,
}

impl Feed<'_> {
    /// Writes bytes. Returns false if the command closed its input, which is not an error.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<bool, JobError> {
        self.progress.note_activity();
        match self.stdin.write_all(bytes) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
            Err(error) => Err(JobError::io("write", Path::new("standard input"))(error)),
        }
    }

    /// Writes all pairs as lines.
    pub(crate) fn pairs(&mut self, pairs: &mut Merge<'_>) -> Result<(), JobError> {
        while let Some((key, value)) = pairs.next_pair()? {
            if !self.pair(key, value)? {
                break;
            }
        }
        Ok(())
    }

    fn pair(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<bool, JobError> {
        let mut is_open = self.write(key)?;
        if let Some(value) = value.or(self.always_tab.then_some(b"")) {
            is_open = self.write(b"\t")? && self.write(value)?;
        }
        Ok(self.write(b"\n")? && is_open)
    }
}

/// The standard output of a running command. It ends with a newline even if the command's does
/// not, so that its last line is not joined with what follows in the output.
pub(crate) struct Printed<'p> {
    stdout: ChildStdout,
    progress: &'p Progress,
    last: u8,
}

impl Read for Printed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut len = self.stdout.read(buffer)?;
        if len == 0 && self.last != b'\n' {
            len = (&b"\n"[..]).read(buffer)?;
        }
        self.last = buffer[..len].last().copied().unwrap_or(self.last);
        self.progress.note_activity();
        Ok(len)
    }
}

impl Program {
    pub(crate) fn new(command: &str, files: &[(String, Bytes)]) -> Self {
        let files = files.iter().filter(|(name, _)| !name.starts_with(crate::job::PREFIX));
        let (files, options) = (files.cloned().collect(), CommandOptions::default());
        Self { command: command.to_owned(), files, options }
    }

    /// Runs the command. `input` feeds it in a thread of its own while `output` reads.
    pub(crate) fn run(
        &self,
        environment: &[(&str, String)],
        progress: &Progress,
        input: impl FnOnce(&mut Feed<'_>) -> Result<(), JobError> + Send,
        output: impl FnOnce(Printed<'_>) -> Result<(), JobError>,
    ) -> Result<(), JobError> {
        let folder = self.prepare_folder()?;
        let mut child = self.start(environment, folder.path())?;
        let group = Pid::from_child(&child);
        let (stdin, stdout, stderr) = take_pipes(&mut child);
        let (ended, is_ended) = mpsc::sync_channel::<()>(1);
        std::thread::scope(|scope| {
            let feeder = scope.spawn(move || -> Result<(), JobError> {
                let stdin = BufWriter::with_capacity(64 << 10, stdin);
                let mut feed = Feed { stdin, always_tab: self.options.always_tab, progress };
                input(&mut feed)?;
                // A command may exit without reading all of its input.
                let _ = feed.stdin.flush();
                Ok(())
            });
            let logger = scope.spawn(move || read_log(stderr, progress));
            let watcher = scope.spawn(move || watch(group, &is_ended, progress));
            let written = output(Printed { stdout, progress, last: b'\n' });
            if written.is_err() {
                kill(group);
            }
            // Its pid stays reserved, so that the group can still be killed.
            let exited = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            if rustix::process::waitid(WaitId::Pid(group), exited).is_ok() {
                let _ = ended.send(());
            }
            let fed = feeder.join().expect("feeding a command does not panic");
            if fed.is_err() {
                kill(group);
            }
            let last_message = logger.join().expect("reading a log does not panic");
            let status = child.wait().map_err(JobError::io("wait for", Path::new(&self.command)));
            drop(ended);
            let is_idle = watcher.join().expect("watching a command does not panic");
            progress.check()?;
            fed.and(written)?;
            if is_idle {
                let cause = format!("neither read nor wrote for {} s", IDLE_MAX.as_secs());
                return Err(self.failed(cause));
            }
            self.check(status?, &last_message)
        })
    }

    fn start(&self, environment: &[(&str, String)], folder: &Path) -> Result<Child, JobError> {
        let inherits = |(name, _): &(OsString, _)| self.options.inherits(&name.to_string_lossy());
        std::process::Command::new("sh")
            .arg("-c")
            .arg(&self.command)
            .current_dir(folder)
            .env_clear()
            .envs(std::env::vars_os().filter(inherits))
            .envs(self.options.variables.iter().cloned())
            .envs(environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // A separate process group, so that its children are killed with it.
            .process_group(0)
            .spawn()
            .map_err(JobError::io("start", Path::new("sh")))
    }

    /// Creates a temporary folder with the job's files.
    fn prepare_folder(&self) -> Result<tempfile::TempDir, JobError> {
        let folder = tempfile::Builder::new().prefix("atoll-job-").tempdir();
        let folder = folder.map_err(JobError::io("create", &std::env::temp_dir()))?;
        for (name, content) in &self.files {
            let path = folder.path().join(name);
            let parent = path.parent().unwrap_or(folder.path());
            fs::create_dir_all(parent).map_err(JobError::io("create", parent))?;
            fs::write(&path, content).map_err(JobError::io("write", &path))?;
            let executable = fs::Permissions::from_mode(0o755);
            fs::set_permissions(&path, executable).map_err(JobError::io("write", &path))?;
        }
        Ok(folder)
    }

    fn check(&self, status: ExitStatus, last_message: &str) -> Result<(), JobError> {
        let mut cause = match (status.code(), status.signal()) {
            (Some(0), _) => return Ok(()),
            (Some(code), _) => format!("exited with {code}"),
            (None, signal) => format!("was ended by signal {}", signal.unwrap_or_default()),
        };
        if !last_message.is_empty() {
            cause = format!("{cause}: {last_message}");
        }
        Err(self.failed(cause))
    }

    fn failed(&self, cause: String) -> JobError {
        JobError::Program { command: self.command.clone(), cause }
    }
}

fn take_pipes(child: &mut Child) -> (ChildStdin, ChildStdout, ChildStderr) {
    let stdin = child.stdin.take().expect("standard input is piped");
    let stdout = child.stdout.take().expect("standard output is piped");
    (stdin, stdout, child.stderr.take().expect("standard error is piped"))
}

fn kill(group: Pid) {
    // It may have exited already. Its pid can't be reused before it is reaped.
    let _ = rustix::process::kill_process_group(group, Signal::KILL);
}

/// Kills a command that is cancelled or idle. Returns whether it was idle. `is_ended` gets a
/// message when the command has exited and its output is complete, and is closed after the log.
fn watch(group: Pid, is_ended: &mpsc::Receiver<()>, progress: &Progress) -> bool {
    let (mut activity, mut since) = (progress.activity(), Instant::now());
    loop {
        match is_ended.recv_timeout(WATCH_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return false,
            Ok(()) => {
                if is_ended.recv_timeout(BACKGROUND_MAX) == Err(RecvTimeoutError::Timeout) {
                    kill(group);
                }
                return false;
            }
        }
        if progress.check().is_err() {
            kill(group);
            return false;
        }
        if progress.activity() != activity {
            (activity, since) = (progress.activity(), Instant::now());
        } else if since.elapsed() > IDLE_MAX {
            kill(group);
            return true;
        }
    }
}

/// Reads standard error to its end. Returns the last message.
fn read_log(stderr: impl Read, progress: &Progress) -> String {
    let mut stderr = BufReader::new(stderr);
    let (mut line, mut last) = (Vec::new(), String::new());
    loop {
        line.clear();
        let read = (&mut stderr).take(LOG_LINE_BYTES_MAX).read_until(b'\n', &mut line);
        if !matches!(read, Ok(1..)) {
            return last;
        }
        progress.note_activity();
        let text = String::from_utf8_lossy(line.trim_ascii_end());
        if let Some(counter) = text.strip_prefix("reporter:counter:") {
            if let Some((name, number)) = counter.rsplit_once(',')
                && let Ok(number) = number.trim().parse()
            {
                progress.count(name, number);
                continue;
            }
        } else if text.starts_with("reporter:status:") {
            continue;
        }
        progress.log(&text);
        if !text.is_empty() {
            last = text.into_owned();
        }
    }
}
