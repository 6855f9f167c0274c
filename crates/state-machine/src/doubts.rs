//! The periods that a shard can't be read in, because wrong clocks have dated its changes.
//!
//! When clocks jump, nobody knows yet whether they were wrong before the jump or after it. So from
//! format 6 on a shard first only *suspects* its dates, and later stamps decide:
//!
//! ```text
//!   stamps                               suspicion     the dates were wrong if the stamps
//!   may be too late, says the leader     ahead         go back, pause, or jump ahead again
//!   may be too early, says the leader    behind        step forward by that much
//!   are far before the shard's time      behind        step forward by that much
//! ```
//!
//! A step looks like a time without entries. So while there is a suspicion, the leader proposes empty
//! entries ([`Doubts::next_entry`]). Clocks may return in several steps, so the steps are added up.

use atoll_api::TimeDispute;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{Timestamp, injected_bug};

/// A shard's time that is further ahead of its leader's comes from a wrong clock.
pub const TIME_AHEAD_MAX_MS: u64 = 10_000;
/// How far the clocks of two leaders can differ while both count as right.
pub(crate) const LEADER_SKEW_MS: u64 = 4000;
/// Beyond this number, the two nearest periods become one.
const PERIODS_MAX: usize = 4;
/// After a setback of the stamps, a shard waits this many times its length for a step forward.
const SETBACK_WATCH: u64 = 10;

/// The times after `from` and before `until`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Period {
    pub(crate) from: Timestamp,
    pub(crate) until: Timestamp,
}

/// What a shard knows about wrong dates.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Doubts {
    /// The periods that can't be read, in ascending order and without overlaps.
    periods: [Option<Period>; PERIODS_MAX],
    /// The true time of the first stamp that may be ahead, if it is ahead.
    ahead_from: Option<Timestamp>,
    /// How far the last stamp may be ahead. It is 0 before format 7.
    ahead_by_ms: u64,
    /// The leader has changed since the last stamp that may be ahead.
    has_new_leader: bool,
    /// Set when the leader has said that its stamps may be behind the true time.
    disputed: Option<SuspectedLag>,
    /// Set when the stamps have jumped back, which is called a setback.
    setback: Option<SuspectedLag>,
    /// The earlier setbacks that a step forward may still undo, joined into the largest.
    earlier_setback: Option<SuspectedLag>,
}

/// The suspicion that the stamps lag behind the true time.
///
/// Suppose that the clocks jump from 12:00 back to 11:00. If they were wrong before, all is well
/// now. If they are wrong now, they will later step forward by about an hour. That confirms the
/// suspicion, and the time from `from` to that step can't be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct SuspectedLag {
    /// The last time whose changes are dated correctly in either case: just before 12:00.
    from: Timestamp,
    /// The stamp of the last entry. A step forward shows as a gap between it and the next stamp.
    last_stamp: Timestamp,
    /// How far the stamps may lag: one hour.
    lag_ms: u64,
    /// The part of `lag_ms` that steps forward have not made up yet. The suspicion is confirmed
    /// when at most a quarter is left.
    remaining_ms: u64,
    /// A stamp from this time on ends the suspicion, unless the leader disputes that stamp.
    expires_at: Timestamp,
}

