//! Remembers how many keys follow the pages of recent lists.
//!
//! Each page of etcd's API has the count of all remaining keys. A client that lists a range asks for
//! its pages at one revision, so only the first page has to count them.

use std::collections::VecDeque;
use std::sync::Mutex;

use atoll_api::{KeyEnd, RangeQuery};
use atoll_base::Revision;
use atoll_runtime::mutex::lock;
use bytes::Bytes;

const COUNTS_MAX: usize = 256;
/// Ranges with longer bounds are not remembered.
const KEY_BYTES_MAX: usize = 32 << 10;

/// The number of keys that a range had at a revision.
#[derive(Clone)]
pub(super) struct RangeCount {
    pub(super) revision: Revision,
    pub(super) start: Bytes,
    pub(super) end: KeyEnd,
    pub(super) count: u64,
}

/// The counts of one store, oldest first.
#[derive(Default)]
pub(super) struct PageCounts(Mutex<VecDeque<RangeCount>>);

impl PageCounts {
    /// The smallest known range that includes that of `query` and has its end and revision.
    pub(super) fn around(&self, query: &RangeQuery) -> Option<RangeCount> {
        if matches!(&query.end, KeyEnd::Until(end) if *end <= query.start) {
            return None;
        }
        let counts = lock(&self.0);
        let same = counts.iter().filter(|it| Some(it.revision) == query.at && it.end == query.end);
        same.filter(|it| it.start <= query.start).max_by_key(|it| &it.start).cloned()
    }

    pub(super) fn remember(&self, mut rest: RangeCount) {
        if let KeyEnd::Until(end) = &mut rest.end {
            if end.len() > KEY_BYTES_MAX {
                return;
            }
            // The key would keep its request in memory.
            *end = Bytes::copy_from_slice(end);
        }
        let mut counts = lock(&self.0);
        if counts.len() == COUNTS_MAX {
            counts.pop_front();
        }
        counts.push_back(rest);
    }
}
