//! How a client reaches each node: within its own process, or through its connector.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_base::{Failure, NodeId};
use atoll_client_connection::link::{
    BoxFuture, Connector, Credentials, Link, NodeInfo, RemoteLinks,
};
use tonic::transport::Channel;

/// A connector that prefers local links.
pub(crate) struct Overlay {
    pub(crate) local: BTreeMap<String, Arc<dyn Link>>,
    pub(crate) remote: Arc<dyn Connector>,
    /// `remote` again, unless the program has given a connector of its own.
    pub(crate) network: Option<RemoteLinks>,
}

impl Overlay {
    /// As [`Connector::link`]. If a node is given, a link over the network refuses any other.
    pub(crate) fn link_to(
        &self,
        node: Option<NodeId>,
        address: &str,
    ) -> Result<Arc<dyn Link>, Failure> {
        match &self.network {
            Some(network) if !self.local.contains_key(address) => network.link_to(node, address),
            _ => self.link(address),
        }
    }
}

impl Connector for Overlay {
    fn link(&self, address: &str) -> Result<Arc<dyn Link>, Failure> {
        match self.local.get(address) {
            Some(link) => Ok(Arc::clone(link)),
            None => self.remote.link(address),
        }
    }

    fn credentials(&self) -> Credentials {
        self.remote.credentials()
    }

    fn facts<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<NodeInfo, Failure>> {
        self.remote.facts(address)
    }

    fn channel<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<Channel, Failure>> {
        self.remote.channel(address)
    }
}
