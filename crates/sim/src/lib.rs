//! Deterministic simulation: a whole cluster in one thread on virtual time, with checkers.
//!
//! # What runs
//!
//! Lanes, all three replication protocols, state machine, log and planners are the server's code.
//! These are simulated: the [`network`], disks (`MemDisk`, `MemEngine`), clocks ([`clock`]),
//! threads (virtual time in `world`) and clients (`client`). A seed decides the cluster's size,
//! settings, [`faults`] and workload; the same seed and build give the same run, event by event
//! ([`trace`]). [`leaderless`] has runs that concentrate on such a shard, and [`scale`] runs
//! with hundreds of nodes. [`slow_move`] adds a replica behind a slow link, and in [`catch_up`] a
//! node returns under writes.
//!
//! [`draw`] shows a run as a timeline in HTML, and [`raft_steps`] runs one Raft group step by step.
//! With the feature `injected-bugs`, `scenes` has the small examples that the site draws.
//!
//! # What is checked
//!
//! [`check`] has one file per property. [`shell_bug`] lists bugs that can be injected to test the
//! checkers.
//!
//! The [`models`] run without lanes: publish-subscribe, the near cache, the catalog, jobs, quotas,
//! and all forms of cross-shard transactions.
//!
//! Reading order: [`mod@run`], `world`, `world::node`, `client`, [`check`].

pub mod catch_up;
pub mod check;
mod client;
pub mod clock;
mod errors;
mod extra;
mod fabric;
pub mod faults;
mod full_quotas;
pub mod history;
mod knobs;
pub mod leaderless;
pub mod marks;
mod mix;
pub mod models;
pub mod moment;
pub mod network;
pub mod options;
mod outages;
pub mod queue;
mod regions;
pub mod run;
pub mod scale;
#[cfg(feature = "injected-bugs")]
pub mod scenes;
pub mod script;
pub mod shape;
mod shell;
pub mod shell_bug;
pub mod slow_move;
mod timeline;
pub mod trace;
mod traffic;
mod upgrade;
pub mod value;
mod world;

pub use atoll_raft_steps as raft_steps;
pub use extra::Extra;
pub use faults::FaultKind;
pub use models::{cache, catalog, mapreduce, quotas, subjects, transactions};
pub use options::Options;
pub use run::{Outcome, draw, run};
pub use script::Script;
pub use shell_bug::ShellBug;
