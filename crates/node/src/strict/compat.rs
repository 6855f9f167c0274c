//! What a request needs while its cluster has an older format, or its shard has older rules, as a
//! new shard has too.

use atoll_base::{ClusterFormat, Code, Failure};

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
