//! Which limits apply to the history of a shard.

use atoll_cluster::ShardOptions;
use atoll_state_machine::{HistoryLimits, ShardHistory, StateMachine};

use crate::turn::TurnContext;

/// The limits that were set for the shard, else those of its keyspace, else those of this node.
pub(super) fn history_limits(
    state_machine: &StateMachine,
    options: ShardOptions,
    turn: &TurnContext,
) -> HistoryLimits {
    state_machine.history_limits().unwrap_or_else(|| {
        let (node, mut limits) = (&turn.config.maintenance, HistoryLimits::default());
        (limits.revisions, limits.bytes) = match options.history_revisions {
            0 => (Some(node.history_revisions), node.history_bytes),
            ShardOptions::ALL_HISTORY.. => (None, None),
            revisions => (Some(revisions), None),
        };
        limits
    })
}

/// The response to `RequestBody::History`.
pub(super) fn shard_history(
    state_machine: &StateMachine,
    options: ShardOptions,
    turn: &TurnContext,
) -> ShardHistory {
    let mut history = ShardHistory::default();
    history.limits = history_limits(state_machine, options, turn);
    history.is_default = state_machine.history_limits().is_none();
    (history.oldest, history.revision) =
        (state_machine.compact_revision(), state_machine.revision());
    history.bytes = state_machine.history_bytes();
    history.is_collecting = state_machine.must_collect();
    history
}
