//! The owners of a shard's leases, and each user's share of them.

use std::collections::BTreeMap;

use atoll_api::Owner;
use atoll_api::refusal::Refusal;
use atoll_base::{Failure, LeaseId, Retry, ShardId, Timestamp};

/// The owner of a lease, and the time of its grant.
pub(crate) type Ownership = (Owner, Timestamp);

/// Leases of nodes, and those from before format 4, have no entry.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Owners {
    by_lease: BTreeMap<LeaseId, Ownership>,
    /// The number of leases of each user who has a share.
    counts: BTreeMap<String, u64>,
}

impl Owners {
    pub(super) fn get(&self, id: LeaseId) -> Option<&Ownership> {
        self.by_lease.get(&id)
    }

    /// Records the owner of a lease, unless it has one.
    pub(super) fn insert(&mut self, id: LeaseId, ownership: Ownership) {
        if self.by_lease.contains_key(&id) {
            return;
        }
        if ownership.0.has_share {
            *self.counts.entry(ownership.0.user.clone()).or_default() += 1;
        }
        self.by_lease.insert(id, ownership);
    }

    pub(super) fn remove(&mut self, id: LeaseId) {
        let removed = self.by_lease.remove(&id).filter(|(owner, _)| owner.has_share);
        let Some((owner, _)) = removed else { return };
        match self.counts.get_mut(&owner.user) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(self.counts.remove(&owner.user)),
        }
    }

    /// LEASE-5. The shard has room for `free` more leases.
    pub(super) fn check_share(
        &self,
        owner: &Owner,
        shard: ShardId,
        free: u64,
    ) -> Result<(), Failure> {
        let count = self.counts.get(&owner.user).copied().unwrap_or(0);
        let limit = (count + free) / 2;
        if !owner.has_share || count < limit {
            return Ok(());
        }
        let refusal = Refusal::LeaseShare { user: &owner.user, count, shard: shard.0, limit };
        // The refusal is stored with its command, so a retry can't succeed.
        Err(Failure::from(refusal).with_retry(Retry::Never))
    }
}
