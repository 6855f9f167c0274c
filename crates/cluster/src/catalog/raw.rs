//! The records of a view as they are stored, for a node that passes its view on to a client.

use std::fmt;

use atoll_api::{KeyValue, RangePage, RangeQuery};
use atoll_base::{Direction, Revision};
use bytes::Bytes;

use super::Catalog;
use crate::shared_map::SharedMap;

/// A larger range is read from a replica, which has pages at one revision.
const PAGE_BYTES_MAX: u64 = 8 << 20;

/// Values and their revisions, by key.
#[derive(Clone, Default)]
pub(super) struct RawRecords(pub(super) SharedMap<Bytes, (Bytes, Revision)>);

/// Views are compared by their decoded records.
impl PartialEq for RawRecords {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for RawRecords {}

/// The values include password hashes and the key of tokens.
impl fmt::Debug for RawRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl Catalog {
    /// Serves a plain forward read from this view; `None` for other queries and too many bytes.
    /// The pairs have neither a version nor a revision of creation.
    #[must_use]
    pub fn page(&self, query: &RangeQuery) -> Option<RangePage> {
        let counts = query.count_only || query.count_total;
        if counts || query.at.is_some() || query.direction == Direction::Backward {
            return None;
        }
        let is_before_end =
            |key: &Bytes| *key < query.start || query.end.contains(&query.start, key);
        let (mut page, mut bytes) =
            (RangePage { revision: self.revision, ..Default::default() }, 0);
        for (key, (value, revision)) in self.raw.0.range(|key| *key < query.start, is_before_end) {
            if query.limit.is_some_and(|limit| page.count >= limit) {
                (page.more, page.uncounted) = (Some(key.clone()), Some(key.clone()));
                break;
            }
            let pair = KeyValue {
                key: key.clone(),
                value: if query.keys_only { Bytes::new() } else { value.clone() },
                create_revision: Revision::ZERO,
                mod_revision: *revision,
                version: 0,
                lease: None,
            };
            bytes += pair.cost();
            page.count += 1;
            page.kvs.push(pair);
        }
        (bytes <= query.bytes_max.unwrap_or(PAGE_BYTES_MAX)).then_some(page)
    }
}
