//! How long the client of a connection may be silent, if it has workers.
//!
//! A node keeps a worker of `Streams.Consume` alive for as long as its call is open. So the call must
//! end when its client has answered no ping for the worker's TTL.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;

/// How many workers of one connection have each TTL.
#[derive(Clone, Default)]
pub struct SilenceLimits(watch::Sender<BTreeMap<Duration, usize>>);

/// A limit that applies until this is dropped.
pub struct SilenceLimit {
    limits: SilenceLimits,
    limit: Duration,
}

/// The connection's view of its limits.
pub(crate) struct ShortestLimit(watch::Receiver<BTreeMap<Duration, usize>>);

impl SilenceLimits {
    /// Adds a limit. The connection notices it when it sends the call's response headers.
    pub fn add(&self, limit: Duration) -> SilenceLimit {
        self.0.send_modify(|counts| *counts.entry(limit).or_default() += 1);
        SilenceLimit { limits: self.clone(), limit }
    }

    pub(crate) fn shortest(&self) -> ShortestLimit {
        ShortestLimit(self.0.subscribe())
    }
}

impl Drop for SilenceLimit {
    fn drop(&mut self) {
        self.limits.0.send_modify(|counts| {
            counts.entry(self.limit).and_modify(|count| *count -= 1);
            counts.retain(|_, count| *count > 0);
        });
    }
}

impl ShortestLimit {
    pub(crate) fn has_changed(&self) -> bool {
        self.0.has_changed().unwrap_or(false)
    }

    pub(crate) fn read(&mut self) -> Option<Duration> {
        self.0.borrow_and_update().keys().next().copied()
    }
}
