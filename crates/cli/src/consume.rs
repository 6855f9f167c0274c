//! `stream consume`: runs a command for each message of a consumer.
//!
//! The command reads the message from standard input. Exit code 0 acknowledges it; after any other
//! exit, the message is redelivered with backoff. It is supervised like the command of a lock, with
//! the message in place of the lock. A worker that stops keeps its messages until their commands
//! have ended, and then gives them back. With `--drain`, `TERM` does not reach the commands, so their
//! results still count.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::PipeWriter;
use std::os::unix::ffi::OsStrExt as _;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_api::is_dead_letters;
use atoll_api::refusal::Refusal;
use atoll_client::{
    Bytes, Code, Consumer, DUE_HEADER, Delivery, LeaseState, MESSAGE_KEY_BYTES_MAX, Retention,
    SCHEDULE_HEADER,
};
use clap::Args;
use rustix::process::Signal;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, broadcast, watch};
use tokio::task::{JoinError, JoinSet};

use super::connect::stay_with;
use super::exit::{Ended, Problem};
use super::message::{Start, StreamName, print};
use super::output::{Printer, note};
use super::stderr_tail::{StderrTail, failure_reason};
use super::supervised_command::{Held, SupervisedCommand, signals};
use atoll_text::quantity;

/// The grace period of a command that another one waits for. With ordering by key, that may be in
/// another worker, which can get a message of the key after one second.
const SHORT_GRACE: Duration = Duration::from_millis(500);
/// How long a command waits for the shard to learn that it starts.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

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
    /// Maximum number of messages in flight, and of commands that run at once; the worker still
    /// fetches at least one message of each partition [default: 1 with a command, otherwise 16]
    #[arg(long, value_name = "COUNT")]
    prefetch: Option<u64>,
    /// Acknowledgement timeout, for example 10m: the command is ended and the delivery has failed
    #[arg(long, value_name = "TIME", value_parser = quantity::time)]
    hold: Option<Duration>,
    /// Start offset of a new consumer, or a position that stream read has printed [default: the
    /// first message, but the end of a plain stream if there is no command]
    #[arg(long, value_name = "OFFSET", value_parser = Start::parse)]
    from: Option<Start>,
    /// Time without a keepalive until this worker's messages are redelivered, at least 2s
    #[arg(long, default_value = "15s", value_name = "TIME", value_parser = quantity::time)]
    ttl: Duration,
    /// Time between sending TERM and KILL to a command that lost its message (0.5s with --by-key
    /// or if the next command waits), and that commands have to exit when the worker is stopped
    #[arg(long, default_value = "5s", value_name = "TIME", value_parser = quantity::time)]
    grace: Duration,
    /// On TERM, let running commands finish within --grace without a signal, and count their results
    #[arg(long)]
    drain: bool,
    /// Give the command this cluster, user and keyspace, for nested atoll commands
    #[arg(long, requires = "command")]
    pass_connection: bool,
    /// Exit after this many messages
    #[arg(long, short = 'n', value_name = "COUNT")]
    limit: Option<u64>,
    /// Print and acknowledge the jobs of a work stream, which removes them, without a command
    #[arg(long, conflicts_with = "command")]
    ack: bool,
    /// Command to run for each message [default: print and acknowledge the message]
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl ConsumeArgs {
    pub(super) async fn run(self) -> Result<Ended, Problem> {
        // That is what `-- $HANDLER` becomes if the variable is empty.
        if self.command.is_empty() && std::env::args_os().any(|it| it == "--") {
            return Err(Problem::usage("no command follows --"));
        }
        let stream = stay_with(&self.at.stream().await?).await?;
        if self.command.is_empty()
            && !self.ack
            && self.limit != Some(0)
            && stream.counts().await?.0.info.options.retention == Retention::Work
        {
            return Err(Problem::usage(
                "a work stream removes what is acknowledged: give a command after --, or --ack to print \
                 and remove the jobs; atoll stream read only prints them",
            ));
        }
        let client = self.at.data.keyspace().await?.client().clone();
        let ended = self.consume(&stream).await;
        client.close().await;
        ended
    }

    async fn consume(&self, stream: &atoll_client::Stream) -> Result<Ended, Problem> {
        stream.keyspace().confirm_guards().await?;
        let mut consumer = stream.consumer(self.at.name_in(stream, &self.consumer).await?);
        let prefetch = self.prefetch.unwrap_or(if self.command.is_empty() { 16 } else { 1 });
        let grace = self.grace;
        consumer = consumer.prefetch(prefetch);
        consumer = consumer.ttl(self.ttl);
        if self.by_key {
            consumer = consumer.by_key();
        }
        if let Some(tries) = self.tries {
            consumer = consumer.tries(tries);
        }
        if let Some(hold) = self.hold {
            consumer = consumer.hold(hold);
        }
        consumer = match self.from.clone() {
            Some(Start::Offset(offset)) => consumer.from(offset),
            Some(Start::Position(position)) => consumer.from_position(position),
            None if self.command.is_empty() => consumer,
            // As a runner does, it begins with the jobs that wait.
            None => consumer.from(1),
        };
        let mut worker = consumer.start().await?;
        let runner = Arc::new(Runner {
            keyspace: stream.keyspace().clone(),
            stream: self.at.shown(),
            command: self.command.clone(),
            variables: self.at.data.variables().filter(|_| self.pass_connection).collect(),
            grace,
            slots: Semaphore::new(usize::try_from(prefetch).unwrap_or(1)),
            waiting: watch::Sender::new(0),
            signals: broadcast::Sender::new(8),
            is_stopping: watch::Sender::new(false),
            is_interrupted: AtomicBool::new(false),
        });
        // Bounded by the prefetch limit, apart from commands that are being ended.
        let mut tasks = JoinSet::new();
        let mut ended = self.work((&mut worker, prefetch), &runner, &mut tasks).await;
        if ended.is_err() {
            runner.stop(Signal::TERM);
        }
        while let Some(done) = tasks.join_next().await {
            ended = ended.and(task_result(done));
        }
        worker.close().await?;
        ended.map(|()| Ended::Success)
    }

    /// Starts a task for each message until the limit, an error or a signal.
    async fn work(
        &self,
        (worker, prefetch): (&mut Consumer, u64),
        runner: &Arc<Runner>,
        tasks: &mut JoinSet<Result<(), Problem>>,
    ) -> Result<(), Problem> {
        let mut left = self.limit.unwrap_or(u64::MAX);
        let mut received = signals();
        let mut latest: BTreeMap<Exclusive, watch::Sender<()>> = BTreeMap::new();
        // A worker has a message of each partition. Those above the limit stay in its queue, where
        // they cannot fail and idle workers can take them.
        let permits = Arc::new(Semaphore::new(usize::try_from(prefetch).unwrap_or(1)));
        while left > 0 || !tasks.is_empty() {
            let next = async { (Arc::clone(&permits).acquire_owned().await, worker.next().await) };
            tokio::select! {
                biased;
                Ok(signal) = received.recv() => {
                    if self.drain && signal == Signal::TERM {
                        runner.drain();
                        left = 0;
                        continue;
                    }
                    if self.command.is_empty() || !matches!(signal, Signal::USR1 | Signal::USR2) {
                        runner.stop(signal);
                        break;
                    }
                    let _ = runner.signals.send(signal);
                }
                Some(done) = tasks.join_next() => task_result(done)?,
                (permit, next) = next, if left > 0 => {
                    let Some(delivery) = next.transpose()? else { break };
                    if needs_runner(&delivery) {
                        let text = format!("{} has an outcome or belongs to a join, which only the runner of a library can end", delivery.shown());
                        delivery.postpone(Duration::ZERO).await?;
                        return Err(Problem::usage(text));
                    }
                    left -= 1;
                    let permit = permit.ok().filter(|_| delivery.partition().is_some());
                    let runner = Arc::clone(runner);
                    if self.command.is_empty() {
                        // Print before spawning the task, to keep the order.
                        self.print(&delivery)?;
                        tasks.spawn(async move { runner.settle(delivery, 0, &[]).await });
                        continue;
                    }
                    let (sender, replaced) = watch::channel(());
                    latest.retain(|_, task| !task.is_closed());
                    let earlier = latest.insert(Exclusive::of(&delivery), sender);
                    earlier.iter().for_each(|task| task.send_replace(()));
                    let held = (delivery, permit);
                    tasks.spawn(async move { runner.process(held, earlier, replaced).await });
                }
            }
        }
        Ok(())
    }

    fn print(&self, delivery: &Delivery) -> Result<(), Problem> {
        let mut printer = Printer::new();
        let (encoding, format) = (self.at.text.encoding(), self.at.data.format());
        print(&mut printer, (delivery.message(), delivery.partition()), encoding, format)?;
        printer.flush()
    }
}

