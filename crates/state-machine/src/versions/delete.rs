//! Prepares a delete at its origin: finds the counters and sets in its range.
//!
//! The update of a delete lists its counters, and one turn applies it. So a range with many
//! counters or elements is deleted in several updates, in key order.

use std::collections::BTreeMap;

use atoll_api::write::{DeletedCollections, LoggedWrite, Sums};
use atoll_api::{KeyEnd, Replaces, Write};
use atoll_base::ordkey::successor;
use atoll_base::{ClusterFormat, Feature};
use atoll_storage::{Direction, ReadView};
use bytes::Bytes;

use super::counter::Counter;
use super::visits::Visits;
use super::{Kind, SHARD_BYTES, VersionStore, bounds, split_element};
use crate::error::MachineError;
use crate::knobs;

/// A write that is ready for an update.
pub struct PreparedWrite {
    /// What the update stores.
    pub first: LoggedWrite,
    /// The rest of a delete's range, if it needs more updates.
    pub rest: Option<Write>,
}

impl VersionStore {
    /// Prepares a write that follows the writes `earlier` in its request. Only a delete is
    /// changed. `view` must have all that was applied, and `visits` counts for the whole request.
    ///
    /// # Errors
    /// [`MachineError`] when the engine can't be read.
    pub fn prepare(
        &self,
        view: &dyn ReadView,
        write: Write,
        earlier: &[LoggedWrite],
        visits: &mut Visits,
        format: ClusterFormat,
    ) -> Result<PreparedWrite, MachineError> {
        let Write::Delete { key, end: whole_end, replaces } = write else {
            return Ok(PreparedWrite { first: write.into(), rest: None });
        };
        let mut end = whole_end.clone();
        // Collections take far more updates, each of which would otherwise count the same values.
        let mut of_collections = Visits::default();
        let collections = match replaces {
            Replaces::All => {
                self.find_collections(view, &key, &mut end, earlier, &mut of_collections)?
            }
            Replaces::These(_) => None,
        };
        if end != KeyEnd::Single && format.has(Feature::WorkBudgets) {
            // Values never divide a delete, because each replica removes them in steps.
            self.count_values(view, &key, &end, visits)?;
        }
        visits.add(of_collections);
        let rest = match &end {
            KeyEnd::Until(next) if end != whole_end => Some(Write::Delete {
                key: next.clone(),
                end: whole_end,
                replaces: replaces.clone(),
            }),
            _ => None,
        };
        let write = Write::Delete { key, end, replaces };
        Ok(PreparedWrite { first: LoggedWrite { collections, ..write.into() }, rest })
    }

    /// If the range has too many values, returns the first key beyond them, which is never `start`.
    pub(super) fn count_values(
        &self,
        view: &dyn ReadView,
        start: &Bytes,
        end: &KeyEnd,
        visits: &mut Visits,
    ) -> Result<Option<Bytes>, MachineError> {
        let (from, to) = self.span(Kind::Value, start, end);
        for found in view.scan_lengths(self.tree(), bounds(&from, &to)) {
            let (name, row_bytes) = found.map_err(|e| self.engine(e))?;
            let key = &name[SHARD_BYTES + 1..];
            visits.add_row(key.len() + row_bytes);
            if visits.exceed(&self.limits) && key != &start[..] {
                return Ok(Some(Bytes::copy_from_slice(key)));
            }
        }
        Ok(None)
    }

    /// What the update needs to delete the counters and sets of the range, if that has any.
    fn find_collections(
        &self,
        view: &dyn ReadView,
        start: &Bytes,
        end: &mut KeyEnd,
        earlier: &[LoggedWrite],
        visits: &mut Visits,
    ) -> Result<Option<DeletedCollections>, MachineError> {
        let mut has_sets = self.find_sets(view, start, end, visits)?;
        let mut counters = self.find_counters(view, start, end, visits)?;
        for write in earlier.iter().map(|it| &it.write).filter(|it| end.contains(start, it.key())) {
            has_sets |= matches!(write, Write::Insert { .. });
            if let Write::Add { key, .. } = write {
                let row = view.get(self.tree(), &self.row_key(Kind::Counter, key));
                let counter = self.decode_counter(row.map_err(|e| self.engine(e))?)?;
                counters.insert(key.clone(), counter.sums());
            }
        }
        Ok((has_sets || !counters.is_empty()).then(|| DeletedCollections {
            observed: self.state.has.clone(),
            counters: counters.into_iter().collect(),
        }))
    }

    /// Whether the range has a set. Moves `end` down if it has too many elements, but never into
    /// a set.
    fn find_sets(
        &self,
        view: &dyn ReadView,
        start: &Bytes,
        end: &mut KeyEnd,
        visits: &mut Visits,
    ) -> Result<bool, MachineError> {
        let (from, to) = self.span(Kind::Set, start, end);
        let mut bytes = 0;
        for pair in view.scan(self.tree(), bounds(&from, &to), Direction::Forward) {
            let (name, row) = pair.map_err(|e| self.engine(e))?;
            if *end == KeyEnd::Single {
                return Ok(true);
            }
            visits.add_row(name.len() + row.len());
            bytes += name.len() + row.len();
            if bytes > knobs::delete_update_bytes_max() {
                let (key, _) =
                    split_element(&name[SHARD_BYTES + 1..]).map_err(|e| self.damaged(e))?;
                *end = KeyEnd::Until(successor(&key));
                break;
            }
        }
        Ok(bytes > 0)
    }

    /// The counters of the range that have additions to delete. Moves `end` down if it has too
    /// many counters.
    fn find_counters(
        &self,
        view: &dyn ReadView,
        start: &Bytes,
        end: &mut KeyEnd,
        visits: &mut Visits,
    ) -> Result<BTreeMap<Bytes, Sums>, MachineError> {
        let (from, to) = self.span(Kind::Counter, start, end);
        let (mut counters, mut bytes, mut skipped) = (BTreeMap::new(), 0, 0);
        for pair in view.scan(self.tree(), bounds(&from, &to), Direction::Forward) {
            let (name, row) = pair.map_err(|e| self.engine(e))?;
            let key = name.slice(SHARD_BYTES + 1..);
            if bytes > knobs::delete_update_bytes_max()
                || skipped > knobs::delete_skipped_bytes_max()
            {
                *end = KeyEnd::Until(key);
                break;
            }
            let size = name.len() + row.len();
            visits.add_row(size);
            let counter = self.decode_counter(Some(row))?;
            if counter.is_empty() {
                skipped += size;
            } else {
                bytes += size;
                counters.insert(key, counter.sums());
            }
        }
        Ok(counters)
    }

    fn decode_counter(&self, row: Option<Bytes>) -> Result<Counter, MachineError> {
        Counter::of(&self.decode_row(row)?).map_err(|e| self.damaged(e))
    }
}
