//! The calls on streams, jobs and schedules.

use std::time::Duration;

use atoll_client_lite::{
    Appended, Consumer, ConsumerControl, ConsumerInfo, ConsumerLimits, Delivery, JobOutcome,
    Message, MessageReader, NamedJob, NewMessage, QueuedJob, QueuedJobState, Retention, Schedule,
    ScheduleStatus, Stream, StreamOptions, StreamPosition, StreamUpdate,
};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::call::{Call, Outcome, With, feed, keep, none, pairs, text};
use crate::outcomes;

/// Also uses `ReadBuilder` and `ConsumerBuilder`.
pub(crate) async fn stream(stream: &Stream, call: &Call) -> Outcome {
    let position = || call.text("start").and_then(|it| it.parse::<StreamPosition>().ok());
    let subjects = call.texts("subjects");
    Ok(match call.name() {
        "create" => {
            let options = StreamOptions {
                retention: if call.is("work") { Retention::Work } else { Retention::Limits },
                max_age_ms: call.millis("max_age"),
                max_bytes: call.number("max_bytes").unwrap_or(StreamOptions::default().max_bytes),
                max_messages: call.number("max_messages"),
            };
            none(match call.number("partitions") {
                Some(count) => stream.create_with_partitions(options, count as u32).await,
                None if subjects.is_empty() => stream.create(options).await,
                None => stream.create_with_subjects(options, &subjects).await,
            })?
        }
        "update" if !subjects.is_empty() => none(stream.set_subjects(&subjects).await)?,
        "update" => {
            let mut update = StreamUpdate::default();
            update.max_age_ms = call.millis("max_age");
            update.max_bytes = call.number("max_bytes");
            update.max_messages = call.number("max_messages");
            none(stream.update(update).await)?
        }
        "info" => {
            let status = stream.status().await?;
            let consumers: Value = status.info.consumers.iter().map(consumer).collect();
            json!({"messages": status.messages, "consumers": consumers})
        }
        "count" => stream.counts().await?.0.messages.into(),
        "delete" => none(stream.delete().await)?,
        "delete_consumer" => none(stream.delete_consumer(call.data("0")).await)?,
        "redrive" => stream.redrive(call.number("limit")).await?.into(),
        "publish" => appended(stream.publish(new_message(call, "0")).await?),
        "read" => {
            let read = stream.read().when(call.is("follow"), |it| it.follow());
            let read = read.when(call.is("skip_removed"), |it| it.skip_removed());
            let read = read.with(call.number("start"), |it, offset| it.from(offset));
            feed("Reader", read.with(position(), |it, at| it.resume(at)).start())
        }
        "consume" => {
            let worker = stream
                .consumer(call.data("0"))
                .with(call.number("prefetch"), |it, messages| it.prefetch(messages))
                .with(call.number("start"), |it, offset| it.from(offset))
                .with(position(), |it, at| it.from_position(at))
                .with(call.number("tries"), |it, tries| it.tries(tries))
                .with(call.seconds("hold"), |it, time| it.hold(time))
                .with(call.seconds("ttl"), |it, ttl| it.ttl(ttl))
                .when(call.is("by_key"), |it| it.by_key());
            feed("Worker", worker.start().await?)
        }
        "job_status" | "follow_job" | "job_result" | "publish_join" => {
            outcomes::stream(stream, call).await?
        }
        name if name.contains("job") => jobs(stream, call).await?,
        _ => controls(stream, call).await?,
    })
}

