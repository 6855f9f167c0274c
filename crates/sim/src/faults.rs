//! The fault schedule of a run, generated from the seed.
//!
//! Each run draws a random subset of the kinds and its own intensities (swarm testing, Groce et al.
//! 2012): many runs with a few kinds explore more than one with all. A target may be a role ("the
//! leader of shard 3"), which is resolved when the fault starts.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::time::Duration;

use atoll_base::{Rng, Time};

use crate::moment::{Moment, Trigger};

/// A kind of fault, for choosing and counting.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FaultKind {
    /// A network partition with two sides.
    Partition,
    /// One isolated node.
    Isolate,
    /// A link or a node's whole traffic that works one way only (known failure R7).
    OneWay,
    /// A ring or bridge topology.
    Shape,
    /// A link with high latency.
    SlowLink,
    /// Loss, duplication and reordering beyond the run's own.
    Storm,
    /// Power loss and restart of one node.
    Crash,
    /// Power loss of all nodes at once.
    Blackout,
    /// A process pause.
    Pause,
    /// Wall clocks that jump.
    WallJump,
    /// Slow syncs.
    DiskStall,
    /// A disk without space.
    DiskFull,
    /// An fsync that fails: the process aborts and restarts.
    SyncFails,
    /// A flipped bit in the log of a stopped or running node.
    BitFlip,
    /// A section of the log that comes back as garbage (known failure T14).
    LostStretch,
    /// A leadership transfer.
    Transfer,
    /// A sync that does not return.
    DiskHang,
    /// A clock that is wrong by minutes to years.
    WrongClock,
    /// A node that stays dead, cut off, hanging or with a wrong clock after all other faults.
    Lasting,
    /// Most clocks, or all, are ahead or behind alike.
    WrongMajority,
    /// All machines sleep for hours, and their wall clocks then jump to the right time.
    Sleep,
}

impl FaultKind {
    /// Every kind.
    pub const ALL: [Self; 21] = [
        Self::Partition,
        Self::Isolate,
        Self::OneWay,
        Self::Shape,
        Self::SlowLink,
        Self::Storm,
        Self::Crash,
        Self::Blackout,
        Self::Pause,
        Self::WallJump,
        Self::DiskStall,
        Self::DiskFull,
        Self::SyncFails,
        Self::BitFlip,
        Self::LostStretch,
        Self::Transfer,
        Self::DiskHang,
        Self::WrongClock,
        Self::Lasting,
        Self::WrongMajority,
        Self::Sleep,
    ];

    /// The kind's name on the command line and in summaries.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Partition => "partition",
            Self::Isolate => "isolate",
            Self::OneWay => "one-way",
            Self::Shape => "shape",
            Self::SlowLink => "slow-link",
            Self::Storm => "storm",
            Self::Crash => "crash",
            Self::Blackout => "blackout",
            Self::Pause => "pause",
            Self::WallJump => "wall-jump",
            Self::DiskStall => "disk-stall",
            Self::DiskFull => "disk-full",
            Self::SyncFails => "sync-fails",
            Self::BitFlip => "bit-flip",
            Self::LostStretch => "lost-stretch",
            Self::Transfer => "transfer",
            Self::DiskHang => "disk-hang",
            Self::WrongClock => "wrong-clock",
            Self::Lasting => "lasting",
            Self::WrongMajority => "wrong-majority",
            Self::Sleep => "sleep",
        }
    }

    pub(crate) fn damages_logs(self) -> bool {
        matches!(self, Self::BitFlip | Self::LostStretch)
    }

    /// Whether only runs with half failures have it.
    pub(crate) fn is_half_failure(self) -> bool {
        matches!(self, Self::DiskHang | Self::WrongClock | Self::Lasting)
    }

    /// The kind with this name, if there is one.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

/// The node that a fault affects, resolved when it starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// The node with this index.
    Node(usize),
    /// The leader of the shard with this index, or a random node.
    LeaderOf(usize),
    /// The node that triggered the fault, or a random node.
    Actor,
}

