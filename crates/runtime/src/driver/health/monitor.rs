//! The node's health monitor (`atoll_node::health`), shared by its threads. `checks` runs it.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use atoll_base::{NodeId, Timestamp};
use atoll_node::health::{
    CLOCK_TOLERANCE, CatchUpLoad, ClockReading, Health, LogProgress, Monitor, Observation,
    TimeTrust, TrustedTime,
};
use atoll_replica::{DiskState, NodeFaults, Vitals};
use atoll_transport::Capacity;
use tokio::sync::{Notify, watch};

use super::clock::Clock;
use crate::config::NodeConfig;
use crate::mutex::lock;

/// The monitor, and what the node's threads tell it and read from it.
pub struct HealthState {
    node: NodeId,
    clock: Clock,
    /// The data folder, which names the disk.
    pub(crate) folder: PathBuf,
    pub election_timeout: Duration,
    monitor: Mutex<Monitor>,
    /// A copy of [`Monitor::time`], which every turn of a lane reads.
    time: RwLock<TrustedTime>,
    current: watch::Sender<Health>,
    pub(crate) log: Mutex<LogProgress>,
    /// The log thread should sync something if it is idle.
    pub(crate) wants_sync: AtomicBool,
    /// The connections of the client port.
    pub clients: Arc<Capacity>,
    /// Whether the link to some node of the cluster is down.
    pub lacks_peer: watch::Sender<bool>,
    pub(crate) observation_due: Notify,
}

/// What can be wrong with a running node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// A write or sync of the disk does not return.
    HangingDisk,
    /// The disk is much slower than those of the other nodes.
    SlowDisk,
    /// The node's clock differs from that of the majority.
    WrongClock,
    /// No majority of clocks agrees.
    TimeInDoubt,
    /// The node can accept no more connections.
    OutOfConnections,
}

impl Fault {
    /// Each with its label in metrics.
    pub const ALL: [(Self, &str); 5] = [
        (Self::HangingDisk, "hanging_disk"),
        (Self::SlowDisk, "slow_disk"),
        (Self::WrongClock, "wrong_clock"),
        (Self::TimeInDoubt, "time_in_doubt"),
        (Self::OutOfConnections, "out_of_connections"),
    ];
}

/// The file in the data folder that says when the node last ran, in milliseconds since 1970.
pub(super) const LAST_RUN_FILE: &str = "LAST_RUN";

impl HealthState {
    pub(crate) fn new(config: &NodeConfig, clock: Clock) -> Self {
        let node = config.node_id;
        let monitor = Monitor::new(node, config.election_timeout, clock.now(), Clock::wall());
        Self {
            node,
            clock,
            folder: config.data.clone(),
            election_timeout: config.election_timeout,
            time: RwLock::new(monitor.time()),
            current: watch::Sender::new(monitor.health().clone()),
            monitor: Mutex::new(monitor),
            log: Mutex::default(),
            wants_sync: AtomicBool::new(false),
            clients: Arc::default(),
            lacks_peer: watch::Sender::new(false),
            observation_due: Notify::new(),
        }
    }

    /// Tells the monitor of a node without peers when that last ran.
    pub(crate) fn resume_after_last_run(&self) {
        let text = std::fs::read_to_string(self.folder.join(LAST_RUN_FILE)).unwrap_or_default();
        if let Ok(time) = text.trim().parse() {
            let mut monitor = lock(&self.monitor);
            monitor.resume_after(Timestamp(time));
            *self.time.write().unwrap_or_else(PoisonError::into_inner) = monitor.time();
        }
    }

    /// The wall clock, or the time of the other nodes if that clock is wrong.
    pub fn time(&self) -> Timestamp {
        self.time_at(self.clock.now()).time
    }

    pub(crate) fn time_at(&self, now: atoll_base::Time) -> ClockReading {
        let time = *self.time.read().unwrap_or_else(PoisonError::into_inner);
        time.reading(now, Clock::wall())
    }

    pub(crate) fn current(&self) -> watch::Receiver<Health> {
        self.current.subscribe()
    }

    /// Whether the time is good enough to delete something because of its age.
    pub fn is_time_trusted(&self) -> bool {
        let is_only_time = self.time_at(self.clock.now()).dispute.earlier_ms == 0;
        is_only_time && self.current.borrow().time.is_trusted()
    }

    pub fn has(&self, fault: Fault) -> bool {
        let health = self.current.borrow();
        let NodeFaults { disk, has_wrong_clock, is_out_of_connections } = health.of(self.node);
        match fault {
            Fault::HangingDisk => disk == DiskState::Hanging || health.is_write_overdue,
            Fault::SlowDisk => disk == DiskState::Slow,
            Fault::WrongClock => has_wrong_clock,
            Fault::TimeInDoubt => health.time == TimeTrust::InDoubt,
            Fault::OutOfConnections => is_out_of_connections,
        }
    }

    /// Whether other nodes have quicker disks, and take over from this one because its disk hangs.
    pub(crate) fn is_disk_given_up(&self) -> bool {
        self.current.borrow().of(self.node).disk == DiskState::Hanging
    }

    /// Describes the fault, if this node has it.
    pub(crate) fn describe(&self, fault: Fault) -> Option<String> {
        let folder = self.folder.display();
        self.has(fault).then(|| match fault {
            Fault::HangingDisk => format!("the disk of its data folder {folder} hangs"),
            Fault::SlowDisk => format!(
                "the disk of its data folder {folder} is far slower than those of its peers, or \
                 has lately been"
            ),
            Fault::WrongClock => {
                let (own, used) = (Clock::wall(), self.time());
                let direction = if own > used { "ahead of" } else { "behind" };
                let seconds = own.0.abs_diff(used.0) / 1000;
                format!("its clock is {seconds} s {direction} the majority's, whose time it uses")
            }
            Fault::TimeInDoubt => {
                format!("it finds no majority of clocks that agree within {CLOCK_TOLERANCE:?}")
            }
            Fault::OutOfConnections => {
                "it accepts no more clients: see connections_max and the limit of open files".into()
            }
        })
    }

    pub(crate) fn own_vitals(&self) -> Vitals {
        lock(&self.monitor).vitals(self.clock.now(), Clock::wall())
    }

    pub(crate) fn on_vitals(&self, from: NodeId, vitals: Vitals) {
        if lock(&self.monitor).on_vitals(self.clock.now(), from, vitals) {
            self.observation_due.notify_one();
        }
    }

    pub(crate) fn on_liveness(&self, node: NodeId, is_up: bool) {
        lock(&self.monitor).on_liveness(node, is_up);
        self.observation_due.notify_one();
    }

    pub(crate) fn interval(&self) -> Duration {
        lock(&self.monitor).interval()
    }

    /// Judges the node again. Returns the result if it has changed.
    pub(crate) fn observe(&self, seen: Observation, load: CatchUpLoad) -> Option<Health> {
        let (mut monitor, now) = (lock(&self.monitor), self.clock.now());
        monitor.on_catch_up_load(load);
        let health = monitor.observe(now, seen).then(|| monitor.health().clone());
        *self.time.write().unwrap_or_else(PoisonError::into_inner) = monitor.time();
        self.wants_sync.store(monitor.wants_sync(now), Relaxed);
        drop(monitor);
        health.inspect(|it| drop(self.current.send_replace(it.clone())))
    }
}
