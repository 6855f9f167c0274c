//! Spreads the delete of very many values over several turns, although it is one update.
//!
//! Before the update is applied, *steps* remove most of the versions that it would remove. They don't
//! advance the applied index, and repeating them changes nothing. So after a crash the log
//! completes the delete. It stays atomic, provided that nobody reads the rows between the steps.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::write::LoggedWrite;
use atoll_api::{KeyEnd, Replaces, Write};
use bytes::Bytes;

use super::{UpdatePlace, VersionBatch};
use crate::error::MachineError;
use crate::versions::visits::Visits;
use crate::versions::{Kind, SHARD_BYTES, bounds, split_element};

/// The steps that were taken for the next update. For each of its long deletes, by its place in the
/// update, it has the key at which the next step begins and the number of deleted keys.
#[derive(Default, Debug)]
pub struct DeleteSteps(BTreeMap<usize, (Bytes, u64)>);

impl DeleteSteps {
    /// Whether the rows show a part of an update, so that they must not be read.
    #[must_use]
    pub fn have_begun(&self) -> bool {
        !self.0.is_empty()
    }
}

impl VersionBatch<'_> {
    /// As [`Self::apply`], but only takes a step and returns `None` if the update deletes too much for
    /// one turn. Finish the batch after a step, and after an update that has had steps.
    ///
    /// # Errors
    /// As [`Self::apply`].
    pub fn apply_in_steps(
        &mut self,
        at: UpdatePlace<'_>,
        body: Bytes,
        steps: &mut DeleteSteps,
    ) -> Result<Option<Vec<u64>>, MachineError> {
        let (stamp, writes) = self.decode(at, body)?;
        for (part, logged) in writes.iter().enumerate() {
            let Write::Delete { key, end, replaces: Replaces::All } = &logged.write else {
                continue;
            };
            if *end == KeyEnd::Single {
                continue;
            }
            let (start, count) = steps.0.get(&part).cloned().unwrap_or((key.clone(), 0));
            let Some(next) =
                self.store.count_values(&*self.view, &start, end, &mut Visits::default())?
            else {
                continue;
            };
            let end = KeyEnd::Until(next.clone());
            let mut kept = self.collection_keys(logged, &start, &end)?;
            kept.extend(writes.iter().map(|it| it.write.key().clone()));
            let deleted = self.delete_values(at, &start, &end, &kept)?;
            steps.0.insert(part, (next, count + deleted));
            return Ok(None);
        }
        let mut changed = self.apply_writes(at, stamp, writes)?;
        for (part, (_, count)) in std::mem::take(&mut steps.0) {
            changed[part] += count;
        }
        Ok(Some(changed))
    }

    /// The keys of the counters that a delete resets, and those of its sets in a range.
    fn collection_keys(
        &self,
        delete: &LoggedWrite,
        start: &Bytes,
        end: &KeyEnd,
    ) -> Result<BTreeSet<Bytes>, MachineError> {
        let Some(collections) = &delete.collections else { return Ok(BTreeSet::new()) };
        let mut keys: BTreeSet<_> =
            collections.counters.iter().map(|(key, _)| key.clone()).collect();
        let (from, to) = self.store.span(Kind::Set, start, end);
        for found in self.view.scan_lengths(self.store.tree(), bounds(&from, &to)) {
            let (name, _) = found.map_err(|e| self.store.engine(e))?;
            let (key, _) =
                split_element(&name[SHARD_BYTES + 1..]).map_err(|e| self.store.damaged(e))?;
            keys.insert(key);
        }
        Ok(keys)
    }

    /// Returns the number of deleted keys. Damaged rows are left to the update itself, and so are the
    /// `kept` keys, which it would otherwise count again.
    fn delete_values(
        &mut self,
        at: UpdatePlace<'_>,
        start: &Bytes,
        end: &KeyEnd,
        kept: &BTreeSet<Bytes>,
    ) -> Result<u64, MachineError> {
        let mut count = 0;
        for row_key in self.keys(Kind::Value, start, end)? {
            if !kept.contains(&row_key[SHARD_BYTES + 1..]) && !self.is_lost(&row_key)? {
                count += self.remove_values(&row_key, |old| {
                    old.origin == at.origin || old.is_in(at.before)
                })?;
            }
        }
        Ok(count)
    }
}