impl Doubts {
    /// Takes the stamp of an entry, and the shard's time before it. If the entry shows that a setback
    /// of the stamps was wrong, returns the time from which dates are too early.
    pub(crate) fn on_entry(
        &mut self,
        stamp: Timestamp,
        dispute: TimeDispute,
        shard_time: Timestamp,
    ) -> Option<Timestamp> {
        // The clocks may have gone back during an outage. If that was about as long as their jump, only
        // a new leader that has missed the jump shows it.
        let has_paused = stamp.0.saturating_sub(shard_time.0) > TIME_AHEAD_MAX_MS;
        let is_unaware = std::mem::take(&mut self.has_new_leader)
            && (dispute.earlier_ms == 0 || self.missed_by(dispute.earlier_ms).is_some());
        self.ahead_by_ms = 0;
        if let Some(from) =
            self.ahead_from.filter(|from| *from < shard_time && (has_paused || is_unaware))
        {
            self.add(Period { from, until: shard_time });
        }
        if dispute.earlier_ms > 0 {
            let earliest = Timestamp(stamp.0.saturating_sub(dispute.earlier_ms));
            // After a second jump ahead, no stamp will show whether the first one was right.
            if let Some(from) = self.ahead_from.filter(|from| *from <= earliest)
                && stamp.0.saturating_sub(shard_time.0) > earliest.0 - from.0 + LEADER_SKEW_MS
            {
                self.add(Period { from, until: shard_time });
            }
            self.ahead_from.get_or_insert(earliest);
        } else if let Some(from) = self.ahead_from.take()
            && shard_time.0.saturating_sub(stamp.0) > LEADER_SKEW_MS
        {
            self.add(Period { from, until: shard_time });
        }
        let last_stamp =
            self.setback.or(self.earlier_setback).map_or(shard_time, |it| it.last_stamp);
        let disputed_from = SuspectedLag::follow(&mut self.disputed, stamp, dispute);
        let setbacks = [&mut self.setback, &mut self.earlier_setback].into_iter();
        let setback_from = setbacks.filter_map(|it| SuspectedLag::follow(it, stamp, dispute)).min();
        let [disputed_from, setback_from] = [disputed_from, setback_from]
            .map(|from| from.filter(|_| !injected_bug!(OverwrittenDatesRead)));
        for from in disputed_from.into_iter().chain(setback_from) {
            self.add(Period { from, until: stamp });
        }
        let from = Timestamp(shard_time.max(stamp).0.saturating_sub(1));
        if dispute.later_ms > 0 {
            let lag_ms = dispute.later_ms;
            let new = SuspectedLag::new(from, stamp, lag_ms, Timestamp(0));
            let disputed = self.disputed.get_or_insert(new);
            disputed.lag_ms = disputed.lag_ms.min(lag_ms);
            disputed.remaining_ms = disputed.remaining_ms.min(lag_ms);
        }
        let lag_ms = last_stamp.0.saturating_sub(stamp.0);
        if lag_ms > TIME_AHEAD_MAX_MS {
            self.watch_setback(from, stamp, lag_ms);
        }
        setback_from
    }

    /// Remembers the dispute of the entry that [`Self::on_entry`] has just taken. A new leader may
    /// know of one jump, and still have missed another.
    pub(crate) fn remember(&mut self, dispute: TimeDispute) {
        if !injected_bug!(EarlierJumpForgotten) {
            self.ahead_by_ms = dispute.earlier_ms;
        }
    }

    /// The time from which dates may be ahead, if a leader whose stamps may be `earlier_ms` ahead has
    /// missed a jump.
    pub(crate) fn missed_by(&self, earlier_ms: u64) -> Option<Timestamp> {
        self.ahead_from.filter(|_| self.ahead_by_ms.saturating_sub(earlier_ms) > LEADER_SKEW_MS)
    }

    pub(crate) fn on_new_term(&mut self) {
        self.has_new_leader = self.ahead_from.is_some();
    }

    /// Suspects that `stamp` lags by `lag_ms`, and that the dates after `from` are therefore wrong.
    pub(crate) fn watch_setback(&mut self, from: Timestamp, stamp: Timestamp, lag_ms: u64) {
        let expires_at = Timestamp(stamp.0.saturating_add(lag_ms.saturating_mul(SETBACK_WATCH)));
        self.earlier_setback = SuspectedLag::join(self.earlier_setback, self.setback);
        self.setback = Some(SuspectedLag::new(from, stamp, lag_ms, expires_at));
    }

    /// Notes that a correction has given the changes after `from` an earlier date.
    pub(crate) fn on_dates_overwritten(&mut self, from: Timestamp) {
        let suspicions = [&mut self.disputed, &mut self.setback, &mut self.earlier_setback];
        for behind in suspicions.into_iter().flatten() {
            behind.from = behind.from.min(from);
        }
    }

