//! Counts what each user holds on this node, so that no user takes all that a shard or the node
//! admits. A shard can't count this itself, because its requests name no user.
//!
//! A user gets [`share_of_user`] of each [`Resource`], and of some at most a fixed part. Sessions
//! and gateways are counted apart, and their fixed parts together leave a tenth of a shard's limit.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use atoll_api::KeyEnd;
use atoll_base::{Code, Failure, ShardId};
use atoll_cluster::description::RequestKeys;
use atoll_transport::limits::share_of_user;
use atoll_transport::user_counts::{Held, UserCounts};

use super::clients::Connection;
use crate::mutex::lock;

/// Limit on the console's concurrent live views per node.
pub const VIEWS_MAX: usize = 64;
/// Limit on the consumers of JetStream that have receivers on one node.
pub const DISPATCHERS_MAX: usize = 10_000;
/// Limit on JetStream's pull requests on one node.
pub const PULLS_MAX: usize = 100_000;
/// A shard admits 8 MiB of the keys of watches whose keys are longer than this, and as many of the
/// names of such observers.
const SHORT_KEYS_BYTES_MAX: usize = 1 << 10;
/// Those 8 MiB, divided by the 10,000 watches that a shard admits.
const BYTES_PER_WATCH: usize = 838;
/// A shard's waiting calls are divided into at most so many parts, so that a program that uses one
/// node of a large cluster can still have over a thousand.
const WAITS_PARTS_MAX: usize = 6;

/// What the users of a node share.
///
/// A gateway passes its calls on to any replica, so each node gives out only its part of a shard's
/// limit. It does not know the shard of a call, and counts by keyspace.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Resource {
    /// The watches and observers of sessions at this node's replica of a shard.
    Watches(ShardId),
    /// The watches and observers of gRPC's and etcd's API in a keyspace.
    GatewayWatches(String),
    /// The calls of sessions that may wait for locks or messages of a shard.
    Waits(ShardId),
    /// The calls of gRPC's and etcd's API that may wait for locks or messages of a keyspace.
    GatewayWaits(String),
    /// The console's live views.
    Views,
    /// The consumers of JetStream that have receivers on this node.
    Dispatchers,
    /// JetStream's pull requests.
    Pulls,
}

/// What each user holds on this node.
#[derive(Default)]
pub(super) struct UserShares(Mutex<BTreeMap<Resource, UserCounts>>);

/// Counts one item until it is dropped.
#[derive(Default)]
pub struct ShareGuard {
    connection: Option<Arc<Connection>>,
    _held: Option<Held>,
}

/// Returns as how many watches a watch or an observer of these keys counts.
pub fn weight_of_watch(keys: RequestKeys<'_>) -> usize {
    weight_of_key_bytes(match keys {
        // A shard also keeps the key that follows.
        RequestKeys::Range(start, KeyEnd::Single) => 2 * start.len() + 1,
        RequestKeys::Range(start, KeyEnd::Until(end)) => start.len() + end.len(),
        RequestKeys::Range(start, KeyEnd::ToEnd) | RequestKeys::Key(start) => start.len(),
        _ => 0,
    })
}

/// Returns as how many watches a watch counts whose first and last key have so many bytes.
pub fn weight_of_key_bytes(bytes: usize) -> usize {
    if bytes > SHORT_KEYS_BYTES_MAX { bytes.div_ceil(BYTES_PER_WATCH) } else { 1 }
}

impl Resource {
    /// The share of one user while the others hold so much, in a cluster of so many `nodes`.
    fn share(&self, of_others: usize, nodes: usize) -> usize {
        let limits = atoll_node::Limits::default();
        let watches = limits.watches_per_shard_max;
        let waits = limits.requests_per_shard_max;
        let (limit, part_max) = match self {
            // Each connection of a library watches the catalog.
            Self::Watches(ShardId::SYSTEM) => (watches, watches),
            Self::Watches(_) => (watches, watches / 2),
            Self::GatewayWatches(_) => (watches / nodes, watches * 2 / 5 / nodes),
            Self::Waits(_) => (waits, waits / 2),
            Self::GatewayWaits(_) => {
                let nodes = nodes.min(WAITS_PARTS_MAX);
                (waits / nodes, waits * 2 / 5 / nodes)
            }
            Self::Views => (VIEWS_MAX, VIEWS_MAX / 2),
            Self::Dispatchers => (DISPATCHERS_MAX, DISPATCHERS_MAX),
            Self::Pulls => (PULLS_MAX, PULLS_MAX),
        };
        share_of_user(limit, of_others).min(part_max.max(1))
    }

