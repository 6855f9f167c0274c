//! Starts and ends the scheduled faults.

use std::time::Duration;

use atoll_base::{NodeId, Time};
use atoll_cluster::RequestBody;
use atoll_node::records::RecordsCopy;
use atoll_storage::{Disk, Engine, Location};

use super::log::log_dir;
use super::{SimNode, World, index};
use crate::fabric::Event;
use crate::faults::{Damage, Direction, Fault, FaultKind, Planned, Reach, Target, length};
use crate::mix::Focus;
use crate::moment::Moment;
use crate::network::{LinkOrder, NetworkProfile, Place};
use atoll_storage::engine::Backlog;

/// Bytes that a full disk has left.
const FREE_BYTES: u64 = 1_000;
/// Where the records of a segment begin.
const RECORDS_FROM: u64 = 64;
/// Bytes of a short lost section.
const LOST_BYTES_MAX: u64 = 700;

/// The state of a fault with a trigger.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Wait {
    /// It waits.
    Open,
    /// The event occurred on this node.
    Came(NodeId),
    /// The fault was injected or cancelled.
    Over,
}

impl World {
    /// Injects a fault that is due, or waits for its trigger.
    pub(super) fn inject_or_wait(&mut self, i: usize) {
        let Planned { from, until, trigger, .. } = self.schedule.faults[i];
        let Some(trigger) = trigger else { return self.inject(i, until) };
        let came = match self.waits.get(&i).copied() {
            None => {
                self.waits.insert(i, Wait::Open);
                self.fabric.queue.after(trigger.timeout, Event::StartFault(i));
                return self.arm_triggers();
            }
            Some(Wait::Over) => return,
            Some(Wait::Open) => None,
            Some(Wait::Came(node)) => Some(node),
        };
        self.waits.insert(i, Wait::Over);
        self.arm_triggers();
        if !self.is_healed() {
            self.actor = came;
            self.inject(i, self.fabric.now().after(until.since(from)).min(self.healed));
            self.actor = None;
        }
    }

    /// Schedules the faults that wait for this event.
    pub(super) fn on_moment(&mut self, moment: Moment, node: NodeId) {
        for (i, wait) in &mut self.waits {
            let trigger =
                self.schedule.faults[*i].trigger.filter(|trigger| trigger.moment == moment);
            if let Some(trigger) = trigger.filter(|_| *wait == Wait::Open) {
                *wait = Wait::Came(node);
                self.fabric.queue.after(trigger.lag, Event::StartFault(*i));
            }
        }
        self.arm_triggers();
    }

    fn arm_triggers(&mut self) {
        let open = self.waits.iter().filter(|(_, wait)| **wait == Wait::Open);
        let triggers = open.filter_map(|(i, _)| self.schedule.faults[*i].trigger);
        self.observer.triggers.arm_triggers(triggers.map(|trigger| trigger.moment));
    }

    /// Injects a fault that is not scheduled.
    pub(super) fn inject_now(&mut self, kind: FaultKind, fault: Fault) {
        let from = self.fabric.now();
        let until = from.after(length(&mut self.rng, kind)).min(self.healed);
        self.schedule.faults.push(Planned { from, until, kind, fault, trigger: None });
        self.inject(self.schedule.faults.len() - 1, until);
    }

