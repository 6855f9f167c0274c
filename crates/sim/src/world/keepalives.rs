//! A simulated node's keepalives, and the real health monitor that reads their vitals.

use std::time::Duration;

use atoll_base::{NodeId, Time, Timestamp};
use atoll_node::Input;
use atoll_node::health::{ClockReading, Observation, TimeTrust};
use atoll_replica::Vitals;

use super::links::ALIVE_INTERVAL;
use super::node::SimNode;
use crate::fabric::{Event, Fabric, Packet};
use crate::shell::Shell;

/// A node whose time is further from the true one uses a wrong time.
const WRONG_MS: u64 = 3_000;

impl SimNode {
    /// Sends keepalives, and reports silent peers to the lanes.
    pub(crate) fn heartbeat(&mut self, fabric: &mut Fabric, shell: &Shell) {
        let now = fabric.now();
        let at = self.done_at(now, ALIVE_INTERVAL);
        fabric.queue.at(at, Event::Heartbeat { node: self.id, life: self.life });
        let Some(running) = self.running.as_mut().filter(|_| now >= self.paused_until) else {
            return;
        };
        let (lost, due) = running.links.beat(now);
        if running.monitor.wants_sync(self.clock.monotonic(now)) && running.log.start_trial() {
            self.start_sync(fabric, shell);
        }
        lost.into_iter().for_each(|node| self.on_liveness(node, &[false], fabric));
        self.observe_health(fabric, shell);
        self.send_keepalives(due, fabric);
        self.ask_catalog(fabric, shell);
    }

    pub(super) fn send_keepalives(&self, peers: Vec<NodeId>, fabric: &mut Fabric) {
        let (Some(running), now) = (&self.running, fabric.now()) else { return };
        let vitals = running.monitor.vitals(self.clock.monotonic(now), self.clock.wall(now));
        for peer in peers {
            let (life, wants_fast) = (self.life.0.into(), running.links.is_partner(peer));
            fabric.send(self.id, peer, Packet::Alive { life, wants_fast, vitals });
        }
    }

    /// Notes that a packet of a peer has arrived.
    pub(super) fn on_contact(
        &mut self,
        (from, packet): (NodeId, &Packet),
        fabric: &mut Fabric,
        shell: &Shell,
    ) {
        let (Some(running), now) = (&mut self.running, fabric.now()) else { return };
        let (keepalive, vitals): (_, Option<Vitals>) = match *packet {
            Packet::Alive { life, wants_fast, vitals } => (Some((life, wants_fast)), Some(vitals)),
            _ => (None, None),
        };
        let local = self.clock.monotonic(now);
        let is_news = vitals.is_some_and(|it| running.monitor.on_vitals(local, from, it));
        running.heard_clocks.extend(vitals.map(|it| (from, (now, it.wall))));
        let changes = running.links.on_packet(from, keepalive, now);
        self.on_liveness(from, changes, fabric);
        if is_news || !changes.is_empty() {
            self.observe_health(fabric, shell);
        }
    }

    fn on_liveness(&mut self, node: NodeId, changes: &[bool], fabric: &mut Fabric) {
        for &alive in changes {
            self.running.iter_mut().for_each(|it| it.monitor.on_liveness(node, alive));
            self.give_all(|| Input::PeerLiveness { node, alive }, fabric);
        }
    }

    fn observe_health(&mut self, fabric: &mut Fabric, shell: &Shell) {
        let (Some(running), now) = (&mut self.running, fabric.now()) else { return };
        let seen = Observation {
            wall: self.clock.wall(now),
            log: running.log.progress(),
            is_out_of_connections: false,
            backlog: 0,
            has_peers: shell.shape.all_nodes() > 1,
        };
        let load = running.catch_up_queue.load(self.clock.monotonic(now), &running.view);
        running.monitor.on_catch_up_load(load);
        if running.monitor.observe(self.clock.monotonic(now), seen) {
            let health = running.monitor.health().clone();
            let (faults, time) = (&health.faults, &health.time);
            fabric
                .trace_line(format_args!("n{} health: time {time:?}, faults {faults:?}", self.id));
            self.give_all(|| Input::Health(health.clone()), fabric);
        }
        self.note_correction(now);
        self.note_first_time(now);
        self.note_doubt(now);
    }

    /// Notes whether the node's time has stepped forward since the last call.
    fn note_correction(&mut self, now: Time) {
        let error_ms = self.reading(now).time.0 as i64 - self.clock.true_time(now).0 as i64;
        let before = std::mem::replace(&mut self.clock.used_error_ms, error_ms);
        let step_ms = u64::try_from(error_ms - before).unwrap_or(0);
        if (1..=WRONG_MS).contains(&step_ms) {
            self.clock.corrections.push((now, Duration::from_millis(step_ms)));
        }
    }

    pub(super) fn note_doubt(&mut self, now: Time) {
        if self.time_trust() == Some(TimeTrust::InDoubt) {
            self.clock.in_doubt_at = Some(now);
        }
    }

    /// Notes whether the first time that the node takes after its start is right.
    fn note_first_time(&mut self, now: Time) {
        if self.clock.knows_time {
            return;
        }
        let is_right = self.has_right_time(now);
        let Some(trust) = self.time_trust().filter(|it| *it != TimeTrust::Pending) else { return };
        self.clock.knows_time = is_right && trust.is_trusted();
        self.clock.was_misled |= !is_right && !self.hears_right_majority(now);
    }

    /// Whether the true time is among those that the node holds possible.
    pub(super) fn has_right_time(&self, now: Time) -> bool {
        let reading = self.reading(now);
        let possible = reading.earliest().0.saturating_sub(WRONG_MS)..reading.time.0 + WRONG_MS;
        possible.contains(&self.clock.true_time(now).0)
    }

    /// Whether most clocks that the node hears are right, so that a wrong time has no excuse.
    fn hears_right_majority(&self, now: Time) -> bool {
        let Some(running) = &self.running else { return false };
        let heard = running.heard_clocks.iter().filter(|(node, _)| running.links.is_alive(**node));
        let clocks = heard.map(|(_, clock)| *clock).chain([(now, self.clock.wall(now))]);
        let right = clocks.clone().filter(|(at, wall)| self.clock.is_right(*wall, *at));
        2 * right.count() > clocks.count()
    }

    /// The times that the node holds possible.
    pub(super) fn reading(&self, now: Time) -> ClockReading {
        let (local, wall) = (self.clock.monotonic(now), self.clock.wall(now));
        let read = |time: atoll_node::health::TrustedTime| time.reading(local, wall);
        self.running.as_ref().map_or(wall.into(), |running| read(running.monitor.time()))
    }

    /// The time by which values expire on the node.
    pub(super) fn time(&self, now: Time) -> Timestamp {
        self.reading(now).earliest()
    }

    /// How far the node trusts its time, if it runs.
    pub(super) fn time_trust(&self) -> Option<TimeTrust> {
        self.running.as_ref().map(|running| running.monitor.health().time)
    }

    /// Postpones an event that needs the disk while that hangs. Returns whether it did.
    pub(super) fn waits_for_disk(&self, event: Event, fabric: &mut Fabric) -> bool {
        if self.is_disk_hanging {
            fabric.queue.after(Duration::from_millis(50), event);
        }
        self.is_disk_hanging
    }
}
