//! A disk that loses its latest write without a trace: the last frame of the log is damaged, and so
//! looks like a torn one.
//!
//! The follower votes until it notices the loss. So only entries are lost that all other members
//! have, and no entry of a primary-backup shard, whose backups take over without a vote.

use atoll_base::{LogIndex, NodeId, Rng, ShardId, Term, Time, cov_mark};
use atoll_storage::Location;

use super::log::log_dir;
use super::{World, index};
use crate::faults::{Damage, Fault, FaultKind, Target};

/// An entry of a log write.
pub(super) type EntryId = (ShardId, LogIndex, Term);

impl World {
    /// Draws the times after which the next suitable write is lost.
    pub(super) fn plan_lost_writes(&mut self, mut rng: Rng) {
        let end = self.healed;
        // Near the end of the faults, no change of the leader hides that the follower stays behind.
        let mut times = vec![Time(end.0 - rng.below(end.0 / 10))];
        times.extend((0..rng.below(3)).map(|_| Time(rng.below(end.0))));
        times.sort_by_key(|time| std::cmp::Reverse(*time));
        self.lost_write_times = times;
    }

    /// The entries of the node's write in progress, if a loss is due and may hit that write.
    pub(super) fn write_to_lose(&self, node: NodeId) -> Option<Vec<EntryId>> {
        let is_due = *self.lost_write_times.last()? <= self.fabric.now() && !self.is_healed();
        if !is_due || !self.may_damage(node) {
            return None;
        }
        let entries = self.nodes[index(node)].running.as_ref()?.log.only_entries()?;
        entries.iter().all(|entry| self.is_on_all_others(node, *entry)).then_some(entries)
    }

    fn is_on_all_others(&self, node: NodeId, (shard, at, term): EntryId) -> bool {
        let Some(core) = self.nodes[index(node)].lanes().find_map(|lane| lane.core(shard)) else {
            return false;
        };
        let others: Vec<_> =
            core.membership().nodes().into_iter().filter(|it| *it != node).collect();
        let is_follower = !core.is_leader() && core.in_sync().is_none();
        let has_entry = |other: &NodeId| self.observer.logs.is_durable(*other, shard, (at, term));
        is_follower && others.len() >= 2 && others.iter().all(has_entry)
    }

    /// Cuts the power and damages the write, if it has just been acknowledged and is the last one.
    pub(super) fn lose_write(&mut self, node: NodeId, entries: &[EntryId]) {
        let log = self.nodes[index(node)].running.as_ref().map(|running| &running.log);
        let newest = log.filter(|log| log.backlog() == 0).and_then(|log| log.newest());
        let Some(Location { segment, offset, .. }) = newest else { return };
        cov_mark!("a disk lost its latest write");
        self.lost_write_times.pop();
        let crash = Fault::Crash { target: Target::Node(index(node)), damage: Damage::None };
        self.inject_now(FaultKind::BitFlip, crash);
        self.fabric.trace_line(format_args!("n{node} loses its write of {entries:?}"));
        let it = &mut self.nodes[index(node)];
        let path = log_dir().join(format!("{segment:016x}.seg"));
        it.disk.flip_bit(&path, u64::from(offset), 0).expect("the write is in the segment");
        (it.is_damaged, it.has_lost_write) = (true, true);
        // No intact frame may follow that entry now, so damage to it would be a second lost write.
        it.old_entry = None;
        for (shard, at, _) in entries {
            self.observer.logs.lose(node, *shard, *at);
        }
    }
}
