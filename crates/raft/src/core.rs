//! The Raft core: its state and its step function.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use atoll_base::{Entry, LogIndex, NodeId, Rng, Term, Time};

use crate::coalesce::Coalescing;
use crate::config::{Config, injected_bug};
use crate::counters::Counters;
use crate::history::History;
use crate::input::Input;
use crate::knobs;
use crate::load::load;
use crate::membership::Membership;
use crate::message::{Body, Message};
use crate::output::{HardState, Output, Write};
use crate::progress::Progress;
use crate::quorum::{LogLoss, VoteDecision};
use crate::raft_log::RaftLog;
use crate::reader::{LogReader, ReadError};
use crate::state::{
    ForwardedReads, Handover, PrimaryBackup, Reads, RecoveryProgress, StateHealth, Transfer,
};
use crate::writes::Writes;

/// A core's role (thesis 3.3).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum CoreRole {
    /// Follows a leader, or waits for one (thesis 3.4).
    Follower,
    /// Requests pre-votes (thesis 9.6).
    PreCandidate,
    /// Requests votes (thesis 3.4).
    Candidate,
    /// Accepts proposals and replicates the log (thesis 3.5).
    Leader,
}

/// The arguments of the current step.
pub(crate) struct StepContext<'a> {
    pub(crate) now: Time,
    pub(crate) log: &'a dyn LogReader,
    pub(crate) out: &'a mut Output,
}

/// The Raft state of one replica. See the [crate overview](crate).
#[derive(Debug)]
pub struct RaftCore {
    pub(crate) config: Config,
    pub(crate) rng: Rng,
    pub(crate) role: CoreRole,
    pub(crate) term: Term,
    pub(crate) vote: Option<NodeId>,
    /// The last [`RaftCore::hard_state`] that was passed to the driver for writing.
    pub(crate) recorded: HardState,
    pub(crate) leader: Option<NodeId>,

    pub(crate) log: RaftLog,
    /// The configurations in the log, and the one before it.
    pub(crate) history: History,
    /// The writes that the driver has not yet reported as durable.
    pub(crate) writes: Writes,
    /// The highest index known to be committed.
    pub(crate) commit: LogIndex,
    /// The last `Output::commit`: the driver may apply up to here.
    pub(crate) apply_limit: LogIndex,
    pub(crate) applied: LogIndex,
    /// See [`HardState::log_generation`].
    pub(crate) log_generation: u64,
    /// What this replica may have lost, until its recovery ends. It is part of the hard state.
    pub(crate) log_loss: LogLoss,
    /// The log is unusable until a snapshot replaces it.
    pub(crate) log_is_lost: bool,
    pub(crate) recovery: RecoveryProgress,
    /// The term when this core was created. In that term, the replica may have acknowledged entries
    /// before its restart. In later terms, `verified` covers all that it has acknowledged.
    pub(crate) stored_term: Term,
    /// The log generation when this core was created. Only a restart loses writes, so the disk
    /// can't have lost any of a later generation.
    pub(crate) stored_generation: u64,
    pub(crate) state: StateHealth,
    /// It may lead although its state is lost (`interim`).
    pub(crate) interim: bool,

    /// The last contact from any leader, for leader stickiness.
    pub(crate) last_contact: Option<Time>,
    /// With lease reads, votes are refused until this time after a start: a lease may be valid.
    pub(crate) protected_until: Time,
    pub(crate) election_deadline: Option<Time>,
    /// The current randomized election timeout.
    pub(crate) timeout: Duration,
    /// Without a leader: the term of the last election, and the time of its last known step.
    pub(crate) election_step: Option<(Term, Time)>,
    /// Follower: the last index that is known to match the log of this term's leader. A new term
    /// resets it, since the new leader may have other entries.
    pub(crate) verified: LogIndex,
    /// Follower: the last index that it has acknowledged to this term's leader.
    pub(crate) acknowledged: LogIndex,
    pub(crate) forwarded: ForwardedReads,

    /// Candidate or pre-candidate: the first response of each voter.
    pub(crate) votes: BTreeMap<NodeId, VoteDecision>,
    /// Candidate: the write that makes its own vote durable. That vote counts only afterwards.
    pub(crate) vote_write: Option<u64>,

