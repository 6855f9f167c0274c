//! The limits of a shard's history, and its size and age. Since format 4.
//!
//! History is measured in *spans* of consecutive revisions, each with its bytes and the time of its
//! last change. A leader compacts at the end of a span. The newest span is still open, and is part
//! of the shard's [`State`], which every batch writes anyway.

use std::time::Duration;

use atoll_api::HistoryLimits;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{Revision, Timestamp};
use atoll_storage::Tree;
use bytes::Bytes;

use crate::counters::FormatRules;
use crate::error::MachineError;
use crate::keys::{self, Scope};
use crate::knobs;
use crate::overlay::{Overlay, Reads};
use crate::size_change::SizeChange;
use crate::state::State;

const VERSION: u8 = 1;
/// With what the undo window needs. Since format 5.
const VERSION_WITH_UNDO: u8 = 2;
/// What a change and an old version each count besides their key and value.
pub(super) const OVERHEAD_BYTES: u64 = 48;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Span {
    pub(super) last: Revision,
    pub(super) changed_at: Timestamp,
    pub(super) bytes: u64,
    pub(super) size: SizeChange,
}

/// The record is absent while it has its default value.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Retention {
    pub(super) limits: Option<HistoryLimits>,
    /// Whether a leader may have promised a snapshot to keep history.
    pub(crate) has_holds: bool,
    /// Oldest first.
    pub(super) spans: Vec<Span>,
    pub(super) undo_window: Option<Duration>,
    /// The last compaction by etcd's clients that has only hidden history.
    pub(super) etcd_compacted: Revision,
}

impl Retention {
    pub(crate) fn load(scope: &Scope, reads: &impl Reads) -> Result<Self, MachineError> {
        let found =
            reads.get(Tree::Meta, &scope.meta_key(keys::RETENTION)).map_err(|e| scope.engine(e))?;
        found.map_or(Ok(Self::default()), Self::decode).map_err(|e| scope.record("retention", e))
    }

    pub(crate) fn store(&self, scope: &Scope, overlay: &mut Overlay<'_>) {
        let record = (*self != Self::default()).then(|| self.encode());
        overlay.set(Tree::Meta, scope.meta_key(keys::RETENTION), record);
    }

    pub(super) fn outlasts_etcd_compactions(&self) -> bool {
        self.limits.is_some_and(|it| it.age.is_some())
            || self.undo_window.is_some_and(|it| !it.is_zero())
    }

    /// All spans, the open one last.
    pub(super) fn spans(&self, state: &State) -> impl DoubleEndedIterator<Item = Span> {
        let State { revision, changed_at, open_bytes, open_size, .. } = *state;
        let open = Span { last: revision, changed_at, bytes: open_bytes, size: open_size };
        self.spans.iter().copied().chain((open.bytes > 0).then_some(open))
    }

    pub(super) fn close_span(&mut self, state: &mut State) {
        self.spans = self.spans(state).filter(|span| span.last > state.compacted).collect();
        (state.open_bytes, state.open_size) = Default::default();
        while self.spans.len() > knobs::spans_max() {
            self.join_smallest_spans();
        }
    }

    /// A span's size is its share of the bytes plus its share of the time.
    fn join_smallest_spans(&mut self) {
        let millis =
            |from: &Span, to: &Span| u128::from(from.changed_at.0.abs_diff(to.changed_at.0));
        let all_millis =
            self.spans.windows(2).map(|it| millis(&it[0], &it[1])).sum::<u128>().max(1);
        let all_bytes = self.spans.iter().map(|it| u128::from(it.bytes)).sum::<u128>().max(1);
        let size = |first: &usize| {
            let [before, one, other] =
                [first.saturating_sub(1), *first, first + 1].map(|it| &self.spans[it]);
            let bytes = u128::from(one.bytes) + u128::from(other.bytes);
            (bytes << 32) / all_bytes + (millis(before, other) << 32) / all_millis
        };
        let first = (0..self.spans.len() - 1).min_by_key(size).unwrap_or(0);
        let removed = self.spans.remove(first);
        self.spans[first].bytes = self.spans[first].bytes.saturating_add(removed.bytes);
        self.spans[first].size = removed.size.then(self.spans[first].size);
    }

