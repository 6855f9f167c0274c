//! Primary-backup: a second mode of the core, which survives `f` failures with `f + 1` replicas.
//!
//! Raft elects its leader and commits by majority. In this mode an external compare-and-set
//! register, the [`InSyncRecord`], names the primary and the *in-sync set*, and an entry is
//! committed when the whole set has it (PacificA, MSR-TR-2008-25; Kafka's ISR). Appends, log
//! repair, flow control and snapshots are Raft's. Configuration entries determine only which
//! replicas receive the log.
//!
//! ```text
//!   core ── Output::in_sync: "replace revision 7 by this" ──> register
//!   core <── Input::InSync: the record, late, repeated or with gaps ──'
//! ```
//!
//! A request gets no response. It is repeated until a newer record arrives, which either carries the
//! request's id or makes the request fail for good. Until then the primary *requires* the replicas
//! of both the record and the request, so a lost or late request needs no special case.
//!
//! # Invariants
//! - PRIMARY-1 Every replica in the record has every committed entry, or knows that it lost some.
//! - PRIMARY-2 A term has one primary, in one run of its process.
//! - PRIMARY-3 Once a primary serves, no earlier one commits a new entry or confirms a new read: it
//!   requires a replica that is in a later term.
//!
//! `backups` is the primary's side, `takeover` the backups'.

mod backups;
mod takeover;

use std::collections::BTreeSet;

use atoll_base::{InSyncRecord, NodeId, Term, injected_bug};

use crate::core::{CoreRole, RaftCore, StepContext};
use crate::message::{Body, Message};
use crate::quorum::LogLoss;
use crate::state::Pending;

impl RaftCore {
    /// The newest record that this core received; `None` in a Raft group.
    #[must_use]
    pub fn in_sync(&self) -> Option<&InSyncRecord> {
        self.config.primary_backup.then_some(&self.primary_backup.record)
    }

    /// Whether `node` belongs to a primary-backup group and is outside its in-sync set.
    #[must_use]
    pub fn is_out_of_sync(&self, node: NodeId) -> bool {
        self.in_sync().is_some_and(|record| !record.nodes.contains(&node))
    }

    /// The only in-sync replica, if that is another one and this core has no contact with it.
    #[must_use]
    pub fn awaited_replica(&self) -> Option<NodeId> {
        let nodes = &self.in_sync()?.nodes;
        let only = nodes.first().copied().filter(|it| nodes.len() == 1 && *it != self.config.id)?;
        self.leader.is_none_or(|leader| self.down.contains(&leader)).then_some(only)
    }

    /// Whether `message` comes from a primary that was recovered by force after this log was
    /// written. The log may hold committed entries that the recovery discarded: the driver must
    /// step [`Input::Damaged`](crate::Input::Damaged) before the message.
    #[must_use]
    pub fn is_superseded_by(&self, message: &Message) -> bool {
        self.config.primary_backup
            && !self.log_is_lost
            && message.term >= self.term
            && message.term.recoveries() > self.log.last_term().recoveries()
            && matches!(
                message.body,
                Body::Append { .. }
                    | Body::Heartbeat { .. }
                    | Body::Snapshot { .. }
                    | Body::Quiesce { .. }
            )
    }

    pub(crate) fn on_in_sync(&mut self, t: &mut StepContext<'_>, record: InSyncRecord) {
        let (id, state) = (self.config.id, &mut self.primary_backup);
        if !self.config.primary_backup || record.revision <= state.record.revision {
            return;
        }
        let (term, primary) = (record.term, record.primary);
        let pending = state.pending.take();
        let is_own =
            primary == Some(id) && pending.is_some_and(|it| it.record.request == record.request);
        if is_own {
            state.succeeded = state.requests;
        }
        let is_survivor = primary.is_none()
            && term.recoveries() > self.term.recoveries()
            && record.nodes.contains(&id);
        state.record = record;
        if is_survivor && !self.log_is_lost {
            // The operator accepted the loss of whatever this replica lacks.
            self.log_loss = LogLoss::None;
        }
        if self.role == CoreRole::Leader && term == self.term {
            if is_own {
                self.primary_backup.unproved_terms = 0;
            }
            return self.on_set_changed(t);
        }
        // PRIMARY-2: a record that names this node may be the work of an earlier run, which may
        // have sent entries that this disk lost.
        let is_appointed = is_own || primary == Some(id) && injected_bug!(OldTermContinued);
        if is_appointed && term >= self.term && self.can_lead() {
            return self.become_primary(t, term);
        }
        if term > self.term {
            // The record may be old: only a primary that is replaced passes it on as a hint.
            let hint = primary.filter(|node| *node != id && self.is_leader());
            self.become_follower(t, term, hint);
            // A hint does not show that the new primary knows of its appointment.
            self.note_election_step(term, t.now);
        } else if self.role != CoreRole::Leader {
            self.resume_takeover(t);
        }
    }

    /// Requests that this replica be the primary of `term` with these `nodes` in sync.
    fn request_record(&mut self, t: &mut StepContext<'_>, term: Term, nodes: BTreeSet<NodeId>) {
        let state = &mut self.primary_backup;
        let (primary, request) = (Some(self.config.id), self.rng.next_u64());
        let record = InSyncRecord { term, primary, nodes, request, ..state.record };
        t.out.in_sync = Some(record.clone());
        state.pending = Some(Pending { record, since: t.now });
        state.requests += 1;
    }
}
