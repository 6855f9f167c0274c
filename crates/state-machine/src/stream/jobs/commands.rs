//! Cancels jobs and ends their waits. These commands change the stored message, so they need no
//! record at a consumer that has not reached it or does not exist yet.

use atoll_api::queue_op::{QueueOp, QueueReply};
use atoll_api::queued_job::{JobOutcome, QueuedJobId};
use atoll_api::resource::Resource;
use atoll_api::stream_op::stream_of_job;
use atoll_api::{Message, NewMessage, Reply, StreamReply};
use atoll_base::{Code, Timestamp, injected_bug};
use atoll_storage::engine::is_placeholder;
use bytes::Bytes;

use crate::effect::MessageEdit;
use crate::error::MachineError;
use crate::knobs;
use crate::metered::PAIR_BYTES;
use crate::step::Step;
use crate::stop::{Stop, refuse};
use crate::stream::jetstream::subjects::Found;
use crate::stream::records::lookup::Lookup;
use crate::stream::records::record;
use crate::stream::records::stored::{decode, next_message};
use crate::stream::state::StreamState;
use crate::stream::table::{StreamTable, full, text};

/// The message with the delay that makes it due at `due`.
pub(crate) fn due_at(message: NewMessage, due: Timestamp, step: &Step<'_, '_>) -> NewMessage {
    NewMessage { delay_ms: due.0.saturating_sub(step.clock.0), ..message }
}

impl StreamTable {
    pub(crate) fn change_jobs(
        &mut self,
        name: &Bytes,
        op: QueueOp,
        step: &mut Step<'_, '_>,
    ) -> Result<Reply, Stop> {
        Ok(Reply::Queue(match op {
            QueueOp::Cancel(job) => {
                self.check_cancel(name, job, step)?;
                let outcome = self.cancel(name, job, step)?;
                self.deliver_all(&stream_of_job(name, job), step)?;
                QueueReply::Changed(outcome)
            }
            QueueOp::RunNow(job) => QueueReply::Changed(self.run_job_now(name, job, step)?),
            QueueOp::Purge { from, before } => self.purge(name, from, before, step)?,
            QueueOp::CancelNamed(job) => QueueReply::Changed(self.cancel_named(name, &job, step)?),
            QueueOp::PublishNamed(job) => {
                let appended = self.publish_named(name, &job, step)?;
                return Ok(Reply::Stream(StreamReply::Published(appended)));
            }
            QueueOp::PublishAt { messages, due } => {
                let messages = Vec::from_iter(messages.into_iter().map(|it| due_at(it, due, step)));
                let appended = self.publish(name, &messages, step)?;
                return Ok(Reply::Stream(StreamReply::Published(appended)));
            }
        }))
    }

    /// Refuses a new pull consumer, which could take a job whose cancel is prepared.
    pub(crate) fn check_no_prepared_cancel(name: &Bytes, step: &Step<'_, '_>) -> Result<(), Stop> {
        let [first, last] = [0, u64::MAX].map(|offset| Resource::Job(name.clone(), offset));
        match step.locked.range(first..=last).next() {
            Some((job, _)) => Err(full(format!("a transaction is cancelling {job}: try again"))),
            None => Ok(()),
        }
    }

    /// Returns the stream that has or had the job.
    fn check_job(
        &self,
        name: &Bytes,
        job: QueuedJobId,
        step: &Step<'_, '_>,
    ) -> Result<&StreamState, Stop> {
        if let Some(id) = job.stream_id
            && id.within_cluster() != self.checksum(step.scope.keyspace, name)?
        {
            return Err(job.of_another_stream(name).into());
        }
        let stream = self.live(&stream_of_job(name, job))?;
        job.within_partition(name, 0)?;
        if !(1..stream.next).contains(&job.offset) {
            let (name, next) = (text(name), stream.next);
            let text = format!("stream {name} never had job {job}: the next offset is {next}");
            return refuse(Code::NotFound, text);
        }
        Ok(stream)
    }

    pub(crate) fn check_cancel(
        &self,
        name: &Bytes,
        job: QueuedJobId,
        step: &Step<'_, '_>,
    ) -> Result<(), Stop> {
        self.check_job(name, job, step)?.check_cancels(name, step)
    }

    /// Returns the stored message of a job that may be cancelled, or why it is too late.
    pub(crate) fn idle_job(
        &self,
        name: &Bytes,
        job: QueuedJobId,
        step: &Step<'_, '_>,
    ) -> Result<Result<Bytes, JobOutcome>, Stop> {
        let name = &stream_of_job(name, job);
        let stream = self.live(name)?;
        if stream.is_in_progress(job.offset) {
            return Ok(Err(JobOutcome::InProgress));
        }
        Ok(stream.unfinished_job(name, job.offset, step)?.ok_or(JobOutcome::Gone))
    }

    /// Applies a cancel that was checked (STREAM-18). The caller must then deliver to workers.
    pub(crate) fn cancel(
        &mut self,
        name: &Bytes,
        job: QueuedJobId,
        step: &mut Step<'_, '_>,
    ) -> Result<JobOutcome, Stop> {
        let stored = match self.idle_job(name, job, step)? {
            Ok(stored) => stored,
            Err(too_late) => return Ok(too_late),
        };
        if !injected_bug!(CancelledJobKept) {
            self.remove_job(&stream_of_job(name, job), job.offset, stored, step)?;
        }
        Ok(JobOutcome::Done(job))
    }

    fn remove_job(
        &mut self,
        name: &Bytes,
        offset: u64,
        stored: Bytes,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        // Only a stream with extras needs the subject.
        self.live_mut(name)?.remove(name, Found { offset, subject: Bytes::new(), stored }, step)?;
        self.removable.insert(name.clone());
        Ok(())
    }

