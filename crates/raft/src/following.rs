//! Log replication on a follower: appends, acknowledgements and heartbeats.
//!
//! An acknowledgement guarantees that the log up to an index is durable *and* matches the leader's,
//! so it waits for the write (RAFT-8). An append without new entries is acknowledged up to the
//! durable index. The rest follows when its write completes, even if an earlier leader caused that
//! write. A recovering replica withholds the acknowledgement that ends its recovery until that fact
//! is durable too.

use atoll_base::{Entry, EntryKind, LogIndex, NodeId, Term, Time};

use crate::config::injected_bug;
use crate::core::{CoreRole, RaftCore, StepContext};
use crate::membership::Membership;
use crate::message::Body;

impl RaftCore {
    /// When this replica last heard from a leader. `None` if it never has, or if the leader's node
    /// is reported down.
    #[must_use]
    pub fn last_contact(&self) -> Option<Time> {
        self.last_contact
    }

    /// Whether the completion of a pending write may have an effect at once: on the commit index,
    /// on what can be applied, or as a message. If not, the driver may report it with a later input.
    #[must_use]
    pub fn awaits_write(&self) -> bool {
        match self.role {
            CoreRole::Follower => self.commit > self.durable() || self.verified > self.acknowledged,
            CoreRole::Leader => {
                self.is_quorum_of(|_| false)
                    || self
                        .progress
                        .iter()
                        .any(|(_, it)| it.is_witness || it.matched > self.durable())
            }
            CoreRole::PreCandidate | CoreRole::Candidate => true,
        }
    }

    /// Accepts `from` as the leader of this term and resets the election timer. Returns `false` if
    /// this core is itself the leader, which only a faulty peer can cause.
    pub(crate) fn accept_leader(&mut self, t: &mut StepContext<'_>, from: NodeId) -> bool {
        if self.role == CoreRole::Leader {
            return false;
        }
        // A backup without a primary may have drawn a timeout of zero.
        if self.role != CoreRole::Follower || self.config.primary_backup && self.leader.is_none() {
            self.become_follower(t, self.term, Some(from));
        }
        self.follow(t, Some(from));
        self.interim = false;
        self.last_contact = Some(t.now);
        self.election_deadline = self.election_deadline.map(|_| t.now.after(self.timeout));
        true
    }

    pub(crate) fn on_append(
        &mut self,
        t: &mut StepContext<'_>,
        from: NodeId,
        prev: (LogIndex, Term),
        commit: LogIndex,
        mut entries: Vec<Entry>,
    ) {
        if !self.accept_leader(t, from) || !is_sequence(prev, self.term, &entries) {
            return;
        }
        let (mut prev_index, mut prev_term) = prev;
        // Skip committed entries. They match every later leader's log (RAFT-4), and their terms may
        // be compacted.
        if prev_index < self.commit {
            let skip = (self.commit.0 - prev_index.0) as usize;
            if skip > entries.len() {
                atoll_base::cov_mark!("an append held only what is committed here");
                self.verified = self.verified.max(self.commit);
                return self.acknowledge(t, from);
            }
            entries.drain(..skip);
            prev_index = self.commit;
            prev_term = self.log.term(self.commit).expect("the commit index is in the log");
        }
        if self.log.term(prev_index) != Some(prev_term) && !injected_bug!(self.config, NoPrevCheck)
        {
            atoll_base::cov_mark!("an append did not follow the log");
            if prev_index <= self.recovery.counted {
                self.on_acknowledgement_forgotten();
            }
            return self.reject(t, from, prev_index, prev_term);
        }
        if prev_index > self.log.last() {
            return;
        }
        let end = prev_index.plus(entries.len() as u64);
        let known = entries.iter().take_while(|e| self.log.term(e.index) == Some(e.term)).count();
        if known < entries.len() {
            entries.drain(..known);
            let Some(memberships) = memberships(&entries) else { return };
            self.append(t, entries, memberships);
        } else if injected_bug!(self.config, TruncateOnShortAppend) && end < self.log.last() {
            self.log.truncate(end.next().max(self.log.first()));
        }
        self.verified = self.verified.max(end);
        self.commit_to(commit.min(end));
        self.acknowledge(t, from);
    }

    fn reject(&self, t: &mut StepContext<'_>, to: NodeId, prev_index: LogIndex, prev_term: Term) {
        // Hint at the last entry that can match (thesis 3.5). `on_append_reject` has an example.
        let conflict_index = self.log.last_at_most(prev_index, prev_term);
        let conflict_term = self.log.term(conflict_index).unwrap_or(Term::ZERO);
        self.send(t, to, Body::AppendReject { prev_index, conflict_index, conflict_term });
    }

    /// Acknowledges this step's entries once they are durable or, if there are none, the durable
    /// part of the matching log.
    pub(crate) fn acknowledge(&mut self, t: &mut StepContext<'_>, to: NodeId) {
        if injected_bug!(self.config, AckUnwritten) {
            let (matched, log_generation) = (self.verified, self.log_generation);
            return self.send(t, to, Body::AppendReply { matched, log_generation });
        }
        let writes = t.out.write.as_ref().is_some_and(|w| !w.entries.is_empty());
        let matched = if writes { self.verified } else { self.verified.min(self.durable()) };
        if self.must_withhold_ack(matched) {
            self.report_loss(t, to);
            return;
        }
        self.acknowledged = self.acknowledged.max(matched);
        let log_generation = self.log_generation;
        self.send_after(t, to, Body::AppendReply { matched, log_generation });
    }

    /// Acknowledges durable entries that no earlier acknowledgement covered.
    pub(crate) fn acknowledge_written(&mut self, t: &mut StepContext<'_>) {
        let matched = self.verified.min(self.durable());
        let Some(leader) = self.leader else { return };
        let has_advanced = matched > self.acknowledged && !self.must_withhold_ack(matched);
        if self.role == CoreRole::Follower && has_advanced {
            self.acknowledged = matched;
            let log_generation = self.log_generation;
            self.send_after(t, leader, Body::AppendReply { matched, log_generation });
        }
    }

    pub(crate) fn commit_to(&mut self, index: LogIndex) {
        self.commit = self.commit.max(index.min(self.log.last()));
    }

    pub(crate) fn on_heartbeat(
        &mut self,
        t: &mut StepContext<'_>,
        from: NodeId,
        commit: LogIndex,
        round: u64,
    ) {
        if !self.accept_leader(t, from) {
            return;
        }
        self.check_acknowledged(commit);
        // Entries of earlier terms may be ones that a lost write had replaced.
        let is_matched = self.log.last_term() == self.term
            || commit <= self.verified
            || atoll_base::injected_bug!(LostWritesUnnoticed);
        self.commit_to(if is_matched { commit } else { self.verified });
        if round > 0 && !self.report_loss(t, from) {
            self.send(t, from, Body::HeartbeatReply { round });
        }
    }
}

/// Whether `entries` follow `prev` without gaps, with non-decreasing terms up to `leader_term`.
fn is_sequence(prev: (LogIndex, Term), leader_term: Term, entries: &[Entry]) -> bool {
    let (mut index, mut term) = prev;
    entries.iter().all(|e| {
        let fits = e.index == index.next() && e.term >= term;
        (index, term) = (e.index, e.term);
        fits
    }) && term <= leader_term
}

/// The configurations among `entries`; `None` when one can't be read.
fn memberships(entries: &[Entry]) -> Option<Vec<(LogIndex, Membership)>> {
    let carrying = entries.iter().filter(|e| e.kind == EntryKind::Membership);
    carrying.map(|e| Some((e.index, Membership::decode(&e.payload).ok()?))).collect()
}
