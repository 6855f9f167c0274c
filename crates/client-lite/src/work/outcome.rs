//! The progress and the outcome of a named job, in the keys of `docs/formats/job-outcomes.md`.

use std::cmp::Ordering;
use std::time::Duration;

use atoll_api::Message;
use atoll_api::job_headers::outcome_prefix;
use atoll_api::queued_job::{QueuedJob, QueuedJobState, cut_error};
use atoll_base::{Code, Failure, Feature, Happened};
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};

use crate::rpc::keys::Keys;
use crate::stream::{Stream, is_transient};
use crate::txn::transaction::Transaction;

/// The watch on a name's keys shows neither the progress of its join nor its states in the stream.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The wait before a lookup is repeated in an outage.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// The length of the text by which the jobs of one name are ordered.
const ORDER_BYTES: usize = 36;

/// How far the last job of a name has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum JobState {
    /// It is in its stream, or waits for the other jobs of its join.
    Queued(QueuedJobState),
    /// Its handler has succeeded.
    Done,
    /// It has become a dead letter.
    Failed,
    /// It was cancelled by its id.
    Cancelled,
}

/// The state of the last job of a name, with what its handler has stored.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct JobStatus {
    /// How far it has come.
    pub state: JobState,
    /// What its handler has reported last, until the job has ended. While it waits for its join, this is
    /// JSON such as `{"ended":7,"jobs":20}`.
    pub progress: Option<Bytes>,
    /// What its handler has set, if it is done.
    pub result: Bytes,
    /// Its last error.
    pub error: Option<String>,
    /// Changes with the status, and begins with the order of the job.
    #[doc(hidden)]
    pub version: String,
}

/// How a job ends.
pub(super) enum Ending<'a> {
    Done(Bytes),
    Failed(&'a str),
    Cancelled,
}

impl JobState {
    /// Its name in lower case, such as `in_progress` or `done`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Queued(state) => state.name(),
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }

    /// Whether the job has left its stream.
    #[must_use]
    pub fn has_ended(self) -> bool {
        !matches!(self, Self::Queued(_))
    }
}

impl JobStatus {
    fn new(order: &str, state: JobState) -> Self {
        let version = format!("{order} {}", state.name());
        Self { state, progress: None, result: Bytes::new(), error: None, version }
    }

    /// Reads the value of the key `result`.
    fn of_ended(value: &Bytes) -> Option<Self> {
        let (head, content) = split_line(value)?;
        let (order, state) = head.split_once(' ')?;
        let ends = [JobState::Done, JobState::Failed, JobState::Cancelled];
        let mut status = Self::new(order, ends.into_iter().find(|it| it.name() == state)?);
        match status.state {
            JobState::Done => status.result = content,
            _ => status.error = Some(String::from_utf8_lossy(&content).into_owned()),
        }
        Some(status)
    }
}

impl Stream {
    /// Returns the status of the last job with this name. After its end it has one only if it was
    /// published with [`NamedJob::keep`](crate::NamedJob::keep), and only for that time.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist; otherwise as [`Keyspace::get`](crate::Keyspace::get).
    pub async fn job_status(&self, name: impl Into<Bytes>) -> Result<Option<JobStatus>, Failure> {
        Box::pin(self.look_up(&name.into())).await
    }

    /// Waits until the status of a name is another than `known`, also through an outage. Returns `None`
    /// if the job has gone without an outcome. Changes that follow each other quickly may show as one.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist, `PermissionDenied` without the right to read its keys.
    pub async fn next_job_status(
        &self,
        name: impl Into<Bytes>,
        known: &JobStatus,
    ) -> Result<Option<JobStatus>, Failure> {
        self.outlast_outages(&name.into(), &known.version).await
    }

