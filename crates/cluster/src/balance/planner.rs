//! The planner: the order of the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::{ClusterFormat, ShardId, Time};

use super::report::Reports;
use super::round::{Action, Round};
use super::timers::{Condition, Rates, Timers};
use super::view::View;
use crate::catalog::Catalog;
use crate::plan;

/// Splits and merges in progress at once.
const RESIZES_MAX: usize = 4;
/// The pause after a split or merge has failed. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_secs(2);
const BACKOFF_MAX: Duration = Duration::from_secs(600);

/// Decides what the balancer does next.
#[derive(Default, Debug)]
pub struct Planner {
    etcd_keyspace: String,
    timers: Timers,
    rates: Rates,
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
        if catalog.format() < ClusterFormat::V2 {
            return Vec::new();
        }
        let view = View::new(catalog, reports);
        self.timers.begin_round(now);
        self.rates.update(now, &view);
        self.backoffs.retain(|_, (at, _)| now.since(*at) < 2 * BACKOFF_MAX);
        let paused = self.backoffs.iter().filter(|(_, (at, pause))| now.since(*at) < *pause);
        let paused: BTreeSet<ShardId> = paused.map(|(shard, _)| *shard).collect();
        let mut round = Round {
            view,
            settings: catalog.balance().settings(),
            timers: &mut self.timers,
            etcd_keyspace: &self.etcd_keyspace,
            taken: self.resizes.iter().flatten().copied().collect(),
            actions: plan::balance::delete_orphans(catalog)
                .map(Action::Commit)
                .into_iter()
                .collect(),
        };
        track_nodes(&mut round);
        round.continue_moves();
        round.retire_leftovers();
        round.evacuate();
        round.taken.extend(plan::operation::shards_in_use(catalog));
        if round.settings.enabled {
            round.repair();
            round.resize(&self.rates, &paused, RESIZES_MAX.saturating_sub(self.resizes.len()));
            round.rebalance();
        }
        self.resizes.extend(round.actions.iter().filter_map(resized));
        round.actions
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
