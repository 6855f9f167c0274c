//! From a time to the revisions that show it. Since format 4.
//!
//! Every change has the shard's time, a hybrid logical clock: the latest stamp of a leader, or the
//! latest commit time that the shard has seen. A transaction over several shards has one commit
//! time, which is not before the time of any of its prepares. The state *as of* T has the changes
//! with a commit time up to T.
//!
//! That is the last revision applied by T, except for the transactions that were committed by then
//! and resolved later. Their keys were locked in between, so they are read at the later revision:
//!
//! ```text
//!   revision    7       8         9        10
//!   change      put a   prepare   put a    resolve: put b, committed at 25
//!   applied     10      20        30       40
//!
//!   as of 27:   b at revision 10, all other keys at revision 7
//! ```
//!
//! - **TXN-8** The state as of a time has all changes of a transaction or none, and with a change
//!   also those that it has read or overwritten. Clocks only decide which state that is.
//!
//! A change that has no commit time although its transaction has other parts moves the earliest
//! readable time past itself. Such a transaction is never torn, but may be seen without a change that
//! it has only read.
//!
//! Reference: Kulkarni and others 2014 (hybrid logical clocks).

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::{KeyEnd, KeyRange, PastRevisions};
use atoll_base::ordkey::successor;
use atoll_base::{Code, Failure, Feature, Revision, Timestamp, injected_bug};
use atoll_storage::Engine;
use bytes::Bytes;

use super::change::{ChangeLog, ChangeTimes, Segment, TxnTimes};
use super::{Change, KvBatch};
use crate::doubts::{LEADER_SKEW_MS, Period, TIME_AHEAD_MAX_MS};
use crate::error::MachineError;
use crate::overlay::Reads;
use crate::state_machine::StateMachine;
use crate::stop::{Stop, refuse};

/// A time that is further ahead of a leader's clock is in the future.
pub(super) const FUTURE_MS: u64 = 60_000;
/// Limits of the search for transactions that were resolved late: the bytes of the changes that
/// it visits, and of the bounds that it returns.
const VISITED_BYTES_MAX: usize = 16 << 20;
const BOUNDS_BYTES_MAX: usize = 1 << 20;
/// What a visited change counts besides its key.
const CHANGE_BYTES: usize = 64;

impl KvBatch<'_> {
    /// The shard's time, if its rules date changes.
    pub(crate) fn time(&self) -> Option<Timestamp> {
        self.counters.rules.has(Feature::DatedChanges).then(|| self.state.time())
    }

    pub(super) fn change_times(&self) -> ChangeTimes {
        let Some(applied) = self.time() else { return ChangeTimes::default() };
        let TxnTimes { oldest_prepare, commit } = self.txn_times;
        let (committed, open_since) =
            (commit.unwrap_or(applied), oldest_prepare.unwrap_or(applied));
        ChangeTimes { applied, committed, open_since }
    }

    /// Ensures that no later change is dated before a commit.
    pub(crate) fn observe_commit(&mut self, time: Timestamp) {
        if time <= self.state.time() {
            return;
        }
        self.state.commit_clock = time;
        // A wrong clock has dated another shard, and the next changes of this one get that date too.
        if self.counters.rules.has(Feature::UnreliableDates)
            && time.0.saturating_sub(self.stamp.0) > LEADER_SKEW_MS
        {
            let from = self.txn_times.oldest_prepare.map_or(self.stamp, |it| it.min(self.stamp));
            self.add_doubt(Period { from, until: time });
        }
    }

    /// Refuses reads as of any time before now.
    pub(crate) fn forget_past(&mut self) {
        if let Some(now) = self.time() {
            self.state.earliest = now;
        }
    }

    /// Refuses reads as of a time before the last change that is compacted.
    pub(super) fn forget_compacted_times(&mut self) -> Result<(), MachineError> {
        if self.time().is_none() {
            return Ok(());
        }
        self.flush_changes();
        for segment in self.segments.list.iter().map(Some).chain([None]) {
            let from = segment.map_or(self.state.collected, |it| it.collected);
            let log = ChangeLog::new(&self.scope, segment);
            if let Some(last) = log.last_until(&self.overlay, from, self.state.compacted)? {
                self.state.earliest = self.state.earliest.max(last.times.applied);
            }
        }
        Ok(())
    }

    /// Ends a merge, which may also have compacted history.
    pub(crate) fn absorb_past(&mut self, right: &StateMachine) -> Result<(), MachineError> {
        if self.time().is_some() {
            self.observe_commit(right.state.time());
            self.state.earliest = self.state.earliest.max(right.earliest_time());
            right.state.doubts.periods().for_each(|period| self.add_doubt(period));
            // This shard's leader may have missed a jump by which the right one has dated changes.
            if let Some(from) = right.state.doubts.missed_by(self.earlier_ms) {
                self.add_doubt(Period { from, until: right.state.time() });
            }
            self.state.doubts.absorb_suspicions(&right.state.doubts);
        }
        self.forget_compacted_times()
    }
}

