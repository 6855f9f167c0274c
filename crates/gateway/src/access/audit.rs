//! The audit log: refusals and changes of users, under the log target `atoll_audit`.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tokio::sync::Notify;

const TARGET: &str = "atoll_audit";
/// Limit on logged refusals per second. Changes are always logged.
const LINES_MAX: u64 = 100;
/// Client-supplied text is truncated to this length.
const TEXT_BYTES_MAX: usize = 128;

pub(super) struct Audit {
    refused: Counter,
    unchecked: Counter,
    /// Refusals in the current second, which begins with the first one.
    recent: AtomicU64,
    second_began: Notify,
}

/// The fields of every line.
pub(super) struct Entry<'a> {
    pub(super) user: &'a str,
    pub(super) address: &'a str,
    pub(super) call: &'a str,
}

impl Audit {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let refused = Counter::default();
        let help = "Failed logins and calls without permission, observed ones too";
        registry.register("auth_refused", help, refused.clone());
        let unchecked = Counter::default();
        let help = "NATS connections closed because their login could not be checked in time";
        registry.register("auth_unchecked", help, unchecked.clone());
        Self { refused, unchecked, recent: AtomicU64::new(0), second_began: Notify::new() }
    }

    /// Records a call without permission; `outcome` is `refused` or `observed`.
    pub(super) fn refusal(&self, entry: &Entry<'_>, outcome: &str, reason: &str) {
        self.refused.inc();
        self.log(entry, outcome, reason);
    }

    /// Records a login that is neither accepted nor refused.
    pub(super) fn unchecked(&self, entry: &Entry<'_>, reason: &str) {
        self.unchecked.inc();
        self.log(entry, "not checked", reason);
    }

    fn log(&self, entry: &Entry<'_>, outcome: &str, reason: &str) {
        let before = self.recent.fetch_add(1, Relaxed);
        if before == 0 {
            self.second_began.notify_one();
        }
        if before < LINES_MAX {
            let (user, address, call) = (cut(entry.user), entry.address, cut(entry.call));
            tracing::warn!(target: TARGET, user, address, call, reason, "{outcome}");
        }
    }

    pub(super) fn change(entry: &Entry<'_>, change: &str) {
        let Entry { user, address, call } = *entry;
        tracing::info!(target: TARGET, user, address, call, change, "change of users");
    }

    /// Ends each second with the number of refusals that were not logged.
    pub(super) async fn run(&self) {
        loop {
            self.second_began.notified().await;
            tokio::time::sleep(Duration::from_secs(1)).await;
            let count = self.recent.swap(0, Relaxed).saturating_sub(LINES_MAX);
            if count > 0 {
                tracing::warn!(target: TARGET, count, "more refusals were not logged");
            }
        }
    }
}

fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]
}
