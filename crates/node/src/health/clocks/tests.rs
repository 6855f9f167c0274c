//! Clocks that jump, as the monitors of a few nodes see them.

use std::time::Duration;

use atoll_base::{NodeId, Time, Timestamp};

use crate::health::{ClockReading, LogProgress, Monitor, Observation};

const STEP: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);
const DAY_MS: i64 = 86_400_000;

struct Cluster {
    monitors: Vec<Monitor>,
    /// What each wall clock is set by.
    shifts_ms: Vec<i64>,
    now: Time,
    is_cut: bool,
}

impl Cluster {
    fn started(nodes: usize) -> Self {
        let shifts_ms = vec![0; nodes];
        let mut cluster = Self { monitors: Vec::new(), shifts_ms, now: Time::ZERO, is_cut: false };
        cluster.monitors = (0..nodes).map(|node| cluster.new_monitor(node)).collect();
        cluster.run(SECOND);
        cluster
    }

    fn new_monitor(&self, node: usize) -> Monitor {
        Monitor::new(NodeId(node as u64), 5 * STEP, self.now, self.wall(self.shifts_ms[node]))
    }

    fn wall(&self, shift_ms: i64) -> Timestamp {
        Timestamp((1_700_000_000_000 + shift_ms).unsigned_abs() + self.now.0 / 1_000_000)
    }

    fn run(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            self.now = self.now.after(STEP);
            let walls: Vec<_> = self.shifts_ms.iter().map(|shift| self.wall(*shift)).collect();
            let nodes = self.monitors.iter().zip(&walls);
            let vitals: Vec<_> = nodes.map(|(it, wall)| it.vitals(self.now, *wall)).collect();
            for (node, monitor) in self.monitors.iter_mut().enumerate() {
                for (peer, vitals) in vitals.iter().enumerate().filter(|(peer, _)| *peer != node) {
                    if !self.is_cut {
                        monitor.on_vitals(self.now, NodeId(peer as u64), *vitals);
                    }
                    monitor.on_liveness(NodeId(peer as u64), !self.is_cut);
                }
                let seen = Observation {
                    wall: walls[node],
                    log: LogProgress::default(),
                    is_out_of_connections: false,
                    backlog: 0,
                    has_peers: walls.len() > 1,
                };
                monitor.observe(self.now, seen);
            }
        }
    }

    fn reading(&self, node: usize) -> ClockReading {
        self.monitors[node].time().reading(self.now, self.wall(self.shifts_ms[node]))
    }

    /// The shifts by which durations end and begin on a node; `None` if they can't begin.
    fn times(&self, node: usize) -> (i64, Option<i64>) {
        let reading = self.reading(node);
        let shift = |time: Timestamp| time.0.cast_signed() - self.wall(0).0.cast_signed();
        (shift(reading.earliest()), (reading.dispute.later_ms == 0).then(|| shift(reading.time)))
    }

    #[track_caller]
    fn expect(&self, end: i64, begin: Option<i64>) {
        for node in 0..self.monitors.len() {
            assert_eq!(self.times(node), (end, begin), "node {node}");
        }
    }
}

#[test]
fn nothing_begins_at_the_time_before_a_sleep() {
    for nodes in [1, 2, 3] {
        let mut cluster = Cluster::started(nodes);
        cluster.shifts_ms.fill(DAY_MS);
        cluster.expect(0, None);
        assert!(cluster.reading(0).has_just_jumped);
        cluster.run(STEP);
        cluster.expect(0, Some(DAY_MS));
        assert!(!cluster.reading(0).has_just_jumped);
        assert!(cluster.reading(0).check_past(cluster.wall(DAY_MS / 2), None, NodeId(0)).is_err());
        cluster.run(61 * SECOND);
        cluster.expect(DAY_MS, Some(DAY_MS));
    }
}

#[test]
fn single_node_that_starts_long_after_its_last_run_ends_nothing_for_a_minute() {
    for (pause_ms, first_end) in [(DAY_MS / 24, DAY_MS / 24), (DAY_MS, 0)] {
        let mut cluster = Cluster::started(1);
        let last_run = cluster.wall(0);
        cluster.shifts_ms[0] = pause_ms;
        cluster.monitors[0] = cluster.new_monitor(0);
        cluster.monitors[0].resume_after(last_run);
        cluster.run(SECOND);
        cluster.expect(first_end, Some(pause_ms));
        cluster.run(61 * SECOND);
        cluster.expect(pause_ms, Some(pause_ms));
    }
}

