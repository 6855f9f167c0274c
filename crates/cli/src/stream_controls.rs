//! `stream pause`, `resume`, `limit`, the commands for schedules, and their part of `stream info`.

use std::ffi::OsString;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_client::json::{consumer_control_json, describe_rate, describe_timing, schedule_json};
use atoll_client::{
    Bytes, ConsumerControl, ConsumerLimits, Missed, NewMessage, Overlap, Schedule, ScheduleStatus,
    Stream, StreamControls, WaitReason,
};
use atoll_text::quantity;
use clap::{ArgGroup, Args};
use serde_json::{Value, json};

use super::connect::Intent;
use super::exit::Problem;
use super::message::{StreamName, count_limit, header, rfc3339};
use super::output::{Format, inert_for_json, note, print_line, print_lines, printable, table};
use super::text::Encoding;

const PAGE_SCHEDULES: u64 = 1000;

/// Selects a consumer.
#[derive(Args)]
pub(super) struct ConsumerName {
    #[command(flatten)]
    at: StreamName,
    /// Consumer name
    consumer: OsString,
}

#[derive(Args)]
pub(super) struct PauseArgs {
    #[command(flatten)]
    of: ConsumerName,
    /// Resume after this time, for example 30m [default: at stream resume]
    #[arg(long = "for", value_name = "TIME", value_parser = super::data::parse_ttl)]
    time: Option<Duration>,
    /// Resume at this time (RFC 3339)
    #[arg(long, value_name = "TIME", value_parser = rfc3339, conflicts_with = "time")]
    until: Option<SystemTime>,
}

#[derive(Args)]
#[command(group(ArgGroup::new("limits").required(true).multiple(true)))]
pub(super) struct LimitArgs {
    #[command(flatten)]
    of: ConsumerName,
    /// Most messages that all workers have at once, or none
    #[arg(long, value_name = "COUNT", value_parser = count_limit, group = "limits")]
    in_progress: Option<u64>,
    /// Most deliveries in any period, for example 10/s or 500/15m, or none
    #[arg(long, value_name = "COUNT/PERIOD", value_parser = rate, group = "limits")]
    rate: Option<(u64, Duration)>,
}

#[derive(Args)]
#[command(group(ArgGroup::new("timing").required(true)))]
pub(super) struct ScheduleArgs {
    #[command(flatten)]
    at: StreamName,
    /// Schedule name
    schedule: OsString,
    /// Message body [default: empty]
    body: Option<OsString>,
    /// Publish at each multiple of this interval, for example 30s or 1h
    #[arg(long, value_name = "TIME", value_parser = quantity::time, group = "timing")]
    every: Option<Duration>,
    /// Publish at the times of this expression, for example '0 9 * * MON-FRI'
    #[arg(long, value_name = "EXPRESSION", group = "timing")]
    cron: Option<String>,
    /// Time zone of --cron, for example Europe/Berlin
    #[arg(long, value_name = "ZONE", default_value = "UTC", conflicts_with = "every")]
    time_zone: String,
    /// What to publish after an outage: one (the latest occurrence), all or skip
    #[arg(long, value_name = "POLICY", default_value = "one")]
    missed: Missed,
    /// How far it may fall behind before that counts as an outage [default: 10s]
    #[arg(long, value_name = "TIME", value_parser = quantity::time)]
    grace: Option<Duration>,
    /// What to do with an occurrence while the last one is unacknowledged: allow or skip
    #[arg(long, value_name = "POLICY", default_value = "allow")]
    overlap: Overlap,
    /// Ordering key, used by consumers with --by-key
    #[arg(long)]
    key: Option<OsString>,
    /// Message subject
    #[arg(long)]
    subject: Option<OsString>,
    /// Message header; may be repeated
    #[arg(long = "header", short = 'H', value_name = "NAME=VALUE")]
    headers: Vec<String>,
}

