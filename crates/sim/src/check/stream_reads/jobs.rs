//! Each unfinished job of a consumer is in exactly one list. The counts, the info and the check for
//! stalls agree with those lists.

use atoll_api::consumer_control::WaitReason;
use atoll_api::queue_op::{FindJob, FoundJob, FoundJobs, JobsQuery, SelectJobs};
use atoll_api::queued_job::{QueuedJob, QueuedJobState as State};
use atoll_api::{ConsumerInfo, Message, StreamInfo, dead_letters_of};
use atoll_base::Code;
use bytes::Bytes;

use super::{BEFORE_ALL, Reads, Violation, all_messages, counted_info, refused};

impl Reads<'_> {
    pub(super) fn check_jobs(&self) -> Result<(), Violation> {
        let Self { machine, engine, name, .. } = *self;
        let mut info = counted_info(machine, engine, name, self.now())?;
        machine.list_deferred(&*engine.view(), name, &mut info, usize::MAX).map_err(refused)?;
        let (_, pull) = machine.describe(name).map_err(refused)?;
        for consumer in &info.consumers {
            if let Some(pull) = pull.iter().find(|it| it.name == consumer.name) {
                let first = consumer.unacknowledged.first().unwrap_or(&consumer.cursor);
                self.same("the floor of a pull consumer", &(pull.floor.1 + 1), first)?;
                continue;
            }
            self.check_lists(consumer, &info)?;
            self.check_stall(consumer)?;
            if self.time == BEFORE_ALL {
                self.check_dead_letters(&consumer.name, &info)?;
            }
        }
        Ok(())
    }

    fn check_lists(&self, consumer: &ConsumerInfo, info: &StreamInfo) -> Result<(), Violation> {
        let mut listed = Vec::new();
        for (state, in_info) in [
            (State::Waiting, consumer.waiting),
            (State::Delayed, consumer.delayed),
            (State::InProgress, consumer.held),
            (State::Retrying, consumer.paused + consumer.spent),
        ] {
            let jobs = self.list(&consumer.name, state)?;
            self.same(&format!("{state:?} jobs in the info"), &in_info, &(jobs.len() as u64))?;
            listed.extend(jobs);
        }
        listed.sort_by_key(|it| it.id.offset);
        let is_unfinished = |it: &&Message| match it.offset < consumer.cursor {
            true => consumer.unacknowledged.binary_search(&it.offset).is_ok(),
            false => is_for(it, "atoll-redriven-for", &consumer.name, info),
        };
        let expected = Vec::from_iter(self.messages.iter().filter(is_unfinished));
        self.same("the jobs", &listed.iter().map(|it| &it.message).collect(), &expected)?;
        for job in &listed {
            let Message { offset, appended_at, delay_ms, .. } = job.message;
            let is_possible = match job.state {
                State::InProgress => job.worker.is_some(),
                _ if offset < consumer.cursor => job.worker.is_none(),
                // A delay begins before the message's time if the clock has gone back.
                State::Delayed => job
                    .due_at_ms
                    .is_some_and(|due| self.time.0 < due && due <= appended_at.0 + delay_ms),
                _ => delay_ms == 0 || self.time > BEFORE_ALL,
            };
            self.require(is_possible, || format!("a list has {job:?}"))?;
        }
        // These are the jobs that workers have, mostly, and reading all again would take long.
        listed.iter().take(4).try_for_each(|job| self.check_found(job, &consumer.name))
    }

    /// A job that a list has is found by its offset, with a delivery exactly if it is in progress.
    fn check_found(&self, job: &QueuedJob, consumer: &Bytes) -> Result<(), Violation> {
        let which = FindJob::At(job.id.offset);
        let found = self.machine.find_job(self.engine, self.name, &which, self.now(), &mut 0);
        let FoundJob { job: found, deliveries } = found.map_err(refused)?;
        self.same("the job at an offset", &found.map(|it| it.id), &Some(job.id))?;
        let is_held = deliveries.iter().any(|it| it.consumer == consumer);
        self.same("whether a job has a delivery", &is_held, &(job.state == State::InProgress))
    }

    /// A consumer has work if it has jobs that are due, unless a control or their keys hold them back.
    fn check_stall(&self, consumer: &ConsumerInfo) -> Result<(), Violation> {
        let Self { machine, engine, name, time, .. } = *self;
        let pending = machine.pending_work(name, time);
        let work = pending.iter().find(|it| it.consumer == consumer.name);
        let mut has_work = work.is_some();
        let mut resume = work.and_then(|it| it.unopened_from);
        while let Some(from) = resume {
            let search = machine.find_due(engine, name, &consumer.name, from, time, 2000);
            has_work = search.is_found;
            resume = Some(search.resume).filter(|it| !search.is_found && *it > 0);
        }
        let controls = machine.controls(name, Some(&consumer.name), time).map_err(refused)?;
        let is_right = match controls.consumers[0].wait_reason {
            Some(WaitReason::Paused) => !has_work,
            Some(WaitReason::RateLimit) => has_work == (consumer.held > 0),
            _ if consumer.held + consumer.spent > 0 => has_work,
            _ if consumer.waiting == 0 => !has_work,
            _ => has_work || consumer.by_key,
        };
        self.require(is_right, || format!("has work is {has_work} for {consumer:?}"))
    }

    fn check_dead_letters(&self, consumer: &Bytes, info: &StreamInfo) -> Result<(), Violation> {
        let letters = match all_messages(self.machine, self.engine, &dead_letters_of(self.name)) {
            Err(failure) if failure.code == Code::Damaged => return Ok(()),
            read => read.unwrap_or_default(),
        };
        let (count, _) = self.machine.dead_letter_summary(self.name);
        self.same("the number of dead letters", &count, &(letters.len() as u64))?;
        let listed = self.list(consumer, State::Dead)?;
        let own = letters.iter().filter(|it| is_for(it, "atoll-consumer", consumer, info));
        let found = Vec::from_iter(listed.iter().map(|it| &it.message));
        self.same("the dead letters", &found, &own.collect())
    }

    /// Lists the jobs in one state, and compares their count.
    fn list(&self, consumer: &Bytes, state: State) -> Result<Vec<QueuedJob>, Violation> {
        let jobs = self.all_pages(consumer, SelectJobs::List(state, self.page_size()))?.jobs;
        let count = if state == State::Dead { SelectJobs::CountDead } else { SelectJobs::Count };
        let counts = self.all_pages(consumer, count)?.counts;
        let counted = counts.iter().filter(|it| it.0 == state).map(|it| it.1).sum();
        self.same(&format!("the count of {state:?} jobs"), &counted, &(jobs.len() as u64))?;
        Ok(jobs)
    }

    fn all_pages(&self, consumer: &Bytes, select: SelectJobs) -> Result<FoundJobs, Violation> {
        let mut all = FoundJobs { resume: Some(0), ..FoundJobs::default() };
        while let Some(from) = all.resume {
            let query = JobsQuery { consumer: consumer.clone(), from, select };
            let page = self.machine.queued_jobs(self.engine, self.name, &query, self.now(), &mut 0);
            let FoundJobs { jobs, counts, resume } = page.map_err(refused)?;
            self.require(resume.is_none_or(|it| it > from), || format!("{query:?} never ends"))?;
            all.jobs.extend(jobs);
            all.counts.extend(counts);
            all.resume = resume;
        }
        Ok(all)
    }
}

/// False if the header names another consumer of the stream.
fn is_for(message: &Message, header: &str, consumer: &Bytes, info: &StreamInfo) -> bool {
    let named = message.headers.iter().rfind(|(name, _)| name == header).map(|(_, value)| value);
    named.is_none_or(|named| named == consumer || info.consumers.iter().all(|it| it.name != named))
}
