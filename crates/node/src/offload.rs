//! Work that would occupy a lane, and that the driver runs on another thread instead.
//!
//! A task applies a large entry to a *copy* of the state machine. The replica meanwhile keeps its state
//! from before the entry, so it is merely behind. Other tasks open a large state machine, or serve a
//! large read from a view.
//!
//! * **OFFLOAD-1** A task only reads the engine. Its lane writes the result, or drops it.
//! * **OFFLOAD-2** A result is used only by the replica that has started the task, and only if that
//!   replica's state has not changed since.
//! * **OFFLOAD-3** If a task fails to apply or to open, the lane does that itself. So damage and
//!   failed assertions are handled in one place.

mod audit;

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use atoll_api::Reply;
use atoll_base::{Code, Failure, ShardId};
use atoll_cluster::{ResponseBody, ShardResponse};
use atoll_state_machine::{Applied, MachineError, StateMachine};
use atoll_storage::Engine;

use crate::knobs;
use crate::pending_request::PendingRequest;

type Work = Box<dyn FnOnce(&dyn Engine) -> Result<Outcome, MachineError> + Send>;

/// Work of a lane for another thread.
pub struct Task {
    shard: ShardId,
    number: u64,
    work: Work,
}

/// The result of a [`Task`], for its lane.
pub struct TaskResult {
    pub(crate) shard: ShardId,
    number: u64,
    outcome: Outcome,
}

pub(crate) enum Outcome {
    Applied(Box<AppliedCopy>),
    Opened(Box<StateMachine>),
    Read(Box<Result<ResponseBody, Failure>>),
    /// The task has failed, or had no result.
    Nothing,
}

/// A copy of a state machine that has applied one more entry.
pub(crate) struct AppliedCopy {
    pub(crate) state_machine: StateMachine,
    pub(crate) replies: Vec<Reply>,
    pub(crate) applied: Applied,
}

/// A task as its replica sees it.
pub(crate) enum TaskState {
    Running { number: u64 },
    Done(Outcome),
}

/// The tasks of a lane.
#[derive(Default)]
pub(crate) struct Tasks {
    /// The tasks that this turn has started.
    pub(crate) started: Vec<Task>,
    /// The callers of the running reads, by shard and task.
    readers: BTreeMap<(ShardId, u64), PendingRequest>,
    last_number: u64,
}

impl Tasks {
    pub(crate) fn start(
        &mut self,
        shard: ShardId,
        work: impl FnOnce(&dyn Engine) -> Result<Outcome, MachineError> + Send + 'static,
    ) -> TaskState {
        self.last_number += 1;
        self.started.push(Task { shard, number: self.last_number, work: Box::new(work) });
        TaskState::Running { number: self.last_number }
    }

    /// Starts a read, or returns its refusal.
    pub(crate) fn start_read(
        &mut self,
        shard: ShardId,
        caller: PendingRequest,
        read: impl FnOnce() -> Result<ResponseBody, Failure> + Send + 'static,
    ) -> Option<ShardResponse> {
        let own = self.readers.range((shard, 0)..(shard, u64::MAX)).count();
        if own >= knobs::offloaded_reads_max() / 2
            || self.readers.len() >= knobs::offloaded_reads_max()
        {
            let text =
                format!("large read of shard {shard} refused for now: others are still running");
            return Some(caller.answer(Err(Failure::new(Code::Overloaded, text))));
        }
        self.start(shard, move |_| Ok(Outcome::Read(Box::new(read()))));
        self.readers.insert((shard, self.last_number), caller);
        None
    }

    /// Takes the caller, if the task was a read.
    pub(crate) fn take_reader(&mut self, result: &TaskResult) -> Option<PendingRequest> {
        self.readers.remove(&(result.shard, result.number))
    }

    /// Frees a value of many allocations.
    pub(crate) fn free(&mut self, shard: ShardId, value: impl Send + 'static) {
        self.start(shard, move |_| {
            drop(value);
            Ok(Outcome::Nothing)
        });
    }
}

impl Task {
    /// Does the work on the lane's engine, which may take seconds.
    #[must_use]
    pub fn run(self, engine: &dyn Engine) -> TaskResult {
        let Self { shard, number, work } = self;
        let outcome = catch_unwind(AssertUnwindSafe(|| work(engine).ok()));
        TaskResult { shard, number, outcome: outcome.ok().flatten().unwrap_or(Outcome::Nothing) }
    }
}

impl TaskResult {
    pub(crate) fn into_response(self) -> Result<ResponseBody, Failure> {
        match self.outcome {
            Outcome::Read(response) => *response,
            _ => Err(Failure::new(Code::Internal, "an assertion failed during the read")),
        }
    }
}

impl TaskState {
    /// Takes the result if it is that of this task.
    pub(crate) fn finish(&mut self, result: TaskResult) {
        if matches!(self, Self::Running { number } if *number == result.number) {
            *self = Self::Done(result.outcome);
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        matches!(self, Self::Running { .. })
    }

    pub(crate) fn into_opened(self) -> Option<StateMachine> {
        if let Self::Done(Outcome::Opened(opened)) = self { Some(*opened) } else { None }
    }
}

impl fmt::Debug for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "task {} of shard {}", self.number, self.shard)
    }
}

impl fmt::Debug for TaskResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "result of task {} of shard {}", self.number, self.shard)
    }
}