    /// Leader: the progress of every other member, sorted by node.
    pub(crate) progress: Vec<(NodeId, Progress)>,
    /// Leader: the first entry of its term (thesis 6.4).
    pub(crate) term_start: LogIndex,
    /// Leader: the last index and the bytes of each batch that is proposed and not committed.
    pub(crate) proposed: VecDeque<(LogIndex, usize)>,
    /// The sum of those bytes, which `Config::uncommitted_bytes_max` limits.
    pub(crate) proposed_bytes: usize,
    pub(crate) reads: Reads,
    pub(crate) heartbeat_deadline: Option<Time>,
    pub(crate) transfer: Option<Transfer>,
    pub(crate) handover: Handover,
    /// Nodes that should lead only if no other can.
    pub(crate) avoided: BTreeSet<NodeId>,
    /// Nodes whose disks hang, or are far slower than the others'.
    pub(crate) slow_disks: BTreeSet<NodeId>,
    /// How long a sync takes on the nodes whose syncs are not quick.
    pub(crate) sync_times: BTreeMap<NodeId, Duration>,
    /// The voters of the group that stores the in-sync record.
    pub(crate) catalog_voters: Vec<NodeId>,
    /// Leader: nodes that get the log of a witness before they are members.
    pub(crate) future_witnesses: BTreeSet<NodeId>,
    /// Consecutive idle heartbeat intervals.
    pub(crate) idle_beats: u32,
    pub(crate) quiesced: bool,
    pub(crate) coalescing: Coalescing,
    /// Whether new followers begin with [`Progress::is_replay_limited`].
    pub(crate) limits_replays: bool,
    /// Nodes that the driver has reported as down.
    pub(crate) down: BTreeSet<NodeId>,
    pub(crate) counters: Counters,
    pub(crate) primary_backup: PrimaryBackup,
}

impl RaftCore {
    /// Creates a follower from its stored log and hard state.
    ///
    /// `membership` is the configuration at `log.first_index() - 1`: the snapshot's or the initial
    /// one. The log is scanned for later ones. `applied` is the durably applied index.
    ///
    /// # Errors
    /// [`ReadError`] when the log can't be read or ends before `applied`.
    ///
    /// # Panics
    /// When `config` doesn't pass [`Config::check`].
    pub fn new(
        config: Config,
        now: Time,
        hard_state: HardState,
        membership: Membership,
        applied: LogIndex,
        log: &dyn LogReader,
    ) -> Result<Self, ReadError> {
        config.check().expect("the driver validates the settings first");
        let prev = log.first_index().prev();
        let last = log.last_index();
        let mut view = RaftLog::new(prev, log.term(prev)?, config.tail_bytes_max);
        let mut history = History::new(prev, membership);
        load(log, &mut view, &mut history)?;
        if applied > last {
            let reason = format!("the log ends there, {applied} is applied");
            return Err(ReadError::Damaged { index: last, reason });
        }
        let applied = applied.max(prev);
        // The log may end in a later term than the hard state has. A vote holds only for its own
        // term.
        let term = hard_state.term.max(view.last_term());
        let vote = hard_state.vote.filter(|_| term == hard_state.term);
        // Mix in values that change between restarts, in case the driver reuses its seed.
        let seed = config.seed ^ now.0.rotate_left(32) ^ term.0.rotate_left(17) ^ last.0;
        let mut rng = Rng::new(seed ^ config.id.0.rotate_left(48));
        let protected_until =
            if config.lease_reads { now.after(config.election_timeout_min) } else { Time::ZERO };
        let forwarded = ForwardedReads::new(rng.next_u64());
        let mut core = Self {
            rng,
            role: CoreRole::Follower,
            term,
            vote,
            recorded: HardState { commit: LogIndex::ZERO, ..hard_state },
            leader: None,
            log: view,
            history,
            writes: Writes::default(),
            commit: hard_state.commit.min(last).max(applied),
            apply_limit: applied,
            applied,
            log_generation: hard_state.log_generation,
            log_loss: hard_state.log_loss,
            log_is_lost: false,
            recovery: RecoveryProgress::default(),
            stored_term: term,
            stored_generation: hard_state.log_generation,
            state: StateHealth::Intact,
            interim: false,
            last_contact: None,
            protected_until,
            election_deadline: None,
            timeout: config.election_timeout_min,
            election_step: None,
            verified: LogIndex::ZERO,
            acknowledged: LogIndex::ZERO,
            forwarded,
            votes: BTreeMap::new(),
            vote_write: None,
            progress: Vec::new(),
            term_start: LogIndex::ZERO,
            proposed: VecDeque::new(),
            proposed_bytes: 0,
            reads: Reads::default(),
            heartbeat_deadline: None,
            transfer: None,
            handover: Handover::default(),
            avoided: BTreeSet::new(),
            slow_disks: BTreeSet::new(),
            sync_times: BTreeMap::new(),
            catalog_voters: Vec::new(),
            future_witnesses: BTreeSet::new(),
            idle_beats: 0,
            quiesced: false,
            coalescing: Coalescing::default(),
            limits_replays: false,
            down: BTreeSet::new(),
            counters: Counters::default(),
            primary_backup: PrimaryBackup::default(),
            config,
        };
        core.keep_election_timer(now);
        Ok(core)
    }

