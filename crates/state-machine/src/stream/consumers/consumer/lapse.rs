//! Frees the part of a rate that a silent worker has (STREAM-17).
//!
//! A delivery counts against the rate until its worker reports it, which a dead worker never does.
//! So the unreported deliveries of a silent worker *lapse*: they stop counting, and the worker gets
//! no more. They stay with the worker, because its program may have them.
//!
//! A worker starts a delivery only shortly after a reservation, before anything can lapse. The
//! reservation of a lapsed delivery needs room in the rate. So a worker that returns causes no burst.
//! If the confirmation comes too late, the worker reserves the delivery again. Each repeat is valid
//! twice as long, and doubles the wait. So a dead worker holds up the rate in proportion to its slowness.

use atoll_api::consumer_control::LAPSE_AFTER_MS;
use atoll_api::{Token, WorkerReport};
use atoll_base::{Feature, Timestamp, injected_bug};

use super::{Consumer, Member, State};
use crate::doubts::LEADER_SKEW_MS;
use crate::step::Step;
use crate::stream::consumers::progress::Silence;
use crate::stream::controls::delivery_limits::DeliveryLimits;

const DOUBLINGS_MAX: u8 = 2;

impl Member {
    /// The tokens of its unreported deliveries that have not lapsed.
    pub(super) fn unreported(&self) -> impl Iterator<Item = Token> {
        let after = self.progress.started.max(self.progress.silence.lapsed);
        self.held_after(after).map(|(token, _)| token)
    }

    /// Its lapsed deliveries, with their offsets.
    pub(super) fn lapsed(&self) -> impl Iterator<Item = (Token, u64)> {
        let last = self.progress.silence.lapsed;
        self.held_after(self.progress.started).take_while(move |(token, _)| *token <= last)
    }

    /// The deliveries that may lapse. Those that wait at a busy worker never do, because an idle
    /// worker can take them.
    fn awaited(&self) -> impl Iterator<Item = Token> {
        let last = if self.progress.is_busy { self.progress.reserved } else { Token(u64::MAX) };
        let may_lapse = self.progress.silence.may_lapse;
        self.unreported().take_while(move |token| may_lapse && *token <= last)
    }

    /// The deadline of a wait for its report that begins now.
    fn deadline_from(&self, now: Timestamp) -> Timestamp {
        let Silence { doublings, repeats, .. } = self.progress.silence;
        let is_reserved = self.unreported().next().is_some_and(|it| it <= self.progress.reserved);
        let repeats = if is_reserved { repeats } else { 0 };
        let wait_ms = LAPSE_AFTER_MS << repeats.max(doublings.min(DOUBLINGS_MAX));
        Timestamp(now.0.saturating_add(wait_ms))
    }
}

impl Consumer {
    /// Starts the waits for reports, and lets the deliveries lapse whose wait is over. `limits` must
    /// have a rate, and count the present unreported deliveries.
    pub(in crate::stream) fn await_reports(
        &mut self,
        limits: &mut DeliveryLimits,
        step: &Step<'_, '_>,
    ) {
        if !step.counters.rules.has(Feature::LapsedDeliveries) || injected_bug!(DeadWorkerKeepsRate)
        {
            return;
        }
        let now = step.expiry_time;
        let mut changed = Vec::new();
        let mut given_back = Vec::new();
        for (place, member) in &self.members {
            if member.progress.is_busy {
                // A lapsed delivery no longer counts against the rate. So it must not pass straight
                // to an idle worker, and is assigned anew.
                given_back.extend(member.lapsed().filter(|it| it.0 > member.progress.reserved));
            }
            let mut silence = member.progress.silence;
            // A new leader has another clock, and a clock may go back.
            let running = silence.deadline.take().filter(|(_, term)| *term == step.term);
            let latest = member.deadline_from(now);
            let deadline = running.map_or(latest, |(at, _)| at.min(latest));
            match member.awaited().last() {
                Some(last) if deadline <= now => {
                    limits.lapse(member.awaited().count() as u64, silence.may_start_until, now);
                    silence.lapsed = last;
                    silence.doublings = silence.doublings.saturating_add(1).min(DOUBLINGS_MAX);
                }
                Some(_) => silence.deadline = Some((deadline, step.term)),
                None => {}
            }
            if silence != member.progress.silence {
                changed.push((*place, silence));
            }
        }
        for (place, silence) in changed {
            self.set_silence(place, silence);
        }
        for (_, offset) in given_back {
            self.set(offset, State::Ready);
        }
    }

    /// Decides on the reservation of a delivery in a consumer with a rate. Returns false if the
    /// delivery has lapsed and the rate has no room for it. The worker has then lost it.
    pub(in crate::stream) fn reserve(
        &mut self,
        report: &WorkerReport,
        token: Token,
        limits: &mut DeliveryLimits,
        step: &Step<'_, '_>,
    ) -> bool {
        let Some(&place) = self.places.get(&report.worker) else { return true };
        let progress = self.members[&place].progress;
        if token <= progress.started || !progress.silence.may_lapse {
            return true;
        }
        let now = step.expiry_time;
        let mut silence = progress.silence;
        limits.before_assignment(self.unreported_count(), now, step.term);
        let was_reserved = token <= progress.reserved;
        // The program may have the delivery by the time that a copy of its reservation arrives.
        let is_copy = was_reserved && report.number <= silence.reservation;
        if token <= silence.lapsed {
            let mut lapsed: Vec<_> = self.members[&place].lapsed().collect();
            if limits.try_count_again(lapsed.len() as u64) {
                silence.lapsed = Token(0);
            } else if !is_copy {
                lapsed.retain(|(it, _)| (token..=token.max(report.started)).contains(it));
                for (_, offset) in lapsed {
                    self.set(offset, State::Ready);
                }
                return false;
            }
        }
        // A worker that reports its deliveries as started in advance starts no others.
        if report.started < token {
            let valid_ms = LAPSE_AFTER_MS << progress.repeats_after(token, report.number);
            silence.may_start_until = Timestamp(now.0.saturating_add(valid_ms));
        }
        self.set_silence(place, silence);
        true
    }

    /// When the next deliveries lapse; `now` if the clock has gone back.
    pub(in crate::stream) fn next_lapse(&self, now: Timestamp) -> Option<Timestamp> {
        let deadlines = self.members.values().filter_map(|member| {
            let (at, _) = member.progress.silence.deadline?;
            let is_ahead = at.0.saturating_sub(LEADER_SKEW_MS) > member.deadline_from(now).0;
            Some(if is_ahead { now } else { at })
        });
        deadlines.min()
    }

    fn set_silence(&mut self, place: u64, silence: Silence) {
        self.change_member(place, |member| member.progress.silence = silence);
        self.changed_members.insert(place);
    }
}
