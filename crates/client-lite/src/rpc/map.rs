//! The client's routing table: the catalog, connections to nodes, cached leaders and request ids.
//!
//! A [`ShardMap`] is immutable; the catalog watcher replaces it when the catalog changes.
//! Successive maps share connections and per-shard state.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use atoll_base::{Code, Epoch, Failure, KeyspaceId, NodeId, ShardId};
use atoll_client_connection::ids::SharedIds;
use atoll_client_connection::node_connection::NodeConnection;
use atoll_client_connection::options::Options;
use atoll_cluster::leaderless::unsupported;
use atoll_cluster::routing::{Avoided, Location, MemberRotation, Proximity};
use atoll_cluster::shared_map::SharedMap;
use atoll_cluster::{Catalog, Descriptor, Protocol, routing};
use bytes::Bytes;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::overlay::Overlay;

/// How long to avoid an unresponsive replica of a leaderless shard.
const FALLBACK_DURATION: Duration = Duration::from_secs(30);

/// The client's mutable state for one shard.
#[derive(Debug, Default)]
pub(crate) struct ShardState {
    /// The last known leader, or the fallback replica of a leaderless shard; 0 for none.
    leader: AtomicU64,
    /// When `leader` was last set.
    learned: Mutex<Option<Instant>>,
    /// The time and result of the last search for a leader, which all slow calls share.
    pub(crate) last_search: tokio::sync::Mutex<Option<(Instant, NodeId)>>,
    avoided: Mutex<Avoided>,
    rotation: Mutex<MemberRotation>,
    /// Whether the parent shard has stopped serving this shard's keys.
    is_split_off: AtomicBool,
    pub(crate) ids: SharedIds,
}

impl ShardState {
    pub(crate) fn leave_parent(&self) {
        self.is_split_off.store(true, Ordering::Relaxed);
    }

    /// The replicas that get no reads for now.
    pub(crate) fn avoided(&self) -> MutexGuard<'_, Avoided> {
        self.avoided.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn rotation(&self) -> MutexGuard<'_, MemberRotation> {
        self.rotation.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        match self.leader.load(Ordering::Relaxed) {
            0 => None,
            node => Some(NodeId(node)),
        }
    }

    pub(crate) fn learn_leader(&self, node: Option<NodeId>) {
        self.leader.store(node.map_or(0, |n| n.0), Ordering::Relaxed);
        *self.learned.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// The replica to use instead of the nearest one, if that failed recently.
    fn fallback(&self) -> Option<NodeId> {
        let learned = *self.learned.lock().unwrap_or_else(PoisonError::into_inner);
        self.leader().filter(|_| learned.is_some_and(|at| at.elapsed() < FALLBACK_DURATION))
    }
}

/// The connections to one node.
pub(crate) struct NodeSessions {
    pub(crate) address: String,
    sessions: Vec<NodeConnection>,
    turn: AtomicUsize,
    /// For the transactions that the node coordinates; opened for the first.
    pub(crate) channel: OnceCell<Channel>,
}

impl NodeSessions {
    pub(crate) fn start(
        node: Option<NodeId>,
        address: &str,
        links: &Overlay,
        options: &Options,
    ) -> Result<Self, Failure> {
        let count = options.connections_per_node.clamp(1, 4);
        let link = links.link_to(node, address)?;
        let is_local = links.local.contains_key(address);
        let start = |_| NodeConnection::start(address, Arc::clone(&link), is_local, options);
        let sessions = (0..count).map(start).collect();
        let (turn, channel) = (AtomicUsize::new(0), OnceCell::new());
        Ok(Self { address: address.to_owned(), sessions, turn, channel })
    }

    /// How long it took to connect; `None` before the first success.
    pub(crate) fn handshake(&self) -> Option<Duration> {
        self.sessions.iter().filter_map(NodeConnection::handshake).min()
    }

