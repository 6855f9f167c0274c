//! The persisted state of a leaderless replica.

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::ordkey::KeyWriter;
use atoll_base::{Epoch, Incarnation, LogIndex, NodeId, ReplicaId, ShardId, VersionVector};
use bytes::Bytes;

/// The record's tag among those of a shard.
const TAG: u8 = 64;
/// The tag of the update whose steps have begun. Since format 7.
const UNFINISHED_TAG: u8 = 65;
const VERSION: u8 = 1;

/// The lifecycle state of a replica. The numbers are persisted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lifecycle {
    /// It serves requests.
    Ready = 0,
    /// It was added to the shard and has not caught up yet.
    Joining = 1,
    /// It may have lost updates that it acknowledged.
    Rebuilding = 2,
    /// It left the shard and is being deleted.
    Retired = 3,
}

/// The identity and applied state of a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VersionState {
    /// The replica.
    pub id: ReplicaId,
    /// Its lifecycle state.
    pub lifecycle: Lifecycle,
    /// The last entry of its log that is applied.
    pub applied: LogIndex,
    /// The updates that are applied.
    pub has: VersionVector,
    /// The largest stamp among them.
    pub stamp: u64,
    /// The last epoch whose change of members is known to be complete, and its voters.
    pub stable: (Epoch, Vec<NodeId>),
    /// While a snapshot is merged: its vector, and the name of the last row merged.
    pub merge: Option<(VersionVector, Bytes)>,
}

pub(super) fn state_key(shard: ShardId) -> Vec<u8> {
    KeyWriter::with_capacity(9).u64(shard.0).u8(TAG).finish()
}

pub(super) fn unfinished_key(shard: ShardId) -> Vec<u8> {
    KeyWriter::with_capacity(9).u64(shard.0).u8(UNFINISHED_TAG).finish()
}

impl VersionState {
    /// The state of an empty replica. No other replica of the shard may ever have had `id`.
    #[must_use]
    pub fn new(id: ReplicaId, lifecycle: Lifecycle) -> Self {
        Self {
            id,
            lifecycle,
            applied: LogIndex::ZERO,
            has: VersionVector::EMPTY,
            stamp: 0,
            stable: (Epoch::ZERO, Vec::new()),
            merge: None,
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::with_capacity(96);
        w.u8(VERSION).varint(self.id.node.0).varint(self.id.incarnation.0);
        w.varint(self.applied.0).varint(self.stamp);
        self.has.write(&mut w);
        let (epoch, voters) = &self.stable;
        w.u8(self.lifecycle as u8).varint(epoch.0);
        w.list(voters, |voter, w| _ = w.varint(voter.0));
        if let Some((vector, cursor)) = &self.merge {
            vector.write(&mut w);
            w.bytes(cursor);
        }
        w.finish()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        r.version(VERSION, "state version")?;
        let node = NodeId(r.varint("state node")?);
        let id = ReplicaId { node, incarnation: Incarnation(r.varint("state incarnation")?) };
        let applied = LogIndex(r.varint("state applied index")?);
        let stamp = r.varint("state stamp")?;
        let has = VersionVector::read(&mut r)?;
        let all = [Lifecycle::Ready, Lifecycle::Joining, Lifecycle::Rebuilding, Lifecycle::Retired];
        let lifecycle = r.one_of("state lifecycle", &all)?;
        let epoch = Epoch(r.varint("stable epoch")?);
        let stable = (epoch, r.list("stable voters", |r| r.varint("stable voter").map(NodeId))?);
        let merge = match r.remaining() {
            0 => None,
            _ => Some((VersionVector::read(&mut r)?, r.bytes("merge cursor")?)),
        };
        r.finish("state")?;
        Ok(Self { id, lifecycle, applied, has, stamp, stable, merge })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_has_the_documented_bytes() {
        let id = ReplicaId { node: NodeId(3), incarnation: Incarnation(9) };
        let mut state = VersionState::new(id, Lifecycle::Rebuilding);
        state.has.advance(id, 4);
        (state.applied, state.stamp) = (LogIndex(7), 8);
        state.stable = (Epoch(5), vec![NodeId(3)]);
        assert_eq!(state.encode(), [1, 3, 9, 7, 8, 1, 3, 9, 4, 2, 5, 1, 3]);
        assert_eq!(VersionState::decode(state.encode().into()), Ok(state.clone()));
        state.merge = Some((VersionVector::EMPTY, Bytes::from_static(b"k")));
        assert_eq!(state.encode()[13..], [0, 1, b'k']);
        assert_eq!(VersionState::decode(state.encode().into()), Ok(state));
    }

    #[test]
    fn fuzz_version_state() {
        atoll_fuzz::check(VersionState::decode);
    }
}
