//! The record of a shard's last split or merge; absent if it never had one.

use atoll_api::query::overlap;
use atoll_api::shape_op::{decode_range, encode_range};
use atoll_api::{KeyEnd, KeyRange, SplitOp};
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Code, Epoch, Failure, LogIndex, Revision, ShardId, Term};
use atoll_storage::Tree;
use bytes::Bytes;

use crate::error::MachineError;
use crate::keys::{self, Scope};
use crate::knobs;
use crate::overlay::Reads;
use crate::state::State;

const VERSION: u8 = 1;

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Shape {
    /// The epoch that requested the last change.
    pub(crate) epoch: Epoch,
    /// Its entry.
    pub(crate) index: LogIndex,
    /// Nothing changes until the shard is absorbed or opened.
    pub(crate) is_closed: bool,
    /// Ranges that were compacted further than the shard, before they were merged into it.
    pub(super) compacted: Vec<(KeyRange, Revision)>,
}

impl Shape {
    pub(crate) fn load(scope: &Scope, reads: &impl Reads) -> Result<Self, MachineError> {
        match reads.get(Tree::Meta, &scope.meta_key(keys::SHAPE)).map_err(|e| scope.engine(e))? {
            Some(bytes) => Self::decode(bytes).map_err(|e| scope.record("shape", e)),
            None => Ok(Self::default()),
        }
    }

    /// The oldest revision at which all of `start..end` can be read.
    pub(crate) fn oldest(&self, state: &State, start: &[u8], end: &KeyEnd) -> Revision {
        let meets = |range: &KeyRange| overlap((&range.start, &range.key_end()), (start, end));
        let met = self.compacted.iter().filter(|(range, _)| meets(range));
        met.map(|(_, revision)| *revision).fold(state.compacted, Revision::max)
    }

    /// The ranges that have a compact revision of their own.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.compacted.iter().map(|(range, _)| range)
    }

    /// Drops ranges that the shard's compact revision covers, and raises that if too many are left.
    pub(super) fn prune(&mut self, state: &mut State) {
        self.compacted.sort_by_key(|(_, revision)| std::cmp::Reverse(*revision));
        if let Some((_, revision)) = self.compacted.get(knobs::compacted_ranges_max()) {
            state.compacted = state.compacted.max(*revision);
        }
        self.compacted.retain(|(_, revision)| *revision > state.compacted);
    }

    /// Restricts the record to a shard that holds `keys`.
    pub(super) fn clipped(&self, keys: &KeyRange) -> Self {
        let clip =
            |(range, revision): &(KeyRange, Revision)| Some((range.intersection(keys)?, *revision));
        Self { compacted: self.compacted.iter().filter_map(clip).collect(), ..*self }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.u8(VERSION).varint(self.epoch.0).varint(self.index.0).u8(u8::from(self.is_closed));
        for (range, revision) in &self.compacted {
            encode_range(range, &mut w);
            w.varint(revision.0);
        }
        w.finish()
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        r.version(VERSION, "shape version")?;
        let (epoch, index) = (Epoch(r.varint("shape epoch")?), LogIndex(r.varint("shape index")?));
        let is_closed = r.u8("shape closed")? != 0;
        let mut compacted = Vec::new();
        while r.remaining() > 0 {
            compacted.push((decode_range(&mut r)?, Revision(r.varint("compact revision")?)));
        }
        Ok(Self { epoch, index, is_closed, compacted })
    }
}

/// A split that was applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AppliedSplit {
    /// The command.
    pub op: SplitOp,
    /// The index of its entry.
    pub index: LogIndex,
    /// Its term, in which the child begins.
    pub term: Term,
}

pub(crate) fn closed(shard: ShardId) -> Failure {
    Failure::new(Code::StaleEpoch, format!("shard {shard} is being merged into its neighbor"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_has_golden_bytes() {
        let compacted = vec![(KeyRange { start: "m".into(), end: None }, Revision(9))];
        let shape = Shape { epoch: Epoch(3), index: LogIndex(7), is_closed: true, compacted };
        assert_eq!(shape.encode(), [1, 3, 7, 1, 1, b'm', 0, 9]);
        assert_eq!(Shape::decode(shape.encode().into()), Ok(shape));
    }

    #[test]
    fn too_many_ranges_raise_the_compact_revision() {
        let compacted = (1..=100).map(|n| (KeyRange::ALL, Revision(n))).collect();
        let (mut shape, mut state) = (Shape { compacted, ..Shape::default() }, State::default());
        shape.prune(&mut state);
        assert_eq!(
            (shape.compacted.len(), state.compacted),
            (knobs::compacted_ranges_max(), Revision(36))
        );
    }

    #[test]
    fn fuzz_shape() {
        atoll_fuzz::check(Shape::decode);
    }
}