    /// Processes one input and adds the resulting actions to `out`.
    ///
    /// `now` must be monotonic. `log` must contain the entries of all earlier outputs, durable or
    /// not. The cost is linear in the size of the input and the number of members.
    ///
    /// # Panics
    /// If the driver breaks its contract: it left the last write in `out`, applied beyond
    /// `Output::commit`, or compacted unapplied entries.
    pub fn step(&mut self, now: Time, input: Input, log: &dyn LogReader, out: &mut Output) {
        assert!(out.write.is_none(), "the previous step's write was not taken");
        let before = (self.term, self.role, self.leader);
        let membership_before = self.history.index();
        let turn = &mut StepContext { now, log, out };
        match input {
            Input::Tick => self.on_tick(turn),
            Input::Message(message) => self.on_message(turn, message),
            Input::Propose(payloads) => self.on_propose(turn, payloads),
            Input::Read(context) => self.on_reads(turn, &[context]),
            Input::Reads(contexts) => self.on_reads(turn, &contexts),
            Input::Transfer(target) => self.on_transfer(turn, target),
            Input::ChangeMembership(target) => self.on_change(turn, target),
            Input::Written { write, term, index } => self.on_written(turn, write, term, index),
            Input::Applied(index) => self.on_applied(index),
            Input::Compacted { first, prev_term } => self.on_compacted(first, prev_term),
            Input::SnapshotInstalled { index, term, membership } => {
                self.on_snapshot_installed(turn, index, term, membership);
            }
            Input::SnapshotSent { to, index, ok } => self.on_snapshot_sent(turn, to, index, ok),
            Input::PeerLiveness { node, alive } => self.on_liveness(turn, node, alive),
            Input::Wake => self.on_wake(turn),
            Input::Campaign => self.on_campaign(turn),
            Input::InstallBegun => self.begin_install(turn),
            Input::StateLost => self.lose_state(turn),
            Input::Damaged(lost) => self.become_damaged(turn, lost),
            Input::InSync(record) => self.on_in_sync(turn, record),
        }
        self.finish(turn);
        if (self.term, self.role, self.leader) != before {
            turn.out.role_changed = true;
        }
        if self.history.index() != membership_before {
            turn.out.membership = Some(self.history.current().clone());
        }
    }

