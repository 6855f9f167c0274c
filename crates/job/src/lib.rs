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
//! Reading order: `job`, `local`, `task`; then the data path `input::lines`, `words`, `table`,
//! `sorter`, `run`, `merge`. Differences to the paper: parts are ranges of keys and not of hashes,
//! so that the output is sorted as a whole, and map results are merged only once.

mod collector;
mod cuts;
mod decimal;
mod error;
mod escape;
mod function;
mod input;
mod job;
mod local;
mod merge;
mod options;
mod output;
mod plain;
mod progress;
mod run;
mod shipped;
mod sorter;
mod table;
mod task;
mod warnings;
mod words;

pub use cuts::{cuts, parts};
pub use error::JobError;
pub use escape::{escape, unescape};
pub use function::{BUILT_IN, Emit, Functions, MapFunction, Record, ReduceFunction, Values};
pub use input::{
    InputFile, LINE_BYTES_MAX, ShardRange, Split, SplitRange, SplitSize, expand, split,
};
pub use job::{Job, KEYSPACE_INPUT, TASKS_MAX, Work};
pub use local::{Done, LocalOptions, SLOT_MEMORY, local, run_local};
pub use output::{Output, PartSummary, SUCCESS, Staging, part_name, success};
pub use progress::{Progress, Report};
pub use run::{ResultFile, RunSummary};
pub use task::{Attempt, MapResult, OpenKeyspace, TaskId};
