//! One `atoll` process.

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use super::wait::eventually;

/// The binary under test.
pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_atoll");

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Signal {
    Kill,
    Stop,
    Continue,
    Interrupt,
    Terminate,
    Hangup,
}

/// A process of the binary under test; killed and awaited when dropped.
pub(crate) struct Process {
    child: Child,
    output: PathBuf,
    name: String,
}

/// A command for the binary under test, isolated from `ATOLL_*`, `AWS_*` and `atoll.toml`.
pub(crate) fn command(folder: &Path) -> Command {
    command_of(Path::new(BINARY), folder)
}

fn command_of(binary: &Path, folder: &Path) -> Command {
    let mut command = Command::new(binary);
    for (name, _) in std::env::vars_os() {
        if ["ATOLL_", "AWS_"].iter().any(|it| name.to_string_lossy().starts_with(it)) {
            command.env_remove(name);
        }
    }
    command.env("ATOLL_CONTEXTS_FILE", folder.join("contexts.toml"));
    command.current_dir(folder).stdin(Stdio::null());
    command
}

impl Process {
    /// Starts `atoll ARGS` in `folder`, appending its output to `NAME.log` there.
    pub(crate) fn start(folder: &Path, name: &str, args: &[String]) -> Self {
        Self::start_with(folder, name, args, &[])
    }

    /// The same with variables in its environment.
    pub(crate) fn start_with(
        folder: &Path,
        name: &str,
        args: &[String],
        variables: &[(&str, &str)],
    ) -> Self {
        Self::start_binary(Path::new(BINARY), folder, name, args, variables)
    }

    /// The same with another build.
    pub(crate) fn start_binary(
        binary: &Path,
        folder: &Path,
        name: &str,
        args: &[String],
        variables: &[(&str, &str)],
    ) -> Self {
        let output = folder.join(format!("{name}.log"));
        let file = File::options().create(true).append(true).open(&output).expect("a log file");
        let child = command_of(binary, folder)
            .args(args)
            .envs(variables.iter().copied())
            .stdout(file.try_clone().expect("a second handle"))
            .stderr(file)
            .spawn()
            .expect("the binary starts");
        Self { child, output, name: name.to_owned() }
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// The output of this process and of earlier ones with the same name.
    pub(crate) fn said(&self) -> String {
        let bytes = std::fs::read(&self.output).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    pub(crate) fn send(&self, signal: Signal) {
        use rustix::process::{Pid, Signal as Number, kill_process};
        let number = match signal {
            Signal::Kill => Number::KILL,
            Signal::Stop => Number::STOP,
            Signal::Continue => Number::CONT,
            Signal::Interrupt => Number::INT,
            Signal::Terminate => Number::TERM,
            Signal::Hangup => Number::HUP,
        };
        let id = i32::try_from(self.child.id()).expect("a process id");
        let pid = Pid::from_raw(id).expect("a process id is not zero");
        kill_process(pid, number).expect("the process is there: nobody has awaited it");
    }

    /// Sends SIGKILL and waits for the exit.
    pub(crate) fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// How it ended, if it did.
    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child can be awaited")
    }

    /// Waits until it has ended and gives its exit code.
    pub(crate) async fn exit_code(&mut self, deadline: Duration) -> i32 {
        let what = format!("{} ends", self.name);
        let status =
            eventually(&what, deadline, async || self.ended().ok_or_else(|| "it runs".to_owned()))
                .await;
        assert_eq!(status.signal(), None, "{} was ended by a signal:\n{}", self.name, self.said());
        status.code().expect("no signal, so a code")
    }

    /// Bytes of memory that it has in use.
    pub(crate) fn resident_bytes(&self) -> u64 {
        resident_bytes(&self.id().to_string())
    }

    /// Makes its allocations fail beyond so many bytes. Only Linux can limit a running process.
    pub(crate) fn limit_memory(&self, bytes: u64) {
        #[cfg(target_os = "linux")]
        {
            use rustix::process::{Pid, Resource, Rlimit, prlimit};
            let limit = Rlimit { current: Some(bytes), maximum: None };
            prlimit(Some(Pid::from_child(&self.child)), Resource::Data, limit).expect("a limit");
        }
        #[cfg(not(target_os = "linux"))]
        super::not_checked(&format!("a limit of {bytes} bytes of memory needs Linux"));
    }

    /// How many files and sockets it has open.
    pub(crate) fn open_files(&self) -> usize {
        std::fs::read_dir(format!("/proc/{}/fd", self.id())).map_or(0, Iterator::count)
    }

    /// Panics if the process has exited or logged a panic.
    pub(crate) fn check_sound(&mut self) {
        let said = self.said();
        if let Some(status) = self.ended() {
            panic!("{} ended with {status}:\n{}", self.name, tail(&said));
        }
        let panicked = said.lines().find(|l| l.contains("panicked") || l.contains("quarantined"));
        assert_eq!(panicked, None, "{} is not sound:\n{}", self.name, tail(&said));
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("---- {} said:\n{}", self.name, tail(&self.said()));
        }
    }
}

/// The resident memory of a process, or of this one (`self`).
pub(crate) fn resident_bytes(process: &str) -> u64 {
    let path = format!("/proc/{process}/statm");
    let statm = std::fs::read_to_string(path).unwrap_or_default();
    let pages = statm.split_whitespace().nth(1).and_then(|n| n.parse::<u64>().ok());
    pages.unwrap_or(0) * 4096
}

fn tail(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(60)..].join("\n")
}

/// Sends a GET request and returns the status code and body.
pub(crate) fn http_get(address: &str, path: &str) -> Result<(u16, String), String> {
    let ask = || -> std::io::Result<String> {
        let address = address.parse().map_err(std::io::Error::other)?;
        let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(2))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        write!(stream, "GET {path} HTTP/1.0\r\nHost: test\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    };
    let answer = ask().map_err(|e| e.to_string())?;
    let code = answer.split_whitespace().nth(1).and_then(|c| c.parse().ok());
    let code = code.ok_or_else(|| format!("no status in {answer:?}"))?;
    let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    Ok((code, body.to_owned()))
}
