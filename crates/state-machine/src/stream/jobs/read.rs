//! Lists and counts a consumer's jobs. One query reads a bounded part of its open messages and of those
//! from its cursor on, or of the dead letters.

use atoll_api::queue_op::{FoundJobs, JobsQuery, SelectJobs};
use atoll_api::queued_job::{JOBS_PER_PAGE_MAX, QueuedJob, QueuedJobState as JobState, cut_error};
use atoll_api::{Message, Retention, dead_letters_of};
use atoll_base::{Code, Failure};
use atoll_storage::{Direction, Engine};
use bytes::Bytes;

use crate::error::{MachineError, damaged};
use crate::knobs;
use crate::metered::{Meter, PAIR_BYTES};
use crate::overlay::HeadReads;
use crate::state_machine::StateMachine;
use crate::stream::consumers::consumer::{Consumer, Open};
use crate::stream::consumers::delay::{Delay, Now};
use crate::stream::messages::origin::{Origin, redriven_for};
use crate::stream::records::lookup::{Lookup, offset_of};
use crate::stream::records::record;
use crate::stream::records::stored::{decode, read_message};
use crate::stream::state::StreamState;
use crate::stream::table::{no_consumer, text};

/// Precedes the last error of a job that has yet to become a dead letter.
const SPENT: &str = "no tries are left, and the job waits for room in the dead-letter stream";

/// One query.
struct Listing<'a> {
    query: &'a JobsQuery,
    stream: &'a StreamState,
    consumer: &'a Consumer,
    /// Its scans return only the beginnings of messages.
    lookup: Lookup<'a>,
    meter: &'a Meter,
    now: Now,
}

impl StateMachine {
    /// Reads a part of a consumer's jobs, and adds the cost to `visited`.
    ///
    /// # Errors
    /// `NotFound` for a missing stream or consumer, `PreconditionFailed` for a pull consumer,
    /// `Damaged` when the engine fails.
    pub fn queued_jobs(
        &self,
        engine: &dyn Engine,
        name: &Bytes,
        query: &JobsQuery,
        now: Now,
        visited: &mut u64,
    ) -> Result<FoundJobs, Failure> {
        let stream = self.streams.live(name)?;
        let first_consumer = Consumer::new(false, stream.first);
        let is_awaited = stream.consumers.is_empty() && stream.options.retention == Retention::Work;
        let consumer =
            stream.consumers.get(&query.consumer).or(is_awaited.then_some(&first_consumer));
        if consumer.is_none() && query.consumer.is_empty() {
            let text = format!("the consumer is missing: name one of stream {}", text(name));
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        let consumer = consumer.ok_or_else(|| no_consumer(name, &query.consumer))?;
        if consumer.pull.is_some() {
            let (consumer, name) = (text(&query.consumer), text(name));
            let text = format!("consumer {consumer} of {name} lists no jobs: use JetStream");
            return Err(Failure::new(Code::PreconditionFailed, text));
        }
        let view = engine.view();
        let (whole, heads) = (&*view, HeadReads(&*view));
        let meter = Meter::new(knobs::job_read_bytes_max());
        let reads = meter.on(&heads);
        let lookup = Lookup { scope: &self.scope, reads: &reads, name };
        let listing = Listing { query, stream, consumer, lookup, meter: &meter, now };
        let found = match query.select {
            SelectJobs::CountDead | SelectJobs::List(JobState::Dead, _) => {
                let dead = dead_letters_of(name);
                let Ok(letters) = self.streams.live(&dead) else { return Ok(FoundJobs::default()) };
                listing.dead(Lookup { name: &dead, ..lookup }, letters)
            }
            SelectJobs::Count => listing.count(),
            SelectJobs::List(state, _) if query.from < consumer.cursor => {
                listing.open(state, Lookup { scope: &self.scope, reads: &whole, name }, visited)
            }
            SelectJobs::List(..) => listing.unopened(FoundJobs::default()),
        };
        *visited += meter.bytes() + consumer.open().len() as u64;
        let mut found = found.map_err(|e| damaged(&e))?;
        for job in &mut found.jobs {
            let owner = job.worker.and_then(|lease| self.leases.owner(lease));
            job.worker_host = owner.map(|(owner, _)| owner.host.clone());
        }
        Ok(found)
    }
}

impl Listing<'_> {
    fn open(
        &self,
        state: JobState,
        backlog: Lookup<'_>,
        visited: &mut u64,
    ) -> Result<FoundJobs, MachineError> {
        let mut found = FoundJobs::default();
        let has_unopened =
            state == JobState::Waiting || (state == JobState::Delayed && self.has_delays());
        if self.consumer.open_counts().contains(&(state, 0)) {
            return if has_unopened { self.unopened(found) } else { Ok(found) };
        }
        let backlog = (state != JobState::InProgress).then_some(backlog);
        let (all, resume) = self.consumer.open_jobs(backlog, self.query.from)?;
        *visited += PAIR_BYTES * all.len() as u64;
        found.resume = resume;
        for open in all.into_iter().filter(|it| it.state == state) {
            if self.is_full(&found) {
                found.resume = Some(open.offset);
                break;
            }
            let mut job = QueuedJob::new(state, message_at(self.lookup, open.offset)?);
            job.failures = open.failures;
            job.last_error = open.error;
            if self.consumer.spent().contains(&open.offset) {
                let error = job.last_error.map(|it| format!(": {it}")).unwrap_or_default();
                job.last_error = Some(cut_error(&format!("{SPENT}{error}")).to_owned());
            }
            job.due_at_ms = open.due.map(|due| due.0);
            job.worker = self.consumer.holder(open.offset).map(|worker| worker.lease);
            let started_at = self.consumer.open().get(&open.offset).and_then(Open::started_at);
            job.started_at_ms = started_at.map(|it| it.0);
            found.jobs.push(job);
        }
        // By the time of a further query, the cursor may have moved on again.
        if has_unopened && found.resume.is_none() { self.unopened(found) } else { Ok(found) }
    }

