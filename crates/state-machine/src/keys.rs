//! The engine keys of a shard's records. User data is keyed without the shard, so a split moves no
//! data; the shard's own records are in `Meta` under `(shard, tag)`. Tags from 0x80 on are reserved
//! for the node.

use std::borrow::Cow;
use std::ops::Bound;

use atoll_api::{Guard, KeyEnd, KeyRange, TxnId, UserHash};
use atoll_base::ordkey::{KeyReader, KeyWriter, prefix_end};
use atoll_base::{ClientId, KeyspaceId, LeaseId, Revision, Sequence, ShardId};
use atoll_storage::Tree;
use bytes::Bytes;

pub(crate) use atoll_storage::engine::borrowed;

/// `(shard, STATE)`: the state machine's counters.
pub(crate) const STATE: u8 = 1;
/// `(shard, LIMITS)`: the limits that the shard was created with.
pub(crate) const LIMITS: u8 = 2;
/// `(shard, SESSION, client)`: the replies stored for a client's retries.
pub(crate) const SESSION: u8 = 3;
/// `(shard, FORGOTTEN, number)`: a client whose session was dropped.
pub(crate) const FORGOTTEN: u8 = 4;
/// `(shard, CHANGE, revision, sub)`: a change record that ends with this change.
pub(crate) const CHANGE: u8 = 5;
/// `(shard, INSTALLING)`: a snapshot is being installed.
pub(crate) const INSTALLING: u8 = 6;

/// `(shard, COUNTERS)`: the counters of leases and locks.
pub(crate) const COUNTERS: u8 = 7;
/// `(shard, LEASE, lease)`: a lease.
pub(crate) const LEASE: u8 = 8;
/// `(shard, ATTACHED, lease, key)`: a key attached to a lease.
pub(crate) const ATTACHED: u8 = 9;
/// `(shard, LOCK, name)`: a lock's semaphore limit and lock delay, if it has any.
pub(crate) const LOCK: u8 = 10;
/// `(shard, CLAIM, name, place)`: a request that holds a lock or waits for it.
pub(crate) const CLAIM: u8 = 11;
/// `(shard, MARK, key, keyspace, lock)`: the largest token that a key was written under.
pub(crate) const MARK: u8 = 12;
/// `(shard, FLOOR, keyspace, lock)`: the largest token that something was deleted under.
pub(crate) const FLOOR: u8 = 13;
/// `(shard, STREAM, stream)`: a stream.
pub(crate) const STREAM: u8 = 14;
/// `(shard, CONSUMER, stream, consumer)`: a consumer.
pub(crate) const CONSUMER: u8 = 15;
/// `(shard, WORKER, stream, consumer, place)`: a worker.
pub(crate) const WORKER: u8 = 16;
/// `(shard, OPEN, stream, consumer, offset)`: a message that a consumer has not settled.
pub(crate) const OPEN: u8 = 17;
/// `(shard, MESSAGE_ID, stream, offset)`: the id that a message was published with.
pub(crate) const MESSAGE_ID: u8 = 18;
/// `(shard, CONTROL, stream, name, kind)`: a schedule, or the pause and limits of a consumer.
pub(crate) const CONTROL: u8 = 19;
/// `(shard, INTENT, client, sequence)`: a prepared part of a transaction over several shards.
pub(crate) const INTENT: u8 = 24;
/// `(shard, DECISION, client, sequence)`: such a transaction that this shard has committed.
pub(crate) const DECISION: u8 = 25;
/// `(shard, SHAPE)`: the last split or merge.
pub(crate) const SHAPE: u8 = 28;
/// `(shard, TOKEN_MINIMUM, lock)`: the smallest valid token of locks in other shards.
pub(crate) const TOKEN_MINIMUM: u8 = 29;
/// `(shard, EXPIRY, start)`: a partition of the index of keys by expiry time.
pub(crate) const EXPIRY: u8 = 26;
/// `(shard, FOREIGN_MINIMUM, keyspace, lock)`: as `TOKEN_MINIMUM`, for another keyspace.
pub(crate) const FOREIGN_MINIMUM: u8 = 27;
/// `(shard, RETENTION)`: the limits, size and age of the history.
pub(crate) const RETENTION: u8 = 30;
/// `(shard, SEGMENTS)`: the list of the change records that are stored by key.
pub(crate) const SEGMENTS: u8 = 31;
/// `(shard, ARCHIVE, bucket)`: sessions that are not in memory.
pub(crate) const ARCHIVE: u8 = 32;
/// `(shard, MARK_COUNT, user)`: the number of marks and floors that belong to a user.
pub(crate) const MARK_COUNT: u8 = 33;
/// Tags from here on are reserved for the node.
pub(crate) const FOREIGN: u8 = 0x80;

/// A shard's id, keyspace and key range; builds its engine keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Scope {
    pub(crate) shard: ShardId,
    pub(crate) keyspace: KeyspaceId,
    pub(crate) range: KeyRange,
}

/// An owned range of engine keys.
pub(crate) type Span = (Bound<Bytes>, Bound<Bytes>);

