//! Protocol events that trigger faults.
//!
//! Many bugs need a power loss within the milliseconds between two protocol steps, such as between
//! a vote and the winner's first entry. Random times seldom hit them (compare FoundationDB's
//! buggify and the crash points of ALICE, Pillai et al. 2014). So a fault may wait for an event,
//! and target the node on which it occurs.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_base::{NodeId, Rng};

/// What a fault may wait for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Moment {
    /// A node grants a vote.
    Vote,
    /// A node acts as a leader for the first time in a term.
    Lead,
    /// A leader announces a snapshot to a follower.
    Announce,
    /// A node logs the new start after a snapshot.
    Install,
    /// A node logs a membership change.
    Change,
    /// A node logs the removal of a replica.
    Removal,
    /// A node has started again.
    Boot,
    /// A descriptor gets other voters. The node is one that the change needs.
    Describe,
}

impl Moment {
    /// Every moment.
    pub const ALL: [Self; 8] = [
        Self::Vote,
        Self::Lead,
        Self::Announce,
        Self::Install,
        Self::Change,
        Self::Removal,
        Self::Boot,
        Self::Describe,
    ];
}

/// The condition that starts a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trigger {
    /// The awaited event.
    pub moment: Moment,
    /// The delay between the event and the fault.
    pub lag: Duration,
    /// After this time the fault starts without the event.
    pub timeout: Duration,
}

impl Trigger {
    /// Draws a trigger. Half of them wait for a vote, because elections are short and rare.
    #[must_use]
    pub fn random(rng: &mut Rng) -> Self {
        let any = *rng.pick(&Moment::ALL).expect("not empty");
        let moment = if rng.chance(1, 2) { Moment::Vote } else { any };
        let lag = if rng.chance(2, 3) { 0 } else { rng.below(30) };
        let lag = Duration::from_millis(lag);
        Self { moment, lag, timeout: Duration::from_millis(rng.range(100, 3_000)) }
    }
}

/// Detects the events that faults wait for.
#[derive(Default, Debug)]
pub(crate) struct FaultTriggers {
    awaited: BTreeSet<Moment>,
    seen: Vec<(Moment, NodeId)>,
}

impl FaultTriggers {
    /// Replaces the set of awaited events.
    pub(crate) fn arm_triggers(&mut self, moments: impl Iterator<Item = Moment>) {
        self.awaited.clear();
        self.awaited.extend(moments);
    }

    /// Records an event on `node`.
    pub(crate) fn came(&mut self, moment: Moment, node: NodeId) {
        if self.awaited.remove(&moment) {
            self.seen.push((moment, node));
        }
    }

    /// Takes an awaited event that occurred, with the first node on which it did.
    pub(crate) fn take(&mut self) -> Option<(Moment, NodeId)> {
        self.seen.pop()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_is_seen_once_and_only_when_it_is_awaited() {
        let mut triggers = FaultTriggers::default();
        triggers.came(Moment::Vote, NodeId(1));
        assert_eq!(triggers.take(), None);
        triggers.arm_triggers([Moment::Vote, Moment::Lead].into_iter());
        triggers.came(Moment::Vote, NodeId(2));
        triggers.came(Moment::Vote, NodeId(3));
        triggers.came(Moment::Boot, NodeId(3));
        assert_eq!(triggers.take(), Some((Moment::Vote, NodeId(2))));
        assert_eq!(triggers.take(), None);
    }
}
