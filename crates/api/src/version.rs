//! The versions of leaderless keyspaces, and pages of their counters and sets.

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Incarnation, NodeId, ReplicaId, VersionVector};
use bytes::Bytes;

use crate::query::KeyEnd;

/// Identifies a version of a key, the same on every replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct VersionId {
    /// The replica that accepted the put.
    pub origin: ReplicaId,
    /// The number of the update that contains the put.
    pub number: u64,
    /// The put's position in the update.
    pub part: u32,
}

impl VersionId {
    /// Whether the update that made this version is in `vector`.
    #[must_use]
    pub fn is_in(&self, vector: &VersionVector) -> bool {
        vector.has(self.origin, self.number)
    }

    /// Appends the id: node, incarnation, number, part.
    pub fn write(&self, w: &mut Writer) {
        w.varint(self.origin.node.0).varint(self.origin.incarnation.0);
        w.varint(self.number).varint(u64::from(self.part));
    }

    /// Decodes an id from `r`.
    ///
    /// # Errors
    /// [`DecodeError`] if the encoding is malformed.
    pub fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        let node = NodeId(r.varint("version node")?);
        let incarnation = Incarnation(r.varint("version incarnation")?);
        let number = r.varint("version number")?;
        let part = r.varint_u32("version part")?;
        Ok(Self { origin: ReplicaId { node, incarnation }, number, part })
    }
}

/// One value of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Version {
    /// Its id.
    pub id: VersionId,
    /// Orders concurrent versions: if the last writer wins, it is the one with the largest stamp.
    pub stamp: u64,
    /// The value.
    pub value: Bytes,
}

impl Version {
    /// Whether the versions of a key have different values. A put that was retried leaves equal ones.
    #[must_use]
    pub fn differ(versions: &[Self]) -> bool {
        versions.array_windows().any(|[a, b]| a.value != b.value)
    }
}

/// Selects one page of counters or of set elements.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ListQuery {
    /// The first key.
    pub start: Bytes,
    /// Where the range of keys ends.
    pub end: KeyEnd,
    /// [`ListPage::next`] of the previous page; empty for the first one.
    pub cursor: Bytes,
}

/// One page of counters or of set elements.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListPage<T> {
    /// Keys in order, each with its sum or with one of its elements.
    pub items: Vec<(Bytes, T)>,
    /// The cursor of the next page, if there is one.
    pub next: Option<Bytes>,
}
