//! The monitors of a few nodes that exchange their vitals.

use super::*;

const STEP: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);
const DAY_MS: i64 = 86_400_000;
const HANG: Duration = Duration::MAX;

/// A node whose log is always busy.
struct Node {
    monitor: Monitor,
    clock_error_ms: i64,
    sync: Duration,
    waited: Duration,
    backlog: u8,
    log: LogProgress,
}

struct Cluster {
    nodes: Vec<Node>,
    now: Time,
    is_cut: bool,
    report_interval: Duration,
}

impl Cluster {
    fn new(clock_errors_ms: &[i64]) -> Self {
        let node = |(id, error): (u64, &i64)| Node {
            monitor: Monitor::new(NodeId(id), 5 * STEP, Time::ZERO, wall(Time::ZERO, *error)),
            clock_error_ms: *error,
            sync: Duration::from_millis(1),
            waited: Duration::ZERO,
            backlog: 0,
            log: LogProgress { is_busy: true, ..LogProgress::default() },
        };
        Self {
            nodes: (0..).zip(clock_errors_ms).map(node).collect(),
            now: Time::ZERO,
            is_cut: false,
            report_interval: STEP,
        }
    }

    fn run(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            self.now = self.now.after(STEP);
            let (now, has_peers) = (self.now, self.nodes.len() > 1);
            let vitals = |it: &Node| it.monitor.vitals(now, wall(now, it.clock_error_ms));
            let all: Vec<_> = (0..).map(NodeId).zip(self.nodes.iter().map(vitals)).collect();
            let is_report_due = now.0.is_multiple_of(self.report_interval.as_nanos() as u64);
            for (id, node) in (0..).map(NodeId).zip(&mut self.nodes) {
                for &(peer, vitals) in all.iter().filter(|(peer, _)| *peer != id) {
                    if is_report_due && !self.is_cut {
                        node.monitor.on_vitals(now, peer, vitals);
                    }
                    node.monitor.on_liveness(peer, !self.is_cut);
                }
                node.waited += STEP;
                if node.waited >= node.sync {
                    (node.log.writes, node.log.last_sync) = (node.log.writes + 1, node.sync);
                    node.waited = Duration::ZERO;
                }
                let (wall, log) = (wall(now, node.clock_error_ms), node.log);
                let backlog = node.backlog;
                let seen =
                    Observation { wall, log, is_out_of_connections: false, backlog, has_peers };
                node.monitor.observe(now, seen);
            }
        }
    }

    /// The disks as the last node knows them.
    fn disks(&self) -> Vec<DiskState> {
        let health = self.nodes.last().unwrap().monitor.health();
        (0..self.nodes.len() as u64).map(|id| health.of(NodeId(id)).disk).collect()
    }

    /// The error of the time that a node uses, and its trust.
    fn time(&self, node: usize) -> (i64, TimeTrust) {
        let Node { monitor, clock_error_ms, .. } = &self.nodes[node];
        let used = monitor.time().read(self.now, wall(self.now, *clock_error_ms));
        (used.0 as i64 - wall(self.now, 0).0 as i64, monitor.health().time)
    }
}

fn wall(now: Time, error_ms: i64) -> Timestamp {
    Timestamp((1_700_000_000_000 + error_ms) as u64 + now.0 / 1_000_000)
}

#[test]
fn hanging_disk_is_found_soon_and_trusted_late() {
    use DiskState::{Hanging, Healthy, Slow};
    let mut cluster = Cluster::new(&[0; 3]);
    for recovery in [10, 20] {
        cluster.run(SECOND);
        cluster.nodes[0].sync = HANG;
        cluster.run(SECOND + 2 * STEP);
        assert_eq!(cluster.disks(), [Hanging, Healthy, Healthy]);
        cluster.nodes[0].sync = Duration::ZERO;
        cluster.run((recovery - 1) * SECOND);
        assert_eq!(cluster.disks(), [Slow, Healthy, Healthy]);
        cluster.run(2 * SECOND);
        assert_eq!(cluster.disks(), [Healthy; 3]);
    }
}

