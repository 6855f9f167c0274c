//! The planner of one operation.

use std::time::Duration;

use atoll_api::TxnOp;
use atoll_base::{Code, Failure, Happened, Retry, Revision, ShardId, Time};
use atoll_cluster::catalog::Catalog;
use atoll_cluster::catalog::operation::{Goal, Operation};
use atoll_cluster::plan::operation::{end, with_record};

use super::pass::{Memory, Pass, Request, Response, Stop};

/// What the driver of an [`OperationPlanner`] does before it calls `next` again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Send these requests, and pass each result to [`OperationPlanner::on_response`]. Keep the
    /// catalog: responses count only for the revision at which they were requested.
    Ask(Vec<Request>),
    /// Commit this on the catalog, and pass the result to [`OperationPlanner::on_commit`].
    Commit(TxnOp),
    /// Pause.
    Wait {
        /// The shard that waits.
        shard: ShardId,
        /// For what, as a progress report.
        text: String,
        /// If the wait has no limit: the error of a caller that stops waiting.
        late: Option<Failure>,
    },
    /// The operation has ended.
    End(Result<(), Failure>),
}

/// Derives the steps of an operation from the catalog and the responses of replicas.
#[derive(Debug)]
pub struct OperationPlanner {
    operation: Operation,
    /// The state that the last [`Step::Commit`] leads to.
    planned: Option<Operation>,
    /// Why a step can't be committed.
    refusal: Option<Failure>,
    memory: Memory,
    /// The revisions of the catalog and of the record at the last call.
    revisions: (Revision, Option<Revision>),
    changed_at: Option<Time>,
}

impl OperationPlanner {
    /// A planner that continues the operation. One with an id is read from its record.
    #[must_use]
    pub fn new(operation: Operation) -> Self {
        let (memory, revisions) = Default::default();
        Self { operation, planned: None, refusal: None, memory, revisions, changed_at: None }
    }

    /// Marks a split as the balancer's: it needs only a quorum, and its parts may be merged again.
    #[must_use]
    pub fn mergeable(mut self) -> Self {
        self.memory.is_mergeable = true;
        self
    }

    /// The operation as of the last call of [`Self::next`].
    #[must_use]
    pub fn operation(&self) -> &Operation {
        &self.operation
    }

    /// The time since the last step.
    #[must_use]
    pub fn waited(&self, now: Time) -> Duration {
        now.since(self.changed_at.unwrap_or(now))
    }

    /// Plans the next step.
    pub fn next(&mut self, now: Time, catalog: &Catalog) -> Step {
        if let Some(step) = self.read_record(now, catalog) {
            return step;
        }
        let operation = self.operation.clone();
        let mut pass = Pass { now, catalog, memory: &mut self.memory, operation };
        let planned = match (&self.refusal, &self.operation.goal) {
            (Some(failure), _) => Err(Stop::Fail(failure.clone())),
            (_, &Goal::Members(node, only, goal)) => pass.change_members(node, only, goal),
            (_, Goal::Split(keyspace, key)) => pass.split(keyspace, key),
            (_, Goal::Merge(keyspace, key)) => pass.merge(keyspace, key),
        };
        let mut next = pass.operation;
        let step = match planned {
            Ok(txn) => Step::Commit(txn),
            Err(Stop::Fail(failure)) => Step::Commit(end(catalog, &mut next, Err(failure))),
            Err(Stop::Ask(requests)) => Step::Ask(requests),
            Err(Stop::Retry(shard, text)) => Step::Wait { shard, text, late: None },
            Err(Stop::Wait(shard, text, late)) => Step::Wait { shard, text, late: Some(late) },
        };
        if !matches!(step, Step::Ask(_)) {
            self.memory.responses.clear();
        }
        let Step::Commit(txn) = step else {
            self.operation = next;
            return step;
        };
        let txn = with_record(catalog, &next, txn);
        self.planned = Some(next);
        if txn.then.is_empty() {
            self.on_commit(Ok(true));
            return self.next(now, catalog);
        }
        Step::Commit(txn)
    }

    /// Takes the result of a request of [`Step::Ask`].
    pub fn on_response(&mut self, request: Request, response: Response) {
        self.memory.responses.insert(request, response);
    }

    /// Takes the result of [`Step::Commit`]: whether its comparisons held.
    pub fn on_commit(&mut self, result: Result<bool, Failure>) {
        let (planned, is_recorded) = (self.planned.take(), self.operation.id != 0);
        match (result, planned) {
            (Ok(true), Some(planned)) if !is_recorded => {
                (self.operation, self.changed_at) = (planned, None);
            }
            // The record shows whether a step took effect.
            (Err(it), _)
                if is_recorded && (it.happened, it.retry) != (Happened::No, Retry::Never) => {}
            (Err(_), Some(ended)) if !is_recorded && self.refusal.is_some() => {
                self.operation.outcome = ended.outcome;
            }
            (Err(failure), _) => self.refusal = Some(failure),
            (Ok(_), _) => {}
        }
    }

    /// Takes over a changed record. Returns a step if there is nothing to plan.
    fn read_record(&mut self, now: Time, catalog: &Catalog) -> Option<Step> {
        let (id, records) = (self.operation.id, catalog.balance());
        let revisions = (catalog.revision(), records.operations.revision(id));
        let before = std::mem::replace(&mut self.revisions, revisions);
        if before.0 != revisions.0 {
            self.memory.responses.clear();
        }
        match records.operation(id) {
            _ if id == 0 => {}
            Some(_) if before.1 == revisions.1 => {}
            Some(record) => (self.operation, self.changed_at) = (record.clone(), None),
            None if records.operations().all(|it| it.id < id) && before.1.is_none() => {
                let text = format!("waits for the record of operation {id}");
                let late = Some(Failure::new(Code::DeadlineExceeded, text.clone()));
                self.changed_at.get_or_insert(now);
                return Some(Step::Wait { shard: ShardId::SYSTEM, text, late });
            }
            None => {
                let text = format!("operation {id} has ended, and its record is no longer kept");
                return Some(Step::End(Err(Failure::new(Code::Indeterminate, text))));
            }
        }
        if self.changed_at.is_none() {
            self.changed_at = Some(now);
            self.memory.timers.clear();
        }
        self.operation.outcome.clone().map(Step::End)
    }
}
