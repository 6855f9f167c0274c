//! Wakes quiesced groups when they need an election or have work to do.
//!
//! A quiesced group has no timers (`atoll_raft`, module `quiesce`), so it must be notified of every
//! node failure. The node tracks peer liveness once for all groups.
//!
//! * **QUIESCE-1** A follower quiesces only if the leader's node is known to be alive; otherwise
//!   its failure would not be reported. If a follower refuses, the leader resumes heartbeats.
//! * **QUIESCE-2** Every replica receives every liveness change. A new replica is notified of the
//!   peers that are already down.
//! * **QUIESCE-3** A replica that stops while its node keeps running wakes its group.
//! * **QUIESCE-4** A request for the leader that reaches a quiesced follower wakes the group. So a
//!   group that missed a notification recovers on demand.
//! * **SCALE-3** A group quiesces only while the links between its members have fast keepalives:
//!   the lane names as partners the members of the descriptor, those of the log, and the leader.

use std::collections::BTreeSet;

use atoll_base::{Code, Failure, LogIndex, NodeId, ShardId};
use atoll_raft::{Body, Input, Message};

use super::replica::Replica;
use crate::turn::TurnContext;

impl Replica {
    /// Rejects a `Quiesce` from a node not known to be alive (QUIESCE-1). Returns whether it did.
    pub(crate) fn rejects_quiesce(&self, message: &Message, turn: &mut TurnContext) -> bool {
        let is_known = turn.peers.get(&message.from).copied().unwrap_or(false);
        if is_known || !matches!(message.body, Body::Quiesce { .. }) {
            return false;
        }
        atoll_base::cov_mark!("a follower did not quiesce under an unmonitored leader");
        self.send_wake(message.from, turn);
        true
    }

    /// The nodes whose failure this replica must learn of, if they may have changed (SCALE-3).
    pub(crate) fn changed_partners(&mut self) -> Option<BTreeSet<NodeId>> {
        let core = self.group.core();
        let version = (self.descriptor.epoch, core.term(), core.membership_index(), core.leader());
        (self.partners_version.replace(version) != Some(version)).then(|| {
            let described = self.descriptor.members.iter().map(|member| member.node);
            described.chain(core.membership().nodes()).chain(core.leader()).collect()
        })
    }

    /// Saves the commit notices of clients' entries, on a busy lane and in a quick series of writes.
    /// Those of shard 1 are never saved, because nodes follow the catalog.
    pub(crate) fn defer_commit_notices(&mut self, first: LogIndex, turn: &mut TurnContext) {
        let interval = turn.config.raft.heartbeat_interval;
        let is_busy = turn.activity.on_proposal(&mut self.writes.counted_in, turn.now, interval);
        if self.shard() == ShardId::SYSTEM {
            return;
        }
        match is_busy {
            true => self.group.defer_commit_notices(first),
            false => self.group.delay_commit_notices(first, turn.now),
        }
    }

    /// While it has watches and uncommitted entries, a follower asks its leader not to defer commit
    /// notices.
    pub(crate) fn await_commits(&mut self, turn: &mut TurnContext) {
        let core = self.group.core();
        if self.watches.is_empty() || core.is_leader() || core.commit() >= core.last_index() {
            return;
        }
        let is_known = |(term, until)| term == core.term() && turn.now < until;
        if let Some(leader) = core.leader()
            && !self.commits_awaited.is_some_and(is_known)
        {
            let until = turn.now.after(turn.config.raft.election_timeout_min);
            self.commits_awaited = Some((core.term(), until));
            self.send_wake(leader, turn);
        }
    }

    /// Passes a peer's liveness change to the core.
    pub(crate) fn on_peer_liveness(&mut self, node: NodeId, alive: bool, turn: &mut TurnContext) {
        self.step(Input::PeerLiveness { node, alive }, turn);
        self.follow_link(node, alive, turn);
    }

    /// Notifies a new replica of the peers that are down (QUIESCE-2).
    pub(crate) fn report_down_peers(&mut self, turn: &mut TurnContext) {
        let gone = turn.peers.iter().filter(|(_, alive)| !**alive).map(|(node, _)| *node);
        for node in gone.collect::<Vec<NodeId>>() {
            self.on_peer_liveness(node, false, turn);
        }
    }

    /// Wakes the other members before this replica stops (QUIESCE-3).
    pub(crate) fn wake_peers(&self, turn: &mut TurnContext) {
        for node in self.group.core().membership().nodes() {
            if node != turn.config.node {
                self.send_wake(node, turn);
            }
        }
    }

    /// Wakes a quiesced follower that rejected a request for the leader (QUIESCE-4).
    pub(crate) fn wake_if_needed(&mut self, failure: &Failure, turn: &mut TurnContext) {
        let is_for_leader = matches!(failure.code, Code::NotLeader | Code::NoLeader);
        let core = self.group.core();
        if is_for_leader && core.is_quiesced() && !core.is_leader() {
            self.step(Input::Wake, turn);
        }
    }

    fn send_wake(&self, to: NodeId, turn: &mut TurnContext) {
        let core = self.group.core();
        let message = Message { from: core.id(), to, term: core.term(), body: Body::Wake };
        let (to, envelope) = self.group.envelope(message);
        turn.sink.send(to, envelope);
    }
}
