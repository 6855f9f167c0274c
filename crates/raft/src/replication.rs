//! Log replication on the leader: proposals, appends and the commit index.
//!
//! Appends are sent before the leader's own write is durable (thesis 10.2.1), so the leader counts
//! itself only up to its durable index. They are pipelined within a window per follower (thesis
//! 10.2). An entry of the leader's term commits when it is durable on a majority (thesis 3.6.2). An
//! idle follower is notified of a new commit index at once; a busy one gets it with the next
//! append. `coalesce` omits more of these messages.

use atoll_base::{Entry, EntryKind, LogIndex, NodeId, Role, Term, Time};
use bytes::Bytes;

use crate::config::injected_bug;
use crate::core::{CoreRole, RaftCore, StepContext};
use crate::knobs;
use crate::membership::Membership;
use crate::message::Body;
use crate::output::ProposalOutcome;
use crate::progress::{Progress, SendState};
use crate::quorum::{self, LogLoss};
use crate::reader::ReadError;

impl RaftCore {
    pub(crate) fn on_propose(&mut self, t: &mut StepContext<'_>, payloads: Vec<Bytes>) {
        t.out.proposal = Some(self.propose(t, payloads));
    }

    fn propose(&mut self, t: &mut StepContext<'_>, payloads: Vec<Bytes>) -> ProposalOutcome {
        if self.role != CoreRole::Leader {
            return ProposalOutcome::NotLeader { leader: self.leader };
        }
        let bytes: usize = payloads.iter().map(|p| p.len() + ENTRY_OVERHEAD).sum();
        // Without uncommitted entries any proposal is accepted, even one above the limit.
        let is_full = self.proposed_bytes > 0
            && self.proposed_bytes + bytes > self.config.uncommitted_bytes_max;
        // An interim leader only passes its log on. During a transfer the log must not grow, so
        // that the target can catch up (thesis 3.10).
        if is_full || self.interim || self.transfer.is_some() {
            atoll_base::cov_mark!("a proposal was refused");
            self.counters.proposals_refused += 1;
            return ProposalOutcome::Refused;
        }
        self.wake(t);
        let first = self.log.last().next();
        self.append_own(t, EntryKind::Commands, payloads, Vec::new());
        ProposalOutcome::Appended { term: self.term, first }
    }

    /// Appends entries in this leader's term and sends them to the followers.
    pub(crate) fn append_own(
        &mut self,
        t: &mut StepContext<'_>,
        kind: EntryKind,
        payloads: Vec<Bytes>,
        memberships: Vec<(LogIndex, Membership)>,
    ) {
        let term = self.term;
        let mut index = self.log.last();
        let mut bytes = 0;
        let mut entries = Vec::with_capacity(payloads.len());
        for payload in payloads {
            index = index.next();
            let entry = Entry { term, index, kind, payload };
            bytes += entry.cost();
            entries.push(entry);
        }
        if entries.is_empty() {
            return;
        }
        self.append(t, entries, memberships);
        self.proposed.push_back((index, bytes));
        self.proposed_bytes += bytes;
        for at in 0..self.progress.len() {
            self.send_appends(t, at);
        }
    }

    /// Makes every follower begin a term with [`Progress::is_replay_limited`].
    pub fn limit_replays(&mut self) {
        self.limits_replays = true;
    }

    /// Sets [`Progress::is_replay_limited`] of a follower, for this term.
    pub fn limit_replay(&mut self, node: NodeId, is_limited: bool) {
        if let Some(at) = self.follower(node) {
            self.progress[at].1.is_replay_limited = is_limited;
        }
    }

