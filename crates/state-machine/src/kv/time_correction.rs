//! Sets a shard's time back after a wrong clock has moved it into the future. Since format 5.
//!
//! The shard's time dates every change, and otherwise never goes back. So the changes since the wrong
//! clock all have its date. Each step of a correction gives some more of them, oldest first, the stamp
//! of its entry, which keeps the times within each log ascending. The last step resets the clock.
//!
//! When those changes really happened is unknown. So the period from the last change with a good date
//! to the correction stays in *doubt*, and can't be read by time. Earlier and later times can.
//! If the correction itself proves wrong, all dates that it has overwritten are in doubt too (`doubts`).

use atoll_api::TimeDispute;
use atoll_base::{Feature, Revision, Timestamp};

use super::KvBatch;
use super::change::{ChangeLog, ChangeTimes, Segment};
use super::past::FUTURE_MS;
use crate::doubts::{Period, TIME_AHEAD_MAX_MS};
use crate::error::MachineError;
use crate::knobs;
use crate::state_machine::StateMachine;

/// A record counts as so many changes, besides those that it holds.
const RECORD_COST: usize = 4;

impl KvBatch<'_> {
    /// Begins an entry with commands.
    pub(crate) fn take_stamp(&mut self, stamp: Timestamp, dispute: TimeDispute) {
        self.stamp = stamp;
        self.earlier_ms = dispute.earlier_ms;
        if self.shape.is_closed {
            return;
        }
        let before = self.state.time();
        self.state.clock = self.state.clock.max(stamp);
        if self.counters.rules.has(Feature::UnreliableDates)
            && let Some(from) = self.state.doubts.on_entry(stamp, dispute, before)
        {
            atoll_base::cov_mark!("a shard found that its time had been set back wrongly");
            // History with dates that are too early would be trimmed too soon.
            let spans = self.retention.spans.iter_mut().map(|span| &mut span.changed_at);
            let misdated = spans.chain([&mut self.state.changed_at]).filter(|time| **time >= from);
            misdated.for_each(|time| *time = stamp);
            self.retention.store(&self.scope, &mut self.overlay);
        }
        if self.counters.rules.has(Feature::DistanceOfDoubts) {
            self.state.doubts.remember(dispute);
        }
    }

    /// The earliest that the true time of the entry may be.
    pub(crate) fn expiry_time(&self) -> Timestamp {
        Timestamp(self.stamp.0.saturating_sub(self.earlier_ms))
    }

    pub(super) fn add_doubt(&mut self, period: Period) {
        self.state.doubts.forget_until(self.state.earliest);
        if self.counters.rules.has(Feature::UnreliableDates) {
            self.state.doubts.add(period);
        } else {
            self.state.doubts.extend(period);
        }
    }

    /// Takes one step. The caller stores the spans of history.
    pub(super) fn correct_time(&mut self) -> Result<(), MachineError> {
        let (now, wrong) = (self.stamp, self.state.time());
        self.flush_changes();
        let (mut budget, mut from) =
            (knobs::redated_changes_per_step(), self.txn_times.oldest_prepare);
        for segment in self.segments.list.clone().iter().map(Some).chain([None]) {
            from = from.into_iter().chain(self.redate(segment, &mut budget)?).min();
        }
        // Another shard of the same transaction may keep its date, and still be read up to it.
        let until = if wrong.0 <= now.0.saturating_add(FUTURE_MS) { wrong } else { now };
        let good_until = from.map_or(now, |from| from.min(now));
        if from.is_some() {
            self.add_doubt(Period { from: good_until, until });
        }
        self.state.doubts.on_dates_overwritten(good_until);
        if budget == 0 {
            return Ok(());
        }
        if self.counters.rules.has(Feature::UnreliableDates) {
            self.state.doubts.end_at(until);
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
        let first = log.first_after(&self.overlay, collected, self.state.revision, now)?;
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
        let dates = records.iter().flatten().map(|change| change.times.applied);
        let end = (*budget > 0).then(|| self.state.time());
        let last_good = date_before_jump(dates.chain(end), now, self.state.time());
        if let Some(date) = last_good.filter(|_| self.counters.rules.has(Feature::UnreliableDates))
        {
            self.state.doubts.watch_setback(now, now, (date.0 - now.0).max(TIME_AHEAD_MAX_MS));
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

/// The first of the dates after `now` that is followed by a gap of a quarter of the correction. The
/// clocks may have jumped ahead there, and too far back since. They would then return only to that date.
fn date_before_jump(
    dates: impl Iterator<Item = Timestamp> + Clone,
    now: Timestamp,
    wrong: Timestamp,
) -> Option<Timestamp> {
    let gap_min = wrong.0.saturating_sub(now.0) / 4;
    let mut pairs = dates.clone().zip(dates.skip(1));
    pairs
        .find(|(date, next)| *date > now && next.0.saturating_sub(date.0) > gap_min)
        .map(|(date, _)| date)
}

impl StateMachine {
    /// When the leader must propose an entry, so that the shard can judge its dates. `dispute` is what
    /// that entry would have.
    #[must_use]
    pub fn next_date_check(&self, dispute: TimeDispute) -> Option<Timestamp> {
        self.state.doubts.next_entry(dispute, self.state.time())
    }

    /// Whether later entries may still show that dates are wrong.
    #[must_use]
    pub fn has_suspect_dates(&self) -> bool {
        self.state.doubts.has_suspicion()
    }

    /// The true time from which changes may have later dates, while that is undecided.
    #[must_use]
    pub fn dates_ahead_from(&self) -> Option<Timestamp> {
        self.state.doubts.ahead_from()
    }

    /// The period around `time` that can't be read, if the next entry has the stamp `wall`.
    pub(super) fn period_in_doubt(&self, time: Timestamp, wall: Timestamp) -> Option<Period> {
        let shard_time = self.state.time();
        let mut doubts = self.state.doubts;
        if self.counters.rules.has(Feature::UnreliableDates) {
            doubts.on_entry(wall, TimeDispute::default(), shard_time);
        }
        // Until a correction, all changes get the shard's time, however late they are.
        let is_uncorrected = shard_time.0.saturating_sub(wall.0) > TIME_AHEAD_MAX_MS;
        let latest = Timestamp(shard_time.0.saturating_add(FUTURE_MS + 1));
        let standstill =
            is_uncorrected.then(|| Period { from: Timestamp(shard_time.0 - 1), until: latest });
        doubts.periods().chain(standstill).find(|it| it.from < time && time < it.until)
    }
}
