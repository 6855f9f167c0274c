//! The node's view of the catalog; passes changes on to lanes and links.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use atoll_api::Event;
use atoll_base::{ClusterFormat, KeyspaceId, LaneId, NodeId, ShardId};
use atoll_cluster::auth::Auth;
use atoll_cluster::catalog::Founding;
use atoll_cluster::catalog::region::Region;
use atoll_cluster::{Catalog, Descriptor, ReplicaMember};
use atoll_node::Input;
use atoll_raft::Role;
use atoll_transport::link::{Links, Peer};
use tokio::sync::watch;

use super::queues::lanes::Lanes;
use crate::mutex::lock;

/// Catalog state that other tasks wait on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Readiness {
    /// This node has the cluster's initial records.
    pub is_bootstrapped: bool,
    /// This initial member has yet to mark its record, and waits with its replicas (FOUND-2).
    pub(crate) is_unmarked: bool,
    /// This node leads shard 1.
    pub leads_system: bool,
    /// The local replica of shard 1 knows a leader.
    pub has_leader: bool,
    /// This node is a voter with data in shard 1, according to its own view.
    pub is_member: bool,
    /// The catalog is watched through other nodes, and its leader has just confirmed it.
    pub(crate) is_followed: bool,
    /// The cluster format in the catalog.
    pub format: ClusterFormat,
    /// This node was removed from the cluster.
    pub(crate) is_removed: bool,
    /// Another data folder has joined with this node's id (FOUND-4).
    pub(crate) is_id_taken: bool,
}

impl Readiness {
    /// Whether the node can serve clients: it has the catalog and receives updates.
    pub fn is_ready(&self) -> bool {
        // Clients refuse the catalog of an earlier release until its leader has upgraded it.
        let has_catalog = self.is_bootstrapped && self.format >= ClusterFormat::OLDEST;
        has_catalog && !self.is_unmarked && (self.has_leader || self.is_followed)
    }
}

/// The catalog, as applied locally or fetched from other nodes.
pub struct CatalogView {
    node: NodeId,
    /// The region that this node was started with.
    region: Option<Region>,
    state: Mutex<State>,
    readiness: watch::Sender<Readiness>,
    /// Users and roles; `None` until the catalog is known.
    pub auth: watch::Sender<Option<Arc<Auth>>>,
    /// The nodes that have an address for NATS clients.
    pub nats_addresses: watch::Sender<Vec<(NodeId, String)>>,
}

#[derive(Default)]
struct State {
    catalog: Catalog,
    /// The catalog has listed this node at some point.
    was_listed: bool,
    /// The catalog whose in-sync records the lanes have received.
    in_sync_sent: Catalog,
    /// The last `Input::CatalogSummary`.
    summary_sent: Option<(ClusterFormat, Option<KeyspaceId>)>,
    /// Descriptors that the lanes get once this node's record is marked, and has its region.
    withheld: BTreeMap<ShardId, Descriptor>,
    leaders: BTreeMap<ShardId, NodeId>,
    /// How often the replica of each shard has learned of a leader.
    leader_changes: BTreeMap<ShardId, u64>,
    /// For each dropped keyspace, the lanes that have released its replicas.
    dropped: BTreeMap<KeyspaceId, BTreeSet<LaneId>>,
}

impl CatalogView {
    /// Creates the view of a node that has no catalog yet.
    pub fn new(node: NodeId, region: Option<Region>) -> Self {
        let readiness = Readiness {
            is_bootstrapped: false,
            is_unmarked: false,
            leads_system: false,
            has_leader: false,
            is_member: true,
            is_followed: false,
            is_removed: false,
            is_id_taken: false,
            format: ClusterFormat::OLDEST,
        };
        Self {
            node,
            region,
            state: Mutex::new(State { catalog: Catalog::with_pages(), ..State::default() }),
            readiness: watch::Sender::new(readiness),
            auth: watch::Sender::new(None),
            nats_addresses: watch::Sender::default(),
        }
    }

