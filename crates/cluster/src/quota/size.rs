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

/// What a node knows of the shards of one keyspace after an exchange of reports.
#[derive(Default)]
pub(super) struct Measurement {
    /// `None` for a shard that has no size.
    pub(super) sizes: Vec<Option<StoredSize>>,
    pub(super) growth: i64,
    /// The bytes from before that the shards without a size have now accounted for.
    pub(super) assigned: i64,
}

#[derive(Default, Debug)]
pub(super) struct ByteLimit {
    pub(super) limit: u64,
    /// The locks, leases and consumers of the shards that this node leads.
    pub(super) memory_bytes: u64,
    /// A reader holds the history of a shard that this node leads.
    pub(super) is_history_held: bool,
    size: StoredSize,
    /// What the shards have grown since their sizes were measured.
    growth: i64,
    /// The bytes that the shards without a size had when they last had one (QUOTA-4).
    unassigned: u64,
    /// Until when they count, if they are from before a restart.
    recalled_until: Option<Time>,
    /// Whether there has been a sum in which no shard was missing.
    was_complete: bool,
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
        Err(failure.with_retry(Retry::Never))
    }

    pub(super) fn on_time(&mut self, now: Time) {
        self.grace_until.take_if(|until| *until <= now);
        if self.recalled_until.take_if(|until| *until <= now).is_some() {
            self.unassigned = 0;
        }
    }

    /// Takes the bytes that the keyspace had before a restart. They count `until` then.
    pub(super) fn recall(&mut self, bytes: u64, until: Time, now: Time) {
        if now < until && !injected_bug!(FullKeyspaceForgotten) {
            (self.unassigned, self.recalled_until) = (bytes, Some(until));
        }
    }

    /// Keeps the bytes of a shard that has lost its size, or was merged into another.
    pub(super) fn on_size_lost(&mut self, size: StoredSize, growth: i64) {
        self.size.live_bytes = self.size.live_bytes.saturating_sub(size.live_bytes);
        self.size.stream_bytes = self.size.stream_bytes.saturating_sub(size.stream_bytes);
        self.growth = self.growth.saturating_sub(growth);
        self.unassigned =
            self.unassigned.saturating_add(size.quota_bytes()).saturating_add_signed(growth);
    }

    /// Takes the sizes of all shards (QUOTA-4).
    pub(super) fn on_sizes(&mut self, Measurement { sizes, growth, assigned }: Measurement) {
        self.size = sizes.iter().flatten().copied().sum();
        self.growth = growth;
        self.unassigned = self.unassigned.saturating_sub_signed(assigned);
        let total = self.size.total_bytes();
        if !self.was_complete {
            self.found_bytes = total;
        }
        let is_complete = sizes.iter().all(Option::is_some);
        if is_complete {
            (self.was_complete, self.unassigned, self.recalled_until) = (true, 0, None);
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

    /// The bytes that count against the limit.
    pub(super) fn live_bytes(&self) -> u64 {
        self.size.quota_bytes().saturating_add(self.unassigned).saturating_add_signed(self.growth)
    }

    fn is_full(&self) -> bool {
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
