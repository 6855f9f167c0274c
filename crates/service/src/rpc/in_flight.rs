//! Counts requests in flight, for a graceful shutdown.
//!
//! A call counts until its response headers are ready; a session or scan until its stream ends.
//! Idle connections, watches and health subscriptions do not count, since they never finish.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

/// The number of calls in flight on one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct InFlight {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    count: AtomicUsize,
    idle: Notify,
}

/// One call or session that is in progress until this is dropped.
#[derive(Debug)]
pub(crate) struct InFlightGuard {
    shared: Arc<Shared>,
}

impl InFlight {
    /// Counts a call until the guard is dropped.
    pub(crate) fn begin(&self) -> InFlightGuard {
        self.shared.count.fetch_add(1, Ordering::SeqCst);
        InFlightGuard { shared: self.shared.clone() }
    }

    /// Waits until the count is zero. Supports one waiter at a time. Cancel safe: yes.
    pub(crate) async fn is_over(&self) {
        while self.shared.count.load(Ordering::SeqCst) > 0 {
            self.shared.idle.notified().await;
        }
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        if self.shared.count.fetch_sub(1, Ordering::SeqCst) == 1 {
            // `notify_one` stores a permit if no task is waiting yet.
            self.shared.idle.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn idle_only_after_the_last_request() {
        let flight = InFlight::default();
        flight.is_over().await;
        let (first, second) = (flight.begin(), flight.begin());
        drop(first);
        let over = tokio::time::timeout(Duration::from_millis(5), flight.is_over()).await;
        assert!(over.is_err(), "one is still in flight");
        let waiter = tokio::spawn({
            let flight = flight.clone();
            async move { flight.is_over().await }
        });
        drop(second);
        tokio::time::timeout(Duration::from_secs(10), waiter).await.unwrap().unwrap();
    }
}
