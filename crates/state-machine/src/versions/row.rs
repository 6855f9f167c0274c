//! The row of one key in a leaderless shard: one version, or several concurrent ones.

use std::collections::BTreeMap;

use atoll_api::{Version, VersionId};
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{Timestamp, VersionVector, injected_bug};
use bytes::Bytes;

const VERSION: u8 = 1;
/// A row in which a version expires. Since format 3.
const WITH_EXPIRY: u8 = 2;

/// The versions of a key, largest stamp first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Row {
    versions: Vec<Version>,
    expiries: BTreeMap<VersionId, Timestamp>,
}

impl Row {
    /// All versions.
    #[must_use]
    pub fn versions(&self) -> &[Version] {
        &self.versions
    }

    /// The version with the largest stamp.
    #[must_use]
    pub fn first(&self) -> Option<&Version> {
        self.versions.first()
    }

    /// When a version expires, if it does.
    #[must_use]
    pub fn expires_at(&self, id: &VersionId) -> Option<Timestamp> {
        self.expiries.get(id).copied()
    }

    /// The row without the versions that have expired at `now`.
    #[must_use]
    pub fn visible_at(mut self, now: Timestamp) -> Self {
        self.versions.retain(|it| self.expiries.get(&it.id).is_none_or(|time| *time > now));
        self.expiries.retain(|_, time| *time > now);
        self
    }

    /// The versions that expire.
    pub(super) fn expiries(&self) -> impl Iterator<Item = (VersionId, Timestamp)> {
        self.expiries.iter().map(|(id, time)| (*id, *time))
    }

    /// Inserts a version that may expire.
    pub(super) fn add_expiring(&mut self, version: Version, time: Option<Timestamp>) {
        self.expiries.extend(time.map(|time| (version.id, time)));
        self.add(version);
    }

    /// Removes the versions that match the predicate. Returns whether there were any.
    pub(super) fn remove(&mut self, matches: impl Fn(&VersionId) -> bool) -> bool {
        let before = self.versions.len();
        self.versions.retain(|version| !matches(&version.id));
        self.expiries.retain(|id, _| !matches(id));
        self.versions.len() < before
    }

    /// Inserts a version in sort order.
    pub(super) fn add(&mut self, version: Version) {
        let order = |v: &Version| std::cmp::Reverse((v.stamp, v.id));
        let at = self.versions.partition_point(|other| order(other) < order(&version));
        self.versions.insert(at, version);
    }

    /// Merges the same row of another replica. A version that only one side has was either removed
    /// by the other side or never reached it; the other side's vector shows which (Bieniusa et al.
    /// 2012, the optimized OR-set).
    pub(super) fn merge(&mut self, has: &VersionVector, other: Self, other_has: &VersionVector) {
        self.remove(|id| {
            (id.is_in(other_has) || injected_bug!(SnapshotReplacesRows))
                && other.versions.iter().all(|version| version.id != *id)
        });
        for version in other.versions {
            let is_revived = injected_bug!(SnapshotRevivesRows) && self.versions.is_empty();
            if !version.id.is_in(has) || is_revived {
                let time = other.expiries.get(&version.id).copied();
                self.add_expiring(version, time);
            }
        }
    }

    /// Encodes the row; `None` if it has no versions.
    pub(super) fn encode(&self) -> Option<Bytes> {
        if self.versions.is_empty() {
            return None;
        }
        let size: usize = self.versions.iter().map(|v| v.value.len() + 40).sum();
        let mut w = Writer::with_capacity(size);
        let format = if self.expiries.is_empty() { VERSION } else { WITH_EXPIRY };
        w.u8(format).varint(self.versions.len() as u64);
        for version in &self.versions {
            version.id.write(&mut w);
            w.varint(version.stamp).bytes(&version.value);
            if format == WITH_EXPIRY {
                w.varint(self.expires_at(&version.id).map_or(0, |time| time.0));
            }
        }
        Some(Bytes::from(w.finish()))
    }

    /// Reads a row; the values share `bytes`.
    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let version = r.u8("row version")?;
        if version != VERSION && version != WITH_EXPIRY {
            return Err(unknown("row version", version));
        }
        let count = r.varint("versions of a key")?;
        let (mut versions, mut expiries) = (Vec::new(), BTreeMap::new());
        for _ in 0..count {
            let id = VersionId::read(&mut r)?;
            let stamp = r.varint("version stamp")?;
            versions.push(Version { id, stamp, value: r.bytes("version value")? });
            if version == WITH_EXPIRY
                && let time @ 1.. = r.varint("version expiry")?
            {
                expiries.insert(id, Timestamp(time));
            }
        }
        r.finish("row")?;
        Ok(Self { versions, expiries })
    }
}

#[cfg(test)]
mod tests {
    use atoll_base::{Incarnation, NodeId, ReplicaId};

    use super::*;

    fn version(node: u64, number: u64, stamp: u64) -> Version {
        let origin = ReplicaId { node: NodeId(node), incarnation: Incarnation(9) };
        let id = VersionId { origin, number, part: 0 };
        Version { id, stamp, value: Bytes::from(format!("{node}.{number}")) }
    }

    #[test]
    fn expiring_version_has_the_documented_bytes_and_uncovers_an_older_one() {
        let mut row = Row::default();
        row.add(version(1, 1, 1));
        row.add_expiring(version(2, 1, 2), Some(Timestamp(100)));
        let bytes = row.encode().unwrap();
        assert_eq!(bytes[..], *b"\x02\x02\x02\x09\x01\0\x02\x032.1\x64\x01\x09\x01\0\x01\x031.1\0");
        assert_eq!(Row::decode(bytes).unwrap().visible_at(Timestamp(99)), row);
        assert_eq!(row.visible_at(Timestamp(100)).versions(), [version(1, 1, 1)]);
    }

    #[test]
    fn rows_have_the_documented_bytes_whatever_the_order_of_writing() {
        let all = [version(1, 2, 300), version(2, 1, 300), version(3, 7, 5)];
        let (mut one, mut other) = (Row::default(), Row::default());
        all.iter().for_each(|v| one.add(v.clone()));
        all.iter().rev().for_each(|v| other.add(v.clone()));
        assert_eq!(one, other);
        assert_eq!(one.first().expect("there are three").value, "2.1", "same stamp, larger id");
        let bytes = one.encode().expect("it is not empty");
        let head = [1, 3, 2, 9, 1, 0, 0xac, 2, 3, b'2', b'.', b'1', 1, 9, 2, 0, 0xac, 2, 3, b'1'];
        assert_eq!(bytes[..head.len()], head);
        assert_eq!(Row::decode(bytes.clone()), Ok(one.clone()));
        assert!(Row::decode(bytes.slice(..bytes.len() - 1)).is_err());
        assert!(one.remove(|id| id.number < 7) && !one.remove(|id| id.number < 7));
        assert_eq!(one.versions(), &all[2..]);
        assert!(one.remove(|_| true));
        assert_eq!(one.encode(), None);
    }

    #[test]
    fn fuzz_row() {
        atoll_fuzz::check(Row::decode);
    }
}
