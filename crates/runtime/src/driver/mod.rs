//! The driver of a node: the threads and tasks that run the lanes and process their outputs.
//!
//! ```text
//!  sessions ──┐                        ┌──> peer links ──> other nodes
//!  peers ─────┤   lane threads         │
//!  catalog ───┼──> Mailbox ──> turn ───┼──> log thread ──> links (after), lanes (Written)
//!  log done ──┤                        ├──> router ──> sessions
//!  persisted ─┘                        ├──> catalog view ──> every lane
//!                                      └──> maintenance thread ──> Persisted to lanes
//! ```
//!
//! A lane owns its replicas and has a thread of its own. Under light load, the network thread that
//! brings an input runs the turn instead (`threads::scheduler`).
//!
//! The log has one thread, so the writes of all
//! lanes share an fsync. Another thread persists the engine and checks disk space. All of them
//! sleep when idle. Connections run on tokio, with one thread per two cores. Senders never block:
//! they push into a `queues::mailbox`, or write as much as a link accepts immediately.
//!
//! # Starting
//!
//! Each step depends on the previous one. A failure ends startup with an actionable error.
//! 1. Bind the listeners, so that a port conflict is found before any data is touched.
//! 2. Lock the data folder and check its identity. A joining node first fetches the cluster id and
//!    writes it to its new folder; an initial member writes it after `bootstrap::check`.
//! 3. Open the engine, then the log, which reports truncated or damaged records.
//! 4. Open the lanes with the recovered log and the initial descriptor of shard 1. They load the
//!    catalog from the engine.
//! 5. Start the log, maintenance and lane threads.
//! 6. Accept and open peer connections.
//! 7. An initial member with a new folder runs the bootstrap check; until then it has no replica.
//! 8. Serve clients. `/ready` succeeds once the catalog exists and shard 1 has a leader.
//!
//! # Stopping
//!
//! 1. Transfer leaderships, with a short timeout.
//! 2. Reject new requests with `shutting_down`; `/ready` fails.
//! 3. End sessions and watches and shut connections down. Requests in flight get up to
//!    `shutdown_timeout` to finish. Idle connections do not delay the shutdown.
//! 4. Close peer links.
//! 5. Lanes drain their queues, run a last turn and exit.
//! 6. The log thread drains its queue and exits.
//! 7. Persist the engine, so that the next start replays little.
//! 8. Release the folder's lock.
//!
//! A kill at any point is safe. The order only speeds up the next start and gives callers definite
//! responses.
//!
//! # Failing
//!
//! - **FATAL-1** A failed fsync, or a log write that fails other than by a full disk, aborts the
//!   process: the disk's contents are unknown until a restart reads them.
//! - **FATAL-2** A panic in a lane, log or maintenance thread, or in a shared task, aborts the
//!   process. A panic in the task of one connection or call ends only that; see [`crate::spawn`].
//!   A failed assertion in one replica is caught in the lane and quarantines only that replica. An
//!   engine that rejects writes also aborts the process, and a damaged one restarts it; see
//!   `disk::guarded`.
//! - **FATAL-3** Requests and peer messages are rejected when a lane's queue is full. Mandatory
//!   inputs (written, persisted, catalog) are never rejected; their producers bound them.

mod background;
mod bootstrap;
mod catalog;
mod dev_faults;
mod disk;
mod erasures;
mod health;
mod in_process_endpoint;
mod limits;
mod metrics;
mod node;
mod node_context;
mod peer_account;
mod queues;
mod subjects;
mod threads;

pub use background::balance::balance;
pub use background::in_sync::write_in_sync;
pub use bootstrap::founding::member_of;
pub use catalog::{CatalogView, Readiness};
pub use disk::identity::replace_file;
pub use health::clock::Clock;
pub use health::monitor::Fault;
pub use in_process_endpoint::InProcessEndpoint;
pub use limits::quotas::follow_quotas;
pub use metrics::counts::described;
pub use metrics::node_metrics::observe;
pub use metrics::stream_stats::family;
pub use node::{Node, StartError};
pub use node_context::{LocalCaller, NodeContext, WatchCredit};
pub use queues::response_router::{Attached, Batch};
pub use subjects::{Copies, Event, SubjectConnection, Subjects, Subscriber, Subscription};
pub use threads::network_threads::NetworkThreads;
