//! MapReduce on files: the tasks of a job, and a way to run a whole job in this process.
//!
//! A map function turns lines into pairs of key and value, a reduce function gets all pairs of a
//! key and writes lines (Dean and Ghemawat, OSDI 2004). A job of the cluster runs the same tasks on
//! the slots of many nodes; which task runs where is decided elsewhere.
//!
//! ```text
//!  files ─> splits ─> map task: read whole lines, map, combine or sort ─> sorted runs, one file
//!                                                                          │ cuts: keys
//!  part ◄─ reduce task: merge its keys of all runs, reduce ◄───────────────┘
//! ```
//!
//! - JOB-5 The result equals that of [`LocalOptions::plain`], a simple sequential program, for
//!   deterministic functions.
//! - JOB-6 Memory is bounded: the configured bytes per slot, plus buffers for the longest line.
//!
//! Without the feature `engine`, the crate has only the description of a job and of its tasks.
//!
//! Reading order: `job`; in `engine`, `local`, `task`; then the data path `input::lines`, `words`, `table`,
//! `sorter`, `run`, `merge`. Differences to the paper: parts are ranges of keys and not of hashes,
//! so that the output is sorted as a whole, and map results are merged only once.

mod cuts;
#[cfg(feature = "engine")]
mod engine;
mod error;
mod job;
mod split;

pub use cuts::{cuts, parts};
pub use error::JobError;
pub use job::{Job, KEYSPACE_INPUT, TASKS_MAX, Work};
pub use split::{InputFile, PartSummary, ShardRange, Split, SplitRange};

#[cfg(feature = "engine")]
pub use engine::*;
