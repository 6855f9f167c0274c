//! Streams and their consumers.

use std::time::UNIX_EPOCH;

use atoll_client::json::describe_timing;
use atoll_client::{
    Bytes, Code, ConsumerControl, ConsumerInfo, ConsumerLimits, Failure, Happened, Header,
    JobOutcome, Message, NamedJob, NewMessage, QueuedJob, QueuedJobId, QueuedJobState, Retention,
    Schedule, ScheduleStatus, StreamOptions, StreamPosition, StreamStatus, StreamUpdate,
};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::call::Call;
use crate::convert::{Backoff, Data, Seconds, choose, exception, set};
use crate::cursor::{Cursor, Source};
use crate::process::Owned;

#[pyclass(frozen)]
pub(crate) struct Stream(pub(crate) Owned<atoll_client::Stream>);

#[pyclass(frozen)]
pub(crate) struct JobStatus(atoll_client::JobStatus);

/// The id of a job, from its text.
pub(crate) struct JobName(pub(crate) QueuedJobId);

/// The arguments of a publish.
pub(crate) struct Publish(pub(crate) NewMessage);

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct CreateOptions {
    work: bool,
    max_age: Option<Seconds>,
    max_bytes: Option<u64>,
    max_messages: Option<u64>,
    subjects: Vec<String>,
    partitions: Option<u32>,
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct UpdateOptions {
    max_age: Option<Seconds>,
    max_bytes: Option<u64>,
    max_messages: Option<u64>,
    subjects: Option<Vec<String>>,
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct ConsumeOptions {
    prefetch: u64,
    start: Option<Start>,
    by_key: bool,
    tries: Option<u64>,
    hold: Option<Seconds>,
    ttl: Seconds,
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct ScheduleOptions {
    every: Option<Seconds>,
    cron: Option<String>,
    time_zone: Option<String>,
    missed: String,
    overlap: String,
    grace: Seconds,
}

/// Where to begin: an offset, or the text of an offset or position.
pub(crate) enum Start {
    Offset(u64),
    Position(StreamPosition),
}

impl FromPyObject<'_, '_> for Start {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let Ok(text) = value.extract::<&str>() else { return value.extract().map(Self::Offset) };
        if let Ok(offset) = text.trim().parse() {
            return Ok(Self::Offset(offset));
        }
        text.parse().map(Self::Position).map_err(|error| PyValueError::new_err(error.to_string()))
    }
}

impl FromPyObject<'_, '_> for Publish {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        type Headers = Vec<(Data, Data)>;
        type Arguments = (Data, Data, Option<Data>, Headers, Seconds, Option<u64>, Option<Backoff>);
        let (body, key, id, headers, delay, tries, backoff): Arguments = value.extract()?;
        let message = NewMessage {
            subject: Bytes::new(),
            key: key.0,
            id: id.map(Bytes::from),
            headers: headers.into_iter().map(|(name, value)| (name.0, value.0)).collect(),
            body: body.0,
            delay_ms: delay.millis(),
        };
        let message = set(message, tries, NewMessage::with_tries);
        Ok(Self(set(message, backoff, |it, backoff| it.with_backoff(backoff.0))))
    }
}

impl FromPyObject<'_, '_> for JobName {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let text: Data = value.extract()?;
        let id = String::from_utf8_lossy(&text.0).parse::<QueuedJobId>();
        id.map(Self).map_err(|failure| exception(value.py(), failure))
    }
}

/// The name of a job, whether a waiting job of that name stays, and how long its outcome is kept.
#[derive(FromPyObject)]
pub(crate) struct Naming(Data, bool, Option<Seconds>);

impl Naming {
    /// `at` counts from 1970.
    pub(crate) fn job(self, message: Publish, at: Option<Seconds>) -> NamedJob {
        let job = set(NamedJob::new(self.0, message.0), at, |it, at| it.at(UNIX_EPOCH + at.0));
        let job = set(job, self.2, |it, time| it.keep(time.0));
        if self.1 { job.keep_existing() } else { job }
    }
}

/// The fields of `atoll.JobOutcome`.
fn outcome(it: JobOutcome) -> (&'static str, Option<String>) {
    match it {
        JobOutcome::Done(id) => ("done", Some(id.to_string())),
        JobOutcome::InProgress => ("in_progress", None),
        _ => ("gone", None),
    }
}

