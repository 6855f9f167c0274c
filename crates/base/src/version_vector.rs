//! Version vectors: the last update seen from each replica (Parker et al. 1983).
//!
//! A replica numbers its updates from 1 without gaps, and other replicas apply them in that order.
//! So the last number identifies all updates received from it.

use bytes::Bytes;

use crate::codec::{DecodeError, Reader, Writer, unknown};
use crate::id::{Incarnation, NodeId};

/// The identity of a leaderless replica. After data loss it gets a new incarnation, so that no
/// update number is used twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ReplicaId {
    /// The replica's node.
    pub node: NodeId,
    /// Changes when the replica loses its data.
    pub incarnation: Incarnation,
}

/// The number of the last update of each replica; replicas that it does not name have none.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VersionVector {
    /// By replica, without zeros.
    numbers: Vec<(ReplicaId, u64)>,
}

/// Replicas that an encoded vector may name: far more than a shard ever has.
const REPLICAS_MAX: u64 = 1 << 16;

impl VersionVector {
    /// The vector of a replica that has nothing.
    pub const EMPTY: Self = Self { numbers: Vec::new() };

    /// The number of the last update of `replica`; 0 where there is none.
    #[must_use]
    pub fn get(&self, replica: ReplicaId) -> u64 {
        match self.numbers.binary_search_by_key(&replica, |(id, _)| *id) {
            Ok(at) => self.numbers[at].1,
            Err(_) => 0,
        }
    }

    /// Whether this includes the update `number` of `replica`.
    #[must_use]
    pub fn has(&self, replica: ReplicaId, number: u64) -> bool {
        number <= self.get(replica)
    }

    /// Whether this includes everything that `other` does.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        other.numbers.iter().all(|(replica, number)| self.has(*replica, *number))
    }

    /// Adds the updates of `replica` up to `number`.
    pub fn advance(&mut self, replica: ReplicaId, number: u64) {
        match self.numbers.binary_search_by_key(&replica, |(id, _)| *id) {
            Ok(at) => self.numbers[at].1 = self.numbers[at].1.max(number),
            Err(at) if number > 0 => self.numbers.insert(at, (replica, number)),
            Err(_) => {}
        }
    }

    /// Adds everything that `other` includes.
    pub fn merge(&mut self, other: &Self) {
        for (replica, number) in &other.numbers {
            self.advance(*replica, *number);
        }
    }

    /// Keeps only the updates that `other` includes too.
    pub fn intersect(&mut self, other: &Self) {
        for (replica, number) in &mut self.numbers {
            *number = (*number).min(other.get(*replica));
        }
        self.numbers.retain(|(_, number)| *number > 0);
    }

    /// The replicas that it names, in order, with the number of the last update of each.
    pub fn iter(&self) -> impl Iterator<Item = (ReplicaId, u64)> + '_ {
        self.numbers.iter().copied()
    }

    /// How many updates it includes.
    #[must_use]
    pub fn updates(&self) -> u64 {
        self.numbers.iter().fold(0, |sum: u64, (_, number)| sum.saturating_add(*number))
    }

    /// Appends the vector: a count, then node, incarnation and number of each replica.
    pub fn write(&self, w: &mut Writer) {
        w.varint(self.numbers.len() as u64);
        for (replica, number) in &self.numbers {
            w.varint(replica.node.0).varint(replica.incarnation.0).varint(*number);
        }
    }

    /// Decodes a vector from `r`.
    ///
    /// # Errors
    /// [`DecodeError`] for malformed bytes or replicas that are out of order.
    pub fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        let count = r.varint("replicas of a version vector")?;
        if count > REPLICAS_MAX {
            return Err(unknown("replicas of a version vector", count));
        }
        let mut numbers: Vec<(ReplicaId, u64)> = Vec::new();
        for _ in 0..count {
            let node = NodeId(r.varint("node of a version vector")?);
            let incarnation = Incarnation(r.varint("incarnation of a version vector")?);
            let number = r.varint("number of a version vector")?;
            let replica = ReplicaId { node, incarnation };
            if number == 0 || numbers.last().is_some_and(|(last, _)| *last >= replica) {
                return Err(unknown("order of a version vector", node.0));
            }
            numbers.push((replica, number));
        }
        Ok(Self { numbers })
    }

    /// The vector's bytes on their own.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut w = Writer::with_capacity(1 + self.numbers.len() * 16);
        self.write(&mut w);
        Bytes::from(w.finish())
    }

    /// Reads what [`VersionVector::encode`] wrote.
    ///
    /// # Errors
    /// As [`VersionVector::read`], and when bytes are left over.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let vector = Self::read(&mut r)?;
        r.finish("version vector")?;
        Ok(vector)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(node: u64) -> ReplicaId {
        ReplicaId { node: NodeId(node), incarnation: Incarnation(7) }
    }

    fn vector(numbers: &[(u64, u64)]) -> VersionVector {
        let mut made = VersionVector::EMPTY;
        numbers.iter().for_each(|(node, number)| made.advance(id(*node), *number));
        made
    }

    #[test]
    fn vectors_are_partially_ordered() {
        let (a, b) = (vector(&[(1, 3), (2, 1)]), vector(&[(1, 2), (3, 1)]));
        assert!(!a.covers(&b) && !b.covers(&a));
        let (mut both, mut common) = (a.clone(), a.clone());
        both.merge(&b);
        common.intersect(&b);
        assert!(both.covers(&a) && both.covers(&b));
        assert_eq!(both, vector(&[(3, 1), (2, 1), (1, 3)]));
        assert_eq!(common, vector(&[(1, 2)]));
        assert!(both.has(id(1), 3) && !both.has(id(1), 4) && both.has(id(9), 0));
        assert_eq!(both.updates(), 5);
    }

    #[test]
    fn vectors_have_the_documented_bytes_and_broken_ones_are_refused() {
        let a = vector(&[(2, 300), (1, 5)]);
        assert_eq!(a.encode()[..], [2, 1, 7, 5, 2, 7, 0xac, 2]);
        assert_eq!(VersionVector::decode(a.encode()), Ok(a));
        for bad in [&[1, 1, 7][..], &[1, 1, 7, 0], &[2, 2, 7, 1, 1, 7, 1], &[0, 0], &[0xff; 12]] {
            assert!(VersionVector::decode(Bytes::copy_from_slice(bad)).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn fuzz_version_vector() {
        atoll_fuzz::check(VersionVector::decode);
    }
}
