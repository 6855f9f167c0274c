//! The leaderless shard of a run: faults that react to its state, and its final checks.
//!
//! Besides the scheduled faults, replicas lose power while they merge a snapshot, lose their log or
//! their engine, and learn late that they were removed. When the faults end, all replicas must
//! converge, serve quorums and quiesce.

use std::time::Duration;

use atoll_base::{NodeId, VersionVector};
use atoll_cluster::{Descriptor, ReplicaStatus, ReportedState};
use atoll_node::Input;
use atoll_raft::Role;
use atoll_storage::MemDisk;

use super::{World, index};
use crate::check::Violation;
use crate::faults::{Damage, Fault, FaultKind, Reach, Target};
use crate::mix::Focus;
use crate::network::Place;

/// Inspections without a message, after which the replicas count as idle.
const QUIET_INSPECTIONS: u64 = 20;
/// The deletion of an expired version may take so many inspections.
const EXPIRY_INSPECTIONS: usize = 20;

impl World {
    /// Compares the rows of the running replicas, and returns their version vectors.
    pub(super) fn leaderless_vectors(&mut self) -> Result<Vec<VersionVector>, Violation> {
        let observer = &mut self.observer.leaderless;
        let lanes = self.nodes.iter().flat_map(|node| node.lanes());
        let digests = lanes.filter_map(|lane| lane.leaderless_digest(observer.shard?));
        let mut vectors = Vec::new();
        for digest in digests {
            let (has, digest) = digest.map_err(|error| Violation::new("engine", error))?;
            observer.checker.holds(&has, digest)?;
            vectors.push(has);
        }
        Ok(vectors)
    }

    /// Notes the time of each node, and passes the ends of TTLs to the checker of the true time.
    pub(super) fn follow_leaderless_expiry(&mut self) {
        let now = self.fabric.now();
        let observer = &mut self.observer.leaderless;
        observer.recent_times.truncate(EXPIRY_INSPECTIONS);
        observer.recent_times.push_front(self.nodes.iter().map(|it| it.time(now)).collect());
        let time = &mut self.record.time;
        for (value, end) in observer.checker.ttl_ends.drain(..) {
            let Some(&(sent, ttl_ms)) = time.leaderless_ttls.get(&value) else { continue };
            time.check_end("a leaderless TTL", sent, ttl_ms, end.map_or(time.at(now), |it| it.0));
        }
    }

    /// May keep a node from learning that it was removed from the shard.
    pub(super) fn on_leaderless_removal(&mut self, node: NodeId) {
        if self.may_inject(FaultKind::Isolate) && self.rng.chance(1, 2) {
            self.withhold_catalog(node, 8_000);
        }
        if self.may_inject(FaultKind::Isolate) && self.rng.chance(1, 3) {
            let fault = Fault::Isolate { target: Target::Node(index(node)), clients: Reach::Open };
            self.inject_now(FaultKind::Isolate, fault);
        }
    }

    /// Sometimes injects a fault that suits the state of the replicas.
    pub(super) fn disrupt_leaderless(&mut self) {
        let Some(shard) = self.leaderless_shard().cloned() else { return };
        let is_healthy = self.unhealthy_replica(&shard).is_none();
        if let Some(node) = self.record.rebuilt.take_if(|_| is_healthy) {
            self.nodes[index(node)].has_lost_log = false;
        }
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        let node = self.rng.pick(&shard.members).expect("a shard has members").node;
        self.leak_descriptor(&shard);
        let is_merging = |id: &&NodeId| {
            self.nodes[index(**id)].lanes().any(|it| it.merges_snapshot(shard.shard))
        };
        let merging = ids.iter().find(is_merging).copied();
        match (self.rng.below(30), merging) {
            (0..8, Some(node)) if self.may_inject(FaultKind::Crash) => {
                self.crash_now(FaultKind::Crash, node, Damage::None);
                self.observer.leaderless.count("crashes in a merge");
            }
            (14.., _) if is_healthy && self.may_lose_disk(&shard, node) => self.lose_disk(node),
            (12, _) if self.may_inject(FaultKind::Isolate) => self.withhold_catalog(node, 2_000),
            (13, _) if self.may_inject(FaultKind::OneWay) => {
                // This fault ends all cuts.
                self.inject_now(FaultKind::OneWay, Fault::Partition { side: 0 });
                let links = ids.iter().flat_map(|from| ids.iter().map(move |to| (*from, *to)));
                for (from, to) in links.filter(|_| self.rng.chance(1, 4)) {
                    self.fabric.network.cut(Place::Node(from), Place::Node(to));
                }
            }
            _ => {}
        }
    }

    /// Passes the descriptor to some nodes, also across a partition: the link to a replica of the
    /// catalog may be the only one that works.
    fn leak_descriptor(&mut self, shard: &Descriptor) {
        let (is_on, now) = (self.may_inject(FaultKind::Partition), self.fabric.now());
        for node in self.nodes.iter_mut().filter(|it| is_on && it.uninformed_until <= now) {
            if self.rng.chance(1, 4) {
                node.learn_format(self.observer.catalog.format(), &mut self.fabric);
                node.give_all(|| Input::Catalog(vec![shard.clone()]), &mut self.fabric);
            }
        }
    }