    /// When the leader must propose an entry, given the dispute that the entry would have.
    pub(crate) fn next_entry(
        &self,
        dispute: TimeDispute,
        shard_time: Timestamp,
    ) -> Option<Timestamp> {
        let is_decided = self.ahead_from.is_some() && dispute.earlier_ms == 0
            || self.disputed.is_some() && dispute.later_ms == 0;
        // Only an entry in the transition tells a small jump from a pause between two entries.
        let is_new_jump =
            dispute.earlier_ms > 0 && self.ahead_from.is_none() && self.has_suspicion();
        let suspicions = self.behind().into_iter().flatten();
        let next = suspicions.map(|it| Timestamp(it.last_stamp.0.saturating_add(it.lag_ms / 4)));
        // A pause between two entries would hide that the stamps have gone back.
        let while_ahead =
            self.ahead_from.map(|_| Timestamp(shard_time.0.saturating_add(LEADER_SKEW_MS / 2)));
        if is_decided || is_new_jump { Some(Timestamp(0)) } else { next.chain(while_ahead).min() }
    }

    /// Whether later stamps may still show that dates are wrong.
    pub(crate) fn has_suspicion(&self) -> bool {
        self.ahead_from.is_some() || self.behind().iter().any(Option::is_some)
    }

    pub(crate) fn ahead_from(&self) -> Option<Timestamp> {
        self.ahead_from
    }

    fn behind(&self) -> [Option<SuspectedLag>; 3] {
        [self.disputed, self.setback, self.earlier_setback]
    }

    pub(crate) fn periods(&self) -> impl Iterator<Item = Period> + use<> {
        self.periods.into_iter().flatten()
    }

    pub(crate) fn add(&mut self, period: Period) {
        self.store(self.periods().chain([period]).collect());
    }

    /// Adds a period by the rules of format 5, which keep only one.
    pub(crate) fn extend(&mut self, period: Period) {
        let all = self.periods().fold(period, |all, it| Period {
            from: all.from.min(it.from),
            until: all.until.max(it.until),
        });
        self.periods = Default::default();
        self.periods[0] = Some(all);
    }

    /// Forgets the periods that end by this time.
    pub(crate) fn forget_until(&mut self, time: Timestamp) {
        self.store(self.periods().filter(|it| it.until > time).collect());
    }

    /// Ends all periods at this time.
    pub(crate) fn end_at(&mut self, time: Timestamp) {
        let end = |it: Period| Period { from: it.from.min(time), until: it.until.min(time) };
        self.store(self.periods().map(end).collect());
    }

    /// Takes over the suspicions of a shard that is merged into this one.
    pub(crate) fn absorb_suspicions(&mut self, right: &Self) {
        self.ahead_from = self.ahead_from.into_iter().chain(right.ahead_from).min();
        self.ahead_by_ms = self.ahead_by_ms.max(right.ahead_by_ms);
        let earlier = |own: Option<SuspectedLag>, other| {
            own.into_iter().chain(other).min_by_key(|it| it.from)
        };
        self.disputed = earlier(self.disputed, right.disputed);
        self.setback = earlier(self.setback, right.setback);
        self.earlier_setback = SuspectedLag::join(self.earlier_setback, right.earlier_setback);
    }

    fn store(&mut self, mut all: Vec<Period>) {
        all.sort_unstable();
        let gap =
            |all: &[Period], place: usize| all[place].from.0.checked_sub(all[place - 1].until.0);
        while let Some(place) = (1..all.len()).min_by_key(|place| gap(&all, *place))
            && (all.len() > PERIODS_MAX || gap(&all, place).is_none())
        {
            let removed = all.remove(place);
            all[place - 1].until = all[place - 1].until.max(removed.until);
        }
        self.periods = std::array::from_fn(|place| all.get(place).copied());
    }

    /// Whether a record of format 5 can hold the doubts: at most one period, and no suspicion.
    pub(crate) fn is_one_period_at_most(&self) -> bool {
        self.periods().count() <= 1 && !self.has_suspicion()
    }

    pub(crate) fn encode_periods(&self, w: &mut Writer) {
        w.u8(self.periods().count() as u8);
        for Period { from, until } in self.periods() {
            w.varint(from.0).varint(until.0);
        }
    }