    fn inject(&mut self, i: usize, until: Time) {
        let planned = self.schedule.faults[i].clone();
        let now = self.fabric.now();
        self.fault_target = None;
        let extra = until.since(now);
        match planned.fault {
            Fault::Crash { target, .. }
            | Fault::Isolate { target, .. }
            | Fault::DiskHang { target }
            | Fault::WrongClock { target, .. }
                if planned.kind == FaultKind::Lasting =>
            {
                let node = self.resolve(target);
                self.begin_lasting_fault(node, planned.fault.clone());
            }
            _ if !self.can_set_clocks(&planned.fault) => return,
            Fault::WrongClock { target, by_ms } => {
                let node = self.resolve(target);
                self.set_clocks(Some(node), by_ms);
            }
            Fault::WrongMajority { by_ms, restarts } => {
                self.set_most_clocks(by_ms);
                if restarts {
                    self.black_out(Duration::ZERO);
                }
            }
            Fault::Sleep { ms } => self.sleep(ms, extra),
            Fault::DiskHang { target } => self.node(target).is_disk_hanging = true,
            Fault::Partition { side } => {
                let (left, right): (Vec<_>, Vec<_>) =
                    self.places().into_iter().partition(|place| match place {
                        Place::Node(node) => side & (1 << index(*node)) != 0,
                        Place::Client(_) => false,
                    });
                self.fabric.network.part(&left, &right);
            }
            Fault::Isolate { target, clients } => {
                self.isolate(target, clients);
                self.begin_burst();
            }
            Fault::OneWay { target, direction } => self.cut_one_way(target, direction),
            Fault::Ring => self.cut_to_ring(),
            Fault::Bridge { middle } => self.cut_to_bridge(middle),
            Fault::SlowLink { target, extra } => {
                let node = self.resolve(target);
                for other in self.places() {
                    self.fabric.network.slow_down(Place::Node(node), other, extra);
                    self.fabric.network.slow_down(other, Place::Node(node), extra);
                }
            }
            Fault::Storm => {
                let storm = NetworkProfile {
                    tail_ppm: 100_000,
                    loss_ppm: 150_000,
                    duplicate_ppm: 100_000,
                    order: LinkOrder::Free,
                    ..self.shell.shape.network
                };
                self.fabric.network.use_profile(storm);
            }
            Fault::Crash { target, damage } => {
                let node = self.resolve(target);
                self.power_off(node, extra);
                if damage == Damage::LostEngine {
                    self.lose_engine(node);
                }
                self.damage_log(node, damage);
            }
            Fault::Rot { target } => {
                let node = self.resolve(target);
                self.damage_log(node, Damage::BitFlip);
            }
            Fault::LostValues { target, passes } => {
                let node = self.resolve(target);
                self.damage_values(node, passes.then_some(until));
            }
            Fault::Blackout => self.black_out(extra),
            Fault::Pause { target } => {
                let node = self.node(target);
                // A machine that sleeps stays asleep.
                node.paused_until = until.max(node.paused_until.min(node.clock.wakes_at()));
            }
            Fault::WallJump { target, by_ms } => {
                self.node(target).clock.jump(by_ms);
                self.on_clocks_changed();
            }
            Fault::DiskStall { target, extra } => self.stall_disk(target, extra),
            Fault::DiskFull { target, short_writes } => {
                let node = self.resolve(target);
                self.fill_disk(node, short_writes);
            }
            Fault::SyncFails { target } => self.node(target).disk.fail_syncs(1),
            Fault::Transfer { shard, to } => self.transfer_leader(shard, to),
        }
        self.fabric.queue.at(until, Event::EndFault(i));
        let text = crate::timeline::text::fault(&planned.fault, self.fault_target);
        self.fabric.trace.line(now, format_args!("fault until {until:?}: {text}"));
        if let Some(timeline) = &mut self.fabric.timeline {
            timeline.on_fault(i, &planned, until, &text);
        }
    }

    fn fill_disk(&self, node: NodeId, short_writes: u64) {
        let disk = &self.nodes[index(node)].disk;
        // It may be full already.
        disk.limit_capacity(u64::MAX);
        let used = u64::MAX - disk.free_bytes(&log_dir()).unwrap_or(0);
        disk.limit_capacity(used + FREE_BYTES);
        disk.cut_writes_short(short_writes);
    }