    fn may_inject(&self, kind: FaultKind) -> bool {
        !self.is_healed() && self.shell.mix.reactions.contains(&kind)
    }

    pub(super) fn withhold_catalog(&mut self, node: NodeId, ms_max: u64) {
        let time = Duration::from_millis(self.rng.range(1_000, ms_max));
        self.nodes[index(node)].uninformed_until = self.fabric.now().after(time).min(self.healed);
    }

    fn crash_now(&mut self, kind: FaultKind, node: NodeId, damage: Damage) {
        self.inject_now(kind, Fault::Crash { target: Target::Node(index(node)), damage });
    }

    /// Whether every shard of the node has other copies to rebuild from.
    fn may_lose_disk(&self, shard: &Descriptor, node: NodeId) -> bool {
        let has_copies = shard.members.iter().filter(|m| m.role == Role::Voter).count() > 1;
        self.may_inject(FaultKind::LostStretch)
            && (has_copies && shard.role_of(node).is_some())
            // Allowed by docs/design/leaderless.md: "or loses its disks before the change of members is complete"
            && (self.shell.mix.focus == Focus::Any || !self.record.is_operating())
            && self.may_damage(node)
    }

    fn lose_disk(&mut self, node: NodeId) {
        self.record.rebuilt = Some(node);
        let has_entries = self.status(node).is_some_and(|it| it.applied_index.0 > 0);
        if has_entries && self.rng.chance(1, 2) {
            self.crash_now(FaultKind::Crash, node, Damage::LostEngine);
            return self.observer.leaderless.count("engines lost");
        }
        self.crash_now(FaultKind::LostStretch, node, Damage::None);
        self.fabric.trace_line(format_args!("n{node} loses its log"));
        let it = &mut self.nodes[index(node)];
        (it.disk, it.old_entry) = (MemDisk::new(self.rng.next_u64()), None);
        (it.is_damaged, it.has_lost_log) = (true, true);
        self.observer.leaderless.count("logs lost");
    }

    /// Describes what the shard has yet to do at the end of a run. Once it is idle, this checks its
    /// state and starts the final reads.
    pub(super) fn leaderless_laggard(&mut self) -> Option<String> {
        let shard = self.leaderless_shard()?.clone();
        let user = self.agents.leaderless_user.as_ref()?;
        if let Some(what) = self.unhealthy_replica(&shard) {
            return Some(what);
        }
        if self.observer.leaderless.quiet_inspections < QUIET_INSPECTIONS {
            return Some(format!("the replicas of shard {} do not quiesce", shard.shard));
        }
        if user.has_read_all() {
            return None;
        }
        match self.converged(&shard) {
            Ok(has) => {
                let (agents, mut ctx) = self.ctx();
                agents.leaderless_user.as_mut()?.read_all(&shard, &has, &mut ctx);
            }
            Err(violation) => self.record.note(Err(violation)),
        }
        Some(format!("shard {} is not read", shard.shard))
    }

    /// Checks the idle replicas, and returns the updates that all of them have.
    fn converged(&mut self, shard: &Descriptor) -> Result<VersionVector, Violation> {
        let mut vectors = self.leaderless_vectors()?;
        vectors.dedup();
        let differ = |all| Violation::new("convergence", format!("idle with {all:?}"));
        let [has] = <[_; 1]>::try_from(vectors).map_err(differ)?;
        let checker = &self.observer.leaderless.checker;
        checker.converged(&has)?;
        let voters = shard.members.iter().filter(|m| m.role == Role::Voter);
        let first = voters.map(|m| m.node).min().expect("a shard has voters");
        // The node's time may have jumped since then.
        let times = self.observer.leaderless.recent_times.iter().map(|all| all[index(first)]);
        checker.expired(&has, times.min().unwrap_or_default())?;
        Ok(has)
    }

    /// Describes a node that is down, or whose replica does not match the descriptor.
    fn unhealthy_replica(&self, shard: &Descriptor) -> Option<String> {
        self.nodes.iter().find_map(|node| {
            let status = self.status(node.id);
            let is_healthy = match (shard.role_of(node.id), &status) {
                (Some(role), Some(it)) => {
                    let wanted = if role == Role::Voter {
                        ReportedState::Leaderless
                    } else {
                        ReportedState::Learner
                    };
                    it.state() == wanted && it.epoch == shard.epoch && it.waits_for.is_empty()
                }
                (role, status) => role.is_none() && status.is_none() && node.running.is_some(),
            };
            (!is_healthy).then(|| format!("node {} has {status:?} for {shard:?}", node.id))
        })
    }

    fn leaderless_shard(&self) -> Option<&Descriptor> {
        self.observer.catalog.live_shard(self.observer.leaderless.shard?)
    }

    fn status(&self, node: NodeId) -> Option<ReplicaStatus> {
        let mut statuses = self.nodes[index(node)].lanes().flat_map(|lane| lane.statuses());
        statuses.find(|status| Some(status.shard) == self.observer.leaderless.shard)
    }
}
