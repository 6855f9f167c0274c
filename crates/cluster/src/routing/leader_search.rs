//! Finds the successor of a leader that is paused or cut off, whose connection still looks open.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::{Failure, NodeId, Role, Time};

use crate::catalog::Catalog;
use crate::catalog::operation::{Goal, MemberGoal};
use crate::descriptor::{Descriptor, voters};
use crate::replica_status::ReportedState;
use crate::request::ResponseBody;

/// Decides which nodes are asked for their status, and when. Each has its own schedule, so that
/// silent ones delay no other.
#[derive(Clone, Debug)]
pub struct LeaderSearch {
    /// The nodes without a request in flight.
    due: BTreeMap<NodeId, Time>,
}

impl LeaderSearch {
    /// A search begins when a request has had no response for this long.
    pub const SLOW_AFTER: Duration = Duration::from_millis(500);
    /// The pause before a node is asked again.
    pub const PAUSE: Duration = Duration::from_millis(200);
    /// The timeout of a status request.
    pub const TIMEOUT: Duration = Duration::from_secs(1);

    /// Asks `silent` first: it usually still leads, and the request is a long poll.
    #[must_use]
    pub fn new(catalog: &Catalog, descriptor: &Descriptor, silent: NodeId, now: Time) -> Self {
        let others =
            candidates(catalog, descriptor).into_iter().map(|node| (node, now.after(Self::PAUSE)));
        let mut due: BTreeMap<_, _> = others.collect();
        due.insert(silent, now);
        Self { due }
    }

    /// The nodes to ask now. Pass each result to [`Self::on_response`].
    pub fn take_due(&mut self, now: Time) -> Vec<NodeId> {
        self.due.extract_if(.., |_, at| *at <= now).map(|(node, _)| node).collect()
    }

    /// When the next node is due.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        self.due.values().copied().min()
    }

    /// Returns the node if it leads, which ends the search.
    pub fn on_response(
        &mut self,
        node: NodeId,
        response: &Result<ResponseBody, Failure>,
        now: Time,
    ) -> Option<NodeId> {
        self.due.insert(node, now.after(Self::PAUSE));
        matches!(response, Ok(ResponseBody::Status(it)) if it.state() == ReportedState::Leader)
            .then_some(node)
    }
}

/// The nodes that may serve a shard: its voters, and in a strict shard the source of a move and the
/// nodes of unfinished removals. Those may still lead after the descriptor has dropped them.
#[must_use]
pub fn candidates(catalog: &Catalog, descriptor: &Descriptor) -> Vec<NodeId> {
    if descriptor.protocol.is_hashed() {
        return voters(descriptor).collect();
    }
    let source = catalog.balance().move_of(descriptor.shard).and_then(|it| it.from);
    let source = source.filter(|node| descriptor.role_of(*node).is_none());
    let mut leaving: BTreeSet<NodeId> =
        unfinished_removals(catalog, descriptor).chain(source).collect();
    // A node is often removed because it is dead. A minority needs a voter that stays, which names the leader.
    if leaving.len() < voters(descriptor).count() {
        // Only a primary can serve alone.
        let primary = catalog.in_sync(descriptor.shard).and_then(|it| it.primary);
        leaving.retain(|node| [primary, source].contains(&Some(*node)));
    }
    voters(descriptor).chain(leaving).collect()
}

/// The nodes that have no vote in the descriptor, but may still have one in the group. A removal that
/// was cancelled or replaced counts too: the descriptor keeps its change until the balancer undoes it.
fn unfinished_removals(catalog: &Catalog, descriptor: &Descriptor) -> impl Iterator<Item = NodeId> {
    catalog.balance().operations().filter_map(move |operation| {
        let Goal::Members(node, _, MemberGoal::Remove) = operation.goal else { return None };
        let is_unfinished =
            operation.shard == descriptor.shard && operation.outcome != Some(Ok(()));
        let has_vote = descriptor.role_of(node).is_some_and(Role::votes);
        (is_unfinished && !has_vote && catalog.node(node).is_some()).then_some(node)
    })
}
