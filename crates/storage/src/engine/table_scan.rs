//! A forward scan of current versions that reads through the range cache and fills it.

use std::ops::Bound;

use atoll_base::KeyspaceId;
use atoll_base::ordkey::successor;
use bytes::Bytes;

use super::error::{EngineError, Entries};
use super::memtable::Change;
use super::range_cache::{CachedRange, FlushStamp, Next, RangeCache};
use super::tree::{KeyRange, Pair};

/// The first and the largest number of rows copied from a cached range at a time. Many scans need
/// only a few rows.
const COPY_MIN: usize = 16;
const COPY_MAX: usize = 128;
/// The target size of a cached range; small, so that a write outdates little of the cache.
const RANGE_BYTES: usize = 16 << 10;
/// Ranges with fewer rows are cached only if the scan reached its end.
const RANGE_ROWS_MIN: usize = 16;
/// The most ranges that one scan caches, so that a full scan does not evict hot ranges.
const KEPT_MAX: usize = 64;

/// Where a scan is.
enum State<'a> {
    /// Before `at`, with no rows buffered.
    Between,
    /// Returning rows copied from a cached range.
    Copied(Box<dyn Iterator<Item = Pair> + 'a>),
    /// Reading the tables up to `until`; `found` collects the rows since `at`.
    Read {
        rows: Entries<'a>,
        until: Option<Bytes>,
        found: Option<CachedRange>,
    },
    Ended,
}

/// Rows from `at` on to `to`.
pub(super) struct TableScan<'a, B> {
    /// The source for cache misses: scans the tables forward.
    below: B,
    range_cache: &'a RangeCache,
    stamp: &'a FlushStamp,
    keyspace: KeyspaceId,
    /// The first key not yet scanned.
    at: Bytes,
    /// Exclusive; `None` is the end of the tree.
    to: Option<Bytes>,
    copied_next: usize,
    kept: usize,
    state: State<'a>,
}

impl<'a, B: Fn(KeyRange<'_>) -> Entries<'a>> TableScan<'a, B> {
    pub(super) fn new(
        below: B,
        (range_cache, stamp): (&'a RangeCache, &'a FlushStamp),
        keyspace: KeyspaceId,
        (at, to): (Bytes, Option<Bytes>),
    ) -> Self {
        Self {
            below,
            range_cache,
            stamp,
            keyspace,
            at,
            to,
            copied_next: COPY_MIN,
            kept: 0,
            state: State::Between,
        }
    }

    /// Continues at `at`, from the cache or the tables.
    fn look(&mut self) -> State<'a> {
        if self.to.as_ref().is_some_and(|to| self.at >= to) {
            return State::Ended;
        }
        match self.range_cache.next(self.keyspace, &self.at, self.stamp) {
            Next::Hit(cached_range, end) => self.copy(&cached_range, end),
            Next::Miss(end) => {
                // The nearer of the two ends; `None` is the end of the tree.
                let until = end.into_iter().chain(self.to.clone()).min();
                let to = until.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                let rows = (self.below)((Bound::Included(&self.at), to));
                let found = (self.kept < KEPT_MAX).then(CachedRange::default);
                State::Read { rows, until, found }
            }
        }
    }

    /// Copies rows from a cached range that contains `at` and ends at `end`.
    fn copy(&mut self, cached_range: &CachedRange, end: Option<Bytes>) -> State<'a> {
        let first = cached_range.first_from(&self.at);
        let of_range =
            self.to.as_ref().map_or(cached_range.len(), |to| cached_range.first_from(to));
        let until = of_range.min(first + self.copied_next);
        self.copied_next = (2 * self.copied_next).min(COPY_MAX);
        let next = if until < cached_range.len() {
            Some(Bytes::copy_from_slice(cached_range.key(until)))
        } else {
            end
        };
        match next {
            Some(next) => self.at = next,
            // The end of the tree: nothing is left to look at.
            None => self.to = Some(Bytes::new()),
        }
        State::Copied(Box::new(cached_range.copy(first..until)))
    }

    /// Collects a row from the tables, and caches the range once it is large enough.
    fn find(&mut self, key: &[u8], value: &[u8]) {
        let State::Read { found, .. } = &mut self.state else { return };
        let Some(cached_range) = found else { return };
        // The rows that are copied from a range share their memory (ENGINE-6).
        if value.len() > RANGE_BYTES || !cached_range.push(key, value) {
            *found = None;
            return;
        }
        if cached_range.bytes() >= RANGE_BYTES {
            let cached_range = std::mem::take(cached_range);
            let end = successor(key);
            self.kept += 1;
            if self.kept >= KEPT_MAX {
                *found = None;
            }
            let from = std::mem::replace(&mut self.at, end.clone());
            self.range_cache.keep(self.keyspace, (from, Some(end)), cached_range, self.stamp);
        }
    }

    /// Caches the remaining rows when a table read reaches its end.
    fn end_read(&mut self) {
        let State::Read { until, found, .. } = std::mem::replace(&mut self.state, State::Between)
        else {
            return;
        };
        if let Some(cached_range) = found {
            self.kept += 1;
            let span = (self.at.clone(), until.clone());
            self.range_cache.keep(self.keyspace, span, cached_range, self.stamp);
        }
        match until {
            Some(until) => self.at = until,
            None => self.state = State::Ended,
        }
    }
}

