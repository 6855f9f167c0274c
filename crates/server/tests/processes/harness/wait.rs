//! Waiting for conditions, with a deadline each.

use std::time::Duration;

use tokio::time::Instant;

/// A pause between two probes is as long as the last probe, within these bounds. A probe that starts
/// a process would otherwise take a whole core from the nodes that it waits for.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Polls until `probe` succeeds. Panics with its last error after `deadline`.
pub(crate) async fn eventually<T>(
    what: &str,
    deadline: Duration,
    mut probe: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let end = Instant::now() + deadline;
    loop {
        let began = Instant::now();
        let why = match probe().await {
            Ok(found) => return found,
            Err(why) => why,
        };
        assert!(Instant::now() < end, "{what}: not within {deadline:?}; at the end: {why}");
        tokio::time::sleep(began.elapsed().clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

/// The result of `work`; panics when it takes longer.
pub(crate) async fn within<T>(what: &str, deadline: Duration, work: impl Future<Output = T>) -> T {
    match tokio::time::timeout(deadline, work).await {
        Ok(done) => done,
        Err(_) => panic!("{what}: not within {deadline:?}"),
    }
}
