//! `stream`: manages, writes and reads durable streams. `stream consume` is in `consume.rs`.

use std::ffi::OsString;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_api::{dead_letters_of, is_dead_letters};
use atoll_client::{Code, Retention, Stream, StreamOptions, StreamStatus, StreamUpdate};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::confirm::confirm_removal;
use super::connect::{DataArgs, Intent};
use super::consume::ConsumeArgs;
use super::exit::{Ended, Problem};
use super::message::{Start, StreamName, count_limit, limit_or_none, millis, print, rfc3339};
use super::output::{Format, Printer, note, print_line, print_lines, table};
use super::stream_controls::{
    self, ConsumerName, LimitArgs, PauseArgs, ScheduleArgs, ScheduleName, SchedulesArgs,
};
use super::stream_jobs::{CancelArgs, JobName, JobsArgs, PurgeArgs};
use super::stream_publish::PublishArgs;
use super::text::{Encoding, TextArgs};
use atoll_text::quantity;

/// `atoll stream`.
#[derive(Args)]
pub struct StreamArgs {
    #[command(subcommand)]
    command: StreamCommand,
}

#[derive(Subcommand)]
enum StreamCommand {
    /// Create a stream
    Create(CreateArgs),
    /// Change the limits of a stream
    Update(UpdateArgs),
    /// Replace the subjects whose messages are appended to a stream
    SetSubjects {
        #[command(flatten)]
        at: StreamName,
        /// Patterns, for example 'orders.>'
        #[arg(value_name = "PATTERN", value_delimiter = ',', required_unless_present = "none")]
        subjects: Vec<String>,
        /// Remove all subjects
        #[arg(long, conflicts_with = "subjects")]
        none: bool,
    },
    /// Append a message, or one for each line of standard input
    Publish(PublishArgs),
    /// Print messages in order
    Read(ReadArgs),
    /// Consume messages: run a command for each, or print them
    Consume(ConsumeArgs),
    /// Stop the deliveries to a consumer; messages in progress finish
    Pause(PauseArgs),
    /// End the pause of a consumer
    Resume(ConsumerName),
    /// Limit the messages in progress and the rate of a consumer, over all its workers
    Limit(LimitArgs),
    /// Publish a message at an interval or by a cron expression
    Schedule(ScheduleArgs),
    /// List the schedules of a stream
    Schedules(SchedulesArgs),
    /// Stop a schedule until resume-schedule
    PauseSchedule(ScheduleName),
    /// Continue a paused schedule from the present
    ResumeSchedule(ScheduleName),
    /// Publish the message of a schedule now
    RunSchedule(ScheduleName),
    /// Count a consumer's jobs by state, or list those of one state with their last errors
    Jobs(JobsArgs),
    /// Remove a job that no worker has, or a dead letter
    Cancel(CancelArgs),
    /// Retry a dead letter, or end the delay or backoff of a job
    Retry(JobName),
    /// Make a delayed job due now; the same as retry
    RunNow(JobName),
    /// Remove all jobs that no worker has, or all dead letters
    Purge(PurgeArgs),
    /// Move dead letters back to their stream, each for the consumer at which it failed
    Redrive {
        #[command(flatten)]
        at: StreamName,
        /// Move only this many, the oldest first
        #[arg(long, short = 'n', value_name = "COUNT")]
        limit: Option<u64>,
    },
    /// Show the size of a stream, and the status of its consumers and schedules
    Info(StreamName),
    /// List streams
    List {
        #[command(flatten)]
        data: DataArgs,
        #[command(flatten)]
        text: TextArgs,
    },
    /// Delete a stream with its messages, or one of its consumers or schedules
    Delete {
        #[command(flatten)]
        at: StreamName,
        /// Delete only this consumer
        #[arg(long, value_name = "CONSUMER")]
        consumer: Option<OsString>,
        /// Delete only this schedule
        #[arg(long, value_name = "SCHEDULE", conflicts_with = "consumer")]
        schedule: Option<OsString>,
        /// Do not ask for confirmation if messages or dead letters would be lost
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Args)]
struct CreateArgs {
    #[command(flatten)]
    at: StreamName,
    /// Work queue: keep messages until all consumers acknowledge them; reject new ones when full
    #[arg(long, conflicts_with = "max_age")]
    work: bool,
    /// Maximum age of retained messages, for example 12h or 7d
    #[arg(long, value_name = "AGE", value_parser = quantity::duration)]
    max_age: Option<Duration>,
    /// Maximum size of the stream, for example 10GiB; at the default, messages are refused rather than
    /// lost to a consumer
    #[arg(long, value_name = "BYTES", default_value = "1GiB", value_parser = quantity::bytes)]
    max_bytes: u64,
    /// Maximum number of retained messages
    #[arg(long, value_name = "COUNT")]
    max_messages: Option<u64>,
    /// Append the messages published to these subjects, for example 'orders.>'
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    subjects: Vec<String>,
    /// Spread the messages over this many shards by their key, 1 to 256; limits apply to each
    #[arg(long, value_name = "COUNT", conflicts_with = "subjects")]
    partitions: Option<u32>,
}

