//! The users' shares of what a node counts by the item.
//!
//! Watches and waiting calls count on the node whose replica serves them, so they count the same
//! through every API and every node. A gateway names the user when it passes such a call on.
//!
//! Callers without a share are not counted here. The owner of each resource refuses them at its limit.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::{KeyEnd, UserHash};
use atoll_base::{Code, Failure, Retry, ShardId};
use atoll_cluster::RequestBody;
use atoll_cluster::description::RequestKeys;
use atoll_transport::budget::{Budget, Fraction, Held, Holder};

use crate::mutex::lock;

/// Limit on the console's concurrent live views per node.
pub const VIEWS_MAX: usize = 128;
/// Limit on the consumers of JetStream that have receivers on one node.
pub const DISPATCHERS_MAX: usize = 10_000;
/// Limit on JetStream's pull requests on one node.
pub const PULLS_MAX: usize = 100_000;
/// What the users' [`Resource::GatewayCalls`] share. It is also the limit of the waiting calls that a
/// node passes on to another. A `Read` is one open call, but has a waiting call for each partition.
pub const GATEWAY_CALLS_MAX: usize = 100_000;
/// A shard admits 16 MiB of the keys of watches whose keys are longer than this, and as many of the
/// names of such observers.
const SHORT_KEYS_BYTES_MAX: usize = 1 << 10;
/// Those 16 MiB, divided by the 20,000 watches that a shard admits.
const BYTES_PER_WATCH: usize = 838;
/// One user may have thousands of refused calls that try again.
const RETRY: Retry = Retry::After(Duration::from_millis(500));

/// What the users of a node share.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Resource {
    /// The watches and observers at this node's replica of a shard.
    Watches(ShardId),
    /// The calls that may wait for locks of a shard.
    LockWaits(ShardId),
    /// The calls that may wait for messages of a shard.
    MessageWaits(ShardId),
    /// The open calls of gRPC's and etcd's API that may wait, whichever node serves them.
    GatewayCalls,
    /// The console's live views.
    Views,
    /// The consumers of JetStream that have receivers on this node.
    Dispatchers,
    /// JetStream's pull requests.
    Pulls,
}

/// The budget of each resource that is in use.
#[derive(Default)]
pub struct ItemBudgets(Mutex<BTreeMap<Resource, Arc<Budget>>>);

impl Resource {
    /// Returns the resource of a watch or a waiting call, and as how many items it counts.
    #[must_use]
    pub fn of_request(shard: ShardId, body: &RequestBody) -> (Self, usize) {
        match body {
            _ if body.is_watch() => (Self::Watches(shard), weight_of_watch(body.describe().keys)),
            RequestBody::Stream(_) => (Self::MessageWaits(shard), 1),
            _ => (Self::LockWaits(shard), 1),
        }
    }

    fn budget(self) -> Budget {
        let limits = atoll_node::Limits::default();
        let in_halves = |limit| Budget::with_fraction(limit, Fraction::Half);
        match self {
            Self::Watches(_) => in_halves(limits.watches_per_shard_max),
            Self::LockWaits(_) | Self::MessageWaits(_) => in_halves(limits.waits_per_shard_max),
            Self::Views => in_halves(VIEWS_MAX),
            Self::GatewayCalls => Budget::new(GATEWAY_CALLS_MAX),
            Self::Dispatchers => Budget::new(DISPATCHERS_MAX),
            Self::Pulls => Budget::new(PULLS_MAX),
        }
    }

