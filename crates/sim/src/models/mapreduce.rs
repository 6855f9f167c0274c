//! The scheduling of a MapReduce job under faults.
//!
//! Nodes run the real `choose` and `plan` against a real state machine, without replication. Views
//! lag, requests arrive after their sender crashed, responses are lost, leases expire during
//! attempts, results are lost or unreachable, programs fail and users cancel. The mapper is not
//! deterministic. Then the faults stop, and the job must finish.

mod input;
#[cfg(feature = "injected-bugs")]
pub(crate) mod scripted;

use std::collections::BTreeMap;

use atoll_api::{Command, Event, EventKind, KeyRange, LeaseOp, Op, PutOp, Reply, TxnOp, TxnStep};
use atoll_base::{LeaseId, NodeId, Rng, ShardId, Time, Timestamp};
use atoll_cluster::mapreduce::plan::{self, Outcome};
use atoll_cluster::mapreduce::{
    ClaimRecord, DoneRecord, FailRecord, Fit, MapReduceId, MapReduceInput, MapReduceRecord,
    MapReduceState, MapReduceView, Phase, ResultLocation, Step, Task, check_write, choose,
};
use atoll_job::{Job, PartSummary};
use atoll_storage::MemEngine;

use super::shard::Shard;
use crate::check::mapreduce::MapOutput;
use crate::check::{self, Violation, require};

const JOB: MapReduceId = MapReduceId(1);
const SLOTS: usize = 2;
const STEPS_MAX: u64 = 20_000;
/// Steps after the end of the job, for nodes with a stale view.
const STEPS_AFTER_END: u64 = 100;

/// A bug that the checker must catch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MapReduceBug {
    /// Transactions do not compare the results of tasks.
    ResultsNotCompared,
    /// Transactions do not compare the job's record.
    JobNotCompared,
    /// A task continues without a result that it cannot read.
    LostInputIgnored,
    /// A failure to publish the output is reported as success.
    PublishFailureIgnored,
    /// Claims outlive their node.
    ClaimWithoutLease,
    /// Reduce results stay when a map result is discarded.
    ReduceResultsKept,
    /// An attempt gives its result although one of its inputs was discarded.
    InputsNotCompared,
    /// A discard does not refuse the commits that were planned before it.
    DiscardKeepsRevision,
}

struct Attempt {
    claim: (Task, u32, ClaimRecord),
    inputs: Vec<ResultLocation>,
}

enum Request {
    Claim(Attempt),
    Advance,
    EndAttempt,
}

#[derive(Default)]
struct Node {
    view: MapReduceView,
    /// The number of events applied to the view.
    seen: usize,
    lease: Option<LeaseId>,
    running: Vec<Attempt>,
    /// An attempt whose end is not recorded yet.
    ended: Option<(Attempt, Outcome)>,
    in_flight: Option<(TxnOp, Request)>,
}

struct World {
    rng: Rng,
    bug: Option<MapReduceBug>,
    step: u64,
    faults_until: u64,
    shard: Shard,
    events: Vec<Event>,
    newest: MapReduceView,
    nodes: Vec<Node>,
    /// Requests of crashed nodes, and expiries of leases.
    delayed: Vec<Op>,
    /// By attempt: the task, its node, and the pairs that are in the file.
    files: BTreeMap<u64, (Task, usize, Vec<MapOutput>)>,
    output: Option<Vec<MapOutput>>,
}

/// Runs the job of a seed, and returns its last phase.
///
/// # Errors
/// The first violation, or that the job did not finish.
pub fn run_job(seed: u64, bug: Option<MapReduceBug>) -> Result<Phase, Violation> {
    let mut world = World::new(seed, bug);
    let record = random_job(&mut world.rng);
    world.submit(record)?;
    while !world.job().record.phase.is_final() {
        if world.step == STEPS_MAX {
            let what = format!("liveness: the job still waits for {:?}", world.job().runnable());
            return Err(Violation::new("jobs", what));
        }
        world.step()?;
    }
    (0..STEPS_AFTER_END).try_for_each(|_| world.step())?;
    let phase = world.job().record.phase;
    world.remove().map(|()| phase)
}

fn random_job(rng: &mut Rng) -> MapReduceRecord {
    MapReduceRecord {
        job: Job::new("sort").parts(rng.range(1, 5) as u32),
        staging: if rng.chance(1, 3) { "/shared".into() } else { String::new() },
        phase: Phase::Map,
        maps: rng.range(1, 8) as u32,
        input_bytes: 100,
        is_map_only: rng.chance(1, 4),
        parts_max: 8,
        pages: 0,
        attempts_max: 3,
        cuts: Vec::new(),
        error: String::new(),
    }
}

