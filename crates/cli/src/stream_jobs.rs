//! `stream jobs`, `cancel`, `retry` and `purge`.

use std::ffi::OsString;
use std::time::{Duration, UNIX_EPOCH};

use atoll_client::{
    Bytes, JOBS_PER_PAGE_MAX, JobOutcome, QueuedJob, QueuedJobId, QueuedJobState, Stream, rfc3339,
};
use atoll_text::print::inert;
use clap::Args;
use serde_json::{Value, json};

use super::confirm::confirm_removal;
use super::connect::{Intent, stay_with};
use super::exit::{Ended, Problem};
use super::message::{StreamName, put_content};
use super::output::{Format, cell, id_json, inert_for_json, note, print_line, print_lines, table};
use super::text::Encoding;

#[derive(Args)]
pub(super) struct JobsArgs {
    #[command(flatten)]
    at: StreamName,
    /// Consumer name [default: the only one]
    consumer: Option<OsString>,
    /// List the jobs that are waiting, delayed, in_progress, retrying or dead
    #[arg(long, value_parser = parse_state)]
    state: Option<QueuedJobState>,
    /// Start at this job
    #[arg(long, value_name = "JOB", value_parser = parse_job, requires = "state")]
    from: Option<QueuedJobId>,
    /// List only this many jobs
    #[arg(long, short = 'n', value_name = "COUNT", requires = "state")]
    limit: Option<u64>,
}

/// Selects a job.
#[derive(Args)]
pub(super) struct JobName {
    #[command(flatten)]
    at: StreamName,
    /// Id of the job, or only its offset, such as 17, 3:17 or dead:17
    #[arg(value_parser = parse_job)]
    job: QueuedJobId,
}

#[derive(Args)]
pub(super) struct CancelArgs {
    #[command(flatten)]
    at: StreamName,
    /// Id of the job, or only its offset, such as 17, 3:17 or dead:17
    #[arg(value_parser = parse_job, required_unless_present = "job_name")]
    job: Option<QueuedJobId>,
    /// Remove the waiting job with this name instead
    #[arg(long = "name", id = "job_name", value_name = "NAME", conflicts_with = "job")]
    job_name: Option<OsString>,
    /// Also if a worker has the job; a runner then tells its handler to stop
    #[arg(long, conflicts_with = "job_name")]
    force: bool,
}

#[derive(Args)]
pub(super) struct PurgeArgs {
    #[command(flatten)]
    at: StreamName,
    /// Remove the dead letters instead
    #[arg(long)]
    dead: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) fn parse_job(text: &str) -> Result<QueuedJobId, String> {
    text.parse::<QueuedJobId>().map_err(|it| it.message)
}

fn parse_state(text: &str) -> Result<QueuedJobState, String> {
    let name = text.replace('-', "_");
    let found = QueuedJobState::ALL.iter().copied().find(|it| it.name() == name);
    found.ok_or_else(|| "use waiting, delayed, in_progress, retrying or dead".to_owned())
}

impl JobsArgs {
    pub(super) async fn run(self) -> Result<(), Problem> {
        let stream = stay_with(&self.at.stream_to(Intent::Read).await?).await?;
        let consumer = self.choose_consumer(&stream).await?;
        let Some(state) = self.state else { return self.print_counts(&stream, consumer).await };
        let encoding = self.at.text.encoding();
        let mut left = self.limit.unwrap_or(u64::MAX);
        let mut from = self.from;
        while left > 0 {
            let limit = left.min(JOBS_PER_PAGE_MAX);
            let page = stream.list_jobs(consumer.clone(), state, from, limit).await?;
            match self.at.data.format() {
                Format::Json => print_lines(
                    page.jobs.iter().map(|it| inert_for_json(&job_json(it, encoding).to_string())),
                )?,
                Format::Table => show(&page.jobs, encoding)?,
            }
            left = left.saturating_sub(page.jobs.len() as u64);
            from = page.next;
            if from.is_none() {
                break;
            }
        }
        if let Some(next) = from {
            note!("atoll: continue with --from {next}");
        }
        Ok(())
    }

    async fn choose_consumer(&self, stream: &Stream) -> Result<Bytes, Problem> {
        if let Some(name) = &self.consumer {
            return self.at.name_in(stream, name).await;
        }
        let mut all = stream.counts().await?.0.info.consumers;
        if all.len() > 1 {
            let names: Vec<_> = all.iter().map(|it| Encoding::Plain.show(&it.name)).collect();
            return Err(Problem::usage(format!("name one of the consumers: {}", names.join(", "))));
        }
        // A work stream without consumers shows its jobs under any name.
        Ok(all.pop().map(|it| it.name).unwrap_or_default())
    }

    async fn print_counts(&self, stream: &Stream, consumer: Bytes) -> Result<(), Problem> {
        let counts = stream.count_jobs(consumer).await?;
        let mut object = json!({});
        let mut parts = Vec::new();
        for &state in QueuedJobState::ALL {
            object[state.name()] = json!(counts.of(state));
            parts.push(format!("{} {}", counts.of(state), state.name()));
        }
        self.at.data.format().print(object, parts.join(", "))
    }
}

