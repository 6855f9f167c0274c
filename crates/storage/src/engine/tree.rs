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
}

/// A range of keys, as a scan takes it.
pub type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// A key with its value.
pub type Pair = (Bytes, Bytes);

/// True when `range` holds no key at all, whatever is stored.
#[must_use]
pub(crate) fn is_empty_range(range: &KeyRange<'_>) -> bool {
    match *range {
        (Bound::Included(a), Bound::Included(b)) => a > b,
        (Bound::Included(a), Bound::Excluded(b)) | (Bound::Excluded(a), Bound::Included(b)) => {
            a >= b
        }
        (Bound::Excluded(a), Bound::Excluded(b)) => a >= b,
        (Bound::Unbounded, Bound::Excluded(b)) => b.is_empty(),
        _ => false,
    }
}

/// Borrows a range bound.
pub(crate) fn as_slice(bound: &Bound<Bytes>) -> Bound<&[u8]> {
    match bound {
        Bound::Included(b) => Bound::Included(b),
        Bound::Excluded(b) => Bound::Excluded(b),
        Bound::Unbounded => Bound::Unbounded,
    }
}