/// The fields of `atoll.Message`.
pub(crate) fn message(
    it: Message,
    partition: Option<u32>,
) -> (Bytes, Bytes, u64, f64, Bytes, Vec<Header>, Option<u32>) {
    (it.body, it.key, it.offset, it.appended_at.0 as f64 / 1e3, it.subject, it.headers, partition)
}

type ScheduleFields = (Vec<String>, (Bytes, String, u64, u64, Option<String>));

/// The next times of a schedule, and the other fields of `atoll.ScheduleInfo`.
fn schedule(it: ScheduleStatus) -> ScheduleFields {
    let when = describe_timing(&it.schedule.timing);
    (
        it.next.into_iter().map(|it| it.time).collect(),
        (it.name, when, it.published, it.skipped, it.problem),
    )
}

#[pymethods]
impl JobStatus {
    /// The fields of `atoll.JobStatus`, with the progress and the result as they are stored.
    fn fields(&self) -> (String, Option<Bytes>, Bytes, Option<String>) {
        let it = self.0.clone();
        (it.state.name().to_owned(), it.progress, it.result, it.error)
    }
}

#[pymethods]
impl Stream {
    fn create(&self, given: CreateOptions) -> PyResult<Call> {
        let options = StreamOptions {
            retention: if given.work { Retention::Work } else { Retention::Limits },
            max_age_ms: given.max_age.map(Seconds::millis),
            max_bytes: given.max_bytes.unwrap_or(StreamOptions::default().max_bytes),
            max_messages: given.max_messages,
        };
        if given.partitions.is_some() && !given.subjects.is_empty() {
            return Err(PyValueError::new_err("a stream has subjects or partitions, not both"));
        }
        self.0.call(|it| async move {
            match given.partitions {
                Some(count) => it.create_with_partitions(options, count).await,
                None => it.create_with_subjects(options, &given.subjects).await,
            }
        })
    }

    fn update(&self, given: UpdateOptions) -> PyResult<Call> {
        let mut update = StreamUpdate::default();
        update.max_age_ms = given.max_age.map(Seconds::millis);
        (update.max_bytes, update.max_messages) = (given.max_bytes, given.max_messages);
        if update == StreamUpdate::default() && given.subjects.is_none() {
            let text = "give max_age, max_bytes, max_messages or subjects; 0 removes a limit";
            return Err(PyValueError::new_err(text));
        }
        self.0.call(|it| async move {
            if update != StreamUpdate::default() {
                it.update(update).await?;
            }
            match given.subjects {
                Some(subjects) => it.set_subjects(&subjects).await,
                None => Ok(()),
            }
        })
    }

    /// The fields of `atoll.StreamInfo`.
    fn info(&self) -> PyResult<Call> {
        self.0.call(|it| async move {
            let (StreamStatus { info, messages, .. }, _) = it.counts().await?;
            let StreamOptions { retention, max_age_ms, max_bytes, max_messages } = info.options;
            let consumer =
                |it: ConsumerInfo| (it.name, it.waiting, it.held, it.failures, it.workers);
            let consumers: Vec<_> = info.consumers.into_iter().map(consumer).collect();
            let (work, max_age) =
                (retention == Retention::Work, max_age_ms.map(|ms| ms as f64 / 1e3));
            Ok(((messages, info.bytes, work, max_age, max_bytes, max_messages), consumers))
        })
    }

