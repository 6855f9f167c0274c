//! Change records: the changes of a shard in the order of their `(revision, sub)`.
//!
//! A record holds one change or, under the rules of format 3, several consecutive ones. Its engine
//! key is the position of its last change, so a scan from a position finds all later changes.
//! A shard writes its records under its own id. Older ones may be in segments (`segments`).

use std::ops::Bound;

use atoll_api::KeyRange;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::ordkey::KeyWriter;
use atoll_base::{Feature, Revision, Timestamp};
use atoll_storage::engine::Pair;
use atoll_storage::{Direction, Tree};
use bytes::Bytes;

use crate::counters::FormatRules;
use crate::error::MachineError;
use crate::keys::{CHANGE, Scope, borrowed, parse_change_key};
use crate::overlay::{Overlay, Reads};
use crate::{kinds, knobs};

/// High nibble of the first byte of a record with one change. The low nibble is the kind.
const SINGLE: u8 = 0x10;
/// The first byte of a record with several changes.
const PACKED: u8 = 0x20;
/// In such a record: the bit of a kind which says that the times of this and later changes follow.
const HAS_TIMES: u8 = 0x10;
/// The usual size of a change without its key.
const CHANGE_BYTES: usize = 8;

/// The revision of a change, and its `sub`.
pub(crate) type Position = (Revision, u32);

/// The kind of change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChangeKind {
    Put = 1,
    Delete = 2,
}

/// One change of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Change {
    pub(crate) revision: Revision,
    /// Orders the changes of a revision.
    pub(crate) sub: u32,
    pub(crate) kind: ChangeKind,
    /// The revision of the version that this change superseded, if there was one.
    pub(crate) previous: Option<Revision>,
    pub(crate) key: Bytes,
    pub(crate) times: ChangeTimes,
}

/// When a change happened; see `past`. All are zero before format 4.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct ChangeTimes {
    /// The shard's time. It ascends with the revisions.
    pub(crate) applied: Timestamp,
    /// The same, or the earlier commit time of a transaction that was resolved here.
    pub(crate) committed: Timestamp,
    /// No change from this one on has an earlier `committed`.
    pub(crate) open_since: Timestamp,
}

/// The times of transactions that a change must record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TxnTimes {
    /// The time of the oldest intent.
    pub(crate) oldest_prepare: Option<Timestamp>,
    /// The commit time of the transaction whose part is being applied.
    pub(crate) commit: Option<Timestamp>,
}

/// Groups changes, pushed in ascending order, into records.
#[derive(Default)]
pub(crate) struct ChangeWriter {
    pending: Vec<Change>,
    bytes: usize,
}

impl Change {
    pub(crate) fn position(&self) -> Position {
        (self.revision, self.sub)
    }

    fn size(&self) -> usize {
        self.key.len() + CHANGE_BYTES
    }
}

impl ChangeWriter {
    pub(crate) fn push(
        &mut self,
        change: Change,
        rules: FormatRules,
        scope: &Scope,
        overlay: &mut Overlay<'_>,
    ) {
        self.bytes += change.size();
        self.pending.push(change);
        if !rules.has(Feature::PackedChanges) || self.bytes >= knobs::change_record_bytes() {
            self.flush(scope, overlay);
        }
    }

    /// Writes the pending changes. Required at the end of each entry (APPLY-1), and before change
    /// records are read.
    pub(crate) fn flush(&mut self, scope: &Scope, overlay: &mut Overlay<'_>) {
        ChangeLog::new(scope, None).put(&self.pending, overlay);
        self.pending.clear();
        self.bytes = 0;
    }
}

/// Change records that are stored by key; see `segments`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Segment {
    /// A serial number of the shard that created it.
    pub(super) id: u64,
    /// Its changes are of these keys. It is stored under the first one.
    pub(crate) keys: KeyRange,
    /// Its changes before this position are garbage-collected.
    pub(crate) collected: Position,
    /// No change of it is later.
    pub(crate) last: Revision,
}

impl Segment {
    /// Appends what the keys of its records begin with.
    fn prefix(&self, out: Vec<u8>) -> KeyWriter {
        KeyWriter::onto(out).string(&self.keys.start).u8(kinds::SEGMENT).u64(self.id)
    }

    pub(super) fn straddles(&self, key: &Bytes) -> bool {
        self.keys.start < key && self.keys.contains(key)
    }
}

/// A sequence of change records: a shard's own, or those of one of its segments.
#[derive(Clone, Copy)]
pub(crate) struct ChangeLog<'a> {
    scope: &'a Scope,
    segment: Option<&'a Segment>,
}