    /// Sends missing entries to the follower at `at`, as far as its window allows.
    pub(crate) fn send_appends(&mut self, t: &mut StepContext<'_>, at: usize) {
        loop {
            // A failed log read makes the leader step down, which clears `progress`.
            let Some((_, progress)) = self.progress.get(at) else { return };
            // A replay sends committed entries that have to be read from the disk.
            let is_replay = || progress.next < self.log.first_cached().min(self.commit.next());
            let is_exempt = progress.is_witness || self.interim;
            let is_limited = progress.is_replay_limited && !is_exempt && is_replay();
            let limit = if is_limited { knobs::limited_replay_bytes() } else { usize::MAX };
            let bytes_max = self.config.append_bytes_max.min(limit);
            match progress.state {
                SendState::Replicate if is_limited && !progress.window.is_empty() => return,
                SendState::Snapshot | SendState::Probe { waiting: true } => return,
                SendState::Probe { waiting: false } => {
                    if self.send_append(t, at, bytes_max) {
                        self.progress[at].1.state = SendState::Probe { waiting: true };
                    }
                    return;
                }
                SendState::Replicate => {
                    let has_sent_all = progress.next > self.sendable(self.progress[at].0);
                    let messages_max = self.config.inflight_messages_max;
                    let inflight_bytes_max = self.config.inflight_bytes_max;
                    if has_sent_all || progress.window.is_full(messages_max, inflight_bytes_max) {
                        return;
                    }
                    if !self.send_append(t, at, bytes_max) {
                        return;
                    }
                }
            }
        }
    }

    /// Sends one append of at most `bytes_max`; 0 sends an empty one. Returns `false` if the
    /// follower needs a snapshot or the log can't be read.
    fn send_append(&mut self, t: &mut StepContext<'_>, at: usize, bytes_max: usize) -> bool {
        let node = self.progress[at].0;
        let next = self.progress[at].1.next;
        let limit = self.sendable(node);
        let prev_index = next.prev();
        let Some(prev_term) = self.log.term(prev_index) else {
            atoll_base::cov_mark!("a follower needs what came before the log");
            self.want_snapshot(t, at);
            return false;
        };
        let mut entries = Vec::new();
        let mut bytes = 0;
        if bytes_max > 0 {
            match self.log.entries(next, bytes_max, t.log, &mut entries) {
                Ok(cost) => bytes = cost,
                Err(ReadError::Compacted { .. }) => {
                    atoll_base::cov_mark!("a follower needs entries that the log has cut");
                    self.want_snapshot(t, at);
                    return false;
                }
                Err(ReadError::Damaged { .. }) => {
                    atoll_base::cov_mark!("a leader met damage in its own log");
                    self.become_damaged(t, LogLoss::Entries);
                    return false;
                }
            }
        }
        if self.is_witness(node) {
            entries.truncate((limit.0 + 1).saturating_sub(next.0) as usize);
            strip(&mut entries);
            bytes = entries.iter().map(Entry::cost).sum();
        }
        let end = entries.last().map_or(prev_index, |e| e.index);
        let progress = &mut self.progress[at].1;
        // The follower commits no further than this append shows its log to match.
        progress.commit_sent = progress.commit_sent.max(self.commit.min(end));
        progress.probe_at = t.now.after(self.config.heartbeat_interval);
        if progress.state == SendState::Replicate && end > prev_index {
            progress.appended_until = progress.probe_at;
            progress.window.push(end, bytes);
            progress.next = end.next();
        }
        self.counters.appends += 1;
        self.counters.entries_sent += entries.len() as u64;
        let commit = self.commit;
        self.send(t, node, Body::Append { prev_index, prev_term, commit, entries });
        true
    }

    /// The last index that may be sent to `node`. A witness gets only entries that are durable on a
    /// data voter. With a longer log it could refuse every candidate.
    fn sendable(&self, node: NodeId) -> LogIndex {
        if self.is_witness(node) {
            quorum::reached_with_data(self.membership(), |n| self.reached_by(n))
        } else {
            self.log.last()
        }
    }

    /// The last matching index known to be durable on `node`.
    pub(crate) fn reached_by(&self, node: NodeId) -> LogIndex {
        if node == self.config.id {
            return self.durable();
        }
        self.follower(node).map_or(LogIndex::ZERO, |at| self.progress[at].1.matched)
    }

    fn is_witness(&self, node: NodeId) -> bool {
        self.follower(node).is_some_and(|at| self.progress[at].1.is_witness)
    }

    /// Handles the completion of the leader's own write.
    pub(crate) fn on_own_write(&mut self, t: &mut StepContext<'_>) {
        self.maybe_commit(t);
        self.send_to_witnesses(t);
    }

    fn send_to_witnesses(&mut self, t: &mut StepContext<'_>) {
        for at in 0..self.progress.len() {
            // A commit may have made this leader step down.
            if self.progress.get(at).is_some_and(|(node, _)| self.is_witness(*node)) {
                self.send_appends(t, at);
            }
        }
    }

