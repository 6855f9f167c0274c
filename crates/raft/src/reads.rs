//! Linearizable reads without a log entry (thesis 6.4).
//!
//! A leader that has committed in its term knows the commit index, but may have been deposed. So it
//! records the index and starts a *round*: a heartbeat with a new number. The read is confirmed
//! when a quorum acknowledges that round or a later one. Waiting reads share a round, and few
//! rounds are in flight, so batches grow with the load. A response counts only in its term and for
//! rounds up to its number, so a delayed one confirms no later read (known failure R1). Reads wait
//! for the term's first commit (R2).
//!
//! A follower requests read indexes from the leader in batches, with ids that start at random after
//! each restart. Like a heartbeat response, the request proves that the follower was in the
//! leader's term after the reads began. If the two form a quorum, as with three voters, the leader
//! responds without a round: a newer leader that committed before those reads would have needed a
//! vote from one of them.
//!
//! With leases (thesis 6.4.1), a confirmed round also confirms reads for an election timeout minus
//! a margin. A leadership transfer disables leases for the rest of the term, because its vote
//! requests override the leader stickiness that leases rely on.

use atoll_base::{LogIndex, NodeId, Time};

use crate::config::injected_bug;
use crate::core::{CoreRole, RaftCore, StepContext};
use crate::input::ReadContext;
use crate::knobs;
use crate::message::Body;
use crate::state::{ForwardedBatch, Reader, Round};

impl RaftCore {
    pub(crate) fn on_reads(&mut self, t: &mut StepContext<'_>, contexts: &[ReadContext]) {
        if contexts.is_empty() {
            return;
        }
        if self.role == CoreRole::Leader {
            return self.read(t, contexts.iter().copied().map(Reader::Local), false);
        }
        let sent: usize = self.forwarded.in_flight.iter().skip(1).map(|a| a.readers.len()).sum();
        let full =
            sent + self.forwarded.waiting.len() + contexts.len() > knobs::waiting_reads_max();
        if self.leader.is_none() || !self.has_data() || full {
            let leader = self.leader;
            t.out.reads_failed.extend(contexts.iter().map(|c| (*c, leader)));
            return;
        }
        self.forwarded.waiting.extend_from_slice(contexts);
        self.forward_reads(t);
    }

    pub(crate) fn on_read_index(&mut self, t: &mut StepContext<'_>, from: NodeId, context: u64) {
        if self.role != CoreRole::Leader {
            return self.send(t, from, Body::ReadIndexReply { context, index: None });
        }
        self.on_commits_awaited(t, from);
        let is_confirmed = self.is_quorum_with(from);
        self.read(t, std::iter::once(Reader::Remote { node: from, context }), is_confirmed);
    }

    /// Whether this leader and `voter` are a majority.
    fn is_quorum_with(&self, voter: NodeId) -> bool {
        self.is_quorum(|node| node == self.config.id || node == voter)
    }

    /// Confirms reads with a round, or immediately under a lease or if `is_confirmed`: a quorum is
    /// known to have been in this term after the reads began.
    fn read(
        &mut self,
        t: &mut StepContext<'_>,
        readers: impl ExactSizeIterator<Item = Reader>,
        is_confirmed: bool,
    ) {
        self.wake(t);
        if self.interim {
            return self.refuse(t, readers, None);
        }
        if self.reads.waiting.len() + readers.len() > knobs::waiting_reads_max() {
            atoll_base::cov_mark!("a read was refused because too many wait");
            return self.refuse(t, readers, Some(self.config.id));
        }
        // Another leader may have replaced this one unnoticed. Unless a lease or an earlier round
        // rules that out, the reads wait for a round in which a majority confirms this leader.
        let first_pending =
            self.commit < self.term_start && !injected_bug!(self.config, ReadBeforeCommit);
        let is_certain = is_confirmed
            || self.has_lease(t.now)
            || atoll_base::injected_bug!(BackupsNotAsked) && self.config.primary_backup;
        if !first_pending && (is_certain || injected_bug!(self.config, ReadWithoutRound)) {
            if is_confirmed {
                atoll_base::cov_mark!("a read index request needed no round");
            }
            return self.serve(t, readers, self.commit);
        }
        self.reads.waiting.extend(readers);
        if first_pending {
            atoll_base::cov_mark!("a read waited for the first commit of the term");
        } else {
            self.start_waiting_reads(t);
        }
    }

    /// Starts a round for the waiting reads, unless too many are in flight.
    pub(crate) fn start_waiting_reads(&mut self, t: &mut StepContext<'_>) {
        let busy = self.reads.rounds.iter().filter(|r| !r.readers.is_empty()).count();
        if self.reads.waiting.is_empty() || busy >= knobs::read_rounds_max() {
            return;
        }
        let readers = std::mem::take(&mut self.reads.waiting);
        if !injected_bug!(self.config, ReuseRound) {
            self.reads.round += 1;
        }
        let (number, began, index) = (self.reads.round, t.now, self.commit);
        let is_narrow = self.may_narrow_round(number, began);
        self.reads.rounds.push_back(Round { number, began, index, readers, is_narrow });
        for at in 0..self.progress.len() {
            let (node, progress) = &self.progress[at];
            if self.counts_for_quorum(*node) && (progress.has_confirmed_round || !is_narrow) {
                self.send_heartbeat(t, at, number);
            }
        }
        self.confirm_reads(t);
    }

