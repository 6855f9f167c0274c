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
//! format. Leaders reject a command until the cluster has the format that `Op::describe` names.
//! Guard anything else with `turn.format.require_feature(Feature::Barriers)?`. Gateways and
//! clients check `catalog.format()`. See `docs/formats/README.md`.
//!
//! # Map
//!
//! A folder imports only those below it.
//!
//! | Folder | Area | Modules |
//! |---|---|---|
//! | `offline` | Reading the replicas of stopped nodes | |
//! | `lane` | The event loop | `mod`, `leaderless`, `primary_backup` |
//! | | Creating and deleting replicas | `catalog`, `bootstrap`, `start_case`, `retire`, `keyspace_drops` |
//! | | Slowing heavy writers down | `admission`, with `flow_control` |
//! | | The order in which replicas catch up | `catch_up_queue` |
//! | | Changing ranges | `split`, `merge` |
//! | | Persistence and compaction | `maintenance`, `log_budget`, `full_disks` |
//! | | Reports for the balancer and for status | `report`, `inspect` |
//! | `leaderless` | A replica of a leaderless shard | |
//! | `strict` | A replica of a Raft or primary-backup shard | `replica`, `members`, `reshape`, `missed_split` |
//! | | Requests | `requests` (admission), `writes`, `reads`, `watches` |
//! | | Leader's timers and long polls | `timers`, `lock_waiters`, `deliveries`, `key_expiry` |
//! | | Cross-shard transactions and snapshots | `unsettled`, `delay`, `history` |
//! | | Half-alive nodes | `faults`, `member_probe`, `time_correction` |
//! | | Members that lag; other modes | `catch_up`, `snapshot`; `witness`, `quiesce` |
//! | `offload` | Long work on another thread | with `strict::large_entries`, `lane::tasks` |
//! | `stream_views` | The views of streams that backups read | |
//! | `records` | A replica's records in the engine | |
//! | | Catching up, for all protocols | `catch_ups`, `chunk_window`, `log_hold` |
//! | `audit` | Invariants and unfinished work, for the simulator and tests | an `audit` beside each part |
//! | `health` | Finding a hanging disk or a wrong clock | |

mod activity;
pub mod audit;
mod calendar;
mod catch_ups;
mod chunk_window;
pub mod config;
mod error_text;
mod flow_control;
pub mod health;
pub mod input;
pub mod knobs;
pub mod lane;
mod leaderless;
mod log_hold;
mod meter;
pub mod offline;
mod offload;
pub mod output;
mod partners;
mod pending_request;
mod rebuild_source;
pub mod records;
mod scrubs;
mod stream_views;
mod strict;
mod turn;

pub use config::{LaneConfig, Limits, Maintenance, RaftSettings};
pub use input::Input;
pub use lane::catalog::{LaneStart, OpenError};
pub use lane::catch_up_queue::CatchUpQueue;
pub use lane::damaged_shards::DamagedShards;
pub use lane::inspect::{StoredCounts, StreamReport};
pub use lane::{Lane, catalog};
pub use offload::{Task, TaskResult};
pub use output::{LogWrite, Output};
