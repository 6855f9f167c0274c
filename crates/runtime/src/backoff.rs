//! The pauses of a task that retries until it succeeds.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use atoll_base::Backoff;

/// Starts with a quarter of `longest`, and has a random seed.
pub fn up_to(longest: Duration) -> Backoff {
    Backoff::new(longest / 4, longest, RandomState::new().hash_one(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit_and_start_over() {
        let mut backoff = up_to(Duration::from_millis(800));
        for _ in 0..2 {
            for full_ms in [200, 400, 800, 800] {
                let pause = backoff.pause();
                assert!((full_ms / 2..=full_ms).contains(&pause.as_millis()), "{pause:?}");
            }
            backoff.reset();
        }
    }
}
