//! Detects cross-shard transactions that their coordinators abandoned. The leader of each
//! participating shard reports them to its node, which commits or aborts them
//! (`atoll_cluster::txn::Settlement`).

use super::replica::{Replica, ReplicaState};
use crate::turn::TurnContext;

impl Replica {
    /// Reports, as the leader, transactions that seem abandoned.
    pub(crate) fn report_unsettled(&mut self, turn: &mut TurnContext) {
        let leads = self.leads();
        match &self.condition {
            ReplicaState::Serving(state_machine) if leads && state_machine.has_unsettled() => {
                let abandoned = self.unfinished.look(state_machine, turn.now);
                if !abandoned.is_empty() {
                    atoll_base::cov_mark!("a leader reported an abandoned transaction");
                }
                for found in abandoned {
                    let owner = state_machine.owner_of_unsettled(&found);
                    turn.unsettled.push((found, owner));
                }
            }
            _ => self.unfinished.clear(),
        }
    }
}
