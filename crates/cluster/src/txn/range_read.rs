//! Reads a key or a range for a transaction, page by page and shard by shard, and notes the
//! conditions under which what was read is still true.
//!
//! A page is unchanged if none of its keys is newer than the revision that was read (no put) and
//! their number is the same (no delete). A page that reaches a limit ends with its last key, so
//! that changes beyond that key are no conflict.

use atoll_api::{
    Compare, CompareTarget, KeyEnd, KeyValue, PartKey, RangePage, RangeQuery, Relation,
};
use atoll_base::ordkey::successor;
use atoll_base::{Code, Direction, Failure, KeyspaceId, Revision, injected_bug};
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
    /// What was found, in the order of the read.
    pub kvs: Vec<KeyValue>,
    /// Conditions that hold while the range is unchanged.
    pub unchanged: Vec<(KeyspaceId, Compare)>,
}

impl RangeRead {
    /// A read of `start..end`.
    #[must_use]
    pub fn new(keyspace: KeyspaceId, start: Bytes, end: KeyEnd) -> Self {
        Self::of_query(keyspace, RangeQuery::new(start, end))
    }

    /// A read with the direction, the limit and the `keys_only` of `query`.
    #[must_use]
    pub fn of_query(keyspace: KeyspaceId, query: RangeQuery) -> Self {
        Self { keyspace, rest: Some(query), bytes: 0, kvs: Vec::new(), unchanged: Vec::new() }
    }

    /// Lets a read that has reached its limit continue for `keys` more. Returns false if the range
    /// has ended.
    pub fn read_more(&mut self, keys: u64) -> bool {
        self.rest.as_mut().map(|rest| rest.limit = Some(keys)).is_some()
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
        let rest = self.rest.clone().filter(|rest| rest.limit != Some(0));
        let Some(mut query) = rest else { return Ok(None) };
        while let Some(cut) = cut_at_end(find(self.keyspace, &query.start)?, &query.end) {
            match query.direction {
                Direction::Forward => query.end = KeyEnd::Until(cut),
                Direction::Backward => query.start = cut,
            }
        }
        Ok(Some((PartKey { keyspace: self.keyspace, key: query.start.clone() }, query)))
    }

    /// Handles the response to the last query.
    ///
    /// # Errors
    /// `TooLarge` beyond 100,000 keys or 64 MiB.
    pub fn on_page(&mut self, query: RangeQuery, page: RangePage) -> Result<(), Failure> {
        let (start, end) = covered(query, &page);
        let mut note = |relation, target| {
            let compare = Compare { key: start.clone(), end: end.clone(), target, relation };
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
        self.rest = self.rest.take().and_then(|rest| beyond(rest, (start, end), page.kvs.len()));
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

/// The keys of a query about which its page tells.
fn covered(query: RangeQuery, page: &RangePage) -> (Bytes, KeyEnd) {
    let RangeQuery { start, end, direction, limit, .. } = query;
    let is_full = limit == Some(page.kvs.len() as u64) && end != KeyEnd::Single;
    let last = page.kvs.last().filter(|_| is_full).map(|kv| &kv.key);
    match direction {
        Direction::Forward => {
            let next = last.map(|key| successor(key)).or_else(|| page.more.clone());
            (start, next.map_or(end, KeyEnd::Until))
        }
        Direction::Backward => {
            let first = last.cloned().or_else(|| page.more.as_deref().map(successor));
            (first.unwrap_or(start), end)
        }
    }
}

/// What is left of a query after a page with `found` keys has covered `start..end`.
fn beyond(rest: RangeQuery, (start, end): (Bytes, KeyEnd), found: usize) -> Option<RangeQuery> {
    let limit = rest.limit.map(|limit| limit.saturating_sub(found as u64));
    match (rest.direction, end) {
        (Direction::Forward, end) if end == rest.end => None,
        (Direction::Forward, KeyEnd::Until(start)) => Some(RangeQuery { start, limit, ..rest }),
        (Direction::Backward, _) if start != rest.start => {
            Some(RangeQuery { end: KeyEnd::Until(start), limit, ..rest })
        }
        _ => None,
    }
}
