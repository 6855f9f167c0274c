//! The pauses and limits of consumers, and schedules.

use std::time::{Duration, SystemTime};

use atoll_api::consumer_control::ConsumerLimits;
use atoll_api::control_op::{ControlOp, ScheduleRange, StreamControls};
use atoll_api::refusal::Refusal;
use atoll_api::schedule::{LISTED_BYTES_MAX, Schedule, ScheduleStatus};
use atoll_api::{Appended, Expiry, NewMessage, StreamOp, StreamReply};
use atoll_base::{Code, Failure, Happened, Timestamp};
use atoll_client_connection::clock::millis;
use atoll_cluster::catalog::partitions::{Partitions, partition_of, partition_of_name};
use atoll_cluster::{StreamQuery, StreamQueryResponse};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};

use super::jobs::PublishedJob;
use super::{Stream, partitions};
use crate::kv::past;
use crate::rpc::call::unexpected;

const PAGE_SCHEDULES_MAX: u64 = 1000;

/// A page of the schedules of a stream.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct SchedulePage {
    /// The schedules, by name.
    pub schedules: Vec<ScheduleStatus>,
    /// The `after` of the next page; `None` on the last page.
    pub next: Option<Bytes>,
    /// The number of all schedules of the stream.
    pub total: u64,
}

impl Stream {
    /// Stops the deliveries to a consumer until [`Stream::resume`]. Messages in progress finish.
    ///
    /// # Errors
    /// `NotFound` if the stream or the consumer does not exist; otherwise as
    /// [`Keyspace::put`](crate::Keyspace::put).
    pub async fn pause(&self, consumer: impl Into<Bytes>) -> Result<(), Failure> {
        self.control_existing(consumer.into(), ControlOp::Pause(None)).await
    }

    /// As [`Stream::pause`], and resumes by itself after this time.
    ///
    /// # Errors
    /// As [`Stream::pause`].
    pub async fn pause_for(
        &self,
        consumer: impl Into<Bytes>,
        time: Duration,
    ) -> Result<(), Failure> {
        let end = Expiry::After(millis(time));
        self.control_existing(consumer.into(), ControlOp::Pause(Some(end))).await
    }

    /// As [`Stream::pause`], and resumes by itself at this time. A past time resumes at once.
    ///
    /// # Errors
    /// As [`Stream::pause`].
    pub async fn pause_until(
        &self,
        consumer: impl Into<Bytes>,
        time: SystemTime,
    ) -> Result<(), Failure> {
        let end = Expiry::At(Timestamp(past::millis(time)));
        self.control_existing(consumer.into(), ControlOp::Pause(Some(end))).await
    }

    /// Ends a consumer's pause. Nothing happens if it has none.
    ///
    /// # Errors
    /// As [`Stream::pause`].
    pub async fn resume(&self, consumer: impl Into<Bytes>) -> Result<(), Failure> {
        self.control_existing(consumer.into(), ControlOp::Resume).await
    }

    /// Changes the limits of a consumer, over all its workers. They can be set before its first
    /// worker joins. Partitions get equal shares.
    ///
    /// ```no_run
    /// # async fn example(mail: atoll_client_lite::Stream) -> Result<(), atoll_client_lite::Failure> {
    /// let limits = atoll_client_lite::ConsumerLimits::default();
    /// mail.limit("mailer", limits.in_progress(4).rate(10, std::time::Duration::from_secs(1))).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist, `InvalidArgument` for a limit below the number of
    /// partitions, `Unsupported` for a consumer of JetStream; otherwise as
    /// [`Keyspace::put`](crate::Keyspace::put).
    pub async fn limit(
        &self,
        consumer: impl Into<Bytes>,
        limits: ConsumerLimits,
    ) -> Result<(), Failure> {
        self.control_parts(&consumer.into(), |partition, count| {
            limits.check(count).map(|()| ControlOp::Limit(limits.share(partition, count)))
        })
        .await
    }

    /// Creates or changes a schedule, and returns it with its next three times. Nothing changes if
    /// it is the same, so every instance of a program can set it at its start. With partitions, its
    /// name is the key of its messages.
    ///
    /// ```no_run
    /// # async fn example(jobs: atoll_client_lite::Stream) -> Result<(), atoll_client_lite::Failure> {
    /// use atoll_client_lite::{NewMessage, Schedule};
    ///
    /// let report = NewMessage { body: "send the report".into(), ..NewMessage::default() };
    /// let schedule = Schedule::cron("0 9 * * MON-FRI", "Europe/Berlin", report);
    /// println!("{:?}", jobs.set_schedule("report", schedule).await?.next);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist, `InvalidArgument` for a bad expression or time zone,
    /// `Overloaded` for too many schedules; otherwise as [`Keyspace::put`](crate::Keyspace::put).
    pub async fn set_schedule(
        &self,
        name: impl Into<Bytes>,
        schedule: Schedule,
    ) -> Result<ScheduleStatus, Failure> {
        let (name, schedule) = (&name.into(), &schedule);
        schedule.check()?;
        self.routed(|record| async move {
            let (part, mut schedule) = (self.part_of(name, record.as_ref()), schedule.clone());
            if record.is_some() {
                if !schedule.message.key.is_empty() && schedule.message.key != name {
                    let text =
                        "with partitions, the key of a schedule's message is the schedule's name";
                    return Err(Failure::new(Code::InvalidArgument, text));
                }
                schedule.message.key = name.clone();
            }
            part.control(name, ControlOp::SetSchedule(Box::new(schedule))).await?;
            let found = part.own_schedule(name).await;
            let deleted =
                || Failure::new(Code::NotFound, "the schedule was set, and deleted again");
            found
                .and_then(|it| it.ok_or_else(deleted))
                .map_err(|it| it.with_happened(Happened::Maybe))
        })
        .await
    }