    fn count(&self) -> Result<FoundJobs, MachineError> {
        let from = self.query.from.max(self.consumer.cursor);
        let mut found = FoundJobs::default();
        if self.has_delays() || from < self.stream.skips_end() {
            found = self.unopened(found)?;
        } else {
            found.counts.push((JobState::Waiting, self.stream.next.saturating_sub(from)));
        }
        if self.query.from == 0 {
            found.counts.extend(self.consumer.open_counts());
        }
        Ok(found)
    }

    fn unopened(&self, mut found: FoundJobs) -> Result<FoundJobs, MachineError> {
        for item in delays_from(self.lookup, self.query.from.max(self.consumer.cursor)) {
            let (offset, delay) = item?;
            if offset > self.query.from && self.is_full(&found) {
                found.resume = Some(offset);
                break;
            }
            if self.is_other(redrive_target(self.stream, self.lookup, offset)?) {
                continue;
            }
            let wait = delay.wait(self.now);
            let state = if wait.is_some() { JobState::Delayed } else { JobState::Waiting };
            count_in(&mut found, state);
            if matches!(self.query.select, SelectJobs::List(wanted, _) if wanted == state) {
                let mut job = QueuedJob::new(state, message_at(self.lookup, offset)?);
                job.due_at_ms = wait.map(|wait| wait.due().0);
                found.jobs.push(job);
            }
        }
        Ok(found)
    }

    /// The letters of a deleted consumer belong to all others, since those would get them.
    fn dead(&self, lookup: Lookup<'_>, letters: &StreamState) -> Result<FoundJobs, MachineError> {
        let mut found = FoundJobs::default();
        let only_counts = self.query.select == SelectJobs::CountDead;
        if only_counts && self.query.from == 0 && self.stream.consumers.len() <= 1 {
            found.counts.push((JobState::Dead, letters.count()));
            return Ok(found);
        }
        for item in delays_from(lookup, self.query.from.max(letters.first)) {
            let (offset, _) = item?;
            if offset > self.query.from && self.is_full(&found) {
                found.resume = Some(offset);
                break;
            }
            let mut job = QueuedJob::new(JobState::Dead, message_at(lookup, offset)?);
            let origin = Origin::of(&job.message.headers);
            if !self.is_other(origin.consumer.as_ref()) {
                job.failures = origin.failures;
                job.last_error = origin.error;
                count_in(&mut found, JobState::Dead);
                found.jobs.extend((!only_counts).then_some(job));
            }
        }
        Ok(found)
    }

    fn has_delays(&self) -> bool {
        self.stream.delayed_until > self.now.earliest
    }

    fn is_other(&self, consumer: Option<&Bytes>) -> bool {
        consumer
            .is_some_and(|it| *it != self.query.consumer && self.stream.consumers.contains_key(it))
    }

    fn is_full(&self, found: &FoundJobs) -> bool {
        let limit = match self.query.select {
            SelectJobs::List(_, limit) => limit.clamp(1, JOBS_PER_PAGE_MAX),
            SelectJobs::Count | SelectJobs::CountDead => u64::MAX,
        };
        found.jobs.len() as u64 >= limit || self.meter.bytes() >= knobs::job_read_bytes_max()
    }
}

fn count_in(found: &mut FoundJobs, state: JobState) {
    match found.counts.iter_mut().find(|(of, _)| *of == state) {
        Some((_, count)) => *count += 1,
        None => found.counts.push((state, 1)),
    }
}

pub(crate) fn message_at(lookup: Lookup<'_>, offset: u64) -> Result<Message, MachineError> {
    let stored = read_message(lookup.scope, lookup.reads, lookup.name, offset)?;
    Ok(decode(lookup.scope, offset, stored)?.0)
}

/// The only consumer that gets a message, if the stream has others too (STREAM-9).
pub(crate) fn redrive_target<'s>(
    stream: &'s StreamState,
    lookup: Lookup<'_>,
    offset: u64,
) -> Result<Option<&'s Bytes>, MachineError> {
    if offset >= stream.redriven_end || stream.consumers.len() <= 1 {
        return Ok(None);
    }
    let message = message_at(lookup, offset)?;
    let target = redriven_for(&message.headers).and_then(|it| stream.consumers.get_key_value(it));
    Ok(target.map(|(name, _)| name))
}

/// The offsets and delays of the messages from an offset on.
pub(crate) fn delays_from(
    lookup: Lookup<'_>,
    from: u64,
) -> impl Iterator<Item = Result<(u64, Delay), MachineError>> {
    let scope = lookup.scope;
    let keys = [from, u64::MAX].map(|it| record::message_key(lookup.name, it));
    lookup.scan(keys, Direction::Forward).map(move |pair| {
        let (key, head) = pair?;
        let delay = record::message_delay(head).map_err(|e| scope.record("message", e))?;
        Ok((offset_of(&key).unwrap_or_default(), delay))
    })
}