/// Selects a schedule.
#[derive(Args)]
pub(super) struct ScheduleName {
    #[command(flatten)]
    at: StreamName,
    /// Schedule name
    schedule: OsString,
}

#[derive(Args)]
pub(super) struct SchedulesArgs {
    #[command(flatten)]
    at: StreamName,
    /// Start after this name; --hex and --base64 decode it
    #[arg(long, value_name = "SCHEDULE")]
    after: Option<OsString>,
    /// List only this many schedules
    #[arg(long, short = 'n', value_name = "COUNT")]
    limit: Option<u64>,
}

fn rate(text: &str) -> Result<(u64, Duration), String> {
    let Some((count, period)) = text.split_once('/') else {
        let advice = "write a count and a period, like 10/s or 500/15m; none removes the limit";
        return (text == "none").then_some((0, Duration::ZERO)).ok_or_else(|| advice.to_owned());
    };
    let one = if period.trim().starts_with(|it: char| it.is_ascii_alphabetic()) { "1" } else { "" };
    Ok((count_limit(count.trim())?, quantity::duration(&format!("{one}{}", period.trim()))?))
}

impl ConsumerName {
    async fn open(&self) -> Result<(Stream, Bytes), Problem> {
        let stream = self.at.stream().await?;
        let name = self.at.name_in(&stream, &self.consumer).await?;
        Ok((stream, name))
    }

    pub(super) async fn resume(self) -> Result<(), Problem> {
        let (stream, consumer) = self.open().await?;
        stream.resume(consumer.clone()).await?;
        self.print(&stream, consumer).await
    }

    /// Prints the consumer's pause and limits as they are now.
    async fn print(&self, stream: &Stream, name: Bytes) -> Result<(), Problem> {
        let found = stream.controls_named(Some(&name)).await?.consumers.pop();
        let mut control = found.unwrap_or_default();
        control.name = name;
        let encoding = self.at.text.encoding();
        if !control.exists {
            note!("atoll: the consumer does not exist yet; this applies from its first worker on");
        }
        self.at.data.format().print(control_json(&control, encoding), describe(&control, encoding))
    }
}

impl PauseArgs {
    pub(super) async fn run(self) -> Result<(), Problem> {
        let (stream, consumer) = self.of.open().await?;
        match (self.time, self.until) {
            (Some(time), _) => stream.pause_for(consumer.clone(), time).await?,
            (_, Some(time)) if time <= SystemTime::now() => {
                return Err(Problem::usage(format!(
                    "--until {} is in the past",
                    atoll_client::rfc3339(time)
                )));
            }
            (_, Some(time)) => stream.pause_until(consumer.clone(), time).await?,
            (None, None) => stream.pause(consumer.clone()).await?,
        }
        self.of.print(&stream, consumer).await
    }
}

impl LimitArgs {
    pub(super) async fn run(self) -> Result<(), Problem> {
        let (stream, consumer) = self.of.open().await?;
        let mut limits = ConsumerLimits::default();
        limits.in_progress = self.in_progress;
        if let Some((deliveries, period)) = self.rate {
            limits = limits.rate(deliveries, period);
        }
        stream.limit(consumer.clone(), limits).await?;
        self.of.print(&stream, consumer).await
    }
}