    fn refusal(&self, user: &str, own: usize, weight: usize) -> Failure {
        let (item, items) = match self {
            Self::Watches(shard) => ("watch", format!("watches of shard {shard}")),
            Self::GatewayWatches(name) => ("watch", format!("watches in keyspace {name}")),
            Self::Waits(shard) => ("call", format!("waiting calls of shard {shard}")),
            Self::GatewayWaits(name) => ("call", format!("waiting calls in keyspace {name}")),
            Self::Views => ("watch", "watches in the console".to_owned()),
            Self::Dispatchers => ("consumer", "consumers in use".to_owned()),
            Self::Pulls => ("pull request", "pull requests".to_owned()),
        };
        let note = match weight {
            1 => String::new(),
            _ => format!("; this watch of long keys counts as {weight}"),
        };
        let text = format!(
            "{item} refused: user {user} has {own} {items} on this node, which is the share of one \
             user{note}"
        );
        Failure::new(Code::Overloaded, text)
    }
}

impl UserShares {
    /// Takes an item that counts `weight` times, in a cluster of so many `nodes`.
    pub(super) fn take(
        &self,
        user: &str,
        resource: Resource,
        weight: usize,
        nodes: usize,
    ) -> Result<ShareGuard, Failure> {
        let mut table = lock(&self.0);
        // A sweep for every new resource would take quadratic time.
        if table.len().is_power_of_two() && !table.contains_key(&resource) {
            table.retain(|_, counts| counts.total() > 0);
        }
        let counts = table.entry(resource.clone()).or_default();
        let mut held = counts.open(Some(user));
        let own = held.of_user().unwrap_or(0);
        if own + weight > resource.share(counts.total().saturating_sub(own), nodes.max(1)) {
            return Err(resource.refusal(user, own, weight));
        }
        held.resize(weight);
        Ok(ShareGuard { connection: None, _held: Some(held) })
    }
}

impl ShareGuard {
    /// Also counts the item as a watch in the list of clients.
    pub fn listed(mut self, connection: &Arc<Connection>) -> Self {
        connection.watches.fetch_add(1, Relaxed);
        self.connection = Some(connection.clone());
        self
    }
}

impl Drop for ShareGuard {
    fn drop(&mut self) {
        if let Some(connection) = &self.connection {
            connection.watches.fetch_sub(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const SHARD: ShardId = ShardId(2);

    /// Takes items until the user is refused, in a cluster of two nodes.
    fn fill(
        shares: &UserShares,
        user: &str,
        resource: &Resource,
        weight: usize,
    ) -> Vec<ShareGuard> {
        std::iter::from_fn(|| shares.take(user, resource.clone(), weight, 2).ok()).collect()
    }

    #[test]
    fn two_users_leave_room_for_a_third() {
        let cases = [
            (Resource::Watches(ShardId::SYSTEM), [9000, 900, 90]),
            (Resource::Watches(SHARD), [5000, 4500, 450]),
            (Resource::GatewayWatches("a".to_owned()), [2000, 2000, 900]),
            (Resource::GatewayWatches("b".to_owned()), [2000, 2000, 900]),
            (Resource::Waits(SHARD), [8192, 7372, 738]),
            (Resource::GatewayWaits("a".to_owned()), [3276, 3276, 1476]),
            (Resource::Views, [32, 28, 3]),
            (Resource::Dispatchers, [9000, 900, 90]),
            (Resource::Pulls, [90_000, 9000, 900]),
        ];
        let shares = UserShares::default();
        let mut held = Vec::new();
        for (resource, expected) in cases {
            let taken = ["a", "b", "c"].map(|user| fill(&shares, user, &resource, 1));
            assert_eq!(taken.each_ref().map(Vec::len), expected, "{resource:?}");
            held.push(taken);
        }
        drop(held);
        assert!(lock(&shares.0).values().all(|counts| counts.total() == 0));
        for shard in 10..100 {
            shares.take("a", Resource::Waits(ShardId(shard)), 1, 1).unwrap();
        }
        assert_eq!(lock(&shares.0).len(), 1, "unused resources are forgotten");
    }

    #[test]
    fn user_gets_half_of_the_bytes_of_long_watches() {
        let weight = |bytes: usize| {
            weight_of_watch(RequestKeys::Range(&Bytes::from(vec![0_u8; bytes]), &KeyEnd::Single))
        };
        assert_eq!([511, 512, 16_000].map(weight), [1, 2, 39]);
        let shares = UserShares::default();
        let mut held = fill(&shares, "a", &Resource::Watches(SHARD), 39);
        assert_eq!(held.len(), 128, "each has 32,001 bytes");
        drop(held.pop());
        assert_eq!(fill(&shares, "a", &Resource::Watches(SHARD), 1).len(), 5000 - 127 * 39);
    }
}
