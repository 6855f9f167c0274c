//! What each user has in the lock table. A claim belongs to the owner of its session.

use std::collections::BTreeMap;

use atoll_base::{Failure, Feature, LeaseId};

use super::{BYTES_MAX, LockTable};
use crate::shares::{Share, User};
use crate::step::Step;

/// The number and the bytes of each user's claims, semaphores and delayed locks.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Usage(BTreeMap<User, (u64, u64)>);

impl Usage {
    pub(super) fn add(&mut self, owner: Option<&User>, bytes: usize) {
        let Some(user) = owner else { return };
        let held = self.0.entry(user.clone()).or_default();
        *held = (held.0 + 1, held.1 + bytes as u64);
    }

    pub(super) fn remove(&mut self, owner: Option<&User>, bytes: usize) {
        let Some(user) = owner else { return };
        match self.0.get_mut(user) {
            Some(held @ (2.., _)) => *held = (held.0 - 1, held.1 - bytes as u64),
            _ => drop(self.0.remove(user)),
        }
    }
}

/// What a claim counts against its user's share. Its lock may hold the name for this claim alone.
pub(super) fn claim_cost(name: &[u8], value: &[u8]) -> usize {
    2 * name.len() + value.len()
}

impl Step<'_, '_> {
    pub(super) fn user_of(&self, session: LeaseId) -> Option<User> {
        let (owner, _) = self.leases.owner(session)?;
        let counts = owner.has_share && self.counters.rules.has(Feature::ResourceOwners);
        counts.then(|| owner.user.as_str().into())
    }
}

/// What a command adds to the table.
#[derive(Clone, Copy, Default)]
pub(super) struct Added {
    pub(super) locks: u64,
    pub(super) claims: u64,
    pub(super) bytes: usize,
}

impl LockTable {
    pub(super) fn check_share(
        &self,
        owner: Option<&User>,
        added: Added,
        step: &Step<'_, '_>,
    ) -> Result<(), Failure> {
        let Some(user) = owner else { return Ok(()) };
        let (count, bytes) = self.usage.0.get(user).copied().unwrap_or_default();
        for (what, added, of_user, of_all, limit) in [
            (
                "locks and claims",
                added.locks,
                count,
                self.locks.len() as u64,
                step.limits.locks_max,
            ),
            ("locks and claims", added.claims, count, self.claims, step.limits.claims_max),
            ("bytes of locks", added.bytes as u64, bytes, self.bytes, BYTES_MAX),
        ] {
            Share { what, of_user, of_all, limit }.check(added, user, step.scope.shard)?;
        }
        Ok(())
    }
}
