//! The pause and the limits of one consumer (STREAM-15, STREAM-16).
//!
//! A worker may keep a message for a while before its program receives it, and a new leader may
//! hand it over late. So a delivery counts against the rate from its assignment until one period
//! after the shard has learned that the program may have it.

use atoll_api::consumer_control::{ConsumerLimits, DeliveryRate, WaitReason};
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Term, Timestamp, injected_bug};
use bytes::Bytes;

use crate::doubts::LEADER_SKEW_MS;

const VERSION: u8 = 1;
/// Times are rounded up to this part of the period, which bounds the size of the record.
const STEPS_PER_PERIOD: u64 = 100;
/// The end of a pause that lasts until it is resumed.
pub(crate) const NEVER: Timestamp = Timestamp(u64::MAX);

#[derive(Clone, Default, Debug)]
pub(crate) struct DeliveryLimits {
    /// When the pause ends.
    pub(crate) pause: Option<Timestamp>,
    pub(crate) in_progress_max: Option<u64>,
    pub(crate) rate: Option<DeliveryRate>,
    /// With a rate: the deliveries that no worker had reported when messages were last assigned.
    unreported: u64,
    /// With a rate: the deliveries that programs have received, by ascending time.
    received: Vec<(u64, u64)>,
    /// The term of the leader whose clock gave those times.
    term: Term,
}

impl DeliveryLimits {
    pub(crate) fn has_limits(&self) -> bool {
        self.in_progress_max.is_some() || self.rate.is_some()
    }

    pub(crate) fn update(&mut self, limits: ConsumerLimits) {
        if let Some(max) = limits.in_progress {
            self.in_progress_max = Some(max).filter(|max| *max > 0);
        }
        if let Some(rate) = limits.rate {
            self.rate = Some(rate).filter(|rate| rate.deliveries > 0);
        }
        if self.rate.is_none() {
            (self.unreported, self.received) = (0, Vec::new());
        }
    }

    /// How many more messages may be assigned while workers have `held`; negative if they have too
    /// many.
    pub(crate) fn allowance(&self, held: u64) -> i64 {
        if self.pause.is_some() && !injected_bug!(PauseIgnored) {
            return i64::MIN;
        }
        let left = |max: u64, used: u64| (max as i64).saturating_sub_unsigned(used);
        let held = held.saturating_sub(injected_bug!(InProgressLimitExceeded).into());
        let in_progress = self.in_progress_max.map_or(i64::MAX, |max| left(max, held));
        in_progress.min(self.rate.map_or(i64::MAX, |rate| left(rate.deliveries, self.used())))
    }

    /// The deliveries that counted against the rate when messages were last assigned.
    fn used(&self) -> u64 {
        self.used_at(0)
    }

    /// The deliveries that count against the rate at `now`. Those whose period is over don't.
    fn used_at(&self, now: u64) -> u64 {
        let counted = self.received.iter().filter(|(at, _)| self.end_of_period(*at) > now);
        counted.fold(self.unreported, |sum, (_, count)| sum.saturating_add(*count))
    }

    fn end_of_period(&self, start: u64) -> u64 {
        start.saturating_add(self.rate.unwrap_or_default().period_ms)
    }

    /// Returns a time after `time`. Stamps are rounded down, so the same one would be too early.
    fn round_up(&self, time: u64) -> u64 {
        let step = self.rate.unwrap_or_default().period_ms.div_ceil(STEPS_PER_PERIOD).max(1);
        (time - time % step).saturating_add(step)
    }

    /// Brings the rate up to date. Deliveries that are no longer unreported count as received now.
    pub(crate) fn before_assignment(&mut self, unreported: u64, now: Timestamp, term: Term) {
        if self.rate.is_none() {
            return;
        }
        let is_new_leader = std::mem::replace(&mut self.term, term) != term;
        if is_new_leader && injected_bug!(RateForgottenByNewLeader) {
            self.received.clear();
        }
        let skew = if is_new_leader { LEADER_SKEW_MS } else { 0 };
        for (at, count) in std::mem::take(&mut self.received) {
            // The clock may have gone back, or the period may have changed.
            let at = at.saturating_add(skew).saturating_sub(1).min(now.0);
            if self.end_of_period(self.round_up(at)) > now.0 {
                self.add_received(at, count);
            }
        }
        self.add_received(now.0, self.unreported.saturating_sub(unreported));
        self.unreported = unreported;
    }

