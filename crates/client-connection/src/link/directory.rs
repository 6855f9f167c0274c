//! What a client knows of other ways to a node whose client address it can't reach.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use atoll_base::NodeId;
use atoll_cluster::catalog::NodeRecord;
use tonic::transport::Channel;

use crate::address::is_unspecified;
use crate::ids::random;

/// How many nodes are asked at once to relay a session.
const RELAYS_MAX: usize = 2;

/// The nodes of the cluster and the open connections, both by client address.
#[derive(Default)]
pub(super) struct Directory(Mutex<State>);

#[derive(Default)]
struct State {
    /// The id and the peer address.
    nodes: BTreeMap<String, (NodeId, String)>,
    connections: BTreeMap<String, Weak<Channel>>,
    /// The address of the last direct connection, unless its host is unspecified.
    reached: Option<String>,
    /// The addresses of nodes that have last led to another node.
    misleading: BTreeSet<String>,
}

impl Directory {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set_nodes(&self, nodes: &mut dyn Iterator<Item = &NodeRecord>) {
        let entry = |it: &NodeRecord| (it.client_address.clone(), (it.id, it.peer_address.clone()));
        let state = &mut *self.lock();
        state.nodes = nodes.map(entry).collect();
        state.misleading.retain(|address| state.nodes.contains_key(address));
    }

    pub(super) fn on_reached(&self, address: &str, is_meant_node: bool) {
        if is_meant_node {
            self.lock().misleading.remove(address);
        } else {
            self.lock().misleading.insert(address.to_owned());
        }
    }

    pub(super) fn leads_to_other_node(&self, address: &str) -> bool {
        self.lock().misleading.contains(address)
    }

    /// The id and the peer address of the node with this client address.
    pub(super) fn node(&self, address: &str) -> Option<(NodeId, String)> {
        self.lock().nodes.get(address).cloned()
    }

    /// Where to connect to for this client address. The only node of a cluster may advertise
    /// `0.0.0.0`, as in a container. It is then at the address that the user gave.
    pub(super) fn destination(&self, address: &str) -> String {
        let state = self.lock();
        let is_unknown = state.nodes.len() == 1 && is_unspecified(address);
        state.reached.as_deref().filter(|_| is_unknown).unwrap_or(address).to_owned()
    }

    /// Offers a direct connection as a relay, for as long as the result is kept.
    pub(super) fn on_connected(&self, address: &str, channel: Channel) -> Arc<Channel> {
        let (mut state, channel) = (self.lock(), Arc::new(channel));
        state.connections.retain(|_, known| known.strong_count() > 0);
        state.connections.insert(address.to_owned(), Arc::downgrade(&channel));
        if !is_unspecified(address) {
            state.reached = Some(address.to_owned());
        }
        channel
    }

    /// Some open connections to other addresses, chosen at random.
    pub(super) fn relays(&self, address: &str) -> Vec<Channel> {
        let state = self.lock();
        let others = state.connections.iter().filter(|(other, _)| *other != address);
        let mut open: Vec<_> = others.filter_map(|(_, channel)| channel.upgrade()).collect();
        let first = random() as usize % open.len().max(1);
        open.rotate_left(first);
        open.iter().take(RELAYS_MAX).map(|channel| Channel::clone(channel)).collect()
    }
}
