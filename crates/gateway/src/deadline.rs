//! When a call must end: at its caller's timeout, or when the node stops.

use std::time::Duration;

use tokio::sync::watch;

/// Waits until `stop` is set or its sender is dropped.
pub async fn stopped(mut stop: watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// The header `grpc-timeout`.
pub fn request_timeout<T>(request: &tonic::Request<T>) -> Option<Duration> {
    timeout_in(request.metadata().get(GRPC_TIMEOUT)?.as_bytes())
}

/// The header with a call's timeout.
pub const GRPC_TIMEOUT: &str = "grpc-timeout";

/// Parses a `grpc-timeout` value: digits and a unit.
pub fn timeout_in(header: &[u8]) -> Option<Duration> {
    let text = std::str::from_utf8(header).ok()?;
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
