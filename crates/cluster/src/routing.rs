//! Chooses the replica to send a request to, from the descriptor and the last known leader.
//!
//! A wrong hint costs a redirect but never yields a wrong response, because the receiving node
//! checks its own leadership.
//!
//! In a cluster with regions, [`Proximity`] prefers what is near the caller. [`LeaderSearch`] finds
//! the successor of a leader that has stopped responding.

mod leader_search;
mod proximity;
#[cfg(test)]
mod tests;

use atoll_base::{Epoch, NodeId, Role};

pub use leader_search::{LeaderSearch, candidates};
pub use proximity::{Avoided, Location, Proximity, as_follower_read, avoid_for};

use crate::catalog::Catalog;
use crate::descriptor::Descriptor;

/// The target node and epoch of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Route {
    /// The node.
    pub node: NodeId,
    /// The shard's epoch as the catalog knows it.
    pub epoch: Epoch,
}

/// Routes to the last known leader (`hint`), else to the preferred one. The hint is used even if
/// the descriptor lacks that node: the catalog may lag behind the group.
#[must_use]
pub fn route(descriptor: &Descriptor, hint: Option<NodeId>) -> Option<Route> {
    let node = hint.or_else(|| first_voter(descriptor))?;
    Some(Route { node, epoch: descriptor.epoch })
}

/// The preferred leader: the first member that votes and holds data.
#[must_use]
pub fn first_voter(descriptor: &Descriptor) -> Option<NodeId> {
    descriptor.members.iter().find(|m| m.role == Role::Voter).map(|m| m.node)
}

/// The node to try after `node`, wrapping around; the first one if `node` is not among them.
#[must_use]
pub fn next_member(catalog: &Catalog, descriptor: &Descriptor, node: NodeId) -> Option<NodeId> {
    let nodes = candidates(catalog, descriptor);
    let place = nodes.iter().position(|it| *it == node).map_or(0, |p| p + 1);
    nodes.get(place % nodes.len().max(1)).copied()
}

/// Tries the members of one shard in turn. A member that is cut off may name a former leader for ever,
/// so the turn goes on from the member that was chosen last, wherever that one has sent the client.
#[derive(Default, Debug)]
pub struct MemberRotation {
    last: Option<NodeId>,
}

impl MemberRotation {
    /// The node to try after an attempt at `failed`.
    pub fn next(
        &mut self,
        catalog: &Catalog,
        shard: &Descriptor,
        failed: NodeId,
    ) -> Option<NodeId> {
        let next = next_member(catalog, shard, self.last.unwrap_or(failed));
        self.last = if next == Some(failed) { next_member(catalog, shard, failed) } else { next };
        self.last
    }
}
