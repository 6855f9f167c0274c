//! A keyspace's byte quota: what it refuses, and when history must go.
//!
//! Live data has the quota, and live data with history has twice the quota. A delete only moves
//! bytes from the first to the second, so it never causes a compaction and can be undone.

use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_base::{Failure, Retry, Time, injected_bug};

use super::cost::Adds;
use crate::usage::StoredSize;

/// A new limit may be mistyped. For this long it spares the history that it has found (QUOTA-5).
const GRACE: Duration = Duration::from_secs(3600);
/// The reserve is as large as the quota, and at least this.
const RESERVE_BYTES_MIN: u64 = 1 << 20;

#[derive(Default, Debug)]
pub(super) struct ByteLimit {
    pub(super) limit: u64,
    /// The locks, leases and consumers of the shards that this node leads.
    pub(super) memory_bytes: u64,
    /// A reader holds the history of a shard that this node leads.
    pub(super) is_history_held: bool,
    size: StoredSize,
    /// The live bytes of the last sum in which no shard was missing.
    complete_bytes: Option<u64>,
    /// Stands in for that sum after a restart: the limit that the keyspace had reached, and until when.
    recalled: Option<(u64, Time)>,
    grace_until: Option<Time>,
    /// The total bytes that the limit has found when it was set.
    found_bytes: u64,
    /// The total bytes at the time from which no history could be compacted.
    blocked_at_bytes: Option<u64>,
}

impl ByteLimit {
    /// Keeps the sizes that the `earlier` limit knew.
    pub(super) fn new(limit: u64, earlier: Option<Self>, now: Time) -> Self {
        let earlier = earlier.unwrap_or_default();
        let (grace_until, found_bytes) = (Some(now.after(GRACE)), earlier.size.total_bytes());
        Self { limit, grace_until, found_bytes, blocked_at_bytes: None, ..earlier }
    }

    /// Refuses a request for which the keyspace has no space (QUOTA-1).
    pub(super) fn check(&self, adds: Adds, keyspace: &str) -> Result<(), Failure> {
        let is_refused = match adds {
            Adds::Nothing => false,
            Adds::Memory => self.is_full() && self.memory_bytes >= self.reserve(),
            Adds::Replacements => self.has_used_reserve(),
            Adds::Data => self.is_full() || self.has_used_reserve(),
        };
        if !is_refused {
            return Ok(());
        }
        let limit = self.limit;
        let failure: Failure = if self.is_full() {
            Refusal::ByteQuota { keyspace, bytes: self.live_bytes(), limit }.into()
        } else {
            Refusal::HistoryQuota { keyspace, limit, bytes: self.size.history_bytes }.into()
        };
        // Waiting does not help until someone deletes data or ends a reader.
        Err(Failure { retry: Retry::Never, ..failure })
    }

    pub(super) fn on_time(&mut self, now: Time) {
        self.grace_until.take_if(|until| *until <= now);
        self.recalled.take_if(|(_, until)| *until <= now);
    }

    /// Assumes at least `bytes` until all shards are measured, or else `until`.
    pub(super) fn recall(&mut self, bytes: u64, until: Time, now: Time) {
        self.recalled =
            (now < until && !injected_bug!(FullKeyspaceForgotten)).then_some((bytes, until));
    }

    /// Takes the sizes of all shards; `None` for one that was never measured (QUOTA-4).
    pub(super) fn on_sizes(&mut self, sizes: &[Option<StoredSize>]) {
        self.size = sizes.iter().flatten().copied().sum();
        let total = self.size.total_bytes();
        if self.complete_bytes.is_none() {
            self.found_bytes = total;
        }
        let is_complete = sizes.iter().all(Option::is_some);
        if is_complete {
            self.complete_bytes = Some(self.size.quota_bytes());
        }
        if !self.is_full() && total <= self.total_max() {
            self.blocked_at_bytes = None;
        }
        if self.is_compaction_blocked() && is_complete {
            self.blocked_at_bytes.get_or_insert(total);
        }
    }

    /// The percentage of the history that may stay, if some must go. None goes from a keyspace that
    /// would still be full without it (QUOTA-5).
    pub(super) fn history_percent_kept(&self) -> Option<u64> {
        let history = self.size.history_bytes;
        let allowed = self.total_max().saturating_sub(self.size.quota_bytes());
        (history > allowed && !self.is_full())
            .then(|| (u128::from(allowed) * 100 / u128::from(history)) as u64)
    }

    fn live_bytes(&self) -> u64 {
        let least = self.complete_bytes.or(self.recalled.map(|(bytes, _)| bytes));
        self.size.quota_bytes().max(least.unwrap_or(0))
    }

    pub(super) fn is_full(&self) -> bool {
        self.live_bytes() >= self.limit
    }

    fn is_compaction_blocked(&self) -> bool {
        self.is_full() || self.is_history_held
    }

    /// The limit of live data and history together.
    fn total_max(&self) -> u64 {
        let twice = self.limit.saturating_mul(2);
        let spares_history = self.grace_until.is_some() && self.found_bytes > twice;
        if spares_history { self.found_bytes.saturating_add(self.limit) } else { twice }
    }

    /// How much a keyspace may grow while its history can't be compacted. A rewind holds history
    /// itself, and writes up to a whole quota.
    fn reserve(&self) -> u64 {
        self.limit.max(RESERVE_BYTES_MIN)
    }

    fn has_used_reserve(&self) -> bool {
        self.blocked_at_bytes.filter(|_| self.is_compaction_blocked()).is_some_and(|blocked_at| {
            let from = blocked_at.max(self.limit.saturating_mul(2));
            self.size.total_bytes() >= from.saturating_add(self.reserve())
        })
    }
}
