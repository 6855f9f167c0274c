//! Whether the region policy of a keyspace holds, according to the catalog.

use std::collections::BTreeMap;
use std::fmt;

use atoll_base::{KeyspaceId, NodeId, ShardId};

use super::rules::Rules;
use crate::catalog::Catalog;
use crate::catalog::balance::MoveReason;
use crate::catalog::region::{RegionPolicy, list};
use crate::descriptor::{Descriptor, Protocol};
use crate::routing::first_voter;

/// Shards that the text of a problem names.
const NAMED_MAX: usize = 8;

/// The region policy of a keyspace, and where it does not hold.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Placement {
    /// The policy in force.
    pub policy: RegionPolicy,
    /// The most serious problem of each shard, also of the partitions of streams.
    pub problems: Vec<PlacementProblem>,
}

/// One way in which shards differ from their policy.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PlacementProblem {
    /// As in `no replica is in us`.
    pub text: String,
    /// The shards that have it.
    pub shards: Vec<ShardId>,
    /// Data is stored where [`RegionPolicy::only`] forbids it.
    pub is_outside: bool,
}

impl Placement {
    /// The placement of a keyspace. Replicas on lost nodes count only where they are forbidden.
    #[must_use]
    pub fn of(catalog: &Catalog, keyspace: KeyspaceId) -> Self {
        let Some(rules) = Rules::of(catalog, keyspace) else { return Self::default() };
        let partitions = catalog.partitioned().iter().filter(|it| it.parent == keyspace);
        let mut found = BTreeMap::<_, Vec<ShardId>>::new();
        for id in partitions.map(|it| it.keyspace).chain([keyspace]) {
            let Some(rules) = Rules::of(catalog, id) else { continue };
            for shard in catalog.shards_in(id, b"", None) {
                let Some(text) = rules.problem(shard) else { continue };
                found.entry((rules.is_outside(shard), text)).or_default().push(shard.shard);
            }
        }
        let problem = |((is_outside, text), shards)| PlacementProblem { text, shards, is_outside };
        let problems = found.into_iter().rev().map(problem).collect();
        Self { policy: rules.policy.clone(), problems }
    }

    /// Whether all shards are where the policy asks for.
    #[must_use]
    pub fn holds(&self) -> bool {
        self.problems.is_empty()
    }
}

impl fmt::Display for PlacementProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (shard", self.text)?;
        self.shards.iter().take(NAMED_MAX).try_for_each(|shard| write!(f, " {shard}"))?;
        match self.shards.len().saturating_sub(NAMED_MAX) {
            0 => f.write_str(")"),
            more => write!(f, " and {more} more)"),
        }
    }
}

impl Rules<'_> {
    /// The source of a move keeps its data until the move ends.
    fn is_outside(&self, shard: &Descriptor) -> bool {
        let leaving = self.records.move_of(shard.shard).and_then(|open| open.from);
        shard.members.iter().map(|m| m.node).chain(leaving).any(|node| !self.allows(node))
    }

    /// The most serious way in which the shard differs from the policy.
    pub fn problem(&self, shard: &Descriptor) -> Option<String> {
        let open = self.records.move_of(shard.shard);
        // A move counts as done when its source has left.
        let arriving = open.filter(|it| it.from.is_none_or(|from| shard.role_of(from).is_some()));
        let counts = |node: NodeId| {
            !self.records.node(node).is_lost && arriving.is_none_or(|it| it.to != Some(node))
        };
        let members = || shard.members.iter().filter(|m| counts(m.node)).map(|m| (m.node, m.role));
        let (defects, votes) = (self.judge(members()), members().filter(|it| it.1.votes()).count());
        let home = self.policy.home.as_ref().map_or("", |home| home.as_str());
        let is_led_away = shard.protocol != Protocol::Leaderless
            && first_voter(shard).is_some_and(|node| !self.is_home(node));
        Some(if self.is_outside(shard) {
            format!("a replica is outside {}", list(&self.policy.only))
        } else if votes < self.replicas && !self.policy.is_empty() {
            format!("{votes} of {} replicas exist", self.replicas)
        } else if defects.exposed > 0 {
            "a region has half of the votes or more, or a voter has no region".to_owned()
        } else if defects.away > 0 && !self.policy.survives_region {
            format!("a voter is outside {home}")
        } else if defects.away > 0 || is_led_away {
            format!("the preferred leader is outside {home}")
        } else if defects.unread > 0 {
            format!("a region of {} has no replica", list(&self.policy.read_in))
        } else if shard.members.iter().any(|m| self.is_surplus(shard, m.node)) {
            "a learner is no longer needed".to_owned()
        } else {
            // After a rollback the group may still have the source of the first move.
            open.filter(|it| matches!(it.reason, MoveReason::Zone | MoveReason::Rollback))
                .map(|_| "a replica is moving".to_owned())?
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_names_its_first_shards() {
        let text = |count| {
            let shards = (1..=count).map(ShardId).collect();
            PlacementProblem { text: "wrong".to_owned(), shards, is_outside: false }.to_string()
        };
        assert_eq!(text(2), "wrong (shard 1 2)");
        assert_eq!(text(10), "wrong (shard 1 2 3 4 5 6 7 8 and 2 more)");
    }
}
