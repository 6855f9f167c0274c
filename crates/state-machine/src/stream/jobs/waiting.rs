//! Finds the jobs that a name cancels or replaces (STREAM-20).

use atoll_api::queue_op::NamedPublish;
use bytes::Bytes;

use crate::error::MachineError;
use crate::overlay::STEP_BYTES;
use crate::step::Step;
use crate::stop::Stop;
use crate::stream::JOBS_PER_NAME_MAX;
use crate::stream::records::lookup::Lookup;
use crate::stream::records::record::content_bytes;
use crate::stream::state::StreamState;
use crate::stream::table::{full, text};

/// A job that its name can cancel or replace.
#[derive(Clone, Copy)]
pub(crate) struct WaitingJob {
    pub(crate) offset: u64,
    /// What it counts against the limit of its stream.
    pub(crate) bytes: u64,
    /// As [`content_bytes`].
    pub(crate) content_bytes: u64,
}

/// What becomes of a named job that is published.
pub(crate) enum Arrival {
    /// The job at this offset stays in its place.
    KeptOut(u64),
    /// It is appended in place of these jobs, if there are any.
    Replaces(Vec<WaitingJob>),
}

impl StreamState {
    pub(crate) fn waiting_jobs(
        &self,
        stream: &Bytes,
        name: &Bytes,
        step: &Step<'_, '_>,
    ) -> Result<Vec<WaitingJob>, MachineError> {
        let mut waiting = Vec::new();
        for offset in Lookup::of(stream, step).offsets_named(name)? {
            step.charge(STEP_BYTES * (1 + self.consumers.len() as u64));
            if self.is_in_progress(offset)
                || self.consumers.values().any(|it| it.has_no_try_left(offset))
            {
                continue;
            }
            if let Some(stored) = self.unfinished_job(stream, offset, step)? {
                let content_bytes =
                    content_bytes(&stored).map_err(|e| step.scope.record("message", e))?;
                waiting.push(WaitingJob { offset, bytes: stored.len() as u64, content_bytes });
            }
        }
        Ok(waiting)
    }

    /// A job that one consumer has finished keeps none out, or that consumer would miss the new one.
    pub(crate) fn arrival(
        &self,
        stream: &Bytes,
        job: &NamedPublish,
        step: &Step<'_, '_>,
    ) -> Result<Arrival, Stop> {
        let waiting = self.waiting_jobs(stream, &job.name, step)?;
        for old in waiting.iter().rev().filter(|_| job.keeps_existing) {
            let lookup = Lookup::of(stream, step);
            let mut settled = self.consumers.values().map(|it| it.is_settled(lookup, old.offset));
            if settled.find(|it| !matches!(it, Ok(false))).transpose()?.is_none() {
                return Ok(Arrival::KeptOut(old.offset));
            }
        }
        let count = Lookup::of(stream, step).offsets_named(&job.name)?.len() - waiting.len();
        if count >= JOBS_PER_NAME_MAX {
            let name = text(&job.name);
            return Err(full(format!(
                "workers have {count} jobs with the name {name}, limit is {JOBS_PER_NAME_MAX}"
            )));
        }
        Ok(Arrival::Replaces(waiting))
    }
}
