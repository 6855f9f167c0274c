//! What a pull consumer has beyond the cursor and the open messages of any consumer.

use std::collections::BTreeSet;

use atoll_api::pull_op::PullOptions;
use atoll_api::pull_query::Activity;
use atoll_base::Timestamp;

use crate::doubts::LEADER_SKEW_MS;
use crate::stream::consumers::backlog::Backlog;
use crate::stream::consumers::delay::Now;

/// The due time of a message that stays open after it was reported as used up.
pub(crate) const REPORTED: Timestamp = Timestamp(0);

/// The state of a pull consumer.
#[derive(Clone, Default, Debug)]
pub(crate) struct PullState {
    pub(crate) options: PullOptions,
    /// A serial number of the shard, so that a consumer that is created again has another one.
    pub(crate) version: u64,
    /// Deliveries so far.
    pub(crate) sequence: u64,
    /// Below this offset it gets only the last message of each subject.
    pub(crate) last_until: u64,
    /// The stamp of its last command, or a later one at which an open message had not been due.
    pub(crate) active_at: Timestamp,
    /// How much earlier than `active_at` the true time may have been. Since format 6.
    pub(crate) earlier_ms: u64,
    /// The consumer has a clock of its own for due times, which shows the stamp plus this lag. If
    /// the stamps go back between two commands, the lag grows, so that no message waits too long.
    /// If they jump ahead, it shrinks, so that no wait ends early (since format 6).
    pub(crate) lag_ms: i64,
    /// Since format 7.
    pub(crate) activity: Activity,
    /// Whether the consumer's record changed since the last flush.
    pub(crate) is_changed: bool,
    /// The consumer's backlog as its record has it.
    pub(crate) stored_backlog: Backlog,
    /// Open messages with deliveries left, by due time.
    pub(crate) waiting: BTreeSet<(Timestamp, u64)>,
    /// The messages of `waiting` that have had no delivery.
    pub(crate) undelivered: BTreeSet<(Timestamp, u64)>,
    /// The open messages without deliveries left, by the end of the wait after the last one.
    pub(crate) exhausted: BTreeSet<(Timestamp, u64)>,
}

impl PullState {
    /// The time of a stamp on the scale of due times.
    pub(crate) fn time(&self, stamp: Timestamp) -> Timestamp {
        Timestamp(stamp.0.saturating_add_signed(self.lag_ms))
    }

    /// The inverse of [`Self::time`].
    fn stamp(&self, time: Timestamp) -> Timestamp {
        Timestamp(time.0.saturating_sub_signed(self.lag_ms))
    }

    /// The stamp that `now` would have if the clocks had not jumped since the last command. Both
    /// ends of `now` tell how much time has passed. The smaller amount counts, unless that end has
    /// jumped back.
    pub(crate) fn steady_stamp(&self, now: Now) -> Timestamp {
        if self.earlier_ms == 0 && now.earliest == now.latest {
            return now.latest;
        }
        let before = self.active_at.0;
        let steps = [(before, now.latest), (before.saturating_sub(self.earlier_ms), now.earliest)];
        let steady =
            steps.into_iter().filter(|(from, to)| from.saturating_sub(to.0) <= LEADER_SKEW_MS);
        let elapsed = steady.map(|(from, to)| to.0.saturating_sub(from)).min();
        elapsed.map_or(now.latest, |ms| Timestamp(before.saturating_add(ms)))
    }

    /// Records a command. Returns how far its stamp has jumped ahead.
    pub(crate) fn note_active(&mut self, now: Now) -> u64 {
        let steady = self.steady_stamp(now).max(self.active_at);
        let behind_ms = steady.0.checked_signed_diff(now.latest.0).unwrap_or_default();
        self.lag_ms = self.lag_ms.saturating_add(behind_ms);
        self.active_at = now.latest;
        self.earlier_ms = now.latest.0 - now.earliest.0;
        self.is_changed = true;
        now.latest.0.saturating_sub(steady.0)
    }

