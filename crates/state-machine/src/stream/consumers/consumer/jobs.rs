//! A consumer's open messages as jobs, whether they are in memory or deferred.

use atoll_api::queue_op::{SavedError, SavedPostponement};
use atoll_api::queued_job::{JOB_ERROR_BYTES_MAX, QueuedJobState as JobState, cut_error};
use atoll_api::{Retention, Worker};
use atoll_base::Timestamp;
use bytes::Bytes;

use super::{Consumer, Failed, Open, State};
use crate::error::MachineError;
use crate::knobs;
use crate::step::Step;
use crate::stream::consumers::backlog::Deferred;
use crate::stream::consumers::delay::Pause;
use crate::stream::records::lookup::Lookup;

/// An open message without its content.
pub(crate) struct OpenJob {
    pub(crate) offset: u64,
    pub(crate) state: JobState,
    pub(crate) failures: u64,
    pub(crate) due: Option<Timestamp>,
    pub(crate) is_postponed: bool,
    pub(crate) error: Option<String>,
}

impl OpenJob {
    pub(crate) fn saved_error(self) -> Option<SavedError> {
        self.error.map(|text| SavedError { offset: self.offset, text })
    }

    pub(crate) fn saved_postponement(self) -> Option<SavedPostponement> {
        let due = self.due.filter(|_| self.is_postponed)?;
        Some(SavedPostponement { offset: self.offset, due })
    }
}

impl Open {
    /// Whether its delay, if it has one, is the backoff after a delivery.
    pub(super) fn is_retry(&self) -> bool {
        !self.is_postponed && (self.failures > 0 || self.is_suspect)
    }

    /// When its worker's program has begun it, if that is known.
    pub(crate) fn started_at(&self) -> Option<Timestamp> {
        let is_known = self.stamp > 0 && matches!(self.state, State::Held { .. });
        is_known.then_some(Timestamp(self.stamp))
    }

    fn job_state(&self) -> JobState {
        match self.state {
            State::Ready => JobState::Waiting,
            State::Held { .. } | State::Sent { .. } => JobState::InProgress,
            State::Delayed { .. } if !self.is_retry() => JobState::Delayed,
            State::Delayed { .. } | State::Retrying { .. } | State::Spent => JobState::Retrying,
        }
    }
}

impl Consumer {
    /// The worker that has a message.
    pub(crate) fn holder(&self, offset: u64) -> Option<Worker> {
        let State::Held { place, .. } = self.open.get(&offset)?.state else { return None };
        Some(self.members.get(&place)?.worker)
    }

    /// The first message in memory that only waits for a program, perhaps at its worker.
    pub(crate) fn first_waiting(&self) -> Option<u64> {
        let at_workers = self.members.values().flat_map(|it| it.held_after(it.progress.started));
        at_workers.map(|(_, offset)| offset).chain(self.deliverable.first().copied()).min()
    }

    /// Whether a message is about to become a dead letter.
    pub(crate) fn has_no_try_left(&self, offset: u64) -> bool {
        self.open.get(&offset).is_some_and(|open| match open.state {
            State::Retrying { .. } => self.had_last_try(offset),
            state => state == State::Spent,
        })
    }

    /// Returns the failures of the message, with this one.
    pub(super) fn count_failure(&mut self, offset: u64) -> u64 {
        self.failures += 1;
        let Some(open) = self.open.get_mut(&offset) else { return 0 };
        open.failures += 1;
        open.is_suspect = false;
        open.failures
    }

    /// Counts a failure after which the message has no tries left.
    pub(crate) fn reject(&mut self, offset: u64) -> Failed {
        self.count_failure(offset);
        self.set(offset, State::Spent);
        Failed::Spent
    }

    /// What its errors count against a quota. Those in memory count with the largest size.
    pub(crate) fn error_bytes(&self) -> u64 {
        self.backlog.error_bytes + (self.errors.len() * JOB_ERROR_BYTES_MAX) as u64
    }

    /// Replaces the last error of a message in memory. An empty text removes it.
    pub(crate) fn note_error(&mut self, offset: u64, text: &str) {
        self.errors.remove(&offset);
        if !text.is_empty() && self.open.contains_key(&offset) {
            self.errors.insert(offset, cut_error(text).to_owned());
        }
        self.note_changed(offset);
    }