    pub(crate) fn encode_suspicions(&self, w: &mut Writer) {
        let new_leader = u8::from(self.has_new_leader);
        match self.ahead_from {
            Some(time) if self.ahead_by_ms == 0 => w.u8(1 + new_leader).varint(time.0),
            Some(time) => w.u8(3 + new_leader).varint(time.0).varint(self.ahead_by_ms),
            None => w.u8(0),
        };
        for behind in self.behind() {
            w.optional(behind, |w, it| {
                w.varint(it.from.0).varint(it.last_stamp.0);
                w.varint(it.lag_ms).varint(it.remaining_ms).varint(it.expires_at.0)
            });
        }
    }

    pub(crate) fn decode_periods(r: &mut Reader) -> Result<Self, DecodeError> {
        let mut doubts = Self::default();
        let count = r.u8("periods in doubt")?;
        let periods = doubts.periods.get_mut(..usize::from(count));
        for period in periods.ok_or_else(|| unknown("periods in doubt", count))? {
            let from = Timestamp(r.varint("start of a period in doubt")?);
            *period =
                Some(Period { from, until: Timestamp(r.varint("end of a period in doubt")?) });
        }
        Ok(doubts)
    }

    pub(crate) fn decode_suspicions(&mut self, r: &mut Reader) -> Result<(), DecodeError> {
        let what = "dates that may be ahead";
        if let kind @ 1.. = r.one_of(what, &[0, 1, 2, 3, 4])? {
            self.ahead_from = Some(Timestamp(r.varint(what)?));
            self.has_new_leader = matches!(kind, 2 | 4);
            if kind > 2 {
                self.ahead_by_ms = r.varint(what)?;
            }
        }
        for behind in [&mut self.disputed, &mut self.setback, &mut self.earlier_setback] {
            *behind = r.optional("dates that may be behind", |r, what| {
                Ok(SuspectedLag {
                    from: Timestamp(r.varint(what)?),
                    last_stamp: Timestamp(r.varint(what)?),
                    lag_ms: r.varint(what)?,
                    remaining_ms: r.varint(what)?,
                    expires_at: Timestamp(r.varint(what)?),
                })
            })?;
        }
        Ok(())
    }
}

impl SuspectedLag {
    fn new(from: Timestamp, last_stamp: Timestamp, lag_ms: u64, expires_at: Timestamp) -> Self {
        Self { from, last_stamp, lag_ms, remaining_ms: lag_ms, expires_at }
    }

    /// The larger of two suspicions, with the dates of both and for as long as either.
    fn join(one: Option<Self>, other: Option<Self>) -> Option<Self> {
        one.into_iter().chain(other).reduce(|one, other| Self {
            from: one.from.min(other.from),
            last_stamp: one.last_stamp.max(other.last_stamp),
            lag_ms: one.lag_ms.max(other.lag_ms),
            remaining_ms: one.remaining_ms.max(other.remaining_ms),
            expires_at: one.expires_at.max(other.expires_at),
        })
    }

    /// Takes the next stamp. If that confirms the suspicion, returns its `from`.
    fn follow(
        suspicion: &mut Option<Self>,
        stamp: Timestamp,
        dispute: TimeDispute,
    ) -> Option<Timestamp> {
        let lag = suspicion.take()?;
        let gap_ms = stamp.0.saturating_sub(lag.last_stamp.0);
        let remaining_ms = lag.remaining_ms.saturating_sub(lag.step_in(gap_ms, dispute));
        let next = Self { last_stamp: stamp, remaining_ms, ..lag };
        if gap_ms >= lag.lag_ms - lag.lag_ms / 4 {
            // The step may have been an outage, after which the stamps are still behind.
            let lag_ms = lag.lag_ms.saturating_sub(gap_ms).max(remaining_ms);
            if lag_ms > TIME_AHEAD_MAX_MS {
                *suspicion = Some(Self { lag_ms, ..next });
            }
            return Some(lag.from);
        }
        // Smaller steps may all have been outages too, so they don't end the suspicion.
        if stamp < lag.expires_at || dispute.later_ms > 0 {
            *suspicion = Some(next);
        }
        let has_stepped = remaining_ms < lag.remaining_ms;
        (has_stepped && remaining_ms <= lag.lag_ms / 4).then_some(lag.from)
    }

