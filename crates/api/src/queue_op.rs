//! Commands and queries on the jobs of a queue. Since format 6. The bytes are described in
//! `docs/formats/commands.md`.

use atoll_base::{Timestamp, codec};
use bytes::Bytes;

use crate::message::NewMessage;
use crate::queued_job::{JobOutcome, QueuedJob, QueuedJobId, QueuedJobState};
use crate::stream_op::DeliveryId;

/// A command on jobs. It applies to all consumers of the stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QueueOp {
    /// Removes a job unless a worker has it.
    Cancel(QueuedJobId),
    /// Ends the delay or backoff of a job, or moves a dead letter back to its stream.
    RunNow(QueuedJobId),
    /// Cancels a bounded number of jobs.
    Purge {
        /// The first job.
        from: QueuedJobId,
        /// The jobs from this offset on stay.
        before: u64,
    },
    /// Appends messages that are due at a time. Its reply is that of a publish.
    PublishAt {
        /// Their own delays are ignored.
        messages: Vec<NewMessage>,
        /// The time.
        due: Timestamp,
    },
    /// Appends a named job. Its reply is that of a publish. Since format 7.
    PublishNamed(Box<NamedPublish>),
    /// Removes the jobs of this name that no worker has. Since format 7.
    CancelNamed(Bytes),
}

/// A job that takes the place of the waiting jobs of its name, or gives way to one of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamedPublish {
    /// The name.
    pub name: Bytes,
    /// With `due`, its own delay is ignored.
    pub message: NewMessage,
    /// When it is due.
    pub due: Option<Timestamp>,
    /// Whether a waiting job stays, and this one is left out as a duplicate.
    pub keeps_existing: bool,
    /// If false, it is refused if it would add more than it replaces. A full byte quota admits it then.
    pub may_grow: bool,
}

/// The reply to a [`QueueOp`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QueueReply {
    /// The reply to a command on one job.
    Changed(JobOutcome),
    /// The reply to a purge.
    Purged {
        /// The jobs that it has cancelled.
        count: u64,
        /// The first offset and the end of those that it has not looked at.
        rest: Option<(u64, u64)>,
    },
}

/// Reads a bounded part of a consumer's jobs, in the order of their offsets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JobsQuery {
    /// The consumer. Any name fits a work stream that has none yet.
    pub consumer: Bytes,
    /// 0, or the `resume` of the previous part.
    pub from: u64,
    /// What to return.
    pub select: SelectJobs,
}

/// What a [`JobsQuery`] returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SelectJobs {
    /// At most so many jobs in this state.
    List(QueuedJobState, u64),
    /// The counts of the jobs in the stream.
    Count,
    /// The count of the dead letters.
    CountDead,
}

/// The response to a [`JobsQuery`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct FoundJobs {
    /// The listed jobs.
    pub jobs: Vec<QueuedJob>,
    /// The counts of this part. A state may occur twice.
    pub counts: Vec<(QueuedJobState, u64)>,
    /// The offset at which the next part begins.
    pub resume: Option<u64>,
}

/// Names the job that a query finds. Since format 8.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FindJob {
    /// The job at this offset.
    At(u64),
    /// The last job with this name.
    Named(Bytes),
}

/// The response to a [`FindJob`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct FoundJob {
    /// The job without its body, unless all consumers have finished it. Its state is that at the
    /// first consumer that has opened it.
    pub job: Option<QueuedJob>,
    /// Its deliveries that workers have.
    pub deliveries: Vec<DeliveryId>,
}

/// The last error of a job, in a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SavedError {
    /// The job.
    pub offset: u64,
    /// The text.
    pub text: String,
}

/// The time of a postponed job, in a backup. Since format 7.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SavedPostponement {
    /// The job.
    pub offset: u64,
    /// When it is due again.
    pub due: Timestamp,
}

impl FoundJobs {
    /// Bytes that it counts against limits of responses.
    #[must_use]
    pub fn cost(&self) -> u64 {
        self.jobs.iter().map(QueuedJob::cost).sum()
    }
}