    /// Gives a restored message its error, and defers it so that the text takes no memory.
    pub(crate) fn load_error(
        &mut self,
        name: &Bytes,
        SavedError { offset, text }: SavedError,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        if self.open.contains_key(&offset) {
            self.note_error(offset, &text);
            // With this retention it takes its turn by its offset, as all restored messages do.
            self.defer_retry(name, offset, Pause::Named(0), Retention::Limits, step);
        } else if let Some(message) = self.backlog.remove(name, offset, step)? {
            let error = Some(cut_error(&text).to_owned());
            self.backlog.insert(name, &Deferred { error, ..message }, step);
        }
        Ok(())
    }

    /// Makes an open message ready, ahead of those at the cursor. Returns false if there is none, or
    /// if a worker has it. A message without tries left gets one more.
    pub(crate) fn end_wait(
        &mut self,
        name: &Bytes,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<bool, MachineError> {
        if self.open.contains_key(&offset) && self.holder(offset).is_none() {
            self.set(offset, State::Ready);
            return Ok(true);
        }
        let Some(message) = self.backlog.remove(name, offset, step)? else { return Ok(false) };
        self.backlog.insert(name, &Deferred { wait: None, was_due: None, ..message }, step);
        Ok(true)
    }

    pub(crate) fn open_counts(&self) -> [(JobState, u64); 4] {
        atoll_base::work::add(self.open.len());
        let (not_due, retrying) = (self.backlog.delayed(), self.backlog.retrying());
        let deferred = [
            (JobState::Waiting, self.backlog.count().saturating_sub(not_due)),
            (JobState::Delayed, not_due.saturating_sub(retrying)),
            (JobState::InProgress, 0),
            (JobState::Retrying, retrying),
        ];
        deferred.map(|(state, count)| {
            (state, count + self.open.values().filter(|it| it.job_state() == state).count() as u64)
        })
    }

    /// The state of one message, unless it is settled or not yet opened.
    pub(crate) fn open_job(
        &self,
        lookup: Lookup<'_>,
        offset: u64,
    ) -> Result<Option<OpenJob>, MachineError> {
        match self.open.get(&offset) {
            Some(open) => Ok(Some(self.job_in_memory(offset, open))),
            None => Ok(self.backlog.get(lookup, offset)?.map(deferred_job)),
        }
    }

    fn job_in_memory(&self, offset: u64, open: &Open) -> OpenJob {
        let due = if let State::Delayed { due, .. } = open.state { Some(due) } else { None };
        let (error, state) = (self.errors.get(&offset).cloned(), open.job_state());
        OpenJob {
            offset,
            state,
            failures: open.failures,
            is_postponed: open.is_postponed,
            due,
            error,
        }
    }

    /// A bounded number of open messages from an offset on, and the offset of the next one. Without
    /// `backlog`, only those in memory.
    pub(crate) fn open_jobs(
        &self,
        backlog: Option<Lookup<'_>>,
        from: u64,
    ) -> Result<(Vec<OpenJob>, Option<u64>), MachineError> {
        let mut all = Vec::new();
        for (&offset, open) in self.open.range(from..).take(knobs::jobs_looked_at_max() + 1) {
            all.push(self.job_in_memory(offset, open));
        }
        let deferred = backlog.into_iter().flat_map(|lookup| self.backlog.messages(lookup, from));
        for message in deferred.take(knobs::jobs_looked_at_max() + 1) {
            all.push(deferred_job(message?));
        }
        all.sort_by_key(|it| it.offset);
        let next = all.get(knobs::jobs_looked_at_max()).map(|it| it.offset);
        all.truncate(knobs::jobs_looked_at_max());
        Ok((all, next))
    }
}

fn deferred_job(message: Deferred) -> OpenJob {
    let state = match message.wait {
        None => JobState::Waiting,
        Some(_) if message.is_retrying() => JobState::Retrying,
        Some(_) => JobState::Delayed,
    };
    let Deferred { offset, failures, wait, is_postponed, error, .. } = message;
    OpenJob { offset, state, failures, due: wait.map(|it| it.due()), is_postponed, error }
}
