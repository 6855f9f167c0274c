//! What a simulated client can reach.

use std::time::Duration;

use atoll_base::{ClusterFormat, Code, Failure, Feature, NodeId, Retry, ShardId};
use atoll_cluster::routing::{Avoided, Location, Proximity};
use atoll_cluster::{RequestBody, ShardRequest};

use super::record::Record;
use crate::fabric::{Fabric, Packet};
use crate::network::Place;
use crate::shell::Shell;

/// The pause before a command that needs an upgrade is tried again.
const UPGRADE_PAUSE: Duration = Duration::from_millis(50);

/// The parts of the simulation that a client uses.
pub(crate) struct ClientContext<'a> {
    pub(crate) fabric: &'a mut Fabric,
    pub(crate) record: &'a mut Record,
    pub(crate) shell: &'a Shell,
}

impl ClientContext<'_> {
    /// Whether the cluster has the feature, as far as clients know.
    pub(super) fn has(&self, feature: Feature) -> bool {
        self.record.catalog.format().max(self.shell.mix.first_format()).has(feature)
    }

    /// Makes the refusal of a command that needs an upgrade retryable: the application tries again
    /// until the node has learned of the upgrade.
    pub(super) fn await_upgrade(&self, body: &RequestBody, failure: Failure) -> Failure {
        let RequestBody::Command(command) = body else { return failure };
        let Some(upgrades) = &self.shell.mix.upgrades else { return failure };
        // A node that has not read the catalog yet assumes the first format.
        let formats = (upgrades.first.0..ClusterFormat::NEWEST.0).chain([ClusterFormat::FIRST.0]);
        let description = command.op.describe();
        let mut refusals =
            formats.filter_map(|it| description.check_format(ClusterFormat(it)).err());
        if !refusals.any(|refusal| refusal == failure) {
            return failure;
        }
        atoll_base::cov_mark!("a command waited for an upgrade");
        Failure {
            retry: Retry::After(UPGRADE_PAUSE),
            ..Failure::new(Code::Overloaded, failure.message)
        }
    }

    /// The replica to which the client library would send a read first, and the request for it.
    pub(super) fn near_replica(
        &self,
        client: u32,
        (shard, leader): (ShardId, NodeId),
        body: &RequestBody,
    ) -> Option<(NodeId, RequestBody)> {
        let (distances, from) = (self.fabric.network.distances(), Place::Client(client));
        let location = Location::new(distances.region(from)?.clone(), None);
        let distance = |node| Some(distances.round_trip(from, Place::Node(node)));
        let (shard, avoided) = (self.shell.descriptor(shard)?, Avoided::default());
        let proximity = Proximity::new(&self.record.catalog, &location, distance);
        proximity.replica_for_read((shard, leader), body, (&avoided, self.fabric.now()))
    }

    /// Sends a request of this client over its stream to `node`.
    pub(super) fn send(
        &mut self,
        client: u32,
        node: NodeId,
        request: ShardRequest,
        within: Duration,
    ) {
        let (from, to, origin) = (Place::Client(client), Place::Node(node), request.origin);
        let packet = Packet::Request { request: Box::new(request), within };
        self.fabric.stream(from, to, origin, packet);
    }
}
