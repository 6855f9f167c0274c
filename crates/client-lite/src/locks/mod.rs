//! Locks, semaphores and elections, held for as long as this client renews its session.
//!
//! ```text
//!   lock, semaphore, election      public API
//!   held_lock                      a granted request: token, lease state, release
//!   acquire                        a request until it is granted or cancelled
//!   cleanup                        repeats releases and cancellations
//!   lock_session, tracked_session  the lease shared by the requests to one shard
//!   lease_keeper, tracked_lease    renewal; remaining validity
//! ```
//!
//! Every lock request belongs to a **session**, which is a lease. A client has one per shard, TTL
//! and lock delay. One task renews all of them, with one keepalive request per shard.
//!
//! # Lease validity
//!
//! The shard's leader starts the TTL when it receives a keepalive, which is after it was sent. So a
//! lease is valid until *send time of the last acknowledged keepalive + TTL* on the holder's clock,
//! less a tenth for clock drift. The clock is monotonic and includes host suspension.
//!
//! ```text
//!   sent      TTL/6      TTL/3                          TTL·9/10   TTL
//!    │ held     ▲ next     │ suspended                     │ lost    │ the shard may expire it
//! ```
//!
//! # Invariants
//! - HOLD-1 A lost lock stays lost, even if a later keepalive succeeds.
//! - HOLD-2 [`LeaseState::Held`] is reported only while no other client can hold the same lock,
//!   provided that clock rates differ by less than a tenth. Writes with [`HeldLock::guard`] do not
//!   need that assumption: the server rejects stale tokens.
//! - HOLD-3 A cancelled request leaves the queue, and a lock granted to it meanwhile is released.
//! - HOLD-4 What a program has given up is freed, also if that call is cancelled or fails: a task
//!   repeats the request until the shard answers it or the session is lost.

mod acquire;
pub(crate) mod cleanup;
mod election;
mod held_lock;
mod lease;
pub(crate) mod lease_copies;
pub(crate) mod lease_grant;
mod lease_keeper;
mod lock;
pub(crate) mod lock_list;
mod lock_session;
pub(crate) mod locks_and_leases;
mod marks;
mod owners;
mod semaphore;
mod tracked_lease;
pub(crate) mod tracked_session;

pub(crate) use acquire::TTL as SESSION_TTL;
pub use election::{Candidacy, Election, Leader, Observation};
pub use held_lock::{HeldLock, TryAcquireResult};
pub use lease::{Lease, Leases};
pub(crate) use lease_keeper::LeaseKeeper;
pub use lock::Lock;
pub(crate) use lock_session::lock_session;
pub use owners::{EtcdLock, EtcdLocks};
pub use semaphore::Semaphore;
pub use tracked_lease::LeaseState;
pub(crate) use tracked_session::LockSession;
