//! What a request needs while its cluster has an older format, or its shard has older rules, as a
//! new shard has too.
//!
//! The removal of a field can go once every supported format has its feature.

use std::sync::Arc;

use atoll_api::{Command, IntentOp, Op};
use atoll_base::{ClusterFormat, Code, Failure, Feature};

use super::replica::Replica;
use crate::turn::TurnContext;

impl Replica {
    /// Proposes the rules of the cluster's format, ahead of a command that is about to be queued.
    pub(super) fn upgrade_rules(&mut self, turn: &mut TurnContext) {
        let is_early = atoll_base::injected_bug!(RulesBeforeUpgrade);
        let format = if is_early { ClusterFormat::NEWEST } else { turn.format };
        if let Some(op) = self.state_machine().and_then(|it| it.rules_to_propose(format))
            && !self.is_pending(self.upgrade_proposed)
        {
            // A rejected proposal is repeated with the next command.
            self.upgrade_proposed = self.propose_op(op, turn).ok();
        }
    }

    /// A node that has missed an upgrade must not refuse for good what an earlier leader has allowed.
    pub(super) fn retryable_if_format_lags(&self, failure: Failure, turn: &TurnContext) -> Failure {
        let Some(state_machine) = self.state_machine() else { return failure };
        // An entry that is yet to be applied may bring the rules of a later format.
        let lags = state_machine.has_rules_beyond(turn.format)
            || turn.format < ClusterFormat::NEWEST && self.has_inherited_entries();
        if !lags || failure.code != Code::PreconditionFailed {
            return failure;
        }
        let text = format!("node {} may not know the cluster's format yet", turn.config.node);
        Failure::new(Code::Overloaded, text)
    }
}

/// Removes the owners that older replicas could not read. The command is applied without them.
#[inline]
pub(super) fn remove_owners(
    command: &mut Command,
    user: &mut Option<Arc<str>>,
    format: ClusterFormat,
) {
    if !format.has(Feature::ResourceOwners) {
        *user = None;
    }
    if !format.has(Feature::LeaseOwners) {
        command.op.replace_owner(|| None);
    }
}

/// Removes the other fields that older replicas could not read.
#[inline]
pub(super) fn remove_newer_fields(command: &mut Command, format: ClusterFormat) {
    if !format.has(Feature::CommitTimes) {
        // The transaction commits without a time.
        match &mut command.op {
            Op::Intent(IntentOp::Commit { after, .. }) => *after = None,
            Op::CommitOnce(commit) => commit.after = None,
            _ => {}
        }
    }
    if !format.has(Feature::RequestChecksums) {
        // A reused id then gets its first reply.
        command.remove_checksums();
    }
}
