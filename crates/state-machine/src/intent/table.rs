//! Intents and decisions of a shard, and the locks that follow from the intents.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use atoll_api::access::{Access, accesses};
use atoll_api::command_codec::{DEPTH_MAX, decode_txn, encode_txn};
use atoll_api::query::overlap;
use atoll_api::resource::Resource;
use atoll_api::{Guard, KeyEnd, PartKey, TxnId, TxnOp};
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{LeaseId, Timestamp, injected_bug};
use atoll_storage::Tree;
use bytes::Bytes;

use crate::keys::{self, Scope, parse_txn_key};
use crate::overlay::Overlay;

const VERSION: u8 = 1;

/// A prepared part that awaits the decision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Intent {
    /// A key of the anchor shard.
    pub(crate) anchor: PartKey,
    pub(crate) part: TxnOp,
    /// A key of this shard.
    pub(crate) key: Bytes,
    pub(crate) guards: Vec<Guard>,
    /// Leases that must not end: those of its puts, its workers and its lock holders.
    pub(crate) leases: BTreeSet<LeaseId>,
    /// The shard's time at the prepare. Since format 4.
    pub(crate) time: Option<Timestamp>,
}

/// A commit decision, kept until every intent is resolved.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Committed {
    /// A key of this shard.
    pub(crate) anchor: PartKey,
    /// A key of every prepared part.
    pub(crate) intents: Vec<PartKey>,
    /// The commit time, if the transaction has one.
    pub(crate) time: Option<Timestamp>,
}

/// The locks of one key.
#[derive(Default, Debug)]
struct KeyLock {
    readers: u32,
    writers: u32,
}

/// Intents and decisions in memory, equal to those in the engine after every batch.
#[derive(Default, Debug)]
pub(crate) struct IntentTable {
    intents: BTreeMap<TxnId, Intent>,
    decisions: BTreeMap<TxnId, Committed>,
    keys: BTreeMap<Bytes, KeyLock>,
    /// Range locks; a list, since few transactions read or delete ranges.
    ranges: Vec<(TxnId, Access, Bytes, KeyEnd)>,
    leases: BTreeMap<LeaseId, u32>,
    resources: BTreeMap<Resource, u32>,
    times: BTreeMap<Timestamp, u32>,
    /// The size of each intent's record, and their sum.
    sizes: BTreeMap<TxnId, u64>,
    bytes: u64,
}

impl IntentTable {
    /// Without intents nothing is locked.
    pub(crate) fn has_intents(&self) -> bool {
        !self.intents.is_empty()
    }

    pub(crate) fn intents(&self) -> &BTreeMap<TxnId, Intent> {
        &self.intents
    }

