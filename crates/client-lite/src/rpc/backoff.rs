//! The pauses between attempts of a transaction or snapshot that meets conflicts.

use std::time::Duration;

use atoll_base::{Code, Failure, Happened, Rng};
use atoll_client_connection::ids::random;
use tokio::time::Instant;

use crate::rpc::call::Inner;

/// Maximum backoff after a conflict, in milliseconds.
const PAUSE_MS_MAX: u64 = 50;

/// Exponential backoff with jitter between the attempts of one transaction.
pub(crate) struct Backoff {
    attempts: u32,
    /// How often the pause has doubled.
    doublings: u32,
    rng: Rng,
}

impl Backoff {
    pub(crate) fn new() -> Self {
        Self { attempts: 0, doublings: 0, rng: Rng::new(random()) }
    }

    /// Starts again with the shortest pause.
    pub(crate) fn shorten(&mut self) {
        self.doublings = 0;
    }

    /// Waits after an attempt that had no effect; fails when there is no time for another one.
    pub(crate) async fn pause(
        &mut self,
        inner: &Inner,
        failure: Failure,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.attempts += 1;
        self.doublings += 1;
        let pause_ms = self.rng.below((1 << self.doublings.min(16)).min(PAUSE_MS_MAX)) + 1;
        let pause = Duration::from_millis(pause_ms);
        if Instant::now() + pause >= deadline {
            let (attempts, why) = (self.attempts, failure.message);
            let text = format!("transaction gave up after {attempts} attempts: {why}");
            return Err(Failure::new(failure.code, text).with_happened(Happened::No));
        }
        if failure.code == Code::StaleEpoch {
            // A failed refresh is not fatal: the next attempt may still succeed.
            let _ = inner.refresh_map(deadline).await;
        }
        tokio::time::sleep(pause).await;
        Ok(())
    }
}
