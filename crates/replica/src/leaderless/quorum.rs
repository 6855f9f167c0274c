//! Quorums, and their intersection across membership changes.
//!
//! A *round* probes all peers. A peer has *confirmed* it once this replica has everything that the
//! peer had when it responded. A quorum read is a round that a majority of the voters confirmed.
//!
//! In each epoch, and after each start, a replica first *syncs*: it completes a round with enough
//! voters to meet every majority of the epoch before. They respond in the new epoch and so
//! acknowledge nothing in the old one any more. An epoch is *stable* once a majority of its voters
//! is synced. Where the epoch before is not known to be stable, all voters must confirm.
//!
//! * **LEADERLESS-7** A synced replica has every quorum write of earlier epochs. Only synced voters
//!   complete quorum requests, and they count only peers in their own epoch. The exception is a
//!   write whose origin has lost its vote since, which needs all voters.
//! * **LEADERLESS-8** A replica that lost updates counts for no read until all other voters have
//!   confirmed its round: among them is the origin of each write that counted it. One that
//!   restarted counts for none until it has applied its log again.

use std::time::Duration;

use atoll_base::{Epoch, NodeId, ReplicaId, Time, VersionVector, injected_bug};

use super::LeaderlessGroup;
use super::peer::{Peer, SILENCE_MAX};
use crate::exchange::SyncState;

/// How long a new learner may take to respond.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The members of a shard in one epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Members {
    /// The epoch.
    pub epoch: Epoch,
    /// Replicas that serve requests and count as copies.
    pub voters: Vec<NodeId>,
    /// Replicas that only receive updates.
    pub learners: Vec<NodeId>,
}

impl Members {
    /// Whether `node` is a voter or a learner.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }

    /// How many voters are a majority.
    #[must_use]
    pub fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }
}

impl LeaderlessGroup {
    /// A round whose probes leave after this call. Calls of one turn share it.
    pub fn start_round(&mut self) -> u64 {
        self.round = self.round_sent + 1;
        self.round
    }

    /// How many voters, this one included, have confirmed `round`.
    #[must_use]
    pub fn confirmations(&self, round: u64) -> usize {
        self.confirmations_among(&self.members.voters, round)
    }

    /// The same for some of the voters.
    #[must_use]
    pub fn confirmations_among(&self, voters: &[NodeId], round: u64) -> usize {
        self.count(voters, |peer| confirms(peer, round))
    }

    /// How many voters durably have an update that this replica has applied.
    #[must_use]
    pub fn copies(&self, origin: ReplicaId, number: u64) -> usize {
        self.copies_among(&self.members.voters, origin, number)
    }

    /// The same for some of the voters.
    #[must_use]
    pub fn copies_among(&self, voters: &[NodeId], origin: ReplicaId, number: u64) -> usize {
        let has = |peer: &Peer| self.is_own_epoch(peer.epoch) && peer.has.has(origin, number);
        self.count(voters, has)
    }

    /// Whether each update of `vector`, which this replica has applied, is on `copies` voters.
    #[must_use]
    pub fn is_replicated(&self, vector: &VersionVector, copies: usize) -> bool {
        vector.iter().all(|(origin, number)| self.copies(origin, number) >= copies)
    }

    /// Whether `node` is this one or responds to probes.
    #[must_use]
    pub fn is_reachable(&self, node: NodeId, now: Time) -> bool {
        self.count(&[node], |peer| peer.is_reachable(now)) == 1
    }

    /// Whether `node` is this one, or can be expected to confirm a round and to store an update soon.
    #[must_use]
    pub fn is_working(&self, node: NodeId, now: Time) -> bool {
        let is_working = |peer: &Peer| {
            // Before its first message, a peer only seems to lack the truncated updates.
            let needs_snapshot =
                peer.incarnation.is_some() && !peer.has.covers(&self.log.truncated);
            // It may wait for a repair, or one of the two nodes is cut off from the catalog.
            let is_stuck = peer.stuck_since.is_some_and(|since| now.since(since) >= SILENCE_MAX);
            let is_rebuilding = peer.sync == SyncState::Rebuilding;
            peer.is_reachable(now) && !(is_rebuilding || needs_snapshot || is_stuck)
        };
        self.count(&[node], is_working) == 1
    }

    /// This replica's sync state in its epoch.
    #[must_use]
    pub fn sync_state(&self) -> SyncState {
        self.sync
    }

    /// The last epoch that is known to be stable, and its voters.
    #[must_use]
    pub fn stable(&self) -> &(Epoch, Vec<NodeId>) {
        &self.stable
    }

