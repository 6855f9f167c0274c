//! The tables of one node, and the sender of a request.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use atoll_api::UserHash;
use atoll_base::{Failure, NodeId, ShardId};
use atoll_cluster::Catalog;
use atoll_cluster::catalog::region::Region;
use atoll_wire::v1 as pb;

use super::clients::{Clients, Connection, NODE};
use super::events::Events;
use super::hot_keys::HotKeys;
use super::keys::Keys;
use super::latency::Latencies;
use super::slow_log::SlowLog;
use super::traces::Traces;
use crate::config::NodeConfig;
use crate::mutex::lock;
use crate::shares::{Held, Holder, ItemBudgets, Resource};

/// Everything that a node records.
pub struct Diagnostics {
    pub(super) node: NodeId,
    region: Option<Region>,
    /// `Duration::MAX` if no request counts as slow.
    pub(super) slow_request_time: Duration,
    /// A copy for the names of keyspaces.
    catalog: Mutex<Arc<Catalog>>,
    /// The open connections.
    pub clients: Clients,
    /// The recent events.
    pub events: Events,
    /// The durations of requests.
    pub latencies: Latencies,
    pub(super) hot_keys: HotKeys,
    pub(super) slow_log: SlowLog,
    pub(super) traces: Option<Traces>,
    /// The watches and other items that each [`Requester`] has.
    pub items: ItemBudgets,
}

/// Which limits hold for the sender of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// It has a share of the connections and of each [`Resource`].
    Limited,
    /// It has the role `root`, and users are enforced.
    Root,
    /// Anyone while users are not enforced.
    Unlimited,
    /// It has the credentials of a node.
    Node,
    /// The node is starting. The call waits, and gets its user later.
    Pending,
}

/// A user on a connection.
pub struct Requester {
    pub(crate) diagnostics: Arc<Diagnostics>,
    /// The connection.
    pub connection: Arc<Connection>,
    /// Empty if there is none.
    pub(super) user: String,
    /// Which limits apply to the user.
    pub role: Role,
    /// Whose share of memory its requests and responses use. Another node has no share, because it
    /// calls for all of its clients.
    pub holder: Holder,
}

impl Diagnostics {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        let time = config.slow_request_time;
        Self {
            node: config.node_id,
            region: config.region.clone(),
            slow_request_time: if time.is_zero() { Duration::MAX } else { time },
            catalog: Mutex::default(),
            clients: Clients::new(config.connections_max),
            events: Events::new(config.node_id),
            latencies: Latencies::default(),
            hot_keys: HotKeys::new(Instant::now()),
            slow_log: SlowLog::default(),
            traces: Traces::from_environment(config.node_id),
            items: ItemBudgets::default(),
        }
    }

    /// Lanes don't report shorter stages, so that requests of the usual speed cost them nothing.
    pub(crate) fn stage_time_min(&self) -> Duration {
        match self.traces {
            Some(_) => Duration::ZERO,
            None => (self.slow_request_time / 20).min(Duration::from_millis(5)),
        }
    }

    pub(crate) fn on_catalog(&self, catalog: &Catalog) {
        *lock(&self.catalog) = Arc::new(catalog.clone());
    }

    pub(super) fn catalog(&self) -> Arc<Catalog> {
        lock(&self.catalog).clone()
    }

    /// The keyspace whose share a shard uses. A partition uses that of its stream.
    pub fn keyspace_of(&self, shard: ShardId) -> Option<Holder> {
        let catalog = self.catalog();
        let owner = catalog.owner(catalog.shard(shard)?.record.descriptor.keyspace);
        catalog.keyspace_name(owner).map(Holder::keyspace)
    }

    pub(super) fn describe(&self, keys: &Keys) -> pb::RequestKeys {
        keys.describe(&self.catalog(), self.region.as_ref())
    }

    /// The recent slow requests.
    pub fn slow_requests(&self) -> Vec<pb::SlowRequest> {
        self.slow_log.report()
    }

    /// The keys with the most requests.
    pub fn hot_keys(&self) -> Vec<pb::HotKey> {
        self.hot_keys.report(|keys| self.describe(keys), Instant::now())
    }

    /// Exports the last spans. Blocks.
    pub fn shut_down(&self) {
        self.traces.iter().for_each(Traces::shut_down);
    }
}

impl Requester {
    /// Describes a user on a connection.
    pub fn new(
        diagnostics: &Arc<Diagnostics>,
        connection: &Arc<Connection>,
        user: Option<&str>,
        role: Role,
    ) -> Arc<Self> {
        let user = user.unwrap_or(if role == Role::Node { NODE } else { "" }).to_owned();
        let holder = match role {
            Role::Limited => Holder::user(Some(&user)),
            Role::Root | Role::Unlimited | Role::Pending => Holder::Connection(connection.number),
            Role::Node => Holder::Rest,
        };
        Arc::new(Self {
            diagnostics: diagnostics.clone(),
            connection: connection.clone(),
            user,
            role,
            holder,
        })
    }

    /// Lists the connection under this user.
    ///
    /// # Errors
    /// `Overloaded` if the user has its share of connections. The connection is then closed.
    pub fn admit(&self) -> Result<(), Failure> {
        self.diagnostics.clients.set_user(&self.connection, &self.user, self.role == Role::Limited)
    }

    /// Returns the name of the user, if it has shares.
    pub fn user_with_share(&self) -> Option<&str> {
        (self.role == Role::Limited).then_some(self.user.as_str())
    }

    /// Returns the user that its commands name, if users are enforced.
    pub fn user_of_commands(&self) -> Option<Arc<str>> {
        match self.role {
            Role::Root => Some(atoll_api::OwnedOp::user_without_share(&self.user)),
            _ => self.user_with_share().map(Arc::from),
        }
    }

    /// Counts an item of a resource `weight` times, if the user has a share.
    ///
    /// # Errors
    /// `Overloaded` if the item would exceed that share.
    pub fn take_share(&self, resource: Resource, weight: usize) -> Result<Option<Held>, Failure> {
        let take =
            |name| self.diagnostics.items.take(UserHash::of(name), Some(name), resource, weight);
        self.user_with_share().map(take).transpose()
    }

    pub(super) fn describe(&self) -> pb::Requester {
        let Diagnostics { node, clients, .. } = &*self.diagnostics;
        match self.role {
            Role::Pending => self.connection.describe(*node, &clients.user_of(&self.connection)),
            _ => self.connection.describe(*node, &self.user),
        }
    }
}

impl PartialEq for Requester {
    fn eq(&self, other: &Self) -> bool {
        (self.connection.number, &self.user) == (other.connection.number, &other.user)
    }
}
