//! The unit of replication: one replica's writes of one turn, with their causal dependencies.

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{Incarnation, NodeId, ReplicaId, VersionVector};
use bytes::Bytes;

const VERSION: u8 = 1;

/// The writes of one turn of one replica. Other replicas accept it only after its dependencies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Update {
    /// The replica that accepted the writes.
    pub origin: ReplicaId,
    /// The origin's count of its updates, from 1.
    pub number: u64,
    /// Its dependencies: all updates that the origin had, including its own.
    pub before: VersionVector,
    /// The writes; only `atoll-state-machine` reads them.
    pub body: Bytes,
}

impl Update {
    /// Encodes the update for the log and the wire.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut w = Writer::with_capacity(self.body.len() + 64);
        w.u8(VERSION).varint(self.origin.node.0).varint(self.origin.incarnation.0);
        w.varint(self.number);
        self.before.write(&mut w);
        w.raw(&self.body);
        Bytes::from(w.finish())
    }

    /// Reads an update; the body shares `bytes`.
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are malformed, or the number does not follow the origin's
    /// previous one.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        r.version(VERSION, "update version")?;
        let node = NodeId(r.varint("update node")?);
        let incarnation = Incarnation(r.varint("update incarnation")?);
        let number = r.varint("update number")?;
        let before = VersionVector::read(&mut r)?;
        let origin = ReplicaId { node, incarnation };
        if number == 0 || before.get(origin) != number - 1 {
            return Err(unknown("update number", number));
        }
        Ok(Self { origin, number, before, body: r.rest() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_has_the_documented_bytes() {
        let origin = ReplicaId { node: NodeId(3), incarnation: Incarnation(9) };
        let mut before = VersionVector::EMPTY;
        before.advance(origin, 4);
        let update = Update { origin, number: 5, before, body: Bytes::from_static(b"xy") };
        assert_eq!(update.encode()[..], [1, 3, 9, 5, 1, 3, 9, 4, b'x', b'y']);
        assert_eq!(Update::decode(update.encode()), Ok(update.clone()));
        let gap = Update { number: 6, ..update };
        assert!(Update::decode(gap.encode()).is_err(), "it skips a number");
        assert!(Update::decode(Bytes::from_static(&[2, 3, 9, 1, 0])).is_err());
        assert!(Update::decode(Bytes::new()).is_err());
    }

    #[test]
    fn fuzz_update() {
        atoll_fuzz::check(Update::decode);
    }
}
