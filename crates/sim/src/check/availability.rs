//! A shard serves beside a node that stays dead, cut off or unable to write, if the voters that it
//! had before any later command allow that.
//!
//! Source: MEMBER-3, HEALTH-1 and BALANCE-5. A change of voters is excused only if its leader knew
//! the descriptor before the node failed: the node may then have acknowledged the probe.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{Epoch, InSyncRecord, NodeId, ShardId, Term};
use atoll_cluster::report::has_silent_nodes;
use atoll_cluster::{CallerId, Catalog, ReplicaStatus, ShardResponse};
use atoll_raft::quorum::majority;
use atoll_raft::{Membership, RaftCore, Role};

/// Knows which shards must serve, and which have.
#[derive(Default, Debug)]
pub(crate) struct Availability {
    /// The newest term and epoch with which a leader of each shard sent entries before the failure.
    before_failure: BTreeMap<ShardId, (Term, Epoch)>,
    has_failed: bool,
    served: BTreeSet<ShardId>,
}

/// The replicas of a shard on the nodes that work.
pub(crate) struct Group<'a> {
    pub(crate) shard: ShardId,
    pub(crate) cores: Vec<&'a RaftCore>,
    /// The nodes that work and that the descriptor names, if they can learn of it. They may not have
    /// a replica yet.
    pub(crate) described: Vec<NodeId>,
    pub(crate) in_sync: Option<&'a InSyncRecord>,
}

impl Availability {
    /// The origin of the writes that probe a shard. Their request id is the shard's.
    pub(crate) const CALLER: CallerId = CallerId(u64::MAX - 1);

    pub(crate) fn on_append(&mut self, shard: ShardId, sent_with: (Term, Epoch)) {
        if !self.has_failed {
            let newest = self.before_failure.entry(shard).or_default();
            *newest = sent_with.max(*newest);
        }
    }

    pub(crate) fn on_failure(&mut self) {
        self.has_failed = true;
    }

    pub(crate) fn on_answer(&mut self, answer: &ShardResponse) {
        if answer.origin == Self::CALLER && answer.body.is_ok() {
            self.served.insert(ShardId(answer.id));
        }
    }

    pub(crate) fn has_served(&self, shard: ShardId) -> bool {
        self.served.contains(&shard)
    }

    pub(crate) fn must_serve(&self, group: &Group<'_>) -> bool {
        let can_lead = |core: &RaftCore| core.membership().can_lead(core.id());
        let log_end = |core: &RaftCore| (core.term_at(core.last_index()), core.last_index());
        // A replica may have missed its own removal, which a longer log has.
        let longest = group.cores.iter().max_by_key(|core| log_end(core));
        let votes = |core: &RaftCore| {
            [core].into_iter().chain(longest.copied()).all(|it| it.membership().is_voter(core.id()))
        };
        // A witness that is ahead votes for nobody, until the node with its entries returns.
        let voters = group.cores.iter().filter(|core| votes(core));
        let newest = voters.max_by_key(|core| (log_end(core), can_lead(core)));
        let Some(core) = newest.filter(|core| can_lead(core)) else { return false };
        let (current, index) = (core.membership(), core.membership_index());
        let changed = core.term_at(index).map(|term| (term, current.epoch));
        let is_later = index.0 > 0 && changed > self.before_failure.get(&group.shard).copied();
        let previous = || core.membership_at(index.prev());
        group.can_serve(current) || is_later && previous().is_some_and(|it| group.can_serve(it))
    }
}

impl Group<'_> {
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
