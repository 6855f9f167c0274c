//! Conditions that no single shard can act on: with an else branch, in nested transactions, on a
//! range over several shards. The coordinator reads what is compared, selects the steps, and commits
//! them on condition that nothing it has read has changed.

use atoll_api::{Compare, Place, TxnResult, TxnStep};
use atoll_base::{Code, Failure, KeyspaceId};

use super::{Outcome, Plan, RangeRead};

/// Selects the steps of a transaction. Only conditions on the selected path are read, one at a time.
#[derive(Debug)]
pub struct Branch {
    /// The transactions that are being evaluated, the innermost last.
    stack: Vec<Level>,
    /// The selected steps without nesting, and the conditions that validate the selection.
    flat: Plan,
    /// The place of each selected step in the whole transaction.
    places: Vec<Place>,
    /// How many steps of the whole transaction are selected or skipped so far.
    passed: usize,
    shape: Shape,
}

#[derive(Debug)]
struct Level {
    compares: std::vec::IntoIter<(KeyspaceId, Compare)>,
    steps: std::vec::IntoIter<(KeyspaceId, TxnStep)>,
    otherwise: Vec<(KeyspaceId, TxnStep)>,
    shape: Shape,
}

/// How results are nested.
#[derive(Default, Debug)]
struct Shape {
    succeeded: bool,
    /// `None` for a plain step.
    steps: Vec<Option<Shape>>,
}

impl Level {
    fn new(plan: Plan) -> Self {
        Self {
            compares: plan.compares.into_iter(),
            steps: plan.then.into_iter(),
            otherwise: plan.otherwise,
            shape: Shape { succeeded: true, steps: Vec::new() },
        }
    }
}

impl Branch {
    /// Begins to evaluate `plan`.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let flat = Plan { guards: plan.guards.clone(), ..Plan::default() };
        let stack = vec![Level::new(plan.clone())];
        Self { stack, flat, places: Vec::new(), passed: 0, shape: Shape::default() }
    }

    /// What to read next; `None` when all steps are selected.
    pub fn next_read(&mut self) -> Option<RangeRead> {
        loop {
            let level = self.stack.last_mut()?;
            if let Some((keyspace, compare)) = level.compares.as_slice().first() {
                return Some(RangeRead::of_compare(*keyspace, compare));
            }
            match level.steps.next().inspect(|_| self.passed += 1) {
                Some((keyspace, TxnStep::Txn(inner))) => {
                    self.stack.push(Level::new(Plan::of(keyspace, inner)))
                }
                Some(step) => {
                    level.shape.steps.push(None);
                    self.flat.then.push(step);
                    self.places.push(Place::Step(self.passed - 1));
                }
                None => {
                    self.passed += count_steps(&level.otherwise);
                    let shape = self.stack.pop()?.shape;
                    match self.stack.last_mut() {
                        Some(outer) => outer.shape.steps.push(Some(shape)),
                        None => self.shape = shape,
                    }
                }
            }
        }
    }

    /// Handles the finished read.
    pub fn on_read(&mut self, read: RangeRead) {
        let Some(level) = self.stack.last_mut() else { return };
        self.flat.compares.extend(read.unchanged);
        if level.compares.next().is_some_and(|(_, compare)| !compare.holds_for_all(&read.kvs)) {
            self.passed += count_steps(level.steps.as_slice());
            level.shape.succeeded = false;
            level.compares = Vec::new().into_iter();
            level.steps = std::mem::take(&mut level.otherwise).into_iter();
        }
    }

    /// What to commit, after the last read.
    #[must_use]
    pub fn plan(&self) -> &Plan {
        &self.flat
    }

    /// Whether the outermost conditions held, after the last read.
    #[must_use]
    pub fn succeeded(&self) -> bool {
        self.shape.succeeded
    }

    /// The outcome of the whole transaction, from that of [`Branch::plan`].
    #[must_use]
    pub fn outcome(&self, of_plan: Outcome) -> Outcome {
        match of_plan {
            Outcome::Done { succeeded: false, .. } => {
                let text = "a key that the transaction compares was changed meanwhile";
                Outcome::Repeat(Failure::new(Code::Conflict, text))
            }
            Outcome::Done { shard, revision, results, .. } => {
                let results = self.shape.nest(&mut results.into_iter());
                Outcome::Done { shard, revision, succeeded: self.succeeded(), results }
            }
            Outcome::Failed(failure, Some(Place::Step(at))) => {
                Outcome::Failed(failure, self.places.get(at).copied())
            }
            other => other,
        }
    }
}

/// Counts steps at all depths.
fn count_steps(steps: &[(KeyspaceId, TxnStep)]) -> usize {
    let mut count = steps.len();
    for inner in steps.iter().filter_map(|(_, step)| step.nested()) {
        inner.for_each_step(|_| count += 1);
    }
    count
}

impl Shape {
    fn nest(&self, flat: &mut impl Iterator<Item = TxnResult>) -> Vec<TxnResult> {
        let result = |step: &Option<Self>| match step {
            None => flat.next(),
            Some(inner) => {
                Some(TxnResult::Txn { succeeded: inner.succeeded, results: inner.nest(flat) })
            }
        };
        self.steps.iter().filter_map(result).collect()
    }
}
