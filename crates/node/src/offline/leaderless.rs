//! Replays leaderless replicas and merges them, since each may have writes that the others lack.

use std::collections::BTreeMap;
use std::ops::Bound;

use atoll_cluster::Descriptor;
use atoll_replica::leaderless::Update;
use atoll_state_machine::versions::{Area, Lifecycle, RowChunk};
use atoll_state_machine::{MachineLimits, UpdatePlace, VersionStore};
use atoll_storage::engine::{Gaps, is_placeholder};
use atoll_storage::{Direction, Tree, WriteBatch};
use bytes::Bytes;

use super::{Cause, NodeData, OfflineCluster, Stored};
use crate::error_text::text_of;
use crate::knobs;

impl OfflineCluster {
    /// Adds what only damaged leaderless replicas have. Call it once, after all nodes were added.
    /// Returns what was lost.
    pub fn merge_damaged_replicas(&mut self) -> Vec<String> {
        let mut lost = Vec::new();
        let trees: BTreeMap<_, _> =
            self.damaged.iter().map(|(it, _)| (it.shard, Tree::Current(it.keyspace))).collect();
        for (descriptor, replica) in std::mem::take(&mut self.damaged) {
            let shard = descriptor.shard;
            let Some(merged) = self.leaderless.get_mut(&shard).filter(|it| it.has_updates()) else {
                self.leaderless.insert(shard, replica);
                continue;
            };
            if let Err(cause) = merged.merge_damaged(&replica, &descriptor, &mut lost) {
                let cause = text_of(cause.as_ref());
                lost.push(format!("writes on a damaged replica of shard {shard}: {cause}"));
            }
        }
        for (shard, tree) in trees {
            let dropped = self.leaderless[&shard].drop_damaged_collection_rows(tree);
            let lines = dropped.unwrap_or_else(|cause| vec![text_of(cause.as_ref())]);
            lost.extend(lines.iter().map(|line| format!("of shard {shard}: {line}")));
        }
        lost
    }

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
        let replayed = replica.replay(descriptor, data, &mut self.lost_writes);
        if is_ready && (replayed.is_ok() || replica.has_updates()) {
            self.caught_up.insert(*shard);
        }
        let damaged_rows = replica.damaged_rows(descriptor);
        if !damaged_rows.as_ref().is_ok_and(Vec::is_empty) {
            self.damaged.push((descriptor.clone(), replica));
            return Err(format!("it has damaged values: {}", damaged_rows?.len()).into());
        }
        match self.leaderless.get_mut(shard) {
            Some(merged) => merged.merge(&replica)?,
            None => drop(self.leaderless.insert(*shard, replica)),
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
    /// Begins with the engine's copy of a long delete, since the log may have lost that entry.
    fn replay(
        &mut self,
        descriptor: &Descriptor,
        data: &NodeData,
        lost: &mut Vec<String>,
    ) -> Result<(), Cause> {
        if let Some(payload) = self.state.unfinished_update(&*self.engine)? {
            let mut writes = self.apply_next(descriptor, payload, lost)?;
            self.state.set_unfinished_update(&mut writes, None);
            self.engine.write(writes)?;
        }
        loop {
            let entries = data.entries_after(descriptor.shard, self.state.state().applied)?;
            if entries.is_empty() {
                return Ok(());
            }
            for entry in entries {
                let writes = self.apply_next(descriptor, entry.payload, lost)?;
                self.engine.write(writes)?;
            }
        }
    }

    /// An only copy leaves out the updates that need a damaged table. Other replicas must not: a
    /// merge would take the writes of such an update as deleted.
    fn apply_next(
        &mut self,
        descriptor: &Descriptor,
        payload: Bytes,
        lost: &mut Vec<String>,
    ) -> Result<WriteBatch, Cause> {
        let Update { origin, number, before, body } = Update::decode(payload)?;
        let (has, index) = (&self.state.state().has, self.state.state().applied.next());
        if !has.covers(&before) || has.has(origin, number) {
            return Err(format!("entry {index} does not continue its rows").into());
        }
        let mut batch = self.state.begin(&*self.engine);
        match batch.apply(UpdatePlace { index, origin, number, before: &before }, body) {
            Ok(_) => Ok(batch.finish()),
            Err(error) if error.is_table_damage() && descriptor.members.len() == 1 => {
                batch.abort();
                lost.push(format!("the writes in entry {index}: {}", text_of(&error)));
                let mut writes = WriteBatch::new();
                self.state.save(&mut writes, |state| {
                    state.applied = index;
                    state.has.advance(origin, number);
                });
                Ok(writes)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// A list of counters or elements would end at such a row. Returns what was lost.
    fn drop_damaged_collection_rows(&self, tree: Tree) -> Result<Vec<String>, Cause> {
        let rows = self.state.damaged_collection_rows(&*self.engine.rescue_view(&Gaps::default()));
        let mut lost = Vec::new();
        for row in rows {
            let key = VersionStore::key_of_row(&row);
            lost.push(format!("a counter or element of \"{}\" is damaged", key.escape_ascii()));
            let mut batch = WriteBatch::new();
            batch.delete(tree, row);
            self.engine.write(batch)?;
        }
        Ok(lost)
    }

    /// Merges two replicas of which both may have damaged values.
    fn merge_damaged(
        &mut self,
        other: &Self,
        descriptor: &Descriptor,
        lost: &mut Vec<String>,
    ) -> Result<(), Cause> {
        self.replace_damaged_rows(other, descriptor, lost)?;
        if !self.covers(other) {
            other.replace_damaged_rows(self, descriptor, lost)?;
        }
        self.merge(other)
    }

    /// Takes each damaged row from `source`, or deletes it if `source` can't supply it.
    fn replace_damaged_rows(
        &self,
        source: &Self,
        descriptor: &Descriptor,
        lost: &mut Vec<String>,
    ) -> Result<(), Cause> {
        let tree = Tree::Current(descriptor.keyspace);
        for key in self.damaged_rows(descriptor)? {
            let found = source.engine.get(tree, &key).ok();
            let intact = found.filter(|row| !row.as_deref().is_some_and(is_placeholder));
            if intact.is_none() || !source.covers(self) {
                let name = VersionStore::name_of_row(&key);
                let shard = descriptor.shard;
                lost.push(format!("of shard {shard}: the newest value of {name} is damaged"));
            }
            let mut batch = WriteBatch::new();
            batch.set(tree, key, intact.flatten());
            self.engine.write(batch)?;
        }
        Ok(())
    }

    /// The engine keys of the rows that are damaged or placeholders. Reads the whole shard.
    fn damaged_rows(&self, descriptor: &Descriptor) -> Result<Vec<Bytes>, Cause> {
        let from = descriptor.shard.0.to_be_bytes();
        let to = [&from[..], &[u8::MAX]].concat();
        let range = (Bound::Included(&from[..]), Bound::Excluded(&to[..]));
        let view = self.engine.view();
        let mut keys = Vec::new();
        for pair in view.scan(Tree::Current(descriptor.keyspace), range, Direction::Forward) {
            let (key, row) = pair.or_else(|error| error.into_placeholder())?;
            if is_placeholder(&row) {
                keys.push(key);
            }
        }
        Ok(keys)
    }

    fn has_updates(&self) -> bool {
        self.state.state().has != Default::default()
    }

    fn covers(&self, other: &Self) -> bool {
        self.state.state().has.covers(&other.state.state().has)
    }

    /// Merges another replica as a snapshot from it would be.
    fn merge(&mut self, other: &Self) -> Result<(), Cause> {
        let theirs = other.state.state();
        if self.covers(other) {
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
            let chunk = source.state.chunk(
                &*source.engine.view(),
                area,
                &after,
                knobs::offline_batch_bytes(),
            )?;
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
            self.state.merge_some(
                &*self.engine.view(),
                knobs::offline_batch_bytes(),
                &mut batch,
            )?;
            self.engine.write(batch)?;
        }
        Ok(())
    }
}
