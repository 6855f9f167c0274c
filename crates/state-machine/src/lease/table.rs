//! The in-memory lease table of a shard, flushed to the engine with each batch.

use std::collections::BTreeMap;

use atoll_api::refusal::Refusal;
use atoll_api::{KeyRange, Owner};
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{Code, Failure, Feature, LeaseId, ShardId, Timestamp, injected_bug};
use atoll_storage::Tree;
use bytes::Bytes;

use super::owners::{Owners, Ownership};
use crate::counters::{Counters, FormatRules};
use crate::keys::{self, Scope};
use crate::limits::MachineLimits;
use crate::overlay::Overlay;
use crate::stop::at_limit;

const VERSION: u8 = 1;
/// The record version with a flags byte; written only after a split, or with an owner.
const VERSION_FLAGS: u8 = 2;
const COPY_BEFORE: u8 = 1;
const COPY_AFTER: u8 = 2;
const LOST: u8 = 4;
const OWNED: u8 = 8;

/// An active lease.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Lease {
    /// Time to live without a keepalive, milliseconds.
    pub ttl_ms: u64,
    /// How long its locks can't be granted after it expires, milliseconds.
    pub lock_delay_ms: u64,
    /// The serial number of the grant; distinguishes leases that reuse an id.
    pub birth: u64,
    /// Keys attached to it.
    pub keys: u64,
    /// Total size of the attached keys and their values.
    pub bytes: u64,
    /// It has a copy in the shard before this one.
    pub has_copy_before: bool,
    /// It has a copy in the shard after this one.
    pub has_copy_after: bool,
    /// A merge found that its other copy had ended: it is not renewed any more.
    pub is_lost: bool,
}

/// The durations that the grant of a lease asks for; see [`Lease`].
#[derive(Clone, Copy)]
pub(crate) struct LeaseTimes {
    pub(crate) ttl_ms: u64,
    pub(crate) lock_delay_ms: u64,
}

/// The size of an attached pair in [`Lease::bytes`].
pub(crate) fn attached_cost(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64
}

/// All leases of a shard.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct LeaseTable {
    leases: BTreeMap<LeaseId, Lease>,
    owners: Owners,
    /// Leases changed or removed since the last flush.
    dirty: Vec<LeaseId>,
}

impl LeaseTable {
    pub(crate) fn len(&self) -> usize {
        self.leases.len()
    }

    pub(crate) fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    /// The leases with ids greater than `after`, in order.
    pub(crate) fn after(&self, after: Option<LeaseId>) -> impl Iterator<Item = (LeaseId, &Lease)> {
        let from = LeaseId(after.map_or(0, |id| id.0.saturating_add(1)));
        self.leases.range(from..).map(|(id, lease)| (*id, lease))
    }

    pub(crate) fn check_exists(&self, id: LeaseId) -> Result<&Lease, Failure> {
        self.get(id).ok_or_else(|| Refusal::LeaseNotFound { lease: id.0 }.into())
    }

    pub(crate) fn owner(&self, id: LeaseId) -> Option<&Ownership> {
        self.owners.get(id)
    }

    /// Refuses another lease for a user who has used up the share.
    pub(crate) fn check_share(
        &self,
        owner: &Owner,
        shard: ShardId,
        limits: &MachineLimits,
    ) -> Result<(), Failure> {
        self.owners.check_share(owner, shard, limits.leases_max.saturating_sub(self.len() as u64))
    }

    /// Records the owner of a lease that this batch has granted.
    pub(crate) fn record_owner(&mut self, id: LeaseId, ownership: Ownership) {
        self.owners.insert(id, ownership);
    }

