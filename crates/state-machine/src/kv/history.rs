//! The commands that limit a shard's history, and what exceeds the limits. Since format 4.

use atoll_api::{HistoryLimits, HistoryOp, Reply};
use atoll_base::{Feature, Revision, Timestamp};

use super::KvBatch;
use super::retention::Span;
use crate::knobs;
use crate::state::State;
use crate::state_machine::StateMachine;
use crate::stop::Stop;

/// A span is closed at this age, or at [`knobs::span_bytes`].
const SPAN_MS: u64 = 1000;

impl KvBatch<'_> {
    pub(crate) fn history(&mut self, op: HistoryOp) -> Result<Reply, Stop> {
        match op {
            HistoryOp::Limit(limits) => {
                self.retention.limits = limits;
                if self.retention.spans(&self.state).next().is_none()
                    && self.state.revision > self.state.compacted
                {
                    // History from before format 4 ages from now on.
                    (self.state.open_bytes, self.state.changed_at) = (1, self.stamp);
                }
            }
            HistoryOp::NoteHolds(has_holds) => self.retention.has_holds = has_holds,
            HistoryOp::MoveChanges { key, epoch } => return self.prepare_reshape(key, epoch),
            HistoryOp::CorrectTime => self.correct_time()?,
            // The caller has switched the rules.
            HistoryOp::UseFormat5Rules
            | HistoryOp::UseFormat6Rules
            | HistoryOp::UseFormat7Rules
            | HistoryOp::UseFormat8Rules => {}
            HistoryOp::SetUndoWindow(window) => self.retention.undo_window = window,
            HistoryOp::CompactForEtcd(revision) => return self.compact_for_etcd(revision),
        }
        self.retention.store(&self.scope, &mut self.overlay);
        Ok(Reply::Done)
    }

    /// Ends an entry that has changed keys.
    pub(crate) fn note_changed(&mut self) {
        let before = self.retention.spans.last().map_or(0, |span| span.changed_at.0);
        if self.state.open_bytes >= knobs::span_bytes() || self.stamp.0.abs_diff(before) >= SPAN_MS
        {
            self.close_span();
        }
    }

    /// Closes the open span, and forgets the spans that are compacted.
    pub(crate) fn close_span(&mut self) {
        if self.counters.rules.has(Feature::HistoryLimits) {
            self.retention.close_span(&mut self.state);
            self.retention.store(&self.scope, &mut self.overlay);
        }
    }
}

impl StateMachine {
    /// The limits of history that were set for this shard, if any.
    #[must_use]
    pub fn history_limits(&self) -> Option<HistoryLimits> {
        self.retention.limits
    }

    /// The bytes of history that count against its limit.
    #[must_use]
    pub fn history_bytes(&self) -> u64 {
        self.retention.spans(&self.state).map(|span| span.bytes).fold(0, u64::saturating_add)
    }

    /// Whether a leader may have promised a snapshot to keep history.
    #[must_use]
    pub fn may_have_holds(&self) -> bool {
        self.retention.has_holds || !self.counters.rules.has(Feature::HoldNotes)
    }

    /// The revision to which `limits` compact the history at the time `now`, if they are exceeded.
    #[must_use]
    pub fn history_excess(&self, limits: HistoryLimits, now: Timestamp) -> Option<Revision> {
        let State { revision, compacted, .. } = self.state;
        let kept = revision.0.saturating_sub(compacted.0);
        let by_count = limits.revisions.filter(|max| kept > max.saturating_add(max / 4 + 1));
        let by_count = by_count.map(|max| Revision(revision.0 - max));
        let mut bytes = self.history_bytes();
        let by_bytes = limits.bytes.filter(|max| bytes > *max).and_then(|max| {
            self.retention.spans(&self.state).find(|span| {
                bytes = bytes.saturating_sub(span.bytes);
                bytes <= max - max / 8
            })
        });
        let by_age = self
            .retention
            .spans(&self.state)
            .filter(|span| expiry(span, limits).is_some_and(|at| at <= now));
        let by_spans = by_bytes.into_iter().chain(by_age).map(|span| span.last);
        by_spans.chain(by_count).max().filter(|to| *to > compacted)
    }

    /// When the next history exceeds the age of `limits`.
    #[must_use]
    pub fn next_history_expiry(&self, limits: HistoryLimits) -> Option<Timestamp> {
        let spans =
            self.retention.spans(&self.state).filter(|span| span.last > self.state.compacted);
        spans.filter_map(|span| expiry(&span, limits)).min()
    }
}

fn expiry(span: &Span, limits: HistoryLimits) -> Option<Timestamp> {
    let age_ms = u64::try_from(limits.age?.as_millis()).ok()?;
    span.changed_at.0.checked_add(age_ms).map(Timestamp)
}
