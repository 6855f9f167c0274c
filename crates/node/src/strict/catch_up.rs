//! Follows the members that lag behind: keeps the log for them, and reports what they lack.
//!
//! The leader knows what each follower needs, and a former leader knows it of the snapshot that it
//! still sends. Both tell the other replicas, because any of them may lead next. For a member whose
//! node is down, each replica keeps its log without being told. docs/design/catching-up.md has the
//! whole design.
//!
//! * **CATCH-UP-1** A replica gets one snapshot, whoever leads meanwhile, as long as its sender runs
//!   and the log stays within its limit.

use atoll_base::{Entry, LogIndex, NodeId, Role, ShardId, injected_bug};
use atoll_raft::{Body, Progress, SendState};
use atoll_replica::{DiskState, PeerBody, PeerMessage};

use super::replica::Replica;
use crate::catch_ups::Lag;
use crate::knobs;
use crate::log_hold::{IDLE_MAX, LogHold};
use crate::turn::TurnContext;

/// A follower is silent after this many election timeouts without a response.
const SILENT_TIMEOUTS: u32 = 2;
/// When a node returns, its leader says within so many what it needs.
const RETURN_TIMEOUTS: u32 = 10;

/// Whether a follower can't do with the log.
pub(super) fn needs_snapshot(follower: &Progress) -> bool {
    follower.state == SendState::Snapshot || follower.is_stateless
}

impl Replica {
    /// Looks at every member once per election timeout, and after changes that can't wait for that.
    pub(crate) fn review_lagging(&mut self, turn: &mut TurnContext) {
        if turn.now < self.lagging.review_at {
            return;
        }
        let peers: Vec<_> = self.data_peers().filter(|_| self.state_machine().is_some()).collect();
        self.log_holds.retain(|node, _| peers.contains(node));
        self.lagging.has_timer = !self.outgoing.is_empty();
        for node in peers {
            self.review_member(node, turn);
        }
        // An idle node would otherwise keep the segments until its next write.
        let has_segments = self.log_holds.values().any(|it| it.segments() > 0);
        turn.wants_persist |=
            std::mem::replace(&mut self.lagging.has_segments, has_segments) && !has_segments;
        if self.lagging.marked_until <= turn.now {
            self.lagging.marked_until = turn.now.after(turn.config.raft.election_timeout_min);
            self.lagging.recent_commit = self.group.core().commit();
        }
        self.lagging.review_at = self.lagging.marked_until;
    }

    fn review_member(&mut self, node: NodeId, turn: &mut TurnContext) {
        let (receiver, is_down) = ((self.shard(), node), self.is_absent(node, turn));
        let lag = if is_down { None } else { self.lag_of(node, turn) };
        if is_down {
            self.hold_for_absent(node, turn);
        } else if let Some(lag) = &lag {
            self.hold_for_lagging(node, lag, turn);
            if lag.needs_snapshot {
                self.prepare_snapshot(node, lag, turn);
            }
        } else if self.leads() && self.log_holds.remove(&node).is_some() {
            self.announce_need(node, None, turn);
        }
        let is_kept = is_down && turn.log_budget > 0;
        self.log_holds.retain(|it, hold| *it != node || is_kept || turn.now < hold.until);
        let may_run = match lag {
            Some(lag) => turn.catch_ups.report(receiver, lag, turn.now),
            None => {
                turn.catch_ups.end(receiver);
                !is_down
            }
        };
        self.group.limit_replay(node, !may_run);
        self.lagging.has_timer |= lag.is_some() || !is_kept && self.log_holds.contains_key(&node);
    }

    /// A node that has been down since this one started has no link yet.
    fn is_absent(&self, node: NodeId, turn: &TurnContext) -> bool {
        let is_unknown = turn.log_budget > 0 && !turn.peers.contains_key(&node);
        turn.is_down(node) || is_unknown && self.follower(node).is_none_or(|it| is_silent(it, turn))
    }

    pub(super) fn follower(&self, node: NodeId) -> Option<&Progress> {
        self.group.core().progress().iter().find(|(id, _)| *id == node).map(|(_, it)| it)
    }

