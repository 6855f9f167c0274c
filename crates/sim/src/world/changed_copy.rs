//! Changes one bit of a replica after the final checks, for the scrub to find (`check::scrub`).

use std::ops::Bound;

use atoll_base::{NodeId, Role, ShardId};
use atoll_cluster::{Descriptor, Protocol};
use atoll_storage::{Direction, Engine, Tree, WriteBatch};
use bytes::Bytes;

use super::{World, index};

/// A key of the engine, and its value.
type Row = (Bytes, Bytes);

impl World {
    /// Returns whether the run has a scrub, and a copy that the scrub can repair.
    pub(super) fn change_copy(&mut self) -> bool {
        if self.agents.scrubber.is_none() {
            return false;
        }
        let shards = self.shell.user_shards().into_iter().chain(self.observer.leaderless.shard);
        let copies: Vec<_> = shards.flat_map(|shard| self.copies_of(shard)).collect();
        let Some(scrubber) = &mut self.agents.scrubber else { return false };
        let Some((shard, node, tree, rows)) = scrubber.choose(&copies) else { return false };
        let (key, value) = scrubber.choose(rows).expect("a copy has rows");
        self.fabric
            .trace_line(format_args!("a bit of {key:?} in shard {shard} changes on n{node}"));
        let mut value = value.to_vec();
        *value.last_mut().expect("the value is not empty") ^= 1;
        let mut batch = WriteBatch::new();
        batch.put(*tree, key.clone(), value);
        let written = self.nodes[index(*node)].engine.write(batch);
        written.expect("an engine in memory can be written");
        let (agents, mut ctx) = self.ctx();
        agents.scrubber.iter_mut().for_each(|it| it.repair(*shard, *node, &mut ctx));
        true
    }

    /// The voters of a shard that have rows, if there are several.
    fn copies_of(&self, shard: ShardId) -> Vec<(ShardId, NodeId, Tree, Vec<Row>)> {
        let Some(descriptor) = self.shell.descriptor(shard) else { return Vec::new() };
        let tree = Tree::Current(descriptor.keyspace);
        let mut copies = Vec::new();
        for voter in descriptor.members.iter().filter(|it| it.role == Role::Voter) {
            let rows = rows_of(&self.nodes[index(voter.node)].engine, tree, descriptor);
            if !rows.is_empty() {
                copies.push((shard, voter.node, tree, rows));
            }
        }
        if copies.len() > 1 { copies } else { Vec::new() }
    }
}

/// The rows of a shard whose values are not empty.
fn rows_of(engine: &dyn Engine, tree: Tree, shard: &Descriptor) -> Vec<Row> {
    let prefix = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
    let (start, end) = match shard.protocol {
        Protocol::Leaderless => (prefix(shard.shard.0), Some(prefix(shard.shard.0 + 1))),
        Protocol::Raft | Protocol::PrimaryBackup => (shard.start.clone(), shard.range().end),
    };
    let end = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
    let view = engine.view();
    let rows = view.scan(tree, (Bound::Included(&start), end), Direction::Forward);
    rows.map_while(Result::ok).filter(|(_, value)| !value.is_empty()).collect()
}
