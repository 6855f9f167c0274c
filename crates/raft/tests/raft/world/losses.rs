//! How many lost logs a group tolerates. `careful` walks stay within this bound.
//!
//! In each half of every configuration that is in a log or in flight, the intact voters must
//! intersect every majority. Otherwise all copies of a committed entry may be lost. With witnesses
//! a commit needs only one data copy, so no data voter may lose its log.

use atoll_base::{EntryKind, LogIndex, NodeId};
use atoll_raft::quorum::majority;
use atoll_raft::quorum::{Tally, VoteDecision, tally};
use atoll_raft::{Body, LogLoss, LogReader, Membership, Role};

use super::{Health, Replica, World};

impl Replica {
    /// Whether it still has all entries that it may have acknowledged.
    pub fn has_intact_log(&self) -> bool {
        let forgot = self
            .core
            .as_ref()
            .map_or(self.disk_hard.log_loss != LogLoss::None, |c| c.is_recovering());
        self.health != Health::LogLost && !forgot
    }

    /// Whether its vote is intact.
    fn knows_votes(&self) -> bool {
        let hard = self.disk_hard.log_loss != LogLoss::Votes;
        hard && self.core.as_ref().is_none_or(|c| c.log_loss() != LogLoss::Votes)
    }

    /// The last two configurations in its log; either may end up in effect.
    fn memberships(&self) -> Vec<Membership> {
        let log = if self.core.is_some() { &self.log } else { &self.disk };
        let mut found = vec![self.base.clone()];
        let mut at = log.first_index();
        while at <= log.last_index() {
            let entry = log.get(at).expect("between first and last");
            if entry.kind == EntryKind::Membership {
                found.push(Membership::decode(&entry.payload).expect("it was encoded"));
            }
            at = at.next();
        }
        found.retain(|m| !m.members.is_empty());
        let old = found.len().saturating_sub(2);
        found.split_off(old)
    }
}

impl World {
    /// Whether the group can continue if `lost` loses its log or `target` takes effect.
    pub fn survives(&self, lost: Option<NodeId>, target: Option<&Membership>) -> bool {
        let known = self.replicas.values().flat_map(Replica::memberships);
        let known = known.chain(self.memberships_in_flight());
        known.chain(target.cloned()).all(|m| {
            std::iter::once(&m.members).chain(&m.outgoing).all(|half| {
                let voters: Vec<_> = half.iter().filter(|(_, role)| role.votes()).collect();
                let whole = |n: &NodeId| Some(*n) != lost && self.replicas[n].has_intact_log();
                let votes = |n: &NodeId| Some(*n) != lost && self.replicas[n].knows_votes();
                let count = voters.iter().filter(|(n, _)| whole(n)).count();
                let voting = voters.iter().filter(|(n, _)| votes(n)).count();
                let has_witness = voters.iter().any(|(_, role)| **role == Role::Witness);
                let data_is_whole = voters.iter().all(|(n, r)| **r == Role::Witness || whole(n));
                count > voters.len() - majority(voters.len())
                    && voting >= majority(voters.len())
                    && (!has_witness || data_is_whole)
            })
        })
    }

    /// The configurations in appends in flight, which arrive even if their sender loses them.
    fn memberships_in_flight(&self) -> impl Iterator<Item = Membership> + '_ {
        let entries = self.net.iter().filter_map(|message| match &message.body {
            Body::Append { entries, .. } => Some(entries),
            _ => None,
        });
        let changes = entries.flatten().filter(|entry| entry.kind == EntryKind::Membership);
        changes.map(|entry| Membership::decode(&entry.payload).expect("it was encoded"))
    }

    /// Whether the running replicas could elect a leader.
    pub fn can_elect_leader(&self) -> bool {
        let up = self.up();
        up.iter().any(|candidate| {
            let c = self.core(*candidate);
            let end = |n: NodeId| {
                let core = self.core(n);
                (core.term_at(core.last_index()), core.last_index())
            };
            let ballot = |voter: NodeId| {
                if !self.is_up(voter) {
                    return None;
                }
                Some(match (self.core(voter).is_recovering(), end(*candidate) >= end(voter)) {
                    _ if self.core(voter).log_loss() == LogLoss::Votes => VoteDecision::Refused,
                    (true, _) => VoteDecision::GrantedTermOnly,
                    (false, true) => VoteDecision::Granted,
                    (false, false) => VoteDecision::Refused,
                })
            };
            c.can_lead() && !c.is_interim() && tally(c.membership(), ballot) == Tally::Won
        })
    }

    /// The disk of a replica that is down loses the last `count` entries of its log.
    pub fn lose_log(&mut self, node: NodeId, count: u64) {
        let replica = self.replicas.get_mut(&node).expect("a replica");
        assert!(replica.core.is_none(), "it is down");
        let last = replica.disk.last_index();
        let kept = LogIndex(last.0.saturating_sub(count)).max(replica.disk.first_index().prev());
        replica.disk.truncate(kept.next());
        if replica.persisted.0 > kept {
            replica.persisted = (replica.disk.first_index().prev(), 0);
        }
        replica.health = Health::LogLost;
        // Mark the vote as lost and reset the generation. The stored vote itself stays.
        if count > 100 {
            replica.disk_hard.log_loss = LogLoss::Votes;
            replica.disk_hard.log_generation = 0;
        }
        self.reach("log lost");
    }
}
