//! Counts watches, so that no user takes all that a shard or the console admits.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use atoll_base::{Code, Failure, ShardId};

use super::clients::Connection;
use crate::mutex::lock;

/// Limit on the console's concurrent live views per node.
pub const VIEWS_MAX: usize = 64;

/// What serves a watch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WatchServer {
    /// This node's replica of a shard, for a session. A user gets half of its watches.
    Replica(ShardId),
    /// A gateway passes its watches on to any replica, so the gateways of all nodes together give
    /// a user two fifths.
    Gateway,
    /// A user gets half of the console's live views.
    Console,
}

/// A user, and what serves its watches.
type Group = (String, WatchServer);

/// The watches of each user on this node.
#[derive(Default)]
pub(super) struct WatchShares(Arc<Mutex<BTreeMap<Group, usize>>>);

/// Counts one watch until it is dropped.
#[derive(Default)]
pub struct WatchGuard {
    connection: Option<Arc<Connection>>,
    share: Option<(WatchShares, Group)>,
}

impl WatchShares {
    /// Takes one watch from a user's share, in a cluster of so many `nodes`.
    pub(super) fn take(
        &self,
        user: &str,
        server: WatchServer,
        nodes: usize,
    ) -> Result<WatchGuard, Failure> {
        let all = atoll_node::Limits::default().watches_per_shard_max;
        let share = match server {
            // Each connection of a library watches the catalog.
            WatchServer::Replica(ShardId::SYSTEM) => all * 9 / 10,
            WatchServer::Replica(_) => all / 2,
            WatchServer::Gateway => all * 2 / 5 / nodes.max(1),
            WatchServer::Console => VIEWS_MAX / 2,
        };
        let group = (user.to_owned(), server);
        let mut counts = lock(&self.0);
        let count = counts.entry(group.clone()).or_default();
        if *count >= share.max(1) {
            let of = match server {
                WatchServer::Replica(shard) => format!(" of shard {shard}"),
                WatchServer::Gateway => String::new(),
                WatchServer::Console => " in the console".to_owned(),
            };
            let text = format!(
                "watch refused: user {user} has {count} watches{of} on this node, which is the \
                 share of one user"
            );
            return Err(Failure::new(Code::Overloaded, text));
        }
        *count += 1;
        Ok(WatchGuard { connection: None, share: Some((Self(self.0.clone()), group)) })
    }
}

impl WatchGuard {
    /// Also counts the watch in the list of clients.
    pub fn listed(mut self, connection: &Arc<Connection>) -> Self {
        connection.watches.fetch_add(1, Relaxed);
        self.connection = Some(connection.clone());
        self
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        if let Some(connection) = &self.connection {
            connection.watches.fetch_sub(1, Relaxed);
        }
        if let Some((shares, group)) = &self.share {
            let mut counts = lock(&shares.0);
            match counts.get_mut(group) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = counts.remove(group),
            }
        }
    }
}