#[test]
fn dispute_outlasts_a_majority_while_a_clock_is_further_ahead() {
    let mut cluster = Cluster::started(3);
    for (node, shift_ms) in [2 * DAY_MS, DAY_MS, DAY_MS].into_iter().enumerate() {
        cluster.shifts_ms[node] = shift_ms;
        cluster.run(SECOND);
        cluster.expect(0, None);
    }
    cluster.run(5 * SECOND);
    cluster.expect(0, Some(DAY_MS));
}

#[test]
fn nodes_wait_for_clocks_that_follow_a_few_seconds_later() {
    let mut cluster = Cluster::started(3);
    cluster.shifts_ms[0] = DAY_MS;
    cluster.run(4 * SECOND);
    cluster.expect(0, None);
    cluster.shifts_ms[1] = DAY_MS;
    cluster.run(STEP);
    cluster.expect(0, Some(DAY_MS));
    cluster.shifts_ms[2] = DAY_MS;
    cluster.expect(0, Some(DAY_MS));
    cluster.run(STEP);
    cluster.expect(0, Some(DAY_MS));
}

#[test]
fn one_wrong_clock_holds_durations_up_for_five_seconds() {
    for nodes in [2, 3] {
        let mut cluster = Cluster::started(nodes);
        cluster.shifts_ms[0] = DAY_MS;
        cluster.run(SECOND + STEP);
        assert!(!cluster.reading(0).has_just_jumped);
        cluster.run(4 * SECOND);
        cluster.expect(0, Some(0));
        // A clock that keeps jumping holds up only its own node.
        cluster.shifts_ms[0] = 2 * DAY_MS;
        cluster.run(STEP);
        assert_eq!([0, 1].map(|node| cluster.times(node)), [(0, None), (0, Some(0))]);
    }
}

#[test]
fn clock_that_falls_behind_or_is_corrected_holds_nothing_up() {
    let mut cluster = Cluster::started(3);
    for shift_ms in [-DAY_MS, 0] {
        cluster.shifts_ms[0] = shift_ms;
        for _ in 0..30 {
            cluster.expect(0, Some(0));
            cluster.run(STEP);
        }
    }
}

#[test]
fn node_that_wakes_alone_begins_nothing_until_it_hears_a_clock() {
    let mut cluster = Cluster::started(3);
    cluster.is_cut = true;
    cluster.shifts_ms.fill(DAY_MS);
    cluster.run(100 * SECOND);
    cluster.expect(0, None);
    cluster.is_cut = false;
    cluster.run(STEP);
    cluster.expect(0, Some(DAY_MS));
}

#[test]
fn wrong_majority_that_returns_has_ended_nothing() {
    for (nodes, shift_ms) in [(1, DAY_MS), (1, -DAY_MS), (3, DAY_MS), (3, -DAY_MS)] {
        let mut cluster = Cluster::started(nodes);
        cluster.shifts_ms[..=nodes / 2].fill(shift_ms);
        cluster.run(30 * SECOND);
        cluster.expect(shift_ms.min(0), Some(shift_ms.max(0)));
        let can_read = |time| cluster.reading(0).check_past(time, None, NodeId(0)).is_ok();
        let times = [-31_000, -10_000].map(|ago_ms| cluster.wall(shift_ms.min(0) + ago_ms));
        assert_eq!(times.map(can_read), [true, false]);
        if nodes > 1 {
            cluster.monitors[0] = cluster.new_monitor(0);
            cluster.run(20 * SECOND);
            cluster.expect(shift_ms.min(0), Some(shift_ms.max(0)));
        }
        cluster.shifts_ms.fill(0);
        cluster.run(7 * SECOND);
        cluster.expect(0, Some(0));
    }
}

#[test]
fn step_back_is_accepted_after_a_minute_however_long_the_time_was_in_use() {
    let mut cluster = Cluster::started(3);
    cluster.run(300 * SECOND);
    cluster.shifts_ms.fill(-DAY_MS);
    cluster.run(60 * SECOND);
    cluster.expect(-DAY_MS, Some(0));
    cluster.run(4 * SECOND);
    cluster.expect(-DAY_MS, None);
    cluster.run(5 * SECOND);
    cluster.expect(-DAY_MS, Some(-DAY_MS));
    assert!(cluster.reading(0).has_gone_back);
}
