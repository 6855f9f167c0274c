//! Raft as a pure state machine, without clock, disk, network or threads.
//!
//! # Problem
//! Replicas must agree on one sequence of entries although nodes crash, disks lose unsynced writes,
//! and messages are lost, duplicated, delayed and reordered. Raft elects one leader per term, which
//! alone orders entries. Comments cite Ongaro and Ousterhout 2014 as "paper", Ongaro's 2014
//! dissertation as "thesis", and the rows of `docs/known-failures.md` by number.
//!
//! # Idea
//! [`RaftCore::step`] takes the time and one [`Input`], and fills an [`Output`], much like `Ready`
//! in etcd's raft. The caller, or *driver*, does all IO: it stores the log and exposes it as a
//! [`LogReader`], sends messages, applies entries, and sets one timer from
//! [`RaftCore::next_deadline`]. [`output`] gives the order of these actions, and
//! `examples/three_cores.rs` is a complete driver.
//!
//! ```text
//!            Propose, Read, Transfer, ChangeMembership
//!                               |
//!   Message, Tick -------> [ RaftCore ] -------> messages        (at once)
//!   Written, Applied -----------|-------------> write, after     (once durable)
//!   Compacted, Snapshot...      '-------------> commit, reads    (to apply, to serve)
//! ```
//!
//! ```text
//!              timeout            would win             elected
//!   Follower ----------> PreCandidate ------> Candidate --------> Leader
//!      ^  ^------------------'  lost or a leader  |                 |
//!      '------------------------------------------'-----------------'  later term, no quorum
//! ```
//!
//! # Invariants
//! - RAFT-1 Election safety: there is at most one leader per term.
//! - RAFT-2 Leader append-only: a leader never overwrites its log.
//! - RAFT-3 Log matching: logs with the same term at an index are equal up to that index.
//! - RAFT-4 Leader completeness: a leader has every committed entry.
//! - RAFT-5 applied <= [`Output::commit`] <= commit index <= last index, and the first two are
//!   locally durable. The first three decrease only when a damaged replica restarts from a
//!   snapshot.
//! - RAFT-6 `matched < next` for every follower.
//! - RAFT-7 The term never decreases, and a vote never changes within a term.
//! - RAFT-8 Acknowledgements and votes are sent only after their writes are durable.
//! - RAFT-9 The current configuration is the last one in the log, committed or not.
//!
//! # Where it differs from the paper
//! - A candidate counts its own vote, and sends its requests, only once that vote is durable.
//! - Heartbeats are separate messages. Their commit index is capped at the follower's match index.
//! - Entries are applied only when they are also locally durable, so a crash never leaves the
//!   applied index beyond the log.
//! - The terms of all entries are in memory ([`raft_log`]), so resolving a conflict needs no IO.
//!
//! # Map
//! Start with `core`, which has the state and dispatches inputs, then `election`, `replication`
//! (leader) and `following` (follower). These add further `impl` blocks, one per feature: `reads`,
//! `change`, `transfer`, `snapshot`, `quiesce`, `coalesce`, and for damaged replicas `log_loss`,
//! `rebuild_check` and `interim`. `primary_backup` is a second mode, in which an external record
//! replaces elections and majorities.
//!
//! [`raft_log`], `writes`, `history`, [`progress`], [`quorum`] and [`membership`] are the data
//! structures. `invariants` checks one core and `group` several; `counters` feeds the metrics.

mod audit;
mod change;
mod coalesce;
pub mod config;
pub mod core;
mod counters;
mod election;
mod following;
mod group;
mod history;
#[cfg(feature = "injected-bugs")]
pub mod injected_bug;
pub mod input;
mod interim;
mod invariants;
pub mod knobs;
mod load;
mod log_loss;
mod long_messages;
pub mod membership;
pub mod message;
pub mod output;
mod primary_backup;
pub mod progress;
mod quiesce;
pub mod quorum;
pub mod raft_log;
pub mod reader;
mod reads;
mod rebuild_check;
mod replication;
mod slow_disks;
mod snapshot;
mod state;
mod transfer;
mod writes;

pub use atoll_base::{InSyncRecord, Member, Role};

pub use coalesce::OMITTED_MESSAGE_DELAY;
pub use config::{Config, ConfigError};
pub use core::{CoreRole, RaftCore};
pub use counters::Counters;
pub use group::{check_group, validate_group};
pub use input::{Input, ReadContext};
pub use membership::{Membership, MembershipError};
pub use message::{Body, Message};
pub use output::{HardState, Output, ProposalOutcome, Write};
pub use progress::{Progress, SendState};
pub use quorum::{LogLoss, VoteDecision};
pub use reader::{LogReader, ReadError};