pub(crate) async fn receive(call: &Call) -> Outcome {
    let reader = || call.this::<Mutex<MessageReader>>();
    let worker = || call.take::<Mutex<Consumer>>().into_inner();
    let delivery = || call.take::<Delivery>();
    Ok(match (call.kind(), call.name()) {
        ("Reader", "next") => {
            let next = call.within(reader().lock().await.next()).await.flatten().transpose()?;
            json!(next.as_ref().map(message))
        }
        ("Reader", "all") => {
            let mut messages = Vec::new();
            while let Some(next) = reader().lock().await.next().await {
                messages.push(message(&next?));
            }
            messages.into()
        }
        ("Reader", "position") => json!(reader().lock().await.position().map(|it| it.to_string())),
        ("Reader", "skipped") => reader().lock().await.skipped().into(),
        ("Reader", "close") => call.drop_this()?,
        ("Worker", "next") => {
            let next = call.within(call.this::<Mutex<Consumer>>().lock().await.next()).await;
            json!(next.flatten().transpose()?.map(|it| keep("Delivery", it)))
        }
        ("Worker", "close") => none(worker().close().await)?,
        ("Worker", "drain") => none(worker().drain(call.seconds("timeout")).await)?,
        ("Delivery", "body") => text(&call.this::<Delivery>().message().body).into(),
        ("Delivery", "failures") => call.this::<Delivery>().failures().into(),
        ("Delivery", "job_id") => call.this::<Delivery>().job_id().to_string().into(),
        ("Delivery", "ack") => none(call.this::<Delivery>().try_ack().await)?,
        ("Delivery", "nak") => match call.text("reason") {
            Some(reason) => none(delivery().nak_with_reason(call.seconds("delay"), reason).await)?,
            None => none(delivery().nak(call.seconds("delay")).await)?,
        },
        ("Delivery", "reject") => {
            none(delivery().reject(call.text("0").unwrap_or_default()).await)?
        }
        ("Delivery", "postpone") => match call.time("at") {
            Some(time) => none(delivery().postpone_until(time).await)?,
            None => none(delivery().postpone(call.seconds("delay").unwrap_or_default()).await)?,
        },
        _ => call.unknown(),
    })
}

pub(crate) fn new_message(call: &Call, body: &str) -> NewMessage {
    NewMessage {
        subject: call.data("subject"),
        key: call.data("key"),
        id: call.text("id").map(|it| it.to_owned().into()),
        headers: call.pairs("headers").map(|(name, value)| (name.into(), value.into())).collect(),
        body: call.data(body),
        delay_ms: call.millis("delay").unwrap_or_default(),
    }
    .with(call.number("tries"), |it, tries| it.with_tries(tries))
    .with(call.backoff(), |it, backoff| it.with_backoff(backoff))
}

/// The job of a call whose option `name` is set.
pub(crate) fn named_job(call: &Call, body: &str) -> NamedJob {
    NamedJob::new(call.data("name"), new_message(call, body))
        .with(call.time("at"), |it, time| it.at(time))
        .with(call.seconds("keep"), |it, time| it.keep(time))
        .when(call.is("keep_existing"), |it| it.keep_existing())
}

pub(crate) fn appended(it: Appended) -> Value {
    json!({"offset": it.offset, "duplicate": it.duplicate})
}

async fn jobs(stream: &Stream, call: &Call) -> Outcome {
    let mut states = QueuedJobState::ALL.iter().copied();
    Ok(match call.name() {
        "publish_job" => {
            let job = match call.time("at") {
                _ if call.text("name").is_some() => {
                    stream.publish_named_job(named_job(call, "0")).await?
                }
                Some(time) => stream.publish_job_at(new_message(call, "0"), time).await?,
                None => stream.publish_job(new_message(call, "0")).await?,
            };
            json!({"id": job.id.to_string(), "duplicate": job.duplicate})
        }
        "list_jobs" => {
            let state = states.find(|it| call.get("1") == it.name()).expect("it is a state");
            let from = call.text("start").map(str::parse).transpose()?;
            let limit = call.number("limit").unwrap_or(100);
            let page = stream.list_jobs(call.data("0"), state, from, limit).await?;
            let jobs: Value = page.jobs.iter().map(job).collect();
            json!({"jobs": jobs, "next": page.next.map(|it| it.to_string())})
        }
        "count_jobs" => {
            let counts = stream.count_jobs(call.data("0")).await?;
            states.map(|it| (it.name(), counts.of(it))).collect()
        }
        "cancel_job" if call.is("force") => outcome(stream.force_cancel_job(call.job("0")?).await?),
        "cancel_job" => outcome(stream.cancel_job(call.job("0")?).await?),
        "cancel_named_job" => outcome(stream.cancel_named_job(call.data("0")).await?),
        "run_job_now" => outcome(stream.run_job_now(call.job("0")?).await?),
        "purge_jobs" => stream.purge_jobs().await?.into(),
        "purge_dead_jobs" => stream.purge_dead_jobs().await?.into(),
        _ => call.unknown(),
    })
}