    /// The round of a periodic heartbeat. With leases, each heartbeat starts a new one.
    pub(crate) fn round_for_heartbeat(&mut self, now: Time) -> u64 {
        if self.config.lease_reads {
            self.reads.round += 1;
            let (number, index) = (self.reads.round, self.commit);
            self.reads.rounds.retain(|r| !r.readers.is_empty() || r.began >= now);
            let (readers, is_narrow) = (Vec::new(), false);
            self.reads.rounds.push_back(Round { number, began: now, index, readers, is_narrow });
        }
        self.reads.round
    }

    /// Completes the rounds that a quorum has acknowledged, and serves their reads. The quorum still
    /// followed this leader after the reads began, so no newer leader had committed a write by then.
    pub(crate) fn confirm_reads(&mut self, t: &mut StepContext<'_>) {
        while let Some(number) = self.reads.rounds.front().map(|r| r.number) {
            if !self.is_quorum_of(|progress| progress.round >= number) {
                break;
            }
            let Some(round) = self.reads.rounds.pop_front() else { break };
            for (_, progress) in &mut self.progress {
                progress.has_confirmed_round = progress.round >= number;
            }
            self.reads.lease_from = self.reads.lease_from.max(Some(round.began));
            self.counters.read_rounds += u64::from(!round.readers.is_empty());
            self.serve(t, round.readers.into_iter(), round.index);
        }
        if !self.reads.waiting.is_empty() && self.commit >= self.term_start {
            self.start_waiting_reads(t);
        }
    }

    fn has_lease(&self, now: Time) -> bool {
        let length = self.config.election_timeout_min.saturating_sub(self.config.lease_margin);
        self.config.lease_reads
            && !self.reads.lease_lost
            && self.reads.lease_from.is_some_and(|from| now < from.after(length))
    }

    fn serve(
        &mut self,
        t: &mut StepContext<'_>,
        readers: impl Iterator<Item = Reader>,
        index: LogIndex,
    ) {
        for reader in readers {
            self.counters.reads += 1;
            match reader {
                Reader::Local(context) => t.out.reads.push((context, index)),
                Reader::Remote { node, context } => {
                    self.send(t, node, Body::ReadIndexReply { context, index: Some(index) });
                }
            }
        }
    }

    fn refuse(
        &mut self,
        t: &mut StepContext<'_>,
        readers: impl Iterator<Item = Reader>,
        leader: Option<NodeId>,
    ) {
        for reader in readers {
            self.counters.reads_failed += 1;
            match reader {
                Reader::Local(context) => t.out.reads_failed.push((context, leader)),
                Reader::Remote { node, context } => {
                    self.send(t, node, Body::ReadIndexReply { context, index: None });
                }
            }
        }
    }

    /// Fails all pending reads when the leader steps down.
    pub(crate) fn fail_reads(&mut self, t: &mut StepContext<'_>, leader: Option<NodeId>) {
        let rounds = std::mem::take(&mut self.reads.rounds);
        let waiting = std::mem::take(&mut self.reads.waiting);
        for readers in rounds.into_iter().map(|r| r.readers).chain([waiting]) {
            self.refuse(t, readers.into_iter(), leader);
        }
    }
}

impl RaftCore {
    fn forward_reads(&mut self, t: &mut StepContext<'_>) {
        let Some(leader) = self.leader else { return };
        let is_held = self.forwarded.held_until().is_some_and(|until| t.now < until);
        if is_held || self.forwarded.waiting.is_empty() {
            return;
        }
        self.forwarded.next = self.forwarded.next.wrapping_add(1);
        let context = self.forwarded.next;
        let deadline = t.now.after(self.config.election_timeout_min);
        let readers = std::mem::take(&mut self.forwarded.waiting);
        let batch = ForwardedBatch { context, sent: t.now, deadline, readers };
        self.forwarded.in_flight.push_back(batch);
        self.send(t, leader, Body::ReadIndex { context });
    }

    pub(crate) fn on_read_index_reply(
        &mut self,
        t: &mut StepContext<'_>,
        context: u64,
        index: Option<LogIndex>,
    ) {
        let in_flight = &mut self.forwarded.in_flight;
        let Some(at) = in_flight.iter().position(|a| a.context == context) else { return };
        // The reads of earlier requests also began before this one was sent.
        let readers = in_flight.drain(..=at).flat_map(|batch| batch.readers);
        match index {
            Some(index) => t.out.reads.extend(readers.map(|c| (c, index))),
            None => {
                let leader = self.leader;
                t.out.reads_failed.extend(readers.map(|c| (c, leader)));
            }
        }
        self.forward_reads(t);
    }

    /// Fails the forwarded reads after an election timeout without a response, or sends those that
    /// have waited long enough.
    pub(crate) fn on_forward_timer(&mut self, t: &mut StepContext<'_>) {
        if self.forwarded.in_flight.front().is_some_and(|a| a.deadline <= t.now) {
            atoll_base::cov_mark!("a follower's read index request timed out");
            self.fail_forwarded_reads(t);
            self.on_wake(t);
        }
        self.forward_reads(t);
    }

    /// Fails a follower's forwarded and queued reads.
    pub(crate) fn fail_forwarded_reads(&mut self, t: &mut StepContext<'_>) {
        let leader = self.leader.filter(|l| *l != self.config.id);
        let in_flight = self.forwarded.in_flight.drain(..).flat_map(|a| a.readers);
        let waiting = std::mem::take(&mut self.forwarded.waiting);
        t.out.reads_failed.extend(in_flight.chain(waiting).map(|c| (c, leader)));
    }
}