    /// Deletes a schedule. The messages that it has published stay.
    ///
    /// # Errors
    /// `NotFound` if the stream or the schedule does not exist; otherwise as
    /// [`Keyspace::put`](crate::Keyspace::put).
    pub async fn delete_schedule(&self, name: impl Into<Bytes>) -> Result<(), Failure> {
        self.control_schedule(&name.into(), &ControlOp::DeleteSchedule).await.map(drop)
    }

    /// Stops a schedule until [`Stream::resume_schedule`]. Setting it again does not end the pause.
    ///
    /// ```no_run
    /// # async fn example(jobs: atoll_client_lite::Stream) -> Result<(), atoll_client_lite::Failure> {
    /// jobs.pause_schedule("report").await?;
    /// jobs.run_schedule("report").await?;
    /// jobs.resume_schedule("report").await
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Stream::delete_schedule`].
    pub async fn pause_schedule(&self, name: impl Into<Bytes>) -> Result<(), Failure> {
        self.control_schedule(&name.into(), &ControlOp::PauseSchedule).await.map(drop)
    }

    /// Continues a schedule from the present, without the occurrences of its pause. Nothing happens
    /// if it is not paused.
    ///
    /// # Errors
    /// As [`Stream::pause_schedule`].
    pub async fn resume_schedule(&self, name: impl Into<Bytes>) -> Result<(), Failure> {
        self.control_schedule(&name.into(), &ControlOp::ResumeSchedule).await.map(drop)
    }

    /// Publishes a schedule's message now, even if it is paused. Its times stay the same. With
    /// partitions, the offset is in the partition of the schedule's name.
    ///
    /// # Errors
    /// `PreconditionFailed` if the schedule allows no overlap and its last message is unacknowledged;
    /// otherwise as [`Stream::pause_schedule`] and [`Stream::publish`].
    pub async fn run_schedule(&self, name: impl Into<Bytes>) -> Result<Appended, Failure> {
        match self.control_schedule(&name.into(), &ControlOp::RunSchedule).await? {
            StreamReply::Published(mut all) if all.len() == 1 => Ok(all.remove(0)),
            other => Err(unexpected("a run of a schedule", &other)),
        }
    }

    /// For gateways: as [`Stream::run_schedule`], and returns the id of the job.
    #[doc(hidden)]
    pub async fn run_schedule_as_job(&self, name: &Bytes) -> Result<PublishedJob, Failure> {
        let run = |it: Self| async move { it.run_schedule(name.clone()).await };
        let (stream, appended) = self.in_one_keyspace(run).await?;
        let partition = stream.known().map(|it| partition_of_name(name, it.count));
        let mut job = PublishedJob::new(partition, appended);
        stream.identify(vec![&mut job.id]).await;
        Ok(job)
    }

    /// Returns the schedule with this name, if the stream has one.
    ///
    /// # Errors
    /// As [`Stream::counts`].
    pub async fn schedule(
        &self,
        name: impl Into<Bytes>,
    ) -> Result<Option<ScheduleStatus>, Failure> {
        let name = &name.into();
        self.routed(
            |record| async move { self.part_of(name, record.as_ref()).own_schedule(name).await },
        )
        .await
    }

    /// Returns up to `limit` schedules whose names follow `after`, which is empty for the first page.
    /// A page with large messages may have fewer.
    ///
    /// ```no_run
    /// # async fn example(jobs: atoll_client_lite::Stream) -> Result<(), atoll_client_lite::Failure> {
    /// let mut page = jobs.schedules("", 100).await?;
    /// while let Some(after) = page.next {
    ///     page = jobs.schedules(after, 100).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `InvalidArgument` unless `limit` is 1 to 1,000; otherwise as [`Stream::counts`].
    pub async fn schedules(
        &self,
        after: impl Into<Bytes>,
        limit: u64,
    ) -> Result<SchedulePage, Failure> {
        if !(1..=PAGE_SCHEDULES_MAX).contains(&limit) {
            let text = format!(
                "limit of a page is {limit} schedules, 1 to {PAGE_SCHEDULES_MAX} are allowed"
            );
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        let range = ScheduleRange { after: after.into(), limit: Some(limit) };
        let found = self.controls_of_parts(None, &range).await?;
        let mut page = SchedulePage { total: found.schedule_count, ..SchedulePage::default() };
        let mut has_more = found.has_more_schedules;
        let mut bytes = 0;
        for status in found.schedules {
            bytes += status.schedule.cost();
            if page.schedules.len() as u64 == limit || bytes > LISTED_BYTES_MAX {
                has_more = true;
                break;
            }
            page.schedules.push(status);
        }
        page.next = page.schedules.last().filter(|_| has_more).map(|it| it.name.clone());
        Ok(page)
    }

    /// Returns the pauses and limits of the stream's consumers, and its first schedules.
    /// [`Stream::schedules`] lists all of them.
    ///
    /// # Errors
    /// As [`Stream::counts`].
    pub async fn controls(&self) -> Result<StreamControls, Failure> {
        self.controls_named(None).await
    }

    /// As [`Stream::controls`]. With `only`, returns those of that name, and the consumer of that
    /// name even if it has none.
    #[doc(hidden)]
    pub async fn controls_named(&self, only: Option<&Bytes>) -> Result<StreamControls, Failure> {
        self.controls_of_parts(only, &ScheduleRange::default()).await
    }

    async fn controls_of_parts(
        &self,
        only: Option<&Bytes>,
        range: &ScheduleRange,
    ) -> Result<StreamControls, Failure> {
        self.routed(|record| async move {
            let parts = self.parts(record.as_ref());
            try_join_all(parts.iter().map(|it| it.own_controls(only, range)))
                .await
                .map(StreamControls::sum)
        })
        .await
    }

    /// Applies a command to this ordinary stream or partition.
    #[doc(hidden)]
    pub async fn control(&self, name: &Bytes, op: ControlOp) -> Result<(), Failure> {
        self.apply(StreamOp::Control { stream: self.name.clone(), name: name.clone(), op }).await
    }

    async fn control_schedule(&self, name: &Bytes, op: &ControlOp) -> Result<StreamReply, Failure> {
        self.routed(|record| async move {
            let part = self.part_of(name, record.as_ref());
            let op =
                StreamOp::Control { stream: part.name.clone(), name: name.clone(), op: op.clone() };
            part.command(op).await.map_err(|mut failure| {
                let [own, whole] = [&part.name, &self.name].map(|it| it.escape_ascii().to_string());
                failure.message = failure.message.replacen(&own, &whole, 1);
                failure
            })
        })
        .await
    }

    async fn own_schedule(&self, name: &Bytes) -> Result<Option<ScheduleStatus>, Failure> {
        Ok(self.own_controls(Some(name), &ScheduleRange::default()).await?.schedules.pop())
    }

    async fn own_controls(
        &self,
        only: Option<&Bytes>,
        range: &ScheduleRange,
    ) -> Result<StreamControls, Failure> {
        let query = StreamQuery::Controls {
            stream: self.name.clone(),
            only: only.cloned(),
            range: range.clone(),
        };
        match self.query(query).await? {
            StreamQueryResponse::Controls(controls) => Ok(controls),
            other => Err(unexpected("a stream query", &other)),
        }
    }

    /// A misspelled name must not look like a pause.
    async fn control_existing(&self, name: Bytes, op: ControlOp) -> Result<(), Failure> {
        if self.controls_named(Some(&name)).await?.consumers.is_empty() {
            let [stream, consumer] = &[&self.name, &name].map(|it| it.escape_ascii().to_string());
            return Err(Refusal::ConsumerNotFound { stream, consumer }.into());
        }
        self.control_parts(&name, |_, _| Ok(op.clone())).await
    }

    /// Applies the command that `op` makes from the number of a partition and their count.
    async fn control_parts(
        &self,
        name: &Bytes,
        op: impl Fn(u64, u64) -> Result<ControlOp, Failure>,
    ) -> Result<(), Failure> {
        let op = &op;
        self.routed(|record| async move {
            let parts = self.parts(record.as_ref());
            let ops = (0..parts.len() as u64).map(|at| op(at, parts.len() as u64));
            let calls = parts.iter().zip(ops.collect::<Result<Vec<_>, _>>()?);
            let calls: Vec<_> = calls.map(|(part, op)| part.control(name, op)).collect();
            partitions::each(join_all(calls).await).map(drop)
        })
        .await
    }

    /// The partition of a schedule, or this stream if it has none.
    fn part_of(&self, name: &Bytes, record: Option<&Partitions>) -> Self {
        let message = NewMessage { key: name.clone(), ..NewMessage::default() };
        record.map_or_else(|| self.clone(), |it| self.at(it, partition_of(&message, it.count, 0)))
    }
}
