//! The commands that split and merge shards.

use atoll_base::codec;
use atoll_base::codec::{DecodeError, Field, Reader, Writer};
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

/// No shard ends at the empty key, so that stands for no end.
pub fn encode_range(range: &KeyRange, w: &mut Writer) {
    w.bytes(&range.start).bytes(range.end.as_deref().unwrap_or_default());
}

#[doc(hidden)]
pub fn decode_range(r: &mut Reader) -> Result<KeyRange, DecodeError> {
    let (start, end) = (r.bytes("range start")?, r.bytes("range end")?);
    Ok(KeyRange { start, end: Some(end).filter(|end| !end.is_empty()) })
}

codec! { struct SplitOp { key, child, epoch, record } }
codec! { struct AbsorbOp { epoch, right, closed_at, range } }
codec! { enum MergeOp { CLOSE => Close(epoch), OPEN => Open(epoch), ABSORB => Absorb(absorb) } }

impl Field for KeyRange {
    fn write_field(&self, w: &mut Writer) {
        encode_range(self, w);
    }

    fn read_field(r: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        decode_range(r)
    }
}
