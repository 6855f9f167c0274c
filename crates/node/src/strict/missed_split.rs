//! Frees the keys of a removed replica that has missed a split.
//!
//! Such a replica gets no more entries, so it would keep the child's keys until it is retired. That
//! needs a leader of the parent, and until then the node could not vote in the child (SHARD-1).
//!
//! A majority has persisted a finished split. In a Raft shard without witnesses that is at least two
//! other copies, so nobody needs the older state. The replica discards it as it does before it installs
//! a snapshot. It keeps its log, since its removal may not be committed.

use atoll_cluster::Protocol;
use atoll_raft::Role;
use atoll_state_machine::SnapshotWriter;

use super::replica::{Replica, ReplicaState};
use crate::turn::TurnContext;

impl Replica {
    /// Takes one step of the deletion. Call this after the turn's engine write. Returns whether
    /// more remain.
    pub(super) fn discard_state_before_split(&mut self, turn: &mut TurnContext) -> bool {
        let (shard, engine) = (self.shard(), turn.engine.clone());
        let written = match &mut self.reshaping.discarding {
            Some(writer) => match writer.clear(engine.as_ref()) {
                Ok(Some(batch)) => engine.write(batch).map_err(|it| it.to_string()),
                Ok(None) => {
                    atoll_base::cov_mark!("a removed replica gave up the keys of a missed split");
                    self.reshaping.discarding = None;
                    turn.described.push(self.descriptor.clone());
                    self.record_range(self.held.emptied().range, turn)
                }
                Err(error) => Err(error.to_string()),
            },
            None => {
                if !self.is_removed_before_split(turn) {
                    return false;
                }
                let mut writer = SnapshotWriter::new(shard, self.held.keyspace, self.key_range());
                engine.write(writer.begin()).map_err(|it| it.to_string()).map(|()| {
                    self.reshaping.discarding = Some(Box::new(writer));
                    self.state_lost("it was removed, and has missed a split".to_owned(), turn);
                })
            }
        };
        if let Err(reason) = &written {
            // A later turn starts over.
            tracing::warn!(shard = shard.0, reason, "keys of a missed split can't be deleted");
            self.reshaping.discarding = None;
        }
        written.is_ok()
    }

    fn is_removed_before_split(&self, turn: &TurnContext) -> bool {
        let descriptor = &self.descriptor;
        if self.held.range.end == descriptor.end || self.is_member(turn.config.node) {
            return false;
        }
        let is_behind = match &self.condition {
            ReplicaState::Serving(state_machine) => state_machine.shape_epoch() < descriptor.epoch,
            ReplicaState::Rebuilding { .. } => true,
            ReplicaState::Witness | ReplicaState::Quarantined { .. } => false,
        };
        // A peer with a later epoch may have added this node again.
        is_behind
            && self.peer_epoch <= descriptor.epoch
            && self.held.range.includes(&descriptor.range())
            && descriptor.child.is_none()
            && self.has_only_data_voters()
            && self.incoming.is_none()
            && !self.leads()
    }

    /// Whether a majority of the shard is at least two replicas with data.
    fn has_only_data_voters(&self) -> bool {
        let applied = self.group.core().membership().members.values().copied();
        let mut roles = applied.chain(self.descriptor.members.iter().map(|it| it.role));
        self.descriptor.protocol == Protocol::Raft && roles.all(|role| role != Role::Witness)
    }
}
