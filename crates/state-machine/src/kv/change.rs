//! Change records: the changes of a shard in the order of their `(revision, sub)`.
//!
//! A record holds one change or, under the rules of format 3, several consecutive ones. Its engine
//! key is the position of its last change, so a scan from a position finds all later changes.
//! Splits and merges move every record while the lane serves nothing, and their cost is mostly per
//! record.

use atoll_base::Revision;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_storage::Tree;
use atoll_storage::engine::Pair;
use bytes::Bytes;

use crate::counters::FormatRules;
use crate::error::MachineError;
use crate::keys::{Scope, parse_change_key};
use crate::overlay::Overlay;

/// High nibble of the first byte of a record with one change. The low nibble is the kind.
const SINGLE: u8 = 0x10;
/// The first byte of a record with several changes.
const PACKED: u8 = 0x20;
/// A record takes no further change once it has about this size.
const RECORD_BYTES: usize = 2 << 10;
/// The usual size of a change without its key.
const CHANGE_BYTES: usize = 8;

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
}

/// Groups changes, pushed in ascending order, into records.
#[derive(Default)]
pub(crate) struct ChangeWriter {
    pending: Vec<Change>,
    bytes: usize,
}

impl Change {
    pub(crate) fn position(&self) -> (Revision, u32) {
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
        if rules == FormatRules::Format2 || self.bytes >= RECORD_BYTES {
            self.flush(scope, overlay);
        }
    }

    /// Writes the pending changes. Required at the end of each entry (APPLY-1), and before change
    /// records are read.
    pub(crate) fn flush(&mut self, scope: &Scope, overlay: &mut Overlay<'_>) {
        scope.put_changes(&self.pending, overlay);
        self.pending.clear();
        self.bytes = 0;
    }
}

impl Scope {
    /// Writes one record with `changes`, if there are any.
    pub(crate) fn put_changes(&self, changes: &[Change], overlay: &mut Overlay<'_>) {
        let Some(last) = changes.last() else { return };
        let key = overlay.made(24, |out| self.write_change_key(last.revision, last.sub, out));
        let size = changes.iter().map(Change::size).sum();
        let value = overlay.made(size, |out| encode(changes, out));
        overlay.put(Tree::Meta, key, value);
    }

    /// The changes of a record.
    pub(crate) fn changes_of(&self, (key, value): &Pair) -> Result<Vec<Change>, MachineError> {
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
    if let [change] = changes {
        w.u8(SINGLE | change.kind as u8).varint(previous(change)).raw(&change.key);
        return w.finish();
    }
    w.u8(PACKED);
    let mut before = Revision::ZERO;
    for change in changes {
        w.u8(change.kind as u8).varint(change.revision.0 - before.0).varint(change.sub.into());
        w.varint(previous(change)).bytes(&change.key);
        before = change.revision;
    }
    w.finish()
}

fn decode((revision, sub): (Revision, u32), bytes: Bytes) -> Result<Vec<Change>, DecodeError> {
    let mut r = Reader::new(bytes);
    let head = r.u8("change head")?;
    if head != PACKED {
        let kind = kind_of(head ^ SINGLE).ok_or_else(|| unknown("change head", head))?;
        let previous = decode_previous(&mut r)?;
        return Ok(vec![Change { revision, sub, kind, previous, key: r.rest() }]);
    }
    let (mut changes, mut revision) = (Vec::new(), Revision::ZERO);
    while r.remaining() > 0 {
        let kind = r.u8("change kind")?;
        let kind = kind_of(kind).ok_or_else(|| unknown("change kind", kind))?;
        revision = Revision(revision.0.saturating_add(r.varint("change revision")?));
        let (sub, previous) = (r.varint_u32("change sub")?, decode_previous(&mut r)?);
        changes.push(Change { revision, sub, kind, previous, key: r.bytes("change key")? });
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
        let (revision, key) = (Revision(5), Bytes::from("a"));
        let put = Change { revision, sub: 3, kind: ChangeKind::Put, previous: None, key };
        let (revision, previous, kind) = (Revision(7), Some(revision), ChangeKind::Delete);
        let changes = [put.clone(), Change { revision, sub: 0, kind, previous, ..put }];
        let bytes = encode(&changes, Vec::new());
        assert_eq!(bytes, [0x20, 1, 5, 3, 0, 1, b'a', 2, 2, 0, 5, 1, b'a']);
        assert_eq!(decode((revision, 0), bytes.clone().into()).unwrap(), changes);
        assert!(decode((revision, 0), bytes[..12].to_vec().into()).is_err());
    }

    #[test]
    fn fuzz_changes() {
        atoll_fuzz::check(|bytes| decode((Revision(9), 0), bytes));
    }
}
