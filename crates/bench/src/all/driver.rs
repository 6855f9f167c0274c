//! A client in another process: `python/benchmark.py` or `typescript/benchmark.ts`.
//!
//! For each run, the driver reads a line of JSON: a [`Load`] with `seconds`. It prints `begin` when
//! its clock starts, and at the end its [`Totals`](super::sample::Totals) as JSON. After an error it
//! exits, and the next run starts a new process.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::sync::mpsc;

use super::load::Load;
use super::sample::{Sample, Stopwatch};
use crate::process::Server;

pub(super) struct Driver {
    command: Command,
    /// The process between two runs.
    idle: Option<Process>,
}

/// Killed when dropped.
struct Process {
    child: Child,
    input: ChildStdin,
    lines: mpsc::Receiver<String>,
}

impl Driver {
    pub(super) fn new(command: Command) -> Self {
        Self { command, idle: None }
    }

    /// Cancel safe: yes, the process is then killed.
    pub(super) async fn run(
        &mut self,
        load: Load,
        length: Duration,
        servers: &[Server],
    ) -> Result<Sample> {
        let mut process = match self.idle.take() {
            Some(process) => process,
            None => Process::start(&mut self.command)?,
        };
        let mut request = serde_json::to_value(load)?;
        request["seconds"] = length.as_secs_f64().into();
        process.input.write_all(format!("{request}\n").as_bytes())?;
        let first = process.line().await?;
        ensure!(first == "begin", "the driver printed {first:?}");
        let stopwatch = Stopwatch::start(servers)?;
        let totals = serde_json::from_str(&process.line().await?)?;
        self.idle = Some(process);
        stopwatch.stop_with(&totals)
    }
}

impl Process {
    fn start(command: &mut Command) -> Result<Self> {
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.with_context(|| format!("cannot start {command:?}"))?;
        let input = child.stdin.take().expect("the input is piped");
        let output = BufReader::new(child.stdout.take().expect("the output is piped"));
        let (sender, lines) = mpsc::channel(2);
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line))
        });
        Ok(Self { child, input, lines })
    }

    async fn line(&mut self) -> Result<String> {
        self.lines.recv().await.context("the driver ended with the error above")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Fails only when it has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
