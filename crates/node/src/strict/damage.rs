//! What a replica does when it can't read a value.
//!
//! If another voter has the shard, the driver replaces the replica before the error arrives here
//! ([`has_other_voter`](crate::records::has_other_voter)). That leaves three cases:
//!
//! | replica | what it does |
//! |---|---|
//! | the only one with data | It gives the value up when a command meets it. |
//! | the sender of a first snapshot | It gives the value up for itself and for the receiver. |
//! | beside a learner with data | It waits, since the learner would apply the entry differently. |
//!
//! It also waits after an error that is no damage, such as too many open files.

use std::time::Duration;

use atoll_base::{Feature, LogIndex, NodeId, injected_bug};
use atoll_raft::Role;
use atoll_state_machine::{MachineError, StateMachine};
use atoll_storage::EngineError;
use atoll_storage::engine::{DamagedValue, is_placeholder};

use super::replica::{Replica, ReplicaState};
use crate::error_text::text_of;
use crate::turn::TurnContext;

/// How soon an entry is applied again after a failed read.
const READ_RETRY_PAUSE: Duration = Duration::from_millis(500);

impl Replica {
    /// The other members that hold data, or are about to.
    fn data_peers(&self) -> impl Iterator<Item = NodeId> {
        let core = self.group.core();
        let membership = core.membership();
        let members = membership.members.iter().chain(membership.outgoing.iter().flatten());
        let with_data = members.filter(|(_, role)| **role != Role::Witness);
        with_data.map(|(node, _)| *node).filter(move |node| *node != core.id())
    }

    /// Whether commands may treat a damaged value as lost (DAMAGE-6).
    pub(super) fn may_give_up_values(&self, turn: &TurnContext) -> bool {
        let core = self.group.core();
        turn.format.has(Feature::DamagedValues)
            && core.membership().can_lead(core.id())
            && self.data_peers().next().is_none()
            && !injected_bug!(DamagedValueStopsReplica)
    }

    /// Returns to the state before a batch in which a read has failed, and applies it again later.
    pub(super) fn retry_apply(
        &mut self,
        error: &MachineError,
        turn: &TurnContext,
    ) -> Result<(), MachineError> {
        let Some(limits) = self.state_machine().map(|it| it.limits().clone()) else {
            return Ok(());
        };
        if self.read_retry_at.replace(turn.now.after(READ_RETRY_PAUSE)).is_none() {
            let error = text_of(error);
            tracing::warn!(
                shard = self.shard().0,
                error,
                "replica waits until it can read a value"
            );
        }
        let (shard, keyspace) = (self.shard(), self.held.keyspace);
        let reopened =
            StateMachine::open(shard, keyspace, self.key_range(), limits, &*turn.engine)?;
        self.condition = ReplicaState::Serving(Box::new(reopened));
        Ok(())
    }

    /// Gives up the damaged values for which chunks to `to` have placeholders.
    ///
    /// # Errors
    /// Why the chunks must not be sent.
    pub(crate) fn give_up_sent_values(
        &self,
        to: NodeId,
        values: Vec<DamagedValue>,
        turn: &mut TurnContext,
    ) -> Result<(), String> {
        let Some(first) = values.first() else { return Ok(()) };
        let progress = self.group.core().progress();
        let has_state =
            |node| progress.iter().any(|(id, it)| *id == node && it.matched > LogIndex::ZERO);
        let mut others = self.data_peers().filter(|node| *node != to);
        if !turn.format.has(Feature::DamagedValues) || others.any(has_state) {
            return Err(format!("a value is damaged: {}", first.reason));
        }
        let mut lost = Vec::new();
        for value in &values {
            match turn.engine.get(value.tree, &value.key) {
                Err(EngineError::DamagedValue(now)) if now.head.bytes == value.head.bytes => {
                    lost.push(value);
                }
                Ok(Some(stored)) if is_placeholder(&stored) => {}
                _ => return Err(format!("a value has changed since its error: {}", value.reason)),
            }
        }
        for value in lost {
            turn.applied.put(value.tree, value.key.clone(), value.placeholder());
            turn.wants_persist = true;
        }
        Ok(())
    }
}