#[derive(Args)]
struct UpdateArgs {
    #[command(flatten)]
    at: StreamName,
    /// Maximum age of retained messages, for example 12h or 7d, or none
    #[arg(long, value_name = "AGE", value_parser = age_limit)]
    max_age: Option<u64>,
    /// Maximum size of the stream, for example 10GiB
    #[arg(long, value_name = "BYTES", value_parser = quantity::bytes)]
    max_bytes: Option<u64>,
    /// Maximum number of retained messages, or none
    #[arg(long, value_name = "COUNT", value_parser = count_limit)]
    max_messages: Option<u64>,
    /// Do not ask for confirmation if the stream holds more than the new limits allow
    #[arg(long)]
    yes: bool,
}

#[derive(Args)]
struct ReadArgs {
    #[command(flatten)]
    at: StreamName,
    /// Start at this offset, or at a position that an earlier read has printed [default: the first
    /// message]
    #[arg(long, value_name = "OFFSET", value_parser = Start::parse, conflicts_with = "since")]
    from: Option<Start>,
    /// Start at the first message newer than this, for example 30m or 1h
    #[arg(long, value_name = "AGE", value_parser = quantity::time)]
    since: Option<Duration>,
    /// Start at the first message appended at or after this time (RFC 3339)
    #[arg(long, value_name = "TIME", value_parser = rfc3339, conflicts_with_all = ["from", "since"])]
    since_time: Option<SystemTime>,
    /// Wait for new messages
    #[arg(long, short = 'f')]
    follow: bool,
    /// Go on if the stream's limits have taken the next messages, instead of failing
    #[arg(long)]
    skip_removed: bool,
    /// Exit after this many messages
    #[arg(long, short = 'n', value_name = "COUNT")]
    limit: Option<u64>,
}

impl StreamArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        match self.command {
            StreamCommand::Create(args) => args.run().await?,
            StreamCommand::Update(args) => args.run().await?,
            StreamCommand::Redrive { at, limit } => {
                let count = at.stream().await?.redrive(limit).await?;
                let text = format!("{count} dead letters moved back");
                at.data.format().print(json!({ "redriven": count }), text)?;
            }
            StreamCommand::SetSubjects { at, subjects, none: _ } => {
                at.stream().await?.set_subjects(&subjects).await?;
            }
            StreamCommand::Publish(args) => args.run().await?,
            StreamCommand::Read(args) => args.run().await?,
            StreamCommand::Consume(args) => return args.run().await,
            StreamCommand::Pause(args) => args.run().await?,
            StreamCommand::Resume(consumer) => consumer.resume().await?,
            StreamCommand::Limit(args) => args.run().await?,
            StreamCommand::Schedule(args) => args.run().await?,
            StreamCommand::Schedules(args) => args.run().await?,
            StreamCommand::PauseSchedule(schedule) => schedule.pause().await?,
            StreamCommand::ResumeSchedule(schedule) => schedule.resume().await?,
            StreamCommand::RunSchedule(schedule) => schedule.run().await?,
            StreamCommand::Jobs(args) => args.run().await?,
            StreamCommand::Cancel(args) => return args.run().await,
            StreamCommand::Retry(job) | StreamCommand::RunNow(job) => return job.retry().await,
            StreamCommand::Purge(args) => args.run().await?,
            StreamCommand::Info(at) => print_info(&at).await?,
            StreamCommand::List { data, text } => {
                let names = data.keyspace_to(Intent::Read).await?.streams().await?;
                print_lines(names.iter().map(|name| match data.format() {
                    Format::Table => text.encoding().show(name),
                    Format::Json => text.encoding().object(&[("stream", name)]).to_string(),
                }))?;
            }
            StreamCommand::Delete { at, consumer, schedule, yes } => {
                let stream = at.stream().await?;
                match (consumer, schedule) {
                    (Some(name), _) => {
                        stream.delete_consumer(at.name_in(&stream, &name).await?).await?
                    }
                    (_, Some(name)) => {
                        stream.delete_schedule(at.name_in(&stream, &name).await?).await?
                    }
                    (None, None) => {
                        if !yes && let count @ 1.. = count_with_dead_letters(&stream).await? {
                            let what = format!("stream {} with its {count} messages", at.shown());
                            confirm_removal(&what, false)?;
                        }
                        stream.delete().await?
                    }
                }
            }
        }
        Ok(Ended::Success)
    }
}

