//! Lease commands and replies, with their encoding.

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{LeaseId, Revision, Term};
use bytes::Bytes;

pub(crate) const GRANT: u8 = 6;
const REVOKE: u8 = 7;
const EXPIRE: u8 = 8;
pub(crate) const GRANT_COPY: u8 = 9;

pub(crate) const REPLY_GRANTED: u8 = 16;
pub(crate) const REPLY_ENDED: u8 = 17;
pub(crate) const REPLY_COPY_GRANTED: u8 = 22;

/// A lease command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaseOp {
    /// Creates a lease.
    Grant {
        /// The requested id; with `None` the shard chooses one.
        id: Option<LeaseId>,
        /// Time to live, milliseconds; raised to the shard's minimum.
        ttl_ms: u64,
        /// How long its locks can't be granted after it *expires*, milliseconds; 0 for no delay.
        /// For locks on resources that can't check fencing tokens.
        lock_delay_ms: u64,
    },
    /// Creates one copy of a lease that has a copy in every shard of the keyspace. Format 2.
    GrantCopy {
        /// As in [`Self::Grant`].
        id: Option<LeaseId>,
        /// As in [`Self::Grant`].
        ttl_ms: u64,
        /// As in [`Self::Grant`].
        lock_delay_ms: u64,
        /// Where the previous copy ends; empty for the first. The shard must start there.
        start: Bytes,
    },
    /// Ends a lease: deletes its keys in one revision and releases its locks.
    Revoke {
        /// The lease.
        id: LeaseId,
    },
    /// Ends a lease that was not renewed within its TTL. Proposed only by the leader.
    Expire {
        /// The lease.
        id: LeaseId,
        /// Its birth, so that a newer lease with the same id is not affected.
        birth: u64,
        /// The proposing leader's term; the command is refused in an entry of another term.
        term: Term,
    },
}

/// The reply to a lease command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaseReply {
    /// The lease was granted.
    Granted {
        /// Its id.
        id: LeaseId,
        /// Its time to live, milliseconds.
        ttl_ms: u64,
    },
    /// One copy was granted.
    CopyGranted {
        /// The lease.
        id: LeaseId,
        /// Its time to live, milliseconds.
        ttl_ms: u64,
        /// The shard's end at that time, where the next copy starts; `None` for the last.
        end: Option<Bytes>,
    },
    /// The lease ended.
    Ended {
        /// The revision of the deletion of its keys; the current one if it had none.
        revision: Revision,
        /// The number of deleted keys.
        deleted: u64,
    },
}

impl LeaseOp {
    pub(crate) fn number(&self) -> u8 {
        match self {
            Self::Grant { .. } => GRANT,
            Self::GrantCopy { .. } => GRANT_COPY,
            Self::Revoke { .. } => REVOKE,
            Self::Expire { .. } => EXPIRE,
        }
    }

    /// Appends the body that follows the opcode.
    pub(crate) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Grant { id, ttl_ms, lock_delay_ms } => {
                // Lease ids are never 0.
                w.varint(id.map_or(0, |id| id.0)).varint(*ttl_ms).varint(*lock_delay_ms);
            }
            Self::GrantCopy { id, ttl_ms, lock_delay_ms, start } => {
                w.varint(id.map_or(0, |id| id.0)).varint(*ttl_ms).varint(*lock_delay_ms);
                w.bytes(start);
            }
            Self::Revoke { id } => drop(w.varint(id.0)),
            Self::Expire { id, birth, term } => drop(w.varint(id.0).varint(*birth).varint(term.0)),
        }
    }

    pub(crate) fn decode(number: u8, r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match number {
            GRANT => Self::Grant {
                id: Some(r.varint("lease id")?).filter(|id| *id != 0).map(LeaseId),
                ttl_ms: r.varint("lease ttl")?,
                lock_delay_ms: r.varint("lock delay")?,
            },
            GRANT_COPY => Self::GrantCopy {
                id: Some(r.varint("lease id")?).filter(|id| *id != 0).map(LeaseId),
                ttl_ms: r.varint("lease ttl")?,
                lock_delay_ms: r.varint("lock delay")?,
                start: r.bytes("shard start")?,
            },
            REVOKE => Self::Revoke { id: r.field("lease id")? },
            EXPIRE => Self::Expire {
                id: r.field("lease id")?,
                birth: r.varint("lease birth")?,
                term: Term(r.varint("lease term")?),
            },
            other => return Err(unknown("command", other)),
        })
    }
}

impl LeaseReply {
    pub(crate) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Granted { id, ttl_ms } => w.u8(REPLY_GRANTED).varint(id.0).varint(*ttl_ms),
            Self::CopyGranted { id, ttl_ms, end } => {
                let end = end.as_deref().unwrap_or_default();
                w.u8(REPLY_COPY_GRANTED).varint(id.0).varint(*ttl_ms).bytes(end)
            }
            Self::Ended { revision, deleted } => {
                w.u8(REPLY_ENDED).varint(revision.0).varint(*deleted)
            }
        };
    }

    pub(crate) fn decode(tag: u8, r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match tag {
            REPLY_GRANTED => {
                Self::Granted { id: r.field("lease id")?, ttl_ms: r.varint("lease ttl")? }
            }
            REPLY_COPY_GRANTED => Self::CopyGranted {
                id: r.field("lease id")?,
                ttl_ms: r.varint("lease ttl")?,
                end: Some(r.bytes("shard end")?).filter(|end| !end.is_empty()),
            },
            REPLY_ENDED => Self::Ended {
                revision: Revision(r.varint("reply revision")?),
                deleted: r.varint("reply deleted")?,
            },
            other => return Err(unknown("reply", other)),
        })
    }
}
