//! Compares a node's wall clock with those of its peers, and decides which time it uses (HEALTH-3).
//!
//! Every clock is expressed as its [`Offset`] from this node's monotonic clock, which nobody sets. The
//! node keeps the offset of the majority of clocks, the *basis*. It uses its wall clock while that agrees
//! with the basis, and the basis otherwise. So a jump has no effect even before the next comparison.
//!
//! When a clock jumps, nobody knows whether it was wrong before the jump or after it.
//!
//! * **HEALTH-4** While several times are possible, a duration begins at the latest one or waits, and
//!   ends by the earliest one.
//!
//! ```text
//!   one clock jumps ahead ──> Dispute, 5 s: durations wait, since the others may follow
//!   the majority jumps ─────> Transition, 1 min: the old and the new time are both possible
//! ```

mod reading;
#[cfg(test)]
mod tests;
mod transition;

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{NodeId, Time, Timestamp, injected_bug};
use atoll_replica::Vitals;

use super::Observation;
use super::steady::Steady;
use reading::Offset;
pub use reading::{CLOCK_TOLERANCE, ClockReading, TrustedTime};
use transition::Transition;

/// How long a starting node waits for the clock of another.
const START_WAIT: Duration = Duration::from_secs(3);
/// How long the other clocks get to follow one that has jumped ahead.
const DISPUTE: Duration = Duration::from_secs(5);
/// How long all writes wait after a jump of the node's own clock, so that their dates are right.
const OWN_JUMP_WAIT: Duration = Duration::from_secs(1);
/// A single node that starts this long after it last ran doubts its clock.
const DOUBTED_PAUSE_MS: u64 = 2 * 60 * 60 * 1000;
/// A peer whose clock keeps jumping begins a dispute only this often.
const PEER_DISPUTE_INTERVAL: Duration = Duration::from_secs(30);

/// How far a node's time can be trusted.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum TimeTrust {
    /// The node has just started, and expects the clocks of its peers.
    Pending,
    /// It has heard no other clock since its start.
    Unconfirmed,
    /// The clocks that it hears have no majority, or it hears none and its own has jumped.
    InDoubt,
    /// Its cluster has no other node.
    OnlyClock,
    /// It is the time of a majority of clocks, or continues that.
    #[default]
    Confirmed,
}

impl TimeTrust {
    /// Whether the time is good enough to delete something whose date other nodes have set.
    #[must_use]
    pub fn is_trusted(self) -> bool {
        matches!(self, Self::Confirmed | Self::OnlyClock)
    }
}

/// The wall clock of a peer, and the confirmed time that it uses.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerClock {
    wall: Offset,
    confirmed: Option<Offset>,
}

impl PeerClock {
    pub(super) fn of(arrived: Time, vitals: Vitals) -> Self {
        let confirmed = vitals.confirmed_time.map(|time| Offset::of(arrived, time));
        Self { wall: Offset::of(arrived, vitals.wall), confirmed }
    }
}

/// The reachable peers.
type Peers = [(NodeId, Option<PeerClock>)];

/// The suspicion that the time in use is behind.
#[derive(Clone, Copy, Debug)]
struct Dispute {
    by_ms: u64,
    until: Time,
    /// When the node's own clock jumped, if that is the reason.
    own_jump_at: Option<Time>,
}

#[derive(Debug)]
pub(super) struct Clocks {
    started: Time,
    compared_at: Time,
    basis: Offset,
    transition: Option<Transition>,
    dispute: Option<Dispute>,
    has_gone_back: bool,
    /// The node's own clock at the last comparison.
    own: Offset,
    /// The last clock of each peer, and from when on a jump of it begins a dispute.
    peers: BTreeMap<NodeId, (Offset, Time)>,
    was_confirmed: bool,
    /// Frames that were held up make the clocks of peers look late for a moment.
    must_go_back: Steady<bool>,
    is_wrong: Steady<bool>,
    trust: Steady<TimeTrust>,
}

impl Clocks {
    pub(super) fn new(now: Time, wall: Timestamp) -> Self {
        let own = Offset::of(now, wall);
        Self {
            started: now,
            compared_at: now,
            basis: own,
            transition: None,
            dispute: None,
            has_gone_back: false,
            own,
            peers: BTreeMap::new(),
            was_confirmed: false,
            must_go_back: Steady::new(false),
            is_wrong: Steady::new(false),
            trust: Steady::new(TimeTrust::Pending),
        }
    }