impl World {
    fn new(seed: u64, bug: Option<MapReduceBug>) -> Self {
        let mut rng = Rng::new(seed);
        Self {
            bug,
            step: 0,
            faults_until: rng.range(100, 1_500),
            shard: Shard::open(ShardId(2), KeyRange::ALL, MemEngine::new()),
            events: Vec::new(),
            newest: MapReduceView::default(),
            nodes: (0..rng.range(1, 6)).map(|_| Node::default()).collect(),
            delayed: Vec::new(),
            files: BTreeMap::new(),
            output: None,
            rng,
        }
    }

    /// Submits the job as a client does. Nothing runs before all pages of its input are stored.
    fn submit(&mut self, mut record: MapReduceRecord) -> Result<(), Violation> {
        let (input, number) = (input::random_input(&mut self.rng)?, plan::take_number(None).1);
        let mut commits = vec![self.apply(Op::Txn(number.clone()))?, self.apply(Op::Txn(number))?];
        let bytes = input.encode();
        record.pages = bytes.len().div_ceil(40) as u32;
        for (number, page) in (0..).zip(bytes.chunks(40)) {
            let (key, value) = (plan::page_key(JOB, number), bytes.slice_ref(page));
            self.apply(Op::Put(PutOp { key, value, ..PutOp::default() }))?;
            commits.push(self.apply(Op::Txn(plan::submit(JOB, &record)))?);
        }
        let pages = self.events.iter().filter_map(|event| match &event.kind {
            EventKind::Put(it) if event.key.starts_with(b"input/") => Some(it.value.to_vec()),
            _ => None,
        });
        let read = MapReduceInput::decode(pages.flatten().collect()).ok();
        let is_right = commits[0] && !commits[1..commits.len() - 1].contains(&true);
        require(is_right && read == Some(input), "jobs", || format!("{commits:?} store {read:?}"))
    }

    /// Removes the finished job, after which only the last number stays.
    fn remove(&mut self) -> Result<(), Violation> {
        let is_due = !self.newest.is_active() && self.newest.outdated(0) == [JOB];
        self.apply(Op::Txn(plan::remove((JOB, self.job()))))?;
        let mut keys = BTreeMap::from_iter(self.events.iter().map(|it| (&it.key, &it.kind)));
        keys.retain(|key, kind| matches!(kind, EventKind::Put(_)) && *key != plan::NEXT_KEY);
        let is_gone = keys.is_empty() && self.newest.get(JOB).is_none();
        require(is_due && is_gone, "jobs", || format!("the removal leaves {keys:?}"))
    }

    fn job(&self) -> &MapReduceState {
        self.newest.get(JOB).expect("it was submitted")
    }

    fn now(&self) -> Time {
        Time::from_millis(self.step * 100)
    }

    fn has_fault(&mut self, one_in: u64) -> bool {
        self.step < self.faults_until && self.rng.chance(1, one_in)
    }

    fn step(&mut self) -> Result<(), Violation> {
        self.step += 1;
        let at = self.rng.below(self.nodes.len() as u64) as usize;
        if self.has_fault(25) {
            self.inject_fault(at);
        }
        match self.rng.below(10) {
            0 if !self.delayed.is_empty() => {
                let op = self.delayed.remove(self.rng.below(self.delayed.len() as u64) as usize);
                self.apply(op)?;
            }
            0..=2 => {
                let unseen = self.events.len() - self.nodes[at].seen;
                let count = self.rng.below(unseen as u64 + 1);
                self.watch(at, count as usize);
            }
            _ if self.nodes[at].in_flight.is_some() => self.deliver(at)?,
            _ if self.nodes[at].ended.is_some() => self.record_end(at),
            3..=5 => self.end_attempt(at),
            _ => self.choose(at)?,
        }
        Ok(())
    }

    fn inject_fault(&mut self, at: usize) {
        match self.rng.below(100) {
            0 if !self.job().record.phase.is_final() => {
                self.delayed.push(Op::Txn(plan::cancel((JOB, self.job()))));
            }
            0..10 => (0..self.nodes.len()).for_each(|at| self.crash(at)),
            10..40 => self.crash(at),
            40..70 => self.lose_lease(at),
            _ => {
                // Parts in a shared folder are synced, and a collected keyspace is replicated.
                let record = self.job().record.clone();
                let is_part = |task| record.writers().any(|writer| writer == task);
                self.files.retain(|_, (task, node, _)| {
                    let is_shared = record.has_shared_folder() && is_part(*task);
                    *node != at || *task == Task::Collect || is_shared
                });
            }
        }
    }