    fn purge(
        &mut self,
        name: &Bytes,
        mut job: QueuedJobId,
        before: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<QueueReply, Stop> {
        self.live(name)?;
        let target = &stream_of_job(name, job);
        let Ok(stream) = self.live(target) else {
            return Ok(QueueReply::Purged { count: 0, rest: None });
        };
        stream.check_cancels(name, step)?;
        let before = before.min(stream.next);
        let bytes_per_job = PAIR_BYTES * (1 + stream.consumers.len() as u64);
        job.offset = job.offset.max(stream.first);
        let (mut count, mut bytes) = (0, 0);
        while bytes < knobs::purged_bytes_max()
            && let Some((offset, stored)) =
                next_message(step.scope, &*step.overlay, target, job.offset)?
            && offset < before
        {
            bytes += bytes_per_job + stored.len() as u64;
            job.offset = offset;
            count += u64::from(self.cancel(name, job, step)?.is_done());
            job.offset += 1;
        }
        step.charge(bytes);
        self.deliver_all(target, step)?;
        let rest = (bytes >= knobs::purged_bytes_max()).then_some((job.offset, before));
        Ok(QueueReply::Purged { count, rest })
    }

    fn run_job_now(
        &mut self,
        name: &Bytes,
        job: QueuedJobId,
        step: &mut Step<'_, '_>,
    ) -> Result<JobOutcome, Stop> {
        self.check_job(name, job, step)?.check_without_jetstream(name)?;
        if job.is_dead {
            return self.retry_dead_letter(name, job, step);
        }
        let stream = self.live_mut(name)?;
        let Some(stored) = stream.unfinished_job(name, job.offset, step)? else {
            return Ok(JobOutcome::Gone);
        };
        stream.remove_delay(name, job.offset, stored, step)?;
        let mut has_waited = false;
        for consumer in stream.consumers.values_mut() {
            has_waited |= consumer.end_wait(name, job.offset, step)?;
        }
        if !has_waited && stream.is_in_progress(job.offset) {
            return Ok(JobOutcome::InProgress);
        }
        self.deliver_all(name, step)?;
        Ok(JobOutcome::Done(job))
    }

    fn retry_dead_letter(
        &mut self,
        name: &Bytes,
        job: QueuedJobId,
        step: &mut Step<'_, '_>,
    ) -> Result<JobOutcome, Stop> {
        let stored = match self.idle_job(name, job, step)? {
            Ok(stored) => stored,
            Err(too_late) => return Ok(too_late),
        };
        let (letter, _) = decode(step.scope, job.offset, stored.clone())?;
        let offset = self.append_redriven(name, letter, step)?;
        let dead = stream_of_job(name, job);
        if !injected_bug!(RetriedLetterKept) {
            self.remove_job(&dead, job.offset, stored, step)?;
        }
        self.deliver_all(&dead, step)?;
        self.deliver_all(name, step)?;
        Ok(JobOutcome::Done(QueuedJobId::new(None, offset).in_stream(job.stream_id)))
    }
}

impl StreamState {
    pub(super) fn has_jetstream(&self) -> bool {
        self.extended.is_some() || self.pull_consumers() > 0
    }

    fn check_without_jetstream(&self, name: &Bytes) -> Result<(), Stop> {
        if !self.has_jetstream() {
            return Ok(());
        }
        let name = text(name);
        let text =
            format!("jobs of {name} can't be changed: it has JetStream's options or consumers");
        refuse(Code::PreconditionFailed, text)
    }

    fn check_cancels(&self, name: &Bytes, step: &Step<'_, '_>) -> Result<(), Stop> {
        self.check_without_jetstream(name)?;
        if self.removes_settled(step) {
            return Ok(());
        }
        let text = format!("jobs of {} can't be cancelled: it is not a work stream", text(name));
        refuse(Code::PreconditionFailed, text)
    }

    pub(super) fn is_in_progress(&self, offset: u64) -> bool {
        self.consumers.values().any(|it| it.holder(offset).is_some())
    }

    /// The stored message, unless it is removed or all consumers have settled it.
    pub(super) fn unfinished_job(
        &self,
        name: &Bytes,
        offset: u64,
        step: &Step<'_, '_>,
    ) -> Result<Option<Bytes>, MachineError> {
        let lookup = Lookup::of(name, step);
        step.charge(PAIR_BYTES * (1 + self.consumers.len() as u64));
        if !self.consumers.is_empty() && self.is_settled_by_all(lookup, offset)? {
            return Ok(None);
        }
        let stored = lookup.get(&record::message_key(name, offset))?;
        Ok(stored.inspect(|it| step.charge(it.len() as u64)))
    }

    fn remove_delay(
        &mut self,
        name: &Bytes,
        offset: u64,
        stored: Bytes,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let (message, _) = decode(step.scope, offset, stored.clone())?;
        if message.delay_ms == 0 || is_placeholder(&stored) || injected_bug!(RunNowKeepsDelay) {
            return Ok(());
        }
        let Message { appended_at, subject, key, headers, body, .. } = message;
        let message = NewMessage { subject, key, id: None, headers, body, delay_ms: 0 };
        let encoded = record::encode_message(&message, appended_at, appended_at, false);
        self.rewrites += 1;
        self.bytes = self.bytes.saturating_sub(stored.len() as u64) + encoded.len() as u64;
        step.overlay.put(step.scope.messages(), record::message_key(name, offset), encoded);
        step.effects.push(MessageEdit::MadeDue.of(name, offset));
        Ok(())
    }
}
