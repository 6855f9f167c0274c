//! The fault that outlasts all others, and the checks that it stops no shard and spoils no time.

use std::time::Duration;

use atoll_base::{NodeId, ShardId, Time};
use atoll_cluster::{Protocol, RequestBody};
use atoll_state_machine::{Command, Op, TIME_AHEAD_MAX_MS, TxnOp};

use super::{SimNode, World, index};
use crate::check::availability::{Availability, Group, is_blocked};
use crate::check::{Violation, require};
use crate::clock::NodeClock;
use crate::faults::{Fault, Target};

/// A shard that can serve does so within this many election timeouts, plus [`SERVE_MARGIN`].
const SERVE_TIMEOUTS: u32 = 20;
const SERVE_MARGIN: Duration = Duration::from_secs(10);
/// How far a shard's time may be ahead while clocks are good, or can be found out.
const AHEAD_MAX_MS: u64 = 5_000;

/// The fault that stays until every shard has shown that it serves beside it.
pub(super) struct Lasting {
    pub(super) node: NodeId,
    pub(super) fault: Fault,
}

impl World {
    pub(super) fn begin_lasting_fault(&mut self, node: NodeId, fault: Fault) {
        self.observer.availability.on_failure();
        self.lasting = Some(Lasting { node, fault });
        self.keep_lasting_fault();
    }

    /// Applies the lasting fault again, because the end of another one may have ended it.
    pub(super) fn keep_lasting_fault(&mut self) {
        let Some(Lasting { node, fault }) = &self.lasting else { return };
        let i = index(*node);
        match *fault {
            Fault::Isolate { clients, .. } => self.isolate(Target::Node(i), clients),
            Fault::DiskHang { .. } => self.nodes[i].is_disk_hanging = true,
            Fault::WrongClock { by_ms, .. } => self.set_clocks(Some(*node), by_ms),
            _ => self.crash(i),
        }
    }

    /// Whether the node must not start again.
    pub(super) fn is_dead(&self, node: NodeId) -> bool {
        let is_crash = |it: &Lasting| it.node == node && matches!(it.fault, Fault::Crash { .. });
        self.lasting.as_ref().is_some_and(is_crash)
    }

    /// Makes the clock of one node wrong and all others right, or makes all wrong.
    pub(super) fn set_clocks(&mut self, node: Option<NodeId>, by_ms: i64) {
        self.is_time_unknown |= node.is_none() && by_ms > 0;
        for it in &mut self.nodes {
            it.clock.set_error(if node.is_none_or(|node| node == it.id) { by_ms } else { 0 });
        }
    }

    /// When the shards must have served beside the lasting fault, if all other faults end now.
    pub(super) fn serve_deadline(&self) -> Time {
        let timeout = self.shell.settings.0.election_timeout_min;
        self.fabric.now().after(timeout * SERVE_TIMEOUTS + SERVE_MARGIN)
    }

    /// Describes a shard that has yet to serve beside the lasting fault, and probes all such shards.
    pub(super) fn unavailable_shard(&mut self) -> Option<String> {
        let has_failed = |it: &&Lasting| !matches!(it.fault, Fault::WrongClock { .. });
        let failed = self.lasting.as_ref().filter(has_failed).map(|it| it.node);
        let (catalog, checker) = (&self.observer.catalog, &self.observer.availability);
        let healthy = || self.nodes.iter().filter(|it| Some(it.id) != failed);
        let group = |shard: ShardId, has_catalog: bool| {
            let cores = healthy().flat_map(SimNode::lanes).filter_map(|lane| lane.core(shard));
            let descriptor = catalog.live_shard(shard).filter(|_| has_catalog);
            let members = descriptor.into_iter().flat_map(|it| &it.members);
            let described = members.map(|it| it.node).filter(|it| Some(*it) != failed).collect();
            Group { shard, cores: cores.collect(), described, in_sync: catalog.in_sync(shard) }
        };
        // The simulator's clients, and so its controller, have no seeds: they look for the catalog only
        // on the nodes that its descriptor names. Shard 1 itself must serve in any case.
        let is_found = self.shell.members(ShardId::SYSTEM).iter().any(|it| Some(*it) != failed);
        let has_catalog = is_found && checker.must_serve(&group(ShardId::SYSTEM, true));
        let strict = catalog.descriptors().filter(|d| !d.dropped);
        let strict = strict.filter(|d| d.protocol != Protocol::Leaderless);
        // Only the catalog replaces a primary, or opens a shard that a merge has closed.
        let due =
            strict.filter(|d| has_catalog || d.protocol == Protocol::Raft && d.merge.is_none());
        let due: Vec<_> = due
            .map(|d| d.shard)
            .filter(|it| checker.must_serve(&group(*it, has_catalog)))
            .collect();
        let statuses = healthy().flat_map(SimNode::lanes).flat_map(|lane| lane.statuses());
        let blocked = statuses
            .filter(|it| has_catalog && due.contains(&it.shard))
            .find(|it| is_blocked(it, catalog));
        let silent: Vec<_> = due.into_iter().filter(|it| !checker.has_served(*it)).collect();
        for node in self.nodes.iter_mut().filter(|it| Some(it.id) != failed) {
            for &shard in &silent {
                if node.lanes().any(|lane| lane.leads(shard)) {
                    let write = Command::anonymous(Op::Txn(TxnOp::default()));
                    let probe = (Availability::CALLER, shard.0, RequestBody::Command(write));
                    node.request_as(probe, shard, &mut self.fabric);
                }
            }
        }
        let silent = silent.first().map(|shard| format!("shard {shard} takes no write"));
        silent.or(blocked.map(|it| format!("shard {} waits for {}", it.shard, it.waits_for)))
    }

    /// HEALTH-3: one wrong clock moves the time of no shard ahead, unless its node could not know.
    pub(super) fn check_times(&mut self) -> Result<(), Violation> {
        let now = self.fabric.now();
        let limit = NodeClock::exact().wall(now).0 + AHEAD_MAX_MS;
        let is_misled = |it: &SimNode| it.trusts_own_clock() && it.time(now).0 > limit;
        self.is_time_unknown |= self.nodes.iter().any(is_misled);
        let ahead = self.shard_ahead(AHEAD_MAX_MS).filter(|_| !self.is_time_unknown);
        require(ahead.is_none(), "time", || ahead.unwrap_or_default())
    }

    /// Describes a shard whose time a leader has yet to correct.
    pub(super) fn uncorrected_shard(&self) -> Option<String> {
        self.shard_ahead(TIME_AHEAD_MAX_MS + AHEAD_MAX_MS)
    }

    /// Only runs with half failures have clocks that are otherwise good.
    fn shard_ahead(&self, most_ms: u64) -> Option<String> {
        let truth = NodeClock::exact().wall(self.fabric.now());
        let nodes = self.nodes.iter().filter(|_| self.shell.mix.has_half_failures);
        nodes.flat_map(SimNode::lanes).find_map(|lane| {
            lane.conditions().find_map(|(shard, ..)| {
                let ahead = lane.state_machine(shard)?.time().0.saturating_sub(truth.0);
                (ahead > most_ms).then(|| format!("the time of shard {shard} is {ahead} ms ahead"))
            })
        })
    }
}