/// Whether somebody waits for the job, who would never learn of a plain ack.
fn needs_runner(delivery: &Delivery) -> bool {
    let message = delivery.message();
    (message.outcome().is_some() || message.join_member().is_some())
        && !is_dead_letters(&delivery.id().stream)
}

fn is_lock_lost(failure: &atoll_client::Failure) -> bool {
    matches!(Refusal::of(failure), Some(Refusal::LockLost { .. }))
}

fn task_result(done: Result<Result<(), Problem>, JoinError>) -> Result<(), Problem> {
    done.map_err(|e| Problem::local("message processing", &e))?
}

/// What only one command at a time may work on. A new delivery for it means that the earlier one is
/// over.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Exclusive {
    Key(Option<u32>, Bytes),
    Offset(Option<u32>, u64),
}

impl Exclusive {
    fn of(delivery: &Delivery) -> Self {
        let (message, partition) = (delivery.message(), delivery.partition());
        match delivery.is_by_key() {
            true if message.key.is_empty() => Self::Key(partition, message.subject.clone()),
            true => Self::Key(partition, message.key.clone()),
            false => Self::Offset(partition, message.offset),
        }
    }
}

/// The offset of a message, or `PARTITION:OFFSET`.
fn place(delivery: &Delivery) -> String {
    let partition = delivery.partition().map(|it| format!("{it}:")).unwrap_or_default();
    format!("{partition}{}", delivery.message().offset)
}

