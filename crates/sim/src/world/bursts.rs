//! What accompanies [`outages`](crate::outages): the commands of a busy client that a leader still
//! gets when it is cut off, and power losses of nodes that catch up.
//!
//! The workloads have few calls in flight. Without such a burst, a deposed leader would never have
//! many more entries than its successor.

use std::time::Duration;

use atoll_api::{DeleteOp, KeyEnd, Op};
use atoll_base::NodeId;

use super::{World, index};
use crate::client::jobs::command;
use crate::fabric::Event;

const COMMANDS_MAX: u64 = 1_000;
/// Long enough for each command to get a turn of its own.
const INTERVAL: Duration = Duration::from_micros(300);

impl World {
    /// Begins a burst for the node that the current fault has chosen, in a run with outages.
    pub(super) fn begin_burst(&mut self) {
        if let Some(node) = self.fault_target.filter(|_| self.shell.mix.outages_seed.is_some()) {
            let left = self.rng.below(COMMANDS_MAX) as u32;
            self.continue_burst(node, left);
        }
    }

    /// May cut the power of a node that is about to log the new start after a snapshot.
    pub(super) fn on_install(&mut self, node: NodeId) {
        if self.shell.mix.outages_seed.is_some() && !self.is_healed() && self.rng.chance(1, 2) {
            self.fabric.trace_line(format_args!("n{node} has installed a snapshot"));
            let off = Duration::from_millis(self.rng.range(1, 200));
            self.power_off(node, off);
        }
    }

    /// Each shard that the node leads gets the delete of a key that does not exist.
    pub(super) fn continue_burst(&mut self, node: NodeId, left: u32) {
        let Some(left) = left.checked_sub(1) else { return };
        let it = &mut self.nodes[index(node)];
        // A request that has expired makes room for the next one.
        let deadline = it.clock.monotonic(self.fabric.now()).after(INTERVAL * 4);
        let led =
            it.lanes().flat_map(|lane| lane.ranges().filter(|(shard, ..)| lane.leads(*shard)));
        let keys = led.map(|(shard, _, range)| (shard, [&range.start[..], b"\0missing"].concat()));
        for (shard, key) in keys.collect::<Vec<_>>() {
            let delete = DeleteOp { key: key.into(), end: KeyEnd::Single, prev_kv: false };
            it.request_until(shard, command(Op::Delete(delete)), deadline, &mut self.fabric);
        }
        self.fabric.queue.after(INTERVAL, Event::Burst { node, left });
    }
}