async fn controls(stream: &Stream, call: &Call) -> Outcome {
    let name = call.data("0");
    match call.name() {
        "pause" => none(match (call.seconds("duration"), call.time("until")) {
            (Some(time), _) => stream.pause_for(name, time).await,
            (_, Some(time)) => stream.pause_until(name, time).await,
            _ => stream.pause(name).await,
        }),
        "resume" => none(stream.resume(name).await),
        "limit" => {
            let period = call.seconds("per").unwrap_or(Duration::from_secs(1));
            let limits = ConsumerLimits::default()
                .with(call.number("in_progress"), |it, messages| it.in_progress(messages))
                .with(call.number("rate"), |it, deliveries| it.rate(deliveries, period));
            none(stream.limit(name, limits).await)
        }
        "controls" => {
            let controls = stream.controls().await?;
            let consumers: Value = controls.consumers.iter().map(control).collect();
            let schedules: Value = controls.schedules.into_iter().map(schedule).collect();
            Ok(json!({"consumers": consumers, "schedules": schedules}))
        }
        "set_schedule" => {
            let message = new_message(call, "1");
            let wanted = match call.text("cron") {
                Some(cron) => {
                    Schedule::cron(cron, call.text("time_zone").unwrap_or("UTC"), message)
                }
                None => Schedule::every(call.seconds("every").unwrap_or_default(), message),
            };
            let wanted = wanted
                .with(call.text("missed").map(str::parse).transpose()?, |it, to| it.missed(to))
                .with(call.text("overlap").map(str::parse).transpose()?, |it, to| it.overlap(to))
                .with(call.seconds("grace"), |it, time| it.grace(time));
            stream.set_schedule(name, wanted).await.map(schedule)
        }
        "schedule" => Ok(json!(stream.schedule(name).await?.map(schedule))),
        "schedules" => {
            let page =
                stream.schedules(call.data("after"), call.number("limit").unwrap_or(100)).await?;
            let schedules: Value = page.schedules.into_iter().map(schedule).collect();
            Ok(json!({"schedules": schedules, "next": page.next.map(text), "total": page.total}))
        }
        "delete_schedule" => none(stream.delete_schedule(name).await),
        "pause_schedule" => none(stream.pause_schedule(name).await),
        "resume_schedule" => none(stream.resume_schedule(name).await),
        "run_schedule" => stream.run_schedule(name).await.map(appended),
        _ => call.unknown(),
    }
}

fn message(it: &Message) -> Value {
    json!({
        "body": text(&it.body), "key": text(&it.key), "subject": text(&it.subject),
        "offset": it.offset, "headers": pairs(&it.headers), "job_name": it.job_name().map(text),
    })
}

fn consumer(it: &ConsumerInfo) -> Value {
    json!({"name": text(&it.name), "waiting": it.waiting, "held": it.held, "workers": it.workers})
}

fn control(it: &ConsumerControl) -> Value {
    json!({
        "paused": it.is_paused, "paused_until": it.paused_until_ms.map(|ms| ms / 1000),
        "in_progress": it.in_progress_max, "wait_reason": it.wait_reason.map(|it| it.name()),
        "rate": it.rate.map(|it| it.deliveries), "per": it.rate.map(|it| it.period_ms / 1000),
    })
}

fn schedule(it: ScheduleStatus) -> Value {
    let next: Value = it.next.iter().map(|it| it.due_ms / 1000).collect();
    json!({
        "name": text(it.name), "paused": it.is_paused, "next": next,
        "published": it.published, "skipped": it.skipped,
    })
}

fn job(it: &QueuedJob) -> Value {
    json!({
        "id": it.id.to_string(), "state": it.state.name(), "message": message(&it.message),
        "failures": it.failures, "last_error": it.last_error,
        "due_at": it.due_at_ms.map(|ms| ms / 1000), "started_at": it.started_at_ms.map(|ms| ms / 1000),
    })
}

fn outcome(it: JobOutcome) -> Value {
    match it {
        JobOutcome::Done(id) => json!({"status": "done", "id": id.to_string()}),
        JobOutcome::InProgress => json!({"status": "in_progress", "id": null}),
        _ => json!({"status": "gone", "id": null}),
    }
}
