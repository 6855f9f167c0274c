//! Finds out that a running node is half alive: its disk hangs or is slow, its clock is wrong, or it
//! can accept no client.
//!
//! ```text
//!   own log, clock, listener ──> Monitor ──> Health ──> lanes: who should not lead, and
//!   vitals of peers ───────────>    │                   whether the time can be trusted
//!                                   └──> own vitals ──> peers
//! ```
//!
//! Each node judges only itself, by comparison with its peers, and tells them the result.
//!
//! * **HEALTH-1** A node with a fault leads a shard only while no healthy replica can.
//! * **HEALTH-2** A disk is slow or hangs only in comparison, so nodes whose disks are equally slow
//!   keep their leaderships and stay ready.
//! * **HEALTH-3** A node follows a jump of its wall clock only if a majority of clocks agrees.
//! * **HEALTH-5** A verdict on a disk never removes the last ready node, the last replica that serves
//!   a leaderless shard, or the last backup that keeps up.
//!
//! None of this affects the safety of replication. docs/design/half-failures.md has the limits.

mod audit;
mod clocks;
mod disk;
mod observation;
mod steady;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{NodeId, Time, Timestamp};
use atoll_replica::{DiskState, NodeFaults, Vitals};

pub use clocks::{CLOCK_TOLERANCE, ClockReading, TimeTrust, TrustedTime};
use clocks::{Clocks, PeerClock};
pub use disk::LogProgress;
use disk::{Disk, SLOW_MIN};
pub use observation::Observation;
use steady::Steady;

/// A peer keeps its faults for this long after its link has broken. A slow disk breaks links briefly,
/// and the peer must not get leaderships back each time it returns.
const FAULTS_KEPT_FOR: Duration = Duration::from_secs(5);
/// An older report says little about a disk that has just become slow.
const REPORT_AGE_MAX: Duration = Duration::from_millis(500);
/// Lanes learn sync times of up to a quarter of the election timeout, doubled this often.
const SYNC_TIME_DOUBLINGS_MAX: u32 = 8;

/// What lanes know of the health of nodes.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Health {
    /// This node and the peers that it has lately reached, if they have a fault.
    pub faults: BTreeMap<NodeId, NodeFaults>,
    /// How far this node's time can be trusted.
    pub time: TimeTrust,
    /// Whether the time is in a transition. When that ends, even idle replicas may have work.
    pub is_in_transition: bool,
    /// The backlogs of the engines of peers, in percent. A peer that is down, or whose disk has a
    /// fault, is left out: writers don't wait for it. [`CatchUpLoad::log_pressure`] counts as a
    /// backlog, also that of this node.
    pub backlogs: BTreeMap<NodeId, u8>,
    /// How long a sync takes, on the nodes where that is a quarter of the election timeout or more.
    /// The times are rounded up, so that they seldom change.
    pub sync_times: BTreeMap<NodeId, Duration>,
    /// Whether a write of this node's log is long overdue. That only raises an alarm: if no peer has a
    /// quicker disk, the node has no fault and serves what it can.
    pub is_write_overdue: bool,
}

impl Health {
    /// The faults of one node.
    #[must_use]
    pub fn of(&self, node: NodeId) -> NodeFaults {
        self.faults.get(&node).copied().unwrap_or_default()
    }
}

/// What replicas that catch up cost a node.
#[derive(Clone, Copy, Default, Debug)]
pub struct CatchUpLoad {
    /// How near its log is to the limit of what it keeps for them, in percent.
    pub log_pressure: u8,
    /// Whether it has lately sent or received so much that its disk may be busy with that.
    pub is_bulk: bool,
}

/// Judges one node.
#[derive(Debug)]
pub struct Monitor {
    node: NodeId,
    election_timeout: Duration,
    peers: BTreeMap<NodeId, Peer>,
    clocks: Clocks,
    disk: Disk,
    is_out_of_connections: Steady<bool>,
    /// A moving average, since a backlog rises and falls with each flush.
    backlog: u8,
    log_pressure: u8,
    health: Health,
}