/// A log of changes, divided at a time.
struct DividedLog<'a> {
    segment: Option<&'a Segment>,
    /// Its first change that was applied after the time.
    next: Option<Change>,
}

impl StateMachine {
    /// The revisions at which `range` has its state as of `time`. `wall` is the leader's clock.
    /// Intents that exist must be resolved first, since their transactions may be committed.
    ///
    /// # Errors
    /// `InvalidArgument` for a time in the future; `PreconditionFailed` if a wrong clock has dated
    /// the next change; `TooLarge` if too much has changed while a transaction was open; as
    /// [`StateMachine::get`].
    pub fn revisions_as_of(
        &self,
        engine: &dyn Engine,
        range: &KeyRange,
        time: Timestamp,
        wall: Timestamp,
    ) -> Result<PastRevisions, Failure> {
        let (earliest, now) = (self.earliest_time(), self.state.time().max(wall));
        // A corrected shard has lost the future dates that the other shards of its transactions keep
        // until their own corrections.
        let is_corrected = self.state.doubts.periods().next().is_some();
        let (base, most) = if is_corrected { (wall, TIME_AHEAD_MAX_MS) } else { (now, FUTURE_MS) };
        if time.0 > base.0.saturating_add(most) {
            let (ahead, shard) = ((time.0 - base.0) / 1000, self.scope.shard);
            let text = format!("the time is in the future: {ahead} s after that of shard {shard}");
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        if let Some(Period { from, until }) = self.period_in_doubt(time, wall) {
            let (before, after) =
                ((time.0 - from.0).div_ceil(1000), (until.0 - time.0).div_ceil(1000));
            let earlier =
                if from.0 > 0 { format!("{before} s earlier or ") } else { String::new() };
            let text = format!(
                "shard {} can't tell which changes came after the time: a wrong clock has dated \
                 them; choose a time that is {earlier}{after} s later",
                self.scope.shard
            );
            return Err(Failure::new(Code::PreconditionFailed, text));
        }
        let parts = match time < earliest || range.is_empty() {
            true => Ok(Vec::new()),
            false => self.parts_as_of(&&*engine.view(), range, time, wall),
        };
        parts.map(|parts| PastRevisions { parts, earliest, now }).map_err(Stop::into_failure)
    }

    /// The time that a change gets now.
    #[must_use]
    pub fn time(&self) -> Timestamp {
        self.state.time()
    }

    /// The shard can't be read as of an earlier time.
    #[must_use]
    pub fn earliest_time(&self) -> Timestamp {
        match self.counters.rules.has(Feature::DatedChanges) || self.state.revision == Revision(1) {
            true => self.state.earliest,
            false => self.state.time(),
        }
    }

    fn parts_as_of(
        &self,
        reads: &dyn Reads,
        range: &KeyRange,
        time: Timestamp,
        wall: Timestamp,
    ) -> Result<Vec<(KeyRange, Revision)>, Stop> {
        let segments = self.segments.list.iter().filter(|it| it.keys.intersection(range).is_some());
        let mut logs = Vec::new();
        for segment in segments.map(Some).chain([None]) {
            let collected = segment.map_or(self.state.collected, |it| it.collected);
            let log = ChangeLog::new(&self.scope, segment);
            let next = log.first_after(reads, collected, self.state.revision, time)?;
            next.iter().try_for_each(|it| self.check_date(it.times.applied, time, wall))?;
            logs.push(DividedLog { segment, next });
        }
        let mut starts = self.applied_revisions(&logs, range);
        if !injected_bug!(LateResolveMissed) {
            for (start, end, revision) in self.resolved_late(reads, &logs, range, time, wall)? {
                let mut rest = starts.split_off(&end);
                if range.contains(&end) && !rest.contains_key(&end) {
                    rest.extend(starts.last_key_value().map(|(_, before)| (end, *before)));
                }
                starts.split_off(&start);
                starts.insert(start, revision);
                starts.extend(rest);
            }
        }
        let mut starts: Vec<_> = starts.into_iter().collect();
        starts.dedup_by_key(|(_, revision)| *revision);
        let ends = starts.iter().skip(1).map(|(start, _)| Some(start.clone()));
        let parts = starts.iter().cloned().zip(ends.chain([range.end.clone()]));
        Ok(parts.map(|((start, revision), end)| (KeyRange { start, end }, revision)).collect())
    }

    /// Refuses to compare the time with the date of a change that is far in the future.
    fn check_date(&self, date: Timestamp, time: Timestamp, wall: Timestamp) -> Result<(), Stop> {
        let ahead = date.0.saturating_sub(wall.max(time).0);
        if ahead <= TIME_AHEAD_MAX_MS {
            return Ok(());
        }
        let (shard, ahead) = (self.scope.shard, ahead / 1000);
        let text = format!(
            "shard {shard} can't tell which changes came after the time: a wrong clock has dated \
             them {ahead} s into the future; choose an earlier time"
        );
        refuse(Code::PreconditionFailed, text)
    }

    /// The last revision that was applied by the time, by the first key that it holds for. Shards
    /// that were merged since had revisions of their own.
    fn applied_revisions(
        &self,
        logs: &[DividedLog<'_>],
        range: &KeyRange,
    ) -> BTreeMap<Bytes, Revision> {
        let ranges =
            logs.iter().filter_map(|log| Some(&log.segment?.keys)).chain(self.shape.ranges());
        let bounds = ranges.flat_map(|it| it.end.iter().chain([&it.start]));
        let starts: BTreeSet<_> =
            bounds.filter(|it| range.contains(it)).chain([&range.start]).collect();
        let revision_of = |key: &Bytes| {
            // Compacted revisions are all before the time, also those of a key without changes.
            let mut revision = self.shape.oldest(&self.state, key, &KeyEnd::Single);
            for log in logs.iter().filter(|log| log.segment.is_none_or(|it| it.keys.contains(key)))
            {
                if let Some(next) = &log.next {
                    return revision.max(Revision(next.revision.0 - 1));
                }
                revision = revision.max(log.segment.map_or(self.state.revision, |it| it.last));
            }
            revision
        };
        starts.into_iter().map(|key| (key.clone(), revision_of(key))).collect()
    }

    /// The keys of transactions that were committed by `time` and resolved after it: ranges in key
    /// order, each with the revision that has resolved them.
    fn resolved_late(
        &self,
        reads: &dyn Reads,
        logs: &[DividedLog<'_>],
        range: &KeyRange,
        time: Timestamp,
        wall: Timestamp,
    ) -> Result<Vec<(Bytes, Bytes, Revision)>, Stop> {
        // Keys that others have changed meanwhile have no revision, and separate the ranges. So do
        // logs: one revision in two of them may have a third shard in between.
        let (mut changed, mut visited) = (BTreeMap::new(), 0);
        let too_large = |since: Timestamp| {
            let (shard, ago) = (self.scope.shard, time.0.saturating_sub(since.0) + 1);
            let text = format!(
                "too many keys of shard {shard} have changed while a transaction was open at the \
                 time; choose a time that is {ago} ms earlier"
            );
            refuse(Code::TooLarge, text)
        };
        let mut open_since = time;
        for (place, log) in logs.iter().enumerate() {
            let Some(next) = &log.next else { continue };
            for change in ChangeLog::new(&self.scope, log.segment).changes(reads, next.position()) {
                let Change { key, revision, times, .. } = change?;
                if times.open_since > time {
                    break;
                }
                visited += key.len() + CHANGE_BYTES;
                open_since = open_since.min(times.open_since);
                if visited > VISITED_BYTES_MAX {
                    return too_large(open_since);
                }
                if range.contains(&key) {
                    // Another shard may have dated its part of the transaction back already.
                    self.check_date(times.committed, time, wall)?;
                    changed
                        .entry(key)
                        .or_insert((times.committed <= time).then_some((place, revision)));
                }
            }
        }
        let changed: Vec<_> = changed.into_iter().collect();
        let (mut ranges, mut bytes) = (Vec::new(), 0);
        for run in changed.chunk_by(|one, next| one.1 == next.1) {
            let ((first, Some((_, revision))), (last, _)) = (&run[0], &run[run.len() - 1]) else {
                continue;
            };
            atoll_base::cov_mark!("a read of the past met a transaction that was resolved later");
            bytes += 2 * (first.len() + last.len()) + 256;
            if bytes > BOUNDS_BYTES_MAX {
                return too_large(open_since);
            }
            ranges.push((first.clone(), successor(last), *revision));
        }
        Ok(ranges)
    }
}
