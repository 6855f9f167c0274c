//! Lock commands and replies.

use std::fmt;

use atoll_base::{KeyspaceId, LeaseId, Term};
use bytes::Bytes;

/// A fencing token: every grant has one, larger than all before it in its shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Token(pub u64);

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// Identifies a lock request.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LockRequestId {
    /// The lock.
    pub lock: Bytes,
    /// The requesting session.
    pub session: LeaseId,
    /// The request number, which the session must not reuse.
    pub request: u64,
}

/// The lock mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// Excludes all other holders.
    Exclusive,
    /// Compatible with other shared holders.
    Shared,
    /// This number of a semaphore's permits.
    Permits(u64),
}

/// Whether and how long to wait for a busy lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    /// Don't wait; return the current holders.
    No,
    /// Wait for this many milliseconds.
    For(u64),
    /// Wait until the session ends.
    Forever,
}

/// Requests a lock, permits or leadership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AcquireOp {
    /// The id of the request.
    pub claim: LockRequestId,
    /// The lock mode.
    pub mode: Mode,
    /// Whether and how long to wait for a busy lock.
    pub wait: Wait,
    /// An election candidate's value; empty for plain locks.
    pub value: Bytes,
}

/// A lock, semaphore or election command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LockOp {
    /// Grants a lock or queues for it.
    Acquire(AcquireOp),
    /// Releases a held lock.
    Release {
        /// The lock.
        lock: Bytes,
        /// The holder's session.
        session: LeaseId,
        /// Its token.
        token: Token,
    },
    /// Cancels a waiting request.
    Cancel(LockRequestId),
    /// Removes a request whose wait timed out. Proposed only by the leader.
    ExpireWait {
        /// The lock.
        lock: Bytes,
        /// The request's place.
        place: u64,
        /// The proposing leader's term; the command is refused in an entry of another term.
        term: Term,
    },
    /// Ends a lock delay. Proposed only by the leader.
    EndDelay {
        /// The lock.
        lock: Bytes,
        /// The delay's number.
        number: u64,
        /// The proposing leader's term; the command is refused in an entry of another term.
        term: Term,
    },
    /// Creates a semaphore or changes its limit. With 0 it is deleted after the last release.
    SetSemaphore {
        /// The semaphore.
        lock: Bytes,
        /// Its permits.
        limit: u64,
    },
    /// Changes the value of a lock that is held exclusively.
    Proclaim {
        /// The lock.
        lock: Bytes,
        /// The holder's session.
        session: LeaseId,
        /// Its token.
        token: Token,
        /// The new value.
        value: Bytes,
    },
    /// Raises the shard's token counter.
    RaiseFence {
        /// Every later token is larger than this one.
        floor: Token,
    },
}

impl LockOp {
    /// Returns the name of the lock, if the command has one.
    #[must_use]
    pub fn lock(&self) -> Option<&Bytes> {
        match self {
            Self::Acquire(AcquireOp { claim, .. }) | Self::Cancel(claim) => Some(&claim.lock),
            Self::Release { lock, .. }
            | Self::ExpireWait { lock, .. }
            | Self::EndDelay { lock, .. }
            | Self::SetSemaphore { lock, .. }
            | Self::Proclaim { lock, .. } => Some(lock),
            Self::RaiseFence { .. } => None,
        }
    }
}

/// Makes a write conditional on a lock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Guard {
    /// The keyspace that the lock belongs to.
    pub keyspace: KeyspaceId,
    /// The lock.
    pub lock: Bytes,
    /// The token that its holder was given.
    pub token: Token,
}

/// A holder of a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockHolder {
    /// Its session.
    pub session: LeaseId,
    /// Its token.
    pub token: Token,
    /// How it holds the lock.
    pub mode: Mode,
}

/// The holders and waiters of a lock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Busy {
    /// The holders with the smallest tokens, up to 16.
    pub holders: Vec<LockHolder>,
    /// The number of holders.
    pub held: u64,
    /// The number of waiters.
    pub waiting: u64,
}

/// The reply to a lock command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LockReply {
    /// The lock is held.
    Acquired {
        /// The fencing token.
        token: Token,
    },
    /// The request is queued; an effect reports its grant.
    Queued {
        /// The id of the request.
        claim: LockRequestId,
    },
    /// The lock is busy and the request does not wait.
    Busy(Busy),
    /// The command succeeded.
    Done,
}

/// The leader of an election.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leadership {
    /// Its session.
    pub session: LeaseId,
    /// Its token; a later leader's is larger.
    pub token: Token,
    /// Its proclaimed value.
    pub value: Bytes,
}

/// The state of a lock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LockInfo {
    /// The holders and the number of waiters.
    pub busy: Busy,
    /// The leader, if the lock is held exclusively.
    pub leadership: Option<Leadership>,
    /// The permits, if it is a semaphore.
    pub limit: Option<u64>,
    /// The length of the lock delay in progress, milliseconds.
    pub delay_ms: Option<u64>,
}

/// A lock in a list of locks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedLock {
    /// Its name.
    pub name: Bytes,
    /// Its state, with the first 256 bytes of a leader's value.
    pub info: LockInfo,
    /// The first 100 waiting sessions, in queue order.
    pub waiters: Vec<LeaseId>,
}

/// The state of a lock request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockRequestState {
    /// It holds the lock.
    Holds(Token),
    /// It waits.
    Waits,
    /// Neither: it was never made, or has ended.
    Nowhere,
}
