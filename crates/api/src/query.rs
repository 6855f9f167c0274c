//! Key ranges, range queries and their results.

use atoll_base::Direction;
use atoll_base::Revision;
use bytes::Bytes;

use crate::record::KeyValue;

/// Where a range that starts at a key ends.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum KeyEnd {
    /// Only the start key.
    #[default]
    Single,
    /// All keys from the start to this one, exclusive.
    Until(Bytes),
    /// All keys from the start.
    ToEnd,
}

impl KeyEnd {
    /// Returns the end of the range that starts at `prefix` and holds all keys with that prefix.
    #[must_use]
    pub fn of_prefix(prefix: &[u8]) -> Self {
        match atoll_base::ordkey::prefix_end(prefix) {
            Some(end) => Self::Until(Bytes::from(end)),
            None => Self::ToEnd,
        }
    }

    /// Whether `key` is in the range `start..self`.
    #[must_use]
    pub fn contains(&self, start: &[u8], key: &[u8]) -> bool {
        match self {
            Self::Single => key == start,
            Self::Until(end) => start <= key && key < end.as_ref(),
            Self::ToEnd => start <= key,
        }
    }
}

/// The keys of a shard: `start..end`.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct KeyRange {
    /// The first key.
    pub start: Bytes,
    /// The exclusive end; `None` for unbounded.
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// All keys.
    pub const ALL: Self = Self { start: Bytes::new(), end: None };

    /// Whether it has no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// The keys that are in both ranges, if there are any.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let start = (&self.start).max(&other.start).clone();
        let end = self.end.iter().chain(&other.end).min().cloned();
        Some(Self { start, end }).filter(|both| !both.is_empty())
    }

    /// Returns the end as a [`KeyEnd`].
    #[must_use]
    pub fn key_end(&self) -> KeyEnd {
        match &self.end {
            Some(end) => KeyEnd::Until(end.clone()),
            None => KeyEnd::ToEnd,
        }
    }

    /// Whether `key` is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start.as_ref() <= key && self.end.as_ref().is_none_or(|end| key < end.as_ref())
    }

    /// Whether all of `other` is in the range.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        let end = other.end.clone().map_or(KeyEnd::ToEnd, KeyEnd::Until);
        self.covers(&other.start, &end)
    }

    /// Whether all of `start..end` is in the range.
    #[must_use]
    pub fn covers(&self, start: &[u8], end: &KeyEnd) -> bool {
        match end {
            KeyEnd::Single => self.contains(start),
            KeyEnd::Until(until) => {
                self.start.as_ref() <= start && self.end.as_ref().is_none_or(|e| until <= e)
            }
            KeyEnd::ToEnd => self.start.as_ref() <= start && self.end.is_none(),
        }
    }
}

/// The parameters of a range read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeQuery {
    /// The first key.
    pub start: Bytes,
    /// Where the range ends.
    pub end: KeyEnd,
    /// The scan direction.
    pub direction: Direction,
    /// Maximum number of keys in the page.
    pub limit: Option<u64>,
    /// The page ends once it reaches this size, or the shard's limit if that is smaller.
    pub bytes_max: Option<u64>,
    /// The revision to read at; the current one if `None`.
    pub at: Option<Revision>,
    /// Leave the values out.
    pub keys_only: bool,
    /// Count only, return no keys.
    pub count_only: bool,
    /// Continue counting when the page is full.
    pub count_total: bool,
}

impl RangeQuery {
    /// Whether it reads from the last key to the first.
    #[must_use]
    pub fn is_descending(&self) -> bool {
        self.direction == Direction::Backward
    }

    /// Creates a forward query for all of `start..end` at the current revision.
    #[must_use]
    pub fn new(start: Bytes, end: KeyEnd) -> Self {
        Self {
            start,
            end,
            direction: Direction::Forward,
            limit: None,
            bytes_max: None,
            at: None,
            keys_only: false,
            count_only: false,
            count_total: false,
        }
    }
}

/// One page of the result of a range read.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct RangePage {
    /// The pairs, in the order of the direction; values are empty with `keys_only`.
    pub kvs: Vec<KeyValue>,
    /// The next key, if the page ended before the range. Forward, the next page starts at this key;
    /// backward, it ends with it (`Until` the key's successor).
    pub more: Option<Bytes>,
    /// Keys counted.
    pub count: u64,
    /// The first key that was not counted; `None` when `count` covers the whole range.
    pub uncounted: Option<Bytes>,
    /// The revision that was read; pass it as `at` to continue in the same view.
    pub revision: Revision,
}

impl RangePage {
    /// Whether the page has all keys that `query` asks for, and has counted the whole range.
    #[doc(hidden)]
    #[must_use]
    pub fn is_whole(&self, query: &RangeQuery) -> bool {
        let is_at_limit = query.limit.is_some_and(|limit| self.kvs.len() as u64 >= limit);
        self.uncounted.is_none() && (self.more.is_none() || is_at_limit)
    }
}

/// Whether two ranges have a key in common.
pub fn overlap(a: (&[u8], &KeyEnd), b: (&[u8], &KeyEnd)) -> bool {
    let reaches = |(start, end): (&[u8], &KeyEnd), key: &[u8]| match end {
        KeyEnd::Single => key <= start,
        KeyEnd::Until(until) => key < until.as_ref() && start < until.as_ref(),
        KeyEnd::ToEnd => true,
    };
    reaches(a, b.0) && reaches(b, a.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_overlap_where_they_share_a_key() {
        let until = |end: &'static str| KeyEnd::Until(Bytes::from(end));
        let cases = [
            (("b", KeyEnd::Single), ("b", KeyEnd::Single), true),
            (("b", KeyEnd::Single), ("a", until("b")), false),
            (("b", KeyEnd::Single), ("a", until("c")), true),
            (("a", until("c")), ("b", until("d")), true),
            (("a", until("b")), ("b", KeyEnd::ToEnd), false),
            (("c", KeyEnd::ToEnd), ("a", KeyEnd::ToEnd), true),
            (("b", until("a")), ("a", KeyEnd::ToEnd), false),
        ];
        for ((a, a_end), (b, b_end), wanted) in cases {
            let (a, b) = ((a.as_bytes(), &a_end), (b.as_bytes(), &b_end));
            assert_eq!((overlap(a, b), overlap(b, a)), (wanted, wanted), "{a:?} {b:?}");
        }
    }
}
