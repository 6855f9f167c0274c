//! What a node records for operators: slow requests, latencies, traces, clients, hot keys, events.
//!
//! A request is recorded once, by the node that its client is connected to. Each gateway makes the
//! same [`Record`], and `Record::finish` passes it to everything else. A session's gets and puts
//! that have nothing to report are only counted, by [`KeyCallCounter`].
//!
//! ```text
//!   sessions ──────────────────────────────────────┐             ┌─> clients (rates, leases)
//!                                                  ├─> Record ───┼─> latency, hot_keys
//!   gRPC, etcd, NATS, console ─> observed_call ────┘             └─> slow_log, traces
//!                                (sees what the internal client sends)
//!   deletions, changes of the catalog ─> changes ─> events <─ leaders, peers
//! ```
//!
//! Invariants:
//! - DIAGNOSTICS-1 Every table has a fixed bound, and no label of a metric comes from a client.
//! - DIAGNOSTICS-2 No value is recorded, and no key on a node that its region policy excludes.

mod changes;
mod clients;
mod events;
mod hot_keys;
mod key_calls;
mod keys;
mod latency;
mod observed_call;
mod record;
mod sampler;
mod slow_log;
mod state;
mod traces;

pub use self::clients::{Api, Connection, ListedWatch, Port};
pub use self::events::Kind;
pub use self::hot_keys::caller_of;
pub use self::key_calls::{KeyCall, KeyCallCounter};
pub(crate) use self::observed_call::SharedWork;
pub use self::observed_call::{Background, ObservedCall, Scope};
pub use self::record::{Record, RequestKind};
pub use self::state::{Diagnostics, Requester, Role};
