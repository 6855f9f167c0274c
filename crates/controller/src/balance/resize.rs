//! Automatic splits and merges.
//!
//! A shard splits when it is too large, too busy, or holds too many of the keys of a keyspace with
//! a target number of shards. Neighbours merge only far below these limits, and only at boundaries
//! that the balancer made.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_base::{KeyspaceId, Role, ShardId};
use atoll_cluster::catalog::Catalog;
use atoll_cluster::catalog::balance::Pin;
use atoll_cluster::descriptor::{Descriptor, ReplicaMember, voters};
use atoll_cluster::placement::Rules;
use atoll_cluster::plan;
use atoll_cluster::report::{
    ReplicaReport, Reports, WAITING_FOR_ANOTHER_SNAPSHOT, waits_for_backup,
};

use super::round::{Action, Round, SplitAt};
use super::timers::{Condition, Rates};
use super::view::View;

/// Neighbours merge when together they are under this fraction of the limits for splits.
const MERGE_DIVISOR: u64 = 8;
/// A shard that would overload any node splits at this fraction of `split_load`. It is above the
/// fraction for merges, so the parts stay apart.
pub(super) const OVERSIZED_DIVISOR: u64 = 4;
/// A keyspace is spread once it has this many keys for each shard of its target.
pub const SPREAD_KEYS_MIN: u64 = 16;
/// How long a keyspace must be uneven: the first keys of a burst are a poor sample.
const SPREAD_AFTER: Duration = Duration::from_secs(3);

/// The splits that bring a keyspace closer to its target number of equal shards; `None` while the
/// size of a shard is unknown.
#[must_use]
pub fn spread_splits(
    catalog: &Catalog,
    reports: &Reports,
    keyspace: KeyspaceId,
) -> Option<Vec<(Descriptor, SplitAt)>> {
    let spread = Spread::of(&View::new(catalog, reports), keyspace)?;
    let shards = catalog.shards_in(keyspace, b"", None).enumerate();
    let splits =
        shards.filter_map(|(i, d)| Some((d.clone(), SplitAt::Rank(spread.split_rank(i)?))));
    Some(splits.take(splits_left(catalog)).collect())
}

/// How many more shards the cluster may have.
fn splits_left(catalog: &Catalog) -> usize {
    plan::SHARDS_OF_CLUSTER_MAX.saturating_sub(catalog.descriptors().filter(|d| !d.dropped).count())
}

/// How the keys of a keyspace are distributed over its shards.
struct Spread {
    keys: Vec<u64>,
    /// The position of the last of the largest shards.
    largest: Option<usize>,
    target: usize,
    /// Keys per shard in an even distribution; 0 without a target.
    share: u64,
}

impl Spread {
    fn of(view: &View<'_>, keyspace: KeyspaceId) -> Option<Self> {
        let target = view.catalog.balance().keyspace(keyspace).target_shards;
        let shards = view.catalog.shards_in(keyspace, b"", None);
        let keys: Vec<u64> = shards.map(|d| Some(view.size(d)?.keys)).collect::<Option<_>>()?;
        let share = keys.iter().sum::<u64>().checked_div(target.into()).unwrap_or(0);
        let largest = (0..keys.len()).max_by_key(|i| keys[*i]);
        Some(Self { keys, largest, target: target as usize, share })
    }

    /// Where shard `i` should split so that both parts are multiples of a share.
    fn split_rank(&self, i: usize) -> Option<u64> {
        let (keys, shards) = (self.keys[i], self.keys.len());
        if self.share < SPREAD_KEYS_MIN || shards >= 4 * self.target {
            return None;
        }
        let parts = (keys + self.share / 2) / self.share;
        if parts >= 2 && shards < self.target || keys >= 2 * self.share - self.share / 4 {
            return Some(keys * (parts / 2) / parts);
        }
        (shards < self.target && self.largest == Some(i)).then_some(keys / 2)
    }

    /// Whether shard `i` and the one before it fit into a share.
    fn allows_merge(&self, i: usize) -> bool {
        self.keys[i - 1] + self.keys[i] <= self.share + self.share / 4
    }
}

