//! Spreads the delete of very many values over several turns, although it is one update.
//!
//! Before the update is applied, *steps* remove most of the versions that it would remove. They don't
//! advance the applied index, and repeating them changes nothing. So after a crash the log
//! completes the delete. It stays atomic, provided that nobody reads the rows between the steps.
//!
//! The log may lose that entry. So the caller also [stores the update] with the first step.
//!
//! [stores the update]: crate::VersionStore::set_unfinished_update

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::write::{LoggedWrite, read_writes};
use atoll_api::{KeyEnd, Replaces, Write};
use atoll_base::injected_bug;
use bytes::Bytes;

use super::{UpdatePlace, VersionBatch, covers};
use crate::error::MachineError;
use crate::versions::visits::Visits;
use crate::versions::{Kind, SHARD_BYTES, bounds, split_element};

/// The steps that were taken for the next update, by the place of each long delete in the update.
#[derive(Default, Debug)]
pub struct DeleteSteps(pub(super) BTreeMap<usize, Progress>);

/// What the steps of one delete have done.
#[derive(Default, Debug)]
pub(super) struct Progress {
    /// The key at which the next step or the update continues.
    pub(super) next: Bytes,
    /// The number of deleted keys.
    pub(super) deleted: u64,
    /// The engine keys before `next` that are left to the update.
    pub(super) skipped: Vec<Vec<u8>>,
}

impl DeleteSteps {
    /// Whether the update with this body has a delete that could take steps.
    #[must_use]
    pub fn are_possible(body: Bytes) -> bool {
        read_writes(body)
            .is_ok_and(|(_, writes)| writes.iter().any(|it| deleted_range(it).is_some()))
    }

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
            let Some((key, end, replaces)) = deleted_range(logged) else { continue };
            let start = steps.0.get(&part).map_or(key, |it| &it.next).clone();
            let Some(next) =
                self.store.count_values(&*self.view, &start, end, &mut Visits::default())?
            else {
                continue;
            };
            let end = KeyEnd::Until(next.clone());
            let mut kept = self.collection_keys(logged, &start, &end)?;
            kept.extend(writes.iter().map(|it| it.write.key().clone()));
            kept.retain(|key| end.contains(&start, key));
            let (deleted, skipped) = self.delete_values(at, &start, &end, replaces, &kept)?;
            let progress = steps.0.entry(part).or_default();
            progress.next = next;
            progress.deleted += deleted;
            progress.skipped.extend(skipped);
            return Ok(None);
        }
        let changed = self.apply_writes(at, stamp, writes, steps)?;
        steps.0.clear();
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

    /// Returns the number of deleted keys, and the rows that are left to the update itself: damaged
    /// rows, and those of the `kept` keys, which it would otherwise count again.
    fn delete_values(
        &mut self,
        at: UpdatePlace<'_>,
        start: &Bytes,
        end: &KeyEnd,
        replaces: &Replaces,
        kept: &BTreeSet<Bytes>,
    ) -> Result<(u64, Vec<Vec<u8>>), MachineError> {
        let mut count = 0;
        let mut skipped: Vec<_> =
            kept.iter().map(|key| self.store.row_key(Kind::Value, key)).collect();
        for row_key in self.keys(Kind::Value, start, end)? {
            if kept.contains(&row_key[SHARD_BYTES + 1..]) {
                continue;
            }
            if self.is_lost(&row_key)? {
                skipped.push(row_key);
            } else {
                count += self.remove_values(&row_key, |old| {
                    let is_earlier = old.origin == at.origin || old.is_in(at.before);
                    (is_earlier || injected_bug!(DeleteStepRemovesConcurrent))
                        && covers(replaces, old)
                })?;
            }
        }
        Ok((count, skipped))
    }
}

/// The range and the context of a write, if it deletes a range.
fn deleted_range(logged: &LoggedWrite) -> Option<(&Bytes, &KeyEnd, &Replaces)> {
    let Write::Delete { key, end, replaces } = &logged.write else { return None };
    (*end != KeyEnd::Single).then_some((key, end, replaces))
}