    fn stall_disk(&mut self, target: Target, extra: Duration) {
        let mut backlog = Backlog::default();
        if self.shell.mix.has_backlogs {
            backlog.flushes = if self.rng.chance(1, 2) { 100 } else { 0 };
            backlog.compactions = self.rng.range(25, 100) as u8;
        }
        let node = self.node(target);
        node.disk_stall = extra;
        node.engine.set_backlog(backlog);
    }

    /// Ends a fault. Network faults all end together: overlapping cuts would be hard to follow.
    pub(super) fn end_fault(&mut self, i: usize) {
        let planned = self.schedule.faults[i].clone();
        if let Some(timeline) = &mut self.fabric.timeline {
            timeline.on_fault_end(i, &planned.fault);
        }
        match &planned.fault {
            fault if fault.affects_links() => {
                self.fabric.network.heal();
                // The next cut may begin before an inspection has seen the links work.
                for running in self.nodes.iter_mut().filter_map(|it| it.running.as_mut()) {
                    running.cut_off_at = None;
                }
            }
            Fault::Storm if !self.is_healed() => {
                self.fabric.network.use_profile(self.shell.shape.network);
            }
            Fault::DiskStall { .. } => {
                self.nodes.iter_mut().for_each(SimNode::end_disk_stall);
            }
            Fault::DiskFull { .. } => {
                for node in &self.nodes {
                    node.disk.limit_capacity(u64::MAX);
                    node.disk.cut_writes_short(0);
                }
            }
            Fault::SyncFails { .. } => self.nodes.iter().for_each(|node| node.disk.fail_syncs(0)),
            Fault::LostValues { .. } => self.end_read_errors(),
            Fault::DiskHang { .. } => {
                self.nodes.iter_mut().for_each(|it| it.is_disk_hanging = false)
            }
            Fault::WrongClock { .. } | Fault::WrongMajority { .. } => self.set_clocks(None, 0),
            _ => {}
        }
        self.keep_lasting_fault();
    }

    pub(super) fn is_healed(&self) -> bool {
        self.fabric.now() >= self.healed
    }

    fn places(&self) -> Vec<Place> {
        self.nodes.iter().map(|node| Place::Node(node.id)).collect()
    }

    /// The node that `target` currently refers to.
    fn resolve(&mut self, target: Target) -> NodeId {
        let node = match target {
            Target::Node(i) => self.nodes[i].id,
            Target::Actor => match self.actor {
                Some(node) => node,
                None => self.nodes[self.rng.below(self.nodes.len() as u64) as usize].id,
            },
            Target::LeaderOf(i) => {
                let shard = self.shell.founding[i].shard;
                let leads = |node: &&SimNode| node.lanes().any(|lane| lane.leads(shard));
                let leader = self.nodes.iter().find(leads).map(|node| node.id);
                let any = self.nodes[self.rng.below(self.nodes.len() as u64) as usize].id;
                leader.unwrap_or(any)
            }
        };
        self.fault_target = Some(node);
        node
    }

    fn node(&mut self, target: Target) -> &mut SimNode {
        let node = self.resolve(target);
        &mut self.nodes[index(node)]
    }

    pub(super) fn isolate(&mut self, target: Target, clients: Reach) {
        let node = Place::Node(self.resolve(target));
        let mut others = self.places();
        if clients == Reach::Closed {
            others.extend((0..self.agents.all().count() as u32).map(Place::Client));
        }
        others.retain(|place| *place != node);
        self.fabric.network.part(&[node], &others);
    }

    fn cut_one_way(&mut self, target: Target, direction: Direction) {
        let node = Place::Node(self.resolve(target));
        for other in self.places() {
            match direction {
                Direction::Outgoing => self.fabric.network.cut(node, other),
                Direction::Incoming => self.fabric.network.cut(other, node),
            }
        }
    }

    fn cut_to_ring(&mut self) {
        let n = self.nodes.len();
        for a in 0..n {
            for b in a + 1..n {
                let neighbours = b == a + 1 || (a == 0 && b == n - 1);
                if !neighbours {
                    let (a, b) = (self.nodes[a].id, self.nodes[b].id);
                    self.fabric.network.part(&[Place::Node(a)], &[Place::Node(b)]);
                }
            }
        }
    }

