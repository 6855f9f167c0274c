//! What a simulated client can reach.

use std::time::Duration;

use atoll_base::{ClusterFormat, Code, Failure, NodeId, Retry, ShardId};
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
    /// Makes the refusal of a command that needs an upgrade retryable: the application tries again
    /// until the node has learned of the upgrade.
    pub(super) fn await_upgrade(&self, body: &RequestBody, failure: Failure) -> Failure {
        let RequestBody::Command(command) = body else { return failure };
        // A node that has not read the catalog yet assumes the oldest format.
        let refusal = command.op.describe().check_format(ClusterFormat::OLDEST).err();
        if self.shell.mix.upgrade.is_none() || refusal.as_ref() != Some(&failure) {
            return failure;
        }
        atoll_base::cov_mark!("a command waited for an upgrade");
        Failure::new(Code::Overloaded, failure.message).with_retry(Retry::After(UPGRADE_PAUSE))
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