    /// Prepares a split. It is not known which half has the bytes, so each gets one half.
    pub(crate) fn halve(&mut self, state: &mut State, rules: FormatRules) {
        let spans = self.spans.iter_mut().map(|it| (&mut it.bytes, &mut it.size));
        for (bytes, size) in spans.chain([(&mut state.open_bytes, &mut state.open_size)]) {
            *bytes = bytes.div_ceil(2);
            *size = SizeChange::unknown(*bytes, rules);
        }
    }

    /// Takes over the history of a shard that is merged into this one, before their states are
    /// combined. This shard's limits stay.
    pub(crate) fn absorb(
        &mut self,
        state: &mut State,
        right: &Self,
        right_state: &State,
        rules: FormatRules,
    ) {
        let sides: [Vec<Span>; 2] =
            [self.spans(state).collect(), right.spans(right_state).collect()];
        // A compaction to a revision removes the changes of both shards before it.
        let changed_at = |last: Revision| {
            let covering = sides
                .iter()
                .filter_map(|it| it.iter().find(|span| span.last >= last).or(it.last()));
            covering.map(|span| span.changed_at).max().unwrap_or_default()
        };
        let spans = sides.iter().flatten().map(|span| {
            let size = SizeChange::unknown(span.bytes, rules);
            Span { changed_at: changed_at(span.last), size, ..*span }
        });
        self.spans = spans.collect();
        self.spans.sort_by_key(|span| span.last);
        while self.spans.len() > knobs::spans_max() {
            self.join_smallest_spans();
        }
        (state.open_bytes, state.open_size) = Default::default();
    }

    fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        let has_undo = self.spans.iter().any(|it| it.size != SizeChange::default())
            || (self.undo_window, self.etcd_compacted) != (None, Revision::ZERO);
        w.u8(if has_undo { VERSION_WITH_UNDO } else { VERSION });
        w.optional(self.limits, |w, limits| limits.encode(w)).u8(self.has_holds.into());
        w.list(&self.spans, |it, w| {
            w.varint(it.last.0).varint(it.changed_at.0).varint(it.bytes);
            if has_undo {
                it.size.encode(w);
            }
        });
        if has_undo {
            let window =
                self.undo_window.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX));
            w.optional(window, Writer::varint).varint(self.etcd_compacted.0);
        }
        w.finish()
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let has_undo = match r.u8("retention version")? {
            VERSION => false,
            VERSION_WITH_UNDO => true,
            other => return Err(unknown("retention version", other)),
        };
        let limits = r.optional("limits", |r, _| HistoryLimits::decode(r))?;
        let has_holds = r.bool("holds")?;
        let spans = r.list("spans", |r| {
            let (last, changed_at) =
                (Revision(r.varint("revision")?), Timestamp(r.varint("time")?));
            let bytes = r.varint("bytes")?;
            let size = if has_undo { SizeChange::decode(r)? } else { SizeChange::default() };
            Ok(Span { last, changed_at, bytes, size })
        })?;
        let mut retention = Self { limits, has_holds, spans, ..Self::default() };
        if has_undo {
            retention.undo_window =
                r.optional("window", Reader::varint)?.map(Duration::from_millis);
            retention.etcd_compacted = Revision(r.varint("compact revision of etcd")?);
        }
        r.finish("retention").map(|()| retention)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_has_golden_bytes() {
        let mut limits = HistoryLimits::default();
        limits.bytes = Some(9);
        let size = SizeChange::default();
        let spans = vec![Span { last: Revision(5), changed_at: Timestamp(6), bytes: 7, size }];
        let mut retention =
            Retention { limits: Some(limits), has_holds: true, spans, ..Retention::default() };
        assert_eq!(retention.encode(), [1, 1, 0, 1, 9, 0, 1, 1, 5, 6, 7]);
        assert_eq!(Retention::decode(retention.encode().into()), Ok(retention.clone()));
        retention.spans[0].size = SizeChange { rise: 2, fall: 3 };
        (retention.undo_window, retention.etcd_compacted) =
            (Some(Duration::from_millis(8)), Revision(4));
        assert_eq!(retention.encode(), [2, 1, 0, 1, 9, 0, 1, 1, 5, 6, 7, 2, 3, 1, 8, 4]);
        assert_eq!(Retention::decode(retention.encode().into()), Ok(retention));
    }

    #[test]
    fn fuzz_retention() {
        atoll_fuzz::check(Retention::decode);
    }
}