impl ScheduleArgs {
    pub(super) async fn run(self) -> Result<(), Problem> {
        let encoding = self.at.text.encoding();
        let part = |given: &Option<OsString>| {
            given.as_ref().map_or(Ok(Bytes::new()), |it| encoding.decode(it))
        };
        let message = NewMessage {
            subject: part(&self.subject)?,
            key: part(&self.key)?,
            headers: self.headers.iter().map(|text| header(text)).collect::<Result<_, _>>()?,
            body: part(&self.body)?,
            ..NewMessage::default()
        };
        let schedule = match self.cron.clone() {
            Some(expression) => Schedule::cron(expression, self.time_zone, message),
            None => Schedule::every(self.every.unwrap_or_default(), message),
        };
        let schedule = self.grace.into_iter().fold(schedule, Schedule::grace);
        let schedule = schedule.missed(self.missed).overlap(self.overlap);
        let stream = self.at.stream().await?;
        let name = self.at.name_in(&stream, &self.schedule).await?;
        let status = stream.set_schedule(name, schedule).await?;
        let timing = printable(&describe_timing(&status.schedule.timing));
        let mut text = format!("schedule {}: {timing}", encoding.show(&status.name));
        text.extend(status.next.iter().map(|it| format!("\nnext: {}", it.time)));
        if self.cron.is_some() {
            // They have a line of their own, because scripts take all that follows `next:` as a time.
            let days: Vec<_> = status.next.iter().filter_map(|it| weekday(&it.time)).collect();
            text = format!("{text}\nweekdays: {}", days.join(", "));
        }
        if status.is_paused {
            note!("atoll: it stays paused until stream resume-schedule");
        }
        status.problem.iter().for_each(|it| note!("atoll: it can't publish now: {it}"));
        self.at.data.format().print(status_json(&status, encoding), text)
    }
}

impl ScheduleName {
    pub(super) async fn pause(self) -> Result<(), Problem> {
        let (stream, name) = self.open().await?;
        stream.pause_schedule(name.clone()).await?;
        self.print(&name, json!({ "paused": true }), "paused")
    }

    pub(super) async fn resume(self) -> Result<(), Problem> {
        let (stream, name) = self.open().await?;
        stream.resume_schedule(name.clone()).await?;
        self.print(&name, json!({ "paused": false }), "not paused")
    }

    pub(super) async fn run(self) -> Result<(), Problem> {
        let (stream, name) = self.open().await?;
        let offset = stream.run_schedule(name.clone()).await?.offset;
        self.print(&name, json!({ "offset": offset }), &format!("published at offset {offset}"))
    }

    async fn open(&self) -> Result<(Stream, Bytes), Problem> {
        let stream = self.at.stream().await?;
        let name = self.at.name_in(&stream, &self.schedule).await?;
        Ok((stream, name))
    }

    fn print(&self, name: &[u8], mut object: Value, text: &str) -> Result<(), Problem> {
        let encoding = self.at.text.encoding();
        encoding.put_json(&mut object, "name", name);
        self.at.data.format().print(object, format!("schedule {}: {text}", encoding.show(name)))
    }
}

impl SchedulesArgs {
    pub(super) async fn run(self) -> Result<(), Problem> {
        let stream = self.at.stream_to(Intent::Read).await?;
        let encoding = self.at.text.encoding();
        let mut after = encoding.decode(self.after.unwrap_or_default())?;
        let mut left = self.limit.unwrap_or(u64::MAX);
        while left > 0 {
            let page = stream.schedules(after, left.min(PAGE_SCHEDULES)).await?;
            match self.at.data.format() {
                Format::Json => print_lines(
                    page.schedules
                        .iter()
                        .map(|it| inert_for_json(&status_json(it, encoding).to_string())),
                )?,
                Format::Table => show_schedules(&page.schedules, encoding)?,
            }
            left = left.saturating_sub(page.schedules.len() as u64);
            let Some(next) = page.next else { return Ok(()) };
            after = next;
        }
        note!("atoll: continue with --after {}", encoding.show(&after));
        Ok(())
    }
}

fn describe(control: &ConsumerControl, encoding: Encoding) -> String {
    let mut parts = vec![match control.paused_until_ms {
        Some(ms) => format!(
            "paused until {}",
            atoll_client::rfc3339(UNIX_EPOCH + Duration::from_millis(ms))
        ),
        None if control.is_paused => "paused".to_owned(),
        None if control.wait_reason == Some(WaitReason::Paused) => {
            "paused in some partitions: repeat pause or resume".to_owned()
        }
        None => "not paused".to_owned(),
    }];
    parts.extend(control.in_progress_max.map(|max| format!("at most {max} in progress")));
    parts.extend(control.rate.map(|rate| format!("at most {}", describe_rate(rate))));
    let reason = control.wait_reason.filter(|it| *it != WaitReason::Paused);
    parts.extend(reason.map(|it| format!("now at its {}", it.name().replace('_', " "))));
    format!("consumer {}: {}", encoding.show(&control.name), parts.join(", "))
}

