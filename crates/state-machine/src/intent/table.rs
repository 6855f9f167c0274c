//! Intents and decisions of a shard, and the locks that follow from the intents.

mod check;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use atoll_api::access::{Access, accesses, count_ranges};
use atoll_api::command_codec::{DEPTH_MAX, decode_txn, encode_txn};
use atoll_api::resource::Resource;
use atoll_api::{Guard, KeyEnd, PartKey, TxnId, TxnOp, UserHash};
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Failure, LeaseId, ShardId, Timestamp, injected_bug};
use atoll_storage::Tree;
use bytes::Bytes;

use super::range_locks::{RangeLock, RangeLocks};
use super::usage::{INTENT_BYTES_MAX, INTENTS_MAX, RANGE_LOCKS_MAX, Usage};
use crate::keys::{self, DecisionId, Scope, parse_txn_key};
use crate::overlay::Overlay;
use crate::shares::{User, read_head, with_share, write_head};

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
    /// The user who has sent it. Since format 6.
    pub(crate) owner: Option<User>,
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
    /// The user who has sent it. Since format 6.
    pub(crate) owner: Option<User>,
}

/// Intents and decisions in memory, equal to those in the engine after every batch.
#[derive(Clone, Default, Debug)]
pub(crate) struct IntentTable {
    intents: BTreeMap<TxnId, Intent>,
    decisions: BTreeMap<DecisionId, Committed>,
    /// The number of locks on each key, and the number of its write locks.
    keys: BTreeMap<Bytes, u32>,
    written_keys: BTreeMap<Bytes, u32>,
    ranges: RangeLocks,
    leases: BTreeMap<LeaseId, u32>,
    resources: BTreeMap<Resource, u32>,
    times: BTreeMap<Timestamp, u32>,
    /// The size of each intent's record.
    sizes: BTreeMap<TxnId, u64>,
    byte_usage: Usage<INTENT_BYTES_MAX>,
    intent_usage: Usage<INTENTS_MAX>,
    range_usage: Usage<RANGE_LOCKS_MAX>,
    pub(super) decision_usage: Usage<INTENTS_MAX>,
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
        self.byte_usage.total
    }

    pub(crate) fn decisions(&self) -> &BTreeMap<DecisionId, Committed> {
        &self.decisions
    }

    /// The decisions with this id. One without an owner comes first.
    pub(crate) fn decisions_of(&self, txn: TxnId) -> impl Iterator<Item = &Committed> {
        self.decisions.range((txn, None)..=(txn, Some(UserHash(u32::MAX)))).map(|(_, it)| it)
    }

    /// The number of range locks.
    pub(crate) fn range_count(&self) -> u64 {
        self.ranges.len() as u64
    }

    /// As [`IntentTable::first_lock`], by the rules before format 6. A restart changes the order of the
    /// ranges, and so may change which one it finds.
    pub(crate) fn oldest_lock(&self, access: Access, start: &[u8], end: &KeyEnd) -> Option<&Bytes> {
        self.key_met(access, start, end).or_else(|| self.ranges.oldest(access, start, end))
    }

    /// Finds a locked key or range that conflicts with `access` to `start..end`. It takes logarithmic
    /// time, and all replicas find the same one.
    pub(crate) fn first_lock(&self, access: Access, start: &[u8], end: &KeyEnd) -> Option<&Bytes> {
        self.key_met(access, start, end).or_else(|| self.ranges.first(access, start, end))
    }

    fn key_met(&self, access: Access, start: &[u8], end: &KeyEnd) -> Option<&Bytes> {
        let keys = if access == Access::Write { &self.keys } else { &self.written_keys };
        let found = match end {
            KeyEnd::Single => keys.get_key_value(start),
            KeyEnd::Until(until) if until.as_ref() <= start => None,
            end => {
                let to = match end {
                    KeyEnd::Until(until) => Bound::Excluded(until.as_ref()),
                    _ => Bound::Unbounded,
                };
                keys.range::<[u8], _>((Bound::Included(start), to)).next()
            }
        };
        found.map(|(key, _)| key)
    }

    pub(crate) fn resources(&self) -> &BTreeMap<Resource, u32> {
        &self.resources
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

    /// Refuses an intent that exceeds a share of its owner.
    pub(super) fn check_shares(&self, intent: &Intent, shard: ShardId) -> Result<(), Failure> {
        let Some(user) = with_share(intent.owner.as_ref()) else { return Ok(()) };
        self.intent_usage.check("open transactions", 1, user, shard)?;
        self.range_usage.check("locked ranges", count_ranges(&intent.part), user, shard)?;
        let bytes = intent.encode().len() as u64;
        self.byte_usage.check("bytes of open transactions", bytes, user, shard)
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
        let owner = intent.owner.as_ref();
        self.intent_usage.add(owner, 1);
        self.byte_usage.add(owner, bytes as u64);
        self.sizes.insert(txn, bytes as u64);
        self.intents.insert(txn, intent);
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
        let owner = intent.owner.as_ref();
        self.intent_usage.remove(owner, 1);
        self.byte_usage.remove(owner, self.sizes.remove(&txn).unwrap_or(0));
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
        overlay.put(Tree::Meta, scope.decision_key(committed.id(txn)), committed.encode());
        self.insert_decision(txn, committed);
    }

    fn insert_decision(&mut self, txn: TxnId, committed: Committed) {
        self.decision_usage.add(committed.owner.as_ref(), 1);
        if let Some(replaced) = self.decisions.insert(committed.id(txn), committed) {
            self.decision_usage.remove(replaced.owner.as_ref(), 1);
        }
    }

    /// Deletes a decision, if it is there.
    pub(crate) fn forget(&mut self, id: DecisionId, scope: &Scope, overlay: &mut Overlay<'_>) {
        if let Some(committed) = self.decisions.remove(&id) {
            self.decision_usage.remove(committed.owner.as_ref(), 1);
            overlay.delete(Tree::Meta, scope.decision_key(id));
        }
    }

    fn lock(&mut self, txn: TxnId, intent: &Intent) {
        accesses(&intent.part, &mut |access, start, end| {
            if *end != KeyEnd::Single {
                self.ranges.push(RangeLock { txn, access, start: start.clone(), end: end.clone() });
                self.range_usage.add(intent.owner.as_ref(), 1);
                return;
            }
            if access == Access::Read && injected_bug!(ReadsNotLocked) {
                return;
            }
            *self.keys.entry(start.clone()).or_default() += 1;
            if access == Access::Write {
                *self.written_keys.entry(start.clone()).or_default() += 1;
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
            decrement(&mut self.keys, start);
            if access == Access::Write {
                decrement(&mut self.written_keys, start);
            }
        });
        if let ranges @ 1.. = count_ranges(&intent.part) {
            self.ranges.release(txn);
            self.range_usage.remove(intent.owner.as_ref(), ranges);
        }
        intent.time.iter().for_each(|time| decrement(&mut self.times, time));
        intent.leases.iter().for_each(|lease| decrement(&mut self.leases, lease));
        for resource in Resource::held_by(&intent.part, &intent.guards) {
            decrement(&mut self.resources, &resource);
        }
    }

    /// Loads a record from the engine.
    pub(crate) fn load(&mut self, key: &[u8], value: Bytes) -> Result<(), DecodeError> {
        let malformed = DecodeError::Truncated { what: "transaction key", offset: 0, needed: 1 };
        let (txn, _) = parse_txn_key(key).ok_or(malformed)?;
        let (bytes, mut r) = (value.len(), Reader::new(value));
        let (_, owner) = read_head(&mut r, VERSION, "transaction version")?;
        let anchor = PartKey::decode(&mut r)?;
        if key.get(8) == Some(&keys::INTENT) {
            let part = decode_txn(&mut r, DEPTH_MAX)?;
            let (key, guards) = (r.bytes("part key")?, r.list("guards", Guard::decode)?);
            let leases = (0..r.varint("leases")?).map(|_| r.varint("lease").map(LeaseId));
            let leases = leases.collect::<Result<_, _>>()?;
            let intent =
                Intent { anchor, part, key, guards, leases, time: decode_time(&mut r)?, owner };
            self.insert(txn, intent, bytes);
        } else {
            let intents = r.list("part keys", PartKey::decode)?;
            let time = decode_time(&mut r)?;
            self.insert_decision(txn, Committed { anchor, intents, time, owner });
        }
        r.finish("transaction")
    }

    /// The records that the engine should hold, for checks.
    pub(crate) fn records(&self, scope: &Scope) -> Vec<(Bytes, Bytes)> {
        let intent =
            |(txn, it): (&TxnId, &Intent)| (scope.txn_key(keys::INTENT, *txn), it.encode());
        let decision = |(id, it): (&DecisionId, &Committed)| (scope.decision_key(*id), it.encode());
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
        self.anchor.encode(write_head(&mut w, VERSION, self.owner.as_ref()));
        encode_txn(&self.part, &mut w);
        w.bytes(&self.key).list(&self.guards, Guard::encode);
        w.list(&self.leases, |lease, w| _ = w.varint(lease.0));
        self.time.iter().for_each(|time| _ = w.varint(time.0));
        w.finish()
    }
}

impl Committed {
    pub(super) fn id(&self, txn: TxnId) -> DecisionId {
        (txn, self.owner.as_deref().map(UserHash::of))
    }

    fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        self.anchor.encode(write_head(&mut w, VERSION, self.owner.as_ref()));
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
