//! What a simulated client can reach.

use std::time::Duration;

use atoll_base::{NodeId, ShardId};
use atoll_cluster::routing::{Avoided, Location, Proximity};
use atoll_cluster::{RequestBody, ShardRequest};

use super::record::Record;
use crate::fabric::{Fabric, Packet};
use crate::network::Place;
use crate::shell::Shell;

/// The parts of the simulation that a client uses.
pub(crate) struct ClientContext<'a> {
    pub(crate) fabric: &'a mut Fabric,
    pub(crate) record: &'a mut Record,
    pub(crate) shell: &'a Shell,
}

impl ClientContext<'_> {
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
