//! The busiest shards, and why each stays where it is.

use std::cmp::Reverse;

use atoll_base::{NodeId, ShardId};
use atoll_cluster::catalog::Catalog;
use atoll_cluster::catalog::balance::Pin;
use atoll_cluster::catalog::rebalance::Metric;
use atoll_cluster::descriptor::{Descriptor, voters};
use atoll_cluster::plan;
use atoll_cluster::report::Reports;
use atoll_cluster::usage::{ClusterUsage, ShardUsage};

use super::gauge::BAND;
use super::hotspots::REST_FACTOR;
use super::resize::OVERSIZED_DIVISOR;
use super::view::View;

/// A shard that has load.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct HotShard {
    /// Its id.
    pub shard: ShardId,
    /// The name of its keyspace.
    pub keyspace: String,
    /// Its rates and size.
    pub usage: ShardUsage,
    /// What the balancer does about it, or why it does nothing.
    pub reason: String,
}

/// The `count` shards with the most load, busiest first. The catalog is left out.
#[must_use]
pub fn hot_shards(
    catalog: &Catalog,
    reports: &Reports,
    usage: &ClusterUsage,
    count: usize,
) -> Vec<HotShard> {
    let view = View::with_usage(catalog, reports, usage);
    let mut shards: Vec<_> = usage.shards.iter().collect();
    shards.retain(|(id, it)| it.load() > 0 && **id != ShardId::SYSTEM);
    shards.sort_by_key(|(_, it)| Reverse(it.load()));
    let describe = |(&shard, &usage): (&ShardId, &ShardUsage)| {
        let descriptor = catalog.live_shard(shard)?;
        let keyspace = catalog.keyspace_name(descriptor.keyspace)?.to_owned();
        let reason = reason(&view, descriptor, &keyspace)?;
        Some(HotShard { shard, keyspace, usage, reason })
    };
    shards.into_iter().filter_map(describe).take(count).collect()
}

fn reason(view: &View<'_>, shard: &Descriptor, keyspace: &str) -> Option<String> {
    let (records, id) = (view.catalog.balance(), shard.shard);
    let settings = records.settings();
    let gauge = |node: &NodeId| view.gauge(*node, Metric::Load);
    let busiest = voters(shard).max_by(|a, b| gauge(a).ratio().total_cmp(&gauge(b).ratio()))?;
    let step = records.steps.get(id.0).filter(|it| it.has_moved).and_then(|it| it.reason());
    let why = if records.move_of(id).is_some() || view.is_resizing(shard) {
        return Some("is moving, splitting or merging".to_owned());
    } else if gauge(&busiest).ratio() <= BAND {
        return Some(format!("its nodes have at most {BAND} times the mean load"));
    } else if !gauge(&busiest).is_above(BAND) {
        format!("that is under rebalance-load, {} per lane", settings.rebalance_load)
    } else if !settings.enabled {
        "balancing is off".to_owned()
    } else if records.shard(id).pin != Pin::None {
        "the shard is pinned".to_owned()
    } else if !view.is_healthy(shard) {
        "a replica is down or catching up".to_owned()
    } else if view.is_oversized(shard) {
        if !plan::can_split(keyspace, shard.protocol)
            || !records.keyspace(shard.keyspace).auto_split
        {
            "the shard would overload any node, and its keyspace does not split".to_owned()
        } else if view.leader(shard).is_some_and(|it| it.load_key.is_some()) {
            let rate = settings.split_load / OVERSIZED_DIVISOR;
            format!("the shard would overload any node; it splits above {rate} requests/s")
        } else {
            "no split would help: one key or stream, or keys in order, have the load".to_owned()
        }
    } else if let Some(step) = step {
        let rest = settings.rebalance_after.saturating_mul(REST_FACTOR);
        format!("the shard has moved ({step}) and rests for {rest:?}")
    } else {
        let after = settings.rebalance_after;
        format!("shards leave it after {after:?}, if their zones allow a node that has room")
    };
    Some(format!("node {busiest} has {:.1} times the mean load; {why}", gauge(&busiest).ratio()))
}
