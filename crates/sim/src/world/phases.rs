//! The end of a run: faults stop, every shard must serve, clients finish and replicas catch up.

use std::time::Duration;

use atoll_base::{ClusterFormat, NodeId, ShardId, Time};
use atoll_cluster::{ReplicaStatus, ReportedState};
use atoll_raft::Role;

use super::node::SimNode;
use super::{
    CHECK_EVERY, COMPARE_EVERY, CheckLevel, INSPECT_INTERVAL, LIVENESS_BOUND, Phase, World,
};
use crate::check::liveness::Liveness;
use crate::check::{Violation, placement, require};
use crate::client::jobs::{Job, Then};
use crate::client::prober::Prober;
use crate::client::range_user::SCRATCH;
use crate::fabric::Event;
use crate::history::{Call, KeyNumber};
use crate::regions::Expected;

impl World {
    /// Ends all faults. A lasting one ends with the second call.
    pub(super) fn heal(&mut self) {
        self.fabric.trace_line(format_args!("faults stop"));
        self.set_clocks(None, 0);
        self.fabric.network.heal();
        self.fabric.network.use_profile(crate::network::NetworkProfile::CALM);
        self.shell.heal();
        let now = self.fabric.now();
        for i in 0..self.nodes.len() {
            let it = &mut self.nodes[i];
            it.paused_until = now;
            it.end_disk_stall();
            it.is_disk_hanging = false;
            it.disk.limit_capacity(u64::MAX);
            it.disk.cut_writes_short(0);
            it.disk.fail_syncs(0);
            if it.running.is_none() {
                self.boot(i);
            }
        }
        self.record.is_degraded = self.lasting.is_some();
        if self.lasting.is_some() {
            self.phase = Phase::Degraded;
            self.expect_service(Duration::ZERO);
            return self.keep_lasting_fault();
        }
        self.agents.prober.iter_mut().for_each(Prober::stop);
        let shards = self.shell.user_shards();
        self.phase = Phase::Liveness(Liveness::new(now, LIVENESS_BOUND, shards.iter().copied()));
        for shard in shards {
            let call = Call::Put(self.record.next_value());
            self.probe(shard, call);
        }
    }

    /// Sends one liveness probe to a shard.
    fn probe(&mut self, shard: ShardId, call: Call) {
        let (agents, mut ctx) = self.ctx();
        let Some(closer) = agents.closers.get_mut(&shard) else { return };
        let job = closer.operation(shard, KeyNumber(0), call, &mut ctx);
        let Job::Operation(number) = job.0 else { unreachable!("it is an operation") };
        closer.begin(shard, LIVENESS_BOUND, job, &mut ctx);
        self.probes.insert(shard, (number, call));
    }

    /// Whether the shard has served a write and then a read. Sends the next probe if not.
    fn has_served(&mut self, shard: ShardId) -> bool {
        let Some(&(number, call)) = self.probes.get(&shard) else { return true };
        if !self.agents.closers[&shard].is_idle() {
            return false;
        }
        match (self.record.history.is_done(number), call) {
            (true, Call::Get) => return true,
            (true, _) | (false, Call::Get) => self.probe(shard, Call::Get),
            (false, _) => {
                let call = Call::Put(self.record.next_value());
                self.probe(shard, call);
            }
        }
        false
    }

    /// Starts the final scan of a shard.
    fn look(&mut self, shard: ShardId, then: Then) {
        let (agents, mut ctx) = self.ctx();
        let Some(closer) = agents.closers.get_mut(&shard) else { return };
        let job: (Job, _) = closer.scan(shard, then, &mut ctx);
        closer.begin(shard, LIVENESS_BOUND, job, &mut ctx);
    }

