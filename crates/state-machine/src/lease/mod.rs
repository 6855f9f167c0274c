//! Leases: they expire unless renewed, which deletes their keys and releases their locks.
//!
//! A lease has an id, a time to live and the keys that puts attached to it. When it is revoked or
//! expires, its keys are deleted in one revision. A *session* is a lease that a client holds for
//! its locks (`lock`).
//!
//! ```text
//!            grant                       no keepalive for a TTL, seen by the leader
//!   absent ────────> alive ──────────────────────────────────────────────> ended
//!                     │ ^ keep-alive: the leader's clock only                 ^
//!                     └─┴──────────────────── revoke ──────────────────────────┘
//! ```
//!
//! Deadlines are not replicated. The state holds only the TTL; the leader tracks the last keepalive
//! on its monotonic clock. So a keepalive costs no log entry, and a new leader restarts every TTL.
//! Logging keepalives would preserve deadlines across leader changes, but would cost a write per
//! client and second only to expire leases slightly sooner after a failover.
//!
//! - **LEASE-1** A TTL is a lower bound, counted from the last acknowledged keepalive (known
//!   failure T29).
//! - **LEASE-2** An expiry takes effect only in an entry of the term in which it was proposed, and
//!   only for the same grant: an id that was revoked and granted again has another *birth*, the
//!   serial number of the grant (T28).
//! - **LEASE-3** Ending a lease deletes its keys in one revision and, in the same step, removes its
//!   held and waiting lock requests (T27).
//! - **LEASE-4** A key is attached to at most one lease, which exists. The index of attached keys
//!   matches the records in `Current`.
//! - **LEASE-5** A user other than `root` gets no lease beyond half of those that others leave.

mod names;
mod owners;
mod table;

pub use table::Lease;
pub(crate) use table::{LeaseTable, LeaseTimes, attached_cost};
