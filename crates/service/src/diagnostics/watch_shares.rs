//! Counts watches, so that no user takes all that a shard admits.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use atoll_base::{Code, Failure, ShardId};

use super::clients::Connection;
use crate::mutex::lock;

/// A user and, for the watches of sessions, their shard.
type Group = (String, Option<ShardId>);

/// The watches of each user on this node.
#[derive(Default)]
pub(super) struct WatchShares(Arc<Mutex<BTreeMap<Group, usize>>>);

/// Counts one watch until it is dropped.
#[derive(Default)]
pub(crate) struct WatchGuard {
    connection: Option<Arc<Connection>>,
    share: Option<(WatchShares, Group)>,
}

impl WatchShares {
    /// Takes one watch from a user's share. A session's watch is served by this node's replica of
    /// `shard`, and a user gets half of its watches. A gateway passes its watches on to any replica,
    /// so the gateways of all `nodes` together give a user two fifths.
    pub(super) fn take(
        &self,
        user: &str,
        shard: Option<ShardId>,
        nodes: usize,
    ) -> Result<WatchGuard, Failure> {
        let all = atoll_node::Limits::default().watches_per_shard_max;
        let share = match shard {
            // Each connection of a library watches the catalog.
            Some(ShardId::SYSTEM) => all * 9 / 10,
            Some(_) => all / 2,
            None => all * 2 / 5 / nodes.max(1),
        };
        let (group, mut counts) = ((user.to_owned(), shard), lock(&self.0));
        let count = counts.entry(group.clone()).or_default();
        if *count >= share.max(1) {
            let of = shard.map(|shard| format!(" of shard {shard}")).unwrap_or_default();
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
    pub(crate) fn listed(mut self, connection: &Arc<Connection>) -> Self {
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