impl Round<'_> {
    /// Starts at most `slots` splits and merges, none of them for `paused` shards.
    pub(super) fn resize(&mut self, rates: &Rates, paused: &BTreeSet<ShardId>, mut slots: usize) {
        let catalog = self.view.catalog;
        let may_split = splits_left(catalog) > 0;
        for keyspace in catalog.keyspaces() {
            let policy = catalog.balance().keyspace(keyspace.id);
            if !policy.auto_split
                || !plan::can_split(&keyspace.name, keyspace.protocol)
                || keyspace.name == self.etcd_keyspace
            {
                continue;
            }
            let shards: Vec<&Descriptor> = catalog.shards_in(keyspace.id, b"", None).collect();
            let (spread, target) = (Spread::of(&self.view, keyspace.id), policy.target_shards);
            let mut count = shards.len();
            for (i, &shard) in shards.iter().enumerate() {
                let may_start = slots > 0 && !paused.contains(&shard.shard);
                let rank = spread.as_ref().and_then(|it| it.split_rank(i));
                if let Some(at) = self.split_point(shard, rates, rank) {
                    if may_start && may_split && self.can_split(shard, &at) {
                        self.taken.insert(shard.shard);
                        self.actions.push(Action::Split { shard: shard.clone(), at });
                        (slots, count) = (slots - 1, count + 1);
                    }
                    continue;
                }
                if i == 0 || count <= target as usize {
                    continue;
                }
                let Some(time) = self.cold_for(shards[i - 1], shard, rates) else { continue };
                // Ascending keys leave a trail of small shards, which must not use up the limit.
                let is_crowded = target > 1 && count >= 2 * target as usize;
                if time < self.settings.merge_after && !is_crowded || paused.contains(&shard.shard)
                {
                    continue;
                }
                let fits = (target <= 1).then_some(true);
                let fits = fits.or_else(|| spread.as_ref().map(|it| it.allows_merge(i)));
                if fits == Some(true) && may_start && self.merge(shards[i - 1], shard) {
                    (slots, count) = (slots - 1, count - 1);
                }
                if fits != Some(false) {
                    // Rebalancing must not separate the two again.
                    self.taken.extend([shards[i - 1].shard, shard.shard]);
                }
            }
        }
    }

    /// A shard grows while a replica is away, so a split for bytes or keys does not wait for it.
    fn can_split(&self, shard: &Descriptor, at: &SplitAt) -> bool {
        if let SplitAt::Key(_) = at {
            return self.can_resize(shard);
        }
        let is_settled = |leader: &ReplicaReport| {
            matches!(leader.waiting_for.as_str(), "" | WAITING_FOR_ANOTHER_SNAPSHOT)
                || waits_for_backup(&leader.waiting_for)
        };
        let is_ready = |node| self.view.is_ready(shard, node);
        self.is_free(shard)
            && self.view.leader(shard).is_some_and(is_settled)
            && plan::members::can_commit(self.view.catalog, shard, is_ready)
 // CATCH-UP-4: a replica that misses the split may lose the child's keys to a snapshot.
 && voters(shard).filter(|it| is_ready(*it)).count() >= voters(shard).count().min(2)
    }

    fn can_resize(&self, shard: &Descriptor) -> bool {
        self.is_free(shard) && self.view.is_healthy(shard) && self.view.size(shard).is_some()
    }

    fn split_point(&mut self, d: &Descriptor, rates: &Rates, rank: Option<u64>) -> Option<SplitAt> {
        let (id, settings) = (d.shard, self.settings);
        let is_busy = rates.of(id) > settings.split_load
            || rates.of(id) > settings.split_load / OVERSIZED_DIVISOR && self.view.is_oversized(d);
        let is_hot = is_busy
            && !self.taken.contains(&id)
            && self.timers.observe(Condition::Hot(id)) >= settings.split_after;
        let size = self.view.size(d)?;
        let is_large = size.bytes > settings.split_size && size.keys >= 2;
        if let Some(rank) = rank {
            let time = self.timers.observe(Condition::Uneven(id));
            let is_due = is_large || time >= SPREAD_AFTER.min(settings.split_after);
            return is_due.then_some(SplitAt::Rank(rank));
        }
        if is_large {
            return Some(SplitAt::Rank(size.keys / 2));
        }
        let key = self.view.leader(d)?.load_key.as_ref().filter(|_| is_hot)?;
        (*key > d.start && d.contains(key)).then(|| SplitAt::Key(key.clone()))
    }

    /// For how long two neighbours have been small and idle enough to merge.
    fn cold_for(
        &mut self,
        left: &Descriptor,
        right: &Descriptor,
        rates: &Rates,
    ) -> Option<Duration> {
        // A size is unknown for a moment when a leader moves. That must not restart the timer.
        let bytes = |shard| self.view.size(shard).map_or(0, |size| size.bytes);
        let load = rates.of(left.shard).saturating_add(rates.of(right.shard));
        let is_cold = self.view.catalog.balance().shard(right.shard).is_mergeable
            && bytes(left) + bytes(right) <= self.settings.split_size / MERGE_DIVISOR
            && load <= self.settings.split_load / MERGE_DIVISOR;
        is_cold.then(|| self.timers.observe(Condition::Cold(left.shard, right.shard)))
    }

    /// Starts the merge and returns true, or moves a replica of `right` to a node of `left`.
    fn merge(&mut self, left: &Descriptor, right: &Descriptor) -> bool {
        if !self.can_resize(left) || !self.can_resize(right) {
            return false;
        }
        let pin_of = |shard: &Descriptor| self.view.catalog.balance().shard(shard.shard).pin;
        let pin = pin_of(right);
        let is_only_right = |it: &ReplicaMember| it.role.votes() && left.role_of(it.node).is_none();
        let it = match plan::merge::next_move(self.view.catalog, left, right) {
            Some(step) if step.role == Role::Voter => step.change,
            // The merge would go on to change members, whatever the pin.
            Some(_) if pin == Pin::Members => return false,
            Some(_) if pin_of(left) == Pin::Members && right.members.iter().any(is_only_right) => {
                return false;
            }
            Some(_) if voters(right).any(|node| left.role_of(node).is_none()) => return false,
            // The merge itself moves witnesses and learners.
            _ => {
                self.actions.push(Action::Merge { left: left.shard, right: right.clone() });
                return true;
            }
        };
        let rules = Rules::explicit(self.view.catalog, right.keyspace);
        let accepts = |to| {
            self.view.is_automatic(to)
                && (self.view.can_hold(right, to) || self.view.is_reader(right, to))
                && rules.is_none_or(|rules| rules.check(right, it.from, (to, Role::Voter)).is_ok())
        };
        // Shards with different numbers of voters are merged only by a command.
        if it.from.is_some() && it.to.is_some_and(accepts) && pin == Pin::None {
            self.start_move(right, it);
        }
        false
    }
}
