//! Frees the keys of a removed replica that has missed a split.
//!
//! Such a replica gets no more entries, so it would keep the child's keys until it is retired. That
//! needs a leader of the parent, and until then the node could not vote in the child (SHARD-1).
//!
//! A majority, or the whole in-sync set, has persisted a finished split, so nobody needs the older
//! state. The replica discards it as it does before it installs a snapshot. It keeps its log, since
//! its removal may not be committed.

use atoll_api::KeyRange;
use atoll_base::NodeId;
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

    /// Whether the replica is removed, and others have the result of each finished split and merge.
    pub(crate) fn is_replaced(&self, turn: &TurnContext) -> bool {
        // A peer with a later epoch may have added this node again.
        !self.is_member(turn.config.node)
            && self.peer_epoch <= self.descriptor.epoch
            && self.incoming.is_none()
            && !self.leads()
            && self.has_other_copy(turn)
    }

    fn is_removed_before_split(&self, turn: &TurnContext) -> bool {
        let held = &self.held.range;
        if held.end == self.descriptor.end || !self.is_replaced(turn) {
            return false;
        }
        let is_behind = match &self.condition {
            ReplicaState::Serving(it) => it.shape_epoch() < self.descriptor.epoch,
            ReplicaState::Rebuilding { .. } => true,
            ReplicaState::Witness | ReplicaState::Quarantined { .. } => false,
        };
        let is_narrower = |range: KeyRange| range != *held && held.includes(&range);
        is_behind && self.range_after_finished_splits().is_some_and(is_narrower)
    }

    /// An unfinished split may still need this replica's state, so the keys of its child count.
    fn range_after_finished_splits(&self) -> Option<KeyRange> {
        let range = self.descriptor.range();
        let Some(child) = self.descriptor.child else { return Some(range) };
        let (known, keys) = self.reshaping.ordered_child.as_ref()?;
        (*known == child).then(|| KeyRange { end: keys.end.clone(), ..range })
    }

    /// With primary-backup or a witness, a single replica with data can finish a split. While its node
    /// is down, the older state may be all that a rescue could save.
    fn has_other_copy(&self, turn: &TurnContext) -> bool {
        let core = self.group.core();
        let is_up = |node: &NodeId| turn.peers.get(node) == Some(&true);
        if let Some(record) = core.in_sync() {
            return !record.nodes.contains(&core.id()) && record.nodes.iter().any(is_up);
        }
        let members = &self.descriptor.members;
        let applied = core.membership().members.values().copied();
        let mut roles = applied.chain(members.iter().map(|it| it.role));
        roles.all(|role| role != Role::Witness)
            || members.iter().any(|it| it.role == Role::Voter && is_up(&it.node))
    }
}
