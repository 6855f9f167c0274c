//! All quorum computations (known failure R4). In a joint configuration both halves must agree
//! (thesis 4.3).

use std::collections::BTreeMap;

use atoll_base::member::VOTERS_MAX;
use atoll_base::{LogIndex, NodeId, Role};

use crate::membership::Membership;

/// A voter's response to a candidate (thesis 3.4).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum VoteDecision {
    /// Not granted.
    Refused,
    /// Granted, and the candidate's log is at least as up-to-date as the voter's.
    Granted,
    /// Granted by a voter with log loss (`log_loss`). It prevents other candidates from winning the
    /// term, but does not vouch for the candidate's log.
    GrantedTermOnly,
}

impl VoteDecision {
    /// Whether the vote is `Granted` or `GrantedTermOnly`.
    #[must_use]
    pub fn is_yes(self) -> bool {
        self != Self::Refused
    }
}

/// The durable state that a replica may have lost.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub enum LogLoss {
    /// Nothing.
    #[default]
    None,
    /// Acknowledged entries. Its term and vote are intact.
    Entries,
    /// Entries, and also its term and vote.
    Votes,
}

/// The result of counting votes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tally {
    /// Enough votes (thesis 3.4).
    Won,
    /// A quorum is no longer possible.
    Lost,
    /// Not decided yet.
    Pending,
}

/// The size of a quorum among `voters` voters (thesis 3.4, 3.6.2).
#[must_use]
pub fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

fn halves(m: &Membership) -> impl Iterator<Item = &BTreeMap<NodeId, Role>> {
    std::iter::once(&m.members).chain(&m.outgoing)
}

fn voters(half: &BTreeMap<NodeId, Role>) -> impl Iterator<Item = NodeId> {
    half.iter().filter(|(_, role)| role.votes()).map(|(node, _)| *node)
}

/// The highest index on a majority of each half that includes a data voter (thesis 3.6.2, 4.3).
/// `of` returns a node's match index.
#[must_use]
pub fn reached(m: &Membership, of: impl Fn(NodeId) -> LogIndex) -> LogIndex {
    // Witnesses can be a quorum by themselves where the leader is no longer a member.
    let mut result = reached_with_data(m, &of);
    for half in halves(m) {
        let mut sorted = [LogIndex::ZERO; VOTERS_MAX];
        let mut count = 0;
        for node in voters(half).take(VOTERS_MAX) {
            sorted[count] = of(node);
            count += 1;
        }
        sorted[..count].sort_unstable_by(|a, b| b.cmp(a));
        // Zero for a half without voters.
        result = result.min(sorted[majority(count) - 1]);
    }
    result
}

/// The largest index that a voter with data has reached, in each half.
#[must_use]
pub fn reached_with_data(m: &Membership, of: impl Fn(NodeId) -> LogIndex) -> LogIndex {
    let furthest = |half: &BTreeMap<NodeId, Role>| {
        let data = half.iter().filter(|(_, role)| **role == Role::Voter);
        data.map(|(node, _)| of(*node)).max().unwrap_or_default()
    };
    halves(m).map(furthest).min().unwrap_or_default()
}

/// Whether `of` holds for a majority of each half (thesis 4.3).
#[must_use]
pub fn replicates(m: &Membership, of: impl Fn(NodeId) -> bool) -> bool {
    halves(m).all(|half| {
        let (mut count, mut yes) = (0, 0);
        for node in voters(half) {
            count += 1;
            yes += usize::from(of(node));
        }
        yes >= majority(count)
    })
}

/// Counts votes. `of` returns a voter's decision, or `None` if it has not responded.
///
/// In each half a majority must grant its vote, and every majority must include a voter that
/// granted it and lost no entries: more than `voters - majority` of those. Without log loss the
/// first implies the second, since majorities intersect.
#[must_use]
pub fn tally(m: &Membership, of: impl Fn(NodeId) -> Option<VoteDecision>) -> Tally {
    let mut result = Tally::Won;
    for half in halves(m) {
        let (mut count, mut yes, mut term_only, mut no) = (0, 0, 0, 0);
        for node in voters(half) {
            count += 1;
            match of(node) {
                Some(VoteDecision::Granted) => yes += 1,
                Some(VoteDecision::GrantedTermOnly) => term_only += 1,
                Some(VoteDecision::Refused) => no += 1,
                None => {}
            }
        }
        let needed = majority(count);
        if count - no < needed || count - no - term_only + needed <= count {
            return Tally::Lost;
        }
        if yes + term_only < needed || yes + needed <= count {
            result = Tally::Pending;
        }
    }
    result
}
