//! The server's logic without IO: lanes own replicas and turn inputs into outputs.
//!
//! # One turn
//!
//! ```text
//!   peers ─┐                                ┌─> messages to send immediately
//! clients ─┤   ┌──────────────────────┐     ├─> one log write + messages that wait for it
//! log done ┼──>│ turn(now, inputs)    │─────┼─> responses (durable and applied)
//! catalog ─┤   │ step, propose, apply,│     ├─> catalog events, leader hints
//!  timers ─┘   │ serve, maintain      │     └─> persist / release requests
//!              └──────────────────────┘
//! ```
//!
//! A [`Lane`] is owned by one thread and shares nothing. Each turn drains a batch of inputs, steps
//! the affected replicas, and produces *one* log write, *one* message batch per peer and *one*
//! engine batch, regardless of the number of shards and requests.
//!
//! # Invariants
//!
//! * **LANE-1** A leader's appends may be sent before its own log write. Votes, terms and
//!   acknowledgements are in [`LogWrite::after`] and are sent only when that write is durable.
//! * **LANE-2** Commands are applied only when committed and locally durable. Writes are
//!   acknowledged after the turn's engine write.
//! * **LANE-3** A linearizable read is served after its read index is confirmed and applied.
//! * **LANE-4** The log is compacted only up to the index that the engine has persisted.
//! * **LANE-5** An admitted request gets exactly one response; a rejected request has no effect.
//! * **LANE-6** Data is deleted only for a descriptor marked `dropped`, or by a retire request
//!   after the group has committed this node's removal.
//! * **LANE-7** A failed assertion quarantines one replica; the others of the lane continue.
//!
//! # New commands and records
//!
//! During an upgrade some nodes run an older build, so new encodings are gated on the cluster
//! format. List a new command in `Op::needs_format_2`, and leaders reject it until the upgrade.
//! Guard anything else with `turn.format.require(ClusterFormat::V2,
//! "streams")?`. Gateways and clients check `catalog.format()`. See `docs/formats/README.md`.
//!
//! # Map
//!
//! | Area | Modules |
//! |---|---|
//! | Event loop | `lane`, `turn`, `replica` |
//! | Requests | `requests` (admission), `writes`, `reads`, `watches` |
//! | Leader's timers and long polls | `leases`, `lock_waiters`, `deliveries` |
//! | Cross-shard transactions and snapshots | `unsettled`, `delay`, `history` |
//! | Creating and deleting replicas | `catalog`, `bootstrap`, `retire`, `keyspace_drops` |
//! | Changing members and ranges | `members`, `reshape`, `split`, `merge` |
//! | Raft snapshots | `snapshot_sender`, `snapshot_receiver`, `staged_snapshot` |
//! | Other modes of a replica | `witness`, `quiesce`, `primary_backup`, `leaderless` |
//! | Persistence and compaction | `maintenance`, `records` |
//! | Reading the replicas of stopped nodes | `offline` |
//! | Reports for the balancer and for status | `report`, `usage`, `inspect` |

mod bootstrap;
pub mod catalog;
mod catalog_writes;
pub mod config;
mod delay;
mod deliveries;
mod error_text;
mod full_disks;
mod history;
pub mod input;
mod inspect;
mod key_expiry;
mod keyspace_drops;
pub mod lane;
mod leaderless;
mod leases;
mod lock_waiters;
mod maintenance;
mod members;
mod merge;
pub mod offline;
pub mod output;
mod pending_request;
mod primary_backup;
mod quiesce;
mod reads;
pub mod records;
mod replica;
mod report;
mod requests;
mod reshape;
mod retire;
mod snapshot_receiver;
mod snapshot_sender;
mod split;
mod staged_snapshot;
mod turn;
mod unsettled;
mod usage;
mod watches;
mod witness;
mod writes;

pub use catalog::{LaneStart, OpenError};
pub use config::{LaneConfig, Limits, Maintenance, RaftSettings};
pub use input::Input;
pub use inspect::StreamReport;
pub use lane::Lane;
pub use output::{LogWrite, Output};
