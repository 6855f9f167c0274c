//! `stream consume`: runs a command for each message of a consumer.
//!
//! The command reads the message from standard input. Exit code 0 acknowledges it; after any other
//! exit, the message is redelivered with backoff. If this process is interrupted, it terminates the
//! command and the message goes to another worker.

use std::ffi::{OsStr, OsString};
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use atoll_client::{Bytes, Code, Consumer, Delivery};
use clap::Args;
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::exit::{Ended, Problem};
use super::message::{StreamName, print};
use super::output::{Printer, note};
use super::supervised_command::{interrupted, seconds};
use crate::quantity;

/// `atoll stream consume`.
#[derive(Args)]
pub(super) struct ConsumeArgs {
    #[command(flatten)]
    at: StreamName,
    /// Consumer name; each message is delivered to one worker of each consumer
    #[arg(long = "as", value_name = "CONSUMER")]
    consumer: OsString,
    /// Process messages of one key one at a time, in order; fixed when the consumer is created
    #[arg(long)]
    by_key: bool,
    /// Move a message to the stream NAME.dead after this many failures; 0 retries forever [default:
    /// 5 for a new consumer]
    #[arg(long, value_name = "COUNT")]
    tries: Option<u64>,
    /// Maximum number of messages in flight [default: 1 with a command, otherwise 16]
    #[arg(long, value_name = "COUNT")]
    prefetch: Option<u64>,
    /// Acknowledgement timeout, after which a delivery counts as failed, for example 10m
    #[arg(long, value_name = "TIME", value_parser = quantity::duration)]
    hold: Option<Duration>,
    /// Start offset of a new consumer [default: the start of a work stream, otherwise the end]
    #[arg(long, value_name = "OFFSET")]
    from: Option<u64>,
    /// Seconds without a keepalive until this worker's messages are redelivered, at least 2
    #[arg(long, default_value_t = 15.0, value_name = "SECONDS")]
    ttl: f64,
    /// Exit after this many messages
    #[arg(long, short = 'n', value_name = "COUNT")]
    limit: Option<u64>,
    /// Command to run for each message [default: print and acknowledge the message]
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl ConsumeArgs {
    pub(super) async fn run(self) -> Result<Ended, Problem> {
        let stream = self.at.stream().await?;
        let client = self.at.data.keyspace().await?.client().clone();
        let ended = self.consume(&stream).await;
        client.close().await;
        ended
    }

    async fn consume(&self, stream: &atoll_client::Stream) -> Result<Ended, Problem> {
        let mut consumer = stream.consumer(self.at.text.encoding().decode(&self.consumer)?);
        let prefetch = if self.command.is_empty() { 16 } else { 1 };
        consumer = consumer.prefetch(self.prefetch.unwrap_or(prefetch));
        consumer = consumer.ttl(seconds("--ttl", self.ttl)?);
        if self.by_key {
            consumer = consumer.by_key();
        }
        if let Some(tries) = self.tries {
            consumer = consumer.tries(tries);
        }
        if let Some(hold) = self.hold {
            consumer = consumer.hold(hold);
        }
        if let Some(offset) = self.from {
            consumer = consumer.from(offset);
        }
        let mut worker = consumer.start().await?;
        let ended = tokio::select! {
            ended = self.work(&mut worker) => ended,
            () = interrupted() => Ok(Ended::Success),
        };
        worker.close().await?;
        ended
    }

    async fn work(&self, worker: &mut Consumer) -> Result<Ended, Problem> {
        let mut left = self.limit.unwrap_or(u64::MAX);
        let runner = Arc::new(Runner { stream: self.at.shown(), command: self.command.clone() });
        // Bounded by the prefetch limit.
        let mut tasks: JoinSet<Result<(), Problem>> = JoinSet::new();
        loop {
            tokio::select! {
                Some(done) = tasks.join_next() => {
                    done.map_err(|e| Problem::local("message processing", &e))??;
                }
                next = worker.next(), if left > 0 => {
                    let Some(delivery) = next.transpose()? else { break };
                    left -= 1;
                    if self.command.is_empty() {
                        // Print before spawning the task, to keep the order.
                        self.print(&delivery)?;
                    }
                    let runner = Arc::clone(&runner);
                    tasks.spawn(async move { runner.process(delivery).await });
                }
                else => break,
            }
        }
        while let Some(done) = tasks.join_next().await {
            done.map_err(|e| Problem::local("message processing", &e))??;
        }
        Ok(Ended::Success)
    }

    fn print(&self, delivery: &Delivery) -> Result<(), Problem> {
        let mut printer = Printer::new();
        let (encoding, format) = (self.at.text.encoding(), self.at.data.format());
        print(&mut printer, delivery.message(), encoding, format)?;
        printer.flush()
    }
}

/// Runs the command for a delivery and reports the result to the stream.
struct Runner {
    stream: String,
    /// If empty, messages are only acknowledged.
    command: Vec<OsString>,
}

impl Runner {
    async fn process(&self, delivery: Delivery) -> Result<(), Problem> {
        let (stream, offset) = (&self.stream, delivery.message().offset);
        let code = match self.command.split_first() {
            None => 0,
            Some((program, args)) => self.run_command(program, args, &delivery).await?,
        };
        let settled = match code {
            0 => delivery.ack().await,
            code => {
                note!("atoll: message {offset} of {stream} failed: exit code {code}");
                delivery.nak(None).await
            }
        };
        match settled {
            Err(failure) if failure.code == Code::PreconditionFailed => {
                note!("atoll: this worker no longer holds message {offset}: {failure}");
                Ok(())
            }
            other => Ok(other?),
        }
    }