/// One fault.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fault {
    /// Nodes whose bit is set can't talk to the others; clients reach both sides.
    Partition {
        /// One bit per node.
        side: u64,
    },
    /// The node can't talk to other nodes; `clients` says whether clients still reach it.
    Isolate {
        /// The affected node.
        target: Target,
        /// Whether clients reach it.
        clients: Reach,
    },
    /// The node's messages to other nodes vanish, or theirs to it.
    OneWay {
        /// The affected node.
        target: Target,
        /// The direction that is cut.
        direction: Direction,
    },
    /// Every node talks only to its neighbours in the list.
    Ring,
    /// Two halves of the cluster reach one node, but not each other.
    Bridge {
        /// The node that both halves reach.
        middle: usize,
    },
    /// All traffic of the node takes this much longer.
    SlowLink {
        /// The affected node.
        target: Target,
        /// The size of the jump.
        extra: Duration,
    },
    /// The whole network loses, repeats and reorders.
    Storm,
    /// The node loses power; it comes back when the fault ends.
    Crash {
        /// The affected node.
        target: Target,
        /// What is done to its log while it is down.
        damage: Damage,
    },
    /// A bit flips in the log of a running node.
    Rot {
        /// The affected node.
        target: Target,
    },
    /// The large values that a node has can't be read any more.
    LostValues {
        /// The affected node.
        target: Target,
        /// Whether the read error ends with the fault, so that it is a false alarm.
        passes: bool,
    },
    /// All nodes lose power.
    Blackout,
    /// The node's process is paused.
    Pause {
        /// The affected node.
        target: Target,
    },
    /// The node's wall clock jumps.
    WallJump {
        /// The affected node.
        target: Target,
        /// The size of the jump.
        by_ms: i64,
    },
    /// The node's disk takes this much longer.
    DiskStall {
        /// The affected node.
        target: Target,
        /// The added time per sync.
        extra: Duration,
    },
    /// The node's disk completes no write.
    DiskHang {
        /// The affected node.
        target: Target,
    },
    /// A wall clock is wrong, and all others are right.
    WrongClock {
        /// The affected node.
        target: Target,
        /// The error.
        by_ms: i64,
    },
    /// Most wall clocks are wrong alike, and all others are right.
    WrongMajority {
        /// The error.
        by_ms: i64,
        /// Whether all nodes restart with these clocks, so that they see no jump.
        restarts: bool,
    },
    /// All machines sleep. Each wall clock steps to the right time within the fault's duration.
    Sleep {
        /// The true time that passes while monotonic clocks stand still.
        ms: i64,
    },
    /// The node's disk has no space.
    DiskFull {
        /// The affected node.
        target: Target,
        /// The number of writes that succeed in part.
        short_writes: u64,
    },
    /// The node's next fsync fails.
    SyncFails {
        /// The affected node.
        target: Target,
    },
    /// A leadership transfer.
    Transfer {
        /// The index of the shard.
        shard: usize,
        /// The index of the new leader.
        to: usize,
    },
}

/// What else happens to a node that lost power.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Damage {
    /// Nothing.
    None,
    /// One bit of its log flips.
    BitFlip,
    /// Its engine is lost, except for the copy of its replica records.
    LostEngine,
    /// A section of its log is garbage.
    LostStretch,
}

/// Whether clients reach an isolated node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reach {
    /// They do.
    Open,
    /// They do not.
    Closed,
}

/// Which direction of traffic vanishes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// What the node sends.
    Outgoing,
    /// What is sent to it.
    Incoming,
}

impl Fault {
    /// Whether it cuts or slows links.
    pub(crate) fn affects_links(&self) -> bool {
        matches!(
            self,
            Self::Partition { .. }
                | Self::Isolate { .. }
                | Self::OneWay { .. }
                | Self::Ring
                | Self::Bridge { .. }
                | Self::SlowLink { .. }
        )
    }

    /// Whether the end of `other` also ends this fault.
    pub(crate) fn ends_with(&self, other: &Self) -> bool {
        match self {
            Self::Storm
            | Self::DiskStall { .. }
            | Self::DiskFull { .. }
            | Self::SyncFails { .. }
            | Self::DiskHang { .. }
            | Self::WrongMajority { .. }
            | Self::WrongClock { .. } => discriminant(self) == discriminant(other),
            _ => self.affects_links() && other.affects_links(),
        }
    }
}

/// A fault with its time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Planned {
    /// When it starts.
    pub from: Time,
    /// When it ends.
    pub until: Time,
    /// For choosing and counting.
    pub kind: FaultKind,
    /// What it is.
    pub fault: Fault,
    /// An event that delays the start. The duration stays the same.
    pub trigger: Option<Trigger>,
}

/// How large a run is, for the schedule.
#[derive(Clone, Copy, Debug)]
pub struct Scale {
    /// Number of nodes.
    pub nodes: usize,
    /// Number of shards.
    pub shards: usize,
    /// The length of the fault phase.
    pub duration: Duration,
}

/// All faults of a run, by time.
#[derive(Clone, Default, Debug)]
pub struct Schedule {
    /// Ordered by `from`.
    pub faults: Vec<Planned>,
}