    /// Picks a connection round-robin.
    pub(crate) fn session(&self) -> &NodeConnection {
        match &*self.sessions {
            [only] => only,
            many => &many[self.turn.fetch_add(1, Ordering::Relaxed) % many.len()],
        }
    }
}

/// The shard and node that a request is sent to.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) shard: ShardId,
    pub(crate) epoch: Epoch,
    pub(crate) node: NodeId,
    pub(crate) protocol: Protocol,
    /// Whether another replica may be nearer than `node`.
    pub(crate) has_regions: bool,
    pub(crate) state: Arc<ShardState>,
    /// Set if the request goes to this shard on behalf of a child that is being split off.
    pub(crate) child: Option<Arc<ShardState>>,
}

/// The keyspace of a request.
#[derive(Clone, Copy)]
pub(crate) struct KeyspaceRef<'a> {
    pub(crate) name: &'a str,
    /// If set, it selects the keyspace, whichever has the name by now.
    pub(crate) id: Option<KeyspaceId>,
}

impl<'a> From<&'a str> for KeyspaceRef<'a> {
    fn from(name: &'a str) -> Self {
        Self { name, id: None }
    }
}

/// The cluster as this client knows it.
#[derive(Default)]
pub(crate) struct ShardMap {
    pub(crate) catalog: Catalog,
    /// The connections to the configured addresses.
    pub(crate) seeds: Arc<[Arc<NodeSessions>]>,
    /// Given, or inferred once.
    location: Arc<OnceLock<Location>>,
    /// Whether the catalog names a region.
    pub(crate) has_regions: bool,
    nodes: BTreeMap<NodeId, Arc<NodeSessions>>,
    shards: SharedMap<ShardId, Arc<ShardState>>,
}

impl ShardMap {
    /// Builds the map for a newer catalog, reusing connections and shard state.
    pub(crate) fn next(&self, catalog: Catalog, links: &Overlay, options: &Options) -> Self {
        let mut nodes = BTreeMap::new();
        for node in catalog.reachable_nodes() {
            let kept = self.nodes.get(&node.id).filter(|s| s.address == node.client_address);
            let sessions = match kept {
                Some(sessions) => Ok(Arc::clone(sessions)),
                None => NodeSessions::start(Some(node.id), &node.client_address, links, options)
                    .map(Arc::new),
            };
            match sessions {
                Ok(sessions) => drop(nodes.insert(node.id, sessions)),
                Err(failure) => {
                    tracing::warn!(node = %node.id, %failure, "node has no usable address")
                }
            }
        }
        let mut shards = self.shards.clone();
        for id in catalog.changed_shards(&self.catalog) {
            if catalog.live_shard(id).is_none() {
                shards.remove(&id);
            } else if shards.get(&id).is_none() {
                shards.insert(id, Arc::default());
            }
        }
        let (seeds, location) = (Arc::clone(&self.seeds), Arc::clone(&self.location));
        let has_regions = catalog.balance().regions().next().is_some();
        Self { catalog, seeds, location, has_regions, nodes, shards }
    }

    /// An empty map.
    pub(crate) fn new(seeds: Vec<Arc<NodeSessions>>, location: Option<Location>) -> Self {
        let location = Arc::new(location.map(OnceLock::from).unwrap_or_default());
        Self { seeds: seeds.into(), location, ..Self::default() }
    }

    /// Where the client is, if the cluster has regions. Unless it was told, that is the region of
    /// its fastest seed, or of the fastest node if the catalog has other addresses for the seeds.
    pub(crate) fn location(&self) -> Option<&Location> {
        if !self.has_regions {
            return None;
        }
        self.location.get().or_else(|| {
            let measured = |sessions: &Arc<NodeSessions>| {
                let region = self.catalog.balance().region(self.node_at(&sessions.address)?)?;
                Some((sessions.handshake()?, region))
            };
            let seed = self.seeds.iter().filter_map(measured).min();
            let (_, region) = seed.or_else(|| self.nodes.values().filter_map(measured).min())?;
            Some(self.location.get_or_init(|| Location::new(region.clone(), None)))
        })
    }