impl<'a, B: Fn(KeyRange<'_>) -> Entries<'a>> Iterator for TableScan<'a, B> {
    type Item = Result<Change, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match &mut self.state {
                State::Ended => return None,
                State::Between => self.state = self.look(),
                State::Copied(rows) => match rows.next() {
                    Some((key, value)) => return Some(Ok((key, Some(value)))),
                    None => self.state = State::Between,
                },
                State::Read { rows, found, .. } => match rows.next() {
                    Some(Ok((key, value))) => {
                        if let Some(value) = &value {
                            self.find(&key, value);
                        }
                        return Some(Ok((key, value)));
                    }
                    Some(Err(error @ EngineError::DamagedValue(_))) => {
                        // A cached range would lack this key.
                        *found = None;
                        return Some(Err(error));
                    }
                    Some(Err(error)) => {
                        self.state = State::Ended;
                        return Some(Err(error));
                    }
                    None => self.end_read(),
                },
            }
        }
    }
}

impl<B> Drop for TableScan<'_, B> {
    /// Caches the collected rows if there are enough.
    fn drop(&mut self) {
        if let State::Read { found: Some(cached_range), .. } = &mut self.state
            && cached_range.len() >= RANGE_ROWS_MIN
        {
            let span = (self.at.clone(), Some(successor(cached_range.key(cached_range.len() - 1))));
            self.range_cache.keep(self.keyspace, span, std::mem::take(cached_range), self.stamp);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeMap;

    use atoll_base::Rng;

    use super::*;

    const KEYSPACE: KeyspaceId = KeyspaceId(1);

    /// Tables that count scans and returned rows.
    #[derive(Default)]
    struct Rows {
        rows: BTreeMap<Vec<u8>, Vec<u8>>,
        scans: Cell<usize>,
        given: Cell<usize>,
    }

    impl Rows {
        fn scan(&self, range: KeyRange<'_>) -> Entries<'_> {
            self.scans.set(self.scans.get() + 1);
            let rows = self.rows.range::<[u8], _>(range);
            Box::new(rows.map(|(key, value)| {
                self.given.set(self.given.get() + 1);
                Ok((Bytes::copy_from_slice(key), Some(Bytes::copy_from_slice(value))))
            }))
        }
    }

    fn filled(rng: &mut Rng, count: u64) -> Rows {
        let mut rows = Rows::default();
        for _ in 0..count {
            let key = (rng.below(4 * count) as u32).to_be_bytes().to_vec();
            rows.rows.insert(key, vec![7; rng.below(300) as usize]);
        }
        rows
    }

    fn range(rng: &mut Rng, count: u64) -> (Bytes, Option<Bytes>) {
        let key = |n: u64| Bytes::copy_from_slice(&(n as u32).to_be_bytes());
        let from = rng.below(4 * count);
        let to = from + rng.below(2 * count);
        (key(from), (to < 4 * count).then(|| key(to)))
    }

    fn scan<'a>(
        rows: &'a Rows,
        kept: (&'a RangeCache, &'a FlushStamp),
        span: &(Bytes, Option<Bytes>),
    ) -> impl Iterator<Item = Result<Pair, EngineError>> + use<'a> {
        TableScan::new(|range: KeyRange<'_>| rows.scan(range), kept, KEYSPACE, span.clone())
            .map(|entry| entry.map(|(key, value)| (key, value.unwrap())))
    }

    /// What `rows` have in `span`.
    fn expected(rows: &Rows, (from, to): &(Bytes, Option<Bytes>)) -> Vec<(Vec<u8>, Vec<u8>)> {
        let to = to.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let found = rows.rows.range::<[u8], _>((Bound::Included(&from[..]), to));
        found.map(|(k, v)| (k.clone(), v.clone())).collect()
    }

    #[test]
    fn repeated_scans_are_served_from_cache() {
        for seed in 0..20 {
            let mut rng = Rng::new(seed);
            let rows = filled(&mut rng, 2_000);
            let range_cache = RangeCache::new(64 << 20);
            let stamp = &range_cache.settle(range_cache.stamp(), None);
            for round in 0..200 {
                let span = range(&mut rng, 2_000);
                let want = expected(&rows, &span);
                let take = if rng.below(2) == 0 { usize::MAX } else { rng.below(300) as usize };
                let got = scan(&rows, (&range_cache, stamp), &span).take(take);
                let got: Vec<_> = got.map(Result::unwrap).collect();
                let same =
                    |(got, want): (&Pair, &(Vec<u8>, Vec<u8>))| got.0 == want.0 && got.1 == want.1;
                assert_eq!(got.len(), want.len().min(take), "seed {seed} round {round}");
                assert!(got.iter().zip(&want).all(same), "seed {seed} round {round}: {span:?}");
            }
            let all = (Bytes::new(), None);
            assert_eq!(scan(&rows, (&range_cache, stamp), &all).count(), rows.rows.len());
            let (scans, given) = (rows.scans.get(), rows.given.get());
            assert!(given <= 2 * rows.rows.len(), "{given} rows of {}", rows.rows.len());
            for _ in 0..50 {
                let span = range(&mut rng, 2_000);
                let got = scan(&rows, (&range_cache, stamp), &span).count();
                assert_eq!(got, expected(&rows, &span).len());
            }
            assert_eq!((rows.scans.get(), rows.given.get()), (scans, given));
        }
    }

    #[test]
    fn scan_caching_is_bounded() {
        let mut rng = Rng::new(1);
        let rows = filled(&mut rng, 40_000);
        let range_cache = RangeCache::new(64 << 20);
        let stamp = &range_cache.settle(range_cache.stamp(), None);
        let all = (Bytes::new(), None);
        assert_eq!(scan(&rows, (&range_cache, stamp), &all).count(), rows.rows.len());
        let kept = range_cache.bytes();
        let limit = (KEPT_MAX * (RANGE_BYTES + 4_096)) as u64;
        assert!((limit / 2..limit).contains(&kept), "{kept} bytes are kept");

        let broken = |_: KeyRange<'_>| -> Entries<'_> {
            let pair = Ok((Bytes::from_static(b"a"), Some(Bytes::new())));
            let error = EngineError::Damaged { during: "scan", reason: "a bit".into() };
            Box::new([pair, Err(error)].into_iter())
        };
        let empty = RangeCache::new(1 << 20);
        let stamp = empty.settle(empty.stamp(), None);
        let kept = (&empty, &stamp);
        let mut scan = TableScan::new(broken, kept, KEYSPACE, all);
        assert!(matches!(scan.next(), Some(Ok(_))));
        assert!(matches!(scan.next(), Some(Err(EngineError::Damaged { .. }))));
        assert!(scan.next().is_none());
        drop(scan);
        assert_eq!(empty.bytes(), 0, "what an error cut off is not kept");
    }
}
