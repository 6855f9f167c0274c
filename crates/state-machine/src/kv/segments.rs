//! Segments: change records that are stored by key, so that a split or merge need not move them.
//!
//! A shard writes change records under its own id. Before some of its keys go to another shard, it
//! moves their records into a *segment* in the keyspace's tree, a few thousand changes per entry.
//! The split or merge then moves only the records that were written since, and the segment changes
//! its shard with its keys. So the pause does not depend on the size of the history.
//!
//! Each change is in exactly one *log*: a segment, or the shard's own records. The logs are listed
//! so that the changes of any one key ascend from log to log, with the shard's own records last.
//! Watches merge the logs, and garbage collection empties them in that order.

use atoll_api::shape_op::{decode_range, encode_range};
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Epoch, Revision};
use atoll_storage::Tree;
use bytes::Bytes;

use super::change::{Position, Segment};
use crate::error::MachineError;
use crate::keys::{self, Scope};
use crate::overlay::{Overlay, Reads};

const VERSION: u8 = 1;
/// The source of a move that reads the shard's own records, and of one that reads no log.
pub(super) const OWN: u64 = 0;
pub(super) const NO_SOURCE: u64 = u64::MAX;

/// The progress of moving the changes of the keys from `key` on out of one log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Move {
    pub(super) key: Bytes,
    pub(super) epoch: Epoch,
    pub(super) source: u64,
    pub(super) target: u64,
    pub(super) next: Position,
    /// Only the last few of the shard's own records are left.
    pub(super) is_done: bool,
}

/// The record is absent while it has its default value.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Segments {
    pub(crate) list: Vec<Segment>,
    pub(super) moving: Option<Move>,
}

impl Segments {
    pub(crate) fn load(scope: &Scope, reads: &impl Reads) -> Result<Self, MachineError> {
        let found =
            reads.get(Tree::Meta, &scope.meta_key(keys::SEGMENTS)).map_err(|e| scope.engine(e))?;
        found.map_or(Ok(Self::default()), Self::decode).map_err(|e| scope.record("segments", e))
    }

    pub(crate) fn store(&self, scope: &Scope, overlay: &mut Overlay<'_>) {
        let record = (*self != Self::default()).then(|| self.encode());
        overlay.set(Tree::Meta, scope.meta_key(keys::SEGMENTS), record);
    }

    /// The position of the shard's own records before which no change is of a key from `key` on.
    pub(crate) fn moved_before(&self, key: &Bytes) -> Position {
        let moving = self.moving.as_ref().filter(|it| it.key == key && it.source == OWN);
        moving.map_or((Revision::ZERO, 0), |it| it.next)
    }

    /// Forgets the segments whose changes are all collected.
    pub(super) fn remove_collected(&mut self) {
        for removed in self.list.extract_if(.., |it| it.collected.0 > it.last) {
            self.moving
                .iter_mut()
                .filter(|it| it.source == removed.id)
                .for_each(|it| it.source = NO_SOURCE);
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.u8(VERSION).list(&self.list, |it, w| {
            encode_range(&it.keys, w.varint(it.id));
            w.varint(it.collected.0.0).varint(it.collected.1.into()).varint(it.last.0);
        });
        w.optional(self.moving.as_ref(), |w, it| {
            w.bytes(&it.key).varint(it.epoch.0).varint(it.source).varint(it.target);
            w.varint(it.next.0.0).varint(it.next.1.into()).u8(it.is_done.into())
        });
        w.finish()
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        r.version(VERSION, "segments version")?;
        let position = |r: &mut Reader| Ok((Revision(r.varint("revision")?), r.varint_u32("sub")?));
        let list = r.list("segments", |r| {
            let (id, keys, collected) = (r.varint("segment")?, decode_range(r)?, position(r)?);
            Ok(Segment { id, keys, collected, last: Revision(r.varint("last revision")?) })
        })?;
        let moving = r.optional("move", |r, _| {
            let (key, epoch) = (r.bytes("key")?, Epoch(r.varint("epoch")?));
            let (source, target, next) = (r.varint("source")?, r.varint("target")?, position(r)?);
            Ok(Move { key, epoch, source, target, next, is_done: r.bool("end of the move")? })
        })?;
        r.finish("segments").map(|()| Self { list, moving })
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::KeyRange;

    use super::*;

    #[test]
    fn record_has_golden_bytes() {
        let keys = KeyRange { start: "m".into(), end: None };
        let list = vec![Segment { id: 3, keys, collected: (Revision(4), 5), last: Revision(6) }];
        let (key, epoch, next) = ("m".into(), Epoch(7), (Revision(8), 9));
        let moving = Some(Move { key, epoch, source: OWN, target: 3, next, is_done: true });
        let segments = Segments { list, moving };
        assert_eq!(segments.encode(), [1, 1, 3, 1, b'm', 0, 4, 5, 6, 1, 1, b'm', 7, 0, 3, 8, 9, 1]);
        assert_eq!(Segments::decode(segments.encode().into()), Ok(segments));
    }

    #[test]
    fn fuzz_segments() {
        atoll_fuzz::check(Segments::decode);
    }
}