    fn on_message(&mut self, t: &mut StepContext<'_>, message: Message) {
        let Message { from, to, term, body } = message;
        if to != self.config.id || from == self.config.id {
            return;
        }
        if !self.check_term(t, from, term, &body) {
            return;
        }
        // A pre-vote is answered as usual, since it changes no term or vote. Its ballot shows the
        // loss.
        if self.log_is_lost && !matches!(body, Body::PreVote { .. }) {
            return self.on_message_without_log(t, from, body);
        }
        self.wake_for(t, from, &body);
        match body {
            Body::PreVote { last_index, last_term } => {
                self.on_pre_vote(t, from, term, last_index, last_term);
            }
            Body::PreVoteReply { ballot } => self.on_pre_vote_reply(t, from, term, ballot),
            Body::Vote { last_index, last_term, .. } => {
                self.on_vote(t, from, last_index, last_term);
            }
            Body::VoteReply { ballot } => self.on_vote_reply(t, from, ballot),
            Body::Append { prev_index, prev_term, commit, entries } => {
                self.on_append(t, from, (prev_index, prev_term), commit, entries);
            }
            Body::AppendReply { matched, log_generation } => {
                self.on_append_reply(t, from, matched, log_generation)
            }
            Body::AppendReject { prev_index, conflict_index, conflict_term } => {
                self.on_append_reject(t, from, prev_index, (conflict_index, conflict_term));
            }
            Body::Heartbeat { commit, round } => self.on_heartbeat(t, from, commit, round),
            Body::HeartbeatReply { round } => self.on_heartbeat_reply(t, from, round),
            Body::ReadIndex { context } => self.on_read_index(t, from, context),
            Body::ReadIndexReply { context, index } => self.on_read_index_reply(t, context, index),
            Body::TimeoutNow => self.on_timeout_now(t, from),
            Body::Snapshot { index, term, membership } => {
                self.on_snapshot(t, from, index, term, membership);
            }
            Body::SnapshotReply { index, installed, log_generation } => {
                self.on_snapshot_reply(t, from, (index, installed), log_generation);
            }
            Body::EntriesLost { log_generation, log_is_lost, vote_is_lost } => {
                let lost = if vote_is_lost { LogLoss::Votes } else { LogLoss::Entries };
                self.on_entries_lost(t, from, log_generation, log_is_lost, lost)
            }
            Body::RecoverTo { log_generation, to } => {
                self.on_recover_to(t, from, log_generation, to)
            }
            Body::Quiesce { commit } => self.on_quiesce(t, from, commit),
            Body::Wake => self.on_commits_awaited(t, from),
        }
    }

    /// Compares a message's term with the current one and adopts a higher term (paper, figure 2).
    /// Returns whether to process the message.
    fn check_term(
        &mut self,
        t: &mut StepContext<'_>,
        from: NodeId,
        term: Term,
        body: &Body,
    ) -> bool {
        if term > self.term {
            match body {
                // A pre-vote carries a future term, which must not be adopted.
                Body::PreVote { .. }
                | Body::PreVoteReply {
                    ballot: VoteDecision::Granted | VoteDecision::GrantedTermOnly,
                } => return true,
                // While a leader may be alive, a candidate does not even raise the term (thesis
                // 4.2.3), unless that leader has asked it to take over.
                Body::Vote { transfer, .. } if !*transfer && self.is_protected(t.now) => {
                    atoll_base::cov_mark!("a vote was refused to protect the leader");
                    self.wake_for(t, from, body);
                    return false;
                }
                // Only a leader sends these, so the sender leads the new term.
                Body::Append { .. }
                | Body::Heartbeat { .. }
                | Body::Snapshot { .. }
                | Body::Quiesce { .. }
                | Body::RecoverTo { .. }
                | Body::TimeoutNow => self.become_follower(t, term, Some(from)),
                _ => self.become_follower(t, term, None),
            }
            return true;
        }
        if term == self.term {
            return true;
        }
        // Send the current term to a stale sender, which might otherwise wait forever (known
        // failure R7).
        let ballot = VoteDecision::Refused;
        match body {
            Body::PreVote { .. } => self.send(t, from, Body::PreVoteReply { ballot }),
            Body::Vote { .. } => self.send(t, from, Body::VoteReply { ballot }),
            Body::ReadIndex { context } => {
                self.send(t, from, Body::ReadIndexReply { context: *context, index: None });
            }
            Body::Append { .. }
            | Body::Heartbeat { .. }
            | Body::Snapshot { .. }
            | Body::Quiesce { .. } => self.send(t, from, Body::HeartbeatReply { round: 0 }),
            _ => {}
        }
        false
    }

