//! `stream publish`: appends one message, or the lines of standard input.

use std::ffi::OsString;
use std::time::{Duration, SystemTime};

use atoll_client::{
    Bytes, Code, Failure, Happened, NamedJob, NewMessage, PublishedJob, QueuedJobId, Stream,
};
use atoll_text::quantity;
use clap::Args;
use serde_json::json;

use super::connect::{Intent, stay_with};
use super::exit::Problem;
use super::input_lines::{InputLines, LineArgs, read_stdin};
use super::message::{StreamName, header, millis, rfc3339};
use super::output::{Format, note};

#[derive(Args)]
pub(super) struct PublishArgs {
    #[command(flatten)]
    at: StreamName,
    /// Message body [default: read from standard input]
    #[arg(conflicts_with = "lines")]
    body: Option<OsString>,
    /// Publish each line of standard input as a message; --hex and --base64 decode each line
    #[arg(long, conflicts_with = "id")]
    lines: bool,
    #[command(flatten)]
    line_options: LineArgs,
    /// Deduplication id; a message with the same id within two minutes is not appended again
    #[arg(long)]
    id: Option<OsString>,
    /// Ordering key, used by consumers with --by-key; selects the partition
    #[arg(long)]
    key: Option<OsString>,
    /// Message subject
    #[arg(long)]
    subject: Option<OsString>,
    /// Message header; may be repeated
    #[arg(long = "header", short = 'H', value_name = "NAME=VALUE")]
    headers: Vec<String>,
    /// Delay delivery to consumers, for example 30s or 2h
    #[arg(long, value_name = "TIME", value_parser = quantity::time)]
    delay: Option<Duration>,
    /// Delay delivery until this time (RFC 3339)
    #[arg(long = "at", value_name = "TIME", value_parser = rfc3339)]
    #[arg(conflicts_with_all = ["delay", "lines"])]
    due: Option<SystemTime>,
    /// Name of the job; it replaces a waiting job of this name, and stream cancel --name removes it
    #[arg(long = "name", id = "job_name", value_name = "NAME", conflicts_with = "lines")]
    job_name: Option<OsString>,
    /// If a job of this name waits, keep it and add none
    #[arg(long, requires = "job_name")]
    keep_existing: bool,
    /// Print only the id of the job, for stream cancel and stream retry
    #[arg(long, conflicts_with = "lines")]
    print_job: bool,
}

impl PublishArgs {
    pub(super) async fn run(self) -> Result<(), Problem> {
        if self.id.as_ref().is_some_and(|id| id.is_empty()) {
            return Err(Problem::usage("--id is empty, so a retry would not be detected"));
        }
        let (mut stream, mut other) = self.at.candidates(Intent::Change).await?;
        if self.lines {
            stream = stay_with(&stream).await?;
            other = other.map(|it| stream.keyspace().stream(it.name().clone()));
        }
        let encoding = self.at.text.encoding();
        let name = self.job_name.as_ref().map(|it| encoding.decode(it)).transpose()?;
        let keeps_existing = self.keep_existing;
        let mut publisher = Publisher { stream, other, due: self.due, name, keeps_existing };
        let part = |given: &Option<OsString>| match given {
            Some(given) => encoding.decode(given),
            None => Ok(Bytes::new()),
        };
        let template = NewMessage {
            subject: part(&self.subject)?,
            key: part(&self.key)?,
            id: Some(part(&self.id)?).filter(|id| !id.is_empty()),
            headers: self.headers.iter().map(|text| header(text)).collect::<Result<_, _>>()?,
            body: Bytes::new(),
            delay_ms: self.delay.map_or(0, millis),
        };
        if self.lines {
            let input = self.line_options.open(encoding)?;
            return publish_lines(&mut publisher, &template, input, self.at.data.format()).await;
        }
        let body = match &self.body {
            Some(body) => encoding.decode(body)?,
            None => read_stdin()?,
        };
        let message = NewMessage { body, ..template };
        publisher.publish(&[message]).await?.into_iter().try_for_each(|it| self.print(it))
    }

