//! Orders the replicas of a shard by their distance from a caller: its own node, its zone, its
//! region, then the others by a measured time.
//!
//! * **REGION-3** Regions and measured times affect where a request goes, never the consistency of
//!   its response: the replica that receives a read establishes that by itself.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{Code, Failure, NodeId, Role, ShardId, Time};

use crate::catalog::Catalog;
use crate::catalog::region::Region;
use crate::descriptor::{Descriptor, ReplicaMember, voters};
use crate::request::{Consistency, RequestBody};

/// How long a replica is avoided after it has refused a read.
const AVOID_AFTER_REFUSAL: Duration = Duration::from_secs(1);
/// How long a replica is avoided after a timeout, which means that it lags or is silent.
const AVOID_AFTER_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a caller runs.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Location {
    /// Its region.
    pub region: Region,
    /// The node that it is part of, for a gateway.
    pub node: Option<NodeId>,
}

/// The replicas of one shard that have failed a read recently, and until when they get none.
#[derive(Clone, Default, Debug)]
pub struct Avoided(BTreeMap<NodeId, Time>);

/// The routing decisions of a caller with a [`Location`].
#[derive(Clone, Copy)]
pub struct Proximity<'a, D> {
    catalog: &'a Catalog,
    location: &'a Location,
    distance: D,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Distance {
    Node,
    Zone,
    Region,
    Measured(Duration),
    Unknown,
}

impl Location {
    /// A caller in `region`.
    #[must_use]
    pub fn new(region: Region, node: Option<NodeId>) -> Self {
        Self { region, node }
    }

    /// Checks that the cluster knows the region. A cluster without regions accepts any.
    ///
    /// # Errors
    /// `NotFound`, with the regions that exist.
    pub fn check(&self, catalog: &Catalog) -> Result<(), Failure> {
        let mut known: Vec<_> = catalog.balance().regions().map(|(_, it)| it.as_str()).collect();
        if known.is_empty() || known.contains(&self.region.as_str()) {
            return Ok(());
        }
        known.sort_unstable();
        known.dedup();
        let (region, known) = (&self.region, known.join(", "));
        let text = format!("no node is in region {region}: the cluster's regions are {known}");
        Err(Failure::new(Code::NotFound, text))
    }
}

impl Avoided {
    /// Records a failed read. Returns whether another replica may have more success.
    pub fn on_failure(&mut self, node: NodeId, failure: &Failure, now: Time) -> bool {
        self.0.retain(|_, until| now < *until);
        avoid_for(failure).map(|pause| self.0.insert(node, now.after(pause))).is_some()
    }

    fn contains(&self, node: NodeId, now: Time) -> bool {
        self.0.get(&node).is_some_and(|until| now < *until)
    }
}

impl<'a, D: Fn(NodeId) -> Option<Duration>> Proximity<'a, D> {
    /// `distance` is any time that grows with the round trip to a node, if it was measured.
    pub fn new(catalog: &'a Catalog, location: &'a Location, distance: D) -> Self {
        Self { catalog, location, distance }
    }

    /// The replica that gets a read before the leader does, and the request for it.
    ///
    /// A stale read goes to the nearest replica. A linearizable one goes to a follower or learner
    /// in the caller's region if the leader is elsewhere. `None` for all other requests.
    pub fn replica_for_read(
        &self,
        (descriptor, leader): (&Descriptor, NodeId),
        body: &RequestBody,
        (avoided, now): (&Avoided, Time),
    ) -> Option<(NodeId, RequestBody)> {
        let (RequestBody::Get { consistency, .. }
        | RequestBody::Range { consistency, .. }
        | RequestBody::ExpiringRange { consistency, .. }) = body
        else {
            return None;
        };
        let is_linearizable = *consistency == Consistency::Linearizable;
        // Administrative calls find the catalog's leader by reading from it.
        let is_catalog = descriptor.shard == ShardId::SYSTEM;
        if is_catalog || descriptor.protocol.is_hashed() || is_linearizable && self.is_local(leader)
        {
            return None;
        }
        let in_sync = self.catalog.in_sync(descriptor.shard);
        let is_current = |member: &&ReplicaMember| match member.role {
            Role::Voter => in_sync.is_none_or(|it| it.nodes.contains(&member.node)),
            Role::Learner => true,
            Role::Witness => false,
        };
        let nodes = descriptor.members.iter().filter(is_current).map(|member| member.node);
        let nodes = nodes.filter(|node| !avoided.contains(*node, now));
        let nearest = *self.order(descriptor, nodes, Some(leader)).first()?;
        match is_linearizable {
            true => Some((nearest, as_follower_read(body).filter(|_| self.is_local(nearest))?)),
            false => Some((nearest, body.clone())),
        }
    }

