//! Long outages of one node after the other.
//!
//! Other faults are short, and the end of one cut ends all. So a node seldom misses enough to need a
//! snapshot or to miss a split, and it is seldom needed before it has caught up.

use std::time::Duration;

use atoll_base::{Rng, Time};

use crate::faults::{Damage, Fault, FaultKind, Planned, Reach, Scale, Schedule, Target};

/// The range of the lengths of outages.
const LENGTH_MS: (u64, u64) = (800, 4_000);

/// Replaces the cuts of `schedule` with outages. If it has a lasting fault, the last outage lasts.
pub(crate) fn add(schedule: &mut Schedule, scale: Scale, rng: &mut Rng) {
    let has_lasting = schedule.faults.iter().any(|it| it.kind == FaultKind::Lasting);
    schedule.faults.retain(|it| !it.fault.affects_links() && it.kind != FaultKind::Lasting);
    let end = Time::ZERO.after(scale.duration);
    let mut from = Time::ZERO.after(Duration::from_millis(rng.range(200, 1_500)));
    while from < end {
        let until = from.after(Duration::from_millis(rng.range(LENGTH_MS.0, LENGTH_MS.1))).min(end);
        let (kind, fault) = random_outage(rng, scale);
        let kind = if until == end && has_lasting { FaultKind::Lasting } else { kind };
        schedule.insert(Planned { from, until, kind, fault, trigger: None });
        let pause_ms = if rng.chance(1, 2) { 1 } else { rng.range(1, 1_500) };
        from = until.after(Duration::from_millis(pause_ms));
    }
}

fn random_outage(rng: &mut Rng, scale: Scale) -> (FaultKind, Fault) {
    let target = match rng.chance(3, 4) {
        true => Target::LeaderOf(rng.below(scale.shards as u64) as usize),
        false => Target::Node(rng.below(scale.nodes as u64) as usize),
    };
    match rng.chance(3, 4) {
        true => (FaultKind::Isolate, Fault::Isolate { target, clients: Reach::Open }),
        false => (FaultKind::Crash, Fault::Crash { target, damage: Damage::None }),
    }
}