    /// A single node can't tell a long stop from a clock that starts ahead. So it treats both as a jump.
    pub(super) fn resume_after(&mut self, last_run: Timestamp) {
        let before = Offset::of(self.started, last_run);
        if self.basis.ms_after(before) > DOUBTED_PAUSE_MS {
            self.transition = Some(Transition::new(self.started, before, self.basis));
        }
    }

    /// Compares the clocks of the reachable peers. One that is unknown counts as this node's.
    pub(super) fn compare(&mut self, now: Time, seen: Observation, peers: &Peers) {
        let own = Offset::of(now, seen.wall);
        let mut all: Vec<_> = peers.iter().map(|(_, it)| it.map_or(own, |it| it.wall)).collect();
        all.push(own);
        all.sort_unstable();
        let is_agreed = |one: &Offset| {
            2 * all.iter().filter(|other| other.agrees_with(*one)).count() > all.len()
        };
        let is_alone = peers.is_empty();
        let majority = [own, all[all.len() / 2]].into_iter().find(is_agreed);
        let majority = majority.filter(|_| !is_alone || !seen.has_peers);
        let confirmed: Vec<_> = peers.iter().filter_map(|(_, it)| it.as_ref()?.confirmed).collect();
        let wanted = match majority {
            // The clocks of peers differ, and arrive late. Following them would make the time jitter.
            Some(time) if self.was_confirmed && time != own && time.agrees_with(self.basis) => {
                self.basis
            }
            Some(time) => time,
            None if self.was_confirmed && own.agrees_with(self.basis) => own,
            None if self.was_confirmed => self.basis,
            // By the earliest clock nothing that is stored expires too soon.
            None => confirmed.first().copied().unwrap_or(all[0]),
        };
        let trust = match majority {
            Some(_) if is_alone => TimeTrust::OnlyClock,
            Some(_) => TimeTrust::Confirmed,
            None if !is_alone || wanted != own => TimeTrust::InDoubt,
            None if self.was_confirmed => TimeTrust::Confirmed,
            None if now.since(self.started) < START_WAIT => TimeTrust::Pending,
            None => TimeTrust::Unconfirmed,
        };
        let is_wrong = majority.is_some_and(|time| time != own);
        if self.was_confirmed {
            self.follow(now, wanted, &confirmed, &all);
            self.trust.follow(now, trust);
            self.is_wrong.follow(now, is_wrong);
        } else {
            self.basis = wanted;
            self.trust = Steady::new(trust);
            self.is_wrong = Steady::new(is_wrong);
            if majority.is_some() {
                self.transition = Transition::of_peers(now, wanted, &confirmed).or(self.transition);
            }
        }
        self.was_confirmed |= majority.is_some();
        self.follow_dispute(now, own, &all);
        self.note_jumps(now, own, peers);
        self.compared_at = now;
    }

    /// Moves the basis to `wanted`, and begins and ends transitions.
    fn follow(&mut self, now: Time, wanted: Offset, confirmed: &[Offset], all: &[Offset]) {
        let latest = self.latest();
        let is_earlier = wanted < self.basis && !wanted.agrees_with(self.basis);
        if self.must_go_back.follow(now, is_earlier) || !is_earlier {
            self.must_go_back = Steady::new(false);
            let before = std::mem::replace(&mut self.basis, wanted);
            // A clock that has jumped twice may still be ahead of those that have followed it once.
            if wanted.is_ahead_of(before) && !all.iter().any(|clock| clock.is_ahead_of(wanted)) {
                self.dispute = None;
            }
            if !wanted.is_near(before) {
                self.on_jump(now, before);
            }
        }
        // The nodes must agree on the end, or one would end what another has begun at an earlier time.
        let is_accepted_by_peer = confirmed.iter().any(|time| time.is_near(self.basis));
        if self.transition.take_if(|it| it.until <= now || is_accepted_by_peer).is_some() {
            tracing::info!("this node has accepted the new time of the clocks");
        }
        if self.latest() < latest && !self.latest().is_near(latest) {
            // Its peers may use the later time for a moment longer.
            self.begin_dispute(now, latest.ms_after(self.latest()), None);
            self.has_gone_back = true;
        }
    }

