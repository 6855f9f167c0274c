//! The trees of an engine, and ranges of their keys.

use std::ops::Bound;

use atoll_base::KeyspaceId;
use bytes::Bytes;

/// The longest key.
pub const KEY_BYTES_MAX: usize = 65_535;

/// One ordered set of keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Tree {
    /// Records of shards, keyed by `(shard, ...)`.
    Meta,
    /// The newest version of each key of a keyspace.
    Current(KeyspaceId),
    /// Older versions of a keyspace's keys.
    History(KeyspaceId),
    /// The messages of a keyspace's streams.
    Messages(KeyspaceId),
}

impl Tree {
    /// The trees of one keyspace.
    #[must_use]
    pub fn of_keyspace(keyspace: KeyspaceId) -> [Self; 3] {
        [Self::Current(keyspace), Self::History(keyspace), Self::Messages(keyspace)]
    }

    /// The keyspace whose data it has.
    #[must_use]
    pub fn keyspace(self) -> Option<KeyspaceId> {
        match self {
            Self::Meta => None,
            Self::Current(id) | Self::History(id) | Self::Messages(id) => Some(id),
        }
    }
}

/// A range of keys, as a scan takes it.
pub type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// A key with its value.
pub type Pair = (Bytes, Bytes);

/// True for an empty or inverted range, on which `BTreeMap::range` can panic.
#[must_use]
pub fn is_empty_range(range: &KeyRange<'_>) -> bool {
    match *range {
        (Bound::Included(a), Bound::Included(b)) => a > b,
        (Bound::Included(a) | Bound::Excluded(a), Bound::Included(b) | Bound::Excluded(b)) => {
            a >= b
        }
        (Bound::Unbounded, Bound::Excluded(b)) => b.is_empty(),
        _ => false,
    }
}

/// Borrows the bounds of a range.
pub fn borrowed((from, to): &(Bound<Bytes>, Bound<Bytes>)) -> KeyRange<'_> {
    (from.as_ref().map(|key| &key[..]), to.as_ref().map(|key| &key[..]))
}

/// A request may name a key that is too long to be stored. The library would panic on it.
pub(super) fn can_exist(key: &[u8]) -> bool {
    key.len() <= KEY_BYTES_MAX
}

/// The same stored keys, between bounds that the library takes.
pub(super) fn with_short_bounds<'a>(range: KeyRange<'a>) -> KeyRange<'a> {
    let cut = |bound: Bound<&'a [u8]>| match bound {
        Bound::Included(key) | Bound::Excluded(key) if !can_exist(key) => {
            Some(&key[..KEY_BYTES_MAX])
        }
        _ => None,
    };
    (cut(range.0).map_or(range.0, Bound::Excluded), cut(range.1).map_or(range.1, Bound::Included))
}
