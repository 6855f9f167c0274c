//! Locks, counting semaphores and elections, granted in request order.
//!
//! A lock is a FIFO queue of lock requests (*claims* in the code and the formats). Each belongs to
//! a session, the lease that a client holds for its locks. A request waits at its *place*, a serial
//! number, until it is granted with a fencing token.
//!
//! ```text
//!   requests for lock "a", ordered by place           exclusive | shared | permits
//!
//!     place   3          7          8         9
//!           shared     shared   exclusive   shared
//!           token 41   token 44   waits      waits: it may not overtake place 8
//! ```
//!
//! An election is an exclusive lock with a value: the holder is the leader, and the value is
//! typically its address. A semaphore is a lock with a limit, set by an entry, whose requests take
//! permits.
//!
//! - **LOCK-1** Tokens only grow: each is one above the largest that the shard has issued for any
//!   lock. This holds across deletion of a lock, restarts, snapshots and leader changes. Restores
//!   and merges raise the counter above tokens issued elsewhere.
//! - **LOCK-2** An exclusive holder excludes all others; shared holders coexist; no grant raises
//!   the permits held above the limit.
//! - **LOCK-3** No request overtakes the head of the queue, and after every command no head is
//!   grantable. So a command that releases a lock also grants it to the next waiter.
//! - **LOCK-4** Every request belongs to a live session: ending a session removes all its requests
//!   before any other is granted (known failure T27).
//! - **LOCK-5** A release needs the holder's session and token (T30).
//! - **LOCK-6** Session and request number identify a request: a retry neither adds a second one
//!   nor loses its place.
//! - **LOCK-7** A guard holds exactly while its token holds the lock (T26). Only the lock's shard
//!   can tell, so every other shard refuses the guard. Before format 8 it accepts the guard, unless
//!   the key was written under a larger token of that lock.
//!
//! This module reads no clock. The state stores wait timeouts and lock delays as durations. The
//! leader times them, and a new leader restarts them. It ends them with entries that carry its
//! term, like lease expiries (LEASE-2).

mod guard;
mod mark;
mod minimums;
mod queue;
mod table;

pub(crate) use guard::{MarkScans, SeenTokens, Touched};
pub(crate) use mark::MarkCounts;
pub(crate) use minimums::TokenMinimums;
pub(crate) use table::LockTable;
