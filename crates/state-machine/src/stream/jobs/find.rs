//! Finds one job by its name or its offset, at all consumers of its stream.

use atoll_api::queue_op::{FindJob, FoundJob};
use atoll_api::queued_job::{QueuedJob, QueuedJobState as JobState};
use atoll_api::{DeliveryId, StreamStep};
use atoll_base::{Code, Failure};
use atoll_storage::Engine;
use bytes::Bytes;

use crate::error::{MachineError, damaged};
use crate::knobs;
use crate::metered::Meter;
use crate::state_machine::StateMachine;
use crate::stream::consumers::consumer::State;
use crate::stream::consumers::delay::Now;
use crate::stream::records::lookup::Lookup;
use crate::stream::records::record;
use crate::stream::records::stored::decode;
use crate::stream::state::StreamState;

impl StateMachine {
    /// Finds a job, and adds the cost to `visited`.
    ///
    /// # Errors
    /// `NotFound` for a missing stream, `Overloaded` while a transaction publishes a job of that name,
    /// `Damaged` when the engine fails.
    pub fn find_job(
        &self,
        engine: &dyn Engine,
        name: &Bytes,
        which: &FindJob,
        now: Now,
        visited: &mut u64,
    ) -> Result<FoundJob, Failure> {
        let stream = self.streams.live(name)?;
        let (view, meter) = (engine.view(), Meter::new(knobs::job_read_bytes_max()));
        let whole = &*view;
        let reads = meter.on(&whole);
        let lookup = Lookup { scope: &self.scope, reads: &reads, name };
        let offset = match which {
            FindJob::At(offset) => Some(*offset),
            // That transaction may have committed, and its caller must find its job.
            FindJob::Named(job) if self.is_publishing(name, job) => {
                let text = format!("a transaction is publishing job {}", job.escape_ascii());
                return Err(Failure::new(Code::Overloaded, text));
            }
            FindJob::Named(job) => lookup.offsets_named(job).map_err(|e| damaged(&e))?.pop(),
        };
        let found = offset.map(|offset| job_at(stream, lookup, offset, now)).transpose();
        *visited += meter.bytes();
        Ok(found.map_err(|e| damaged(&e))?.unwrap_or_default())
    }

    fn is_publishing(&self, name: &Bytes, wanted: &Bytes) -> bool {
        let mut steps = self.intents.intents().values().flat_map(|it| &it.part.then);
        self.is_stream_locked(name)
            && steps.any(|step| match step.on_stream() {
                Some(StreamStep::PublishNamed { stream, job }) => {
                    stream == name && job.name == wanted
                }
                _ => false,
            })
    }
}

fn job_at(
    stream: &StreamState,
    lookup: Lookup<'_>,
    offset: u64,
    now: Now,
) -> Result<FoundJob, MachineError> {
    let is_finished = !stream.consumers.is_empty() && stream.is_settled_by_all(lookup, offset)?;
    let stored = lookup.get(&record::message_key(lookup.name, offset))?;
    let Some(stored) = stored.filter(|_| !is_finished) else { return Ok(FoundJob::default()) };
    let (mut message, delay) = decode(lookup.scope, offset, stored)?;
    message.body = Bytes::new();
    let state = if delay.wait(now).is_some() { JobState::Delayed } else { JobState::Waiting };
    let (mut job, mut deliveries) = (QueuedJob::new(state, message), Vec::new());
    for (name, consumer) in stream.consumers.iter().rev() {
        if let Some(open) = consumer.open_job(lookup, offset)? {
            (job.state, job.failures, job.last_error) = (open.state, open.failures, open.error);
        }
        if let Some(State::Held { token, .. }) = consumer.open().get(&offset).map(|it| it.state) {
            let (stream, consumer) = (lookup.name.clone(), name.clone());
            deliveries.push(DeliveryId { stream, consumer, offset, token });
        }
    }
    Ok(FoundJob { job: Some(job), deliveries })
}
