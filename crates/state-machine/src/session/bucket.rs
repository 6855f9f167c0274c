//! One record of the archive: the sessions whose clients have the same hash.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::UserHash;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{ClientId, Timestamp};
use bytes::Bytes;

use super::client::ClientSessions;
use super::replies::{Session, owner_in};
use crate::keys::SessionId;
use crate::knobs;
use crate::shares::{Share, excess, share_of};

const VERSION: u8 = 1;
/// The sessions of two records in a row. Those that a split has given to both shards are there twice.
const VERSION_JOINED: u8 = 2;

/// The number of buckets of a shard.
pub(super) const BUCKETS: u64 = 1 << 14;
/// A bucket with this many sessions takes no new client. They fill it even without their replies.
pub(crate) const BUCKET_CLIENTS_MAX: usize = 240;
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
    /// How much of its room for `limit` sessions is in use.
    pub(super) fn share(&self, owner: Option<UserHash>, limit: u64) -> Share {
        let mut counts = BTreeMap::<_, u64>::new();
        for user in self.0.iter().filter_map(|(_, record)| owner_in(record)) {
            *counts.entry(user).or_default() += 1;
        }
        let of_user = owner.and_then(|it| counts.get(&it).copied()).unwrap_or(0);
        let largest = counts.values().max().map_or(0, |it| share_of(limit).min(*it));
        let mut of_all = self.0.len() as u64 - excess(counts.into_values(), limit);
        if of_user < largest {
            // Sessions come from memory without a check, so a user may have more than its share.
            let others = of_all - largest;
            of_all = others + largest.min(share_of(limit.saturating_sub(others)));
        }
        Share { what: "recent client ids of one hash bucket", of_user, of_all, limit }
    }

    /// Removes the sessions of a client.
    pub(super) fn take(&mut self, client: ClientId) -> Result<ClientSessions, DecodeError> {
        let mut all = ClientSessions::default();
        for (_, record) in self.0.extract_if(.., |(it, _)| *it == client) {
            let session = Session::decode(record)?;
            all.get_or_add(session.owner).absorb(session);
        }
        Ok(all)
    }

    /// Adds a session. A request whose reply finds no room is below its session's floor from then on.
    pub(super) fn add(
        &mut self,
        client: ClientId,
        mut session: Session,
    ) -> Result<(), DecodeError> {
        let id = (client, session.owner);
        for (_, record) in self.0.extract_if(.., |(it, record)| (*it, owner_in(record)) == id) {
            session.absorb(Session::decode(record)?);
        }
        session.shrink_to(SESSION_BYTES_MAX);
        self.0.push((client, session.encode().into()));
        let (mut bytes, bytes_max) = self.size_and_limit(session.owner);
        for cost in [SMALL_SESSION_BYTES, 0] {
            let own = self.0.iter_mut().filter(|(_, it)| owner_in(it) == session.owner);
            for (_, record) in own.filter(|(_, it)| it.len() as u64 > cost) {
                if bytes <= bytes_max {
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

    /// The bytes of one owner's sessions, and how many they may have.
    fn size_and_limit(&self, owner: Option<UserHash>) -> (usize, usize) {
        let mut sizes = BTreeMap::<_, usize>::new();
        for (_, record) in &self.0 {
            *sizes.entry(owner_in(record)).or_default() += ENTRY_BYTES + record.len();
        }
        let own = sizes.remove(&owner).unwrap_or(0);
        let equal_part = knobs::bucket_bytes_max() / (sizes.len() + 1);
        let others: usize = sizes.into_values().map(|it| it.min(knobs::bucket_bytes_max())).sum();
        (own, knobs::bucket_bytes_max().saturating_sub(others / 2).max(equal_part))
    }

    /// Combines the records of two shards. It decodes no large one: a merge has millions of sessions.
    pub(super) fn join(left: Option<Bytes>, right: Bytes) -> Result<Bytes, DecodeError> {
        let Some(left) = left.filter(|it| *it != right) else { return Ok(right) };
        let [left, right] = [&left, &right].map(|it| it.get(1..).unwrap_or_default());
        let joined = Bytes::from([&[VERSION_JOINED], left, right].concat());
        if joined.len() > knobs::small_bucket_bytes() {
            return Ok(joined);
        }
        Ok(Self::decode(joined.clone())?.encode().map_or(joined, Bytes::from))
    }

    /// False if a record has no session of the client. This is much quicker than decoding it.
    pub(super) fn may_have(record: &[u8], client: ClientId) -> bool {
        let id = client.0.to_le_bytes();
        record.windows(id.len()).any(|it| it == id)
    }

    /// Removes the sessions that were last used before `unused_since`, and returns their ids.
    /// Those that a wrong clock has dated after `now` get that date.
    pub(super) fn expire(
        &mut self,
        unused_since: Timestamp,
        now: Timestamp,
    ) -> Result<Vec<SessionId>, DecodeError> {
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
        // A client with several sessions expires with the latest.
        let mut ids = Vec::new();
        for (client, older) in expired {
            match self.0.iter().any(|(it, _)| *it == client) {
                true => self.add(client, older)?,
                false => ids.push((client, older.owner)),
            }
        }
        Ok(ids)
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
        let version = r.u8("archive version")?;
        if ![VERSION, VERSION_JOINED].contains(&version) {
            return Err(unknown("archive version", version));
        }
        while r.remaining() > 0 {
            sessions
                .push((ClientId(r.u64_fixed("archived client")?), r.bytes("archived session")?));
        }
        if version == VERSION_JOINED {
            atoll_base::work::add(sessions.len());
            let mut seen = BTreeSet::new();
            sessions.retain(|it| seen.insert(it.clone()));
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
    fn joined_records_have_each_session_once() {
        let of = |clients: std::ops::Range<u64>| {
            Bucket(clients.map(|it| (ClientId(it), Session::default().encode().into())).collect())
        };
        let [left, right] = [0..60, 30..90].map(|it| Bytes::from(of(it).encode().unwrap()));
        let joined = Bucket::join(Some(left.clone()), right.clone()).unwrap();
        assert_eq!(joined, [&[2], &left[1..], &right[1..]].concat());
        assert_eq!(Bucket::decode(joined), Ok(of(0..90)));
    }

    #[test]
    fn fuzz_bucket() {
        atoll_fuzz::check(Bucket::decode);
    }
}