    fn cut_to_bridge(&mut self, middle: usize) {
        let mut others: Vec<Place> = self.places();
        others.remove(middle);
        let right = others.split_off(others.len() / 2);
        self.fabric.network.part(&others, &right);
    }

    fn black_out(&mut self, off: Duration) {
        for i in 0..self.nodes.len() {
            let delay = Duration::from_millis(self.rng.below(300));
            self.power_off(self.nodes[i].id, off + delay);
        }
    }

    pub(super) fn power_off(&mut self, node: NodeId, off: Duration) {
        self.crash(index(node));
        let life = self.nodes[index(node)].life;
        self.fabric.queue.after(off, Event::Boot { node, life });
    }

    fn lose_engine(&mut self, node: NodeId) {
        let it = &mut self.nodes[index(node)];
        let copy = RecordsCopy::of(it.engine.view().as_ref()).expect("its records are intact");
        let copy = RecordsCopy::decode(&copy.encode().into()).expect("the copy is intact");
        it.lost_engine = Some(std::mem::take(&mut it.engine));
        let restored = it.engine.write(copy.restore()).and_then(|()| it.engine.persist());
        restored.expect("a new engine has no faults");
        self.observer.leaderless.lost_updates(node);
    }

    /// Whether the groups with a leader tolerate damage on this node too.
    pub(super) fn may_damage(&self, node: NodeId) -> bool {
        let is_fixed = self.shell.mix.focus == Focus::Leaderless;
        let is_free = |node| is_fixed && self.shell.initial_descriptors(node).is_empty();
        let damaged = self
            .nodes
            .iter()
            .filter(|it| it.is_damaged || it.lost_engine.is_some() || it.damaged_shards.is_some());
        let others = damaged.filter(|it| it.id != node && !is_free(it.id));
        is_free(node) || others.count() < self.damaged_max
    }

    /// Damages durable log records from before the node's last write, on no more nodes than a group
    /// tolerates.
    fn damage_log(&mut self, node: NodeId, damage: Damage) {
        if !self.may_damage(node) {
            return;
        }
        let it = &mut self.nodes[index(node)];
        let old = it.running.as_ref().and_then(|running| running.log.older()).or(it.old_entry);
        let Some(Location { segment, offset, len }) = old else { return };
        let path = log_dir().join(format!("{segment:016x}.seg"));
        let (at, done) = match damage {
            Damage::None | Damage::LostEngine => return,
            Damage::BitFlip => {
                let at = u64::from(offset) + self.rng.below(u64::from(len));
                (at, it.disk.flip_bit(&path, at, self.rng.below(8) as u8).is_ok())
            }
            Damage::LostStretch => {
                // Sometimes the whole segment up to that entry.
                let end = u64::from(offset) + self.rng.below(u64::from(len));
                let all = self.rng.chance(1, 3);
                let at = if all { RECORDS_FROM } else { self.rng.range(RECORDS_FROM, end + 1) };
                let most = if all { u64::MAX } else { self.rng.range(1, LOST_BYTES_MAX) };
                let garbage = vec![0xee; (end - at).min(most) as usize];
                let is_there = it.disk.contents(&path).is_ok();
                (at, is_there && it.disk.overwrite(&path, at, &garbage).is_ok())
            }
        };
        if done {
            it.is_damaged = true;
            let path = path.display();
            self.fabric.trace_line(format_args!("n{node}: {damage:?} in {path} at {at}"));
        }
    }

    fn transfer_leader(&mut self, shard: usize, to: usize) {
        let shard = self.shell.founding[shard].shard;
        let to = self.nodes[to].id;
        for node in &mut self.nodes {
            node.request(shard, RequestBody::Transfer(to), &mut self.fabric);
        }
    }
}