impl CreateArgs {
    async fn run(self) -> Result<(), Problem> {
        if self.max_messages == Some(0) || self.max_age == Some(Duration::ZERO) {
            return Err(Problem::usage("--max-messages and --max-age must be greater than 0"));
        }
        let options = StreamOptions {
            retention: if self.work { Retention::Work } else { Retention::Limits },
            max_age_ms: self.max_age.map(millis),
            max_bytes: self.max_bytes,
            max_messages: self.max_messages,
        };
        let stream = self.at.new_stream().await?;
        match self.partitions {
            Some(count) => stream.create_with_partitions(options, count).await?,
            None => stream.create_with_subjects(options, &self.subjects).await?,
        }
        let text = format!("created stream {}", self.at.shown());
        self.at.data.format().print(json!({ "created": self.at.shown() }), text)
    }
}

impl UpdateArgs {
    async fn run(self) -> Result<(), Problem> {
        let mut update = StreamUpdate::default();
        update.max_age_ms = self.max_age;
        update.max_bytes = self.max_bytes;
        update.max_messages = self.max_messages;
        if update == StreamUpdate::default() {
            return Err(Problem::usage("give --max-age, --max-bytes or --max-messages"));
        }
        let stream = self.at.stream().await?;
        if !self.yes && self.removes_messages(&stream).await? {
            confirm_removal("the oldest messages, which exceed the new limit", false)?;
        }
        stream.update(update).await?;
        let text = format!("updated stream {}", self.at.shown());
        self.at.data.format().print(json!({ "updated": self.at.shown() }), text)
    }

    async fn removes_messages(&self, stream: &Stream) -> Result<bool, Problem> {
        let (whole, partitions) = stream.counts().await?;
        // The limits apply to each partition.
        let parts = if partitions.is_empty() { vec![whole] } else { partitions };
        // A limit of 0 is no limit, and a work stream over its limit only refuses new messages.
        let exceeds = |held, limit: Option<u64>| limit.is_some_and(|it| it > 0 && held > it);
        let mut plain = parts.iter().filter(|it| it.info.options.retention != Retention::Work);
        Ok(plain.any(|it| {
            exceeds(it.info.bytes, self.max_bytes) || exceeds(it.messages, self.max_messages)
        }))
    }
}

fn age_limit(text: &str) -> Result<u64, String> {
    limit_or_none(text, quantity::duration(text).map(millis))
}

impl ReadArgs {
    async fn run(self) -> Result<(), Problem> {
        let mut read = self.at.stream_to(Intent::Read).await?.read();
        let reads_part = self.from.is_some() || self.limit.is_some();
        read = match self.from {
            Some(Start::Offset(offset)) => read.from(offset),
            Some(Start::Position(position)) => read.resume(position),
            None => read,
        };
        if let Some(age) = self.since {
            read = read.since(age);
        }
        if let Some(time) = self.since_time {
            read = read.since_time(time);
        }
        if self.follow {
            read = read.follow();
        }
        if self.skip_removed {
            read = read.skip_removed();
        }
        let mut reader = read.start();
        let (mut skipped, mut stopped_at) = (0, None);
        let mut left = self.limit.unwrap_or(u64::MAX);
        while left > 0 {
            let Some(page) = reader.next_page().await else { break };
            let (page, _) = page?;
            if reader.skipped() > skipped {
                let missed = reader.skipped() - skipped;
                note!("atoll: {missed} messages were removed before they were read");
                skipped = reader.skipped();
            }
            let mut printer = Printer::new();
            for message in page.messages {
                let (encoding, partition) = (self.at.text.encoding(), reader.partition());
                print(&mut printer, (&message, partition), encoding, self.at.data.format())?;
                left -= 1;
                if left == 0 {
                    stopped_at = Some((partition, message.offset + 1));
                    break;
                }
            }
            printer.flush()?;
        }
        let has_partitions = reader.partition().is_some();
        if let Some(position) = reader.position().filter(|_| reads_part || has_partitions) {
            let position =
                stopped_at.into_iter().fold(position, |it, (at, next)| it.with_next(at, next));
            note!("atoll: continue with --from {position}");
        }
        Ok(())
    }
}

async fn print_info(at: &StreamName) -> Result<(), Problem> {
    let stream = at.stream_to(Intent::Read).await?;
    let ((total, partitions), controls) = (stream.counts().await?, stream.controls().await?);
    let (subjects, encoding) = (stream.subjects(), at.text.encoding());
    let dead_letters = count_dead_letters(&stream).await?;
    if at.data.format() == Format::Json {
        let mut info = info_json(&total, &partitions, &subjects, encoding);
        stream_controls::add_json(&controls, encoding, &mut info);
        info["dead_letters"] = json!(dead_letters);
        return print_line(info);
    }
    show(&at.shown(), &total, &partitions, &subjects, encoding)?;
    stream_controls::show(&controls, encoding)?;
    if let Some(count @ 1..) = dead_letters {
        let name = Encoding::Plain.show(&dead_letters_of(stream.name()));
        print_line(format!("dead letters: {count} in {name}"))?;
    }
    Ok(())
}

