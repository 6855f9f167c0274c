//! The run of [`crate::catch_up`].

use std::time::Duration;

use atoll_base::{NodeId, Rng, ShardId};
use atoll_cluster::catalog::region::Region;
use atoll_cluster::plan;
use atoll_node::Lane;

use super::{FOUNDERS, LargeCluster, index};
use crate::catch_up::{ReturnCost, ReturnOptions};
use crate::check::{Violation, require};
use crate::network::{Distances, Place};
use crate::scale::ScaleOptions;
use crate::shell::Shell;
use crate::slow_move::MoveOptions;

const CHECKER: &str = "catch-up";
const RETURNING: NodeId = NodeId(3);
const SHARDS: usize = 4;
const SHARD_BYTES: u64 = 600_000;
const LINK_BYTES_PER_SECOND: u64 = 500_000;
const VALUE_BYTES: usize = 4_000;
/// Puts per second that take a third of a link, and more than both links.
const RATE: u64 = 40;
const OVERLOAD_RATE: u64 = 300;
const AWAY_FOR: Duration = Duration::from_secs(8);
const STEP: Duration = Duration::from_millis(250);
const BOUND: Duration = Duration::from_secs(120);

/// Makes the limits of logs as small as the shards are.
pub(super) fn shrink_limits(shell: &mut Shell, keeps_log: bool) {
    (shell.shape.log.segment_bytes, shell.shape.log.record_bytes_max) = (64 << 10, 48 << 10);
    shell.mix.log_budget = if keeps_log { 32 } else { 0 };
    let (raft, limits, maintenance) = &mut shell.settings;
    (raft.append_bytes_max, raft.inflight_bytes_max) = (8 << 10, 32 << 10);
    raft.tail_bytes_max = 64 << 10;
    (limits.entry_bytes_max, limits.snapshot_chunk_bytes) = (8 << 10, 16 << 10);
    (limits.catch_up_bytes, limits.write_weight) = (128 << 10, 16);
    (maintenance.persist_interval, maintenance.log_keep_entries) = (STEP, 1_000);
}

/// A new leader often hears from the returning node before it hears from its other follower.
fn distances() -> Distances {
    let regions = ["a", "b", "c"].map(|it| it.parse::<Region>().expect("a valid name"));
    let mut distances = Distances::default();
    for (node, region) in (1..).zip(&regions) {
        distances.locate(Place::Node(NodeId(node)), region.clone());
    }
    let [a, b, returning] = &regions;
    distances.connect(a, b, Duration::from_millis(30));
    for other in [a, b] {
        distances.connect(other, returning, Duration::from_millis(2));
        distances.limit(other, returning, LINK_BYTES_PER_SECOND);
    }
    distances
}

impl LargeCluster {
    pub(crate) fn return_node(options: &ReturnOptions) -> Result<ReturnCost, Violation> {
        let scale = ScaleOptions { seed: options.seed, ..ScaleOptions::new(FOUNDERS, 1) };
        let mut this =
            Self::start_with(&scale, FOUNDERS, |shell| shrink_limits(shell, options.keeps_log))?;
        let mut contents = MoveOptions::new(SHARD_BYTES, LINK_BYTES_PER_SECOND);
        contents.protocol = options.protocol;
        let shards = (0..SHARDS).map(|it| this.create_filled(&format!("busy{it}"), &contents));
        let shards = shards.collect::<Result<Vec<_>, _>>()?;
        for shard in &shards {
            this.change(|it| plan::members::prefer(it, *shard, NodeId(1)))?;
        }
        this.world.fabric.network.use_distances(distances());
        let load = this.load().0;
        (load.shards, load.value) = (shards.clone(), vec![7; VALUE_BYTES].into());
        load.calls_max = 16;
        this.write_while_away()?;
        let (load, mut ctx) = this.load();
        load.run_at(if options.is_overloaded { OVERLOAD_RATE } else { RATE }, &mut ctx);
        this.world.boot(index(RETURNING));
        let cost = this.catch_up(options, &shards)?;
        this.verify().map(|()| cost)
    }

    fn write_while_away(&mut self) -> Result<(), Violation> {
        self.world.crash(index(RETURNING));
        self.run_for(Duration::from_secs(4))?;
        let (load, mut ctx) = self.load();
        load.run_at(RATE, &mut ctx);
        self.run_for(AWAY_FOR)?;
        let longest = self.load().0.latency_max;
        require(longest < STEP, CHECKER, || format!("CATCH-UP-3: a put took {longest:?}"))
    }

    fn catch_up(
        &mut self,
        options: &ReturnOptions,
        shards: &[ShardId],
    ) -> Result<ReturnCost, Violation> {
        let (missed, mut rng) = (self.load().0.puts, Rng::new(options.seed));
        let (began, before) = (self.world.fabric.now(), self.world.fabric.limited_bytes);
        loop {
            let wanted: Vec<_> =
                shards.iter().map(|it| (*it, self.progress(NodeId(1), *it))).collect();
            self.run_for(STEP)?;
            let behind = wanted.into_iter().filter(|(it, at)| self.progress(RETURNING, *it) < *at);
            let behind: Vec<_> = behind.map(|(shard, _)| shard).collect();
            let cost = ReturnCost {
                duration: self.world.fabric.now().since(began),
                bytes: self.world.fabric.limited_bytes - before,
                chunk_bytes: self.world.fabric.chunk_bytes,
                puts: self.load().0.puts - missed,
            };
            self.check_cost(options, shards, cost, missed)?;
            let Some(&shard) = rng.pick(&behind) else { return Ok(cost) };
            if rng.chance(1, 3) {
                let leads = self.world.nodes[0].lanes().any(|it| it.leads(shard));
                let leader = NodeId(if leads { 2 } else { 1 });
                self.change(|it| plan::members::prefer(it, shard, leader))?;
            }
        }
    }

    fn check_cost(
        &self,
        options: &ReturnOptions,
        shards: &[ShardId],
        cost: ReturnCost,
        missed: u64,
    ) -> Result<(), Violation> {
        let lanes = || self.world.nodes[index(RETURNING)].lanes();
        let cores = shards.iter().filter_map(|shard| lanes().find_map(|it| it.core(*shard)));
        let snapshots: Vec<_> = cores.map(|it| it.counters().snapshots_installed).collect();
        let copies = u64::from(!options.keeps_log);
        let lacked =
            copies * SHARDS as u64 * SHARD_BYTES + (missed + cost.puts) * VALUE_BYTES as u64;
        let is_once = snapshots.iter().all(|it| *it <= copies) && cost.bytes <= lacked * 5 / 4;
        require(is_once && cost.duration < BOUND, CHECKER, || {
            format!("CATCH-UP-1: {snapshots:?} snapshots and {cost:?} for {lacked} bytes")
        })?;
        for node in &self.world.nodes {
            let large = node.lanes().flat_map(Lane::catch_ups).filter(|it| {
                it.needs_snapshot
                    && it.done_bytes > 0
                    && !it.is_waiting
                    && it.left_bytes > Some(SHARD_BYTES / 2)
            });
            let large: Vec<_> = large.collect();
            require(large.len() <= 1, CHECKER, || format!("CATCH-UP-2: {large:?}"))?;
        }
        Ok(())
    }
}