fn control_json(control: &ConsumerControl, encoding: Encoding) -> Value {
    let mut object = consumer_control_json(control);
    encoding.put_json(&mut object, "name", &control.name);
    object
}

fn status_json(status: &ScheduleStatus, encoding: Encoding) -> Value {
    let mut object = schedule_json(status);
    object["paused"] = json!(status.is_paused);
    encoding.put_json(&mut object, "name", &status.name);
    encoding.put_json(&mut object, "body", &status.schedule.message.body);
    object
}

/// Adds the controls that a stream has to the JSON of `stream info`.
pub(super) fn add_json(controls: &StreamControls, encoding: Encoding, info: &mut Value) {
    if !controls.consumers.is_empty() {
        info["controls"] = controls.consumers.iter().map(|it| control_json(it, encoding)).collect();
    }
    if !controls.schedules.is_empty() {
        info["schedule_count"] = json!(controls.schedule_count);
        info["has_more_schedules"] = json!(controls.has_more_schedules);
        info["schedules"] = controls.schedules.iter().map(|it| status_json(it, encoding)).collect();
    }
}

/// Prints the controls that a stream has.
pub(super) fn show(controls: &StreamControls, encoding: Encoding) -> Result<(), Problem> {
    for control in &controls.consumers {
        let missing = if control.exists { "" } else { "; it has had no worker yet" };
        print_line(format!("{}{missing}", describe(control, encoding)))?;
    }
    show_schedules(&controls.schedules, encoding)?;
    if controls.has_more_schedules {
        let count = controls.schedule_count;
        print_line(format!("more schedules follow: atoll stream schedules lists all {count}"))?;
    }
    Ok(())
}

fn show_schedules(schedules: &[ScheduleStatus], encoding: Encoding) -> Result<(), Problem> {
    if schedules.is_empty() {
        return Ok(());
    }
    let mut rows = table(["schedule", "when", "missed", "overlap", "next", "published", "skipped"]);
    for ScheduleStatus { name, schedule, next, published, skipped, is_paused, .. } in schedules {
        let no_time = if *is_paused { "paused" } else { "" };
        rows.add_row([
            encoding.show(name),
            printable(&describe_timing(&schedule.timing)),
            schedule.missed.name().to_owned(),
            schedule.overlap.name().to_owned(),
            next.first().map_or(no_time, |it| it.time.as_str()).to_owned(),
            published.to_string(),
            skipped.to_string(),
        ]);
    }
    print_line(rows)?;
    for status in schedules {
        let Some(problem) = &status.problem else { continue };
        print_line(format!(
            "schedule {} can't publish: {}",
            encoding.show(&status.name),
            printable(problem)
        ))?;
    }
    Ok(())
}

/// The weekday of a time in RFC 3339, at that time's own offset.
fn weekday(time: &str) -> Option<String> {
    Some(jiff::fmt::temporal::Pieces::parse(time).ok()?.date().strftime("%A").to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_read_as_people_write_them() {
        let second = Duration::from_secs(1);
        for text in ["10/s", "10/1s", "10 / second", "10/1000ms"] {
            assert_eq!(rate(text), Ok((10, second)), "{text}");
        }
        assert_eq!(rate("none"), Ok((0, Duration::ZERO)));
        for text in ["10", "0/s", "10/", "10/1", "/s", "1.5/s", "10/M"] {
            assert!(rate(text).is_err(), "{text}");
        }
    }
}
