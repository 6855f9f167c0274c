//! The jobs of a cluster as one node knows them, from the records under `job/`.

use std::collections::BTreeMap;

use atoll_api::{Event, EventKind};
use atoll_base::codec::DecodeError;
use atoll_base::{NodeId, Revision, Time};
use bytes::Bytes;

use super::record::{
    ClaimRecord, DoneRecord, FailRecord, MapReduceId, MapReduceRecord, Phase, Task,
};

/// A claim and when this node first saw it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Claim {
    /// The record.
    pub record: ClaimRecord,
    /// The local time at which it became known.
    pub since: Time,
}

/// Where the result of a task is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ResultLocation {
    /// The task.
    pub task: Task,
    /// The node that ran it.
    pub node: NodeId,
    /// The attempt, which names the file.
    pub attempt: u64,
    /// The length of the file.
    pub bytes: u64,
}

/// One job.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MapReduceState {
    /// Its record.
    pub record: MapReduceRecord,
    /// The revision of the record: changes of the job compare it. It also changes when results are
    /// discarded.
    pub revision: Revision,
    /// Running attempts, by task and number.
    pub claims: BTreeMap<(Task, u32), Claim>,
    /// Results, with their revisions.
    pub done: BTreeMap<Task, (DoneRecord, Revision)>,
    /// Failed attempts, by task and number.
    pub fails: BTreeMap<(Task, u32), FailRecord>,
    /// Nodes that cannot run the job, by id, with the reason.
    pub blocked: BTreeMap<u64, FailRecord>,
}

impl MapReduceState {
    /// The numbers of finished map tasks and of all.
    #[must_use]
    pub fn map_progress(&self) -> (u32, u32) {
        (self.record.maps - self.pending_maps().count() as u32, self.record.maps)
    }

    /// The numbers of finished reduce tasks and of all.
    #[must_use]
    pub fn reduce_progress(&self) -> (u32, u32) {
        (self.record.reduces() - self.pending_reduces().count() as u32, self.record.reduces())
    }

    /// The reason why an unfinished job has no running task.
    #[must_use]
    pub fn wait_reason(&self) -> Option<String> {
        if self.record.phase.is_final() || !self.claims.is_empty() {
            return None;
        }
        if self.blocked.is_empty() {
            return Some("no node has a free slot (setting job_slots)".to_owned());
        }
        let why = self.blocked.values().map(|why| format!("node {}: {}", why.node, why.error));
        Some(why.collect::<Vec<_>>().join("; "))
    }

    /// The claims of a task.
    pub fn claims_of(&self, task: Task) -> impl Iterator<Item = &Claim> {
        self.claims.range((task, 0)..=(task, u32::MAX)).map(|(_, claim)| claim)
    }

    /// The failed attempts of a task.
    pub fn fails_of(&self, task: Task) -> impl Iterator<Item = &FailRecord> {
        self.fails.range((task, 0)..=(task, u32::MAX)).map(|(_, fail)| fail)
    }

    /// Totals of the counters of programs.
    #[must_use]
    pub fn counters(&self) -> BTreeMap<String, i64> {
        let mut totals = BTreeMap::<String, i64>::new();
        for (name, number) in self.done.values().flat_map(|(done, _)| &done.counters) {
            let total = totals.entry(name.clone()).or_default();
            *total = total.saturating_add(*number);
        }
        totals
    }

    /// Where the result of a task is, if it has one.
    #[must_use]
    pub fn result(&self, task: Task) -> Option<ResultLocation> {
        let (DoneRecord { node, attempt, part, .. }, _) = self.done.get(&task)?;
        Some(ResultLocation { task, node: *node, attempt: *attempt, bytes: part.bytes })
    }

    /// The results that a task reads, in order; `None` while one is missing.
    #[must_use]
    pub fn inputs_of(&self, task: Task) -> Option<Vec<ResultLocation>> {
        let tasks: Vec<Task> = match task {
            Task::Map(_) => Vec::new(),
            Task::Reduce(_) => (0..self.record.maps).map(Task::Map).collect(),
            Task::Publish if !self.record.has_shared_folder() => vec![Task::Collect],
            Task::Collect | Task::Publish => self.record.writers().collect(),
        };
        tasks.into_iter().map(|task| self.result(task)).collect()
    }

    /// Whether an attempt of `task` that reads `inputs` can still give its result (JOB-5).
    #[doc(hidden)]
    #[must_use]
    pub fn are_current_inputs(&self, task: Task, inputs: &[ResultLocation]) -> bool {
        self.inputs_of(task).is_some_and(|current| current == inputs)
    }

    /// The tasks that can run now; none when the phase may end. Tasks whose results were lost come
    /// before those that read them.
    #[must_use]
    pub fn runnable(&self) -> Vec<Task> {
        let mut tasks: Vec<Task> = self.pending_maps().collect();
        if tasks.is_empty() {
            tasks.extend(self.pending_reduces());
        }
        if tasks.is_empty() && self.record.phase == Phase::Publish {
            let is_ready = self.inputs_of(Task::Publish).is_some();
            tasks.push(if is_ready { Task::Publish } else { Task::Collect });
        }
        tasks
    }

