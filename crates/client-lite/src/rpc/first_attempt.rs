//! Keeps the first attempt of a leaderless read open while other replicas are tried.
//!
//! If all replicas are slow, only that attempt has the whole of the caller's timeout. The attempt of
//! a write does not stay open, because it could take effect after the caller's next write.

use std::pin::Pin;

use atoll_base::{Code, Failure, Happened};
use atoll_client_connection::link::BoxFuture;
use tokio::time::{Instant, timeout_at};

/// An attempt that has not responded in its time.
pub(super) struct FirstAttempt<'a, T>(Option<BoxFuture<'a, Result<T, Failure>>>);

impl<'a, T> FirstAttempt<'a, T> {
    pub(super) fn none() -> Self {
        Self(None)
    }

    pub(super) fn is_open(&self) -> bool {
        self.0.is_some()
    }

    /// Fails at `until`, and then keeps the attempt.
    pub(super) async fn start(
        &mut self,
        mut attempt: BoxFuture<'a, Result<T, Failure>>,
        until: Instant,
    ) -> Result<T, Failure> {
        if let Ok(result) = timeout_at(until, &mut attempt).await {
            return result;
        }
        self.0 = Some(attempt);
        let text = "the replica did not respond in time";
        Err(Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::Maybe))
    }

    /// Runs a later attempt, and succeeds if either does.
    pub(super) async fn or<F: Future<Output = Result<T, Failure>>>(
        &mut self,
        mut later: Pin<&mut F>,
    ) -> Result<T, Failure> {
        let Some(first) = &mut self.0 else { return later.await };
        let first = tokio::select! {
            biased;
            result = first => result,
            result = &mut later => return result,
        };
        self.0 = None;
        if first.is_ok() { first } else { later.await }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slow_response_counts_if_the_next_replica_has_too_little_time() {
        let (respond, response) = tokio::sync::oneshot::channel::<u32>();
        let mut first = FirstAttempt::<u32>::none();
        let slow = Box::pin(async move { Ok(response.await.unwrap()) });
        let late = first.start(slow, Instant::now()).await.unwrap_err();
        respond.send(7).unwrap();
        assert_eq!(first.or(std::pin::pin!(async { Err(late) })).await.unwrap(), 7);
    }
}
