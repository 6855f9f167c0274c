//! The growing pauses between the attempts of something that fails.

use std::time::Duration;

use crate::Rng;

/// Exponential backoff. Each pause has a limit, which doubles from `first` to `longest`.
pub struct Backoff {
    first: Duration,
    longest: Duration,
    doublings: u32,
    rng: Rng,
}

impl Backoff {
    /// Callers that fail together need different seeds, or they also retry together.
    pub fn new(first: Duration, longest: Duration, seed: u64) -> Self {
        Self { first, longest, doublings: 0, rng: Rng::new(seed) }
    }

    /// Returns the next pause, between half of its limit and all of it.
    pub fn pause(&mut self) -> Duration {
        with_jitter(self.full_pause(), &mut self.rng)
    }

    /// Returns the next pause, in whole milliseconds anywhere below its limit.
    pub fn pause_after_conflict(&mut self) -> Duration {
        let limit_ms = self.full_pause().as_millis() as u64;
        Duration::from_millis(self.rng.below(limit_ms))
    }

    /// Returns the next pause without jitter.
    pub fn full_pause(&mut self) -> Duration {
        self.doublings = self.doublings.saturating_add(1);
        doubled(self.first, self.doublings - 1, self.longest)
    }

    /// Returns to the first pause.
    pub fn reset(&mut self) {
        self.doublings = 0;
    }
}

/// Returns the limit of a pause, for a caller that counts its attempts itself.
pub fn doubled(first: Duration, doublings: u32, longest: Duration) -> Duration {
    first.saturating_mul(1 << doublings.min(16)).min(longest)
}

/// Returns between half of `full` and all of it. Draws one number.
pub fn with_jitter(full: Duration, rng: &mut Rng) -> Duration {
    let half = u64::try_from(full.as_nanos() / 2).unwrap_or(u64::MAX / 2);
    Duration::from_nanos(half + rng.below(half + 1))
}