impl Held for Delivery {
    fn shown(&self) -> String {
        format!("message {}", place(self))
    }

    fn valid_for(&self) -> Duration {
        self.valid_for()
    }

    async fn changed(&self, from: LeaseState) -> LeaseState {
        self.changed(from).await
    }
}

/// Runs the command for a delivery and reports the result to the stream.
struct Runner {
    /// It has the guards of the worker.
    keyspace: atoll_client::Keyspace,
    stream: String,
    /// If empty, messages are only acknowledged.
    command: Vec<OsString>,
    /// The connection settings, if the command gets them.
    variables: Vec<(&'static str, String)>,
    grace: Duration,
    /// One permit for each command that may run.
    slots: Semaphore,
    /// The number of messages whose command waits for another one to end.
    waiting: watch::Sender<usize>,
    /// Signals for the running commands.
    signals: broadcast::Sender<Signal>,
    /// No further command starts, and the grace period of the running ones has begun.
    is_stopping: watch::Sender<bool>,
    /// The commands were told to stop, so even exit code 0 does not mean that one has finished.
    is_interrupted: AtomicBool,
}

impl Runner {
    fn drain(&self) {
        self.is_stopping.send_replace(true);
        note!("atoll: draining: running commands have {:?} to finish", self.grace);
    }

    fn stop(&self, signal: Signal) {
        // In this order, so that an exit caused by the signal does not count as a result.
        self.is_stopping.send_replace(true);
        self.is_interrupted.store(true, Ordering::SeqCst);
        let _ = self.signals.send(signal);
    }

    /// Runs the command after the `earlier` task for the same [`Exclusive`] has ended its own.
    /// `replaced` changes when a later task waits for this one.
    async fn process(
        &self,
        (delivery, permit): (Delivery, Option<OwnedSemaphorePermit>),
        earlier: Option<watch::Sender<()>>,
        replaced: watch::Receiver<()>,
    ) -> Result<(), Problem> {
        let _ = tokio::time::timeout(REPORT_TIMEOUT, delivery.report_started()).await;
        let mut slot = self.slots.try_acquire().ok().filter(|_| earlier.is_none());
        if slot.is_none() {
            self.waiting.send_modify(|waiting| *waiting += 1);
            if let Some(earlier) = earlier {
                earlier.closed().await;
            }
            slot = self.slots.acquire().await.ok();
            self.waiting.send_modify(|waiting| *waiting -= 1);
        }
        let (tail, pipe) =
            StderrTail::start().map_err(|e| Problem::local("creation of a pipe", &e))?;
        let code = self.run_command(&delivery, permit, replaced, pipe).await?;
        // A worker must be able to stop while nobody reads its standard error.
        let patience = if code.is_some() { self.grace.max(SHORT_GRACE) } else { SHORT_GRACE };
        let stderr = tokio::select! {
            stderr = tail.finish() => stderr,
            () = self.wait_after_stop(patience) => Vec::new(),
        };
        drop(slot);
        // The command has the same locks, and would fail for each further message too.
        if code.is_some_and(|it| it != 0)
            && let Err(failure) = self.keyspace.confirm_guards().await
            && is_lock_lost(&failure)
        {
            delivery.forget();
            return Err(failure.into());
        }
        match code {
            Some(code) => return self.settle(delivery, code, &stderr).await,
            None if *self.is_stopping.borrow() => delivery.forget(),
            // Dropping it counts the failure, unless the stream has done so.
            None => drop(delivery),
        }
        Ok(())
    }