    fn print(&self, published: PublishedJob) -> Result<(), Problem> {
        let PublishedJob { id, duplicate, .. } = published;
        let QueuedJobId { partition, offset, .. } = id;
        let job = id.to_string();
        let mut object = json!({ "offset": offset, "duplicate": duplicate, "job": job });
        let mut text =
            format!("offset {offset}{}", if duplicate { ", published before" } else { "" });
        if let Some(partition) = partition {
            object["partition"] = json!(partition);
            text = format!("partition {partition}, {text}");
        }
        if duplicate && self.print_job {
            let repeated = if self.keep_existing { "name or id" } else { "id" };
            note!("atoll: this {repeated} was published before, as job {job}, so no job was added");
        }
        self.at.data.format().print(object, if self.print_job { job } else { text })
    }
}

/// A user who may only write learns from the first publish which of two names exists.
struct Publisher {
    stream: Stream,
    other: Option<Stream>,
    due: Option<SystemTime>,
    name: Option<Bytes>,
    keeps_existing: bool,
}

impl Publisher {
    async fn publish(&mut self, messages: &[NewMessage]) -> Result<Vec<PublishedJob>, Failure> {
        let first = self.send(messages).await;
        let is_wrong_name = first.as_ref().is_err_and(|it| {
            it.happened == Happened::No
                && matches!(it.code, Code::NotFound | Code::PermissionDenied)
        });
        let Some(other) = self.other.take().filter(|_| is_wrong_name) else { return first };
        self.stream = other;
        match self.send(messages).await {
            Err(failure) if failure.code == Code::PermissionDenied => first,
            second => second,
        }
    }

    async fn send(&self, messages: &[NewMessage]) -> Result<Vec<PublishedJob>, Failure> {
        if self.due.is_none() && self.name.is_none() {
            return self.stream.publish_jobs(messages.to_vec()).await;
        }
        let mut all = Vec::new();
        for message in messages {
            all.push(self.send_job(message.clone()).await?);
        }
        Ok(all)
    }

    async fn send_job(&self, message: NewMessage) -> Result<PublishedJob, Failure> {
        match (&self.name, self.due) {
            (Some(name), due) => {
                let job = due.into_iter().fold(NamedJob::new(name.clone(), message), NamedJob::at);
                let job = if self.keeps_existing { job.keep_existing() } else { job };
                self.stream.publish_named_job(job).await
            }
            (None, Some(due)) => self.stream.publish_job_at(message, due).await,
            (None, None) => self.stream.publish_job(message).await,
        }
    }
}

/// Publishes in batches and in order, up to the end or a malformed line.
async fn publish_lines(
    publisher: &mut Publisher,
    template: &NewMessage,
    mut input: InputLines,
    format: Format,
) -> Result<(), Problem> {
    const LINES: usize = 500;
    const BYTES: u64 = 1 << 19;
    let (mut batch, mut bytes, mut count) = (Vec::new(), 0, 0_u64);
    loop {
        let line = input.next_line();
        let is_last = !matches!(line, Ok(Some(_)));
        if let Ok(Some(Some(body))) = &line {
            let message = NewMessage { body: body.clone(), ..template.clone() };
            bytes += message.cost();
            batch.push(message);
        }
        // The next read may block for any time, as after `tail -f`.
        let is_drained = is_last || !input.has_line_ready();
        if batch.len() >= LINES || bytes >= BYTES || (is_drained && !batch.is_empty()) {
            count += batch.len() as u64;
            bytes = 0;
            // Publish one by one, so that only an oversized message is rejected.
            if batch.iter().map(NewMessage::cost).sum::<u64>() > BYTES * 2 {
                for message in std::mem::take(&mut batch) {
                    publisher.publish(&[message]).await?;
                }
            } else {
                publisher.publish(&std::mem::take(&mut batch)).await?;
            }
        }
        if is_last {
            line.map_err(|problem| problem.with(&format!("; {count} messages are published")))?;
            break;
        }
    }
    format.print(json!({ "published": count }), format!("{count} messages published"))
}
