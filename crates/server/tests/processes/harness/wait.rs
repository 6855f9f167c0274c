//! Waiting for conditions, with a deadline each.

use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};

/// The poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls until `probe` succeeds. Panics with its last error after `deadline`.
pub(crate) async fn eventually<T>(
    what: &str,
    deadline: Duration,
    mut probe: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let end = Instant::now() + deadline;
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let why = match probe().await {
            Ok(found) => return found,
            Err(why) => why,
        };
        assert!(Instant::now() < end, "{what}: not within {deadline:?}; at the end: {why}");
    }
}

/// The result of `work`; panics when it takes longer.
pub(crate) async fn within<T>(what: &str, deadline: Duration, work: impl Future<Output = T>) -> T {
    match tokio::time::timeout(deadline, work).await {
        Ok(done) => done,
        Err(_) => panic!("{what}: not within {deadline:?}"),
    }
}