    /// Creates a lease.
    pub(crate) fn grant(
        &mut self,
        shard: ShardId,
        id: Option<LeaseId>,
        LeaseTimes { ttl_ms, lock_delay_ms }: LeaseTimes,
        limits: &MachineLimits,
        counters: &mut Counters,
    ) -> Result<(LeaseId, Lease), Failure> {
        let longest = limits.lease_ttl_max_ms;
        if ttl_ms == 0 || ttl_ms > longest || lock_delay_ms > longest {
            let text = format!(
                "lease ttl of {ttl_ms} ms, lock delay of {lock_delay_ms} ms: limits are 1 to \
                 {longest} ms"
            );
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        if let Some(id) = id
            && (id.0 == 0 || self.leases.contains_key(&id))
        {
            return Err(Failure::new(Code::AlreadyExists, format!("lease {id} already exists")));
        }
        let (count, max) = (self.leases.len() as u64, limits.leases_max);
        if count >= max {
            let text = format!("shard {shard} has {count} leases, limit is {max}");
            return Err(at_limit(text, counters.rules));
        }
        let birth = counters.next_serial();
        let id = id.unwrap_or_else(|| self.unused_id(shard, birth));
        let ttl_ms = ttl_ms.max(limits.lease_ttl_min_ms);
        let lease = Lease { ttl_ms, lock_delay_ms, birth, ..Lease::default() };
        self.leases.insert(id, lease);
        self.dirty.push(id);
        Ok((id, lease))
    }

    /// Records that a lease has copies in the neighbors of this shard, which holds `range`.
    pub(crate) fn mark_copies(&mut self, id: LeaseId, range: &KeyRange) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        lease.has_copy_before = !range.start.is_empty();
        lease.has_copy_after = range.end.is_some();
        self.dirty.push(id);
    }

    /// Returns an unused id. It is deterministic, hashed so that ids of different shards rarely
    /// collide, and positive as a signed integer.
    fn unused_id(&self, shard: ShardId, birth: u64) -> LeaseId {
        let mut mixed = shard.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ birth;
        loop {
            mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb).wrapping_add(1);
            let id = LeaseId((mixed ^ (mixed >> 31)) >> 1);
            if id.0 != 0 && !self.leases.contains_key(&id) {
                return id;
            }
        }
    }

    /// Removes a lease; its keys must already be deleted.
    pub(crate) fn end(&mut self, id: LeaseId) -> Option<Lease> {
        self.dirty.push(id);
        self.owners.remove(id);
        self.leases.remove(&id)
    }

    /// Attaches a key whose pair has `cost` bytes.
    pub(crate) fn attach(
        &mut self,
        id: LeaseId,
        key: &[u8],
        cost: u64,
        scope: &Scope,
        overlay: &mut Overlay<'_>,
    ) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        lease.keys += 1;
        lease.bytes += cost;
        let mut w = Writer::default();
        w.varint(cost);
        overlay.put(Tree::Meta, scope.attached_key(id, key), w.finish());
    }

    /// Detaches a key.
    pub(crate) fn detach(
        &mut self,
        id: LeaseId,
        key: &[u8],
        cost: u64,
        scope: &Scope,
        overlay: &mut Overlay<'_>,
    ) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        lease.keys = lease.keys.saturating_sub(1);
        lease.bytes = lease.bytes.saturating_sub(cost);
        overlay.delete(Tree::Meta, scope.attached_key(id, key));
    }

    /// Loads a `LEASE` or `ATTACHED` record from the engine.
    pub(crate) fn load(&mut self, key: &Bytes, value: Bytes) -> Result<(), DecodeError> {
        let malformed = DecodeError::Truncated { what: "lease key", offset: 0, needed: 1 };
        let id = LeaseId(keys::parse_number_key(key).ok_or(malformed.clone())?);
        match key.get(8) {
            Some(&keys::LEASE) => {
                let (lease, ownership) = decode(value)?;
                self.leases.insert(id, lease);
                ownership.into_iter().for_each(|it| self.owners.insert(id, it));
            }
            Some(&keys::ATTACHED) => {
                let lease = self.leases.get_mut(&id).ok_or(malformed)?;
                lease.keys += 1;
                lease.bytes += Reader::new(value).varint("attached cost")?;
            }
            _ => return Err(malformed),
        }
        Ok(())
    }

    /// Writes the changes since the last flush.
    pub(crate) fn flush(&mut self, scope: &Scope, overlay: &mut Overlay<'_>) {
        for id in std::mem::take(&mut self.dirty) {
            let record = self.leases.get(&id).map(|lease| encode(lease, self.owners.get(id)));
            overlay.set(Tree::Meta, scope.lease_key(id), record);
        }
    }

    /// Gives the shard that is split off a copy of every lease.
    pub(crate) fn copy_to(&mut self, child: &Scope, overlay: &mut Overlay<'_>) {
        for (id, lease) in &mut self.leases {
            let copy = Lease { has_copy_before: true, ..*lease };
            overlay.put(Tree::Meta, child.lease_key(*id), encode(&copy, self.owners.get(*id)));
            lease.has_copy_after = !injected_bug!(LeaseCopyForgotten);
            self.dirty.push(*id);
        }
    }

    /// Takes over the leases of the next shard. Their keys are counted when the table is loaded.
    pub(crate) fn absorb(&mut self, right: &Self, rules: FormatRules) {
        // A merge checks the ids before it begins, but clients may choose one for both shards after
        // that. Then both holders lose the lease, instead of renewing and revoking each other's.
        let is_unrelated = |id: &LeaseId, lease: &Lease| {
            right
                .leases
                .get(id)
                .is_some_and(|other| !(lease.has_copy_after && other.has_copy_before))
        };
        if rules.has(Feature::LeaseIdCollisions) {
            self.leases.iter_mut().for_each(|(id, lease)| lease.is_lost |= is_unrelated(id, lease));
        }
        for (id, lease) in self.leases.iter_mut().filter(|(_, lease)| lease.has_copy_after) {
            lease.is_lost |= !right.leases.contains_key(id);
            lease.has_copy_after = false;
            self.dirty.push(*id);
        }
        for (id, other) in &right.leases {
            let alone = Lease { has_copy_before: false, is_lost: other.has_copy_before, ..*other };
            right.owner(*id).into_iter().for_each(|it| self.owners.insert(*id, it.clone()));
            let lease = self.leases.entry(*id).or_insert(alone);
            lease.has_copy_after = other.has_copy_after;
            lease.is_lost |= other.is_lost;
            // They differ only if clients chose the same id in both shards.
            lease.ttl_ms = lease.ttl_ms.max(other.ttl_ms);
            lease.lock_delay_ms = lease.lock_delay_ms.max(other.lock_delay_ms);
            self.dirty.push(*id);
        }
    }

    /// The records that the engine should hold, for checks.
    pub(crate) fn records(&self) -> impl Iterator<Item = (LeaseId, Vec<u8>)> {
        self.leases.iter().map(|(id, lease)| (*id, encode(lease, self.owners.get(*id))))
    }
}