    fn crash(&mut self, at: usize) {
        self.lose_lease(at);
        let in_flight = std::mem::take(&mut self.nodes[at]).in_flight;
        self.delayed.extend(in_flight.map(|(txn, _)| Op::Txn(txn)));
    }

    fn lose_lease(&mut self, at: usize) {
        let lease = self.nodes[at].lease.take();
        self.delayed.extend(lease.map(|id| Op::Lease(LeaseOp::Revoke { id })));
    }

    /// Advances a node's view by the given number of revisions.
    fn watch(&mut self, at: usize, revisions: usize) {
        let now = self.now();
        let node = &mut self.nodes[at];
        let unseen = self.events[node.seen..].chunk_by(|a, b| a.revision == b.revision);
        for event in unseen.take(revisions).flatten() {
            node.view.apply(event, now).expect("plans write valid records");
            node.seen += 1;
        }
    }

    fn choose(&mut self, at: usize) -> Result<(), Violation> {
        let Some(lease) = self.nodes[at].lease else {
            let id = Some(LeaseId(self.step));
            self.nodes[at].lease = id;
            let grant = LeaseOp::Grant { id, ttl_ms: 3_000, lock_delay_ms: 0 };
            return self.apply(Op::Lease(grant)).map(drop);
        };
        let (now, nodes) = (self.now(), self.nodes.len());
        let claim = ClaimRecord { node: NodeId(at as u64 + 1), attempt: self.step };
        let fit = |_, task| match task {
            Task::Map(map) => {
                [Fit::Local, Fit::Remote, Fit::Unable][(map as usize + at) % nodes % 3]
            }
            _ => Fit::Local,
        };
        let node = &mut self.nodes[at];
        let job = node.view.get(JOB).filter(|_| node.running.len() < SLOTS);
        node.in_flight = match job.zip(choose(&node.view, claim.node, now, fit)) {
            Some((job, Step::Run(id, task, number))) => {
                let inputs = job.inputs_of(task).expect("a chosen task has its inputs");
                let attempt = Attempt { claim: (task, number, claim), inputs };
                Some((plan::claim((id, job), task, number, claim, lease), Request::Claim(attempt)))
            }
            Some((job, Step::Advance(id))) => plan::advance((id, job)).zip(Some(Request::Advance)),
            None => None,
        };
        Ok(())
    }

    fn end_attempt(&mut self, at: usize) {
        let running = &mut self.nodes[at].running;
        if !running.is_empty() {
            let attempt = running.remove(self.rng.below(running.len() as u64) as usize);
            let outcome = self.run_task(at, &attempt);
            self.nodes[at].ended = Some((attempt, outcome));
        }
    }

    fn run_task(&mut self, at: usize, attempt: &Attempt) -> Outcome {
        let (task, _, claim) = attempt.claim;
        if self.has_fault(6) {
            if task == Task::Publish && self.bug == Some(MapReduceBug::PublishFailureIgnored) {
                return done(claim);
            }
            let (error, log) = ("exited with 1".to_owned(), String::new());
            return Outcome::Failed(FailRecord { node: claim.node, error, log });
        }
        if task != Task::Publish
            && let Some(unreachable) = self.rng.pick(&attempt.inputs).copied()
            && self.has_fault(8)
        {
            return Outcome::InputLost(unreachable.attempt);
        }
        let mut content = match task {
            Task::Map(map) => vec![MapOutput { map, attempt: claim.attempt }],
            _ => Vec::new(),
        };
        for input in &attempt.inputs {
            match self.files.get(&input.attempt) {
                Some((_, _, pairs)) => content.extend(pairs),
                None if self.bug == Some(MapReduceBug::LostInputIgnored) => {}
                None => return Outcome::InputLost(input.attempt),
            }
        }
        if task == Task::Publish {
            self.output = Some(content);
        } else {
            self.files.insert(claim.attempt, (task, at, content));
        }
        done(claim)
    }

    fn record_end(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let txn = node.ended.as_ref().and_then(|(attempt, outcome)| {
            let job = node.view.get(JOB)?;
            let current = job.inputs_of(attempt.claim.0);
            let assumed = current.filter(|_| self.bug == Some(MapReduceBug::InputsNotCompared));
            let inputs = assumed.as_ref().unwrap_or(&attempt.inputs);
            plan::end_attempt((JOB, job), attempt.claim, inputs, outcome)
        });
        node.ended.take_if(|_| txn.is_none());
        node.in_flight = txn.zip(Some(Request::EndAttempt));
    }

