//! What a simulated client can reach.

use std::time::Duration;

use atoll_base::NodeId;
use atoll_cluster::ShardRequest;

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
