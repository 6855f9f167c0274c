//! Splits, merges, restarts and snapshots of shards under the rules of format 4.

use std::ops::Bound;

use atoll_api::{AbsorbOp, Command, KeyRange, MergeOp, Op, Reply, SplitOp};
use atoll_base::{Epoch, KeyspaceId, ShardId};
use atoll_state_machine::{Chunk, MachineLimits, SnapshotWriter, StateMachine};
use atoll_storage::{Direction, Engine, MemEngine, Tree};
use bytes::Bytes;

use super::Replica;

impl Replica {
    pub(crate) fn of_format_4(limits: MachineLimits) -> Self {
        let mut replica = Self::new(limits);
        replica.run(0, Command::anonymous(Op::UseFormat4Rules));
        replica
    }

    fn on(engine: MemEngine, shard: ShardId, range: KeyRange, limits: MachineLimits) -> Self {
        let state_machine =
            StateMachine::open(shard, KeyspaceId::DEFAULT, range, limits.clone(), &engine).unwrap();
        Self { engine, state_machine, limits, effects: Vec::new() }
    }

    pub(crate) fn range(&self) -> KeyRange {
        self.state_machine.key_range().clone()
    }

    pub(crate) fn check(&self) {
        self.state_machine.check(&self.engine).unwrap();
    }

    /// Applies a command that must succeed.
    pub(crate) fn succeed(&mut self, stamp: u64, op: Op) -> Reply {
        let reply = self.run(stamp, Command::anonymous(op));
        assert!(!matches!(reply, Reply::Failed(_)), "{reply:?}");
        reply
    }

    /// Applies empty entries until the compacted history is deleted.
    pub(crate) fn collect(&mut self, stamp: u64) {
        while self.state_machine.must_collect() {
            self.apply(&[self.entry(stamp, &[])]);
        }
    }

    /// The shard after a restart, whatever its id and range are.
    pub(crate) fn reloaded(&self) -> Self {
        Self::on(self.engine.clone(), self.state_machine.shard(), self.range(), self.limits.clone())
    }

    /// A replica on a new engine that has installed a snapshot of this one.
    pub(crate) fn installed(&self) -> Self {
        let (engine, shard) = (MemEngine::new(), self.state_machine.shard());
        let mut writer = SnapshotWriter::new(shard, KeyspaceId::DEFAULT, self.range());
        engine.write(writer.begin()).unwrap();
        while let Some(batch) = writer.clear(&engine).unwrap() {
            engine.write(batch).unwrap();
        }
        for chunk in self.state_machine.snapshot_chunks(self.engine.view(), 20_000).unwrap() {
            let chunk = Chunk::decode(&chunk.unwrap().encode()).unwrap();
            engine.write(writer.install(&chunk).unwrap()).unwrap();
        }
        engine.write(writer.finish().unwrap()).unwrap();
        Self::on(engine, shard, self.range(), self.limits.clone())
    }

    /// Splits the shard. The child has the id `100 + epoch`, and the same engine.
    pub(crate) fn split(&mut self, stamp: u64, key: &Bytes, epoch: Epoch) -> Self {
        self.split_counting_writes(stamp, key, epoch).0
    }

    /// As `split`, with the number of records that the entry has written or deleted.
    pub(crate) fn split_counting_writes(
        &mut self,
        stamp: u64,
        key: &Bytes,
        epoch: Epoch,
    ) -> (Self, usize) {
        let (child, range) =
            (ShardId(100 + epoch.0), KeyRange { start: key.clone(), ..self.range() });
        let split = SplitOp { key: key.clone(), child, epoch, record: Bytes::new() };
        let writes = self.reshape(stamp, Op::Split(split));
        (Self::on(self.engine.clone(), child, range, self.limits.clone()), writes)
    }

    /// Absorbs the next shard. Returns the number of records that the entry has written or deleted.
    pub(crate) fn merge(&mut self, stamp: u64, mut right: Self, epoch: Epoch) -> usize {
        right.succeed(stamp, Op::Merge(MergeOp::Close(epoch)));
        let (right, range) = (right.state_machine.shard(), right.range());
        let absorb = AbsorbOp { epoch, right, closed_at: epoch, range };
        self.reshape(stamp, Op::Merge(MergeOp::Absorb(absorb)))
    }

    fn reshape(&mut self, stamp: u64, op: Op) -> usize {
        let (entry, mut replies) = (self.entry(stamp, &[Command::anonymous(op)]), Vec::new());
        let mut batch = self.state_machine.begin(&self.engine);
        batch.apply(&entry, &mut replies).unwrap();
        assert!(matches!(replies[..], [Reply::Reshaped { .. }]), "{replies:?}");
        let writes = batch.finish().unwrap().writes;
        let count = writes.len();
        self.engine.write(writes).unwrap();
        count
    }

    /// The number of records in a tree, of all shards on the engine.
    pub(crate) fn records_in(&self, tree: Tree) -> usize {
        let view = self.engine.view();
        view.scan(tree, (Bound::Unbounded, Bound::Unbounded), Direction::Forward).count()
    }

    /// The number of this shard's records with a tag of `docs/formats/commands.md`.
    pub(crate) fn records_with_tag(&self, tag: u8) -> usize {
        let shard = self.state_machine.shard().0.to_be_bytes();
        let [start, end] = [tag, tag + 1].map(|tag| [&shard[..], &[tag]].concat());
        let span = (Bound::Included(&start[..]), Bound::Excluded(&end[..]));
        self.engine.view().scan(Tree::Meta, span, Direction::Forward).count()
    }
}
