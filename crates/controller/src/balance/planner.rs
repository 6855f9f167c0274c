//! The planner: the order of the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::{ShardId, Time};
use atoll_cluster::catalog::Catalog;
use atoll_cluster::plan;
use atoll_cluster::report::Reports;
use atoll_cluster::usage::ClusterUsage;

use super::round::{Action, Round};
use super::timers::{Condition, Hotspots, Rates, Timers};
use super::view::View;

/// Splits and merges in progress at once; a larger cluster has one for every two nodes.
const RESIZES_MAX: usize = 4;
/// Leader transfers that one round starts; a larger cluster has one for each node.
const TRANSFERS_MAX: usize = 8;
/// A replica that is deleted takes its rates with it. The others need this long to make up for it.
const RATES_RECOVER: Duration = Duration::from_secs(15);
/// The pause after a split or merge has failed. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_secs(2);
const BACKOFF_MAX: Duration = Duration::from_secs(600);

/// Decides what the balancer does next.
#[derive(Default, Debug)]
pub struct Planner {
    etcd_keyspace: String,
    timers: Timers,
    rates: Rates,
    usage: ClusterUsage,
    hotspots: Hotspots,
    /// When shards were last seen at the end of a move.
    moved_at: BTreeMap<ShardId, Time>,
    /// The shards of each split and merge that has not returned.
    resizes: Vec<[ShardId; 2]>,
    /// When a shard's split or merge last failed, and the pause after that.
    backoffs: BTreeMap<ShardId, (Time, Duration)>,
}

impl Planner {
    /// A planner whose timers start with its first round. The keyspace behind etcd's API keeps its
    /// one shard and is not rebalanced, because etcd's clients see and manage its members.
    #[must_use]
    pub fn new(etcd_keyspace: &str) -> Self {
        Self { etcd_keyspace: etcd_keyspace.to_owned(), ..Self::default() }
    }

    /// Plans one round. The actions are independent of each other. Splits and merges may outlast
    /// the round; the caller passes each to [`Planner::on_resized`] when it ends.
    pub fn plan(&mut self, now: Time, catalog: &Catalog, reports: &Reports) -> Vec<Action> {
        let view = View::with_usage(catalog, reports, &self.usage);
        let nodes = view.nodes.len();
        let ending = catalog.balance().moves().filter(|(shard, it)| {
            it.from.and_then(|from| catalog.live_shard(*shard)?.role_of(from)).is_none()
        });
        self.moved_at.extend(ending.map(|(shard, _)| (shard, now)));
        self.moved_at.retain(|_, at| now.since(*at) < RATES_RECOVER);
        self.timers.begin_round(now);
        self.rates.update(now, &view);
        self.backoffs.retain(|_, (at, _)| now.since(*at) < 2 * BACKOFF_MAX);
        let paused = self.backoffs.iter().filter(|(_, (at, pause))| now.since(*at) < *pause);
        let paused: BTreeSet<ShardId> = paused.map(|(shard, _)| *shard).collect();
        let mut round = Round {
            view,
            settings: catalog.balance().settings(),
            now,
            timers: &mut self.timers,
            hotspots: &mut self.hotspots,
            transfers_left: TRANSFERS_MAX.max(nodes),
            etcd_keyspace: &self.etcd_keyspace,
            taken: self.resizes.iter().flatten().copied().collect(),
            actions: plan::balance::delete_orphans(catalog)
                .map(Action::Commit)
                .into_iter()
                .collect(),
        };
        track_nodes(&mut round);
        round.undo_blocked_changes();
        round.continue_moves();
        round.retire_leftovers();
        round.evacuate();
        round.taken.extend(plan::operation::shards_in_use(catalog));
        round.follow_replica_goals();
        round.follow_policies();
        if round.settings.enabled {
            let slots = RESIZES_MAX.max(nodes / 2).saturating_sub(self.resizes.len());
            round.resize(&self.rates, &paused, slots);
            round.rebalance();
        }
        self.resizes.extend(round.actions.iter().filter_map(resized));
        round.actions
    }

    /// Takes the usage for the next rounds. Without it, nodes are balanced by counts only.
    pub fn on_usage(&mut self, mut usage: ClusterUsage) {
        for (id, new) in &mut usage.shards {
            let Some(old) = self.usage.shards.get(id) else { continue };
            // A new leader has yet to count.
            let bytes = new.bytes.or(old.bytes);
            let has_dipped = self.moved_at.contains_key(id) && new.load() < old.load();
            if has_dipped {
                *new = *old;
            }
            new.bytes = bytes;
        }
        self.usage = usage;
    }

    /// A split or merge has ended.
    pub fn on_resized<E>(&mut self, now: Time, action: &Action, result: &Result<(), E>) {
        let Some(shards @ [_, shard]) = resized(action) else { return };
        self.resizes.retain(|it| *it != shards);
        let before = self.backoffs.remove(&shard);
        if result.is_err() {
            let pause = before.map_or(BACKOFF_MIN, |(_, pause)| BACKOFF_MAX.min(2 * pause));
            self.backoffs.insert(shard, (now, pause));
        }
    }
}

fn resized(action: &Action) -> Option<[ShardId; 2]> {
    match action {
        Action::Split { shard, .. } => Some([shard.shard; 2]),
        Action::Merge { left, right } => Some([*left, right.shard]),
        _ => None,
    }
}

/// Marks nodes as lost, and as back. The mark is in the catalog, so a new planner need not wait
/// again.
fn track_nodes(round: &mut Round<'_>) {
    for (&id, node) in &round.view.nodes {
        let is_up = round.view.is_up(id);
        let time =
            round.timers.observe(if is_up { Condition::Up(id) } else { Condition::Down(id) });
        let is_lost = !is_up && (node.policy.is_lost || time >= round.settings.replace_after);
        let planned = plan::balance::update_node(round.view.catalog, id, |it| it.is_lost = is_lost);
        round.actions.extend(planned.ok().flatten().map(Action::Commit));
    }
}
