//! Reads a key or a range for a transaction, page by page and shard by shard, and notes the
//! conditions under which what was read is still true.
//!
//! A page is unchanged if none of its keys is newer than the revision that was read (no put) and
//! their number is the same (no delete).

use atoll_api::{
    Compare, CompareTarget, KeyEnd, KeyValue, PartKey, RangePage, RangeQuery, Relation,
};
use atoll_base::{Code, Failure, KeyspaceId, Revision, injected_bug};
use bytes::Bytes;

use super::plan::cut_at_end;
use crate::descriptor::Descriptor;

/// Keys of one range.
const KEYS_MAX: usize = 100_000;
/// Bytes of one range.
const BYTES_MAX: u64 = 64 << 20;

/// A read in progress, or finished.
#[derive(Clone, Debug)]
pub struct RangeRead {
    keyspace: KeyspaceId,
    /// What is still to be read.
    rest: Option<RangeQuery>,
    bytes: u64,
    /// What was found, in key order.
    pub kvs: Vec<KeyValue>,
    /// Conditions that hold while the range is unchanged.
    pub unchanged: Vec<(KeyspaceId, Compare)>,
}

impl RangeRead {
    /// A read of `start..end`.
    #[must_use]
    pub fn new(keyspace: KeyspaceId, start: Bytes, end: KeyEnd) -> Self {
        let rest = Some(RangeQuery::new(start, end));
        Self { keyspace, rest, bytes: 0, kvs: Vec::new(), unchanged: Vec::new() }
    }

    /// A read of what a condition needs.
    pub(super) fn of_compare(keyspace: KeyspaceId, compare: &Compare) -> Self {
        let read = Self::new(keyspace, compare.key.clone(), compare.end.clone());
        let keys_only = !matches!(compare.target, CompareTarget::Value(_));
        Self { rest: read.rest.map(|rest| RangeQuery { keys_only, ..rest }), ..read }
    }

    /// The next query, which lies in one shard; `None` at the end.
    ///
    /// # Errors
    /// Those of `find`, which returns the shard of a key.
    pub fn next_query<'d>(
        &self,
        find: impl Fn(KeyspaceId, &[u8]) -> Result<&'d Descriptor, Failure>,
    ) -> Result<Option<(PartKey, RangeQuery)>, Failure> {
        let Some(mut query) = self.rest.clone() else { return Ok(None) };
        if let Some(cut) = cut_at_end(find(self.keyspace, &query.start)?, &query.end) {
            query.end = KeyEnd::Until(cut);
        }
        Ok(Some((PartKey { keyspace: self.keyspace, key: query.start.clone() }, query)))
    }

    /// Handles the response to the last query.
    ///
    /// # Errors
    /// `TooLarge` beyond 100,000 keys or 64 MiB.
    pub fn on_page(&mut self, query: RangeQuery, page: RangePage) -> Result<(), Failure> {
        let end = page.more.map_or(query.end, KeyEnd::Until);
        let mut note = |relation, target| {
            let compare = Compare { key: query.start.clone(), end: end.clone(), target, relation };
            self.unchanged.push((self.keyspace, compare));
        };
        if end == KeyEnd::Single {
            let revision = page.kvs.first().map_or(Revision::ZERO, |kv| kv.mod_revision);
            note(Relation::Equal, CompareTarget::Mod(revision));
        } else {
            note(Relation::Less, CompareTarget::Mod(page.revision.next()));
            if !injected_bug!(RangeNotCounted) {
                note(Relation::Equal, CompareTarget::Count(page.kvs.len() as u64));
            }
        }
        self.rest = match (self.rest.take().filter(|rest| rest.end != end), end) {
            (Some(rest), KeyEnd::Until(start)) => Some(RangeQuery { start, ..rest }),
            _ => None,
        };
        self.bytes += page.kvs.iter().map(KeyValue::cost).sum::<u64>();
        self.kvs.extend(page.kvs);
        let (keys, bytes) = (self.kvs.len(), self.bytes);
        if keys > KEYS_MAX || bytes > BYTES_MAX {
            let text = format!(
                "transaction reads a range of at least {keys} keys and {bytes} bytes, limit \
                 {KEYS_MAX} keys and {BYTES_MAX} bytes"
            );
            return Err(Failure::new(Code::TooLarge, text));
        }
        Ok(())
    }
}