    /// `None` if the member is up to date, or this replica sends it nothing.
    fn lag_of(&self, node: NodeId, turn: &TurnContext) -> Option<Lag> {
        let core = self.group.core();
        let sender = self.outgoing.get(&node);
        let mut lag = match self.follower(node) {
            Some(it) if !needs_snapshot(it) && sender.is_none() => {
                if self.keeps_up(node, it, turn) {
                    return None;
                }
                let is_known = it.matched > LogIndex::ZERO || it.state == SendState::Replicate;
                Lag {
                    position: is_known.then(|| self.group.bytes_through(it.matched)),
                    left_bytes: Some(self.bytes_after(it.matched)),
                    is_ready: is_known && !is_silent(it, turn),
                    // One that has only fallen behind would fall further while it waits.
                    is_urgent: !it.is_replay_limited,
                    ..Lag::default()
                }
            }
            None if sender.is_none() => return None,
            follower => {
                let sent = sender.map_or(0, |it| it.window.acknowledged_bytes());
                let is_installing = sender.is_some_and(|it| it.window.has_sent_all());
                let total = sender.and_then(|it| it.total_bytes).or_else(|| self.stored_bytes());
                let left = total.map(|it| if is_installing { 0 } else { it.saturating_sub(sent) });
                let log = sender.map_or(0, |it| self.bytes_after(it.index));
                Lag {
                    needs_snapshot: true,
                    position: Some(sent),
                    left_bytes: left.map(|it| it + log),
                    is_ready: follower.is_none_or(|it| !is_silent(it, turn)),
                    is_urgent: sender.is_some(),
                    is_installing,
                    ..Lag::default()
                }
            }
        };
        let works = |it: &Progress| it.alive && self.is_current(it) && !needs_snapshot(it);
        let followers = core.progress().iter().filter(|(_, it)| !it.is_witness && works(it));
        lag.copies = 1 + followers.count();
        // A new leader may hear from this member before it hears from the others.
        let is_new = turn.now.since(self.known_term.1)
            < turn.config.raft.election_timeout_min * SILENT_TIMEOUTS;
        let is_unknown = |it: &Progress| it.alive && matches!(it.state, SendState::Probe { .. });
        let may_work = |it: &Progress| works(it) || is_new && is_unknown(it);
        let lacks_quorum = !core.is_quorum_of(may_work) || core.in_sync_shortage().is_some();
        lag.is_urgent |= self.shard() == ShardId::SYSTEM || lacks_quorum;
        let is_voter = core.membership().role(node) == Some(Role::Voter);
        let voters = core.membership().members.iter().filter(|(_, role)| role.votes());
        let is_needed = turn.majority_needs(node, voters.map(|(it, _)| *it));
        lag.blocks_quorum = is_voter && if self.leads() { lacks_quorum } else { is_needed };
        let hold = self.log_holds.get(&node);
        let hold = hold.filter(|_| turn.health.of(node).disk == DiskState::Healthy);
        lag.log_pressure = hold.map_or(0, |it| it.pressure(turn.log_budget));
        Some(lag)
    }

    /// Whether a follower needs neither a hold on the log nor a place in the queue.
    fn keeps_up(&self, node: NodeId, follower: &Progress, turn: &TurnContext) -> bool {
        let commit = self.group.core().commit();
        let lacked = self.bytes_after(follower.matched).saturating_sub(self.bytes_after(commit));
        let was_behind = turn.catch_ups.transfers.contains_key(&(self.shard(), node))
            || self.log_holds.contains_key(&node);
        // A distant follower always lacks what is on its way.
        let is_on_its_way = follower.state == SendState::Replicate
            && follower.next > commit
            && (!was_behind || turn.catch_ups.is_tiny(lacked));
        let is_near =
            self.is_current(follower) && lacked <= turn.config.raft.inflight_bytes_max as u64;
        (is_near || is_on_its_way) && follower.matched >= self.pinned_through.min(commit)
    }

    fn is_current(&self, follower: &Progress) -> bool {
        follower.matched >= self.lagging.recent_commit.max(LogIndex(1))
    }

    fn bytes_after(&self, index: LogIndex) -> u64 {
        self.group.bytes_through(self.group.last_index()) - self.group.bytes_through(index)
    }

    /// About the size of a snapshot, once the keys are counted.
    pub(super) fn stored_bytes(&self) -> Option<u64> {
        let (size, state) = self.size().zip(self.state_machine())?;
        Some(size.bytes + state.history_bytes() + state.stream_bytes())
    }

    /// Keeps the log for a member whose node is down, unless a snapshot would be smaller.
    fn hold_for_absent(&mut self, node: NodeId, turn: &TurnContext) {
        let matched = self.follower(node).map_or(LogIndex::ZERO, |it| it.matched);
        // After a missed split, a snapshot of this shard would cause one of its child too.
        let is_reshaped = self.state_machine().is_some_and(|it| it.shape_index() > matched);
        let is_snapshot_smaller = matched > LogIndex::ZERO
            && !is_reshaped
            && self.stored_bytes().is_some_and(|bytes| bytes < self.bytes_after(matched));
        if turn.log_budget > 0 {
            self.begin_hold(node, matched, turn);
        }
        if let Some(hold) = self.log_holds.get_mut(&node) {
            hold.is_over_budget |= is_snapshot_smaller && hold.until <= turn.now;
        }
    }

    /// Holds the entries after `matched`, or all of them if that is unknown.
    fn begin_hold(&mut self, node: NodeId, matched: LogIndex, turn: &TurnContext) {
        if !self.log_holds.contains_key(&node) {
            atoll_base::cov_mark!("the log was kept for a member that lags");
            let first = self.group.first_index();
            let last = if matched > LogIndex::ZERO { matched } else { first.prev() };
            let hold = self.log_holds.entry(node).or_insert(LogHold::after(last, turn.now));
            hold.is_over_budget = hold.is_cut(first);
        }
    }

