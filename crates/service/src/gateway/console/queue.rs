//! Lists and changes the jobs and the schedules of a stream. The page draws both lists alike, from
//! titles, cells and actions.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use atoll_api::{dead_letters_of, is_dead_letters};
use atoll_client::json::describe_timing;
use atoll_client::{
    Action, Code, Failure, JobOutcome, QueuedJob, QueuedJobId, QueuedJobState, ScheduleStatus,
    Stream, rfc3339,
};
use axum::extract::State;
use axum::response::Json;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::ApiError;
use super::escape::{escape, preview, unescape};
use super::keys::PAGE_ROWS;
use super::{ConsoleUser, Live};

#[derive(Deserialize)]
pub(super) struct Selection {
    keyspace: String,
    stream: String,
    /// By default the first one.
    consumer: Option<String>,
    /// `schedules`, or a state. Otherwise the last state that has jobs is shown, so failures come first.
    #[serde(default)]
    show: String,
    /// The `next` of the previous page.
    from: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct ActionRequest {
    keyspace: String,
    stream: String,
    action: Change,
}

/// A change, with the id of its job or the name of its schedule.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Change {
    Cancel(String),
    ForceCancel(String),
    RunNow(String),
    Purge,
    PurgeDead,
    PauseSchedule(String),
    ResumeSchedule(String),
    RunSchedule(String),
}

pub(super) async fn list(
    State(live): State<Arc<Live>>,
    caller: ConsoleUser,
    Json(selection): Json<Selection>,
) -> Result<Json<Value>, ApiError> {
    let stream = caller.stream(&selection.keyspace, unescape(&selection.stream)?, Action::Read)?;
    let _permit = live.reads.acquire().await;
    if selection.show != "schedules" {
        return list_jobs(&stream, &selection).await.map(Json);
    }
    let after = unescape(&selection.from.unwrap_or_default())?;
    let page = stream.schedules(after, PAGE_ROWS as u64).await?;
    Ok(Json(json!({
        "heading": format!("Schedules of {} ({})", escape(stream.name()), page.total),
        "titles": ["Schedule", "When", "Next", "Published", "Skipped", "Problem"],
        "rows": page.schedules.iter().map(schedule_row).collect::<Value>(),
        "next": page.next.as_deref().map(escape),
    })))
}

/// Makes a change, and returns a sentence about its result.
pub(super) async fn act(
    caller: ConsoleUser,
    Json(request): Json<ActionRequest>,
) -> Result<Json<String>, ApiError> {
    let stream = caller.stream(&request.keyspace, unescape(&request.stream)?, Action::ReadWrite)?;
    Ok(Json(match request.action {
        Change::Cancel(job) => describe(stream.cancel_job(job.parse()?).await?, "is cancelled"),
        Change::ForceCancel(job) => {
            describe(stream.force_cancel_job(job.parse()?).await?, "is cancelled")
        }
        Change::RunNow(job) => describe(stream.run_job_now(job.parse()?).await?, "is due now"),
        Change::Purge => {
            let count = stream.purge_jobs().await?;
            format!("Jobs removed: {count}.")
        }
        Change::PurgeDead => {
            let count = stream.purge_dead_jobs().await?;
            format!("Dead letters removed: {count}.")
        }
        Change::PauseSchedule(name) => {
            stream.pause_schedule(unescape(&name)?).await?;
            format!("Schedule {name} is paused.")
        }
        Change::ResumeSchedule(name) => {
            stream.resume_schedule(unescape(&name)?).await?;
            format!("Schedule {name} is resumed.")
        }
        Change::RunSchedule(name) => {
            stream.run_schedule(unescape(&name)?).await?;
            format!("Schedule {name} has published its message.")
        }
    }))
}

/// Needs no further check, because dead letters have the permissions of their stream.
pub(super) async fn count_dead_letters(stream: &Stream) -> Result<u64, Failure> {
    if is_dead_letters(stream.name()) {
        return Ok(0);
    }
    match stream.keyspace().stream(dead_letters_of(stream.name())).counts().await {
        Ok((total, _)) => Ok(total.messages),
        Err(failure) if failure.code == Code::NotFound => Ok(0),
        Err(failure) => Err(failure),
    }
}

