//! Replays leaderless replicas and merges them, since each may have writes that the others lack.

use atoll_cluster::Descriptor;
use atoll_replica::leaderless::Update;
use atoll_state_machine::versions::{Area, Lifecycle, RowChunk};
use atoll_state_machine::{MachineLimits, UpdatePlace, VersionStore};
use atoll_storage::WriteBatch;
use bytes::Bytes;

use super::{BATCH_BYTES, Cause, NodeData, OfflineCluster, Stored};

impl OfflineCluster {
    pub(super) fn add_leaderless(
        &mut self,
        descriptor: &Descriptor,
        data: &NodeData,
    ) -> Result<(), Cause> {
        let (Descriptor { shard, keyspace, .. }, engine) = (descriptor, data.engine.clone());
        let state = VersionStore::load(*shard, &*engine)?;
        let Some(state) = state.filter(|it| it.lifecycle != Lifecycle::Retired) else {
            return Ok(());
        };
        let is_ready = state.lifecycle == Lifecycle::Ready;
        let state = VersionStore::new(*shard, *keyspace, MachineLimits::default(), state);
        let mut replica = Stored { state, engine };
        replica.finish_merge()?;
        let replayed = replica.replay(descriptor, data);
        // A replica with damaged rows is kept only until there is an intact one.
        if let Err(error) = replica.state.digest(&*replica.engine) {
            self.leaderless.entry(*shard).or_insert(replica);
            return Err(error.into());
        }
        match self.leaderless.get_mut(shard) {
            Some(merged) if merged.state.digest(&*merged.engine).is_ok() => {
                merged.merge(&replica)?
            }
            _ => drop(self.leaderless.insert(*shard, replica)),
        }
        replayed?;
        if !is_ready {
            return Err("it had not caught up with the other replicas".into());
        }
        self.complete.entry(*shard).or_default().push(data.node);
        Ok(())
    }
}

impl Stored<VersionStore> {
    fn replay(&mut self, descriptor: &Descriptor, data: &NodeData) -> Result<(), Cause> {
        loop {
            let entries = data.entries_after(descriptor.shard, self.state.state().applied)?;
            if entries.is_empty() {
                return Ok(());
            }
            for entry in entries {
                let Update { origin, number, before, body } = Update::decode(entry.payload)?;
                let (has, index) = (&self.state.state().has, entry.index);
                if !has.covers(&before) || has.has(origin, number) {
                    return Err(format!("entry {index} does not continue its rows").into());
                }
                let mut batch = self.state.begin(&*self.engine);
                batch.apply(UpdatePlace { index, origin, number, before: &before }, body)?;
                self.engine.write(batch.finish())?;
            }
        }
    }

    /// Merges another replica as a snapshot from it would be.
    fn merge(&mut self, other: &Self) -> Result<(), Cause> {
        let theirs = other.state.state();
        if self.state.state().has.covers(&theirs.has) {
            return Ok(());
        }
        self.write_chunks(self, Area::Staged, |chunk, batch| {
            self.state.discard(Area::Staged, &chunk, batch)
        })?;
        self.write_chunks(other, Area::Current, |chunk, batch| self.state.stage(chunk, batch))?;
        let mut batch = WriteBatch::new();
        self.state.begin_merge(theirs.has.clone(), theirs.stamp, &mut batch);
        self.engine.write(batch)?;
        self.finish_merge()
    }

    /// Writes one batch for each chunk of the rows of `source`.
    fn write_chunks(
        &self,
        source: &Self,
        area: Area,
        fill: impl Fn(RowChunk, &mut WriteBatch),
    ) -> Result<(), Cause> {
        let mut cursor = Some(Bytes::new());
        while let Some(after) = cursor {
            let chunk = source.state.chunk(&*source.engine.view(), area, &after, BATCH_BYTES)?;
            let mut batch = WriteBatch::new();
            cursor = chunk.cursor();
            fill(chunk, &mut batch);
            self.engine.write(batch)?;
        }
        Ok(())
    }

    fn finish_merge(&mut self) -> Result<(), Cause> {
        while self.state.state().merge.is_some() {
            let mut batch = WriteBatch::new();
            self.state.merge_some(&*self.engine.view(), BATCH_BYTES, &mut batch)?;
            self.engine.write(batch)?;
        }
        Ok(())
    }
}
