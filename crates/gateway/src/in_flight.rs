//! Counts requests in flight, for a graceful shutdown.
//!
//! A call counts until its response headers are ready; a session or scan until its stream ends.
//! Idle connections, watches and health subscriptions do not count, since they never finish.

use tokio::sync::watch;

/// The calls in flight on one node: each holds a receiver of this channel.
#[derive(Clone, Debug, Default)]
pub struct InFlight(watch::Sender<()>);

/// One call or session that is in progress until this is dropped.
pub type InFlightGuard = watch::Receiver<()>;

impl InFlight {
    /// Counts a call until the guard is dropped.
    pub fn begin(&self) -> InFlightGuard {
        self.0.subscribe()
    }

    /// Waits until the count is zero. Cancel safe: yes.
    pub async fn is_over(&self) {
        self.0.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use atoll_runtime::spawn::{Scope, spawn};

    #[tokio::test]
    async fn idle_only_after_the_last_request() {
        let flight = InFlight::default();
        flight.is_over().await;
        let (first, second) = (flight.begin(), flight.begin());
        drop(first);
        let over = tokio::time::timeout(Duration::from_millis(5), flight.is_over()).await;
        assert!(over.is_err(), "one is still in flight");
        let waiter = spawn(Scope::Isolated, {
            let flight = flight.clone();
            async move { flight.is_over().await }
        });
        drop(second);
        tokio::time::timeout(Duration::from_secs(10), waiter).await.unwrap().unwrap();
    }
}
