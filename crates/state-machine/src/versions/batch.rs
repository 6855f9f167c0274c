//! Applies updates to rows.

mod long_delete;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use atoll_api::write::{DeletedCollections, LoggedWrite, read_writes};
use atoll_api::{KeyEnd, Replaces, Version, VersionId, Write};
use atoll_base::{LogIndex, ReplicaId, VersionVector, injected_bug};
use atoll_storage::engine::is_placeholder;
use atoll_storage::{Direction, Engine, ReadView, WriteBatch};
use bytes::Bytes;

pub use long_delete::DeleteSteps;
use long_delete::Progress;

use super::row::Row;
use super::visits::Visits;
use super::{Kind, SHARD_BYTES, VersionStore, bounds, counter, split_element};
use crate::damage::OnDamage;
use crate::error::MachineError;
use crate::overlay::{or_placeholder, with_placeholders};

/// The position of an update in the local log and in causal order.
#[derive(Clone, Copy, Debug)]
pub struct UpdatePlace<'a> {
    /// The entry of this replica's log.
    pub index: LogIndex,
    /// The replica that accepted the writes.
    pub origin: ReplicaId,
    /// The origin's number of the update.
    pub number: u64,
    /// The origin's version vector before the update.
    pub before: &'a VersionVector,
}

/// Updates that are being applied together.
pub struct VersionBatch<'a> {
    /// What a delete of single versions does with a damaged row.
    pub on_damage: OnDamage,
    store: &'a mut VersionStore,
    view: Box<dyn ReadView>,
    /// The changed rows, by engine key.
    rows: BTreeMap<Vec<u8>, Row>,
    /// The bytes that these rows had before, with their keys.
    old_bytes: u64,
    /// The rows in the ranges of its deletes.
    visits: Visits,
    /// The store's applied index and vector before the batch.
    before: (LogIndex, VersionVector),
}

impl VersionStore {
    /// Starts to apply updates.
    pub fn begin<'a>(&'a mut self, engine: &dyn Engine) -> VersionBatch<'a> {
        self.begin_on(engine.view())
    }

    /// Starts to apply updates to the rows of `view`, which must match this store's state.
    pub fn begin_on(&mut self, view: Box<dyn ReadView>) -> VersionBatch<'_> {
        let before = (self.state.applied, self.state.has.clone());
        VersionBatch {
            on_damage: OnDamage::Skip,
            view,
            rows: BTreeMap::new(),
            old_bytes: 0,
            visits: Visits::default(),
            before,
            store: self,
        }
    }
}