    pub(crate) fn on_append_reply(
        &mut self,
        t: &mut StepContext<'_>,
        from: NodeId,
        matched: LogIndex,
        log_generation: u64,
    ) {
        let Some(at) = self.follower(from) else { return };
        let last = self.log.last();
        let known = self.progress[at].1.log_generation;
        // The follower has lost its log since it sent this, or has lost the generation with its
        // log. The acknowledgement does not count. In the second case the follower must learn the
        // known generation, or its reports would be taken for late messages for good.
        if log_generation < known && !injected_bug!(self.config, OldGenerationCounts) {
            return self.send_generation(t, from, known);
        }
        if matched > last {
            return;
        }
        let interval = self.config.heartbeat_interval;
        let first = self.log.first();
        let progress = &mut self.progress[at].1;
        progress.last_contact = t.now;
        progress.observe_generation(log_generation, last);
        let has_advanced = progress.advance(matched);
        // Appends are pipelined again once the probe has succeeded, or the log has the entry that
        // the follower needs next.
        let can_replicate = match progress.state {
            SendState::Probe { .. } => matched.next() >= progress.next,
            SendState::Snapshot => matched.next() >= first,
            SendState::Replicate => false,
        };
        if can_replicate {
            if progress.state == SendState::Snapshot {
                atoll_base::cov_mark!("a follower left the snapshot state by an acknowledgement");
            }
            progress.become_replicate();
        }
        if has_advanced {
            progress.probe_at = t.now.after(interval);
            self.maybe_commit(t);
            self.send_to_witnesses(t);
        }
        // A commit may have made this leader step down.
        if let Some(at) = self.follower(from) {
            self.send_appends(t, at);
            self.notify_commit(t, from);
            self.transfer_if_ready(t);
        }
    }

    /// A follower's log does not match at `prev_index`: finds the last entry that can match and
    /// probes from there (thesis 3.5). The terms of two logs, with an append after index 8
    /// rejected:
    ///
    /// ```text
    ///  index      1  2  3  4  5  6  7  8
    ///  leader     1  1  1  4  4  5  5  5
    ///  follower   1  1  1  2  2  2  3
    /// ```
    ///
    /// The follower's hint is its last entry with a term of at most 5, the append's `prev_term`:
    /// index 7, term 3. The leader's last entry up to index 7 with a term of at most 3 is index 3.
    /// Indexes 4 to 7 can't match, since their terms are above 3 on the leader and at most 3 on the
    /// follower. So the next append starts at index 4, after one round trip instead of five.
    pub(crate) fn on_append_reject(
        &mut self,
        t: &mut StepContext<'_>,
        from: NodeId,
        prev_index: LogIndex,
        conflict: (LogIndex, Term),
    ) {
        let Some(at) = self.follower(from) else { return };
        let progress = &mut self.progress[at].1;
        progress.last_contact = t.now;
        let is_outdated = match progress.state {
            SendState::Snapshot => true,
            SendState::Replicate => false,
            SendState::Probe { .. } => prev_index != progress.next.prev(),
        };
        // A follower that rejects what it has matched may have lost writes. No probe begins before
        // `matched`, so the next one would be rejected too, in a loop without a pause. The follower
        // notices such a loss from a heartbeat, and reports it.
        if is_outdated || prev_index <= progress.matched {
            return;
        }
        let (index, term) = conflict;
        atoll_base::cov_mark!("a leader backtracked after a rejected append");
        self.counters.conflicts += 1;
        let may_match = self.log.last_at_most(index.min(prev_index), term).min(prev_index.prev());
        progress.become_probe(may_match.next());
        self.send_appends(t, at);
    }

