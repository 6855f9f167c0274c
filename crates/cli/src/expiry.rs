//! Expiry times as text.

use std::time::{Duration, SystemTime};

pub(crate) use atoll_backup_files::blocks::{from_millis, millis};
pub(crate) use atoll_client::rfc3339 as show;
use serde_json::{Value, json};

/// The time that is left, by this machine's clock.
pub(crate) fn left(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::now()).unwrap_or_default()
}

/// Adds `expires_at` and `ttl_ms` to the JSON object of a key that expires.
pub(crate) fn with_expiry(mut object: Value, time: Option<SystemTime>) -> Value {
    if let Some(time) = time {
        object["expires_at"] = json!(show(time));
        object["ttl_ms"] = json!(left(time).as_millis() as u64);
    }
    object
}