    /// Waits for the end of the last job with this name, and returns what its handler has
    /// [set](crate::RunningJob::set_result).
    ///
    /// ```no_run
    /// # use atoll_client_lite::{Failure, NamedJob, NewMessage, Stream};
    /// # async fn example(imports: Stream) -> Result<(), Failure> {
    /// let job = NamedJob::new("import/17", NewMessage::default());
    /// imports.publish_named_job(job.keep(std::time::Duration::from_secs(3600))).await?;
    /// println!("{:?}", imports.job_result("import/17").await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `PreconditionFailed` with the job's last error if it has died or was cancelled by its id,
    /// `NotFound` if the name has neither a job nor an outcome; otherwise as [`Stream::next_job_status`].
    pub async fn job_result(&self, name: impl Into<Bytes>) -> Result<Bytes, Failure> {
        let (name, mut known) = (name.into(), String::new());
        let shown = name.escape_ascii();
        loop {
            match self.outlast_outages(&name, &known).await? {
                Some(status) if status.state == JobState::Done => return Ok(status.result),
                Some(status) if status.state.has_ended() => {
                    let text =
                        format!("job {shown} has failed: {}", status.error.unwrap_or_default());
                    return Err(Failure::new(Code::PreconditionFailed, text));
                }
                Some(status) => known = status.version,
                None => {
                    let text = format!(
                        "job {shown} is not queued and has no outcome: it was cancelled or published \
                         without keep, or its outcome has expired"
                    );
                    return Err(Failure::new(Code::NotFound, text));
                }
            }
        }
    }

    async fn outlast_outages(
        &self,
        name: &Bytes,
        known: &str,
    ) -> Result<Option<JobStatus>, Failure> {
        loop {
            match Box::pin(self.wait_for_job_status(name, known, Duration::from_secs(60))).await {
                Ok(Some(status)) if status.version == known => {}
                Err(failure) if is_transient(&failure) => sleep(RETRY_BACKOFF).await,
                result => return result,
            }
        }
    }

    /// For gateways: returns the status once its version is another than `known`, or after `wait`.
    #[doc(hidden)]
    pub async fn wait_for_job_status(
        &self,
        name: &Bytes,
        known: &str,
        wait: Duration,
    ) -> Result<Option<JobStatus>, Failure> {
        let (end, mut watch) = (Instant::now() + wait, None);
        loop {
            // The outcome of an earlier job of this name is not that of the job which has gone.
            let is_earlier = |it: &JobStatus| {
                let orders = it.version.get(..ORDER_BYTES).zip(known.get(..ORDER_BYTES));
                it.state.has_ended() && orders.is_some_and(|(found, known)| found < known)
            };
            let status = self.look_up(name).await?.filter(|it| !is_earlier(it));
            if status.as_ref().is_none_or(|it| it.version != known) || Instant::now() >= end {
                return Ok(status);
            }
            let Some(changes) = &mut watch else {
                // The lookup is repeated, because the status may change before the watch begins.
                let keys = Keys::prefix(outcome_prefix(self.name(), name));
                watch = Some(self.keyspace().watch(keys).keys_only().start().await?);
                continue;
            };
            if let Ok(None | Some(Err(_))) =
                timeout_at(end.min(Instant::now() + LOOK_INTERVAL), changes.next()).await
            {
                watch = None;
                sleep(RETRY_BACKOFF).await;
            }
        }
    }