/// A stream that is missing counts as empty, so that a delete can finish an interrupted one.
async fn count_with_dead_letters(stream: &Stream) -> Result<u64, Problem> {
    match stream.counts().await {
        Ok((total, _)) => Ok(total.messages + count_dead_letters(stream).await?.unwrap_or(0)),
        Err(failure) if failure.code == Code::NotFound => Ok(0),
        Err(failure) => Err(failure.into()),
    }
}

/// `None` for a stream of dead letters, or if the user may not read them.
async fn count_dead_letters(stream: &Stream) -> Result<Option<u64>, Problem> {
    if is_dead_letters(stream.name()) {
        return Ok(None);
    }
    match stream.keyspace().stream(dead_letters_of(stream.name())).counts().await {
        Ok((total, _)) => Ok(Some(total.messages)),
        Err(failure) if failure.code == Code::NotFound => Ok(Some(0)),
        Err(failure) if failure.code == Code::PermissionDenied => Ok(None),
        Err(failure) => Err(failure.into()),
    }
}

fn info_json(
    status: &StreamStatus,
    partitions: &[StreamStatus],
    subjects: &[String],
    encoding: Encoding,
) -> Value {
    let info = &status.info;
    let consumer = |consumer: &atoll_client::ConsumerInfo| {
        let mut object = json!({
            "cursor": consumer.cursor,
            "waiting": consumer.waiting,
            "held": consumer.held,
            "retrying": consumer.paused,
            "paused": consumer.paused,
            "delayed": consumer.delayed,
            "spent": consumer.spent,
            "lost": consumer.lost,
            "failures": consumer.failures,
            "workers": consumer.workers,
            "tries": consumer.tries,
            "hold_ms": consumer.hold_ms,
            "by_key": consumer.by_key,
        });
        encoding.put_json(&mut object, "name", &consumer.name);
        object
    };
    let mut object = json!({
        "work": info.options.retention == Retention::Work,
        "max_age_ms": info.options.max_age_ms,
        "max_bytes": info.options.max_bytes,
        "max_messages": info.options.max_messages,
        "subjects": subjects,
        "first": info.first,
        "next": info.next,
        "messages": status.messages,
        "bytes": info.bytes,
        "oldest_ms": info.oldest.map(|at| at.0),
        "consumers": info.consumers.iter().map(consumer).collect::<Vec<_>>(),
    });
    if !partitions.is_empty() {
        object["partitions"] =
            partitions.iter().map(|it| info_json(it, &[], &[], encoding)).collect();
    }
    object
}

fn show(
    name: &str,
    status: &StreamStatus,
    partitions: &[StreamStatus],
    subjects: &[String],
    encoding: Encoding,
) -> Result<(), Problem> {
    let (info, count) = (&status.info, status.messages);
    let kind = match info.options.retention {
        Retention::Work => "work stream",
        Retention::Limits => "stream",
    };
    let range = match count {
        _ if !partitions.is_empty() => format!("{} partitions", partitions.len()),
        0 => format!("next offset {}", info.next),
        _ => format!("offsets {} to {}", info.first, info.next - 1),
    };
    print_line(format!(
        "{kind} {name}: {count} messages, {} bytes of at most {}, {range}",
        info.bytes,
        info.options.max_bytes.saturating_mul(partitions.len().max(1) as u64)
    ))?;
    if let Some(oldest) = info.oldest {
        let age = (UNIX_EPOCH + Duration::from_millis(oldest.0)).elapsed().unwrap_or_default();
        print_line(format!("oldest message: {}s ago", age.as_secs()))?;
    }
    if !subjects.is_empty() {
        print_line(format!("subjects: {}", subjects.join(", ")))?;
    }
    if !partitions.is_empty() {
        let mut rows = table(["partition", "messages", "bytes", "first", "next"]);
        for (at, StreamStatus { info, messages, .. }) in (0..).zip(partitions) {
            rows.add_row([at, *messages, info.bytes, info.first, info.next].map(|n| n.to_string()));
        }
        print_line(rows)?;
    }
    if info.consumers.is_empty() {
        return Ok(());
    }
    let mut rows = table([
        "consumer", "workers", "waiting", "held", "delayed", "retrying", "spent", "failures",
        "lost",
    ]);
    for consumer in &info.consumers {
        let numbers = [
            consumer.workers,
            consumer.waiting,
            consumer.held,
            consumer.delayed,
            consumer.paused,
            consumer.spent,
            consumer.failures,
            consumer.lost,
        ];
        let name = std::iter::once(encoding.show(&consumer.name));
        rows.add_row(name.chain(numbers.into_iter().map(|n| n.to_string())));
    }
    print_line(rows)
}
