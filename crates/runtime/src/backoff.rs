//! The pauses of a task that retries until it succeeds.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use atoll_base::Rng;

/// The first pause is the longest one divided by this.
const FIRST_DIVISOR: u32 = 4;

/// Exponential backoff, with jitter so that nodes that failed together do not retry together.
pub struct Backoff {
    pause: Duration,
    pause_max: Duration,
    rng: Rng,
}

impl Backoff {
    /// Starts with a short pause, which grows to `pause_max`.
    pub fn up_to(pause_max: Duration) -> Self {
        let rng = Rng::new(RandomState::new().hash_one(()));
        Self { pause: pause_max / FIRST_DIVISOR, pause_max, rng }
    }

    /// Waits between half of the current pause and all of it, and doubles the pause.
    pub fn wait(&mut self) -> tokio::time::Sleep {
        let half = self.pause / 2;
        self.pause = self.pause_max.min(2 * self.pause);
        tokio::time::sleep(half + Duration::from_nanos(self.rng.below(half.as_nanos() as u64 + 1)))
    }

    /// Returns to the first pause, after a success.
    pub fn reset(&mut self) {
        self.pause = self.pause_max / FIRST_DIVISOR;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_double_up_to_the_limit_and_start_over() {
        let mut backoff = Backoff::up_to(Duration::from_millis(800));
        for _ in 0..2 {
            for full_ms in [200, 400, 800, 800] {
                let pause = backoff.wait().deadline() - tokio::time::Instant::now();
                assert!((full_ms / 2..=full_ms).contains(&pause.as_millis()), "{pause:?}");
            }
            backoff.reset();
        }
    }
}
