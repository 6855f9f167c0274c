//! Replicas that vote and hold no data.
//!
//! A witness stores terms, votes and a log without command payloads. Two data replicas and a
//! witness thus tolerate the loss of any one node. A witness has no state machine, never leads, and
//! serves only status requests. It applies only configurations, and compacts its log up to the
//! applied position that it stores in the engine (`records`).
//!
//! Like any new member it does not vote until it receives a snapshot, which for a witness has no
//! chunks. The leader sends that before it gives the witness its vote (`members`). From then on the
//! witness denies its vote to candidates that lack entries it acknowledged.
//!
//! * **WITNESS-1** A witness's entries are never applied to data. A replica that switches between
//!   witness and data replica treats its log as lost and is rebuilt. The leader removes it before
//!   adding it again (`members`).
//! * **WITNESS-2** A replica's role comes from the configuration in its log, and from the
//!   descriptor only while it has none.

use atoll_base::{Code, Entry, EntryKind, Failure, LogIndex, NodeId, ShardId, injected_bug};
use atoll_raft::{Body, Membership, Message, Role};

use super::replica::{Replica, ReplicaState, not_leader};
use super::state::is_blank;
use crate::records;
use crate::turn::TurnContext;

impl Replica {
    /// The role of `node` in `membership`, or else in the descriptor (WITNESS-2).
    pub(crate) fn role_by(&self, membership: &Membership, node: NodeId) -> Role {
        membership.role(node).or_else(|| self.descriptor.role_of(node)).unwrap_or(Role::Learner)
    }

    /// The leader this replica reports. A replica of the catalog reports none unless it serves data
    /// and would notice a silent leader. Its node then reads the catalog from other nodes, which is
    /// how it learns of its own removal.
    pub(crate) fn reported_leader(&self, turn: &TurnContext) -> Option<NodeId> {
        let node = turn.config.node;
        let mut serves =
            matches!(self.condition, ReplicaState::Serving(_)) && !turn.is_disk_hanging();
        // It may have been removed and added again as a witness, and then gets only heartbeats.
        serves &= self.peer_epoch <= self.descriptor.epoch.next();
        // After a restart, the node's catalog may lack a removal that the stored descriptor has.
        serves &= self.leads() || self.descriptor.role_of(node).is_some();
        let core = self.group.core();
        let is_buggy = injected_bug!(CatalogHeardRebuilding);
        serves |= is_buggy && matches!(self.condition, ReplicaState::Rebuilding { .. });
        // Only a replica that may campaign has an election timer. A learner needs none once its
        // node's catalog has its role, because that node then reads the catalog remotely anyway.
        let is_known_learner = || {
            self.descriptor.role_of(node) == Some(Role::Learner)
                && core.membership().role(node) == Some(Role::Learner)
                && core.membership_index() <= self.applied
        };
        let stays_informed = || self.leads() || core.can_lead() || is_known_learner() || is_buggy;
        core.leader().filter(|_| self.shard() != ShardId::SYSTEM || serves && stays_informed())
    }

    /// Starts a rebuild if the replica's state does not match its role (WITNESS-1).
    pub(crate) fn follow_role(&mut self, turn: &mut TurnContext) {
        if let Some(reason) = self.role_mismatch(turn.config.node) {
            atoll_base::cov_mark!("a replica switched between witness and data replica");
            tracing::info!(shard = self.shard().0, reason, "replica is rebuilt for its new role");
            self.watches.end_all(turn);
            self.start_rebuild(reason, turn);
        }
    }

    /// Rebuilds a data replica whose entry at `index` has no payload: it missed its removal and its
    /// return as a witness (WITNESS-1).
    pub(crate) fn give_up_data(&mut self, index: LogIndex, turn: &mut TurnContext) {
        atoll_base::cov_mark!("a data replica received entries for a witness");
        let reason = format!("entry {index} has no payload: it was meant for a witness");
        tracing::warn!(shard = self.shard().0, reason, "replica is rebuilt for its new role");
        self.watches.end_all(turn);
        self.start_rebuild(reason, turn);
    }

    /// Rebuilds a data replica that is about to acknowledge entries as a new witness. It would
    /// otherwise get its vote first, and lose it again for the rebuild.
    pub(crate) fn prepare_as_witness(&mut self, message: &Message, turn: &mut TurnContext) {
        let Body::Append { prev_index, prev_term, entries, .. } = &message.body else { return };
        let core = self.group.core();
        // The descriptor may be old, but a blank entry that enters the log can never be applied.
        let is_stored = |entry: &Entry| {
            entry.index > core.commit()
                && core.term_at(entry.index) != Some(entry.term)
                && (*prev_index < core.commit() || core.term_at(*prev_index) == Some(*prev_term))
        };
        let is_described = || self.descriptor.role_of(turn.config.node) == Some(Role::Witness);
        if matches!(self.condition, ReplicaState::Serving(_))
            && message.term >= core.term()
            && let Some(blank) =
                entries.iter().find(|it| is_blank(it) && (is_described() || is_stored(it)))
        {
            self.give_up_data(blank.index, turn);
        }
    }

    /// Describes a mismatch between the replica's state and its role, if any.
    pub(crate) fn role_mismatch(&self, node: NodeId) -> Option<String> {
        let role = self.group.core().membership().role(node)?;
        match (&self.condition, role) {
            (ReplicaState::Serving(_), Role::Witness) => {
                Some("it held data and is to be a witness".to_owned())
            }
            (ReplicaState::Witness, Role::Voter | Role::Learner) => {
                Some("it was a witness and is to hold data".to_owned())
            }
            _ => None,
        }
    }

    /// Applies entries as a witness: stores only configurations and the applied position.
    pub(crate) fn witness_entries(&mut self, entries: &[Entry], turn: &mut TurnContext) {
        let shard = self.shard();
        for entry in entries.iter().filter(|e| e.kind == EntryKind::Membership) {
            records::put_membership(&mut turn.applied, shard, &entry.payload);
        }
        if let Some(last) = entries.last() {
            records::put_witness(&mut turn.applied, shard, last.index, last.term);
            self.applied = last.index;
        }
    }

    /// A witness can't read splits and merges in its log. Once its shard's range changes it holds
    /// no keys, so that other replicas of this node can have them.
    pub(crate) fn release_keys_as_witness(&mut self, turn: &mut TurnContext) {
        let range = &self.held.range;
        if matches!(self.condition, ReplicaState::Witness)
            && !range.is_empty()
            && *range != self.descriptor.range()
        {
            self.held = self.held.emptied();
            records::put_held(&mut turn.applied, self.shard(), &self.held);
            turn.described.push(self.descriptor.clone());
        }
    }

    /// The error that a witness returns to requests for data.
    pub(crate) fn refuse_as_witness(&self, node: NodeId) -> Failure {
        let (shard, leader) = (self.shard(), self.group.core().leader());
        let Some(leader) = leader else { return not_leader(shard, None) };
        let text = format!(
            "node {node} is a witness of shard {shard} and holds no data, ask node {leader}, \
             which leads"
        );
        Failure::new(Code::NotLeader, text).with_leader(Some(leader))
    }
}