    /// Ends a step: emits the hard state and commit index, seals the write and updates the timer.
    pub(crate) fn finish(&mut self, t: &mut StepContext<'_>) {
        self.maybe_finish_recovery(t);
        let current = self.hard_state();
        if self.recorded != current {
            let commit = self.durable_commit();
            self.open_write(t).hard_state = Some(HardState { commit, ..current });
            self.recorded = current;
        }
        if let Some(write) = &mut t.out.write {
            write.term = self.log.last_term();
            write.index = self.log.last();
            self.writes.seal(write.term, write.index);
        }
        // This step's entries must stay cached: the driver's log does not have them yet.
        let first_written = t.out.write.as_ref().and_then(|write| write.entries.first());
        let last_stored = first_written.map_or(self.log.last(), |entry| entry.index.prev());
        // Entries that every follower has are not about to be read, so they leave the cache sooner.
        let matched_by_all = self.progress.iter().map(|(_, progress)| progress.matched).min();
        self.log.trim(last_stored, matched_by_all.unwrap_or(self.log.last()));
        // Only durable entries are applied, so that the applied index never lies beyond the log
        // after a crash.
        let may_apply = self.durable_commit();
        if may_apply > self.apply_limit && self.has_state() {
            self.apply_limit = may_apply;
            t.out.commit = Some(may_apply);
        }
        self.keep_election_timer(t.now);
    }

    /// The current hard state, without the commit index.
    fn hard_state(&self) -> HardState {
        HardState {
            term: self.term,
            vote: self.vote,
            commit: LogIndex::ZERO,
            log_generation: self.log_generation,
            log_loss: self.log_loss,
        }
    }

    fn durable_commit(&self) -> LogIndex {
        self.commit.min(self.durable())
    }

    /// Returns this step's write, creating it if necessary.
    pub(crate) fn open_write<'t>(&mut self, t: &'t mut StepContext<'_>) -> &'t mut Write {
        t.out.write.get_or_insert_with(|| Write { id: self.writes.open(), ..Write::default() })
    }

    /// Sends a message without waiting for the disk.
    pub(crate) fn send(&self, t: &mut StepContext<'_>, to: NodeId, body: Body) {
        t.out.messages.push(self.message(to, body));
    }

    /// Sends a message once this step's write and all earlier ones are durable (RAFT-8).
    pub(crate) fn send_after(&mut self, t: &mut StepContext<'_>, to: NodeId, body: Body) {
        self.send_message_after(t, self.message(to, body));
    }

    /// As [`Self::send_after`]. If many writes are pending and this step has none, the message is
    /// dropped. A leader repeats its probes while this disk hangs, and each response would wait in
    /// memory.
    pub(crate) fn send_message_after(&mut self, t: &mut StepContext<'_>, message: Message) {
        // A changed hard state is written only at the end of the step, but the message must wait
        // for it.
        let has_write = self.recorded != self.hard_state() || t.out.write.is_some();
        if !has_write && self.writes.is_empty() {
            t.out.messages.push(message);
        } else if has_write || self.writes.len() < knobs::pending_writes_max() {
            self.open_write(t).after.push(message);
        }
    }

    pub(crate) fn message(&self, to: NodeId, body: Body) -> Message {
        Message { from: self.config.id, to, term: self.term, body }
    }

    /// Appends `entries`, replacing any conflicting suffix, and adds them to this step's write.
    /// `memberships` are the decoded configurations among them.
    pub(crate) fn append(
        &mut self,
        t: &mut StepContext<'_>,
        entries: Vec<Entry>,
        memberships: Vec<(LogIndex, Membership)>,
    ) {
        let Some(first) = entries.first().map(|e| e.index) else { return };
        if first <= self.log.last() {
            assert!(self.role != CoreRole::Leader, "a leader never overwrites its log (RAFT-2)");
            atoll_base::cov_mark!("a follower replaced its log's end");
            self.counters.log_truncations += 1;
            assert!(
                first > self.commit,
                "entry {first} would replace a committed one, commit is {}",
                self.commit
            );
            self.log.truncate(first);
            // A configuration is in force from its append on, so it ends with its entry (RAFT-9).
            if !injected_bug!(self.config, KeepCutMembers) {
                self.history.truncate(first);
            }
        }
        self.log.extend_from_slice(&entries);
        for (index, membership) in memberships {
            self.history.push(index, membership);
        }
        self.open_write(t);
        self.writes.hold(first);
        let write = self.open_write(t);
        if write.entries.is_empty() {
            write.entries = entries;
        } else {
            write.entries.extend(entries);
        }
    }