    /// Advances the commit index to the highest index that is durable on a quorum (thesis 3.6.2).
    pub(crate) fn maybe_commit(&mut self, t: &mut StepContext<'_>) {
        let matched = |node: NodeId| {
            if injected_bug!(self.config, CountUnwritten) && node == self.config.id {
                return self.log.last();
            }
            self.reached_by(node)
        };
        let membership = self.membership();
        let index = if self.config.primary_backup {
            self.reached_by_required()
        } else if injected_bug!(self.config, HalfQuorum) && membership.is_joint() {
            let half = Membership { outgoing: None, ..membership.clone() };
            quorum::reached(&half, matched)
        } else {
            quorum::reached(membership, matched)
        };
        // A majority has the entry at `index`. If an earlier leader created that entry, this is not
        // enough (paper, figure 8). Voters compare logs by the term of their last entries, so a node
        // that lacks the entry can still win with a later term, and would then replace it. Once the
        // majority has an entry of this leader's term, it refuses that node. So the leader waits
        // for such an entry, which commits all entries before it. Its first one is at `term_start`.
        let own_term = index >= self.term_start || injected_bug!(self.config, CommitEarlierTerm);
        if index <= self.commit || !own_term {
            return;
        }
        let first_of_term = self.commit < self.term_start;
        self.commit = index;
        while let Some((last, bytes)) = self.proposed.front().copied() {
            if last > index {
                break;
            }
            self.proposed.pop_front();
            self.proposed_bytes -= bytes;
        }
        // Only now does the leader know that its commit index covers all earlier terms (thesis
        // 6.4).
        if first_of_term {
            self.start_waiting_reads(t);
        }
        self.on_membership_commit(t);
        for at in 0..self.progress.len() {
            let node = self.progress[at].0;
            self.notify_commit(t, node);
        }
    }

    /// Sends a new commit index to a follower that has no appends in flight.
    pub(crate) fn notify_commit(&mut self, t: &mut StepContext<'_>, node: NodeId) {
        let Some(at) = self.follower(node) else { return };
        let commit = self.commit_for(at);
        let progress = &self.progress[at].1;
        let is_idle = progress.window.is_empty() && progress.state == SendState::Replicate;
        if !is_idle || progress.commit_sent >= commit {
            return;
        }
        match self.is_notice_deferred(at, t.now) {
            true => atoll_base::cov_mark!("a commit notice was deferred"),
            false => self.send_heartbeat(t, at, 0),
        }
    }

    /// The commit index for a heartbeat to the follower at `at`, capped at its match index. Beyond
    /// that, the follower may have other entries, which it must not commit.
    pub(crate) fn commit_for(&self, at: usize) -> LogIndex {
        if injected_bug!(self.config, HeartbeatCommitsUnmatched) {
            return self.commit;
        }
        self.commit.min(self.progress[at].1.matched)
    }

    pub(crate) fn on_heartbeat_due(&mut self, t: &mut StepContext<'_>) {
        if !self.is_quorum_active(t.now) && !injected_bug!(self.config, NoCheckQuorum) {
            atoll_base::cov_mark!("a leader without an active quorum stepped down");
            self.counters.check_quorum_failures += 1;
            return self.become_follower(t, self.term, None);
        }
        self.heartbeat_deadline = Some(self.next_heartbeat(t.now));
        if self.config.primary_backup {
            self.maintain_set(t);
        }
        if self.interim {
            self.find_successor(t);
        } else {
            self.transfer_by_priority(t);
        }
        self.step_down_if_removed(t);
        if self.role == CoreRole::Leader {
            self.beat(t);
        }
    }

    /// Sends a heartbeat to every follower.
    pub(crate) fn heartbeat(&mut self, t: &mut StepContext<'_>) {
        let round = self.round_for_heartbeat(t.now);
        for at in 0..self.progress.len() {
            self.send_heartbeat(t, at, round);
        }
    }

    pub(crate) fn send_heartbeat(&mut self, t: &mut StepContext<'_>, at: usize, round: u64) {
        let commit = self.commit_for(at);
        let (node, progress) = &mut self.progress[at];
        let node = *node;
        progress.commit_sent = progress.commit_sent.max(commit);
        let is_buggy = atoll_base::injected_bug!(CommitBeyondLog) && commit == self.log.last();
        let commit = if is_buggy { commit.next() } else { commit };
        self.send(t, node, Body::Heartbeat { commit, round });
    }