impl Schedule {
    /// Draws faults of `kinds`, each for a random part of the run, at a random rate.
    #[must_use]
    pub fn random(rng: &mut Rng, scale: Scale, kinds: &[FaultKind]) -> Self {
        let kinds = kinds.iter().copied().filter(|kind| *kind != FaultKind::Lasting);
        let chosen: Vec<FaultKind> = kinds.filter(|_| rng.chance(2, 5)).collect();
        let gap = u64::try_from(scale.duration.as_nanos()).unwrap_or(u64::MAX) / rng.range(3, 25);
        let end = Time::ZERO.after(scale.duration);
        let mut faults = Vec::new();
        let mut at = Time(rng.below(gap));
        while at < end {
            let Some(kind) = rng.pick(&chosen).copied() else { break };
            let trigger = rng.chance(waiting_percent(kind), 100).then(|| Trigger::random(rng));
            let target = match trigger {
                Some(_) if rng.chance(1, 2) => Target::Actor,
                _ => random_target(rng, scale),
            };
            let fault = random_fault(rng, kind, target, scale);
            let until = at.after(length(rng, kind)).min(end);
            faults.push(Planned { from: at, until, kind, fault, trigger });
            at.0 += 1 + rng.below(2 * gap);
        }
        Self { faults }
    }

    /// Adds a fault, in the order of their starts.
    pub(crate) fn insert(&mut self, fault: Planned) {
        let at = self.faults.partition_point(|planned| planned.from <= fault.from);
        self.faults.insert(at, fault);
    }

    /// Adds the one lasting fault of a run. Most wait for a step of a change of voters.
    pub(crate) fn add_lasting(&mut self, rng: &mut Rng, scale: Scale) {
        let end = Time::ZERO.after(scale.duration);
        let moment =
            [Moment::Describe, Moment::Describe, Moment::Change].get(rng.below(4) as usize);
        let (lag, timeout) =
            (Duration::from_millis(rng.below(2) * rng.below(20)), scale.duration / 3);
        let trigger = moment.map(|&moment| Trigger { moment, lag, timeout });
        let target = if trigger.is_some() { Target::Actor } else { random_target(rng, scale) };
        let (kind, from) = (FaultKind::Lasting, Time(rng.below(end.0 / 2)));
        let fault = random_fault(rng, kind, target, scale);
        self.insert(Planned { from, until: end, kind, fault, trigger });
    }

    /// How many faults there are of each kind.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<FaultKind, u64> {
        let mut counts = BTreeMap::new();
        for planned in &self.faults {
            *counts.entry(planned.kind).or_default() += 1;
        }
        counts
    }
}

pub(crate) fn length(rng: &mut Rng, kind: FaultKind) -> Duration {
    let ms = match kind {
        FaultKind::Pause => rng.range(1, 1_500),
        FaultKind::Crash | FaultKind::BitFlip | FaultKind::LostStretch | FaultKind::SyncFails => {
            rng.range(1, 2_000)
        }
        FaultKind::Blackout => rng.range(1, 500),
        // Longer than any timeout.
        FaultKind::Isolate | FaultKind::OneWay if rng.chance(1, 10) => rng.range(5_000, 14_000),
        FaultKind::DiskHang | FaultKind::WrongClock => rng.range(500, 6_000),
        FaultKind::WrongMajority => rng.range(500, 10_000),
        FaultKind::Sleep => rng.range(1, 2_400),
        _ => rng.range(20, 3_000),
    };
    Duration::from_millis(ms)
}

/// The percentage of faults of a kind that wait for a trigger.
fn waiting_percent(kind: FaultKind) -> u64 {
    match kind {
        FaultKind::Blackout => 60,
        FaultKind::Crash | FaultKind::BitFlip | FaultKind::LostStretch => 40,
        FaultKind::Isolate | FaultKind::OneWay | FaultKind::Pause | FaultKind::DiskStall => 25,
        _ => 0,
    }
}

