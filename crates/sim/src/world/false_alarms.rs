//! The last phase of some runs: disks are slow and clocks step in ways that do no harm, and the
//! safeguards against slow disks and wrong clocks must do none either.
//!
//! The workloads have ended, so some nodes are idle and have no recent sync to compare with. After
//! every shard has served for a while, a node dies, and the shards must serve beside that too.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_api::TimeDispute;
use atoll_base::{NodeId, Rng, ShardId, cov_mark};
use atoll_node::RaftSettings;
use atoll_replica::DiskState;

use super::{SimNode, World};
use crate::check::availability::Availability;
use crate::check::false_alarm::FalseAlarm;
use crate::check::{Violation, require};
use crate::faults::{Damage, Fault, Target};

/// A shard serves within this many syncs, besides the time that it may take with quick disks.
const SERVE_SYNCS: u32 = 40;
/// How long a sync takes if all disks are slow.
const EQUAL_SYNCS_MS: [u64; 6] = [150, 400, 700, 700, 1_500, 6_000];
/// A follower stores one window of entries for each sync. The smallest simulated windows, which no
/// server has, hold one entry, and with syncs of seconds a shard is then overloaded.
const WINDOW_BYTES_MIN: usize = 4 << 10;
/// A sync of a single slow disk takes at least this long, so that the node reports it.
const SLOW_MIN: Duration = Duration::from_millis(110);
/// The inspections between two steps of a clock.
const STEP_EVERY: u64 = 7;
/// After this long, each node has reacted to a change of a clock.
const CLOCK_REACTION_MAX: Duration = Duration::from_secs(8);

impl World {
    pub(super) fn begin_false_alarm(&mut self) -> FalseAlarm {
        let nodes: Vec<NodeId> = self.nodes.iter().map(|it| it.id).collect();
        let (node, sync_time) = slow_disks(&mut self.rng, &nodes, &self.shell.settings.0);
        self.fabric.trace_line(format_args!("false alarm: syncs of {sync_time:?} on {node:?}"));
        let alarm = FalseAlarm {
            node,
            sync_time,
            healthy: self.nodes_with_healthy_disks(),
            with_backup: self.shards_with_backup(),
            was_time_settled: self.is_time_settled(),
        };
        for it in self.nodes.iter_mut().filter(|it| node.is_none_or(|node| node == it.id)) {
            it.disk_stall = sync_time;
        }
        // A new primary that hears late of its appointment is silent, which is a real fault.
        self.shell.has_catalog_watches = true;
        self.observer.availability = Availability::default();
        self.expect_service(sync_time * SERVE_SYNCS);
        alarm
    }

    /// Checks the service. Returns whether the phase is over.
    pub(super) fn check_false_alarm(&mut self, alarm: &FalseAlarm) -> Result<bool, Violation> {
        if self.lasting.is_none() {
            self.check_verdicts(alarm)?;
            if alarm.was_time_settled {
                self.step_clocks()?;
            }
        }
        if !self.has_served_throughout()? {
            return Ok(false);
        }
        if self.lasting.is_some() {
            cov_mark!("all shards served beside slow disks and a dead node");
            return Ok(true);
        }
        let target = self.rng.below(self.nodes.len() as u64) as usize;
        let node = self.nodes[target].id;
        let death = Fault::Crash { target: Target::Node(target), damage: Damage::None };
        self.fabric.trace_line(format_args!("false alarm: node {node} dies"));
        self.begin_lasting_fault(node, death);
        self.expect_service(alarm.sync_time * SERVE_SYNCS);
        Ok(false)
    }

    /// HEALTH-2 and HEALTH-5.
    fn check_verdicts(&self, alarm: &FalseAlarm) -> Result<(), Violation> {
        let healthy = self.nodes_with_healthy_disks();
        let judged = alarm.healthy.difference(&healthy).find(|it| Some(**it) != alarm.node);
        require(judged.is_none(), "false alarm", || {
            format!("node {judged:?} reports a fault of its disk beside {alarm:?}")
        })?;
        let with_backup = self.shards_with_backup();
        let mut weakened = alarm.with_backup.difference(&with_backup);
        let weakened = weakened.find(|it| self.observer.catalog.live_shard(**it).is_some());
        require(weakened.is_none(), "false alarm", || {
            format!("shard {weakened:?} has lost its last backup beside {alarm:?}")
        })
    }

    fn is_time_settled(&self) -> bool {
        let time = &self.record.time;
        let have_reacted = self.fabric.now() >= time.changed_at.after(CLOCK_REACTION_MAX);
        (time.first_change.is_none() || have_reacted) && self.node_that_doubts_the_time().is_none()
    }

    /// Checks that the steps so far have raised no alarm, and makes those that are due.
    fn step_clocks(&mut self) -> Result<(), Violation> {
        let doubting = self.node_that_doubts_the_time();
        for node in &mut self.nodes {
            if (self.inspections + node.id.0).is_multiple_of(STEP_EVERY) {
                node.clock.step_within_tolerance();
            }
        }
        require(doubting.is_none(), "false alarm", || {
            format!("clocks within the tolerance make node {doubting:?} doubt the time")
        })
    }

    /// A node that lets TTLs or reads of the past wait, or hands its leaderships over, because of clocks.
    fn node_that_doubts_the_time(&self) -> Option<NodeId> {
        let is_sure = |node: &SimNode| {
            let health = node.running.as_ref().map(|running| running.monitor.health());
            node.reading(self.fabric.now()).dispute == TimeDispute::default()
                && health.is_some_and(|it| it.time.is_trusted() && !it.of(node.id).has_wrong_clock)
        };
        self.nodes.iter().find(|node| !is_sure(node)).map(|node| node.id)
    }

    fn nodes_with_healthy_disks(&self) -> BTreeSet<NodeId> {
        let is_healthy = |node: &&SimNode| {
            let health = node.running.as_ref().map(|running| running.monitor.health());
            health.is_some_and(|it| it.of(node.id).disk == DiskState::Healthy)
        };
        self.nodes.iter().filter(is_healthy).map(|node| node.id).collect()
    }

    fn shards_with_backup(&self) -> BTreeSet<ShardId> {
        let catalog = &self.observer.catalog;
        let has_backup = |it: &ShardId| catalog.in_sync(*it).is_some_and(|it| it.nodes.len() > 1);
        catalog.descriptors().map(|it| it.shard).filter(has_backup).collect()
    }
}

/// Draws the node whose disk is slow, or none for all, and the time of a sync. A single disk stays
/// quick enough not to count as hanging.
fn slow_disks(
    rng: &mut Rng,
    nodes: &[NodeId],
    settings: &RaftSettings,
) -> (Option<NodeId>, Duration) {
    let slow_max = settings.election_timeout_min * 3 / 2;
    if slow_max > SLOW_MIN && rng.chance(1, 2) {
        let millis = rng.range(SLOW_MIN.as_millis() as u64, slow_max.as_millis() as u64 + 1);
        return (rng.pick(nodes).copied(), Duration::from_millis(millis));
    }
    let window_bytes = settings.append_bytes_max.saturating_mul(settings.inflight_messages_max);
    let choices =
        if window_bytes < WINDOW_BYTES_MIN { &EQUAL_SYNCS_MS[..2] } else { &EQUAL_SYNCS_MS };
    (None, Duration::from_millis(*rng.pick(choices).expect("not empty")))
}
