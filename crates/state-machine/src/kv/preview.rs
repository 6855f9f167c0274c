//! The results of the steps of a prepared part, computed without writing anything.

use atoll_api::{KeyEnd, RangePage, RangeQuery, StreamReply, TxnResult, TxnStep};
use atoll_base::{Code, Revision};
use atoll_storage::engine::ChangeSet;

use super::increment::Sum;
use super::read::read_range;
use super::write::{KvBatch, next_version};
use crate::overlay::Scratch;
use crate::stop::{Stop, refuse};

impl KvBatch<'_> {
    /// Each step sees those before it. Results of steps on streams are left for the caller to fill.
    pub(super) fn preview(&self, steps: &[TxnStep]) -> Result<Vec<TxnResult>, Stop> {
        let mut scratch = Scratch { below: &self.overlay, changes: ChangeSet::default() };
        let has_reads = steps.iter().any(|step| matches!(step, TxnStep::Range(_)));
        let mut results = Vec::with_capacity(steps.len());
        for step in steps {
            results.push(match step {
                TxnStep::Put(put) | TxnStep::ExpiringPut(put, _) if !has_reads && !put.prev_kv => {
                    TxnResult::Put { previous: None }
                }
                TxnStep::Put(put) | TxnStep::ExpiringPut(put, _) => {
                    let old = self.current(&put.key)?.map(|found| found.record);
                    let (key, record) =
                        next_version(put.clone(), old.as_ref(), self.state.revision.next());
                    scratch.changes.insert(key.clone(), Some(record.encode(Vec::new()).into()));
                    let previous = old.filter(|_| put.prev_kv).map(|old| old.with_key(key));
                    TxnResult::Put { previous }
                }
                TxnStep::Increment(increment) => {
                    let (Sum { put, old, .. }, newest) =
                        (self.sum_of(increment)?, self.state.revision);
                    let old = old.map(|found| found.record);
                    let (key, record) = next_version(put, old.as_ref(), newest.next());
                    scratch.changes.insert(key.clone(), Some(record.encode(Vec::new()).into()));
                    let query = RangeQuery::new(key, KeyEnd::Single);
                    TxnResult::Range(self.preview_range(&scratch, &query)?)
                }
                TxnStep::Delete(delete) => {
                    let mut found = self.to_delete(delete)?;
                    found.retain(|(key, _)| scratch.changes.insert(key.clone(), None).is_none());
                    let deleted = found.len() as u64;
                    let found = found.into_iter().filter(|_| delete.prev_kv);
                    let previous = found.map(|(key, old)| old.record.with_key(key)).collect();
                    TxnResult::Delete { deleted, previous }
                }
                TxnStep::Range(query) => TxnResult::Range(self.preview_range(&scratch, query)?),
                TxnStep::Stream(_) => TxnResult::Stream(StreamReply::Done),
                TxnStep::Txn(_) => {
                    return refuse(Code::InvalidArgument, "a part has a nested transaction");
                }
            });
        }
        Ok(results)
    }

    fn preview_range(
        &self,
        scratch: &Scratch<'_, '_>,
        query: &RangeQuery,
    ) -> Result<RangePage, Stop> {
        let newest = self.state.revision;
        if query.at.is_some() {
            return read_range(&self.overlay, &self.scope, &self.limits, newest, query);
        }
        let mut page = read_range(scratch, &self.scope, &self.limits, newest, query)?;
        // The part gets its revision only when it is resolved.
        let revisions =
            page.kvs.iter_mut().flat_map(|kv| [&mut kv.mod_revision, &mut kv.create_revision]);
        revisions
            .filter(|revision| **revision > newest)
            .for_each(|revision| *revision = Revision::ZERO);
        Ok(page)
    }
}