    /// Subscribes to readiness changes.
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.readiness.subscribe()
    }

    /// Wakes those who wait for readiness, after a change of what else that depends on.
    pub(super) fn notify_readiness(&self) {
        self.readiness.send_modify(|_| {});
    }

    /// Whether this node is a voter in shard 1, according to its own view.
    pub fn is_member(&self) -> bool {
        self.readiness.borrow().is_member
    }

    /// Marks this node as an initial member: a catalog that does not list it has removed it.
    pub(crate) fn expect_listed(&self) {
        lock(&self.state).was_listed = true;
    }

    /// Reads the catalog under its lock. The closure must be fast, since it blocks the lanes.
    pub fn with<R>(&self, read: impl FnOnce(&Catalog) -> R) -> R {
        read(&lock(&self.state).catalog)
    }

    /// Applies events of the local replica, notifies all lanes, and connects to new nodes.
    pub(super) fn on_events(&self, events: Vec<Event>, links: &Links, lanes: &Lanes) {
        let mut changed: BTreeMap<ShardId, Descriptor> = BTreeMap::new();
        let mut state = lock(&self.state);
        // A catalog fetched from other nodes may be ahead of the local replica.
        let known = state.catalog.revision();
        for event in events.into_iter().filter(|e| e.revision > known) {
            match state.catalog.apply(&event) {
                Ok(descriptors) => changed.extend(descriptors.into_iter().map(|d| (d.shard, d))),
                Err(error) => {
                    tracing::error!(%error, revision = event.revision.0,
                        "ignoring an unreadable catalog record");
                }
            }
        }
        self.notify_lanes(state, changed, links, lanes);
    }

    /// Replaces the view with a catalog fetched from other nodes, if that is newer.
    pub(super) fn adopt(&self, catalog: Catalog, links: &Links, lanes: &Lanes) {
        // A build from before format 3 serves its catalog to any node (FOUND-1).
        if !catalog.admits(self.node, links.foundings().borrow().own) {
            return;
        }
        let mut state = lock(&self.state);
        if catalog.revision() > state.catalog.revision() {
            let changed = catalog.changed_descriptors(&state.catalog);
            let changed = changed.map(|d| (d.shard, d.clone())).collect();
            state.catalog = catalog;
            self.notify_lanes(state, changed, links, lanes);
        }
    }

    /// Records whether the catalog is watched through other nodes, and its leader responds.
    pub fn set_followed(&self, is_followed: bool) {
        self.readiness.send_if_modified(|r| {
            std::mem::replace(&mut r.is_followed, is_followed) != is_followed
        });
    }

    fn notify_lanes(
        &self,
        mut state: MutexGuard<'_, State>,
        mut changed: BTreeMap<ShardId, Descriptor>,
        links: &Links,
        lanes: &Lanes,
    ) {
        let peers: Vec<Peer> = state
            .catalog
            .nodes()
            .map(|n| Peer { node: n.id, address: n.peer_address.clone() })
            .collect();
        let is_bootstrapped = state.catalog.cluster().is_some();
        let format = state.catalog.format();
        self.notify_gateways(&state.catalog);
        let is_listed = state.catalog.node(self.node).is_some();
        let join_revision = links.foundings().borrow().join_revision;
        // An older record is that of a removed node with the same id.
        state.was_listed |=
            state.catalog.node_at(self.node).is_some_and(|at| at.revision > join_revision);
        let is_removed = is_bootstrapped && state.was_listed && !is_listed;
        let system = state.catalog.shard(ShardId::SYSTEM).map(|s| &s.record.descriptor);
        // Only voters count: a learner notices neither its removal nor a missing leader, and a
        // witness has no catalog.
        let votes = |m: &ReplicaMember| m.node == self.node && m.role == Role::Voter;
        let is_member = system.is_none_or(|d| d.members.iter().any(votes));
        let is_unmarked =
            state.catalog.node(self.node).is_some_and(|n| n.founding() == Founding::PENDING);
        Self::notify_links(&state.catalog, links);
        let is_id_taken = state.catalog.has_other_folder(self.node, join_revision);
        state.withheld.append(&mut changed);
        // REGION-1: what was placed for the node's earlier region must not be stored in this one.
        let has_moved = state
            .catalog
            .balance()
            .region(self.node)
            .is_some_and(|it| Some(it) != self.region.as_ref());
        // Descriptors from before the join name an earlier node with this id, whose votes are lost.
        let is_before_join = state.catalog.revision() < join_revision;
        if !is_unmarked && !has_moved && !is_id_taken && !is_before_join {
            changed = std::mem::take(&mut state.withheld);
        }
        let in_sync = state.catalog.changed_in_sync(&state.in_sync_sent);
        state.in_sync_sent = state.catalog.clone();
        let jobs =
            state.catalog.keyspace(atoll_cluster::mapreduce::KEYSPACE).map(|at| at.record.id);
        // These inputs are sent under the lock, so that older ones can't follow them.
        if state.summary_sent.replace((format, jobs)) != Some((format, jobs)) {
            lanes.broadcast(|| Input::CatalogSummary { format, jobs });
        }
        if !in_sync.is_empty() {
            lanes.broadcast(|| Input::InSync(in_sync.clone()));
        }
        for peer in peers {
            links.connect(peer);
        }
        if !changed.is_empty() {
            let descriptors: Vec<Descriptor> = changed.into_values().collect();
            lanes.describe(&descriptors);
        }
        drop(state);
        // Always notifies, since tasks also wait here for other catalog changes.
        self.readiness.send_modify(|r| {
            r.is_bootstrapped = is_bootstrapped;
            r.is_unmarked = is_unmarked;
            r.is_member = is_member;
            r.format = format;
            r.is_removed = is_removed;
            r.is_id_taken = is_id_taken;
        });
    }

    /// Tells the links what the catalog records of each node's data folder.
    fn notify_links(catalog: &Catalog, links: &Links) {
        let recorded: BTreeMap<_, _> = catalog.nodes().map(|n| (n.id, n.founding())).collect();
        links.foundings().send_if_modified(|known| {
            let joins = catalog.nodes().map(|n| (n.id, n.join_revision())).collect();
            let has_join =
                std::mem::replace(&mut known.recorded_joins, joins) != known.recorded_joins;
            std::mem::replace(&mut known.recorded, recorded) != known.recorded || has_join
        });
    }

    fn notify_gateways(&self, catalog: &Catalog) {
        let auth = catalog.cluster().map(|_| catalog.auth().clone());
        if *self.auth.borrow() != auth {
            self.auth.send_replace(auth);
        }
        let addresses = catalog.reachable_nodes().map(|node| (node.id, node.nats_address()));
        let addresses = addresses.filter(|(_, address)| !address.is_empty()).collect();
        self.nats_addresses.send_if_modified(|known| std::mem::replace(known, addresses) != *known);
    }

    /// Records that `lane` released these keyspaces. Returns those that all `lanes` have released.
    pub(super) fn on_dropped(
        &self,
        lane: LaneId,
        keyspaces: Vec<KeyspaceId>,
        lanes: u16,
    ) -> Vec<KeyspaceId> {
        let mut state = lock(&self.state);
        let mut free = Vec::new();
        for keyspace in keyspaces {
            let released = state.dropped.entry(keyspace).or_default();
            released.insert(lane);
            if released.len() == usize::from(lanes) {
                state.dropped.remove(&keyspace);
                free.push(keyspace);
            }
        }
        free
    }

    /// Records leader changes and returns how many shards `node` leads.
    pub(super) fn on_leaders(
        &self,
        leaders: Vec<(ShardId, Option<NodeId>)>,
        node: NodeId,
    ) -> usize {
        let mut state = lock(&self.state);
        let mut system = None;
        for (shard, leader) in leaders {
            match leader {
                Some(leader) => state.leaders.insert(shard, leader),
                None => state.leaders.remove(&shard),
            };
            if leader.is_some() {
                *state.leader_changes.entry(shard).or_default() += 1;
            } else if state.catalog.live_shard(shard).is_none() {
                state.leader_changes.remove(&shard);
            }
            if shard == ShardId::SYSTEM {
                system = Some(leader);
            }
        }
        let leading = state.leaders.values().filter(|leader| **leader == node).count();
        drop(state);
        if let Some(leader) = system {
            self.readiness.send_modify(|r| {
                r.has_leader = leader.is_some();
                r.leads_system = leader == Some(node);
            });
        }
        leading
    }

    /// The leader of `shard`, if this node has a replica that knows it.
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        lock(&self.state).leaders.get(&shard).copied()
    }

    /// How often the local replica of `shard` has learned of a leader.
    pub fn leader_changes(&self, shard: ShardId) -> u64 {
        lock(&self.state).leader_changes.get(&shard).copied().unwrap_or(0)
    }

    /// The shard of a keyspace that has exactly one.
    pub fn only_shard(&self, keyspace: &str) -> Option<ShardId> {
        self.with(|catalog| {
            let shard = catalog.shard_of(catalog.keyspace(keyspace)?.record.id, &[])?;
            shard.end.is_none().then_some(shard.shard)
        })
    }

    /// The shards that this node leads.
    pub(crate) fn led_by(&self, node: NodeId) -> Vec<ShardId> {
        let state = lock(&self.state);
        state.leaders.iter().filter(|(_, l)| **l == node).map(|(s, _)| *s).collect()
    }
}