    /// Inspects all nodes, and advances the phase when it is complete.
    pub(super) fn inspect(&mut self) -> Result<(), Violation> {
        self.inspections += 1;
        self.observer.leaderless.quiet_inspections += 1;
        self.fabric.queue.after(INSPECT_INTERVAL, Event::Inspect);
        self.record.has_upgraded_nodes =
            self.nodes.iter().all(|it| it.format == ClusterFormat::NEWEST);
        self.inspect_nodes(match self.inspections {
            _ if matches!(self.phase, Phase::Scrubbing) => CheckLevel::Glance,
            n if n.is_multiple_of(CHECK_EVERY) => CheckLevel::Check,
            n if n.is_multiple_of(COMPARE_EVERY) => CheckLevel::Compare,
            _ => CheckLevel::Glance,
        })?;
        let now = self.fabric.now();
        self.check_expectations()?;
        self.follow_leaderless_expiry();
        self.check_times()?;
        self.rescue()?;
        self.replays.follow(&self.nodes, now);
        match self.phase.clone() {
            Phase::Safety => self.disrupt_leaderless(),
            Phase::Degraded if self.has_served_throughout()? => {
                atoll_base::cov_mark!("all shards served beside a lasting fault");
                self.lasting = None;
                self.heal();
            }
            Phase::FalseAlarm(alarm) if self.check_false_alarm(&alarm)? => self.phase = Phase::Over,
            Phase::Degraded | Phase::FalseAlarm(_) | Phase::Over => {}
            Phase::Liveness(mut liveness) => {
                for shard in self.shell.user_shards() {
                    if self.has_served(shard) {
                        liveness.served(shard, now);
                    }
                }
                liveness.check(now)?;
                if liveness.is_satisfied() {
                    self.fabric.trace_line(format_args!("all shards serve"));
                    self.record.is_closing = true;
                    self.agents.close();
                    self.enter(Phase::Finishing);
                } else {
                    self.phase = Phase::Liveness(liveness);
                }
            }
            Phase::Finishing => match self.agents.pending_work() {
                None => {
                    for shard in self.shell.user_shards() {
                        self.look(shard, Then::Close);
                    }
                    self.enter(Phase::Closing);
                }
                Some(who) => self.expect_end(&who, now)?,
            },
            Phase::Closing | Phase::Scrubbing => match self.unfinished() {
                None => self.end_closing()?,
                Some(who) => self.expect_end(&who, now)?,
            },
            Phase::Emptying => match self.empty_nodes() {
                None => {
                    atoll_base::cov_mark!("all nodes became small again");
                    self.inspect_nodes(CheckLevel::Check)?;
                    self.rest_or_end();
                }
                Some(what) => require(now < self.phase_ends, "size", || what)?,
            },
            Phase::Resting(rest) => self.phase = self.check_rest(rest)?,
        }
        Ok(())
    }

    fn check_expectations(&mut self) -> Result<(), Violation> {
        let (regions, observer) = (&self.shell.mix.regions, &mut self.observer);
        if regions.expected.is_empty() {
            return Ok(());
        }
        let now = self.fabric.now();
        for (_, expected) in regions.expected.iter().filter(|(times, _)| times.contains(&now)) {
            if let Expected::Progress(bound) = expected {
                self.record.progress.check(now, *bound)?;
            }
        }
        let lanes = self.nodes.iter().flat_map(SimNode::lanes);
        let replicas: Vec<_> = lanes.flat_map(|lane| lane.statuses()).collect();
        let checked = observer.expectations.check((regions, now), &observer.catalog, &replicas);
        checked.map_err(|what| Violation::new("regions", what))
    }

    /// Makes the final checks. Those of the replicas are repeated after a repair by the scrub.
    fn end_closing(&mut self) -> Result<(), Violation> {
        self.inspect_nodes(CheckLevel::Check)?;
        if matches!(self.phase, Phase::Closing) {
            self.final_check()?;
            if self.change_copy() {
                self.enter(Phase::Scrubbing);
                return Ok(());
            }
        }
        self.enter_last_phase();
        Ok(())
    }

    fn enter_last_phase(&mut self) {
        if self.shell.shape.empties {
            self.damage_only_copies();
            self.enter(Phase::Emptying);
        } else if self.shell.shape.has_false_alarm {
            self.phase = Phase::FalseAlarm(self.begin_false_alarm());
        } else {
            self.rest_or_end();
        }
    }

    fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.phase_ends = self.fabric.now().after(LIVENESS_BOUND);
        self.replays.begin_phase(&self.nodes);
    }

    fn expect_end(&self, what: &str, now: Time) -> Result<(), Violation> {
        let has_time = now < self.phase_ends || self.replays.extends_phase(now);
        require(has_time, "liveness", || format!("{what} within {LIVENESS_BOUND:?}"))
    }

    /// Describes what the final checks still wait for.
    fn unfinished(&mut self) -> Option<String> {
        let changing =
            self.agents.pending_work().or(placement::in_progress(&self.observer.catalog));
        let lagging = changing.or_else(|| self.leaderless_laggard()).or_else(|| self.laggard());
        lagging.or_else(|| self.unsettled_transaction()).or_else(|| self.uncorrected_shard())
    }

    /// Describes a replica that has an intent or a decision of an abandoned transaction.
    fn unsettled_transaction(&self) -> Option<String> {
        self.nodes.iter().find_map(|node| {
            let mut machines = node.lanes().flat_map(|lane| {
                lane.ranges().filter_map(|(shard, ..)| Some((shard, lane.state_machine(shard)?)))
            });
            let (shard, _) = machines.find(|(_, it)| it.has_unsettled())?;
            Some(format!("node {} has an unsettled transaction in shard {shard}", node.id))
        })
    }

    /// Describes a replica or watcher that is behind the final scan of its shard.
    fn laggard(&self) -> Option<String> {
        for shard in self.shell.user_shards() {
            let Some((revision, _)) = self.record.closed.get(&shard) else {
                return Some(format!("shard {shard} is not read"));
            };
            for watcher in self.agents.watchers.iter().filter(|w| w.shard == shard) {
                let through = watcher.through();
                if through < *revision {
                    return Some(format!(
                        "a watcher of shard {shard} stays at revision {through} of {revision}"
                    ));
                }
            }
            for node in &self.nodes {
                for status in node.lanes().flat_map(|lane| lane.statuses()) {
                    // A witness has no revisions; it only has to be initialized.
                    let is_behind = match self.shell.descriptor(shard)?.role_of(node.id) {
                        Some(Role::Witness) => status.state() != ReportedState::Witness,
                        _ => status.revision < *revision,
                    };
                    if status.shard == shard && is_behind && self.is_member(node.id, shard) {
                        let progress = self.progress_of(shard);
                        return Some(format!(
                            "node {} of shard {shard} stays at revision {} of {revision}: \
                             {status:?}, its leaders see {progress:?}",
                            node.id, status.revision
                        ));
                    }
                }
            }
        }
        self.leftover().or_else(|| self.unsettled()).or_else(|| self.unfinished_range())
    }

    /// A member of a shard that splits and merges whose replica is missing or has other keys.
    fn unfinished_range(&self) -> Option<String> {
        let catalog = &self.observer.catalog;
        let keyspace = catalog.keyspace(SCRATCH).filter(|_| self.shell.shape.reshapes)?.record.id;
        for shard in catalog.shards_in(keyspace, b"", None) {
            for member in shard.members.iter().filter(|m| m.role != Role::Witness) {
                let (id, range) = (shard.shard, shard.range());
                let serves = self.nodes[super::index(member.node)].lanes().any(|lane| {
                    lane.revision(id).is_some()
                        && lane.ranges().any(|it| it == (id, keyspace, &range))
                });
                if !serves {
                    return Some(format!(
                        "node {} does not serve {range:?} of shard {id}",
                        member.node
                    ));
                }
            }
        }
        None
    }

    fn is_member(&self, node: NodeId, shard: ShardId) -> bool {
        let descriptor = self.shell.descriptor(shard);
        descriptor.is_none_or(|d| !d.dropped && d.role_of(node).is_some())
    }

    /// Describes a group whose members differ from its descriptor.
    fn unsettled(&self) -> Option<String> {
        self.observer.catalog.descriptors().filter(|d| !d.dropped).find_map(|d| {
            let differs = |it: &ReplicaStatus| {
                it.members.len() != d.members.len()
                    || it.members.iter().any(|m| d.role_of(m.node) != Some(m.role))
            };
            let leader = self.progress_of(d.shard).into_iter().find(differs)?;
            Some(format!("{leader:?} does not match {d:?}"))
        })
    }

    /// Describes a replica that should have been deleted.
    fn leftover(&self) -> Option<String> {
        self.nodes.iter().find_map(|node| {
            let mut replicas = node.lanes().flat_map(|lane| lane.conditions());
            let (shard, ..) = replicas.find(|(shard, ..)| !self.is_member(node.id, *shard))?;
            Some(format!("node {} keeps a replica of shard {shard}", node.id))
        })
    }

    fn progress_of(&self, shard: ShardId) -> Vec<ReplicaStatus> {
        let statuses = self.nodes.iter().flat_map(SimNode::lanes).flat_map(|lane| lane.statuses());
        statuses.filter(|s| s.shard == shard && s.state() == ReportedState::Leader).collect()
    }
}
