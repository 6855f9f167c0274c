//! Runners, which call a handler for each job of some streams, and what becomes of their jobs.
//!
//! One task, the `dispatcher`, [fetches](crate::stream::fetch) as many jobs as it has free slots, and
//! starts an `attempt` for each. That runs the handler in a task of its own, and tells the shard how it
//! has ended. The Python package passes a handler that hands each job to a thread or a task of Python.
//!
//! A runner applies its tries and its hold itself. So each end of a job is a step of a runner, which
//! can share a transaction with the job's `outcome`, its `join` and the hook for dead jobs.
//!
//! - WORK-1 At most `concurrency` handlers run, including those that were told to stop.
//! - WORK-2 A job begins only when it has a slot. Until then it has no hold, and other workers may
//!   take it over.
//! - WORK-3 A job is acknowledged only if its handler has returned without an error.
//! - WORK-4 Only the handler's own failure, its hold or a crash uses up a try.

mod attempt;
mod builder;
mod cancel;
mod dispatcher;
mod errors;
mod job;
mod join;
mod outcome;
mod runner;

pub use builder::RunnerBuilder;
pub use errors::{HandlerError, NeverRetry, RetryLater};
pub use job::RunningJob;
pub use outcome::{JobState, JobStatus};
pub use runner::Runner;
