//! Tells a stream from all others that have, had or will have its name.
//!
//! A stream uses its offsets again after a restore, or when it is deleted and created again. So
//! positions and job ids end with the id of their stream. A stream's *birth* is not enough for that,
//! because it is unique only within one keyspace of one cluster.

use std::fmt;

use atoll_base::checksum::{crc32c, crc32c_append};
use atoll_base::{KeyspaceId, codec};

/// Two checksums, which are compared in different places: a shard does not know its cluster.
///
/// As text: 16 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct StreamId {
    cluster: u32,
    within_cluster: u32,
}

impl StreamId {
    /// `cluster` is the unique id of the catalog, and `within_cluster` a [`stream_checksum`].
    #[must_use]
    pub fn new(cluster: u64, within_cluster: u32) -> Self {
        Self { cluster: crc32c(&cluster.to_le_bytes()), within_cluster }
    }

    /// Whether the stream is in the cluster with this unique id.
    #[must_use]
    pub fn is_of_cluster(self, cluster: u64) -> bool {
        self == Self::new(cluster, self.within_cluster)
    }

    /// The [`stream_checksum`] of the stream.
    #[must_use]
    pub fn within_cluster(self) -> u32 {
        self.within_cluster
    }

    /// Separates the text of a position or job id from its suffix `@ID`, which is optional. Returns
    /// `None` if the suffix is malformed.
    #[must_use]
    pub fn split_from(text: &str) -> Option<(&str, Option<Self>)> {
        let Some((offsets, id)) = text.split_once('@') else { return Some((text, None)) };
        if id.len() != 16 || !id.bytes().all(|it| it.is_ascii_hexdigit()) {
            return None;
        }
        let half = |digits| u32::from_str_radix(digits, 16).ok();
        Some((offsets, Some(Self { cluster: half(&id[..8])?, within_cluster: half(&id[8..])? })))
    }
}

/// Identifies a stream within its cluster. Users store the result, so it must never change.
#[must_use]
pub fn stream_checksum(keyspace: KeyspaceId, name: &[u8], birth: u64) -> u32 {
    let of_keyspace = crc32c(&keyspace.0.to_le_bytes());
    crc32c_append(crc32c_append(of_keyspace, &birth.to_le_bytes()), name)
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}{:08x}", self.cluster, self.within_cluster)
    }
}

codec! { struct StreamId { cluster, within_cluster } }

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_id_has_golden_text() {
        let id = StreamId::new(7, stream_checksum(KeyspaceId(3), b"jobs", 1));
        assert_eq!(id.to_string(), "7671b78efac8b652");
        assert_eq!(StreamId::split_from(&format!("17@{id}")), Some(("17", Some(id))));
        assert!(id.is_of_cluster(7) && !id.is_of_cluster(8));
    }
}
