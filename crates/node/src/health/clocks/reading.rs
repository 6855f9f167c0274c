//! Turns a node's two clocks into the times that it holds possible.

use std::time::Duration;

use atoll_api::TimeDispute;
use atoll_base::{Code, Failure, NodeId, Time, Timestamp, injected_bug};

/// Two clocks agree if they differ by at most this.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(2);
const TOLERANCE_MS: u64 = CLOCK_TOLERANCE.as_secs() * 1000;

/// The result of the last comparison of clocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TrustedTime {
    pub(super) latest: Offset,
    pub(super) earliest: Offset,
    /// The node's own clock at the comparison.
    pub(super) own: Offset,
    pub(super) misdated: Option<Misdated>,
    pub(super) later_ms: u64,
    pub(super) has_just_jumped: bool,
    pub(super) has_gone_back: bool,
}

/// The times whose changes may have later dates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Misdated {
    pub(super) first: Timestamp,
    /// They end with the times that the clocks have jumped over, or with the present by `clock`.
    pub(super) skipped_until: Timestamp,
    pub(super) clock: Offset,
}

/// The time of one moment, and how far the true time may be from it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ClockReading {
    /// Changes get this date, and durations begin at it.
    pub time: Timestamp,
    /// How much earlier or later the true time may be.
    pub dispute: TimeDispute,
    /// The first and the last of the times whose changes may have later dates.
    misdated: Option<(Timestamp, Timestamp)>,
    /// The node's own clock has jumped ahead, and it awaits the clocks of its peers.
    pub(crate) has_just_jumped: bool,
    /// The node has seen its time go back.
    pub(crate) has_gone_back: bool,
}

/// A clock, as its distance in milliseconds from this node's monotonic clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Offset(pub(super) i64);

impl TrustedTime {
    /// The time by which to date changes, given the node's monotonic clock and its wall clock.
    #[must_use]
    pub fn read(self, now: Time, wall: Timestamp) -> Timestamp {
        if injected_bug!(OwnClockTrusted) { wall } else { self.latest.read(now, wall) }
    }

    /// Returns the time together with what is disputed about it.
    #[must_use]
    pub fn reading(self, now: Time, wall: Timestamp) -> ClockReading {
        let own = Offset::of(now, wall);
        let is_new_jump = own.is_ahead_of(self.own) && !own.is_near(self.latest);
        let later_ms = if is_new_jump { own.ms_after(self.own) } else { self.later_ms };
        let last = |clock: Offset| Timestamp(clock.at(now).0.saturating_add(TOLERANCE_MS));
        ClockReading {
            time: self.read(now, wall),
            dispute: TimeDispute { earlier_ms: self.latest.ms_after(self.earliest), later_ms },
            misdated: self.misdated.map(|it| (it.first, last(it.clock).max(it.skipped_until))),
            has_just_jumped: self.has_just_jumped || is_new_jump,
            has_gone_back: self.has_gone_back,
        }
    }
}

impl ClockReading {
    /// The earliest that the true time may be. Durations end by it.
    #[must_use]
    pub fn earliest(self) -> Timestamp {
        Timestamp(self.time.0.saturating_sub(self.dispute.earlier_ms))
    }

    /// Refuses a read as of a time whose changes may have got other dates since a clock jumped.
    /// The shard's dates may be ahead since `ahead_from`, which can be an earlier jump: a shard
    /// without a leader misses a short return of the clocks.
    pub(crate) fn check_past(
        self,
        time: Timestamp,
        ahead_from: Option<Timestamp>,
        node: NodeId,
    ) -> Result<(), Failure> {
        if self.dispute.later_ms > 0 {
            let text =
                format!("read of the past refused for now: node {node} has seen a clock jump");
            return Err(Failure::new(Code::Overloaded, text));
        }
        let Some((first, last)) = self.misdated else { return Ok(()) };
        let ahead_from = ahead_from.filter(|_| !injected_bug!(EarlierJumpForgotten));
        let first = ahead_from.map_or(first, |it| it.min(first));
        // A client asks for time 0 to learn the present time, which is not known either.
        if !(first..=last).contains(&time) && time != Timestamp(0) {
            return Ok(());
        }
        let advice = match first.min(time) {
            Timestamp(0) => String::new(),
            _ => format!(", or choose a time that is {} s earlier", (time.0 - first.0) / 1000 + 1),
        };
        let text = format!(
            "the past can't be read at this time yet: node {node} has seen the clocks jump by {} s, \
             and waits whether they return; try again later{advice}",
            self.dispute.earlier_ms / 1000,
        );
        Err(Failure::new(Code::PreconditionFailed, text))
    }
}

impl From<Timestamp> for ClockReading {
    /// A time that nobody disputes.
    fn from(time: Timestamp) -> Self {
        Self { time, ..Self::default() }
    }
}

impl Offset {
    pub(super) fn of(now: Time, wall: Timestamp) -> Self {
        Self(i64::try_from(wall.0).unwrap_or(i64::MAX).saturating_sub(millis(now)))
    }

    /// What this clock shows.
    pub(super) fn at(self, now: Time) -> Timestamp {
        Timestamp(self.0.saturating_add(millis(now)).max(0).unsigned_abs())
    }

    /// The node's wall clock if that agrees with this clock, and otherwise this clock.
    pub(super) fn read(self, now: Time, wall: Timestamp) -> Timestamp {
        if self.agrees_with(Self::of(now, wall)) { wall } else { self.at(now) }
    }

    pub(super) fn agrees_with(self, other: Self) -> bool {
        self.0.abs_diff(other.0) <= TOLERANCE_MS
    }

    /// Whether both can agree with a third clock. A larger distance is a jump.
    pub(super) fn is_near(self, other: Self) -> bool {
        self.0.abs_diff(other.0) <= 2 * TOLERANCE_MS
    }

    pub(super) fn is_ahead_of(self, other: Self) -> bool {
        self > other && !self.is_near(other)
    }

    /// How far this clock is ahead of the other; 0 if it is not.
    pub(super) fn ms_after(self, other: Self) -> u64 {
        self.0.saturating_sub(other.0).max(0).unsigned_abs()
    }
}

fn millis(now: Time) -> i64 {
    (now.0 / 1_000_000).cast_signed()
}
