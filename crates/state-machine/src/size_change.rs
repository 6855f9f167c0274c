//! What a span of history knows of the shard's size (`kv::undo_window`). Since format 5.

use atoll_base::Feature;
use atoll_base::codec::{DecodeError, Reader, Writer};

use crate::counters::FormatRules;

/// How the [`replacement_bytes`](crate::replacement_bytes) of a shard's keys changed in a period.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct SizeChange {
    /// From the start of the period to the largest size in it.
    pub(crate) rise: u64,
    /// From the largest size to the end.
    pub(crate) fall: u64,
}

impl SizeChange {
    /// For a span that a split or merge has passed on. Its sizes are those of other keys, so it counts
    /// as a delete of its `bytes`: the window then keeps what it has kept before.
    pub(crate) fn unknown(bytes: u64, rules: FormatRules) -> Self {
        Self { rise: 0, fall: if rules.has(Feature::UndoWindows) { bytes } else { 0 } }
    }

    /// The change over this period and the next.
    pub(crate) fn then(self, next: Self) -> Self {
        let rise = self.rise.saturating_add(next.rise.saturating_sub(self.fall));
        Self { rise, fall: next.fall.saturating_add(self.fall.saturating_sub(next.rise)) }
    }

    pub(crate) fn encode(self, w: &mut Writer) -> &mut Writer {
        w.varint(self.rise).varint(self.fall)
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { rise: r.varint("rise of the size")?, fall: r.varint("fall of the size")? })
    }
}