    /// Looks where the job can be, in the order in which it gets there.
    async fn look_up(&self, name: &Bytes) -> Result<Option<JobStatus>, Failure> {
        self.require_feature(Feature::JobOutcomes).await?;
        if let Some((ended, jobs)) = self.join_progress(name).await? {
            let waiting =
                JobStatus::new(&ended.to_string(), JobState::Queued(QueuedJobState::Waiting));
            let progress = Some(format!(r#"{{"ended":{ended},"jobs":{jobs}}}"#).into());
            return Ok(Some(JobStatus { progress, ..waiting }));
        }
        if let Some(job) = self.find_named_job(name).await?.job {
            return self.status_of_queued(job).await.map(Some);
        }
        let stored = self.keyspace().get(self.outcome_key(name, "result")).await?;
        Ok(stored.and_then(|it| JobStatus::of_ended(&it.value)))
    }

    async fn status_of_queued(&self, job: QueuedJob) -> Result<JobStatus, Failure> {
        let order = order_of(&job.message);
        let mut status = JobStatus {
            error: job.last_error,
            ..JobStatus::new(&order, JobState::Queued(job.state))
        };
        let mut revision = 0;
        if let Some((name, _)) = outcome_of(&job.message)
            && let Some(stored) = self.keyspace().get(self.outcome_key(&name, "progress")).await?
            && let Some((_, progress)) = split_line(&stored.value).filter(|(of, _)| *of == order)
        {
            (status.progress, revision) = (Some(progress), stored.mod_revision.0);
        }
        status.version = format!("{} {} {revision}", status.version, job.failures);
        Ok(status)
    }

    pub(super) async fn store_progress(
        &self,
        job: &Message,
        progress: &[u8],
    ) -> Result<(), Failure> {
        let Some((name, keep)) = outcome_of(job) else { return Ok(()) };
        let value = [order_of(job).as_bytes(), b"\n", progress].concat();
        self.keyspace()
            .put_with_ttl(self.outcome_key(&name, "progress"), value, keep)
            .await
            .map(drop)
    }

    /// Adds what the end of a job of this stream means for its outcome and for its join. Returns whether that
    /// changes either.
    pub(super) async fn record_end(
        &self,
        transaction: &Transaction,
        job: &Message,
        ending: Ending<'_>,
    ) -> Result<bool, Failure> {
        let mut is_recorded = false;
        let (state, content) = match &ending {
            Ending::Done(result) => (JobState::Done, &result[..]),
            Ending::Failed(error) => (JobState::Failed, cut_error(error).as_bytes()),
            Ending::Cancelled => (JobState::Cancelled, &b"the job was cancelled"[..]),
        };
        if let Some((name, keep)) = outcome_of(job) {
            let (keyspace, key) = (self.keyspace().name(), self.outcome_key(&name, "result"));
            let (stored, order) = (transaction.get(keyspace, key.clone()).await?, order_of(job));
            // A later job of this name may have ended first. A cancel also gives way to the job's own end.
            let replaces = |it: Bytes| match it.get(..ORDER_BYTES).cmp(&Some(order.as_bytes())) {
                Ordering::Equal => state != JobState::Cancelled,
                ordering => ordering.is_lt(),
            };
            is_recorded = stored.is_none_or(replaces);
            if is_recorded {
                let value = [format!("{order} {}\n", state.name()).as_bytes(), content].concat();
                transaction.put_with_ttl(keyspace, key, value, keep);
            }
        }
        let Some(member) = job.join_member() else { return Ok(is_recorded) };
        let counted = self.count_in_join(transaction, &member, state != JobState::Done).await;
        // These reads change nothing, whatever has become of them.
        Ok(counted.map_err(|failure| failure.with_happened(Happened::No))? || is_recorded)
    }

    pub(super) fn outcome_key(&self, name: &[u8], last_part: &str) -> Bytes {
        [&outcome_prefix(self.name(), name), last_part.as_bytes()].concat().into()
    }
}

/// The name under which a job's outcome is stored, and for how long. A job of another name has only
/// copied the header, unless it is a dead letter that has lost its name in a retry.
pub(super) fn outcome_of(job: &Message) -> Option<(Bytes, Duration)> {
    let is_retried = || job.headers.last().is_some_and(|(name, _)| name == "atoll-redriven-for");
    job.outcome().filter(|(name, _)| job.job_name() == Some(name) || is_retried())
}

/// Offsets begin again after a restore under the same name, so the time comes first.
fn order_of(job: &Message) -> String {
    format!("{:015}.{:020}", job.appended_at.0, job.offset)
}

fn split_line(value: &Bytes) -> Option<(&str, Bytes)> {
    let end = value.iter().position(|it| *it == b'\n')?;
    Some((str::from_utf8(&value[..end]).ok()?, value.slice(end + 1..)))
}
