//! Sessions of leaderless keyspaces (Terry et al. 1994): one version vector per shard.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Code, Failure, ShardId, VersionVector};
use atoll_cluster::Copies;
use bytes::Bytes;

const VERSION: u8 = 1;

/// The versions that a session has written and read. Another process can resume the session with
/// it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SessionToken(BTreeMap<ShardId, VersionVector>);

pub(crate) struct Session(pub(super) Mutex<SessionToken>);

impl Session {
    pub(super) fn seen(&self, shard: ShardId) -> VersionVector {
        self.lock().0.get(&shard).cloned().unwrap_or_default()
    }

    pub(super) fn observe(&self, shard: ShardId, seen: &VersionVector) {
        self.lock().0.entry(shard).or_default().merge(seen);
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, SessionToken> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SessionToken {
    /// Serializes the token.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut w = Writer::with_capacity(1 + 40 * self.0.len());
        w.u8(VERSION);
        self.0.iter().for_each(|(shard, vector)| vector.write(w.varint(shard.0)));
        Bytes::from(w.finish())
    }

    /// Deserializes a token. Empty input yields the token of a new session.
    ///
    /// # Errors
    /// `InvalidArgument` if the bytes are malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, Failure> {
        let invalid =
            |e| Failure::new(Code::InvalidArgument, format!("invalid session token: {e}"));
        Self::read(Reader::new(bytes)).map_err(invalid)
    }

    fn read(mut r: Reader) -> Result<Self, DecodeError> {
        if let Ok(version) = r.u8("version")
            && version != VERSION
        {
            return Err(DecodeError::Unknown { what: "version", offset: 0, value: version.into() });
        }
        let mut token = Self::default();
        while r.remaining() > 0 {
            token.0.insert(ShardId(r.varint("shard")?), VersionVector::read(&mut r)?);
        }
        Ok(token)
    }
}

/// The leaderless options of a keyspace handle.
#[derive(Clone, Default)]
pub(crate) struct LeaderlessOptions {
    pub(crate) copies: Option<Copies>,
    /// Whether `copies` counts only the replicas in the client's region.
    pub(crate) is_local: bool,
    pub(crate) session: Option<Arc<Session>>,
    /// Whether reads pick one of a key's concurrent values, whatever the keyspace says.
    pub(crate) last_writer_wins: bool,
    /// Set if the handle tracks that.
    pub(crate) has_missed_quorum: Option<Arc<AtomicBool>>,
}

impl LeaderlessOptions {
    /// Whether a strict keyspace must refuse the handle's calls.
    pub(crate) fn is_set(&self) -> bool {
        self.copies.is_some() || self.session.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_session_token() {
        atoll_fuzz::check(SessionToken::decode);
    }
}
