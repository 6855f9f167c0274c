//! What programs see of the *jobs* of a queue: the messages that a consumer has yet to finish.

use std::fmt;
use std::str::FromStr;

use atoll_base::codec::{DecodeError, Field, Reader, Writer};
use atoll_base::{Code, Failure, Feature, LeaseId, codec};

use crate::message::Message;
use crate::stream_id::StreamId;

/// Bytes of a job's last error. A longer text is cut at the end of a character.
pub const JOB_ERROR_BYTES_MAX: usize = 1024;
/// The last error of a job whose worker has crashed.
pub const CRASH_ERROR: &str = "the worker ended or lost its session while it had the job";
/// Jobs of one page.
pub const JOBS_PER_PAGE_MAX: u64 = 1000;

/// The flags with which the encoding of an id begins.
const IS_DEAD: u8 = 1;
const HAS_STREAM_ID: u8 = 2;

/// Names a job. A job gets a new id when it becomes a dead letter, and when that is retried.
///
/// As text: `17`, or `3:17` in partition 3. That of a dead letter begins with `dead:`. From cluster
/// format 8 on, the ids that calls return end with `@` and the id of their stream. They are refused
/// with `NotFound` after the stream was restored, or deleted and created again. An id without that
/// suffix means the job that has its offset now, and is not equal to the job's whole id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub struct QueuedJobId {
    /// Whether the offset is one of the dead-letter stream.
    pub is_dead: bool,
    /// Its partition, if the stream has partitions.
    pub partition: Option<u32>,
    /// The offset of its message.
    pub offset: u64,
    /// The stream or partition. For a dead letter, it is the one in which the job has failed.
    #[doc(hidden)]
    pub stream_id: Option<StreamId>,
}

/// The state of a job at one consumer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum QueuedJobState {
    /// It is due, and waits for a worker or for an earlier job of its key.
    Waiting,
    /// It is not due yet.
    Delayed,
    /// A worker has it, perhaps still in its buffer.
    InProgress,
    /// It has failed, and waits for its next try or to become a dead letter.
    Retrying,
    /// It is a dead letter.
    Dead,
}

/// A job at one consumer.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct QueuedJob {
    /// Its id.
    pub id: QueuedJobId,
    /// Its state.
    pub state: QueuedJobState,
    /// Its message. A damaged one has no body, and the header `atoll-damaged`.
    pub message: Message,
    /// The tries that have failed.
    pub failures: u64,
    /// Why the last try has failed, if that is known.
    pub last_error: Option<String>,
    /// When its delay or backoff ends, in milliseconds since 1970.
    pub due_at_ms: Option<u64>,
    /// The session of the worker that has it.
    pub worker: Option<LeaseId>,
    /// The IP address of that worker, if it is known.
    pub worker_host: Option<String>,
    /// When that worker's program has begun it, in milliseconds since 1970.
    pub started_at_ms: Option<u64>,
}

/// Jobs in the order of their ids.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct QueuedJobPage {
    /// The jobs. There may be none although a further page has some.
    pub jobs: Vec<QueuedJob>,
    /// Where the next page begins; `None` after the last one.
    pub next: Option<QueuedJobId>,
}

/// The number of a consumer's jobs in each [`QueuedJobState`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct QueuedJobCounts([u64; QueuedJobState::ALL.len()]);

/// The result of a change of one job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum JobOutcome {
    /// The change was made. The id is a new one if a dead letter was retried.
    Done(QueuedJobId),
    /// It came too late: a worker has the job.
    InProgress,
    /// It came too late: the job is finished or cancelled, or has another id by now.
    Gone,
}

impl QueuedJobId {
    /// The id of the message with this partition and offset.
    #[must_use]
    pub fn new(partition: Option<u32>, offset: u64) -> Self {
        Self { is_dead: false, partition, offset, stream_id: None }
    }

    /// The id of the message with this partition and offset in the dead-letter stream.
    #[must_use]
    pub fn dead(partition: Option<u32>, offset: u64) -> Self {
        Self { is_dead: true, partition, offset, stream_id: None }
    }

    /// The id of the same offset in this stream.
    #[doc(hidden)]
    #[must_use]
    pub fn in_stream(self, stream_id: Option<StreamId>) -> Self {
        Self { stream_id, ..self }
    }

    /// The refusal of this id by a stream with another id.
    #[doc(hidden)]
    #[must_use]
    pub fn of_another_stream(self, stream: &[u8]) -> Failure {
        let stream = stream.escape_ascii();
        let text = format!(
            "job {self} is of another stream: {stream} may have been restored, or deleted and \
             created again"
        );
        Failure::new(Code::NotFound, text)
    }

    /// The feature that a command with this id belongs to.
    pub(crate) fn feature(self) -> Feature {
        if self.stream_id.is_some() { Feature::StreamIds } else { Feature::QueuedJobs }
    }

    /// The id within its partition. `count` is the number of the stream's partitions, or 0.
    #[doc(hidden)]
    pub fn within_partition(self, stream: &[u8], count: u32) -> Result<Self, Failure> {
        if self.partition.map_or(count == 0, |it| it < count) {
            return Ok(Self { partition: None, ..self });
        }
        let stream = stream.escape_ascii();
        let count = if count == 0 { "no".to_owned() } else { count.to_string() };
        let text = format!("job {self} is not of stream {stream}, which has {count} partitions");
        Err(Failure::new(Code::NotFound, text))
    }
}