    /// Applies a node's request. It handles the response as the server's worker does.
    fn deliver(&mut self, at: usize) -> Result<(), Violation> {
        let Some((txn, request)) = self.nodes[at].in_flight.take() else { return Ok(()) };
        let succeeded = if self.has_fault(15) {
            self.delayed.push(Op::Txn(txn));
            None
        } else {
            Some(self.apply(Op::Txn(txn))?)
        };
        match (request, succeeded) {
            (Request::Claim(attempt), Some(true)) => self.nodes[at].running.push(attempt),
            (Request::Claim(_), None) => self.lose_lease(at),
            (Request::EndAttempt, Some(true)) => self.nodes[at].ended = None,
            (Request::EndAttempt, _) => {}
            _ => return Ok(()),
        }
        self.watch(at, usize::MAX);
        Ok(())
    }

    /// Applies a command and checks the change. True for a transaction whose compares held.
    fn apply(&mut self, mut op: Op) -> Result<bool, Violation> {
        require(check_write(&op).is_ok(), "jobs", || format!("the leader refuses {op:?}"))?;
        if let Op::Txn(txn) = &op {
            let blind = Op::Txn(TxnOp { compares: Vec::new(), ..txn.clone() });
            require(check_write(&blind).is_err(), "jobs", || format!("{blind:?} is accepted"))?;
        }
        if let (Op::Txn(txn), Some(bug)) = (&mut op, self.bug) {
            inject(bug, txn);
        }
        let (reply, events) = self.shard.apply_at(&Command::anonymous(op), Timestamp(self.step));
        let before = self.newest.get(JOB).cloned();
        for event in events {
            self.newest.apply(&event, Time::ZERO).expect("plans write valid records");
            self.events.push(event);
        }
        if let Some((before, after)) = before.zip(self.newest.get(JOB)) {
            check::mapreduce::check(&before, after, self.output.as_deref())?;
        }
        Ok(matches!(reply, Reply::Txn { succeeded: true, .. }))
    }
}

fn inject(bug: MapReduceBug, txn: &mut TxnOp) {
    txn.compares.retain(|compare| match bug {
        MapReduceBug::ResultsNotCompared => !compare.key.starts_with(b"job/1/done/"),
        MapReduceBug::JobNotCompared => compare.key != plan::job_key(JOB),
        _ => true,
    });
    let deletes = |step: &TxnStep, prefix: &[u8]| matches!(step, TxnStep::Delete(it) if it.key.starts_with(prefix));
    let is_discard = txn.then.iter().any(|step| deletes(step, b"job/1/done/"));
    txn.then.retain(|step| match (bug, step) {
        (MapReduceBug::ReduceResultsKept, TxnStep::Delete(it)) => it.key != "job/1/done/r",
        (MapReduceBug::DiscardKeepsRevision, TxnStep::Put(_)) => !is_discard,
        _ => true,
    });
    if let ([TxnStep::Put(put)], MapReduceBug::ClaimWithoutLease) = (&mut txn.then[..], bug) {
        put.lease = None;
    }
}

fn done(ClaimRecord { node, attempt }: ClaimRecord) -> Outcome {
    let keys = ["a", "b", "c", "d"].map(|key| (key.into(), 10)).to_vec();
    let part = PartSummary { bytes: 40, lines: 4 };
    let (counters, (skipped, log)) = (vec![("tasks,done".into(), 1)], Default::default());
    Outcome::Done(DoneRecord { node, attempt, millis: 100, part, keys, counters, skipped, log })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEEDS: u64 = 1_000;

    #[test]
    fn jobs_under_faults_keep_their_invariants() {
        let run = |seed| run_job(seed, None).unwrap_or_else(|found| panic!("seed {seed}: {found}"));
        let ends: Vec<Phase> = (0..SEEDS).map(run).collect();
        assert!(ends.iter().filter(|end| **end == Phase::Done).count() > ends.len() / 2);
        assert!(ends.contains(&Phase::Failed) && ends.contains(&Phase::Cancelled));
    }

    #[test]
    fn checker_catches_injected_bugs() {
        for (bug, invariant) in [
            (MapReduceBug::ResultsNotCompared, "JOB-1"),
            (MapReduceBug::JobNotCompared, "JOB-2"),
            (MapReduceBug::LostInputIgnored, "JOB-3"),
            (MapReduceBug::PublishFailureIgnored, "JOB-4"),
            (MapReduceBug::ClaimWithoutLease, "liveness"),
            (MapReduceBug::ReduceResultsKept, "JOB-5"),
            (MapReduceBug::InputsNotCompared, "JOB-5"),
            (MapReduceBug::DiscardKeepsRevision, "JOB-5"),
        ] {
            let found = (0..SEEDS).find_map(|seed| run_job(seed, Some(bug)).err());
            let found = found.unwrap_or_else(|| panic!("{bug:?} is not caught"));
            assert!(found.what.starts_with(invariant), "{bug:?}: {found}");
        }
    }
}