#[derive(Default, Debug)]
struct Peer {
    is_up: bool,
    /// Its last vitals, and when they arrived.
    last: Option<(Time, Vitals)>,
    /// The time between its last two reports. It takes as long to learn that it should try its disk.
    interval: Duration,
}

impl Peer {
    fn is_recent(&self, now: Time) -> bool {
        self.last.is_some_and(|(at, _)| now.since(at) <= REPORT_AGE_MAX)
    }

    /// Whether it reports often, as a peer does that shares a shard with this node.
    fn is_current(&self, now: Time) -> bool {
        self.is_recent(now) && self.interval <= REPORT_AGE_MAX
    }
}

impl Monitor {
    /// A monitor for a node that starts now. Its lanes need [`Self::health`] before their first turn.
    #[must_use]
    pub fn new(node: NodeId, election_timeout: Duration, now: Time, wall: Timestamp) -> Self {
        Self {
            node,
            election_timeout,
            peers: BTreeMap::new(),
            clocks: Clocks::new(now, wall),
            disk: Disk::new(election_timeout, now),
            is_out_of_connections: Steady::new(false),
            backlog: 0,
            log_pressure: 0,
            health: Health { time: TimeTrust::Pending, ..Health::default() },
        }
    }

    /// Tells a node without peers when it last ran. Call it before the first observation.
    pub fn resume_after(&mut self, last_run: Timestamp) {
        self.clocks.resume_after(last_run);
    }

    /// How often to call [`Self::observe`].
    #[must_use]
    pub fn interval(&self) -> Duration {
        (self.election_timeout / 4).clamp(Duration::from_millis(25), Duration::from_millis(250))
    }

    /// Takes the vitals of a peer. Returns whether to call [`Self::observe`] at once.
    pub fn on_vitals(&mut self, now: Time, from: NodeId, vitals: Vitals) -> bool {
        let peer = self.peers.entry(from).or_default();
        let before = peer.last.replace((now, vitals));
        peer.interval = before.map_or(Duration::ZERO, |(at, _)| now.since(at));
        let has_become_slow = |it: Vitals| it.sync_time < SLOW_MIN && vitals.sync_time >= SLOW_MIN;
        before.is_none_or(|(_, it)| it.faults != vitals.faults || has_become_slow(it))
    }

    /// Takes a change of the link to a peer. Call [`Self::observe`] next.
    pub fn on_liveness(&mut self, node: NodeId, is_up: bool) {
        self.peers.entry(node).or_default().is_up = is_up;
    }

    /// Takes the load for the next observations.
    pub fn on_catch_up_load(&mut self, load: CatchUpLoad) {
        (self.log_pressure, self.disk.has_bulk_work) = (load.log_pressure, load.is_bulk);
    }