    /// Returns the exit code; `None` if the message was lost or the command was stopped. `permit`
    /// is given up as soon as the worker may take its next message.
    async fn run_command(
        &self,
        delivery: &Delivery,
        permit: Option<OwnedSemaphorePermit>,
        mut replaced: watch::Receiver<()>,
        stderr: PipeWriter,
    ) -> Result<Option<u8>, Problem> {
        let mut signals = self.signals.subscribe();
        let is_lost = delivery.valid_for().is_zero() || replaced.borrow().has_changed();
        let Some(mut command) =
            self.command(delivery).filter(|_| !is_lost && !*self.is_stopping.borrow())
        else {
            return Ok(None);
        };
        command.stderr(stderr);
        let input = delivery.message().body.clone();
        let mut child = SupervisedCommand::start(command, Some(input))?;
        let code = tokio::select! {
            code = child.supervise(delivery, &mut signals) => code?,
            Ok(()) = replaced.changed() => None,
            () = self.wait_after_stop(self.grace) => {
                child.end(tokio::time::sleep(self.grace.min(SHORT_GRACE))).await;
                return Ok(None);
            }
        };
        drop(permit);
        if code.is_some() && !self.is_interrupted.load(Ordering::SeqCst) {
            return Ok(code);
        }
        if code.is_none() {
            let (stream, offset) = (&self.stream, place(delivery));
            note!(
                "atoll: this worker no longer holds message {offset} of {stream}: ending its command"
            );
        }
        child.end(self.grace_period(delivery)).await;
        Ok(None)
    }

    /// Waits until the worker is stopping, and then for `time`.
    async fn wait_after_stop(&self, time: Duration) {
        drop(self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await);
        tokio::time::sleep(time).await;
    }

    /// Ends early if another command waits for this one, since the hold of its message is running.
    async fn grace_period(&self, delivery: &Delivery) {
        let is_needed = async {
            tokio::time::sleep(SHORT_GRACE).await;
            if !delivery.is_by_key() {
                drop(self.waiting.subscribe().wait_for(|waiting| *waiting > 0).await);
            }
        };
        let _ = tokio::time::timeout(self.grace, is_needed).await;
    }

    fn command(&self, delivery: &Delivery) -> Option<Command> {
        let (message, (program, args)) = (delivery.message(), self.command.split_first()?);
        let mut command = Command::new(program);
        command.args(args).envs(self.variables.iter().cloned());
        command.env("ATOLL_STREAM", &self.stream);
        command.env("ATOLL_OFFSET", message.offset.to_string());
        match delivery.partition() {
            Some(partition) => command.env("ATOLL_PARTITION", partition.to_string()),
            None => command.env_remove("ATOLL_PARTITION"),
        };
        command.env("ATOLL_FAILURES", delivery.failures().to_string());
        // Another value would keep the command from starting.
        let fits = |value: &[u8]| !value.contains(&0) && value.len() <= MESSAGE_KEY_BYTES_MAX;
        for (name, header) in [("ATOLL_SCHEDULE", SCHEDULE_HEADER), ("ATOLL_DUE", DUE_HEADER)] {
            match message.headers.iter().find(|(name, _)| name == header) {
                Some((_, value)) if fits(value) => command.env(name, OsStr::from_bytes(value)),
                _ => command.env_remove(name),
            };
        }
        for (name, value) in [("ATOLL_SUBJECT", &message.subject), ("ATOLL_KEY", &message.key)] {
            match fits(value) {
                true => command.env(name, OsStr::from_bytes(value)),
                false => command.env_remove(name),
            };
        }
        Some(command)
    }

    async fn settle(&self, delivery: Delivery, code: u8, stderr: &[u8]) -> Result<(), Problem> {
        let (stream, offset) = (&self.stream, place(&delivery));
        let settled = match code {
            0 => delivery.ack().await,
            code => {
                note!("atoll: message {offset} of {stream} failed: exit code {code}");
                delivery.nak_with_reason(None, &failure_reason(code, stderr)).await
            }
        };
        match settled {
            // All further messages would run, and then fail in the same way.
            Err(failure) if is_lock_lost(&failure) => Err(failure.into()),
            Err(failure) if failure.code == Code::PreconditionFailed => {
                note!("atoll: this worker no longer holds message {offset}: {failure}");
                Ok(())
            }
            other => Ok(other?),
        }
    }
}