fn random_fault(rng: &mut Rng, kind: FaultKind, target: Target, scale: Scale) -> Fault {
    match kind {
        FaultKind::Partition => Fault::Partition { side: rng.range(1, 1 << scale.nodes) },
        FaultKind::Isolate => {
            let clients = if rng.chance(1, 2) { Reach::Open } else { Reach::Closed };
            Fault::Isolate { target, clients }
        }
        FaultKind::OneWay => {
            let outgoing = rng.chance(1, 2);
            let direction = if outgoing { Direction::Outgoing } else { Direction::Incoming };
            Fault::OneWay { target, direction }
        }
        FaultKind::Shape if rng.chance(1, 2) => Fault::Ring,
        FaultKind::Shape => Fault::Bridge { middle: rng.below(scale.nodes as u64) as usize },
        FaultKind::SlowLink => {
            Fault::SlowLink { target, extra: Duration::from_millis(rng.range(1, 400)) }
        }
        FaultKind::Storm => Fault::Storm,
        FaultKind::Crash => Fault::Crash { target, damage: Damage::None },
        FaultKind::BitFlip => match rng.below(6) {
            draw @ 0..2 => Fault::LostValues { target, passes: draw == 0 },
            _ if rng.chance(1, 2) => Fault::Rot { target },
            _ => Fault::Crash { target, damage: Damage::BitFlip },
        },
        FaultKind::LostStretch => Fault::Crash { target, damage: Damage::LostStretch },
        FaultKind::Blackout => Fault::Blackout,
        FaultKind::Pause => Fault::Pause { target },
        FaultKind::WallJump => {
            Fault::WallJump { target, by_ms: rng.below(7_200_000) as i64 - 3_600_000 }
        }
        FaultKind::DiskStall => {
            Fault::DiskStall { target, extra: Duration::from_millis(rng.range(1, 500)) }
        }
        FaultKind::DiskFull => Fault::DiskFull { target, short_writes: rng.below(3) },
        FaultKind::SyncFails => Fault::SyncFails { target },
        FaultKind::DiskHang => Fault::DiskHang { target },
        FaultKind::WrongMajority => {
            let size = (rng.range(11_000, 22_000) << rng.below(14)) as i64;
            let by_ms = if rng.chance(1, 2) { size } else { -size };
            Fault::WrongMajority { by_ms, restarts: rng.chance(1, 4) }
        }
        FaultKind::Sleep => Fault::Sleep { ms: rng.range(600_000, 86_400_000) as i64 },
        FaultKind::WrongClock => wrong_clock(rng, target),
        FaultKind::Lasting => match rng.below(7) {
            0..2 => random_fault(rng, FaultKind::Crash, target, scale),
            2..4 => random_fault(rng, FaultKind::Isolate, target, scale),
            4..6 => Fault::DiskHang { target },
            _ => wrong_clock(rng, target),
        },
        FaultKind::Transfer => Fault::Transfer {
            shard: rng.below(scale.shards as u64) as usize,
            to: rng.below(scale.nodes as u64) as usize,
        },
    }
}

/// An error of one minute to 16 years, mostly ahead.
fn wrong_clock(rng: &mut Rng, target: Target) -> Fault {
    let size = (rng.range(60_000, 120_000) << rng.below(23)) as i64;
    Fault::WrongClock { target, by_ms: if rng.chance(2, 3) { size } else { -size } }
}

fn random_target(rng: &mut Rng, scale: Scale) -> Target {
    if rng.chance(1, 2) {
        Target::LeaderOf(rng.below(scale.shards as u64) as usize)
    } else {
        Target::Node(rng.below(scale.nodes as u64) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCALE: Scale = Scale { nodes: 5, shards: 3, duration: Duration::from_secs(20) };

    #[test]
    fn a_seed_has_one_schedule_and_seeds_differ() {
        let make = |seed| Schedule::random(&mut Rng::new(seed), SCALE, &FaultKind::ALL).faults;
        assert_eq!(make(1), make(1));
        assert_ne!(make(1), make(2));
    }

    #[test]
    fn many_seeds_have_every_kind_in_order_and_in_time() {
        let mut seen: BTreeMap<FaultKind, u64> = BTreeMap::new();
        let (mut calm, mut waiting) = (0, 0);
        for seed in 0..300 {
            let mut schedule = Schedule::random(&mut Rng::new(seed), SCALE, &FaultKind::ALL);
            schedule.add_lasting(&mut Rng::new(seed), SCALE);
            assert!(schedule.faults.is_sorted_by_key(|f| f.from));
            let end = Time::ZERO.after(SCALE.duration);
            assert!(schedule.faults.iter().all(|f| f.from < end && f.until <= end));
            calm += u64::from(schedule.faults.len() < 5);
            waiting += schedule.faults.iter().filter(|f| f.trigger.is_some()).count();
            for (kind, n) in schedule.counts() {
                *seen.entry(kind).or_default() += n;
            }
        }
        assert_eq!(seen.len(), FaultKind::ALL.len(), "{seen:?}");
        assert!(calm > 0 && waiting > 0, "{calm} are calm, {waiting} faults wait");
    }

    #[test]
    fn names_are_unique_and_read_back() {
        for kind in FaultKind::ALL {
            assert_eq!(FaultKind::from_name(kind.name()), Some(kind));
        }
    }
}