    /// Whether the replicas for which `counts` holds are enough to commit and to confirm reads.
    pub(crate) fn is_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        match self.config.primary_backup {
            true => self.required().all(counts),
            false => quorum::replicates(self.membership(), counts),
        }
    }

    /// True when the leader and the followers whose progress passes `test` are a quorum.
    pub fn is_quorum_of(&self, test: impl Fn(&Progress) -> bool) -> bool {
        self.is_quorum(|node| {
            node == self.config.id
                || self.follower(node).is_some_and(|at| test(&self.progress[at].1))
        })
    }

    /// Whether a quorum can depend on `node`.
    pub(crate) fn counts_for_quorum(&self, node: NodeId) -> bool {
        match self.config.primary_backup {
            true => self.required().any(|required| required == node),
            false => self.membership().is_voter(node),
        }
    }

    /// Check-quorum: whether a majority responded within the election timeout (thesis 6.2).
    fn is_quorum_active(&self, now: Time) -> bool {
        if self.config.primary_backup {
            return !self.is_isolated(now);
        }
        let timeout = self.config.election_timeout_min;
        self.is_quorum_of(|progress| {
            // A long message can hold up a follower's responses for more than an election timeout.
            // The leader waits longer for such a follower, as long as its link is up (LINK-6).
            let is_delayed = progress.alive && now < progress.delayed_until;
            is_delayed || now < progress.last_contact.after(timeout)
        })
    }

    pub(crate) fn on_heartbeat_reply(&mut self, t: &mut StepContext<'_>, from: NodeId, round: u64) {
        let Some(at) = self.follower(from) else { return };
        let progress = &mut self.progress[at].1;
        progress.last_contact = t.now;
        progress.is_unconfirmed = false;
        progress.round = progress.round.max(round);
        // A follower without state answers heartbeats with a request for a snapshot instead.
        if progress.is_stateless {
            progress.clear_stateless();
        }
        self.repeat_lost_append(t, at);
        // A failed read of the log may have made this leader step down.
        if self.role == CoreRole::Leader {
            self.confirm_reads(t);
        }
    }

    /// Call this when a follower has answered a heartbeat. If it has acknowledged nothing for a whole
    /// interval, the append or its response counts as lost.
    pub(crate) fn repeat_lost_append(&mut self, t: &mut StepContext<'_>, at: usize) {
        let last = self.log.last();
        let progress = &mut self.progress[at].1;
        if t.now < progress.probe_at {
            return;
        }
        match progress.state {
            SendState::Probe { .. } => {
                progress.state = SendState::Probe { waiting: false };
                if progress.matched < last {
                    self.send_appends(t, at);
                }
            }
            SendState::Replicate if progress.matched < last => {
                atoll_base::cov_mark!("an append or its answer was lost");
                self.counters.appends_lost += 1;
                // An empty append is enough: the follower either acknowledges all that was sent, or
                // rejects it and is probed.
                self.send_append(t, at, 0);
            }
            _ => {}
        }
    }

    /// The position of `node` in `progress`.
    pub(crate) fn follower(&self, node: NodeId) -> Option<usize> {
        self.progress.binary_search_by_key(&node, |(n, _)| *n).ok()
    }

    /// The followers that could take over: full voters that replicate and have their state and log.
    pub(crate) fn able_successors(&self) -> impl Iterator<Item = &(NodeId, Progress)> {
        self.progress.iter().filter(|(node, progress)| {
            self.membership().members.get(node) == Some(&Role::Voter)
                && progress.state == SendState::Replicate
                && !progress.is_stateless
                && progress.recovery_target.is_none()
        })
    }

    /// The members and the future witnesses, sorted.
    pub(crate) fn receivers(&self) -> Vec<NodeId> {
        let mut nodes = self.membership().nodes();
        nodes.extend(&self.future_witnesses);
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Updates `progress` to match the current configuration.
    pub(crate) fn sync_progress(&mut self, now: Time) {
        let (id, last) = (self.config.id, self.log.last());
        let mut old = std::mem::take(&mut self.progress);
        for node in self.receivers() {
            if node == id {
                continue;
            }
            let known = old.iter().position(|(n, _)| *n == node);
            let mut progress =
                known.map_or_else(|| Progress::new(last, now), |at| old.swap_remove(at).1);
            // A receiver that is no member is a future witness.
            progress.is_witness =
                self.membership().role(node).is_none_or(|role| role == Role::Witness);
            progress.is_replay_limited |= known.is_none() && self.limits_replays;
            progress.alive = !self.down.contains(&node);
            self.progress.push((node, progress));
        }
    }
}

/// The size of an entry without its payload; see [`Entry::cost`].
const ENTRY_OVERHEAD: usize = 32;

/// Removes the command payloads from entries for a witness.
fn strip(entries: &mut [Entry]) {
    for entry in entries {
        if entry.kind == EntryKind::Commands {
            entry.payload = Bytes::new();
        }
    }
}
