//! Publishes and cancels jobs by their names (STREAM-20). Since format 7.
//!
//! A name acts only on its jobs that *wait*: no worker has them, and they have tries left. A replace
//! is a cancel of these and a publish, so the new job has a new offset.

use atoll_api::queue_op::NamedPublish;
use atoll_api::queued_job::{JobOutcome, QueuedJobId};
use atoll_api::{Appended, NewMessage, is_dead_letters};
use atoll_base::{Code, injected_bug};
use bytes::Bytes;

use super::commands::due_at;
use crate::step::Step;
use crate::stop::{Stop, refuse};
use crate::stream::messages::publish::{Encoded, Prepared};
use crate::stream::records::lookup::Lookup;
use crate::stream::table::{StreamTable, check_length, text};

/// The message of a named job with the delay that it has in this entry.
pub(crate) fn message_of(job: &NamedPublish, step: &Step<'_, '_>) -> NewMessage {
    match job.due {
        Some(due) => due_at(job.message.clone(), due, step),
        None => job.message.clone(),
    }
}

impl StreamTable {
    /// Refuses a name that is malformed, and a stream in which no job can be cancelled.
    pub(crate) fn check_name(
        &self,
        stream: &Bytes,
        name: &Bytes,
        step: &Step<'_, '_>,
    ) -> Result<(), Stop> {
        check_length("job name", name)?;
        if is_dead_letters(stream) {
            let text =
                format!("{} holds dead letters, which are found only by their ids", text(stream));
            return refuse(Code::InvalidArgument, text);
        }
        let state = self.live(stream)?;
        let reason = match state.removes_settled(step) {
            _ if state.has_jetstream() => "it has JetStream's options or consumers",
            false => "it is not a work stream",
            true => return Ok(()),
        };
        refuse(
            Code::PreconditionFailed,
            format!("jobs of {} can't have names: {reason}", text(stream)),
        )
    }

    pub(super) fn publish_named(
        &mut self,
        stream: &Bytes,
        job: &NamedPublish,
        step: &mut Step<'_, '_>,
    ) -> Result<Vec<Appended>, Stop> {
        self.check_name(stream, &job.name, step)?;
        let Prepared { appended, records, replaced } =
            self.prepare(stream, &[message_of(job, step)], &[Some(job)], step)?;
        for old in replaced.iter().filter(|_| !injected_bug!(ReplacedJobKept)) {
            self.cancel(stream, QueuedJobId::new(None, old.offset), step)?;
        }
        for record in records {
            self.append(stream, record, step)?;
        }
        self.deliver_all(stream, step)?;
        Ok(appended)
    }

    /// Appends the named job of a transaction that was checked, and whose cancels have run.
    pub(crate) fn append_named(
        &mut self,
        stream: &Bytes,
        job: &NamedPublish,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let record = Encoded::named(&message_of(job, step), &job.name, self.live(stream)?, step);
        self.append(stream, record, step)?;
        Ok(self.deliver_all(stream, step)?)
    }

    pub(super) fn cancel_named(
        &mut self,
        stream: &Bytes,
        name: &Bytes,
        step: &mut Step<'_, '_>,
    ) -> Result<JobOutcome, Stop> {
        self.check_name(stream, name, step)?;
        let state = self.live(stream)?;
        let offsets = Lookup::of(stream, step).offsets_named(name)?;
        let is_in_progress = offsets.into_iter().any(|it| state.is_in_progress(it));
        let mut outcome = if is_in_progress { JobOutcome::InProgress } else { JobOutcome::Gone };
        for job in state.waiting_jobs(stream, name, step)? {
            outcome = self.cancel(stream, QueuedJobId::new(None, job.offset), step)?;
        }
        self.deliver_all(stream, step)?;
        Ok(outcome)
    }
}