    async fn run_command(
        &self,
        program: &OsString,
        args: &[OsString],
        delivery: &Delivery,
    ) -> Result<i32, Problem> {
        let message = delivery.message();
        let shown = program.to_string_lossy();
        let mut command = Command::new(program);
        command.args(args).stdin(Stdio::piped());
        command.env("ATOLL_STREAM", &self.stream);
        command.env("ATOLL_OFFSET", message.offset.to_string());
        command.env("ATOLL_FAILURES", delivery.failures().to_string());
        for (name, value) in [("ATOLL_SUBJECT", &message.subject), ("ATOLL_KEY", &message.key)] {
            // Environment variables cannot contain NUL.
            match value.contains(&0) {
                true => command.env_remove(name),
                false => command.env(name, OsStr::from_bytes(value)),
            };
        }
        let started = Running::start(command, message.body.clone());
        let mut running = started.map_err(|e| Problem::local(format!("start of {shown}"), &e))?;
        let status = running.status().await;
        let status = status.map_err(|e| Problem::local(format!("waiting for {shown}"), &e))?;
        Ok(status.code().unwrap_or(255))
    }
}

/// A running child process. Dropping it sends `TERM` unless it has exited.
struct Running {
    pid: Pid,
    ended: Option<oneshot::Receiver<std::io::Result<ExitStatus>>>,
}

impl Running {
    fn start(mut command: Command, input: Bytes) -> std::io::Result<Self> {
        let mut child = command.spawn()?;
        let pid = Pid::from_child(&child);
        let (sender, ended) = oneshot::channel();
        let stdin = child.stdin.take();
        std::thread::spawn(move || {
            if let Some(mut stdin) = stdin {
                // The command may exit without reading its input.
                let _ = stdin.write_all(&input);
            }
            let _ = sender.send(child.wait());
        });
        Ok(Self { pid, ended: Some(ended) })
    }

    async fn status(&mut self) -> std::io::Result<ExitStatus> {
        let Some(ended) = &mut self.ended else {
            return Err(std::io::Error::other("the command already exited"));
        };
        let status = ended.await;
        self.ended = None;
        status.unwrap_or_else(|_| Err(std::io::Error::other("the exit status was lost")))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.ended.is_some()
            && let Err(error) = kill_process(self.pid, Signal::TERM)
        {
            tracing::debug!(%error, "the command has ended");
        }
    }
}