    /// Handles a jump of the majority from `before` to the basis.
    fn on_jump(&mut self, now: Time, before: Offset) {
        let basis = self.basis;
        let by_ms = basis.0.saturating_sub(before.0);
        tracing::warn!(by_ms, "the majority of clocks has jumped");
        match &mut self.transition {
            Some(transition) if transition.before.is_near(basis) => self.transition = None,
            Some(transition) => transition.add(now, basis),
            None => self.transition = Some(Transition::new(now, before, basis)),
        }
    }

    /// Ends the dispute when its time is over.
    fn follow_dispute(&mut self, now: Time, own: Offset, all: &[Offset]) {
        let Some(dispute) = &mut self.dispute else { return };
        let is_own = dispute.own_jump_at.is_some();
        // Only a clock that has not jumped speaks against the jump.
        if is_own && !all.iter().any(|clock| clock.is_near(self.basis)) {
            dispute.until = now.after(DISPUTE);
        }
        let is_latest = !all.iter().any(|clock| clock.is_ahead_of(self.basis));
        if dispute.until <= now || is_own && own.agrees_with(self.basis) && is_latest {
            self.dispute = None;
        }
    }

    /// Begins a dispute if a clock has jumped ahead since the last comparison.
    fn note_jumps(&mut self, now: Time, own: Offset, peers: &Peers) {
        let latest = self.latest();
        for (node, clock) in peers {
            let Some(PeerClock { wall, .. }) = *clock else { continue };
            let (last, counts_from) = self.peers.entry(*node).or_insert((wall, now));
            let before = std::mem::replace(last, wall);
            if wall.is_ahead_of(before) && wall.is_ahead_of(latest) && *counts_from <= now {
                *counts_from = now.after(PEER_DISPUTE_INTERVAL);
                self.begin_dispute(now, wall.ms_after(before), None);
            }
        }
        let before = std::mem::replace(&mut self.own, own);
        let is_jump = own.is_ahead_of(before) && !own.is_near(self.basis) && !own.is_near(latest);
        if is_jump || injected_bug!(SmallStepDisputed) && own.ms_after(before) > 1_000 {
            self.begin_dispute(now, own.ms_after(before), Some(now));
        }
    }

    /// Begins a dispute, or prolongs the present one.
    fn begin_dispute(&mut self, now: Time, by_ms: u64, own_jump_at: Option<Time>) {
        self.dispute = Some(Dispute {
            by_ms: self.dispute.map_or(by_ms, |it| it.by_ms.min(by_ms)),
            until: now.after(DISPUTE),
            own_jump_at: own_jump_at.or(self.dispute.and_then(|it| it.own_jump_at)),
        });
    }

    fn latest(&self) -> Offset {
        self.transition.map_or(self.basis, |it| it.latest)
    }

    pub(super) fn time(&self) -> TrustedTime {
        let own_jump_at = self.dispute.and_then(|it| it.own_jump_at);
        TrustedTime {
            latest: self.latest(),
            earliest: self.transition.map_or(self.basis, |it| it.earliest),
            own: self.own,
            misdated: self.transition.map(|it| it.misdated()),
            later_ms: self.dispute.map_or(0, |it| it.by_ms),
            has_just_jumped: own_jump_at
                .is_some_and(|at| self.compared_at.since(at) < OWN_JUMP_WAIT),
            has_gone_back: self.has_gone_back,
        }
    }

    /// The time to tell the peers, if a majority has confirmed one. It stays the same in a transition.
    pub(super) fn confirmed_time(&self, now: Time, wall: Timestamp) -> Option<Timestamp> {
        let confirmed = self.transition.map_or(self.basis, |it| it.before);
        self.was_confirmed.then(|| confirmed.read(now, wall))
    }

    pub(super) fn trust(&self) -> TimeTrust {
        self.trust.get()
    }

    pub(super) fn is_in_transition(&self) -> bool {
        self.transition.is_some()
    }

    pub(super) fn is_wrong(&self) -> bool {
        self.is_wrong.get()
    }
}
