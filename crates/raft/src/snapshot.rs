//! Snapshots, for followers behind the compacted log (thesis 5) and for damaged replicas.
//!
//! The core decides when a snapshot is needed and whether it may be installed. The driver creates
//! and transfers it. A follower in the *snapshot* state gets heartbeats but no appends, until the
//! driver reports the outcome or the follower acknowledges an index within the log.
//!
//! During an installation the replica has no state machine. It still appends and votes, since its
//! log is intact, but can't lead. If the installation is interrupted, it requests another snapshot.
//! A log that contains the snapshot's last entry is kept, so no acknowledged entry is dropped. For
//! replicas that lost entries, see `log_loss`.

use atoll_base::{LogIndex, NodeId, Term};

use crate::core::{CoreRole, RaftCore, StepContext};
use crate::history::History;
use crate::membership::Membership;
use crate::message::{Body, Message};
use crate::progress::SendState;
use crate::state::StateHealth;

impl RaftCore {
    pub(crate) fn want_snapshot(&mut self, t: &mut StepContext<'_>, at: usize) {
        let progress = &mut self.progress[at].1;
        progress.become_snapshot();
        // An interim leader has no state to make a snapshot from.
        if self.interim {
            return;
        }
        self.counters.snapshots_wanted += 1;
        t.out.snapshots_wanted.push(self.progress[at].0);
    }

    /// Builds the offer of a snapshot at `index`, to send once its chunks can be fetched. Returns
    /// `None` unless this core is the leader and `index` is in `first_index() - 1..=applied()`.
    #[must_use]
    pub fn snapshot_message(&self, to: NodeId, index: LogIndex) -> Option<Message> {
        if self.role != CoreRole::Leader || self.interim || index > self.applied {
            return None;
        }
        let term = self.log.term(index)?;
        let membership = self.history.at(index)?.clone();
        Some(self.message(to, Body::Snapshot { index, term, membership }))
    }

    pub(crate) fn on_snapshot(
        &mut self,
        t: &mut StepContext<'_>,
        from: NodeId,
        index: LogIndex,
        term: Term,
        membership: Membership,
    ) {
        if !self.accept_leader(t, from) {
            return;
        }
        if self.accepts_snapshot(index, term) {
            t.out.snapshot_offered = Some((from, index, term, membership));
            return;
        }
        // The log already covers the snapshot.
        atoll_base::cov_mark!("a snapshot was offered that is here already");
        self.commit_to(index);
        self.verified = self.verified.max(index);
        self.acknowledge(t, from);
        if self.state == StateHealth::Lost {
            // The log begins after the snapshot, so this replica needs a later one. Without this
            // refusal the leader would keep offering the old one, and the replica would stay
            // without state.
            let log_generation = self.log_generation;
            self.send(t, from, Body::SnapshotReply { index, installed: false, log_generation });
        }
    }

    /// Whether an offered snapshot is still needed. Check this before replacing any state.
    #[must_use]
    pub fn accepts_snapshot(&self, index: LogIndex, term: Term) -> bool {
        match (self.log_is_lost, self.state) {
            // Any snapshot will do: recovery continues until appends supply the rest.
            (true, _) => true,
            // The intact log must contain the snapshot's last entry, or be superseded by it.
            (_, StateHealth::Lost) => self.holds(index, term) || index > self.commit,
            // With its state intact, it needs a snapshot only for entries that its log lacks.
            _ => index > self.commit && !self.holds(index, term),
        }
    }

    /// Whether installing this snapshot discards the log. A log that contains the snapshot's last
    /// entry is kept, because later entries may be acknowledged (paper, figure 13, step 6).
    #[must_use]
    pub fn snapshot_replaces_log(&self, index: LogIndex, term: Term) -> bool {
        let keeps_log = !self.log_is_lost && self.holds(index, term);
        self.accepts_snapshot(index, term) && !keeps_log
    }

    fn holds(&self, index: LogIndex, term: Term) -> bool {
        self.log.term(index) == Some(term)
    }

    /// Stops leading and serving reads while the driver replaces the state.
    pub(crate) fn begin_install(&mut self, t: &mut StepContext<'_>) {
        if !self.has_state() {
            return;
        }
        self.state = StateHealth::Installing;
        if self.role == CoreRole::Follower {
            self.fail_forwarded_reads(t);
        } else {
            self.become_follower(t, self.term, None);
        }
    }

    pub(crate) fn on_snapshot_installed(
        &mut self,
        t: &mut StepContext<'_>,
        index: LogIndex,
        term: Term,
        membership: Membership,
    ) {
        if self.interim {
            self.become_follower(t, self.term, None);
        }
        if !self.accepts_snapshot(index, term) {
            return self.on_snapshot_overtaken(t, index);
        }
        self.counters.snapshots_installed += 1;
        if term > self.term {
            // The snapshot was fetched before a restart, and its term had not become durable.
            self.become_follower(t, term, None);
        }
        if self.snapshot_replaces_log(index, term) {
            self.log.reset(index, term);
            self.history = History::new(index, membership);
            self.writes.forget();
            // The driver logs the new start in this write, and acknowledgements wait for it
            // (RAFT-8). Otherwise a backup could join the in-sync set while its durable log still
            // ends before the snapshot.
            self.open_write(t);
            self.commit = index;
            self.verified = index;
            self.acknowledged = index;
        } else {
            self.history.initialize(index, membership);
            self.commit_to(index);
            self.verified = self.verified.max(index);
        }
        self.log_is_lost = false;
        self.state = StateHealth::Intact;
        self.apply_limit = index;
        self.applied = index;
        self.recovery.installed = self.leader.map(|_| index);
        self.maybe_finish_recovery(t);
        self.report_installed(t);
    }

