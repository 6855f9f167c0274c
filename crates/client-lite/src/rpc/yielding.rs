//! Lets renewals run while a program loops over buffered items on a runtime with one thread.

use std::cell::Cell;
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_millis(10);

thread_local! {
    static YIELDED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Yields about once in each interval, if the caller occupies the runtime's only thread.
pub(crate) async fn yield_if_due() {
    if YIELDED_AT.get().is_some_and(|at| at.elapsed() < INTERVAL) {
        return;
    }
    YIELDED_AT.set(Some(Instant::now()));
    let is_only_thread = Handle::try_current().is_ok_and(|it| {
        it.runtime_flavor() == RuntimeFlavor::CurrentThread
            || it.metrics().num_workers() == 1 && tokio::task::try_id().is_some()
    });
    if is_only_thread {
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn loop_on_the_only_thread_yields() {
        YIELDED_AT.set(Instant::now().checked_sub(INTERVAL));
        assert!(yield_if_due().now_or_never().is_none());
    }
}
