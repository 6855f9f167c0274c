//! The state of a session, shared by its lock requests and the task that renews it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use atoll_base::{KeyspaceId, LeaseId, ShardId};

use super::tracked_lease::{LeaseState, TrackedLease};

/// Lock requests with the same key share a session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SessionKey {
    pub(crate) shard: ShardId,
    pub(crate) ttl: Duration,
    pub(crate) lock_delay: Duration,
}

/// The lease that lock requests are attached to.
#[derive(Debug)]
pub(crate) struct LockSession {
    pub(crate) tracked_lease: Arc<TrackedLease>,
    pub(crate) requests: AtomicU64,
    pub(crate) idle_rounds: AtomicU32,
}

impl LockSession {
    pub(crate) fn session(&self) -> LeaseId {
        self.tracked_lease.lease
    }

    pub(crate) fn keyspace(&self) -> KeyspaceId {
        self.tracked_lease.home.keyspace
    }

    /// Returns a request number that is unique within the session.
    pub(crate) fn next_request(&self) -> u64 {
        self.requests.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn lease_state(&self) -> LeaseState {
        self.tracked_lease.lease_state()
    }

    /// Marks the session as lost after the shard reported that it ended.
    pub(crate) fn mark_lost(&self) {
        self.tracked_lease.lose();
    }

    /// Records that the session is in use in this keepalive round.
    pub(super) fn note_use(&self) {
        self.idle_rounds.store(0, Ordering::Relaxed);
    }

    /// Records an idle round and returns the number of consecutive ones.
    pub(super) fn note_idle(&self) -> u32 {
        self.idle_rounds.fetch_add(1, Ordering::Relaxed) + 1
    }
}
