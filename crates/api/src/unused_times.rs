//! The times for which a schedule has published nothing (SCHEDULE-1).
//!
//! They are the times after its last occurrence, and some earlier ranges: the time before it was
//! set, and those that it has jumped over. The schedule returns to such a range if the clock does.
//! So a clock that was far ahead does not stop it for years, and no clock makes it repeat a time.

use std::ops::Range;

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};

/// A clock that goes back by less than this returns to no earlier range.
const RETURN_AFTER_MS: u64 = 60_000;
/// Beyond so many ranges, the shortest one is forgotten.
const RANGES_MAX: usize = 8;

/// Ascending ranges of milliseconds since 1970. The last one never ends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnusedTimes(Vec<Range<u64>>);

impl UnusedTimes {
    /// Those of a schedule that is set now.
    #[must_use]
    pub fn new(now: u64) -> Self {
        Self(vec![0..now, now.saturating_add(1)..u64::MAX])
    }

    /// Those of a schedule that is set while the time is either `earliest` or `latest`.
    #[must_use]
    pub fn between(earliest: u64, latest: u64) -> Self {
        let mut times = Self::new(latest);
        if earliest < latest {
            times.0.splice(..1, [0..earliest, earliest + 1..latest]);
        }
        times
    }

    /// The range in which the schedule continues at this time. It begins at 0 if the clock shows a
    /// time before the schedule was set.
    #[must_use]
    pub fn current(&self, now: u64) -> Range<u64> {
        self.0[self.place(now)].clone()
    }

    /// The ranges from the current one on.
    pub fn from(&self, now: u64) -> impl Iterator<Item = Range<u64>> {
        self.0[self.place(now)..].iter().cloned()
    }

    fn place(&self, now: u64) -> usize {
        let found = self.0.iter().position(|it| it.end > now.saturating_add(RETURN_AFTER_MS));
        found.unwrap_or(self.0.len() - 1)
    }

    /// Continues the current range after `time`, which is at most `now`. With `jumps`, the times
    /// before it stay unused.
    pub fn pass(&mut self, time: u64, jumps: bool, now: u64) {
        let place = self.place(now);
        let start = self.0[place].start;
        self.0[place].start = start.max(time.saturating_add(1));
        if jumps && start.saturating_add(RETURN_AFTER_MS) < time {
            self.0.insert(place, start..time);
        }
        if self.0.len() > RANGES_MAX {
            let length = |place: &usize| self.0[*place].end.saturating_sub(self.0[*place].start);
            let shortest = (0..RANGES_MAX).min_by_key(length).unwrap_or(0);
            self.0.remove(shortest);
        }
    }

    /// Appends its bytes.
    pub fn encode(&self, w: &mut Writer) {
        w.list(&self.0, |range, w| _ = w.varint(range.start).varint(range.end));
    }

    /// Decodes the output of [`UnusedTimes::encode`].
    ///
    /// # Errors
    /// If the encoding is malformed.
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let ranges = r.list("unused times", |r| Ok(r.varint("start")?..r.varint("end")?))?;
        match (1..=RANGES_MAX).contains(&ranges.len()) {
            true => Ok(Self(ranges)),
            false => Err(unknown("ranges of unused times", ranges.len() as u64)),
        }
    }
}