    /// Judges the node again. Returns whether [`Self::health`] has changed.
    pub fn observe(&mut self, now: Time, seen: Observation) -> bool {
        let reachable = || self.peers.iter().filter(|(_, peer)| peer.is_up);
        let reports = || reachable().filter_map(|(node, peer)| Some((*node, peer.last?.1)));
        let clocks = reachable()
            .map(|(node, peer)| (*node, peer.last.map(|(at, it)| PeerClock::of(at, it))));
        self.clocks.compare(now, seen, &clocks.collect::<Vec<_>>());
        let ages =
            reachable().filter_map(|(_, peer)| Some(now.since(peer.last?.0) + peer.interval));
        let has_current = reachable().any(|(_, peer)| peer.is_current(now));
        self.disk.report_age = ages.max().filter(|_| !has_current).unwrap_or_default();
        self.disk.observe(now, seen.log, self.sync_times_of_peers(now));
        let own = NodeFaults {
            disk: self.disk.state(),
            has_wrong_clock: self.clocks.is_wrong(),
            is_out_of_connections: self
                .is_out_of_connections
                .follow(now, seen.is_out_of_connections),
        };
        let known = self.peers.iter().filter_map(|(node, peer)| {
            let (at, vitals) = peer.last?;
            (peer.is_up || now.since(at) < FAULTS_KEPT_FOR).then_some((*node, vitals))
        });
        let sync_times = known.clone().map(|(node, it)| (node, it.sync_time));
        let sync_times = sync_times.chain([(self.node, self.disk.sync_time())]);
        let sync_times =
            sync_times.filter_map(|(node, it)| Some((node, self.round_up(it)?))).collect();
        let all = known.map(|(node, it)| (node, it.faults)).chain([(self.node, own)]);
        let faults = all.filter(|(_, it)| *it != NodeFaults::default()).collect();
        self.backlog = ((3 * u16::from(self.backlog) + u16::from(seen.backlog)) / 4) as u8;
        let lagging =
            reports().filter(|(_, it)| it.backlog > 0 && it.faults.disk == DiskState::Healthy);
        let of_log = (self.log_pressure > 0).then_some((self.node, self.log_pressure));
        let backlogs = lagging.map(|(node, it)| (node, it.backlog)).chain(of_log).collect();
        let is_write_overdue = self.disk.is_overdue();
        let health = Health {
            faults,
            time: self.clocks.trust(),
            is_in_transition: self.clocks.is_in_transition(),
            backlogs,
            sync_times,
            is_write_overdue,
        };
        std::mem::replace(&mut self.health, health) != self.health
    }

    /// The sync times of the reachable peers. Peers that share no shard with this node report seldom,
    /// and count only if no other has reported lately.
    fn sync_times_of_peers(&self, now: Time) -> Vec<Duration> {
        let peers = self.peers.values().filter(|peer| peer.is_up);
        let rank = |peer: &Peer| (peer.is_current(now), peer.is_recent(now));
        let best = peers.clone().map(rank).max();
        let counted = peers.filter(|peer| Some(rank(peer)) == best);
        counted.filter_map(|peer| Some(peer.last?.1.sync_time)).collect()
    }

    /// A sync time as [`Health::sync_times`] has it.
    fn round_up(&self, time: Duration) -> Option<Duration> {
        let least = self.election_timeout / 4;
        let mut steps = (1..SYNC_TIME_DOUBLINGS_MAX).map(|doublings| least * (1 << doublings));
        let most = least * (1 << SYNC_TIME_DOUBLINGS_MAX);
        (time >= least).then(|| steps.find(|step| *step > time).unwrap_or(most))
    }

    /// The result of the last observation.
    #[must_use]
    pub fn health(&self) -> &Health {
        &self.health
    }

    /// What turns this node's clocks into the time to use.
    #[must_use]
    pub fn time(&self) -> TrustedTime {
        self.clocks.time()
    }

    /// What this node tells its peers.
    #[must_use]
    pub fn vitals(&self, now: Time, wall: Timestamp) -> Vitals {
        Vitals {
            wall,
            confirmed_time: self.clocks.confirmed_time(now, wall),
            sync_time: self.disk.sync_time(),
            backlog: self.backlog.max(self.log_pressure),
            faults: self.health.of(self.node),
        }
    }

    /// Whether the log's writer should sync something although it is idle. Only a sync shows that a
    /// disk has recovered, or that it is as slow as a peer's.
    #[must_use]
    pub fn wants_sync(&self, now: Time) -> bool {
        let is_any_slow = self.disk.sync_time() >= SLOW_MIN
            || self.sync_times_of_peers(now).iter().any(|time| *time >= SLOW_MIN);
        let has_any_fault = self.health.faults.values().any(|it| it.disk != DiskState::Healthy);
        (is_any_slow || has_any_fault) && self.disk.is_trial_due(now)
    }
}