    /// About the bytes that the intents take.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn decisions(&self) -> &BTreeMap<TxnId, Committed> {
        &self.decisions
    }

    /// The number of range locks, all of which [`IntentTable::find_lock`] may pass.
    pub(crate) fn range_count(&self) -> u64 {
        self.ranges.len() as u64
    }

    /// Finds a locked key or range that conflicts with `access` to `start..end`. A restart changes
    /// the order of the ranges, and so may change which one that is.
    pub(crate) fn find_lock(&self, access: Access, start: &[u8], end: &KeyEnd) -> Option<&Bytes> {
        self.key_met(access, start, end).or_else(|| self.ranges_met(access, start, end).next())
    }

    /// As [`IntentTable::find_lock`], with the same result on all replicas.
    pub(crate) fn first_lock(&self, access: Access, start: &[u8], end: &KeyEnd) -> Option<&Bytes> {
        self.key_met(access, start, end).or_else(|| self.ranges_met(access, start, end).min())
    }

    fn key_met(&self, access: Access, start: &[u8], end: &KeyEnd) -> Option<&Bytes> {
        let is_met = |lock: &KeyLock| lock.writers > 0 || access == Access::Write;
        let found = match end {
            KeyEnd::Single => self.keys.get_key_value(start).filter(|(_, lock)| is_met(lock)),
            KeyEnd::Until(until) if until.as_ref() <= start => None,
            end => {
                let to = match end {
                    KeyEnd::Until(until) => Bound::Excluded(until.as_ref()),
                    _ => Bound::Unbounded,
                };
                let mut keys = self.keys.range::<[u8], _>((Bound::Included(start), to));
                keys.find(|(_, lock)| is_met(lock))
            }
        };
        found.map(|(key, _)| key)
    }

    /// The first keys of the locked ranges that conflict with the access.
    fn ranges_met<'t>(
        &'t self,
        access: Access,
        start: &[u8],
        end: &KeyEnd,
    ) -> impl Iterator<Item = &'t Bytes> {
        atoll_base::work::add(self.ranges.len());
        let met = self.ranges.iter().filter(move |(_, held, first, last)| {
            (access == Access::Write || *held == Access::Write)
                && overlap((start, end), (first, last))
        });
        met.map(|(_, _, first, _)| first)
    }

    /// The first of these resources that an intent holds.
    pub(crate) fn find_held(
        &self,
        changed: impl IntoIterator<Item = Resource>,
    ) -> Option<Resource> {
        changed
            .into_iter()
            .find(|one| self.resources.contains_key(one) && !injected_bug!(ResourcesNotLocked))
    }

    /// The time of the oldest intent that has one.
    pub(crate) fn oldest_prepare(&self) -> Option<Timestamp> {
        self.times.keys().next().copied()
    }

    pub(crate) fn locks_lease(&self, lease: LeaseId) -> bool {
        self.leases.contains_key(&lease)
    }

    /// Stores an intent and takes its locks, which must be free.
    pub(crate) fn prepare(
        &mut self,
        txn: TxnId,
        intent: Intent,
        scope: &Scope,
        overlay: &mut Overlay<'_>,
    ) {
        let record = intent.encode();
        self.insert(txn, intent, record.len());
        overlay.put(Tree::Meta, scope.txn_key(keys::INTENT, txn), record);
    }

    fn insert(&mut self, txn: TxnId, intent: Intent, bytes: usize) {
        self.lock(txn, &intent);
        self.intents.insert(txn, intent);
        self.bytes += bytes as u64;
        self.bytes -= self.sizes.insert(txn, bytes as u64).unwrap_or(0);
    }

    /// Removes an intent and releases its locks.
    pub(crate) fn resolve(
        &mut self,
        txn: TxnId,
        scope: &Scope,
        overlay: &mut Overlay<'_>,
    ) -> Option<Intent> {
        let intent = self.intents.remove(&txn)?;
        overlay.delete(Tree::Meta, scope.txn_key(keys::INTENT, txn));
        self.unlock(txn, &intent);
        self.bytes -= self.sizes.remove(&txn).unwrap_or(0);
        Some(intent)
    }

    /// Stores a decision.
    pub(crate) fn decide(
        &mut self,
        txn: TxnId,
        committed: Committed,
        scope: &Scope,
        overlay: &mut Overlay<'_>,
    ) {
        overlay.put(Tree::Meta, scope.txn_key(keys::DECISION, txn), committed.encode());
        self.decisions.insert(txn, committed);
    }

    /// Deletes a decision, if it is there.
    pub(crate) fn forget(&mut self, txn: TxnId, scope: &Scope, overlay: &mut Overlay<'_>) {
        if self.decisions.remove(&txn).is_some() {
            overlay.delete(Tree::Meta, scope.txn_key(keys::DECISION, txn));
        }
    }

    fn lock(&mut self, txn: TxnId, intent: &Intent) {
        accesses(&intent.part, &mut |access, start, end| {
            if *end != KeyEnd::Single {
                self.ranges.push((txn, access, start.clone(), end.clone()));
                return;
            }
            if access == Access::Read && injected_bug!(ReadsNotLocked) {
                return;
            }
            let lock = self.keys.entry(start.clone()).or_default();
            match access {
                Access::Read => lock.readers += 1,
                Access::Write => lock.writers += 1,
            }
        });
        if let Some(time) = intent.time {
            *self.times.entry(time).or_default() += 1;
        }
        for lease in &intent.leases {
            *self.leases.entry(*lease).or_default() += 1;
        }
        for resource in Resource::held_by(&intent.part, &intent.guards) {
            *self.resources.entry(resource).or_default() += 1;
        }
    }

    fn unlock(&mut self, txn: TxnId, intent: &Intent) {
        accesses(&intent.part, &mut |access, start, end| {
            if *end != KeyEnd::Single {
                return;
            }
            if access == Access::Read && injected_bug!(ReadsNotLocked) {
                return;
            }
            let Some(lock) = self.keys.get_mut(start) else { return };
            match access {
                Access::Read => lock.readers -= 1,
                Access::Write => lock.writers -= 1,
            }
            if lock.readers + lock.writers == 0 {
                self.keys.remove(start);
            }
        });
        self.ranges.retain(|(holder, ..)| *holder != txn);
        intent.time.iter().for_each(|time| decrement(&mut self.times, time));
        intent.leases.iter().for_each(|lease| decrement(&mut self.leases, lease));
        for resource in Resource::held_by(&intent.part, &intent.guards) {
            decrement(&mut self.resources, &resource);
        }
    }

    /// Loads a record from the engine.
    pub(crate) fn load(&mut self, key: &[u8], value: Bytes) -> Result<(), DecodeError> {
        let malformed = DecodeError::Truncated { what: "transaction key", offset: 0, needed: 1 };
        let txn = parse_txn_key(key).ok_or(malformed)?;
        let (bytes, mut r) = (value.len(), Reader::new(value));
        r.version(VERSION, "transaction version")?;
        let anchor = PartKey::decode(&mut r)?;
        if key.get(8) == Some(&keys::INTENT) {
            let part = decode_txn(&mut r, DEPTH_MAX)?;
            let (key, guards) = (r.bytes("part key")?, r.list("guards", Guard::decode)?);
            let leases = (0..r.varint("leases")?).map(|_| r.varint("lease").map(LeaseId));
            let leases = leases.collect::<Result<_, _>>()?;
            let intent = Intent { anchor, part, key, guards, leases, time: decode_time(&mut r)? };
            self.insert(txn, intent, bytes);
        } else {
            let intents = r.list("part keys", PartKey::decode)?;
            self.decisions.insert(txn, Committed { anchor, intents, time: decode_time(&mut r)? });
        }
        r.finish("transaction")
    }

    /// The records that the engine should hold, for checks.
    pub(crate) fn records(&self, scope: &Scope) -> Vec<(Bytes, Bytes)> {
        let intent =
            |(txn, it): (&TxnId, &Intent)| (scope.txn_key(keys::INTENT, *txn), it.encode());
        let decision =
            |(txn, it): (&TxnId, &Committed)| (scope.txn_key(keys::DECISION, *txn), it.encode());
        let all = self.intents.iter().map(intent).chain(self.decisions.iter().map(decision));
        all.map(|(key, value)| (key.into(), value.into())).collect()
    }
}

/// Since format 4 a record may end with a time.
fn decode_time(r: &mut Reader) -> Result<Option<Timestamp>, DecodeError> {
    (r.remaining() > 0).then(|| r.varint("transaction time").map(Timestamp)).transpose()
}

fn decrement<K: Ord>(counts: &mut BTreeMap<K, u32>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

impl Intent {
    fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        self.anchor.encode(w.u8(VERSION));
        encode_txn(&self.part, &mut w);
        w.bytes(&self.key).list(&self.guards, Guard::encode);
        w.list(&self.leases, |lease, w| _ = w.varint(lease.0));
        self.time.iter().for_each(|time| _ = w.varint(time.0));
        w.finish()
    }
}

impl Committed {
    fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        self.anchor.encode(w.u8(VERSION));
        w.list(&self.intents, PartKey::encode);
        self.time.iter().for_each(|time| _ = w.varint(time.0));
        w.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_intents_and_decisions() {
        let key = |tag| Bytes::from([&[0; 8][..], &[tag], &[1; 16]].concat());
        for tag in [keys::INTENT, keys::DECISION] {
            atoll_fuzz::check(|bytes| IntentTable::default().load(&key(tag), bytes));
        }
    }
}
