//! Repeats the requests by which a program gives something up (HOLD-4).
//!
//! Locks and workers share a session, which the client renews while any of them is in use. So a
//! release that does not arrive is not repaired by the session's TTL.

use std::time::Duration;

use atoll_base::{Code, Failure, Happened, Retry};
use tokio::time::sleep;

use super::tracked_lease::{LeaseState, TrackedLease};

/// The timeout of each attempt. That of the program's handle may be too short for any request.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a request is repeated.
const BACKOFF: Duration = Duration::from_millis(200);

/// Whether a request must be sent again after this failure.
pub(crate) fn is_unanswered(failure: &Failure) -> bool {
    failure.retry != Retry::Never
        || failure.code == Code::DeadlineExceeded
        || failure.happened == Happened::Maybe
}

/// Repeats a request until the shard answers it, or until `is_over`.
pub(crate) async fn until_answered<T, F: Future<Output = Result<T, Failure>>>(
    is_over: impl Fn() -> bool,
    send: impl Fn() -> F,
) -> Result<T, Failure> {
    loop {
        match send().await {
            Err(failure) if is_unanswered(&failure) && !is_over() => {}
            answer => return answer,
        }
        sleep(BACKOFF).await;
    }
}

impl TrackedLease {
    /// Repeats a request that gives up something of this session. A session that is lost is no
    /// longer renewed, so its end frees all that it has.
    pub(crate) async fn give_up<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        send: impl Fn() -> F,
    ) -> Result<T, Failure> {
        until_answered(|| self.lease_state() == LeaseState::Lost, send).await
    }

    /// As [`TrackedLease::give_up`], for a request that undoes one whose reply was not awaited.
    /// That one may still be on its way on another connection, so `NotFound` is checked again.
    pub(crate) async fn withdraw<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        send: impl Fn() -> F,
    ) -> Result<T, Failure> {
        match self.give_up(&send).await {
            Err(failure) if failure.code == Code::NotFound => {}
            answer => return answer,
        }
        sleep(ATTEMPT_TIMEOUT).await;
        self.give_up(&send).await
    }
}
