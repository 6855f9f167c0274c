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
//! * **HEALTH-2** A disk is slow only in comparison, so leadership stays when all disks are slow.
//! * **HEALTH-3** A node follows a jump of its wall clock only if a majority of clocks agrees.
//!
//! None of this affects the safety of replication. docs/design/half-failures.md has the limits.

mod clocks;
mod disk;
mod steady;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{NodeId, Time, Timestamp};
use atoll_replica::{DiskState, NodeFaults, Vitals};

pub use clocks::{CLOCK_TOLERANCE, TimeTrust, TrustedTime};
use clocks::{Clocks, PeerClock};
use disk::Disk;
pub use disk::LogProgress;
use steady::Steady;

/// A peer keeps its faults for this long after its link has broken. A slow disk breaks links briefly,
/// and the peer must not get leaderships back each time it returns.
const FAULTS_KEPT_FOR: Duration = Duration::from_secs(5);

/// What lanes know of the health of nodes.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Health {
    /// This node and the peers that it has lately reached, if they have a fault.
    pub faults: BTreeMap<NodeId, NodeFaults>,
    /// How far this node's time can be trusted.
    pub time: TimeTrust,
    /// The backlogs of the engines of peers, in percent. A peer that is down, or whose disk has a
    /// fault, is left out: writers don't wait for it.
    pub backlogs: BTreeMap<NodeId, u8>,
}

impl Health {
    /// The faults of one node.
    #[must_use]
    pub fn of(&self, node: NodeId) -> NodeFaults {
        self.faults.get(&node).copied().unwrap_or_default()
    }
}

/// What a node observes of itself.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    /// Its wall clock.
    pub wall: Timestamp,
    /// The state of its log's writer.
    pub log: LogProgress,
    /// Whether it would refuse the next client.
    pub is_out_of_connections: bool,
    /// The backlog of its engine, in percent.
    pub backlog: u8,
    /// Whether its cluster has other nodes.
    pub has_peers: bool,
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
    health: Health,
}

#[derive(Default, Debug)]
struct Peer {
    is_up: bool,
    /// Its last vitals, and when they arrived. Builds before format 5 send none.
    last: Option<(Time, Vitals)>,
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
            health: Health { time: TimeTrust::Pending, ..Health::default() },
        }
    }

    /// How often to call [`Self::observe`].
    #[must_use]
    pub fn interval(&self) -> Duration {
        (self.election_timeout / 4).clamp(Duration::from_millis(25), Duration::from_millis(250))
    }

    /// Takes the vitals of a peer. Returns whether to call [`Self::observe`] at once.
    pub fn on_vitals(&mut self, now: Time, from: NodeId, vitals: Vitals) -> bool {
        let before = self.peers.entry(from).or_default().last.replace((now, vitals));
        before.is_none_or(|(_, it)| it.faults != vitals.faults)
    }

    /// Takes a change of the link to a peer. Call [`Self::observe`] next.
    pub fn on_liveness(&mut self, node: NodeId, is_up: bool) {
        self.peers.entry(node).or_default().is_up = is_up;
    }

    /// Judges the node again. Returns whether [`Self::health`] has changed.
    pub fn observe(&mut self, now: Time, seen: Observation) -> bool {
        let reachable = || self.peers.iter().filter(|(_, peer)| peer.is_up);
        let reports = || reachable().filter_map(|(node, peer)| Some((*node, peer.last?.1)));
        let clocks = reachable().map(|(_, peer)| peer.last.map(|(at, it)| PeerClock::of(at, it)));
        self.clocks.compare(now, seen, &clocks.collect::<Vec<_>>());
        self.disk.observe(now, seen.log, reports().map(|(_, it)| it.sync_time).collect());
        let own = NodeFaults {
            disk: self.disk.state(),
            has_wrong_clock: self.clocks.is_wrong(),
            is_out_of_connections: self
                .is_out_of_connections
                .follow(now, seen.is_out_of_connections),
        };
        let known = self.peers.iter().filter_map(|(node, peer)| {
            let (at, vitals) = peer.last?;
            (peer.is_up || now.since(at) < FAULTS_KEPT_FOR).then_some((*node, vitals.faults))
        });
        let all = known.chain([(self.node, own)]);
        let faults = all.filter(|(_, it)| *it != NodeFaults::default()).collect();
        self.backlog = ((3 * u16::from(self.backlog) + u16::from(seen.backlog)) / 4) as u8;
        let lagging =
            reports().filter(|(_, it)| it.backlog > 0 && it.faults.disk == DiskState::Healthy);
        let backlogs = lagging.map(|(node, it)| (node, it.backlog)).collect();
        let health = Health { faults, time: self.clocks.trust(), backlogs };
        std::mem::replace(&mut self.health, health) != self.health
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
            confirmed_time: self.clocks.was_confirmed().then(|| self.time().read(now, wall)),
            sync_time: self.disk.sync_time(),
            backlog: self.backlog,
            faults: self.health.of(self.node),
        }
    }

    /// Whether the log's writer should sync something although it is idle. Only a sync shows that a
    /// disk has recovered, or that it is as slow as a peer's.
    #[must_use]
    pub fn wants_sync(&self, now: Time) -> bool {
        self.health.faults.values().any(|it| it.disk != DiskState::Healthy)
            && self.disk.is_idle(now)
    }
}
