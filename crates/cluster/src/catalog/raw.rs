//! The records of a view as they are stored, for a node that passes its view on to a client.

use std::fmt;

use atoll_api::{KeyValue, RangePage, RangeQuery};
use atoll_base::{Direction, Revision};
use bytes::Bytes;

use super::Catalog;
use crate::knobs;
use crate::shared_map::SharedMap;

/// Values and their revisions, by key; `None` in a view that does not keep them.
#[derive(Clone, Default)]
pub(super) struct RawRecords(Option<SharedMap<Bytes, (Bytes, Revision)>>);

impl RawRecords {
    /// Copies the value, which may be a slice of a large buffer. `None` deletes the record.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>, revision: Revision) {
        let Some(records) = &mut self.0 else { return };
        let key = Bytes::copy_from_slice(key);
        match value {
            Some(value) => records.insert(key, (Bytes::copy_from_slice(value), revision)),
            None => drop(records.remove(&key)),
        }
    }
}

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
    /// An empty view that keeps its records for [`Self::page`].
    #[must_use]
    pub fn with_pages() -> Self {
        Self { raw: RawRecords(Some(SharedMap::default())), ..Self::new() }
    }

    /// An empty view that keeps its records if this one does.
    #[must_use]
    pub fn emptied(&self) -> Self {
        if self.raw.0.is_some() { Self::with_pages() } else { Self::new() }
    }

    /// Serves a plain forward read from a view [`Self::with_pages`]; `None` for other queries and too many bytes.
    /// The pairs have neither a version nor a revision of creation.
    #[must_use]
    pub fn page(&self, query: &RangeQuery) -> Option<RangePage> {
        let records = self.raw.0.as_ref()?;
        let counts = query.count_only || query.count_total;
        if counts || query.at.is_some() || query.direction == Direction::Backward {
            return None;
        }
        let is_before_end =
            |key: &Bytes| *key < query.start || query.end.contains(&query.start, key);
        let (mut page, mut bytes) =
            (RangePage { revision: self.revision, ..Default::default() }, 0);
        for (key, (value, revision)) in records.range(|key| *key < query.start, is_before_end) {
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
        (bytes <= query.bytes_max.unwrap_or(knobs::catalog_page_bytes_max())).then_some(page)
    }
}
