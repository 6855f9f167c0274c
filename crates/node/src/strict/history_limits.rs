//! Which limits apply to the history of a shard, and what exceeds them.

use std::time::Duration;

use atoll_api::{HistoryLimits, ShardHistory};
use atoll_base::{Revision, Timestamp};
use atoll_cluster::ShardOptions;
use atoll_state_machine::StateMachine;

use crate::config::HISTORY_BYTES;
use crate::turn::TurnContext;

/// What decides how much history a shard keeps.
pub(crate) struct HistoryPolicy<'a> {
    state_machine: &'a StateMachine,
    /// The shard's own limits. If it has none, the keyspace's apply, and otherwise this node's.
    pub(super) limits: HistoryLimits,
    /// Limits that a user has set leave no window, unless one was set too.
    undo_window: Duration,
}

/// What a leader does with the history that exceeds the limits.
#[derive(Default)]
pub(super) struct Trim {
    /// It compacts to this revision now.
    pub(super) revision: Option<Revision>,
    /// The undo window keeps the rest until this time at least.
    pub(super) next: Option<Timestamp>,
    /// It needs the size of the shard's keys to decide.
    pub(super) needs_size: bool,
}

impl<'a> HistoryPolicy<'a> {
    pub(crate) fn of(
        state_machine: &'a StateMachine,
        options: ShardOptions,
        turn: &TurnContext,
    ) -> Self {
        let (node, mut limits) = (&turn.config.maintenance, HistoryLimits::default());
        let mut undo_window = Duration::ZERO;
        match (state_machine.history_limits(), options.history_revisions) {
            (Some(set), _) => limits = set,
            (None, 0) => {
                (limits.revisions, limits.bytes) =
                    (Some(node.history_revisions), node.history_bytes);
                undo_window = node.undo_window;
            }
            (None, ShardOptions::ALL_HISTORY..) => {}
            (None, revisions) => limits.revisions = Some(revisions),
        }
        Self {
            state_machine,
            limits,
            undo_window: state_machine.undo_window().unwrap_or(undo_window),
        }
    }

    /// The history that the undo window keeps besides that of replacing all keys.
    fn allowance(&self) -> u64 {
        self.limits.bytes.unwrap_or(HISTORY_BYTES)
    }

    /// What is compacted when a disk is full: the limits hold, and etcd's compactions free space.
    pub(super) fn trim_for_space(&self, now: Timestamp) -> Trim {
        let hidden = Some(self.state_machine.etcd_compact_revision());
        Trim { revision: self.excess(now).max(hidden), ..Trim::default() }
    }

    /// `size` has the [`replacement_bytes`](atoll_state_machine::replacement_bytes) of all keys, if
    /// they are counted.
    pub(super) fn trim(&self, now: Timestamp, size: impl FnOnce() -> Option<u64>) -> Trim {
        let (state_machine, compacted) =
            (self.state_machine, self.state_machine.compact_revision());
        let hidden = self.limits.age.is_none().then(|| state_machine.etcd_compact_revision());
        let excess = self.excess(now).max(hidden).filter(|it| *it > compacted);
        if excess.is_none() || self.undo_window.is_zero() {
            return Trim { revision: excess, ..Trim::default() };
        }
        let (window_ms, size) = (millis(self.undo_window), size());
        let start = Timestamp(now.0.saturating_sub(window_ms));
        let kept_with = |allowance: u64| {
            state_machine
                .undo_revision(start, size.map_or(u64::MAX, |it| it.saturating_add(allowance)))
        };
        let (mut oldest, first) = kept_with(self.allowance());
        if oldest > compacted {
            // As with a limit of bytes, one compaction makes room for some time.
            oldest = kept_with(self.allowance() - self.allowance() / 8).0;
        }
        let next = first.map(|time| Timestamp(time.0.saturating_add(window_ms)));
        Trim { revision: excess.min(Some(oldest)), next, needs_size: size.is_none() }
    }

    fn excess(&self, now: Timestamp) -> Option<Revision> {
        self.state_machine.history_excess(self.limits, now)
    }

    /// Whether writes have pushed out history that is younger than the undo window, or than the age
    /// that the limits ask for.
    fn is_shortened(&self, now: Timestamp, size: Option<u64>) -> bool {
        let (state_machine, compacted) =
            (self.state_machine, self.state_machine.compact_revision());
        let wanted = self.undo_window.max(self.limits.age.unwrap_or_default());
        let start = Timestamp(now.0.saturating_sub(millis(wanted)));
        // A compaction leaves less than a limit allows.
        let is_at_limit = if self.undo_window < wanted {
            self.limits.bytes.is_some_and(|max| state_machine.history_bytes() >= max / 4 * 3)
                || self
                    .limits
                    .revisions
                    .is_some_and(|max| state_machine.revision().0 - compacted.0 >= max)
        } else {
            let budget = size.map_or(u64::MAX, |it| it.saturating_add(self.allowance()) / 4 * 3);
            state_machine.undo_revision(start, budget).0 > compacted
        };
        is_at_limit && state_machine.earliest_time() > start
    }

    /// As [`ShardHistory::is_shortened`], if an operator has asked for that time.
    pub(crate) fn is_shorter_than_asked(&self, now: Timestamp, size: Option<u64>) -> bool {
        let is_asked = self.limits.age.is_some() || self.state_machine.undo_window().is_some();
        is_asked && self.is_shortened(now, size)
    }

    /// The response to `RequestBody::History`.
    pub(super) fn describe(&self, now: Timestamp, size: Option<u64>) -> ShardHistory {
        let (state_machine, mut history) = (self.state_machine, ShardHistory::default());
        (history.limits, history.undo_window) = (self.limits, self.undo_window);
        history.is_default = state_machine.history_limits().is_none();
        history.is_undo_window_default = state_machine.undo_window().is_none();
        (history.oldest, history.revision) =
            (state_machine.compact_revision(), state_machine.revision());
        history.bytes = state_machine.history_bytes();
        history.is_collecting = state_machine.must_collect();
        history.earliest_ms = Some(state_machine.earliest_time().0).filter(|time| *time > 0);
        history.oldest_for_etcd = state_machine.etcd_compact_revision();
        history.is_shortened = self.is_shortened(now, size);
        history
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