    fn hold_for_lagging(&mut self, node: NodeId, lag: &Lag, turn: &mut TurnContext) {
        if !lag.needs_snapshot {
            let matched = self.follower(node).map_or(LogIndex::ZERO, |it| it.matched);
            // A silent one may wait for the split that creates its replica.
            let is_expected = lag.is_ready || turn.log_budget > 0;
            if is_expected {
                self.begin_hold(node, matched, turn);
            }
            if let Some(hold) = self.log_holds.get_mut(&node).filter(|_| is_expected) {
                hold.advance(matched.next(), turn.now);
                hold.renew(turn.now);
            }
        } else if !self.outgoing.get(&node).is_some_and(|it| it.has_begun()) {
            // A former leader may be sending the snapshot.
            return;
        }
        if let Some(first) = self.log_holds.get(&node).and_then(LogHold::first) {
            self.announce_need(node, Some(first), turn);
        }
    }

    fn prepare_snapshot(&self, node: NodeId, lag: &Lag, turn: &mut TurnContext) {
        let (shard, epoch) = (self.shard(), self.group.epoch());
        if lag.left_bytes.is_none() {
            turn.sizes_wanted.insert(shard);
        }
        if lag.copies > 1 && self.outgoing.contains_key(&node) {
            turn.sink.send(node, PeerMessage { shard, epoch, body: PeerBody::HasSpareCopy });
        }
    }

    fn announce_need(&self, node: NodeId, first: Option<LogIndex>, turn: &mut TurnContext) {
        if injected_bug!(LogHoldNotShared) {
            return;
        }
        let (shard, epoch) = (self.shard(), self.group.epoch());
        for to in self.data_peers().filter(|it| *it != node) {
            let body = PeerBody::LogNeeded { node, first };
            turn.sink.send(to, PeerMessage { shard, epoch, body });
        }
    }

    /// Takes [`PeerBody::LogNeeded`].
    pub(crate) fn on_log_needed(
        &mut self,
        node: NodeId,
        first: Option<LogIndex>,
        turn: &mut TurnContext,
    ) {
        let is_past = |index: LogIndex| first.is_none_or(|first| first > index.next());
        match self.outgoing.get(&node) {
            // A new leader may not know yet that the member has no state.
            Some(it) if !self.leads() && it.window.has_sent_all() && is_past(it.index) => {
                self.outgoing.remove(&node);
            }
            Some(it) if it.has_begun() => return,
            _ => {}
        }
        let Some(first) = first else {
            self.log_holds.remove(&node);
            return self.lagging.review_soon();
        };
        let kept = self.group.first_index();
        self.log_holds.retain(|it, hold| *it != node || !hold.is_cut(kept));
        // The sender may not know yet how much of its log the member has.
        let new = LogHold::after(first.prev(), turn.now.after(IDLE_MAX));
        if first >= kept || self.log_holds.contains_key(&node) {
            let hold = self.log_holds.entry(node).or_insert(new);
            hold.advance(first, turn.now);
            hold.renew(turn.now);
            self.lagging.has_timer = true;
        }
    }

    /// The link to a node has come up or gone down.
    pub(super) fn follow_link(&mut self, node: NodeId, is_up: bool, turn: &TurnContext) {
        if let Some(hold) = self.log_holds.get_mut(&node).filter(|_| is_up) {
            let wait = turn.config.raft.election_timeout_min * RETURN_TIMEOUTS;
            hold.until = hold.until.max(turn.now.after(wait));
        }
        self.lagging.has_caught_up &= !is_up;
        self.lagging.review_soon();
    }

    /// Whether to drop an append of entries that the others have committed. Acknowledging them long
    /// before they are applied would get this replica a leadership for which it is not ready.
    pub(super) fn defers_replay(&mut self, body: &Body, turn: &mut TurnContext) -> bool {
        let Body::Append { commit, entries, .. } = body else { return false };
        let Some(last) = entries.last() else { return false };
        if last.index > *commit {
            self.lagging.has_caught_up |=
                last.index <= self.group.last_index().plus(entries.len() as u64);
            return false;
        }
        // A replica that falls behind again may really have a slow disk.
        if !self.lagging.has_caught_up {
            turn.catch_ups.on_received(entries.iter().map(Entry::cost).sum(), turn.now);
        }
        let committed = self.group.bytes_through(self.group.core().commit());
        let unapplied = committed.saturating_sub(self.group.bytes_through(self.applied));
        let applies = self.state_machine().is_some() && self.read_retry_at.is_none();
        // Each pause wastes the appends in flight, so pauses are long and few.
        let limit =
            knobs::replay_backlog_bytes_max() / if self.lagging.defers_replay { 4 } else { 1 };
        self.lagging.defers_replay = applies && unapplied > limit;
        self.lagging.defers_replay
    }
}

fn is_silent(follower: &Progress, turn: &TurnContext) -> bool {
    let patience = turn.config.raft.election_timeout_min * SILENT_TIMEOUTS;
    // A follower that has lost its log responds only after a sync.
    let sync = turn.health.sync_times.values().max().copied().unwrap_or_default();
    turn.now.since(follower.last_contact) > patience + 2 * sync
}
