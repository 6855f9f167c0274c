//! Compares a node's wall clock with those of its peers, and decides which time it uses (HEALTH-3).
//!
//! Every clock is expressed as its distance from this node's monotonic clock, which nobody sets. The
//! node keeps one such distance, the *basis*. It uses its wall clock while that agrees with the basis,
//! and the basis otherwise. So a jump has no effect even before the next comparison.

use std::time::Duration;

use atoll_base::{Time, Timestamp, injected_bug};
use atoll_replica::Vitals;

use super::Observation;
use super::steady::Steady;

/// Two clocks agree if they differ by at most this.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(2);
/// How long a starting node waits for the clock of another.
const START_WAIT: Duration = Duration::from_secs(3);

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

/// A clock, as its distance in milliseconds from this node's monotonic clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TrustedTime(pub i64);

impl TrustedTime {
    fn of(now: Time, wall: Timestamp) -> Self {
        Self(i64::try_from(wall.0).unwrap_or(i64::MAX).saturating_sub(millis(now)))
    }

    /// The time to use, given the node's monotonic clock and its wall clock.
    #[must_use]
    pub fn read(self, now: Time, wall: Timestamp) -> Timestamp {
        if self.agrees_with(Self::of(now, wall)) || injected_bug!(OwnClockTrusted) {
            return wall;
        }
        Timestamp(self.0.saturating_add(millis(now)).max(0).unsigned_abs())
    }

    fn agrees_with(self, other: Self) -> bool {
        u128::from(self.0.abs_diff(other.0)) <= CLOCK_TOLERANCE.as_millis()
    }
}

fn millis(now: Time) -> i64 {
    (now.0 / 1_000_000).cast_signed()
}

/// The wall clock of a peer, and the confirmed time that it uses.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerClock {
    wall: TrustedTime,
    confirmed: Option<TrustedTime>,
}

impl PeerClock {
    pub(super) fn of(arrived: Time, vitals: Vitals) -> Self {
        let confirmed = vitals.confirmed_time.map(|time| TrustedTime::of(arrived, time));
        Self { wall: TrustedTime::of(arrived, vitals.wall), confirmed }
    }
}

#[derive(Debug)]
pub(super) struct Clocks {
    started: Time,
    basis: TrustedTime,
    was_confirmed: bool,
    /// Frames that were held up make the clocks of peers look late for a moment.
    must_move: Steady<bool>,
    is_wrong: Steady<bool>,
    trust: Steady<TimeTrust>,
}

impl Clocks {
    pub(super) fn new(now: Time, wall: Timestamp) -> Self {
        Self {
            started: now,
            basis: TrustedTime::of(now, wall),
            was_confirmed: false,
            must_move: Steady::new(false),
            is_wrong: Steady::new(false),
            trust: Steady::new(TimeTrust::Pending),
        }
    }

    /// Compares the clocks of the reachable peers. One that is unknown counts as this node's.
    pub(super) fn compare(&mut self, now: Time, seen: Observation, peers: &[Option<PeerClock>]) {
        let own = TrustedTime::of(now, seen.wall);
        let mut all: Vec<_> = peers.iter().map(|it| it.map_or(own, |it| it.wall)).collect();
        all.push(own);
        all.sort_unstable();
        let is_agreed = |one: &TrustedTime| {
            2 * all.iter().filter(|other| other.agrees_with(*one)).count() > all.len()
        };
        let is_alone = peers.is_empty();
        let majority = [own, all[all.len() / 2]].into_iter().find(is_agreed);
        let majority = majority.filter(|_| !is_alone || !seen.has_peers);
        let wanted = match majority {
            Some(time) => time,
            None if self.was_confirmed && own.agrees_with(self.basis) => own,
            None if self.was_confirmed => self.basis,
            // By the earliest clock nothing that is stored expires too soon.
            None => peers.iter().find_map(|it| it.as_ref()?.confirmed).unwrap_or(all[0]),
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
        let is_far = !wanted.agrees_with(self.basis);
        if self.must_move.follow(now, is_far) || !is_far || !self.was_confirmed {
            (self.basis, self.must_move) = (wanted, Steady::new(false));
        }
        if self.was_confirmed {
            self.trust.follow(now, trust);
            self.is_wrong.follow(now, is_wrong);
        } else {
            (self.trust, self.is_wrong) = (Steady::new(trust), Steady::new(is_wrong));
        }
        self.was_confirmed |= majority.is_some();
    }

    pub(super) fn time(&self) -> TrustedTime {
        self.basis
    }

    pub(super) fn trust(&self) -> TimeTrust {
        self.trust.get()
    }

    pub(super) fn is_wrong(&self) -> bool {
        self.is_wrong.get()
    }

    pub(super) fn was_confirmed(&self) -> bool {
        self.was_confirmed
    }
}