    /// Whether the consumer's record must be written. The caller must then write it.
    pub(crate) fn take_change(&mut self, backlog: Backlog) -> bool {
        let has_other_backlog = std::mem::replace(&mut self.stored_backlog, backlog) != backlog;
        std::mem::take(&mut self.is_changed) || has_other_backlog
    }

    /// The messages that a scan offers. If the clock has gone back, one that still waits is among
    /// them: the `Take` that follows corrects the lag.
    pub(crate) fn due(&self, now: Timestamp) -> impl Iterator<Item = u64> {
        let has_gone_back = now < self.active_at;
        let first = self.waiting.first().filter(|_| has_gone_back).map(|(due, _)| *due);
        let end = self.time(now).max(first.unwrap_or_default());
        let last_wait = self.exhausted.last().filter(|(due, _)| *due > end);
        let last_wait = last_wait.filter(|_| has_gone_back && first.is_none());
        self.waiting.range(..=(end, u64::MAX)).chain(last_wait).map(|(_, offset)| *offset)
    }

    pub(crate) fn index(&mut self, offset: u64, due: Timestamp, deliveries: u64) {
        if deliveries == 0 {
            self.undelivered.insert((due, offset));
        }
        match (1..=deliveries).contains(&self.options.deliveries_max) {
            true => self.exhausted.insert((due, offset)),
            false => self.waiting.insert((due, offset)),
        };
    }

    pub(crate) fn unindex(&mut self, offset: u64, due: Timestamp) {
        self.waiting.remove(&(due, offset));
        self.undelivered.remove(&(due, offset));
        self.exhausted.remove(&(due, offset));
    }

    /// When a message that has had so many deliveries, the last one `now`, is due again.
    pub(crate) fn due_after(&self, deliveries: u64, now: Timestamp) -> Timestamp {
        let waits = &self.options.wait_ms;
        let wait = waits.get(deliveries.saturating_sub(1) as usize).or(waits.last());
        Timestamp(self.time(now).0.saturating_add(wait.copied().unwrap_or(0)))
    }

    /// The ends of the waits after a last delivery that are not over.
    fn last_waits(&self, now: Timestamp) -> impl Iterator<Item = Timestamp> {
        self.exhausted.range((self.time(now), u64::MAX)..).map(|(due, _)| *due)
    }

    /// The messages without deliveries left that are not reported, by the end of their last wait.
    pub(crate) fn unreported(&self) -> impl Iterator<Item = (Timestamp, u64)> {
        self.exhausted.range((Timestamp(REPORTED.0 + 1), 0)..).copied()
    }

    /// The open messages that wait for a verdict or for another delivery.
    pub(crate) fn pending(&self, now: Timestamp) -> usize {
        self.waiting.len() + self.last_waits(now).count()
    }

    /// The stamp at which a message is due or stops being pending. It is 0 if the clock has gone
    /// back, so that a client which waits reads [`Self::due`].
    pub(crate) fn next_due(&self, now: Timestamp) -> Option<Timestamp> {
        let due = self.waiting.first().map(|(due, _)| *due);
        let next = due.into_iter().chain(self.last_waits(now).next()).min()?;
        Some(if now < self.active_at { Timestamp(0) } else { self.stamp(next) })
    }

    /// Counts the waits of its open and deferred messages as activity, up to `now`.
    ///
    /// This changes the stored state instead of [`Self::expiry`], which must not become earlier
    /// when a message is removed: replicas would notice that at different times.
    pub(crate) fn note_waits(&mut self, now: Timestamp, has_deferred_wait: bool) {
        let last = self.waiting.last().max(self.exhausted.last());
        let end = last.map(|(due, _)| self.stamp(*due).min(now));
        let end = if has_deferred_wait { Some(now) } else { end };
        if let Some(end) = end.filter(|end| *end > self.active_at) {
            (self.active_at, self.is_changed) = (end, true);
        }
    }

    /// When the consumer is deleted unless a command comes.
    pub(crate) fn expiry(&self) -> Option<Timestamp> {
        let idle_ms = self.options.idle_ms;
        (idle_ms > 0).then(|| Timestamp(self.active_at.0.saturating_add(idle_ms)))
    }
}
