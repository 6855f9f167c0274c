//! Expiry times as text.

use std::time::{Duration, SystemTime};

pub(crate) use atoll_client::backup::files::blocks::{from_millis, millis};
use serde_json::{Value, json};
use time::UtcDateTime;

/// The time that is left, by this machine's clock.
pub(crate) fn left(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::now()).unwrap_or_default()
}

/// RFC 3339 in UTC, with milliseconds.
pub(crate) fn show(time: SystemTime) -> String {
    let at = UtcDateTime::from_unix_timestamp_nanos(i128::from(millis(time)) * 1_000_000);
    let at = at.unwrap_or(UtcDateTime::MAX);
    let (hour, minute, second, milli) = at.as_hms_milli();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z", at.date())
}

/// Adds `expires_at` and `ttl_ms` to the JSON object of a key that expires.
pub(crate) fn with_expiry(mut object: Value, time: Option<SystemTime>) -> Value {
    if let Some(time) = time {
        object["expires_at"] = json!(show(time));
        object["ttl_ms"] = json!(left(time).as_millis() as u64);
    }
    object
}