codec! { enum QueueOp {
    1 => Cancel(job),
    2 => RunNow(job),
    3 => Purge { from, before },
    4 => PublishAt { messages, due },
    5 => PublishNamed(job),
    6 => CancelNamed(name),
} }
codec! { struct NamedPublish { name, message, due, keeps_existing, may_grow } }
codec! { enum QueueReply { 1 => Changed(outcome), 2 => Purged { count, rest } } }
codec! { struct JobsQuery { consumer, from, select } }
codec! { enum SelectJobs { 1 => List(state, limit), 2 => Count, 3 => CountDead } }
codec! { struct FoundJobs { jobs, counts, resume } }
codec! { enum FindJob { 1 => At(offset), 2 => Named(name) } }
codec! { struct FoundJob { job, deliveries } }
codec! { struct SavedError { offset, text } }
codec! { struct SavedPostponement { offset, due } }

#[cfg(test)]
mod tests {
    use atoll_base::codec::{Field, Reader, Writer};

    use super::*;
    use crate::StreamStep;

    fn bytes_of(value: &impl Field) -> Vec<u8> {
        let mut w = Writer::default();
        w.field(value);
        w.finish()
    }

    #[test]
    fn commands_on_jobs_have_golden_bytes() {
        let job = QueuedJobId::dead(None, 7);
        assert_eq!(bytes_of(&QueueOp::Cancel(job)), [1, 1, 0, 7]);
        assert_eq!(bytes_of(&QueueOp::RunNow(job)), [2, 1, 0, 7]);
        let whole = QueueOp::Cancel("dead:7@0000000500000006".parse().unwrap());
        assert_eq!(bytes_of(&whole), [1, 3, 0, 7, 5, 6]);
        assert_eq!(QueueOp::decode(&mut Reader::new(bytes_of(&whole).into())), Ok(whole));
        assert_eq!(bytes_of(&QueueOp::Purge { from: job, before: 9 }), [3, 1, 0, 7, 9]);
        assert_eq!(
            bytes_of(&QueueOp::PublishAt { messages: vec![], due: Timestamp(9) }),
            [4, 0, 9]
        );
        assert_eq!(bytes_of(&QueueReply::Changed(JobOutcome::Done(job))), [1, 0, 1, 0, 7]);
        assert_eq!(bytes_of(&QueueReply::Purged { count: 3, rest: Some((4, 5)) }), [2, 3, 1, 4, 5]);
        assert_eq!(bytes_of(&SavedError { offset: 7, text: "e".into() }), b"\x07\x01e");
        assert_eq!(bytes_of(&SavedPostponement { offset: 7, due: Timestamp(9) }), [7, 9]);
    }

    #[test]
    fn named_jobs_have_golden_bytes() {
        let job = Box::new(NamedPublish {
            name: "n".into(),
            message: NewMessage::default(),
            due: Some(Timestamp(9)),
            keeps_existing: false,
            may_grow: true,
        });
        let fields = b"\x01n\0\0\0\0\0\0\x01\x09\0\x01";
        assert_eq!(bytes_of(&QueueOp::PublishNamed(job.clone())), [&[5], &fields[..]].concat());
        assert_eq!(bytes_of(&QueueOp::CancelNamed("n".into())), b"\x06\x01n");
        let stream = || Bytes::from("s");
        let publish = StreamStep::PublishNamed { stream: stream(), job };
        assert_eq!(bytes_of(&publish), [b"\x0f\x01s", &fields[..]].concat());
        let cancel = StreamStep::CancelNamed { stream: stream(), name: "n".into() };
        assert_eq!(bytes_of(&cancel), b"\x10\x01s\x01n");
        assert_eq!(
            bytes_of(&StreamStep::KeepJob { stream: stream(), offset: 7 }),
            b"\x11\x01s\x07"
        );
    }

    #[test]
    fn fuzz_queue_commands() {
        atoll_fuzz::check(|bytes| QueueOp::decode(&mut Reader::new(bytes)));
        atoll_fuzz::check(|bytes| JobsQuery::decode(&mut Reader::new(bytes)));
        atoll_fuzz::check(|bytes| FoundJobs::decode(&mut Reader::new(bytes)));
        atoll_fuzz::check(|bytes| FindJob::decode(&mut Reader::new(bytes)));
        atoll_fuzz::check(|bytes| FoundJob::decode(&mut Reader::new(bytes)));
    }
}
