//! When a call must end: at its caller's timeout, or when the node stops.

use std::future::poll_fn;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::watch;
use tonic::Status;
use tonic::codegen::http::{HeaderMap, HeaderName};

use super::method::{describe, is_own_api};

/// The header with a call's timeout.
pub(crate) const GRPC_TIMEOUT: &str = "grpc-timeout";

/// Waits until `stop` is set or its sender is dropped.
pub async fn stopped(mut stop: watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// The header `grpc-timeout`.
pub fn request_timeout<T>(request: &tonic::Request<T>) -> Option<Duration> {
    timeout_in(request.metadata().as_ref())
}

/// The time after which a call is cancelled. The handlers of etcd's calls on keys end by themselves
/// then, with etcd's own error.
pub(crate) fn enforced_timeout(path: &str, headers: &HeaderMap) -> Option<Duration> {
    timeout_in(headers)
        .filter(|_| is_own_api(path) || describe(path).is_none_or(|it| !it.is_batched))
}

/// Fails if `call` takes longer than `timeout`. A call that need not wait gets no timer.
pub(crate) fn within<T>(
    timeout: Option<Duration>,
    mut call: impl Future<Output = Result<T, Status>> + Unpin,
) -> impl Future<Output = Result<T, Status>> {
    let mut timer = None;
    poll_fn(move |cx| {
        let result = call.poll_unpin(cx);
        let Some(timeout) = timeout.filter(|_| result.is_pending()) else { return result };
        let timer = timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
        timer.poll_unpin(cx).map(|()| Err(Status::deadline_exceeded("context deadline exceeded")))
    })
}

/// Parses the header `grpc-timeout`: digits and a unit.
fn timeout_in(headers: &HeaderMap) -> Option<Duration> {
    static NAME: HeaderName = HeaderName::from_static(GRPC_TIMEOUT);
    let text = headers.get(&NAME)?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let n: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(n.saturating_mul(3600)),
        "M" => Duration::from_secs(n.saturating_mul(60)),
        "S" => Duration::from_secs(n),
        "m" => Duration::from_millis(n),
        "u" => Duration::from_micros(n),
        "n" => Duration::from_nanos(n),
        _ => return None,
    })
}