    /// The replicas that serve a leaderless shard, the nearest first. `preferred` breaks a tie.
    pub fn voters(&self, descriptor: &Descriptor, preferred: Option<NodeId>) -> Vec<NodeId> {
        self.order(descriptor, voters(descriptor), preferred)
    }

    /// The voters in the caller's region, of which a local quorum is a majority.
    ///
    /// # Errors
    /// `PreconditionFailed` if there is none.
    pub fn local_voters(&self, descriptor: &Descriptor) -> Result<Vec<NodeId>, Failure> {
        let local: Vec<_> = voters(descriptor).filter(|node| self.is_local(*node)).collect();
        if !local.is_empty() {
            return Ok(local);
        }
        let (shard, region) = (descriptor.shard, &self.location.region);
        let text = format!("local copies refused: shard {shard} has no replica in region {region}");
        Err(Failure::new(Code::PreconditionFailed, text))
    }

    /// Whether the leader of a transaction's anchor should coordinate it: if all its `leaders` are
    /// in one other region, the caller then crosses to that region once instead of for each step.
    pub fn delegates(&self, leaders: impl IntoIterator<Item = NodeId>) -> bool {
        let mut regions = leaders.into_iter().map(|node| self.catalog.balance().region(node));
        let first = regions.next().flatten().filter(|it| **it != self.location.region);
        first.is_some() && regions.all(|region| region == first)
    }

    /// Whether a node is in the caller's region.
    pub fn is_local(&self, node: NodeId) -> bool {
        self.catalog.balance().region(node) == Some(&self.location.region)
    }

    /// Among equally near nodes, learners come last, since they may be catching up. Otherwise
    /// different shards begin with different nodes.
    fn order(
        &self,
        descriptor: &Descriptor,
        nodes: impl Iterator<Item = NodeId>,
        preferred: Option<NodeId>,
    ) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = nodes.collect();
        let first = descriptor.shard.0 % nodes.len().max(1) as u64;
        nodes.rotate_left(first as usize);
        // A measurement may arrive meanwhile, so each is read once.
        nodes.sort_by_cached_key(|&node| {
            let is_learner = descriptor.role_of(node) == Some(Role::Learner);
            (self.distance_of(node), Some(node) != preferred, is_learner)
        });
        nodes
    }

    fn distance_of(&self, node: NodeId) -> Distance {
        match self.location.node {
            Some(own) if own == node => Distance::Node,
            _ if !self.is_local(node) => {
                (self.distance)(node).map_or(Distance::Unknown, Distance::Measured)
            }
            Some(own) if self.catalog.balance().share_zone(own, node) => Distance::Zone,
            _ => Distance::Region,
        }
    }
}

/// Converts a linearizable read to one that a follower serves, after it has applied the leader's
/// read index; `None` for other requests.
#[must_use]
pub fn as_follower_read(body: &RequestBody) -> Option<RequestBody> {
    let (RequestBody::Get { consistency: Consistency::Linearizable, .. }
    | RequestBody::Range { consistency: Consistency::Linearizable, .. }
    | RequestBody::ExpiringRange { consistency: Consistency::Linearizable, .. }) = body
    else {
        return None;
    };
    let mut body = body.clone();
    if let RequestBody::Get { consistency, .. }
    | RequestBody::Range { consistency, .. }
    | RequestBody::ExpiringRange { consistency, .. } = &mut body
    {
        *consistency = Consistency::Stale { max: Some(Duration::ZERO) };
    }
    Some(body)
}

/// How long reads avoid a replica after this failure; `None` if the request may be at fault.
#[must_use]
pub fn avoid_for(failure: &Failure) -> Option<Duration> {
    match failure.code {
        Code::InvalidArgument
        | Code::TooLarge
        | Code::Compacted
        | Code::FutureRevision
        | Code::PermissionDenied
        | Code::Unsupported => None,
        Code::DeadlineExceeded => Some(AVOID_AFTER_TIMEOUT),
        _ => Some(AVOID_AFTER_REFUSAL),
    }
}
