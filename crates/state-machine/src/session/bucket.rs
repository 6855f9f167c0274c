//! One record of the archive: the sessions whose clients have the same hash.

use std::collections::BTreeSet;

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{ClientId, Timestamp};
use bytes::Bytes;

use super::replies::Session;

const VERSION: u8 = 1;

/// The number of buckets of a shard.
pub(super) const BUCKETS: u64 = 1 << 14;
/// A bucket above this size drops the replies of its oldest sessions.
const BYTES_MAX: usize = 4 << 10;
/// The bytes of replies that one session may bring along.
pub(super) const SESSION_BYTES_MAX: u64 = 2 << 10;
/// All sessions shrink to this size before a smaller one loses a reply.
const SMALL_SESSION_BYTES: u64 = 128;
/// What a session takes besides its record.
const ENTRY_BYTES: usize = 9;

/// The number of a client's bucket. Callers may number their clients in any pattern.
pub(super) fn bucket_of(client: ClientId) -> u64 {
    client.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - BUCKETS.ilog2())
}

/// Encoded sessions, in the order of their arrival. After a merge a client may have several.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Bucket(Vec<(ClientId, Bytes)>);

impl Bucket {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Removes the session of a client.
    pub(super) fn take(&mut self, client: ClientId) -> Result<Option<Session>, DecodeError> {
        let mut all = None::<Session>;
        for (_, record) in self.0.extract_if(.., |(it, _)| *it == client) {
            all.get_or_insert_default().absorb(Session::decode(record)?);
        }
        Ok(all)
    }

    /// Adds a session. A request whose reply finds no room is below its session's floor from then on.
    pub(super) fn add(
        &mut self,
        client: ClientId,
        mut session: Session,
    ) -> Result<(), DecodeError> {
        session.absorb(self.take(client)?.unwrap_or_default());
        session.shrink_to(SESSION_BYTES_MAX);
        self.0.push((client, session.encode().into()));
        let mut bytes: usize = self.0.iter().map(|(_, it)| ENTRY_BYTES + it.len()).sum();
        for cost in [SMALL_SESSION_BYTES, 0] {
            for (_, record) in self.0.iter_mut().filter(|(_, it)| it.len() as u64 > cost) {
                if bytes <= BYTES_MAX {
                    break;
                }
                let mut oldest = Session::decode(record.clone())?;
                oldest.shrink_to(cost);
                bytes -= record.len();
                *record = oldest.encode().into();
                bytes += record.len();
            }
        }
        Ok(())
    }

    /// Adds the sessions of another shard, except those that a split has given to both.
    pub(super) fn absorb(&mut self, mut other: Self) {
        let own = BTreeSet::from_iter(&self.0);
        other.0.retain(|it| !own.contains(it));
        self.0.append(&mut other.0);
    }

    /// Removes the sessions that were last used before `unused_since`, and returns their clients.
    /// Those that a wrong clock has dated after `now` get that date.
    pub(super) fn expire(
        &mut self,
        unused_since: Timestamp,
        now: Timestamp,
    ) -> Result<Vec<ClientId>, DecodeError> {
        let mut expired = Vec::new();
        for (client, record) in std::mem::take(&mut self.0) {
            let mut session = Session::decode(record.clone())?;
            if session.last_used < unused_since {
                expired.push((client, session));
            } else if session.last_used > now {
                session.last_used = now;
                self.0.push((client, session.encode().into()));
            } else {
                self.0.push((client, record));
            }
        }
        // A client that was in both shards of a merge expires with its later session.
        let mut clients = Vec::new();
        for (client, older) in expired {
            match self.0.iter().any(|(it, _)| *it == client) {
                true => self.add(client, older)?,
                false => clients.push(client),
            }
        }
        Ok(clients)
    }

    /// `None` if it is empty.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        let mut w = Writer::default();
        w.u8(VERSION);
        for (client, record) in &self.0 {
            w.u64_fixed(client.0).bytes(record);
        }
        (!self.0.is_empty()).then(|| w.finish())
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let (mut r, mut sessions) = (Reader::new(bytes), Vec::new());
        r.version(VERSION, "archive version")?;
        while r.remaining() > 0 {
            sessions
                .push((ClientId(r.u64_fixed("archived client")?), r.bytes("archived session")?));
        }
        Ok(Self(sessions))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_has_its_golden_bytes() {
        let (mut bucket, client) = (Bucket::default(), ClientId(7));
        let session = Session::decode(Bytes::from_static(b"\x01\x09\x01\x00\x01\x07")).unwrap();
        bucket.add(client, session).unwrap();
        assert_eq!(bucket.encode().unwrap(), b"\x01\x07\0\0\0\0\0\0\0\x06\x01\x09\x01\x00\x01\x07");
        assert_eq!(bucket_of(client), 5345);
    }

    #[test]
    fn fuzz_bucket() {
        atoll_fuzz::check(Bucket::decode);
    }
}