    /// The routing decisions that depend on the client's location.
    pub(crate) fn proximity(&self) -> Option<Proximity<'_, impl Fn(NodeId) -> Option<Duration>>> {
        let handshake = |node| self.nodes.get(&node)?.handshake();
        Some(Proximity::new(&self.catalog, self.location()?, handshake))
    }

    /// The node with this address in the catalog.
    pub(crate) fn node_at(&self, address: &str) -> Option<NodeId> {
        self.nodes.iter().find(|(_, it)| it.address == address).map(|(node, _)| *node)
    }

    /// The preferred replica of a leaderless shard.
    fn nearest(&self, descriptor: &Descriptor) -> Option<NodeId> {
        let on_seed = self.on_seed(descriptor);
        self.proximity().map_or(on_seed, |it| it.voters(descriptor, on_seed).first().copied())
    }

    /// A replica of a leaderless shard on a seed node, since other nodes may be unreachable from
    /// this client.
    pub(crate) fn on_seed(&self, descriptor: &Descriptor) -> Option<NodeId> {
        let is_near = |node: &NodeId| {
            let is_seed = |address| self.seeds.iter().any(|seed| seed.address == address);
            self.nodes.get(node).is_some_and(|sessions| is_seed(sessions.address.as_str()))
        };
        let voters = descriptor.members.iter().filter(|m| m.role.votes());
        let near: Vec<NodeId> = voters.map(|m| m.node).filter(is_near).collect();
        near.get(descriptor.shard.0 as usize % near.len().max(1)).copied()
    }

    /// The connections to a node.
    pub(crate) fn node(&self, node: NodeId) -> Result<&Arc<NodeSessions>, Failure> {
        self.nodes.get(&node).ok_or_else(|| {
            let text = format!("node {node} has no address in the catalog of this cluster");
            Failure::new(Code::Unreachable, text)
        })
    }

    /// The id of a keyspace that exists.
    pub(crate) fn id_of(&self, keyspace: KeyspaceRef<'_>) -> Result<KeyspaceId, Failure> {
        match keyspace.id {
            None => Ok(self.catalog.require_keyspace(keyspace.name)?.record.id),
            Some(id) if self.catalog.has_dropped(id) => Err(replaced(keyspace.name)),
            Some(id) => Ok(id),
        }
    }

    /// The shard that a key of the keyspace belongs to.
    pub(crate) fn find(
        &self,
        keyspace: KeyspaceRef<'_>,
        key: &[u8],
    ) -> Result<&Descriptor, Failure> {
        self.find_in(self.id_of(keyspace)?, key)
    }

    /// The shard that a key of a keyspace belongs to.
    pub(crate) fn find_in(&self, id: KeyspaceId, key: &[u8]) -> Result<&Descriptor, Failure> {
        self.catalog.shard_of(id, key).ok_or_else(|| {
            let Some(keyspace) = self.catalog.keyspace_name(id) else {
                return match self.catalog.has_dropped(id) {
                    true => replaced(&id.to_string()),
                    false => Failure::new(Code::NotFound, format!("keyspace {id} does not exist")),
                };
            };
            let key = key.escape_ascii();
            let text =
                format!("no shard of keyspace {keyspace} holds key \"{key}\" at this moment");
            Failure::new(Code::StaleEpoch, text)
        })
    }

    /// As `find_in`, but rejects leaderless keyspaces, which have no transactions.
    pub(crate) fn find_strict(&self, id: KeyspaceId, key: &[u8]) -> Result<&Descriptor, Failure> {
        let found = self.find_in(id, key)?;
        match found.protocol {
            Protocol::Raft | Protocol::PrimaryBackup => Ok(found),
            Protocol::Leaderless => Err(unsupported(self.holder(found.shard), "transactions")),
        }
    }

    /// The shards of the keyspace between two keys, in key order.
    pub(crate) fn find_range(
        &self,
        keyspace: KeyspaceRef<'_>,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Result<Vec<Descriptor>, Failure> {
        let found = self.catalog.shards_in(self.id_of(keyspace)?, start, end).cloned();
        let whole = |mut shard: Descriptor| {
            if shard.protocol.is_hashed() {
                // It may hold any key of the range.
                (shard.start, shard.end) = (Bytes::new(), None);
            }
            shard
        };
        Ok(found.map(whole).collect())
    }

    /// Routes a request for a shard.
    pub(crate) fn route(&self, descriptor: &Descriptor) -> Result<Route, Failure> {
        let shard = descriptor.shard;
        let state = self.shards.get(&shard).ok_or_else(|| no_shard(shard))?;
        // A leader that is missing from the catalog has no known address.
        let is_known = |node: &NodeId| self.nodes.contains_key(node);
        let hint = match descriptor.protocol {
            Protocol::Raft | Protocol::PrimaryBackup => state.leader().filter(is_known),
            Protocol::Leaderless => {
                state.fallback().filter(is_known).or_else(|| self.nearest(descriptor))
            }
        };
        let route = routing::route(descriptor, hint).ok_or_else(|| {
            Failure::new(Code::NoLeader, format!("the catalog names no voter of shard {shard}"))
        })?;
        Ok(Route {
            keyspace: descriptor.keyspace,
            shard,
            epoch: route.epoch,
            node: route.node,
            protocol: descriptor.protocol,
            has_regions: self.has_regions,
            state: Arc::clone(state),
            child: None,
        })
    }

    /// Routes a request for keys of a shard. During a split it goes to the parent, until the parent
    /// rejects it.
    pub(crate) fn route_for_keys(&self, descriptor: &Descriptor) -> Result<Route, Failure> {
        let parent = descriptor.parent.and_then(|parent| self.shard(parent).ok());
        let parent = parent.filter(|parent| parent.child == Some(descriptor.shard));
        let state = self.shards.get(&descriptor.shard);
        match (parent, state.filter(|state| !state.is_split_off.load(Ordering::Relaxed))) {
            (Some(parent), Some(state)) => {
                // The parent's descriptor excludes these keys, so skip the epoch check.
                let child = Some(Arc::clone(state));
                Ok(Route { epoch: Epoch::ZERO, child, ..self.route(parent)? })
            }
            _ => self.route(descriptor),
        }
    }

    /// The keyspace of a shard, for messages.
    pub(crate) fn holder(&self, shard: ShardId) -> String {
        let keyspace = self.catalog.shard(shard).map(|at| at.record.descriptor.keyspace);
        match keyspace.and_then(|id| self.catalog.keyspace_name(id)) {
            Some(name) => format!("keyspace {name}"),
            None => format!("shard {shard}"),
        }
    }

    /// A shard by its id.
    pub(crate) fn shard(&self, id: ShardId) -> Result<&Descriptor, Failure> {
        let at = self.catalog.shard(id).map(|s| &s.record.descriptor);
        if let Some(left) = at.and_then(Descriptor::merged_into) {
            let text = format!("shard {id} was merged into shard {left}");
            return Err(Failure::new(Code::StaleEpoch, text));
        }
        at.filter(|d| !d.dropped).ok_or_else(|| no_shard(id))
    }
}

/// The result of the last catalog read.
#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    /// Refresh requests up to this number are complete.
    pub(crate) served: u64,
    /// The error, if the read failed.
    pub(crate) failure: Option<Failure>,
}

impl Outcome {
    pub(crate) const NONE: Self = Self { served: 0, failure: None };
}

/// The failure of something that was begun in a keyspace which no longer exists.
pub(crate) fn replaced(name: &str) -> Failure {
    Failure::new(Code::NotFound, format!("keyspace {name} was dropped or replaced meanwhile"))
}

fn no_shard(shard: ShardId) -> Failure {
    Failure::new(Code::NotFound, format!("shard {shard} does not exist"))
}