    /// Map tasks without a result.
    pub fn pending_maps(&self) -> impl Iterator<Item = Task> {
        let maps = (0..self.record.maps).map(Task::Map);
        maps.filter(|task| !self.done.contains_key(task))
    }

    /// Reduce tasks without a result.
    pub fn pending_reduces(&self) -> impl Iterator<Item = Task> {
        let reduces = (0..self.record.reduces()).map(Task::Reduce);
        reduces.filter(|task| !self.done.contains_key(task))
    }
}

/// A parsed key under `job/`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Key {
    Job,
    Claim(Task, u32),
    Done(Task),
    Fail(Task, u32),
    Blocked(u64),
}

impl Key {
    /// None for keys of later versions.
    pub(super) fn parse(key: &[u8]) -> Option<(MapReduceId, Self)> {
        let mut parts = std::str::from_utf8(key).ok()?.split('/');
        if parts.next() != Some("job") {
            return None;
        }
        let job = MapReduceId(parts.next()?.parse().ok()?);
        let kind = parts.next();
        let mut task = || parts.next()?.parse::<Task>().ok();
        let key = match kind {
            None => Self::Job,
            Some("claim") => Self::Claim(task()?, parts.next()?.parse().ok()?),
            Some("done") => Self::Done(task()?),
            Some("fail") => Self::Fail(task()?, parts.next()?.parse().ok()?),
            Some("blocked") => Self::Blocked(parts.next()?.parse().ok()?),
            Some(_) => return None,
        };
        Some((job, key))
    }
}

/// All jobs that have a record.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct MapReduceView {
    jobs: BTreeMap<MapReduceId, MapReduceState>,
}

impl MapReduceView {
    /// All jobs, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (MapReduceId, &MapReduceState)> {
        self.jobs.iter().map(|(id, job)| (*id, job))
    }

    /// One job.
    #[must_use]
    pub fn get(&self, id: MapReduceId) -> Option<&MapReduceState> {
        self.jobs.get(&id)
    }

    /// True if a job is not finished.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.jobs.values().any(|job| !job.record.phase.is_final())
    }

    /// Applies an event.
    ///
    /// # Errors
    /// [`DecodeError`] if the record is damaged or of a later version; the view is as before then.
    pub fn apply(&mut self, event: &Event, now: Time) -> Result<(), DecodeError> {
        match &event.kind {
            EventKind::Put(record) => self.put(&event.key, &record.value, event.revision, now),
            EventKind::Delete => {
                self.delete(&event.key);
                Ok(())
            }
        }
    }

    /// Applies a record.
    ///
    /// # Errors
    /// As [`MapReduceView::apply`].
    pub fn put(
        &mut self,
        key: &[u8],
        value: &Bytes,
        revision: Revision,
        now: Time,
    ) -> Result<(), DecodeError> {
        let Some((id, key)) = Key::parse(key) else { return Ok(()) };
        let value = value.clone();
        if key == Key::Job {
            let record = MapReduceRecord::decode(value)?;
            let job = self.jobs.entry(id).or_insert_with(|| MapReduceState {
                record: record.clone(),
                revision,
                claims: BTreeMap::new(),
                done: BTreeMap::new(),
                fails: BTreeMap::new(),
                blocked: BTreeMap::new(),
            });
            (job.record, job.revision) = (record, revision);
            return Ok(());
        }
        // A job's record is the first of its keys, in time and in order.
        let Some(job) = self.jobs.get_mut(&id) else { return Ok(()) };
        match key {
            Key::Job => {}
            Key::Claim(task, number) => {
                let record = ClaimRecord::decode(value)?;
                job.claims.insert((task, number), Claim { record, since: now });
            }
            Key::Done(task) => {
                job.done.insert(task, (DoneRecord::decode(value)?, revision));
            }
            Key::Fail(task, number) => {
                job.fails.insert((task, number), FailRecord::decode(value)?);
            }
            Key::Blocked(node) => {
                job.blocked.insert(node, FailRecord::decode(value)?);
            }
        }
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) {
        let Some((id, key)) = Key::parse(key) else { return };
        if key == Key::Job {
            self.jobs.remove(&id);
            return;
        }
        let Some(job) = self.jobs.get_mut(&id) else { return };
        match key {
            Key::Job => {}
            Key::Claim(task, number) => drop(job.claims.remove(&(task, number))),
            Key::Done(task) => drop(job.done.remove(&task)),
            Key::Fail(task, number) => drop(job.fails.remove(&(task, number))),
            Key::Blocked(node) => drop(job.blocked.remove(&node)),
        }
    }

    /// Finished jobs that ended before the last `keep` of them.
    #[must_use]
    pub fn outdated(&self, keep: usize) -> Vec<MapReduceId> {
        let mut finished: Vec<_> =
            self.iter().filter(|(_, job)| job.record.phase.is_final()).collect();
        finished.sort_by_key(|(_, job)| job.revision);
        finished.truncate(finished.len().saturating_sub(keep));
        finished.into_iter().map(|(id, _)| id).collect()
    }

    /// Phase of a job, for messages.
    #[must_use]
    pub fn phase(&self, id: MapReduceId) -> Option<Phase> {
        self.get(id).map(|job| job.record.phase)
    }
}