    fn on_written(&mut self, t: &mut StepContext<'_>, write: u64, term: Term, index: LogIndex) {
        if !self.writes.complete(write, term, index) {
            return;
        }
        match self.role {
            CoreRole::Leader => self.on_own_write(t),
            CoreRole::Candidate => self.own_vote_written(t, write),
            CoreRole::Follower | CoreRole::PreCandidate => self.acknowledge_written(t),
        }
    }

    fn on_applied(&mut self, index: LogIndex) {
        assert!(index <= self.apply_limit, "RAFT-5: applied {index} > {}", self.apply_limit);
        self.applied = self.applied.max(index);
    }

    fn on_compacted(&mut self, first: LogIndex, prev_term: Term) {
        if first <= self.log.first() {
            return;
        }
        let prev = first.prev();
        assert!(prev <= self.applied, "the log was cut to {first}, {} is applied", self.applied);
        assert_eq!(self.log.term(prev), Some(prev_term), "the term of the cut at {prev}");
        self.log.compact(first);
        self.history.compact(prev);
    }

    /// When to call `step` with [`Input::Tick`]; `None` if no timer is running.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let timer = match self.role {
            CoreRole::Leader => {
                Time::earliest([self.heartbeat_deadline, self.omitted_messages_due()])
            }
            _ => self.election_deadline,
        };
        let transfer = self.transfer.as_ref().map(|transfer| transfer.deadline);
        Time::earliest([timer, transfer, self.forwarded.deadline()])
    }

    /// This replica's node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.config.id
    }

    /// The latest term seen (`currentTerm`; paper, figure 2).
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// The vote in the current term (`votedFor`; paper, figure 2).
    #[must_use]
    pub fn vote(&self) -> Option<NodeId> {
        self.vote
    }

    /// The leader of the current term, if known (thesis 3.4, 6.2).
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// The current role.
    #[must_use]
    pub fn role(&self) -> CoreRole {
        self.role
    }

    /// Whether this replica is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.role == CoreRole::Leader
    }

    /// The commit index (`commitIndex`; paper, figure 2). It may exceed `durable()`.
    #[must_use]
    pub fn commit(&self) -> LogIndex {
        self.commit
    }

    /// The applied index that the driver reported (`lastApplied`; paper, figure 2).
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The first index of the log; `last_index() + 1` if it is empty.
    #[must_use]
    pub fn first_index(&self) -> LogIndex {
        self.log.first()
    }

    /// The log's last entry, durable or not.
    #[must_use]
    pub fn last_index(&self) -> LogIndex {
        self.log.last()
    }

    /// The term at `index`, for `first_index() - 1..=last_index()`.
    #[must_use]
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.log.term(index)
    }

    /// The last index that is durable on this replica (thesis 10.2.1).
    #[must_use]
    pub fn durable(&self) -> LogIndex {
        self.writes.durable(self.log.last())
    }

    /// The current configuration: the last one in the log, committed or not (RAFT-9; thesis 4.1).
    #[must_use]
    pub fn membership(&self) -> &Membership {
        self.history.current()
    }

    /// The index of the current configuration; below `first_index()` if it is not in the log.
    #[must_use]
    pub fn membership_index(&self) -> LogIndex {
        self.history.index()
    }

    /// The configuration at `index`, for a snapshot (thesis 5); `None` if it was compacted.
    #[must_use]
    pub fn membership_at(&self, index: LogIndex) -> Option<&Membership> {
        self.history.at(index)
    }

    /// The progress of each follower, sorted by node (thesis 3.5). Empty except on the leader.
    #[must_use]
    pub fn progress(&self) -> &[(NodeId, Progress)] {
        &self.progress
    }

    /// Whether the log or the state is lost and not yet replaced by a snapshot.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.log_is_lost || self.state == StateHealth::Lost
    }
}

impl RaftCore {
    /// The counts since this core was created.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }
}