    /// How much of the gap between two stamps may be a step of the clocks.
    fn step_in(self, gap_ms: u64, dispute: TimeDispute) -> u64 {
        // Entries are frequent in a transition, so a short gap holds no further jump.
        let jump_ms = if gap_ms > LEADER_SKEW_MS { gap_ms.min(dispute.earlier_ms) } else { 0 };
        // A node that was down has seen no jump. Its entry is then later than `next_entry` asks.
        let is_overdue = gap_ms - jump_ms >= self.lag_ms / 3;
        if is_overdue { gap_ms } else { jump_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    /// The periods in doubt, in hours, after a shard at hour 100 has had entries with these stamps.
    fn periods_after(stamps: &[u64]) -> Vec<(u64, u64)> {
        let mut doubts = Doubts::default();
        let mut shard_time = Timestamp(100 * HOUR);
        for stamp in stamps.iter().map(|hour| Timestamp(hour * HOUR)) {
            doubts.on_entry(stamp, TimeDispute::default(), shard_time);
            doubts.on_dates_overwritten(stamp);
            shard_time = stamp;
        }
        doubts.periods().map(|Period { from, until }| (from.0 / HOUR, until.0 / HOUR)).collect()
    }

    #[test]
    fn setback_is_watched_through_an_outage_and_a_smaller_setback() {
        assert_eq!(periods_after(&[76, 96, 120]), [(76, 120)]);
        assert_eq!(periods_after(&[40, 44, 40, 44]), [(40, 44)]);
        assert_eq!(periods_after(&[40, 44, 40, 44, 104]), [(40, 104)]);
        let slowly: Vec<u64> = [40, 44, 40].into_iter().chain((41..90).step_by(2)).collect();
        assert_eq!(periods_after(&[&slowly[..], &[150]].concat()), [(40, 150)]);
    }

    #[test]
    fn new_leader_that_has_missed_a_second_jump_leaves_a_period_in_doubt() {
        let ahead = |earlier_ms| TimeDispute { earlier_ms, ..TimeDispute::default() };
        let last = Timestamp(2 * HOUR + 12_000);
        let mut doubts = Doubts::default();
        doubts.on_entry(last, ahead(HOUR + 12_000), last);
        doubts.remember(ahead(HOUR + 12_000));
        doubts.on_new_term();
        let mut w = Writer::default();
        doubts.encode_suspicions(&mut w);
        let mut stored = Doubts::default();
        stored.decode_suspicions(&mut Reader::new(w.finish().into())).unwrap();
        assert_eq!(stored, doubts);
        // After an outage as long as the second jump, the stamps don't go back.
        stored.on_entry(last, ahead(HOUR), last);
        assert_eq!(stored.periods().count(), 1);
        doubts.on_entry(last, ahead(HOUR + 11_000), last);
        assert_eq!(doubts.periods().count(), 0);
    }

    #[test]
    fn idle_shard_gets_entries_during_a_dispute() {
        let mut doubts = Doubts::default();
        let dispute = TimeDispute { later_ms: 6000, ..TimeDispute::default() };
        doubts.on_entry(Timestamp(HOUR), dispute, Timestamp(HOUR));
        assert_eq!(doubts.next_entry(dispute, Timestamp(HOUR)), Some(Timestamp(HOUR + 1500)));
    }

    #[test]
    fn periods_are_joined_only_if_they_overlap_or_are_too_many() {
        let mut doubts = Doubts::default();
        let mut add = |from, until| {
            doubts.add(Period { from: Timestamp(from), until: Timestamp(until) });
            doubts.periods().map(|Period { from, until }| (from.0, until.0)).collect::<Vec<_>>()
        };
        add(50, 60);
        assert_eq!(add(10, 20), [(10, 20), (50, 60)]);
        assert_eq!(add(15, 30), [(10, 30), (50, 60)]);
        add(100, 110);
        add(200, 210);
        assert_eq!(add(115, 120), [(10, 30), (50, 60), (100, 120), (200, 210)]);
        assert_eq!(add(5, 150), [(5, 150), (200, 210)]);
    }
}
