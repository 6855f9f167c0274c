//! The commands that split and merge shards.

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{Epoch, LogIndex, ShardId};
use bytes::Bytes;

use crate::query::KeyRange;

pub(crate) const CLOSE: u8 = 57;
const OPEN: u8 = 58;
pub(crate) const ABSORB: u8 = 59;

/// A step of a merge. Proposed by the leader when the catalog orders it, in an entry of its own.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MergeOp {
    /// The right shard stops serving, as the descriptor of this epoch requests.
    Close(Epoch),
    /// The merge is cancelled: it serves again.
    Open(Epoch),
    /// The left shard takes over.
    Absorb(AbsorbOp),
}

/// Takes over the state of a closed shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AbsorbOp {
    /// The epoch of the left shard's descriptor that requests the merge.
    pub epoch: Epoch,
    /// The closed shard.
    pub right: ShardId,
    /// The epoch at which it was closed.
    pub closed_at: Epoch,
    /// Its keys.
    pub range: KeyRange,
}

impl MergeOp {
    pub(crate) fn number(&self) -> u8 {
        match self {
            Self::Close(_) => CLOSE,
            Self::Open(_) => OPEN,
            Self::Absorb(_) => ABSORB,
        }
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Close(epoch) | Self::Open(epoch) => drop(w.varint(epoch.0)),
            Self::Absorb(op) => {
                w.varint(op.epoch.0).varint(op.right.0).varint(op.closed_at.0);
                encode_range(&op.range, w);
            }
        }
    }

    pub(crate) fn decode(number: u8, r: &mut Reader) -> Result<Self, DecodeError> {
        let epoch = Epoch(r.varint("merge epoch")?);
        Ok(match number {
            CLOSE => Self::Close(epoch),
            OPEN => Self::Open(epoch),
            ABSORB => Self::Absorb(AbsorbOp {
                epoch,
                right: ShardId(r.varint("merged shard")?),
                closed_at: Epoch(r.varint("closing epoch")?),
                range: decode_range(r)?,
            }),
            other => return Err(unknown("command", other)),
        })
    }
}

/// Moves the keys from `key` on to a new shard. Proposed by the leader as the catalog requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SplitOp {
    /// The child's first key.
    pub key: Bytes,
    /// The new shard.
    pub child: ShardId,
    /// The epoch of the parent's descriptor that requests the split.
    pub epoch: Epoch,
    /// The child's catalog record; opaque to the state machine.
    pub record: Bytes,
}

/// The entry after which a child's log begins.
pub const CHILD_START: LogIndex = LogIndex(1);

impl SplitOp {
    pub(crate) fn encode(&self, w: &mut Writer) {
        w.bytes(&self.key).varint(self.child.0).varint(self.epoch.0).bytes(&self.record);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            key: r.bytes("split key")?,
            child: ShardId(r.varint("split child")?),
            epoch: Epoch(r.varint("split epoch")?),
            record: r.bytes("split record")?,
        })
    }
}

/// No shard ends at the empty key, so that stands for no end.
pub fn encode_range(range: &KeyRange, w: &mut Writer) {
    w.bytes(&range.start).bytes(range.end.as_deref().unwrap_or_default());
}

#[doc(hidden)]
pub fn decode_range(r: &mut Reader) -> Result<KeyRange, DecodeError> {
    let (start, end) = (r.bytes("range start")?, r.bytes("range end")?);
    Ok(KeyRange { start, end: Some(end).filter(|end| !end.is_empty()) })
}