impl VersionBatch<'_> {
    /// Applies an update. Returns for each of its writes how many keys or elements lost data.
    ///
    /// # Errors
    /// After a failed read, [abort](Self::abort) the batch. Any other error means that the replica
    /// can't continue: drop the batch and the store.
    pub fn apply(&mut self, at: UpdatePlace<'_>, body: Bytes) -> Result<Vec<u64>, MachineError> {
        let (stamp, writes) = self.decode(at, body)?;
        self.apply_writes(at, stamp, writes, &DeleteSteps::default())
    }

    /// The stamp and the writes of the next update, with sorted contexts.
    fn decode(
        &self,
        at: UpdatePlace<'_>,
        body: Bytes,
    ) -> Result<(u64, Vec<LoggedWrite>), MachineError> {
        let (shard, index, applied) = (self.store.shard, at.index, self.store.state.applied);
        if index != applied.next() {
            return Err(MachineError::OutOfOrder { shard, applied, index });
        }
        let (stamp, mut writes) =
            read_writes(body).map_err(|source| MachineError::Entry { shard, index, source })?;
        for write in &mut writes {
            // A context may be long, and each version of each row is looked up in it.
            if let Write::Put { replaces: Replaces::These(versions), .. }
            | Write::Delete { replaces: Replaces::These(versions), .. } = &mut write.write
            {
                versions.sort_unstable();
            }
        }
        Ok((stamp, writes))
    }

    fn apply_writes(
        &mut self,
        at: UpdatePlace<'_>,
        stamp: u64,
        writes: Vec<LoggedWrite>,
        steps: &DeleteSteps,
    ) -> Result<Vec<u64>, MachineError> {
        let mut changed = Vec::with_capacity(writes.len());
        for (part, write) in (0..).zip(writes) {
            let id = VersionId { origin: at.origin, number: at.number, part };
            let version = Version { id, stamp, value: Bytes::new() };
            let progress = steps.0.get(&changed.len());
            changed.push(self.write(write, version, at.before, progress)?);
        }
        let state = &mut self.store.state;
        state.applied = at.index;
        state.has.advance(at.origin, at.number);
        state.stamp = state.stamp.max(stamp);
        Ok(changed)
    }

    /// Whether the batch holds so much that further updates should go into another one.
    #[must_use]
    pub fn has_visited_enough(&self) -> bool {
        self.visits.fill_a_turn()
    }

    /// Takes all updates of the batch back, so that they can be applied again.
    pub fn abort(self) {
        (self.store.state.applied, self.store.state.has) = self.before;
    }

    /// Returns the writes for the engine.
    #[must_use]
    pub fn finish(self) -> WriteBatch {
        self.finish_with_growth().0
    }

    /// As [`Self::finish`], with the number of bytes by which the rows grow.
    #[must_use]
    pub fn finish_with_growth(self) -> (WriteBatch, i64) {
        let (mut batch, mut new_bytes) = (WriteBatch::with_capacity(self.rows.len() + 1), 0);
        for (key, row) in self.rows {
            let row = row.encode();
            new_bytes += row.as_ref().map_or(0, |row| key.len() + row.len());
            batch.set(self.store.tree(), key, row);
        }
        self.store.save(&mut batch, |_| {});
        (batch, new_bytes as i64 - self.old_bytes as i64)
    }

    fn write(
        &mut self,
        LoggedWrite { write, expires_at, collections, keeps_zero }: LoggedWrite,
        version: Version,
        before: &VersionVector,
        progress: Option<&Progress>,
    ) -> Result<u64, MachineError> {
        let origin = version.id.origin;
        // A write replaces only the versions that its replica had when the write was made, which
        // the vector `before` lists. Any other version is concurrent. It stays even if a context
        // names it, because on another replica it may arrive after this write (LEADERLESS-5).
        let is_older = |old: &VersionId| {
            old.origin == origin || old.is_in(before) || injected_bug!(ConcurrentVersionReplaced)
        };
        let is_replaced =
            |old: &VersionId, replaces: &Replaces| is_older(old) && covers(replaces, old);
        // If so, the write has the same result for a row that can't be read as on the other replicas.
        let replaces_row = |store: &VersionStore, replaces: &Replaces| {
            let mut applied = store.state.has.iter();
            *replaces == Replaces::All
                && applied.all(|(by, last)| by == origin || before.has(by, last))
        };
        let mut count = 0;
        match write {
            Write::Put { key, value, replaces } => {
                let row_key = self.store.row_key(Kind::Value, &key);
                if self.is_lost(&row_key)? && replaces_row(self.store, &replaces) {
                    count += self.drop_lost_row(&row_key)?;
                }
                if let Some(time) = expires_at {
                    self.store.note_expiry(time, &key);
                    self.row(self.store.expiry_key(time, &key))?.add(version.clone());
                }
                count += self.remove_values(&row_key, |old| is_replaced(old, &replaces))?;
                self.row(row_key)?.add_expiring(Version { value, ..version }, expires_at);
            }
            Write::Delete { key, end, replaces } => {
                let mut deleted = BTreeSet::new();
                if let Some(collections) = collections {
                    self.delete_sets(&key, &end, is_older, &mut deleted)?;
                    self.reset_counters(collections, &version, &mut deleted)?;
                }
                let may_skip = replaces != Replaces::All && self.on_damage == OnDamage::Skip;
                let mut keys =
                    self.keys(Kind::Value, progress.map_or(&key, |it| &it.next), &end)?;
                if let Some(progress) = progress {
                    keys.extend(progress.skipped.iter().cloned());
                    count += progress.deleted;
                }
                for key in keys {
                    let matches = |old: &VersionId| is_replaced(old, &replaces);
                    let is_lost = self.is_lost(&key)?;
                    let removed = if is_lost && replaces_row(self.store, &replaces) {
                        self.drop_lost_row(&key)?
                    } else if is_lost && may_skip {
                        // A version has expired. Reads would skip it, so the row can stay.
                        self.unindex_lost_row(&key, matches).map(|()| 0)?
                    } else {
                        self.remove_values(&key, matches)?
                    };
                    // A key counts once, even if it has a value, a counter and a set.
                    if !deleted.contains(&key[SHARD_BYTES + 1..]) {
                        count += removed;
                    }
                }
                count += deleted.len() as u64;
            }
            Write::Add { key, amount } => {
                let row = self.row(self.store.row_key(Kind::Counter, &key))?;
                let add = if keeps_zero { counter::add } else { counter::add_dropping_zero };
                add(row, version, amount).map_err(|e| self.store.damaged(e))?;
            }
            Write::Insert { key, element } => {
                let row = self.element(&key, &element)?;
                count += u64::from(row.remove(is_older));
                row.add(version);
            }
            Write::Remove { key, element } => {
                count += u64::from(self.element(&key, &element)?.remove(is_older));
            }
        }
        Ok(count)
    }

    /// Whether the row of a value can't be read. Otherwise keeps it, since it is about to be changed.
    fn is_lost(&mut self, row_key: &[u8]) -> Result<bool, MachineError> {
        if self.rows.contains_key(row_key) {
            return Ok(false);
        }
        let found = or_placeholder(self.view.get(self.store.tree(), row_key));
        let found = found.map_err(|e| self.store.engine(e))?;
        if found.as_ref().is_some_and(|row| is_placeholder(row)) {
            return Ok(true);
        }
        self.old_bytes += found.as_ref().map_or(0, |row| row_key.len() + row.len()) as u64;
        self.rows.insert(row_key.to_vec(), self.store.decode_row(found)?);
        Ok(false)
    }

    /// Removes all versions of a row that can't be read. Returns 1, as for any key that had data.
    fn drop_lost_row(&mut self, row_key: &[u8]) -> Result<u64, MachineError> {
        let only = (Bound::Included(row_key), Bound::Included(row_key));
        for found in self.view.scan_heads(self.store.tree(), only, Direction::Forward) {
            let (_, head) = found.map_err(|e| self.store.engine(e))?;
            self.old_bytes += (row_key.len() + head.value_len) as u64;
        }
        self.unindex_lost_row(row_key, |_| true)?;
        self.rows.insert(row_key.to_vec(), Row::default());
        Ok(1)
    }

    /// Removes versions of such a row from the expiry index. Only the row has their times, so this
    /// searches the whole index.
    fn unindex_lost_row(
        &mut self,
        row_key: &[u8],
        matches: impl Fn(&VersionId) -> bool,
    ) -> Result<(), MachineError> {
        let (from, to) = self.store.span(Kind::Expiry, &Bytes::new(), &KeyEnd::ToEnd);
        let mut entries = Vec::new();
        for found in self.view.scan_heads(self.store.tree(), bounds(&from, &to), Direction::Forward)
        {
            let (entry, _) = found.map_err(|e| self.store.engine(e))?;
            if entry.get(SHARD_BYTES + 9..) == row_key.get(SHARD_BYTES + 1..) {
                entries.push(entry.to_vec());
            }
        }
        for entry in entries {
            self.row(entry)?.remove(&matches);
        }
        Ok(())
    }

    /// Removes versions of a value and their entries in the expiry index. Returns 1 if it had any.
    fn remove_values(
        &mut self,
        row_key: &[u8],
        matches: impl Fn(&VersionId) -> bool,
    ) -> Result<u64, MachineError> {
        let row = self.row(row_key.to_vec())?;
        let indexed: Vec<_> = row.expiries().filter(|(id, _)| matches(id)).collect();
        let had_any = row.remove(matches);
        for (id, time) in indexed {
            let entry = self.store.expiry_key(time, &row_key[SHARD_BYTES + 1..]);
            self.row(entry)?.remove(|other| *other == id);
        }
        Ok(had_any.into())
    }

    /// Removes versions of the elements of the sets in a range. Adds their keys to `deleted`.
    fn delete_sets(
        &mut self,
        start: &Bytes,
        end: &KeyEnd,
        matches: impl Fn(&VersionId) -> bool,
        deleted: &mut BTreeSet<Bytes>,
    ) -> Result<(), MachineError> {
        for row_key in self.keys(Kind::Set, start, end)? {
            let (key, _) =
                split_element(&row_key[SHARD_BYTES + 1..]).map_err(|e| self.store.damaged(e))?;
            if self.row(row_key)?.remove(&matches) {
                deleted.insert(key);
            }
        }
        Ok(())
    }

    /// Adds a reset to each counter. Adds the keys of those that it changes to `deleted`.
    fn reset_counters(
        &mut self,
        DeletedCollections { observed, counters }: DeletedCollections,
        version: &Version,
        deleted: &mut BTreeSet<Bytes>,
    ) -> Result<(), MachineError> {
        for (key, sums) in counters {
            let row = self.row(self.store.row_key(Kind::Counter, &key))?;
            let is_changed = counter::reset(row, version.clone(), &observed, sums);
            if is_changed.map_err(|e| self.store.damaged(e))? {
                deleted.insert(key);
            }
        }
        Ok(())
    }

    fn element(&mut self, key: &[u8], element: &[u8]) -> Result<&mut Row, MachineError> {
        let mut key = self.store.row_key(Kind::Set, key);
        key.extend_from_slice(element);
        self.row(key)
    }

    /// A row that is about to be changed.
    fn row(&mut self, key: Vec<u8>) -> Result<&mut Row, MachineError> {
        let store = &*self.store;
        Ok(match self.rows.entry(key) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let found =
                    self.view.get(store.tree(), entry.key()).map_err(|e| store.engine(e))?;
                self.old_bytes +=
                    found.as_ref().map_or(0, |row| entry.key().len() + row.len()) as u64;
                entry.insert(store.decode_row(found)?)
            }
        })
    }

    /// The engine keys of the values or the elements in a range. Keeps the rows that it reads, which
    /// are about to be changed.
    fn keys(
        &mut self,
        kind: Kind,
        start: &Bytes,
        end: &KeyEnd,
    ) -> Result<Vec<Vec<u8>>, MachineError> {
        let (from, to) = self.store.span(kind, start, end);
        if kind == Kind::Value && *end == KeyEnd::Single {
            return Ok([from].into());
        }
        let mut keys = BTreeSet::new();
        let pairs = self.view.scan(self.store.tree(), bounds(&from, &to), Direction::Forward);
        for pair in with_placeholders(pairs) {
            let (key, row) = pair.map_err(|e| self.store.engine(e))?;
            self.visits.add_row(key.len() + row.len());
            if is_placeholder(&row) {
                keys.insert(key.to_vec());
            } else if let Entry::Vacant(entry) = self.rows.entry(key.to_vec()) {
                self.old_bytes += (key.len() + row.len()) as u64;
                entry.insert(self.store.decode_row(Some(row))?);
            }
        }
        keys.extend(self.rows.range::<[u8], _>(bounds(&from, &to)).map(|(key, _)| key.clone()));
        Ok(keys.into_iter().collect())
    }
}

/// Whether a write has no context, or a sorted one that names the version.
fn covers(replaces: &Replaces, version: &VersionId) -> bool {
    match replaces {
        Replaces::All => true,
        Replaces::These(versions) => versions.binary_search(version).is_ok(),
    }
}