impl Scope {
    pub(crate) fn current(&self) -> Tree {
        Tree::Current(self.keyspace)
    }

    pub(crate) fn history(&self) -> Tree {
        Tree::History(self.keyspace)
    }

    pub(crate) fn meta(&self, tag: u8) -> KeyWriter {
        KeyWriter::with_capacity(32).u64(self.shard.0).u8(tag)
    }

    /// The key of the only record with `tag`.
    pub(crate) fn meta_key(&self, tag: u8) -> Vec<u8> {
        self.meta(tag).finish()
    }

    pub(crate) fn session_key(&self, (client, owner): SessionId) -> Vec<u8> {
        with_owner(self.meta(SESSION).u64(client.0).finish(), owner)
    }

    pub(crate) fn bucket_key(&self, number: u64) -> Vec<u8> {
        self.meta(ARCHIVE).u64(number).finish()
    }

    pub(crate) fn forgotten_key(&self, number: u64) -> Vec<u8> {
        self.meta(FORGOTTEN).u64(number).finish()
    }

    pub(crate) fn lease_key(&self, lease: LeaseId) -> Vec<u8> {
        self.meta(LEASE).u64(lease.0).finish()
    }

    pub(crate) fn attached_key(&self, lease: LeaseId, key: &[u8]) -> Vec<u8> {
        self.meta(ATTACHED).u64(lease.0).tail(key)
    }

    /// The keys attached to a lease, greater than `after`.
    pub(crate) fn attached_span(&self, lease: LeaseId, after: Option<&[u8]>) -> Span {
        let from = match after {
            None => Bound::Included(Bytes::from(self.attached_key(lease, &[]))),
            Some(after) => Bound::Excluded(Bytes::from(self.attached_key(lease, after))),
        };
        let to = match lease.0.checked_add(1) {
            Some(next) => self.attached_key(LeaseId(next), &[]),
            None => self.meta(ATTACHED + 1).finish(),
        };
        (from, Bound::Excluded(Bytes::from(to)))
    }

    pub(crate) fn lock_key(&self, name: &[u8]) -> Vec<u8> {
        self.meta(LOCK).tail(name)
    }

    pub(crate) fn claim_key(&self, name: &[u8], place: u64) -> Vec<u8> {
        self.meta(CLAIM).string(name).u64(place).finish()
    }

    pub(crate) fn mark_key(&self, key: &[u8], guard: &Guard) -> Vec<u8> {
        self.meta(MARK).string(key).u32(guard.keyspace.0).tail(&guard.lock)
    }

    /// The seen tokens of all keys in `start..end`.
    pub(crate) fn mark_span(&self, start: &[u8], end: &KeyEnd) -> Span {
        let prefix = |key: &[u8]| self.meta(MARK).string(key).finish();
        let to = match end {
            KeyEnd::Single => prefix_end(&prefix(start)).expect("an escaped string ends in 1"),
            KeyEnd::Until(until) => prefix(until),
            KeyEnd::ToEnd => self.meta(MARK + 1).finish(),
        };
        (Bound::Included(Bytes::from(prefix(start))), Bound::Excluded(Bytes::from(to)))
    }

    pub(crate) fn floor_key(&self, guard: &Guard) -> Vec<u8> {
        self.meta(FLOOR).u32(guard.keyspace.0).tail(&guard.lock)
    }

    /// The record of a transaction, with tag [`INTENT`] or [`DECISION`].
    pub(crate) fn txn_key(&self, tag: u8, txn: TxnId) -> Vec<u8> {
        self.meta(tag).u64(txn.client.0).u64(txn.sequence.0).finish()
    }

    /// The record of a decision.
    pub(crate) fn decision_key(&self, (txn, owner): DecisionId) -> Vec<u8> {
        with_owner(self.txn_key(DECISION, txn), owner)
    }

    /// All records with tags in `tags`.
    pub(crate) fn meta_span(&self, tags: std::ops::Range<u8>) -> Span {
        let (from, to) = (self.meta(tags.start).finish(), self.meta(tags.end).finish());
        (Bound::Included(Bytes::from(from)), Bound::Excluded(Bytes::from(to)))
    }

    /// `Current` keys of `start..end`.
    pub(crate) fn current_span(start: &Bytes, end: &KeyEnd) -> Span {
        let to = match end {
            KeyEnd::Single => Bound::Included(start.clone()),
            KeyEnd::Until(until) => Bound::Excluded(until.clone()),
            KeyEnd::ToEnd => Bound::Unbounded,
        };
        (Bound::Included(start.clone()), to)
    }

    /// `History` keys of all versions of the keys in `start..end`.
    pub(crate) fn history_span(start: &Bytes, end: &KeyEnd) -> Span {
        let prefix =
            |key: &[u8]| Bytes::from(KeyWriter::with_capacity(key.len() + 8).string(key).finish());
        let to = match end {
            KeyEnd::Single => Bound::Included(Bytes::from(history_key(start, Revision::ZERO))),
            KeyEnd::Until(until) => Bound::Excluded(prefix(until)),
            KeyEnd::ToEnd => Bound::Unbounded,
        };
        (Bound::Included(prefix(start)), to)
    }