async fn list_jobs(stream: &Stream, selection: &Selection) -> Result<Value, ApiError> {
    let consumers = stream.counts().await?.0.info.consumers;
    let consumer = match &selection.consumer {
        Some(name) => unescape(name)?,
        None => consumers.first().map(|it| it.name.clone()).unwrap_or_default(),
    };
    let counts = stream.count_jobs(consumer.clone()).await?;
    let all = QueuedJobState::ALL;
    let chosen = all.iter().copied().find(|it| it.name() == selection.show);
    let last_used = all.iter().copied().rfind(|it| counts.of(*it) > 0);
    let state = chosen.or(last_used).unwrap_or(QueuedJobState::Waiting);
    let from = selection.from.as_deref().map(str::parse::<QueuedJobId>).transpose()?;
    let page = stream.list_jobs(consumer.clone(), state, from, PAGE_ROWS as u64).await?;

    let mut links = Vec::new();
    for &one in all {
        let label = format!("{} {}", counts.of(one), one.name().replace('_', " "));
        links.push(json!([label, { "show": one.name() }]));
    }
    for other in consumers.iter().filter(|it| it.name != consumer) {
        let name = escape(&other.name);
        links.push(json!([format!("Consumer {name}"), { "consumer": name }]));
    }
    let mut heading = format!("Jobs of {}", escape(stream.name()));
    if !consumer.is_empty() {
        heading = format!("{heading} for {}", escape(&consumer));
    }
    // The page is about one consumer, but a job is removed from the stream.
    let scope = if consumers.len() > 1 { " for all consumers" } else { "" };
    let purge = match state {
        QueuedJobState::Dead => {
            ("Purge dead letters of all consumers".to_owned(), Change::PurgeDead)
        }
        _ => (format!("Purge all waiting, delayed and retrying jobs{scope}"), Change::Purge),
    };
    Ok(json!({
        "heading": format!("{heading}: {}", state.name().replace('_', " ")),
        "show": state.name(),
        "links": links,
        "actions": [purge],
        "titles": ["Job", "Name", "Body", "Worker", "Failed tries", "Next", "Last error"],
        "rows": page.jobs.iter().map(|it| job_row(it, scope)).collect::<Value>(),
        "next": page.next.map(|it| it.to_string()),
    }))
}

fn job_row(job: &QueuedJob, scope: &str) -> Value {
    let id = job.id.to_string();
    let mut worker = job.worker.map(|it| format!("session {}", it.0)).unwrap_or_default();
    worker.extend(job.worker_host.iter().map(|host| format!(" at {host}")));
    let time = |ms| rfc3339(UNIX_EPOCH + Duration::from_millis(ms));
    worker.extend(job.started_at_ms.map(|ms| format!(" since {}", time(ms))));
    let due = job.due_at_ms.map(time);
    let lines = job.last_error.as_deref().unwrap_or_default().lines();
    let error: Vec<_> = lines.map(|line| escape(line.as_bytes())).collect();
    let run = Change::RunNow(id.clone());
    // Beside a button that asks for a confirmation, "Cancel" would read as "never mind".
    let label = format!("Delete job{scope}");
    let cancel = (label.as_str(), Change::Cancel(id.clone()));
    let actions = match job.state {
        QueuedJobState::InProgress => {
            vec![("Stop and delete job", Change::ForceCancel(id.clone()))]
        }
        QueuedJobState::Waiting => vec![cancel],
        QueuedJobState::Delayed => vec![("Run now", run), cancel],
        _ => vec![("Retry", run), cancel],
    };
    json!({
        "cells": [shown(job.id), job.message.job_name().map(|it| preview(it)), preview(&job.message.body), worker, job.failures, due, error.join("\n")],
        "actions": actions,
    })
}

/// Only the buttons need the id of the stream.
fn shown(id: QueuedJobId) -> String {
    id.in_stream(None).to_string()
}

fn schedule_row(status: &ScheduleStatus) -> Value {
    let name = escape(&status.name);
    let when = describe_timing(&status.schedule.timing);
    let time = status.next.first().map(|it| it.time.as_str());
    let (next, switch) = match status.is_paused {
        true => (Some("paused"), ("Resume", Change::ResumeSchedule(name.clone()))),
        false => (time, ("Pause", Change::PauseSchedule(name.clone()))),
    };
    let run = ("Run now", Change::RunSchedule(name.clone()));
    json!({
        "cells": [name, when, next, status.published, status.skipped, status.problem],
        "actions": [switch, run],
    })
}

fn describe(outcome: JobOutcome, done: &str) -> String {
    match outcome {
        JobOutcome::Done(id) => format!("Job {} {done}.", shown(id)),
        JobOutcome::InProgress => "Too late: a worker has the job.".to_owned(),
        _ => "Too late: the job is finished, cancelled or has a new id.".to_owned(),
    }
}