impl CancelArgs {
    pub(super) async fn run(self) -> Result<Ended, Problem> {
        let Self { at, job, job_name, force } = self;
        let stream = at.stream().await?;
        if let Some(job) = job {
            let outcome = if force {
                stream.force_cancel_job(job).await?
            } else {
                stream.cancel_job(job).await?
            };
            return JobName { at, job }.print(outcome, "is cancelled");
        }
        let encoding = at.text.encoding();
        let name = encoding.decode(job_name.unwrap_or_default())?;
        let shown = encoding.show(&name);
        let (outcome, text) = match stream.cancel_named_job(name).await? {
            done @ JobOutcome::Done(job) => return JobName { at, job }.print(done, "is cancelled"),
            JobOutcome::InProgress => {
                ("in_progress", format!("too late: a worker has job {shown}"))
            }
            _ => ("gone", format!("too late: no job with the name {shown} waits")),
        };
        at.data.format().print(json!({ "outcome": outcome, "job": null }), text)?;
        Ok(Ended::ConditionsFailed)
    }
}

impl JobName {
    pub(super) async fn retry(self) -> Result<Ended, Problem> {
        let outcome = self.at.stream().await?.run_job_now(self.job).await?;
        self.print(outcome, "is due now")
    }

    fn print(&self, outcome: JobOutcome, done: &str) -> Result<Ended, Problem> {
        let job = if let JobOutcome::Done(id) = outcome { id } else { self.job };
        let (name, text) = match outcome {
            JobOutcome::Done(_) => ("done", format!("job {job} {done}")),
            JobOutcome::InProgress => ("in_progress", format!("too late: a worker has job {job}")),
            _ => ("gone", format!("too late: job {job} is finished, cancelled or has a new id")),
        };
        self.at.data.format().print(json!({ "outcome": name, "job": job.to_string() }), text)?;
        Ok(if outcome.is_done() { Ended::Success } else { Ended::ConditionsFailed })
    }
}

impl PurgeArgs {
    pub(super) async fn run(self) -> Result<(), Problem> {
        let noun = if self.dead { "dead letters" } else { "jobs" };
        confirm_removal(
            &format!("the {noun} of stream {} for all consumers", self.at.shown()),
            self.yes,
        )?;
        let stream = self.at.stream().await?;
        let count =
            if self.dead { stream.purge_dead_jobs().await? } else { stream.purge_jobs().await? };
        let text = format!("{count} {noun} removed");
        self.at.data.format().print(json!({ "purged": count }), text)?;
        if !self.dead {
            note_held_jobs(&stream).await;
        }
        Ok(())
    }
}

/// Says which jobs a purge has left. The purge has succeeded even if they can't be counted.
async fn note_held_jobs(stream: &Stream) {
    let consumers = match stream.counts().await {
        Ok((total, _)) => total.info.consumers,
        Err(failure) => {
            note!("atoll: the jobs that workers still have were not counted: {failure}");
            return;
        }
    };
    for consumer in consumers.iter().filter(|it| it.held > 0) {
        let name = Encoding::Plain.show(&consumer.name);
        note!(
            "atoll: {} jobs are left with the workers of consumer {name}. To remove those that \
             have not begun, run `atoll stream pause`, purge again, and run `atoll stream resume`",
            consumer.held
        );
    }
}

fn show(jobs: &[QueuedJob], encoding: Encoding) -> Result<(), Problem> {
    if jobs.is_empty() {
        return Ok(());
    }
    let time = |ms| rfc3339(UNIX_EPOCH + Duration::from_millis(ms));
    let mut rows = table(["job", "name", "failed tries", "next", "worker", "body"]);
    for job in jobs {
        let due = job.due_at_ms.map(time);
        let mut worker = job.worker.map(|it| format!("session {}", it.0)).unwrap_or_default();
        worker.extend(job.worker_host.iter().map(|host| format!(" at {}", inert(host))));
        worker.extend(job.started_at_ms.map(|ms| format!(" since {}", time(ms))));
        let (body, _) = cell(&job.message.body, encoding);
        rows.add_row([
            job.id.to_string(),
            job.message.job_name().map(|it| inert(&cell(it, encoding).0)).unwrap_or_default(),
            job.failures.to_string(),
            due.unwrap_or_default(),
            worker,
            inert(&body),
        ]);
    }
    print_line(rows)?;
    // Errors are too long for a column. Their lines are indented, so none looks like another job's.
    print_lines(jobs.iter().filter_map(|job| {
        let error = inert(job.last_error.as_deref()?).replace('\n', "\n    ");
        Some(format!("job {} failed: {error}", job.id))
    }))
}

fn job_json(job: &QueuedJob, encoding: Encoding) -> Value {
    let message = &job.message;
    let mut object = json!({
        "job": job.id.to_string(),
        "state": job.state.name(),
        "failures": job.failures,
        "last_error": job.last_error,
        "appended_at_ms": message.appended_at.0,
        "due_at_ms": job.due_at_ms,
        "worker": job.worker.map(|it| id_json(it.0)),
        "worker_host": job.worker_host,
        "started_at_ms": job.started_at_ms,
    });
    put_content(&mut object, message, encoding);
    if let Some(name) = message.job_name() {
        encoding.put_json(&mut object, "name", name);
    }
    object
}