impl fmt::Display for QueuedJobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_dead {
            f.write_str("dead:")?;
        }
        if let Some(partition) = self.partition {
            write!(f, "{partition}:")?;
        }
        write!(f, "{}", self.offset)?;
        self.stream_id.map_or(Ok(()), |id| write!(f, "@{id}"))
    }
}

impl FromStr for QueuedJobId {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self, Failure> {
        let parse = || {
            let (rest, stream_id) = StreamId::split_from(text)?;
            let of_dead = rest.strip_prefix("dead:");
            let rest = of_dead.unwrap_or(rest);
            let (partition, offset) = match rest.split_once(':') {
                Some((partition, offset)) => (Some(partition.parse().ok()?), offset),
                None => (None, rest),
            };
            Some(Self {
                is_dead: of_dead.is_some(),
                partition,
                offset: offset.parse().ok()?,
                stream_id,
            })
        };
        parse().ok_or_else(|| {
            let text =
                format!("\"{text:.64}\" is not the id of a job, such as 17, 3:17 or dead:17");
            Failure::new(Code::InvalidArgument, text)
        })
    }
}

impl QueuedJobState {
    /// All states.
    pub const ALL: &'static [Self] =
        &[Self::Waiting, Self::Delayed, Self::InProgress, Self::Retrying, Self::Dead];

    /// Its name in lower case, such as `in_progress`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Delayed => "delayed",
            Self::InProgress => "in_progress",
            Self::Retrying => "retrying",
            Self::Dead => "dead",
        }
    }
}

impl QueuedJob {
    #[doc(hidden)]
    #[must_use]
    pub fn new(state: QueuedJobState, message: Message) -> Self {
        let is_dead = state == QueuedJobState::Dead;
        Self {
            id: QueuedJobId { is_dead, ..QueuedJobId::new(None, message.offset) },
            state,
            message,
            failures: 0,
            last_error: None,
            due_at_ms: None,
            worker: None,
            worker_host: None,
            started_at_ms: None,
        }
    }

    /// Bytes that it counts against limits of responses.
    #[doc(hidden)]
    #[must_use]
    pub fn cost(&self) -> u64 {
        self.message.cost() + self.last_error.as_ref().map_or(0, String::len) as u64 + 128
    }
}

impl QueuedJobCounts {
    /// The number of jobs in a state.
    #[must_use]
    pub fn of(&self, state: QueuedJobState) -> u64 {
        self.0[state as usize]
    }

    #[doc(hidden)]
    pub fn count_in(&mut self, state: QueuedJobState, count: u64) {
        self.0[state as usize] = self.of(state).saturating_add(count);
    }
}

impl JobOutcome {
    /// Whether the change came in time.
    #[must_use]
    pub fn is_done(self) -> bool {
        matches!(self, Self::Done(_))
    }
}

/// The part of an error's text that is kept.
#[must_use]
pub fn cut_error(text: &str) -> &str {
    &text[..text.floor_char_boundary(JOB_ERROR_BYTES_MAX)]
}

impl Field for QueuedJobId {
    fn write_field(&self, w: &mut Writer) {
        let flag = |on: bool, bit: u8| if on { bit } else { 0 };
        w.u8(flag(self.is_dead, IS_DEAD) | flag(self.stream_id.is_some(), HAS_STREAM_ID));
        w.field(&self.partition).field(&self.offset);
        if let Some(id) = &self.stream_id {
            w.field(id);
        }
    }

    fn read_field(r: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let flags = r.flags("job flags", IS_DEAD | HAS_STREAM_ID)?;
        Ok(Self {
            is_dead: flags & IS_DEAD != 0,
            partition: r.field("job partition")?,
            offset: r.field("job offset")?,
            stream_id: (flags & HAS_STREAM_ID != 0).then(|| r.field("stream id")).transpose()?,
        })
    }
}

codec! { enum QueuedJobState {
    0 => Waiting, 1 => Delayed, 2 => InProgress, 3 => Retrying, 4 => Dead,
} }

// Programs of 0.5.0 refuse further fields, so `started_at_ms` travels beside these.
impl Field for QueuedJob {
    fn write_field(&self, w: &mut Writer) {
        w.field(&self.id).field(&self.state).field(&self.message).field(&self.failures);
        w.field(&self.last_error).field(&self.due_at_ms);
        w.field(&self.worker).field(&self.worker_host);
    }

    fn read_field(r: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        Ok(Self {
            id: r.field("id")?,
            state: r.field("state")?,
            message: r.field("message")?,
            failures: r.field("failures")?,
            last_error: r.field("last_error")?,
            due_at_ms: r.field("due_at_ms")?,
            worker: r.field("worker")?,
            worker_host: r.field("worker_host")?,
            started_at_ms: None,
        })
    }
}

codec! { enum JobOutcome { 0 => Done(id), 1 => InProgress, 2 => Gone } }

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_ids_round_trip() {
        for text in ["17", "3:17", "dead:17", "dead:3:17", "dead:3:17@0123456789abcdef"] {
            assert_eq!(text.parse::<QueuedJobId>().unwrap().to_string(), text);
        }
        for bad in ["", "dead", "3:", "1:2:3", "-1", "1@", "1@ab", "@0123456789abcdef"] {
            assert!(bad.parse::<QueuedJobId>().is_err(), "{bad}");
        }
    }

    #[test]
    fn fuzz_queued_job_id() {
        atoll_fuzz::check_text(&["dead:3:17", "1@0123456789abcdef"], str::parse::<QueuedJobId>);
    }
}
