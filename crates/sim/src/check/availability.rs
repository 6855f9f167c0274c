//! A shard serves beside a node that stays dead, cut off or unable to write, if the voters that it
//! had before any later command allow that. It serves a client that has to find the leader by itself
//! ([`crate::client::prober`]), and goes on doing so.
//!
//! Source: MEMBER-3, HEALTH-1 and BALANCE-5. A change of voters is excused only if its leader knew
//! the descriptor before the node failed: the node may then have acknowledged the probe.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::{Epoch, InSyncRecord, LogIndex, NodeId, ShardId, Term, Time, cov_mark};
use atoll_cluster::report::has_silent_nodes;
use atoll_cluster::{Catalog, ReplicaStatus};
use atoll_raft::quorum::majority;
use atoll_raft::{Membership, RaftCore, Role};

use super::{Violation, require};

/// For how long the shards must go on serving after each has served once.
const PERIOD: Duration = Duration::from_secs(4);

/// Knows which shards must serve.
#[derive(Default, Debug)]
pub(crate) struct Availability {
    /// The newest term and epoch with which a leader of each shard sent entries before the failure.
    before_failure: BTreeMap<ShardId, (Term, Epoch)>,
    has_failed: bool,
}

/// Knows for how long each shard has not served.
#[derive(Default, Debug)]
pub(crate) struct Service {
    /// The longest outage that is allowed.
    bound: Duration,
    /// The time since each shard has served. Time in which it need not serve does not count.
    outages: BTreeMap<ShardId, Duration>,
    checked: Time,
    stage: Stage,
}

#[derive(Default, Debug)]
enum Stage {
    #[default]
    Begins,
    /// These shards have yet to serve for the first time.
    First(BTreeSet<ShardId>),
    /// The period ends at this time.
    Period(Time),
    /// These shards have yet to serve after the period.
    Last(BTreeSet<ShardId>),
}

/// The replicas of a shard on the nodes that work.
pub(crate) struct Group<'a> {
    pub(crate) shard: ShardId,
    pub(crate) cores: Vec<&'a RaftCore>,
    /// The nodes that work and that the descriptor names, if they can learn of it. They may not have
    /// a replica yet.
    pub(crate) described: Vec<NodeId>,
    pub(crate) in_sync: Option<&'a InSyncRecord>,
    /// The newest committed configuration, with its index. Only the failed node may have it.
    pub(crate) committed: Option<(LogIndex, &'a Membership)>,
}

impl Availability {
    pub(crate) fn on_append(&mut self, shard: ShardId, sent_with: (Term, Epoch)) {
        if !self.has_failed {
            let newest = self.before_failure.entry(shard).or_default();
            *newest = sent_with.max(*newest);
        }
    }

    pub(crate) fn on_failure(&mut self) {
        self.has_failed = true;
    }

    pub(crate) fn must_serve(&self, group: &Group<'_>) -> bool {
        let can_lead = |core: &RaftCore| core.membership().can_lead(core.id());
        let log_end = |core: &RaftCore| (core.term_at(core.last_index()), core.last_index());
        // A replica may have missed its own removal, which a longer log has.
        let longest = group.cores.iter().max_by_key(|core| log_end(core));
        let votes = |core: &RaftCore| {
            [core].into_iter().chain(longest.copied()).all(|it| it.membership().is_voter(core.id()))
        };
        let voters = group.cores.iter().filter(|core| votes(core));
        let newest = voters.max_by_key(|core| (log_end(core), can_lead(core)));
        let Some(core) = newest else { return false };
        if !can_lead(core) {
            // Allowed by docs/design/membership.md: "If the leader fails while the other data replica lags"
            cov_mark!("exempt: a witness is ahead of the data replicas that work");
            return false;
        }
        let (current, index) = (core.membership(), core.membership_index());
        // All replicas that work may have missed their removal, if that preceded the failure.
        let epoch_before = self.before_failure.get(&group.shard).map(|(_, epoch)| *epoch);
        // One descriptor leads to several configurations, which all have its epoch.
        let is_missed = |(at, it): &(LogIndex, &Membership)| {
            (current.epoch, index) < (it.epoch, *at)
                && it.epoch > Epoch::ZERO
                && Some(it.epoch) <= epoch_before
        };
        if let Some((_, missed)) = group.committed.filter(is_missed)
            && !group.can_serve(missed)
        {
            // Allowed by docs/design/membership.md: "A node that fails after it has acknowledged the probe can stop a shard"
            if missed.epoch == current.epoch {
                cov_mark!("exempt: the replicas that work missed their removal in their epoch");
            } else {
                cov_mark!("exempt: the replicas that work missed their removal in a later epoch");
            }
            return false;
        }
        let changed = core.term_at(index).map(|term| (term, current.epoch));
        let is_later = index.0 > 0 && changed > self.before_failure.get(&group.shard).copied();
        if group.can_serve(current) {
            return true;
        }
        let could_serve = core.membership_at(index.prev()).is_some_and(|it| group.can_serve(it));
        if could_serve && !is_later && index.0 > 0 {
            // Allowed by docs/design/membership.md: "A node that fails after it has acknowledged the probe can stop a shard"
            cov_mark!("exempt: a change of voters needs a node that failed after its probe");
        }
        could_serve && is_later
    }
}

