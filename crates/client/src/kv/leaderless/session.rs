//! Sessions of leaderless keyspaces (Terry et al. 1994): one version vector per shard.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Code, Failure, ShardId, VersionVector};
use bytes::Bytes;

use crate::kv::keyspace::Keyspace;

const VERSION: u8 = 1;

/// The versions that a session has written and read. Another process can resume the session with
/// it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SessionToken(BTreeMap<ShardId, VersionVector>);

pub(super) struct Session(Mutex<SessionToken>);

impl Keyspace {
    /// Starts a session on a leaderless keyspace, shared by the handle's clones. On any replica it
    /// guarantees read-your-writes and monotonic reads, and its writes supersede the versions that
    /// it has seen. Requests fail while no reachable replica has those versions.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client::Client) -> Result<(), atoll_client::Failure> {
    /// let carts = client.keyspace("carts").session();
    /// carts.put("u1", "apple").await?;
    /// let elsewhere = client.keyspace("carts").resume_session(carts.session_token());
    /// assert!(elsewhere.get("u1").await?.is_some());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn session(self) -> Self {
        self.resume_session(SessionToken::default())
    }

    /// As [`Keyspace::session`], continuing after `token`.
    #[must_use]
    pub fn resume_session(mut self, token: SessionToken) -> Self {
        self.leaderless.session = Some(Arc::new(Session(Mutex::new(token))));
        self
    }

    /// The token of the handle's session; empty without a session.
    #[must_use]
    pub fn session_token(&self) -> SessionToken {
        self.leaderless.session.as_ref().map(|session| session.lock().clone()).unwrap_or_default()
    }
}

impl Session {
    pub(super) fn seen(&self, shard: ShardId) -> VersionVector {
        self.lock().0.get(&shard).cloned().unwrap_or_default()
    }

    pub(super) fn observe(&self, shard: ShardId, seen: &VersionVector) {
        self.lock().0.entry(shard).or_default().merge(seen);
    }

    fn lock(&self) -> MutexGuard<'_, SessionToken> {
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
