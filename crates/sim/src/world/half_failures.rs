//! The fault that outlasts all others, and the checks that it stops no shard and spoils no time.

use std::time::Duration;

use atoll_base::{NodeId, Role, ShardId, cov_mark};
use atoll_cluster::{Catalog, Descriptor, Merge, Protocol, ReplicaStatus};
use atoll_node::Lane;

use super::{SimNode, World, index};
use crate::check::availability::{Group, Service, is_blocked};
use crate::check::{Violation, require};
use crate::client::prober::Prober;
use crate::faults::{Fault, Target};

/// A shard that can serve does so within this many election timeouts, plus [`SERVE_MARGIN`].
const SERVE_TIMEOUTS: u32 = 20;
const SERVE_MARGIN: Duration = Duration::from_secs(10);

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

    /// From now on the shards must serve. An outage may last `extra` longer than usual.
    pub(super) fn expect_service(&mut self, extra: Duration) {
        let timeout = self.shell.settings.0.election_timeout_min;
        let (now, bound) = (self.fabric.now(), timeout * SERVE_TIMEOUTS + SERVE_MARGIN + extra);
        self.service = Service::new(now, bound);
        self.phase_ends = now.after(bound);
        self.agents.prober.iter_mut().for_each(Prober::stop);
    }

    /// Probes the shards that must serve. Returns whether they have done so for long enough.
    pub(super) fn has_served_throughout(&mut self) -> Result<bool, Violation> {
        let now = self.fabric.now();
        // A client reads the catalog from a node that it reaches.
        let views = self.working_nodes().filter_map(|node| Some(&node.running.as_ref()?.view));
        let view = views.max_by_key(|it| it.revision()).filter(|it| it.revision().0 > 0);
        // Nodes that restart while the catalog has no leader may have an older one. A client keeps its
        // map then.
        let (read, newest) = (&*self.record.catalog, &self.observer.catalog);
        let has_all =
            |map: &&Catalog| newest.keyspaces().all(|it| map.keyspace_name(it.id).is_some());
        let readable = view.into_iter().chain([read]).find(has_all);
        if readable.is_none() {
            // Allowed by docs/design/sharding.md: "A client must then have learned of their keyspace
            // before, or reach a node that knows it."
            atoll_base::cov_mark!("exempt: no reachable node knew a keyspace");
        }
        let catalog = readable.unwrap_or(newest).clone();
        let (due, blocked) = self.shards_that_must_serve(&catalog);
        let (agents, mut ctx) = self.ctx();
        let prober = agents.prober.as_mut().expect("a world with phases has a prober");
        prober.probe(&due, catalog, &mut ctx);
        let served = prober.take_served();
        let due = due.iter().map(|it| it.shard).collect();
        let has_served = self.service.check(now, &due, &served)?;
        let awaited = blocked.or_else(|| self.missing_ttl_write());
        match awaited.filter(|_| has_served) {
            Some(what) => require(now < self.phase_ends, "availability", || what).map(|()| false),
            None => Ok(has_served),
        }
    }

    /// The node that the lasting fault keeps from serving.
    fn failed_node(&self) -> Option<NodeId> {
        let has_failed = |it: &&Lasting| !matches!(it.fault, Fault::WrongClock { .. });
        self.lasting.as_ref().filter(has_failed).map(|it| it.node)
    }

    fn working_nodes(&self) -> impl Iterator<Item = &SimNode> {
        let failed = self.failed_node();
        self.nodes.iter().filter(move |it| Some(it.id) != failed)
    }

    /// Also describes one of these shards whose leader waits for the failed node without a reason.
    fn shards_that_must_serve(&self, client_map: &Catalog) -> (Vec<Descriptor>, Option<String>) {
        let failed = self.failed_node();
        let (catalog, checker) = (&self.observer.catalog, &self.observer.availability);
        let lanes = || self.working_nodes().flat_map(SimNode::lanes);
        let group = |shard: ShardId, has_catalog: bool| {
            let cores = lanes().filter_map(|lane| lane.core(shard));
            // Allowed by docs/design/membership.md: "A new member counts only once it has created its replica, which needs the catalog"
            let descriptor = catalog.live_shard(shard).filter(|_| has_catalog);
            let members = descriptor.into_iter().flat_map(|it| &it.members);
            let described = members.map(|it| it.node).filter(|it| Some(*it) != failed).collect();
            let committed = self.observer.logs.committed_membership(shard);
            Group {
                shard,
                cores: cores.collect(),
                described,
                in_sync: catalog.in_sync(shard),
                committed,
            }
        };
        let has_catalog = checker.must_serve(&group(ShardId::SYSTEM, true));
        let statuses: Vec<ReplicaStatus> = lanes().flat_map(Lane::statuses).collect();
        let must_serve = |shard: &&Descriptor| match shard.protocol {
            Protocol::Leaderless => statuses.iter().any(|it| can_serve_alone(it, shard)),
            _ if has_catalog => checker.must_serve(&group(shard.shard, true)),
            // The nodes that work may not have learned of the end of a merge.
            _ if is_merging(shard)
                || client_map.live_shard(shard.shard).is_some_and(is_merging) =>
            {
                // Allowed by docs/design/sharding.md: "the keys of a closed shard stay unavailable"
                cov_mark!("exempt: a merge waits for the catalog");
                false
            }
            _ if has_missed_reshape(client_map, shard.shard, &statuses) => {
                // Allowed by docs/design/sharding.md: "nothing, because only the catalog tells where the keys are"
                cov_mark!("exempt: no reachable node knew a split or a merge");
                false
            }
            Protocol::Raft => checker.must_serve(&group(shard.shard, false)),
            Protocol::PrimaryBackup => group(shard.shard, false).must_serve_without_catalog(),
        };
        let shards = catalog.descriptors().filter(|it| !it.dropped);
        let due: Vec<Descriptor> = shards.filter(must_serve).cloned().collect();
        let is_due = |it: &&ReplicaStatus| due.iter().any(|due| due.shard == it.shard);
        let blocked =
            statuses.iter().filter(is_due).find(|it| has_catalog && is_blocked(it, catalog));
        let blocked = blocked.map(|it| format!("shard {} waits for {}", it.shard, it.waits_for));
        (due, blocked)
    }
}

fn is_merging(shard: &Descriptor) -> bool {
    matches!(shard.merge, Some(Merge::Closing { .. } | Merge::Absorbing { .. }))
}

/// Whether the map is from before a split or a merge that the shard has applied. A replica whose
/// descriptor is as old as the map still serves the keys that it holds.
fn has_missed_reshape(map: &Catalog, shard: ShardId, statuses: &[ReplicaStatus]) -> bool {
    let mut replicas = statuses.iter().filter(|it| it.shard == shard);
    let known = map.live_shard(shard);
    replicas.any(|it| known.is_none_or(|known| known.epoch < it.shape_epoch.min(it.epoch)))
}

/// Whether this is a replica of the leaderless shard that has its data, and is a voter.
fn can_serve_alone(status: &ReplicaStatus, shard: &Descriptor) -> bool {
    status.shard == shard.shard
        && shard.role_of(status.node) == Some(Role::Voter)
        && status.state().is_intact()
}
