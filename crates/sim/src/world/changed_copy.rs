//! Changes one bit of a replica after the final checks, for the scrub to find (`check::scrub`).

use std::ops::Bound;

use atoll_base::{Feature, NodeId, Role, ShardId};
use atoll_cluster::{Descriptor, Protocol};
use atoll_storage::{Direction, Engine, Tree, WriteBatch};
use bytes::Bytes;

use super::{World, index};

impl World {
    /// Returns whether the run has a scrub, and a copy that the scrub can repair.
    pub(super) fn change_copy(&mut self) -> bool {
        if self.agents.scrubber.is_none() || !self.record.formats.oldest.has(Feature::Checks) {
            return false;
        }
        let shards = self.shell.user_shards().into_iter().chain(self.observer.leaderless.shard);
        let copies: Vec<_> = shards.flat_map(|shard| self.changes_of(shard)).collect();
        let scrubber = self.agents.scrubber.as_mut();
        let Some((shard, node, batch)) = scrubber.and_then(|it| it.choose(&copies)) else {
            return false;
        };
        self.fabric.trace_line(format_args!("a bit of shard {shard} changes on n{node}"));
        let written = self.nodes[index(*node)].engine.write(batch.clone());
        written.expect("an engine in memory can be written");
        let (agents, mut ctx) = self.ctx();
        agents.scrubber.iter_mut().for_each(|it| it.repair(*shard, *node, &mut ctx));
        true
    }

    /// A change for each voter of a shard, if it has several.
    fn changes_of(&self, shard: ShardId) -> Vec<(ShardId, NodeId, WriteBatch)> {
        let Some(descriptor) = self.shell.descriptor(shard) else { return Vec::new() };
        let voters = descriptor.members.iter().filter(|it| it.role == Role::Voter);
        let change =
            |node| Some((shard, node, flip_bit(&self.nodes[index(node)].engine, descriptor)?));
        let changes: Vec<_> = voters.filter_map(|it| change(it.node)).collect();
        if changes.len() > 1 { changes } else { Vec::new() }
    }
}

/// The write that changes the last bit of the shard's first row, if it has a row.
fn flip_bit(engine: &dyn Engine, shard: &Descriptor) -> Option<WriteBatch> {
    let prefix = match shard.protocol {
        Protocol::Leaderless => Bytes::copy_from_slice(&shard.shard.0.to_be_bytes()),
        Protocol::Raft | Protocol::PrimaryBackup => shard.start.clone(),
    };
    let (view, tree) = (engine.view(), Tree::Current(shard.keyspace));
    let mut rows =
        view.scan(tree, (Bound::Included(&prefix), Bound::Unbounded), Direction::Forward);
    let (key, value) = rows.next()?.ok().filter(|(key, _)| key.starts_with(&prefix))?;
    let mut value = value.to_vec();
    *value.last_mut()? ^= 1;
    let mut batch = WriteBatch::new();
    batch.put(tree, key, value);
    Some(batch)
}