    /// What the last change of members still waits for. Unreachable peers are not waited for, so
    /// that they can be removed.
    #[must_use]
    pub fn change_waits_for(&self, now: Time) -> Option<String> {
        let Members { epoch, voters, learners } = &self.members;
        if self.stable.0 < *epoch {
            let silent = voters.iter().filter(|node| !self.is_reachable(**node, now));
            let silent: Vec<String> = silent.map(ToString::to_string).collect();
            let (needed, count) = (self.members.majority(), voters.len());
            let text = format!("{needed} of {count} voters to catch up");
            return Some(match silent.is_empty() {
                true => text,
                false => format!("{text}, unreachable: node {}", silent.join(", ")),
            });
        }
        let mut awaited = self.peers.iter().filter(|(node, peer)| {
            peer.is_reachable(now) || learners.contains(node) && peer.silence(now) < JOIN_TIMEOUT
        });
        awaited.find_map(|(node, peer)| {
            // A rebuild may in turn wait for the removal of a dead voter.
            let is_member = self.members.contains(*node);
            if is_member && peer.sync != SyncState::Rebuilding && !peer.is_synced_at(*epoch) {
                let (has, all) = (peer.has.updates(), self.log.has.updates());
                return Some(format!("node {node} to catch up: it has {has} of {all} updates"));
            }
            let has_more = !is_member && !self.log.has.covers(&peer.has);
            has_more.then(|| format!("the last writes of node {node}"))
        })
    }

    /// Whether this replica has left the shard and a majority of the voters has all of its updates.
    #[must_use]
    pub fn can_retire(&self) -> bool {
        let copies = self.count(&self.members.voters, |peer| peer.has.covers(&self.log.taken));
        !self.is_member() && (copies >= self.members.majority() || injected_bug!(RetiredWithWrites))
    }

    /// Whether there are other voters, and each is synced and has all updates of this replica.
    #[must_use]
    pub fn is_redundant(&self) -> bool {
        let Members { epoch, voters, .. } = &self.members;
        let has_all = |peer: &Peer| peer.is_synced_at(*epoch) && peer.has.covers(&self.log.taken);
        voters[..] != [self.id.node] && self.count(voters, has_all) == voters.len()
    }

    /// Returns whether this replica became synced or its epoch stable.
    pub(super) fn advance_sync(&mut self) -> bool {
        self.peers.values_mut().for_each(|peer| peer.confirm(&self.log.has));
        let became_synced =
            self.sync != SyncState::Synced && self.log.is_replayed() && self.is_sync_complete();
        if became_synced {
            self.sync = SyncState::Synced;
        }
        let Members { epoch, voters, .. } = &self.members;
        let became_stable = self.sync == SyncState::Synced
            && self.stable.0 < *epoch
            && self.count(voters, |peer| peer.is_synced_at(*epoch)) >= self.members.majority();
        if became_stable {
            self.stable = (*epoch, voters.clone());
        }
        became_synced || became_stable
    }

    fn is_sync_complete(&self) -> bool {
        let (Members { epoch, voters, .. }, round) = (&self.members, self.sync_round);
        let is_rebuilding = self.sync == SyncState::Rebuilding;
        if self.count(voters, |peer| peer.confirmed >= round) == voters.len()
            || injected_bug!(SyncSkipped)
        {
            return true;
        }
        let (stable_epoch, old) = &self.stable;
        // A former voter may delete its replica at any time.
        let remaining: Vec<NodeId> = old.iter().copied().filter(|n| voters.contains(n)).collect();
        !is_rebuilding
            && !old.is_empty()
            && (epoch.prev()..=*epoch).contains(stable_epoch)
            && self.count(&remaining, |peer| confirms(peer, round)) >= old.len().div_ceil(2)
    }

    /// Adopts a newer stable epoch from a peer.
    pub(super) fn learn_stable(&mut self, stable: (Epoch, Vec<NodeId>)) {
        if stable.0 > self.stable.0 {
            self.stable = stable;
            // Earlier responses may be from before their senders had synced.
            self.sync_round = self.start_round();
        }
    }

    pub(super) fn is_own_epoch(&self, epoch: Epoch) -> bool {
        epoch == self.members.epoch || injected_bug!(EpochsIgnored)
    }

    /// How many of `nodes` are this replica, or a peer for which `holds` is true.
    fn count(&self, nodes: &[NodeId], holds: impl Fn(&Peer) -> bool) -> usize {
        let counts =
            |node: &NodeId| *node == self.id.node || self.peers.get(node).is_some_and(&holds);
        nodes.iter().filter(|node| counts(node)).count()
    }
}

fn confirms(peer: &Peer, round: u64) -> bool {
    peer.confirmed >= round && peer.sync != SyncState::Rebuilding
}