    fn delete_consumer(&self, name: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.delete_consumer(name).await })
    }

    /// `until` counts from 1970.
    fn pause(&self, name: Data, time: Option<Seconds>, until: Option<Seconds>) -> PyResult<Call> {
        self.0.call(|it| async move {
            match (time, until) {
                (Some(time), _) => it.pause_for(name, time.0).await,
                (_, Some(until)) => it.pause_until(name, UNIX_EPOCH + until.0).await,
                (None, None) => it.pause(name).await,
            }
        })
    }

    fn resume(&self, name: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.resume(name).await })
    }

    fn limit(
        &self,
        name: Data,
        in_progress: Option<u64>,
        rate: Option<u64>,
        per: Seconds,
    ) -> PyResult<Call> {
        let limits = set(ConsumerLimits::default(), in_progress, ConsumerLimits::in_progress);
        let limits = set(limits, rate, |it, deliveries| it.rate(deliveries, per.0));
        self.0.call(|it| async move { it.limit(name, limits).await })
    }

    fn set_schedule(&self, name: Data, message: Publish, given: ScheduleOptions) -> PyResult<Call> {
        let wanted = match (given.every, given.cron, given.time_zone) {
            (Some(every), None, None) => Schedule::every(every.0, message.0),
            (None, Some(cron), zone) => {
                Schedule::cron(cron, zone.as_deref().unwrap_or("UTC"), message.0)
            }
            (Some(_), None, _) => return Err(PyValueError::new_err("only cron has a time_zone")),
            _ => return Err(PyValueError::new_err("give either every or cron")),
        };
        self.0.call(|it| async move {
            let wanted = wanted.missed(given.missed.parse()?).overlap(given.overlap.parse()?);
            it.set_schedule(name, wanted.grace(given.grace.0)).await.map(schedule)
        })
    }

    fn delete_schedule(&self, name: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.delete_schedule(name).await })
    }

    fn schedule(&self, name: Data) -> PyResult<Call> {
        self.0.call(|it| async move { Ok(it.schedule(name).await?.map(schedule)) })
    }

    fn schedules(&self, after: Data, limit: u64) -> PyResult<Call> {
        self.0.call(|it| async move {
            let page = it.schedules(after, limit).await?;
            Ok((Vec::from_iter(page.schedules.into_iter().map(schedule)), page.next, page.total))
        })
    }

    fn pause_schedule(&self, name: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.pause_schedule(name).await })
    }

    fn resume_schedule(&self, name: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.resume_schedule(name).await })
    }

    fn run_schedule(&self, name: Data) -> PyResult<Call> {
        self.0.call(
            |it| async move { it.run_schedule(name).await.map(|it| (it.offset, it.duplicate)) },
        )
    }

    fn cancel_job(&self, job: JobName) -> PyResult<Call> {
        self.0.call(|it| async move { it.cancel_job(job.0).await.map(outcome) })
    }

    fn force_cancel_job(&self, job: JobName) -> PyResult<Call> {
        self.0.call(|it| async move { it.force_cancel_job(job.0).await.map(outcome) })
    }

    fn cancel_named_job(&self, name: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.cancel_named_job(name).await.map(outcome) })
    }

    fn run_job_now(&self, job: JobName) -> PyResult<Call> {
        self.0.call(|it| async move { it.run_job_now(job.0).await.map(outcome) })
    }

    fn purge_jobs(&self) -> PyResult<Call> {
        self.0.call(|it| async move { it.purge_jobs().await })
    }

    fn purge_dead_jobs(&self) -> PyResult<Call> {
        self.0.call(|it| async move { it.purge_dead_jobs().await })
    }

    /// `at` counts from 1970.
    fn publish_job(
        &self,
        message: Publish,
        at: Option<Seconds>,
        naming: Option<Naming>,
    ) -> PyResult<Call> {
        self.0.call(|it| async move {
            let job = match (naming, at) {
                (Some(naming), _) => it.publish_named_job(naming.job(message, at)).await?,
                (None, Some(at)) => it.publish_job_at(message.0, UNIX_EPOCH + at.0).await?,
                (None, None) => it.publish_job(message.0).await?,
            };
            Ok((job.id.to_string(), job.duplicate))
        })
    }

    fn publish_join(
        &self,
        id: Data,
        jobs: Vec<Publish>,
        last_stream: &Self,
        last: Publish,
        naming: Naming,
    ) -> PyResult<Call> {
        let jobs = jobs.into_iter().map(|it| it.0).collect();
        let last_stream = last_stream.0.get()?.clone();
        let last = naming.job(last, None);
        self.0.call(|it| async move { it.publish_join(id, jobs, &last_stream, last).await })
    }

    fn job_status(&self, name: Data) -> PyResult<Call> {
        self.0.call(|it| async move { Ok(it.job_status(name.0).await?.map(JobStatus)) })
    }

    fn next_job_status(&self, name: Data, known: &JobStatus) -> PyResult<Call> {
        let known = known.0.clone();
        self.0
            .call(|it| async move { Ok(it.next_job_status(name.0, &known).await?.map(JobStatus)) })
    }

    fn job_result(&self, name: Data, timeout: Option<Seconds>) -> PyResult<Call> {
        self.0.call(|it| async move {
            let result = it.job_result(name.0.clone());
            let Some(Seconds(limit)) = timeout else { return result.await };
            tokio::time::timeout(limit, result).await.unwrap_or_else(|_| {
                let text = format!("job {} has not ended within {limit:?}", name.0.escape_ascii());
                Err(Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No))
            })
        })
    }

    /// The fields of each `atoll.QueuedJob`, and the start of the next page.
    fn list_jobs(
        &self,
        consumer: Data,
        state: &str,
        start: Option<JobName>,
        limit: u64,
    ) -> PyResult<Call> {
        let choices: Vec<_> = QueuedJobState::ALL.iter().map(|it| (it.name(), *it)).collect();
        let state = choose("state", state, &choices)?;
        let job = |it: QueuedJob| {
            let worker = it.worker.map(|it| it.to_string());
            let fields = (
                it.id.to_string(),
                it.state.name(),
                it.failures,
                it.last_error,
                worker,
                it.worker_host,
            );
            (fields, message(it.message, it.id.partition), it.due_at_ms, it.started_at_ms)
        };
        self.0.call(|it| async move {
            let page = it.list_jobs(consumer, state, start.map(|it| it.0), limit).await?;
            Ok((Vec::from_iter(page.jobs.into_iter().map(job)), page.next.map(|it| it.to_string())))
        })
    }

    fn count_jobs(&self, consumer: Data) -> PyResult<Call> {
        self.0.call(|it| async move {
            let counts = it.count_jobs(consumer).await?;
            Ok(Vec::from_iter(QueuedJobState::ALL.iter().map(|it| (it.name(), counts.of(*it)))))
        })
    }

    /// The fields of each `atoll.ConsumerControl`, and the schedules.
    fn controls(&self) -> PyResult<Call> {
        let consumer = |it: ConsumerControl| {
            let seconds = |ms: u64| ms as f64 / 1e3;
            let (rate, per) = it.rate.map(|it| (it.deliveries, seconds(it.period_ms))).unzip();
            let (until, reason) =
                (it.paused_until_ms.map(seconds), it.wait_reason.map(|it| it.name()));
            (it.name, it.is_paused, until, it.in_progress_max, rate, per, reason)
        };
        self.0.call(|it| async move {
            let controls = it.controls().await?;
            let consumers: Vec<_> = controls.consumers.into_iter().map(consumer).collect();
            Ok((consumers, Vec::from_iter(controls.schedules.into_iter().map(schedule))))
        })
    }

    fn delete(&self) -> PyResult<Call> {
        self.0.call(|it| async move { it.delete().await })
    }

    fn publish(&self, message: Publish) -> PyResult<Call> {
        self.0.call(
            |it| async move { it.publish(message.0).await.map(|it| (it.offset, it.duplicate)) },
        )
    }

    fn count(&self) -> PyResult<Call> {
        self.0.call(|it| async move { Ok(it.counts().await?.0.messages) })
    }

    fn redrive(&self, limit: Option<u64>) -> PyResult<Call> {
        self.0.call(|it| async move { it.redrive(limit).await })
    }

    fn read(&self, start: Option<Start>, follow: bool, skip_removed: bool) -> PyResult<Cursor> {
        let read = set(self.0.get()?.read(), start, |it, start| match start {
            Start::Offset(offset) => it.from(offset),
            Start::Position(position) => it.resume(position),
        });
        let read = if skip_removed { read.skip_removed() } else { read };
        let read = if follow { read.follow() } else { read };
        Ok(Cursor::new(&self.0, Source::Messages(read.start())))
    }

    fn consume(&self, name: Data, options: ConsumeOptions) -> PyResult<Call> {
        let ConsumeOptions { prefetch, start, by_key, tries, hold, ttl } = options;
        let owner = self.0.with(());
        self.0.call(|stream| async move {
            let worker = stream.consumer(name).prefetch(prefetch).ttl(ttl.0);
            let worker = set(worker, start, |it, start| match start {
                Start::Offset(offset) => it.from(offset),
                Start::Position(position) => it.from_position(position),
            });
            let worker = set(worker, tries, |it, tries| it.tries(tries));
            let worker = set(worker, hold, |it, hold| it.hold(hold.0));
            let worker = if by_key { worker.by_key() } else { worker };
            Ok(Cursor::new(&owner, Source::Consumer(worker.start().await?, ttl.0)))
        })
    }
}