impl Service {
    pub(crate) fn new(now: Time, bound: Duration) -> Self {
        Self { bound, checked: now, ..Self::default() }
    }

    /// Takes the shards that must serve, and those that have since the last call. Returns whether all
    /// have served before, during and after the period.
    pub(crate) fn check(
        &mut self,
        now: Time,
        due: &BTreeSet<ShardId>,
        served: &BTreeSet<ShardId>,
    ) -> Result<bool, Violation> {
        let passed = now.since(std::mem::replace(&mut self.checked, now));
        self.outages.retain(|shard, _| !served.contains(shard));
        for shard in due.difference(served) {
            let outage = self.outages.entry(*shard).or_default();
            *outage += passed;
            require(*outage <= self.bound, "availability", || {
                format!("shard {shard} has served no write and read for {outage:?}")
            })?;
        }
        if let Stage::First(awaited) | Stage::Last(awaited) = &mut self.stage {
            awaited.retain(|shard| due.contains(shard) && !served.contains(shard));
        }
        match &self.stage {
            Stage::Begins => self.stage = Stage::First(due.clone()),
            Stage::First(awaited) if awaited.is_empty() => {
                self.stage = Stage::Period(now.after(PERIOD));
            }
            Stage::Period(end) if now >= *end => self.stage = Stage::Last(due.clone()),
            Stage::Last(awaited) => return Ok(awaited.is_empty()),
            Stage::First(_) | Stage::Period(_) => {}
        }
        Ok(false)
    }
}

impl Group<'_> {
    /// Whether a primary-backup shard has a primary, and all of its in-sync replicas work.
    pub(crate) fn must_serve_without_catalog(&self) -> bool {
        let works = |node: &NodeId| self.cores.iter().any(|core| core.id() == *node);
        let is_whole = self.in_sync.is_some_and(|record| {
            let is_primary = |core: &&RaftCore| core.is_leader() && core.in_sync() == Some(record);
            record.nodes.iter().all(works) && self.cores.iter().any(is_primary)
        });
        if !is_whole {
            // Allowed by docs/design/primary-backup.md: "Shards serve until one of their replicas fails"
            cov_mark!("exempt: a takeover waits for the catalog");
        }
        is_whole
    }

    fn can_serve(&self, membership: &Membership) -> bool {
        // A replica that missed its own removal may still count on others that were retired.
        let works = |node: &NodeId| {
            self.described.contains(node) || self.cores.iter().any(|core| core.id() == *node)
        };
        let has_enough = |members: &BTreeMap<NodeId, Role>| {
            let voters = || members.iter().filter(|(_, role)| role.votes()).map(|(node, _)| *node);
            let needed = self.in_sync.map_or(majority(voters().count()), |it| it.min_in_sync as _);
            voters().filter(works).count() >= needed
        };
        let can_take_over = |node: &NodeId| works(node) && membership.can_lead(*node);
        [&membership.members].into_iter().chain(&membership.outgoing).all(has_enough)
            && self.in_sync.is_none_or(|it| it.nodes.iter().any(can_take_over))
    }
}

/// Whether a leader waits for silent nodes to make a change that no move asks for.
pub(crate) fn is_blocked(status: &ReplicaStatus, catalog: &Catalog) -> bool {
    has_silent_nodes(&status.waits_for) && catalog.balance().move_of(status.shard).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks once a second for a minute. Returns the second in which the check ends, and how.
    fn run(serves_at: impl Fn(u64) -> bool) -> Option<(u64, bool)> {
        let mut service = Service::new(Time::ZERO, Duration::from_secs(10));
        let due = BTreeSet::from([ShardId(2)]);
        (0..60).find_map(|second| {
            let served = if serves_at(second) { due.clone() } else { BTreeSet::new() };
            match service.check(Time::from_millis(second * 1000), &due, &served) {
                Ok(is_over) => is_over.then_some((second, true)),
                Err(_) => Some((second, false)),
            }
        })
    }

    #[test]
    fn shard_that_stops_serving_is_caught() {
        assert_eq!(run(|second| second >= 3), Some((8, true)));
        assert_eq!(run(|_| false), Some((11, false)));
        assert_eq!(run(|second| second == 3), Some((14, false)));
    }
}