    fn refusal(self, name: Option<&str>, own: usize, weight: usize) -> Failure {
        let items = match self {
            Self::Watches(shard) => format!("watches of shard {shard}"),
            Self::LockWaits(shard) | Self::MessageWaits(shard) => {
                format!("waiting calls of shard {shard}")
            }
            Self::GatewayCalls => "open calls that may wait".to_owned(),
            Self::Views => "watches in the console".to_owned(),
            Self::Dispatchers => "consumers in use".to_owned(),
            Self::Pulls => "pull requests".to_owned(),
        };
        let user = name.map_or("its user".to_owned(), |name| format!("user {name}"));
        let details = &format!("{user} has {own} {items}");
        let of_jetstream = |item| {
            let text =
                format!("{item} refused: {details} on this node, which is the share of one user");
            Failure::new(Code::Overloaded, text)
        };
        let failure = match self {
            Self::Watches(_) | Self::Views if weight == 1 => Refusal::WatchShare { details }.into(),
            Self::Watches(_) | Self::Views => {
                Refusal::LongWatchShare { details, weight: weight as u64 }.into()
            }
            Self::LockWaits(_) | Self::MessageWaits(_) | Self::GatewayCalls => {
                Refusal::WaitShare { details }.into()
            }
            Self::Dispatchers => of_jetstream("consumer"),
            Self::Pulls => of_jetstream("pull request"),
        };
        failure.with_retry(RETRY)
    }
}

impl ItemBudgets {
    /// Takes an item that counts `weight` times. The user's name is unknown if another node has
    /// passed the call on.
    ///
    /// # Errors
    /// `Overloaded` if the item would exceed the user's share.
    pub fn take(
        &self,
        user: UserHash,
        name: Option<&str>,
        resource: Resource,
        weight: usize,
    ) -> Result<Held, Failure> {
        let mut all = lock(&self.0);
        // A sweep for every new resource would take quadratic time.
        if all.len().is_power_of_two() && !all.contains_key(&resource) {
            all.retain(|_, budget| budget.total() > 0);
        }
        let budget = all.entry(resource).or_insert_with(|| Arc::new(resource.budget()));
        let taken = budget.take(Holder::User(user), None, weight);
        taken.map_err(|share| resource.refusal(name, share.own, weight))
    }
}

fn weight_of_watch(keys: RequestKeys<'_>) -> usize {
    let bytes = match keys {
        // A shard also keeps the key that follows.
        RequestKeys::Range(start, KeyEnd::Single) => 2 * start.len() + 1,
        RequestKeys::Range(start, KeyEnd::Until(end)) => start.len() + end.len(),
        RequestKeys::Range(start, KeyEnd::ToEnd) | RequestKeys::Key(start) => start.len(),
        _ => 0,
    };
    if bytes > SHORT_KEYS_BYTES_MAX { bytes.div_ceil(BYTES_PER_WATCH) } else { 1 }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn two_users_leave_room_for_a_third() {
        let cases = [
            (Resource::Watches(ShardId(2)), [10_000, 5000, 2500]),
            (Resource::Watches(ShardId(3)), [10_000, 5000, 2500]),
            (Resource::LockWaits(ShardId(2)), [16_384, 8192, 4096]),
            (Resource::MessageWaits(ShardId(2)), [16_384, 8192, 4096]),
            (Resource::GatewayCalls, [90_000, 9000, 900]),
            (Resource::Views, [64, 32, 16]),
            (Resource::Dispatchers, [9000, 900, 90]),
            (Resource::Pulls, [90_000, 9000, 900]),
        ];
        let budgets = ItemBudgets::default();
        let take = |user, resource| budgets.take(UserHash(user), None, resource, 1).ok();
        let mut held = Vec::new();
        for (resource, expected) in cases {
            let fill = |user| Vec::from_iter(std::iter::from_fn(|| take(user, resource)));
            let taken = [1, 2, 3].map(fill);
            assert_eq!(taken.each_ref().map(Vec::len), expected, "{resource:?}");
            held.push(taken);
        }
        drop(held);
        for shard in 10..100 {
            take(1, Resource::LockWaits(ShardId(shard))).unwrap();
        }
        assert_eq!(lock(&budgets.0).len(), 1, "unused resources are forgotten");
    }

    #[test]
    fn watch_of_a_long_key_counts_as_several() {
        let weight = |bytes: usize| {
            weight_of_watch(RequestKeys::Range(&Bytes::from(vec![0_u8; bytes]), &KeyEnd::Single))
        };
        assert_eq!([511, 512, 16_000].map(weight), [1, 2, 39]);
    }
}