    /// Reports an installed snapshot to the leader, unless recovery must withhold that index.
    pub(crate) fn report_installed(&mut self, t: &mut StepContext<'_>) {
        let (Some(index), Some(leader)) = (self.recovery.installed, self.leader) else {
            return;
        };
        // A `SnapshotReply` with index 0 would mean that the state is lost.
        if index == LogIndex::ZERO {
            self.recovery.installed = None;
            return self.acknowledge(t, leader);
        }
        if !self.must_withhold_ack(index) {
            self.recovery.installed = None;
            let log_generation = self.log_generation;
            let reply = Body::SnapshotReply { index, installed: true, log_generation };
            self.send_after(t, leader, reply);
        }
    }

    /// Handles a snapshot that the log overtook during its installation. The log is kept, since its
    /// later entries may be acknowledged. The snapshot's index counts as committed and applied.
    fn on_snapshot_overtaken(&mut self, t: &mut StepContext<'_>, index: LogIndex) {
        if self.is_damaged() {
            return;
        }
        atoll_base::cov_mark!("the log overtook a snapshot while it was installed");
        self.state = StateHealth::Intact;
        self.commit_to(index);
        self.apply_limit = self.apply_limit.max(index);
        self.applied = self.applied.max(index);
        self.verified = self.verified.max(index);
        if let Some(leader) = self.leader {
            self.acknowledge(t, leader);
        }
    }

    pub(crate) fn on_snapshot_sent(
        &mut self,
        t: &mut StepContext<'_>,
        to: NodeId,
        index: LogIndex,
        ok: bool,
    ) {
        let Some(at) = self.follower(to) else { return };
        let progress = &mut self.progress[at].1;
        // If the follower still has no state, it repeats its request.
        progress.snapshot_requested = false;
        if progress.state != SendState::Snapshot {
            return;
        }
        if !ok {
            atoll_base::cov_mark!("a snapshot's sending was given up");
        }
        let next = if ok { index.next() } else { progress.matched.next() };
        progress.become_probe(next);
        // The installation takes time, so probe only after the next heartbeat.
        progress.state = SendState::Probe { waiting: true };
        progress.probe_at = t.now.after(self.config.heartbeat_interval);
    }

    pub(crate) fn on_snapshot_reply(
        &mut self,
        t: &mut StepContext<'_>,
        from: NodeId,
        (index, installed): (LogIndex, bool),
        log_generation: u64,
    ) {
        // With index 0, a follower that has lost its state asks for a snapshot.
        if index == LogIndex::ZERO {
            return self.on_state_lost(t, from);
        }
        if installed {
            if let Some(at) = self.follower(from) {
                self.progress[at].1.clear_stateless();
            }
            self.on_append_reply(t, from, index, log_generation);
            // If the log was compacted past the snapshot meanwhile, send another one. A delayed
            // duplicate of the response has an older index and is ignored.
            if let Some(at) = self.follower(from)
                && self.progress[at].1.state == SendState::Snapshot
                && self.progress[at].1.matched == index
            {
                atoll_base::cov_mark!("the log was cut beyond a snapshot while it was installed");
                self.want_snapshot(t, at);
            }
            return;
        }
        let Some(at) = self.follower(from) else { return };
        let progress = &mut self.progress[at].1;
        progress.last_contact = t.now;
        // The follower has refused the snapshot as too old. A later one may need entries that can't
        // commit without this follower, so appends must continue.
        if progress.state == SendState::Snapshot {
            let next = progress.matched.next();
            progress.become_probe(next);
            self.send_appends(t, at);
        }
    }

    /// Requests a snapshot for a follower that lost its state. Its log is intact, so its
    /// acknowledgements stay valid and appends continue.
    fn on_state_lost(&mut self, t: &mut StepContext<'_>, from: NodeId) {
        let Some(at) = self.follower(from) else { return };
        let progress = &mut self.progress[at].1;
        progress.last_contact = t.now;
        progress.is_stateless = true;
        let is_snapshot_under_way =
            progress.state == SendState::Snapshot || progress.snapshot_requested;
        if !is_snapshot_under_way && !self.interim {
            progress.snapshot_requested = true;
            t.out.snapshots_wanted.push(from);
        }
        // This request is the follower's only response to a heartbeat, so lost appends are repeated
        // here. If commits need its acknowledgements, one lost append would otherwise stop them for
        // the whole copy. An append from before the log would only ask for the snapshot again.
        if progress.next >= self.log.first() {
            self.repeat_lost_append(t, at);
        }
    }

    /// Marks the state as lost. The replica still appends and votes: otherwise a leader that
    /// crashes while sending snapshots could leave the group without a quorum.
    pub(crate) fn lose_state(&mut self, t: &mut StepContext<'_>) {
        if self.state != StateHealth::Lost {
            self.state = StateHealth::Lost;
            self.become_follower(t, self.term, None);
        }
    }
}