    /// `Messages` keys of all streams whose names are in the shard's range.
    pub(crate) fn messages_span(&self) -> Span {
        Self::history_span(&self.range.start, &self.range.key_end())
    }
}

/// The `History` key of version `revision` of `key`; newer versions sort first.
pub(crate) fn history_key(key: &[u8], revision: Revision) -> Vec<u8> {
    write_history_key(key, revision, Vec::with_capacity(key.len() + 12))
}

/// Appends the key that [`history_key`] returns.
pub(crate) fn write_history_key(key: &[u8], revision: Revision, out: Vec<u8>) -> Vec<u8> {
    KeyWriter::onto(out).string(key).u64_desc(revision.0).finish()
}

/// Parses a history key into the user key and the revision.
pub(crate) fn parse_history_key(bytes: &Bytes) -> Option<(Bytes, Revision)> {
    let mut r = KeyReader::new(bytes);
    let key = r.string()?;
    let revision = r.u64_desc()?;
    r.tail().is_empty().then(|| (part_of(bytes, key), Revision(revision)))
}

/// Converts a part of `bytes` to `Bytes`, without a copy if it is borrowed.
fn part_of(bytes: &Bytes, part: Cow<'_, [u8]>) -> Bytes {
    match part {
        Cow::Borrowed(part) => bytes.slice_ref(part),
        Cow::Owned(part) => part.into(),
    }
}

/// Parses `(revision, sub)` from a change key.
pub(crate) fn parse_change_key(bytes: &[u8]) -> Option<(Revision, u32)> {
    let mut r = KeyReader::new(bytes.get(9..)?.last_chunk::<12>()?);
    Some((Revision(r.u64()?), r.u32()?))
}

/// Parses the user key from an `ATTACHED` key.
pub(crate) fn parse_attached_key(bytes: &Bytes) -> Option<Bytes> {
    (bytes.len() >= 17).then(|| bytes.slice(17..))
}

/// Parses the lock name and queue place from a `CLAIM` key.
pub(crate) fn parse_claim_key(bytes: &Bytes) -> Option<(Bytes, u64)> {
    let mut r = KeyReader::new(bytes.get(9..)?);
    let (name, place) = (r.string()?, r.u64()?);
    r.tail().is_empty().then(|| (part_of(bytes, name), place))
}

/// Parses the lock's keyspace and name from a `MARK` or `FLOOR` key.
pub(crate) fn parse_mark_key(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let mut r = KeyReader::new(bytes.get(9..)?);
    if bytes[8] == MARK {
        r.string()?;
    }
    let keyspace = r.u32()?;
    Some((keyspace, r.tail()))
}

/// A transaction and its owner. After a merge, several users may have a decision with the same id.
pub(crate) type DecisionId = (TxnId, Option<UserHash>);

/// Identifies a session by its client and its owner.
pub(crate) type SessionId = (ClientId, Option<UserHash>);

/// Appends the owner, if there is one.
pub(crate) fn with_owner(mut bytes: Vec<u8>, owner: Option<UserHash>) -> Vec<u8> {
    if let Some(owner) = owner {
        bytes.extend(owner.0.to_be_bytes());
    }
    bytes
}

/// Parses the key of an intent or a decision. Only the key of a decision may have an owner.
pub(crate) fn parse_txn_key(bytes: &[u8]) -> Option<DecisionId> {
    let mut r = KeyReader::new(bytes.get(9..)?);
    let txn = TxnId { client: ClientId(r.u64()?), sequence: Sequence(r.u64()?) };
    match r.tail() {
        [] => Some((txn, None)),
        owner => Some((txn, Some(UserHash(u32::from_be_bytes(owner.try_into().ok()?))))),
    }
}

/// Parses the number after the tag in a `SESSION`, `FORGOTTEN`, `ARCHIVE` or `LEASE` key.
pub(crate) fn parse_number_key(bytes: &[u8]) -> Option<u64> {
    KeyReader::new(bytes.get(9..)?).u64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_keys() {
        let (shard, keyspace) = (ShardId(2), KeyspaceId(1));
        let scope = Scope { shard, keyspace, range: KeyRange::ALL };
        let samples = [
            history_key(b"k", Revision(1)),
            scope.meta(CHANGE).u64(1).u32(0).finish(),
            scope.attached_key(LeaseId(1), b"k"),
            scope.claim_key(b"lock", 1),
            [scope.meta_key(MARK), history_key(b"k", Revision(1))].concat(),
            [scope.meta_key(INTENT), vec![1; 16]].concat(),
        ];
        atoll_fuzz::check_from(&samples, |key| parse_history_key(&key));
        atoll_fuzz::check_from(&samples, |key| parse_change_key(&key));
        atoll_fuzz::check_from(&samples, |key| parse_attached_key(&key));
        atoll_fuzz::check_from(&samples, |key| parse_claim_key(&key));
        atoll_fuzz::check_from(&samples, |key| parse_mark_key(&key).map(drop));
        atoll_fuzz::check_from(&samples, |key| parse_txn_key(&key));
        atoll_fuzz::check_from(&samples, |key| parse_number_key(&key));
    }
}
