//! MapReduce jobs of a cluster: which node runs which task, without a coordinator.
//!
//! The state of all jobs is in the keyspace [`KEYSPACE`], which every node watches. Each node asks
//! [`choose()`] for its next step and carries it out as one transaction of [`plan`]. The transaction
//! compares what the step was chosen from, so it does not matter that several nodes choose the same
//! step, or that a node repeats one: the store lets one of them happen.
//!
//! ```text
//!  pending ── claim (leased) ──> running ── commit ──> done
//!     ^                             │
//!     └── lease ends, or failure ───┘      all done: next phase (map, reduce, publish, done)
//! ```
//!
//! - JOB-1 A task has at most one result: `done` is written only where it is missing.
//! - JOB-2 Phases only advance.
//! - JOB-3 The output has each result once: parts are moved after the last task, from the results
//!   in the store.
//! - JOB-4 The output appears complete or not at all, by the rename of a folder or a keyspace.
//! - JOB-5 Every result was made from the current results of the tasks that it reads. So the
//!   functions need not be deterministic.
//!
//! Dean and Ghemawat (OSDI 2004) have a master that assigns tasks, and lose the job with it. Here
//! claims end with the lease of their node, and any node continues. `atoll_sim::mapreduce` simulates
//! this under faults.

mod check;
pub mod choose;
pub mod plan;
mod record;
mod regions;
#[cfg(test)]
mod tests;
mod view;

pub use check::check_write;
pub use choose::{Fit, Step, choose};
pub use record::{
    ClaimRecord, DoneRecord, FailRecord, KEYSPACE, MapReduceId, MapReduceInput, MapReduceRecord,
    Phase, Task,
};
pub use regions::MapReduceRegions;
pub use view::{Claim, MapReduceState, MapReduceView, ResultLocation};
