//! The pauses between attempts of a transaction or snapshot that meets conflicts.

use std::time::Duration;

use atoll_base::{Backoff, Code, Failure, Happened};
use atoll_client_connection::ids::random;
use tokio::time::Instant;

use crate::rpc::call::Inner;

const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Counts the attempts of one transaction, and ends them at its deadline.
pub(crate) struct ConflictRetries {
    attempts: u32,
    backoff: Backoff,
}

impl ConflictRetries {
    pub(crate) fn new() -> Self {
        Self { attempts: 0, backoff: Backoff::new(2 * PAUSE_MIN, PAUSE_MAX, random()) }
    }

    /// Starts again with the shortest pause.
    pub(crate) fn shorten(&mut self) {
        self.backoff.reset();
    }

    /// Waits after an attempt that had no effect; fails when there is no time for another one.
    pub(crate) async fn pause(
        &mut self,
        inner: &Inner,
        failure: Failure,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.attempts += 1;
        let pause = PAUSE_MIN + self.backoff.pause_after_conflict();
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