    /// Counts new deliveries against the rate. `started` of them went to workers that send no
    /// reports, and so count as received now.
    pub(crate) fn after_assignment(&mut self, unreported: u64, started: u64, now: Timestamp) {
        self.add_received(now.0, started);
        self.unreported = unreported;
    }

    /// Frees the deliveries that a worker gives back before its program has received them.
    pub(crate) fn give_back(&mut self, unreported: u64) {
        self.unreported = self.unreported.saturating_sub(unreported);
    }

    /// Frees unreported deliveries. A program may have received them until `started_until`.
    pub(crate) fn lapse(&mut self, count: u64, started_until: Timestamp, now: Timestamp) {
        self.give_back(count);
        let at = started_until.0.saturating_add(LEADER_SKEW_MS).min(now.0);
        if self.end_of_period(self.round_up(at)) > now.0 {
            self.add_received(at, count);
        }
    }

    /// Counts lapsed deliveries as unreported, if the rate has room for them.
    pub(crate) fn try_count_again(&mut self, count: u64) -> bool {
        let fits = self.rate.is_some_and(|it| self.used().saturating_add(count) <= it.deliveries);
        if fits {
            self.unreported += count;
        }
        fits
    }

    fn add_received(&mut self, time: u64, count: u64) {
        let at = self.round_up(time);
        match self.received.last_mut() {
            _ if count == 0 => {}
            Some((last, sum)) if *last >= at => *sum = sum.saturating_add(count),
            _ => self.received.push((at, count)),
        }
    }

    /// When the pause ends, or the rate allows another delivery.
    pub(crate) fn next_due(&self, now: Timestamp) -> Option<Timestamp> {
        if let Some(end) = self.pause {
            return Some(end).filter(|end| *end != NEVER);
        }
        self.rate.filter(|rate| self.used() >= rate.deliveries)?;
        let (first, _) = *self.received.first()?;
        let has_clock_gone_back = first > self.round_up(now.0).saturating_add(LEADER_SKEW_MS);
        Some(if has_clock_gone_back { now } else { Timestamp(self.end_of_period(first)) })
    }

    pub(crate) fn wait_reason(&self, held: u64, now: Timestamp) -> Option<WaitReason> {
        if self.pause.is_some() {
            Some(WaitReason::Paused)
        } else if self.in_progress_max.is_some_and(|max| held >= max) {
            Some(WaitReason::InProgressLimit)
        } else {
            self.rate
                .filter(|it| self.used_at(now.0) >= it.deliveries)
                .map(|_| WaitReason::RateLimit)
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.u8(VERSION).optional(self.pause.map(|end| end.0), Writer::varint);
        w.optional(self.in_progress_max, Writer::varint).field(&self.rate);
        w.varint(self.unreported).varint(self.term.0);
        w.list(&self.received, |(at, count), w| _ = w.varint(*at).varint(*count));
        w.finish()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        r.version(VERSION, "version of limits")?;
        let limits = Self {
            pause: r.optional("end of a pause", Reader::varint)?.map(Timestamp),
            in_progress_max: r.optional("limit in progress", Reader::varint)?,
            rate: r.optional("rate", |r, _| DeliveryRate::decode(r))?,
            unreported: r.varint("unreported deliveries")?,
            term: Term(r.varint("term")?),
            received: r.list("deliveries", |r| Ok((r.varint("time")?, r.varint("count")?)))?,
        };
        r.finish("limits").map(|()| limits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_record_of_limits() {
        atoll_fuzz::check(DeliveryLimits::decode);
    }
}