#[test]
fn bulk_work_excuses_slow_syncs_but_no_overdue_write() {
    let mut cluster = Cluster::new(&[0; 3]);
    cluster.run(SECOND);
    cluster.nodes[0].monitor.on_catch_up_load(CatchUpLoad { log_pressure: 0, is_bulk: true });
    for (sync, expected) in [(2 * SECOND, DiskState::Healthy), (HANG, DiskState::Hanging)] {
        cluster.nodes[0].sync = sync;
        cluster.run(8 * SECOND);
        assert_eq!(cluster.disks()[0], expected);
    }
}

#[test]
fn peer_keeps_its_fault_while_its_link_is_broken_briefly() {
    let mut cluster = Cluster::new(&[0; 3]);
    cluster.nodes[0].sync = HANG;
    cluster.run(2 * SECOND);
    cluster.is_cut = true;
    for (time, expected) in [(SECOND, DiskState::Hanging), (5 * SECOND, DiskState::Healthy)] {
        cluster.run(time);
        assert_eq!(cluster.disks()[0], expected);
    }
}

#[test]
fn disk_is_slow_only_beside_quick_ones() {
    let mut cluster = Cluster::new(&[0; 3]);
    cluster.run(SECOND);
    for (node, ms) in cluster.nodes.iter_mut().zip([1500, 900, 600]) {
        node.sync = Duration::from_millis(ms);
    }
    for _ in 0..300 {
        cluster.run(STEP);
        assert_eq!(cluster.disks(), [DiskState::Healthy; 3]);
    }
    (cluster.nodes[0].sync, cluster.nodes[1].sync) = (Duration::ZERO, Duration::ZERO);
    cluster.run(3 * SECOND);
    assert_eq!(cluster.disks(), [DiskState::Healthy, DiskState::Healthy, DiskState::Slow]);
}

#[test]
fn disk_is_not_slow_before_the_rare_reports_of_its_peers_are_due() {
    let mut cluster = Cluster::new(&[0; 3]);
    cluster.report_interval = 5 * SECOND;
    cluster.run(10 * SECOND);
    cluster.nodes.iter_mut().for_each(|node| node.sync = 2 * STEP);
    for _ in 0..100 {
        cluster.run(STEP);
        assert_eq!(cluster.disks(), [DiskState::Healthy; 3]);
    }
    cluster.nodes[..2].iter_mut().for_each(|node| node.sync = Duration::ZERO);
    cluster.run(20 * SECOND);
    assert_eq!(cluster.disks(), [DiskState::Healthy, DiskState::Healthy, DiskState::Slow]);
}

#[test]
fn disk_whose_writes_all_end_late_keeps_hanging() {
    let mut cluster = Cluster::new(&[0; 3]);
    cluster.nodes[0].sync = 2 * SECOND;
    cluster.run(2 * SECOND);
    for _ in 0..100 {
        cluster.run(STEP);
        assert_eq!(cluster.disks()[0], DiskState::Hanging);
    }
}

#[test]
fn lane_that_waits_for_the_engine_counts_as_a_hanging_disk() {
    let mut cluster = Cluster::new(&[0; 3]);
    cluster.nodes[0].log.is_lane_blocked = true;
    cluster.run(SECOND + 2 * STEP);
    assert_eq!(cluster.disks()[0], DiskState::Hanging);
}

#[test]
fn overdue_write_is_only_an_alarm_without_a_quicker_disk() {
    for nodes in [1, 3] {
        let mut cluster = Cluster::new(&vec![0; nodes]);
        cluster.nodes.iter_mut().for_each(|node| node.sync = HANG);
        for (time, is_overdue) in [(4 * SECOND, false), (2 * SECOND, true)] {
            cluster.run(time);
            assert_eq!(cluster.disks(), vec![DiskState::Healthy; nodes]);
            assert_eq!(cluster.nodes[0].monitor.health().is_write_overdue, is_overdue);
        }
    }
}

