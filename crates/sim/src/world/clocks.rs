//! Wrong clocks, and the checks that they spoil no time.

use atoll_base::NodeId;
use atoll_state_machine::TIME_AHEAD_MAX_MS;

use super::{SimNode, World};
use crate::check::{Violation, require};
use crate::clock::NodeClock;

/// How far a shard's time may be ahead while clocks are good, or can be found out.
const AHEAD_MAX_MS: u64 = 5_000;

impl World {
    /// Makes the clock of one node wrong and all others right, or makes all wrong.
    pub(super) fn set_clocks(&mut self, node: Option<NodeId>, by_ms: i64) {
        self.is_time_unknown |= node.is_none() && by_ms > 0;
        for it in &mut self.nodes {
            it.clock.set_error(if node.is_none_or(|node| node == it.id) { by_ms } else { 0 });
        }
    }

    /// HEALTH-3: one wrong clock moves the time of no shard ahead, unless its node could not know.
    pub(super) fn check_times(&mut self) -> Result<(), Violation> {
        let now = self.fabric.now();
        let limit = NodeClock::exact().wall(now).0 + AHEAD_MAX_MS;
        let is_misled = |it: &SimNode| it.trusts_own_clock() && it.time(now).0 > limit;
        self.is_time_unknown |= self.nodes.iter().any(is_misled);
        let ahead = self.shard_ahead(AHEAD_MAX_MS).filter(|_| !self.is_time_unknown);
        require(ahead.is_none(), "time", || ahead.unwrap_or_default())
    }

    /// Describes a shard whose time a leader has yet to correct.
    pub(super) fn uncorrected_shard(&self) -> Option<String> {
        self.shard_ahead(TIME_AHEAD_MAX_MS + AHEAD_MAX_MS)
    }

    /// Only runs with half failures have clocks that are otherwise good.
    fn shard_ahead(&self, most_ms: u64) -> Option<String> {
        let truth = NodeClock::exact().wall(self.fabric.now());
        let nodes = self.nodes.iter().filter(|_| self.shell.mix.has_half_failures);
        nodes.flat_map(SimNode::lanes).find_map(|lane| {
            lane.conditions().find_map(|(shard, ..)| {
                let ahead = lane.state_machine(shard)?.time().0.saturating_sub(truth.0);
                (ahead > most_ms).then(|| format!("the time of shard {shard} is {ahead} ms ahead"))
            })
        })
    }
}