impl<'a> ChangeLog<'a> {
    pub(crate) fn new(scope: &'a Scope, segment: Option<&'a Segment>) -> Self {
        Self { scope, segment }
    }

    fn tree(self) -> Tree {
        self.segment.map_or(Tree::Meta, |_| self.scope.messages())
    }

    /// Appends the key of the record that ends at a position.
    fn key(self, (revision, sub): Position, out: Vec<u8>) -> Vec<u8> {
        let prefix = match self.segment {
            Some(segment) => segment.prefix(out),
            None => KeyWriter::onto(out).u64(self.scope.shard.0).u8(CHANGE),
        };
        prefix.u64(revision.0).u32(sub).finish()
    }

    /// Writes one record with `changes`, if there are any.
    pub(crate) fn put(self, changes: &[Change], overlay: &mut Overlay<'_>) {
        let Some(last) = changes.last() else { return };
        let key = overlay.made(24, |out| self.key(last.position(), out));
        let size = changes.iter().map(Change::size).sum();
        let value = overlay.made(size, |out| encode(changes, out));
        overlay.put(self.tree(), key, value);
    }

    pub(crate) fn delete(self, key: Bytes, overlay: &mut Overlay<'_>) {
        overlay.delete(self.tree(), key);
    }

    /// The keys and changes of the records from a position on. The first may have earlier ones too.
    pub(crate) fn records(
        self,
        reads: &'a dyn Reads,
        from: Position,
    ) -> impl Iterator<Item = Result<(Bytes, Vec<Change>), MachineError>> {
        let [from, to] = [from, (Revision(u64::MAX), u32::MAX)]
            .map(|it| Bound::Included(self.key(it, Vec::new()).into()));
        self.scope.scan(reads, self.tree(), &(from, to)).map(move |record| {
            let record = record?;
            self.scope.changes_of(&record).map(|changes| (record.0, changes))
        })
    }

    /// The last change from `from` on whose revision is at most `revision`.
    pub(crate) fn last_until(
        self,
        reads: &'a dyn Reads,
        from: Position,
        revision: Revision,
    ) -> Result<Option<Change>, MachineError> {
        let end = (revision, u32::MAX);
        if end < from {
            return Ok(None);
        }
        let last = |changes: Vec<Change>| changes.into_iter().rfind(|it| it.revision <= revision);
        if let Some(found) = self.records(reads, end).next().transpose()?.and_then(|it| last(it.1))
        {
            return Ok(Some(found));
        }
        let span = [from, end].map(|it| Bound::Included(self.key(it, Vec::new()).into())).into();
        let before = reads.scan(self.tree(), borrowed(&span), Direction::Backward).next();
        let before = before.transpose().map_err(|e| self.scope.engine(e))?;
        Ok(before.map(|record| self.scope.changes_of(&record)).transpose()?.and_then(last))
    }

    /// The first change that was applied after `time`, of those from `from` to the revision `last`.
    /// A binary search, since times ascend within a log.
    pub(crate) fn first_after(
        self,
        reads: &'a dyn Reads,
        from: Position,
        last: Revision,
        time: Timestamp,
    ) -> Result<Option<Change>, MachineError> {
        let (mut low, mut high, mut found) = (from.0.0, last.0 + 1, None);
        while low < high {
            let middle = low + (high - low) / 2;
            match self.changes(reads, (Revision(middle), 0).max(from)).next().transpose()? {
                Some(change) if change.times.applied <= time => low = change.revision.0 + 1,
                later => (high, found) = (middle, later),
            }
        }
        Ok(found)
    }

    /// The changes from a position on.
    pub(crate) fn changes(
        self,
        reads: &'a dyn Reads,
        from: Position,
    ) -> impl Iterator<Item = Result<Change, MachineError>> {
        self.records(reads, from).flat_map(move |record| {
            let (changes, error) =
                record.map_or_else(|e| (Vec::new(), Some(e)), |(_, it)| (it, None));
            changes
                .into_iter()
                .filter(move |it| it.position() >= from)
                .map(Ok)
                .chain(error.map(Err))
        })
    }
}

impl Scope {
    /// The changes of a record.
    fn changes_of(&self, (key, value): &Pair) -> Result<Vec<Change>, MachineError> {
        let last = parse_change_key(key)
            .ok_or_else(|| self.inconsistent("change record has a malformed key"))?;
        let changes = decode(last, value.clone()).map_err(|e| self.record("change", e))?;
        if changes.last().map(Change::position) != Some(last) {
            return Err(self.inconsistent(format!("change record does not end at {last:?}")));
        }
        Ok(changes)
    }
}

