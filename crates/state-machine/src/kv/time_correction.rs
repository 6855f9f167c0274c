//! Sets a shard's time back after a wrong clock has moved it into the future. Since format 5.
//!
//! The shard's time dates every change, and otherwise never goes back. So the changes since the wrong
//! clock all have its date. Each step of a correction gives some more of them, oldest first, the stamp
//! of its entry, which keeps the times within each log ascending. The last step resets the clock.
//!
//! When those changes really happened is unknown. So the period from the last change with a good date
//! to the correction stays in *doubt*, and can't be read by time. Earlier and later times can.

use atoll_base::{Revision, Timestamp};

use super::KvBatch;
use super::change::{ChangeLog, ChangeTimes, Segment};
use super::past::FUTURE_MS;
use crate::error::MachineError;

/// The changes that one step dates again. A record counts as a few more.
const CHANGES_PER_STEP: usize = 8192;
const RECORD_COST: usize = 4;

impl KvBatch<'_> {
    /// Takes one step. The caller stores the spans of history.
    pub(super) fn correct_time(&mut self) -> Result<(), MachineError> {
        let (now, wrong) = (self.stamp, self.state.time());
        self.flush_changes();
        let (mut budget, mut from) = (CHANGES_PER_STEP, self.txn_times.oldest_prepare);
        for segment in self.segments.list.clone().iter().map(Some).chain([None]) {
            from = from.into_iter().chain(self.redate(segment, &mut budget)?).min();
        }
        if let Some(from) = from {
            // Another shard of the same transaction may keep its date, and still be read up to it.
            let until = if wrong.0 <= now.0.saturating_add(FUTURE_MS) { wrong } else { now };
            self.state.add_doubt((from.min(now), until));
        }
        if budget == 0 {
            return Ok(());
        }
        let state = &mut self.state;
        let spans = self.retention.spans.iter_mut().map(|span| &mut span.changed_at);
        let own =
            [&mut state.clock, &mut state.commit_clock, &mut state.earliest, &mut state.changed_at];
        spans.chain(own).for_each(|time| *time = now.min(*time));
        Ok(())
    }

    /// Dates the first changes of one log back that are in the future. If there are any, returns the
    /// time up to which the log's dates are good.
    fn redate(
        &mut self,
        segment: Option<&Segment>,
        budget: &mut usize,
    ) -> Result<Option<Timestamp>, MachineError> {
        let (log, now) = (ChangeLog::new(&self.scope, segment), self.stamp);
        let collected = segment.map_or(self.state.collected, |it| it.collected);
        let first = log.first_after(&self.overlay, (collected, self.state.revision), now)?;
        let Some(first) = first else { return Ok(None) };
        let before = log.last_until(&self.overlay, collected, Revision(first.revision.0 - 1))?;
        let mut good_until = before.map_or(self.state.earliest, |it| it.times.applied);
        let mut records = Vec::new();
        for record in log.records(&self.overlay, first.position()) {
            if *budget == 0 {
                break;
            }
            let (_, changes) = record?;
            *budget = budget.saturating_sub(changes.len() + RECORD_COST);
            records.push(changes);
        }
        for mut changes in records {
            for change in changes.iter_mut().filter(|it| it.times.applied > now) {
                let ChangeTimes { committed, open_since, .. } = change.times;
                good_until = good_until.min(open_since);
                let (committed, open_since) = (committed.min(now), open_since.min(now));
                change.times = ChangeTimes { applied: now, committed, open_since };
            }
            // The record keeps its engine key.
            log.put(&changes, &mut self.overlay);
        }
        Ok(Some(good_until))
    }
}