fn encode(lease: &Lease, ownership: Option<&Ownership>) -> Vec<u8> {
    let mut w = Writer::default();
    let flags = [
        (lease.has_copy_before, COPY_BEFORE),
        (lease.has_copy_after, COPY_AFTER),
        (lease.is_lost, LOST),
        (ownership.is_some(), OWNED),
    ];
    match flags.iter().filter(|(is_set, _)| *is_set).map(|(_, bit)| bit).sum() {
        0 => w.u8(VERSION),
        flags => w.u8(VERSION_FLAGS).u8(flags),
    };
    w.varint(lease.birth).varint(lease.ttl_ms).varint(lease.lock_delay_ms);
    if let Some((owner, granted_at)) = ownership {
        owner.encode(w.varint(granted_at.0));
    }
    w.finish()
}

fn decode(bytes: Bytes) -> Result<(Lease, Option<Ownership>), DecodeError> {
    let mut r = Reader::new(bytes);
    let flags = match r.u8("lease version")? {
        VERSION => 0,
        VERSION_FLAGS => r.u8("lease flags")?,
        other => return Err(unknown("lease version", other)),
    };
    let lease = Lease {
        has_copy_before: flags & COPY_BEFORE != 0,
        has_copy_after: flags & COPY_AFTER != 0,
        is_lost: flags & LOST != 0,
        birth: r.varint("lease birth")?,
        ttl_ms: r.varint("lease ttl")?,
        lock_delay_ms: r.varint("lock delay")?,
        keys: 0,
        bytes: 0,
    };
    let mut ownership = None;
    if flags & OWNED != 0 {
        let granted_at = Timestamp(r.varint("time of the grant")?);
        ownership = Some((Owner::decode(&mut r)?, granted_at));
    }
    r.finish("lease")?;
    Ok((lease, ownership))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_with_an_owner_has_golden_bytes() {
        let lease = Lease { birth: 3, ttl_ms: 5, lock_delay_ms: 7, ..Lease::default() };
        let owner = Owner { user: "b".into(), host: "::1".into(), has_share: true };
        let (ownership, bytes) =
            ((owner, Timestamp(9)), b"\x02\x08\x03\x05\x07\x09\x01b\x03::1\x01");
        assert_eq!(encode(&lease, Some(&ownership)), bytes);
        assert_eq!(decode(Bytes::from_static(bytes)), Ok((lease, Some(ownership))));
    }

    #[test]
    fn fuzz_leases() {
        let key = |tag| Bytes::from([&[0; 8][..], &[tag], &[1; 8]].concat());
        atoll_fuzz::check(|bytes| {
            let mut table = LeaseTable::default();
            table.load(&key(keys::LEASE), bytes.clone())?;
            table.load(&key(keys::ATTACHED), bytes.slice(1..))
        });
    }
}