#[test]
fn disks_that_hang_together_give_way_to_a_quick_one() {
    let mut cluster = Cluster::new(&[0; 4]);
    cluster.nodes[..3].iter_mut().for_each(|node| node.sync = HANG);
    for _ in 0..3 {
        cluster.run(6 * SECOND);
        assert_eq!(cluster.disks()[..3], [DiskState::Hanging; 3]);
    }
}

#[test]
fn verdict_ends_when_the_peers_become_as_slow() {
    let mut cluster = Cluster::new(&[0; 3]);
    cluster.nodes[0].sync = 2 * SECOND;
    cluster.run(3 * SECOND);
    assert_eq!(cluster.disks()[0], DiskState::Hanging);
    cluster.nodes.iter_mut().for_each(|node| node.sync = 2 * SECOND);
    cluster.run(3 * SECOND);
    assert_eq!(cluster.disks(), [DiskState::Healthy; 3]);
    assert_eq!(cluster.nodes[2].monitor.health().sync_times[&NodeId(0)], 4 * SECOND);
}

#[test]
fn one_wrong_clock_is_never_used() {
    for error in [30 * DAY_MS, -300_000] {
        for wrong_from_start in [0, error] {
            let mut cluster = Cluster::new(&[wrong_from_start, 0, 0]);
            cluster.run(STEP);
            cluster.nodes[0].clock_error_ms = error;
            for _ in 0..30 {
                assert_eq!(cluster.time(0), (0, TimeTrust::Confirmed));
                cluster.run(STEP);
            }
            let faults = &cluster.nodes[2].monitor.health().faults;
            assert!(faults.len() == 1 && faults[&NodeId(0)].has_wrong_clock, "{faults:?}");
            cluster.is_cut = true;
            cluster.run(5 * SECOND);
            assert_eq!(cluster.time(0), (0, TimeTrust::InDoubt));
            assert_eq!(cluster.time(1), (0, TimeTrust::Confirmed));
        }
    }
}

#[test]
fn jump_of_all_clocks_is_followed() {
    for (nodes, trust) in [(1, TimeTrust::OnlyClock), (3, TimeTrust::Confirmed)] {
        let mut cluster = Cluster::new(&vec![0; nodes]);
        cluster.run(SECOND);
        cluster.nodes.iter_mut().for_each(|node| node.clock_error_ms = DAY_MS);
        cluster.run(2 * SECOND);
        assert_eq!(cluster.time(0), (DAY_MS, trust));
    }
}

#[test]
fn two_clocks_that_differ_leave_the_time_in_doubt() {
    for wrong_from_start in [0, DAY_MS] {
        let mut cluster = Cluster::new(&[wrong_from_start, 0]);
        cluster.run(SECOND);
        cluster.nodes[0].clock_error_ms = DAY_MS;
        cluster.run(2 * SECOND);
        assert_eq!([0, 1].map(|node| cluster.time(node)), [(0, TimeTrust::InDoubt); 2]);
    }
}

#[test]
fn starting_node_waits_briefly_for_another_clock() {
    let mut cluster = Cluster::new(&[0; 3]);
    cluster.is_cut = true;
    cluster.run(2 * SECOND);
    assert_eq!(cluster.time(0).1, TimeTrust::Pending);
    cluster.run(2 * SECOND);
    assert_eq!(cluster.time(0).1, TimeTrust::Unconfirmed);
}

#[test]
fn backlog_of_a_peer_counts_unless_its_disk_has_a_fault() {
    let mut cluster = Cluster::new(&[0, 0, 0]);
    let backlogs = |cluster: &mut Cluster| {
        cluster.run(5 * SECOND);
        Vec::from_iter(cluster.nodes[2].monitor.health().backlogs.clone())
    };
    (cluster.nodes[0].backlog, cluster.nodes[1].backlog) = (60, 60);
    assert_eq!(backlogs(&mut cluster), [(NodeId(0), 57), (NodeId(1), 57)]);
    (cluster.nodes[0].sync, cluster.nodes[1].backlog) = (HANG, 0);
    assert_eq!(backlogs(&mut cluster), []);
}