fn encode(changes: &[Change], out: Vec<u8>) -> Vec<u8> {
    // Revisions of versions are never 0.
    let previous = |change: &Change| change.previous.map_or(0, |revision| revision.0);
    let mut w = Writer::onto(out);
    if let [change] = changes
        && change.times == ChangeTimes::default()
    {
        w.u8(SINGLE | change.kind as u8).varint(previous(change)).raw(&change.key);
        return w.finish();
    }
    w.u8(PACKED);
    let (mut before, mut times) = (Revision::ZERO, ChangeTimes::default());
    for change in changes {
        if change.times == times {
            w.u8(change.kind as u8);
        } else {
            times = change.times;
            let [applied, committed, open_since] =
                [times.applied, times.committed, times.open_since].map(|it| it.0);
            w.u8(change.kind as u8 | HAS_TIMES).varint(applied);
            w.varint(applied.saturating_sub(committed)).varint(applied.saturating_sub(open_since));
        }
        w.varint(change.revision.0 - before.0).varint(change.sub.into());
        w.varint(previous(change)).bytes(&change.key);
        before = change.revision;
    }
    w.finish()
}

fn decode((revision, sub): Position, bytes: Bytes) -> Result<Vec<Change>, DecodeError> {
    let mut r = Reader::new(bytes);
    let (head, mut times) = (r.u8("change head")?, ChangeTimes::default());
    if head != PACKED {
        let kind = kind_of(head ^ SINGLE).ok_or_else(|| unknown("change head", head))?;
        let previous = decode_previous(&mut r)?;
        return Ok(vec![Change { revision, sub, kind, previous, key: r.rest(), times }]);
    }
    let (mut changes, mut revision) = (Vec::new(), Revision::ZERO);
    while r.remaining() > 0 {
        let kind = r.u8("change kind")?;
        if kind & HAS_TIMES != 0 {
            let applied = r.varint("change time")?;
            let mut earlier = || r.varint("change delay").map(|by| applied.saturating_sub(by));
            let [applied, committed, open_since] = [applied, earlier()?, earlier()?].map(Timestamp);
            times = ChangeTimes { applied, committed, open_since };
        }
        let kind = kind_of(kind & !HAS_TIMES).ok_or_else(|| unknown("change kind", kind))?;
        revision = Revision(revision.0.saturating_add(r.varint("change revision")?));
        let (sub, previous) = (r.varint_u32("change sub")?, decode_previous(&mut r)?);
        changes.push(Change { revision, sub, kind, previous, key: r.bytes("change key")?, times });
    }
    Ok(changes)
}

fn kind_of(number: u8) -> Option<ChangeKind> {
    [ChangeKind::Put, ChangeKind::Delete].into_iter().find(|kind| *kind as u8 == number)
}

fn decode_previous(r: &mut Reader) -> Result<Option<Revision>, DecodeError> {
    Ok(Some(r.varint("change previous")?).filter(|revision| *revision != 0).map(Revision))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_record_has_golden_bytes() {
        let (revision, key, times) = (Revision(5), Bytes::from("a"), ChangeTimes::default());
        let put = Change { revision, sub: 3, kind: ChangeKind::Put, previous: None, key, times };
        let (revision, previous, kind) = (Revision(7), Some(revision), ChangeKind::Delete);
        let changes = [put.clone(), Change { revision, sub: 0, kind, previous, ..put }];
        let bytes = encode(&changes, Vec::new());
        assert_eq!(bytes, [0x20, 1, 5, 3, 0, 1, b'a', 2, 2, 0, 5, 1, b'a']);
        assert_eq!(decode((revision, 0), bytes.clone().into()).unwrap(), changes);
        assert!(decode((revision, 0), bytes[..12].to_vec().into()).is_err());
    }

    #[test]
    fn dated_record_has_golden_bytes() {
        let [applied, committed, open_since] = [9, 7, 6].map(Timestamp);
        let (revision, times) = (Revision(5), ChangeTimes { applied, committed, open_since });
        let put = Change {
            revision,
            sub: 0,
            kind: ChangeKind::Put,
            previous: None,
            key: "a".into(),
            times,
        };
        let changes = [put.clone(), Change { sub: 1, key: "b".into(), ..put }];
        let bytes = encode(&changes, Vec::new());
        assert_eq!(bytes, [0x20, 0x11, 9, 2, 3, 5, 0, 0, 1, b'a', 1, 0, 1, 0, 1, b'b']);
        assert_eq!(decode((revision, 1), bytes.into()).unwrap(), changes);
    }

    #[test]
    fn fuzz_changes() {
        atoll_fuzz::check(|bytes| decode((Revision(9), 0), bytes));
    }
}
