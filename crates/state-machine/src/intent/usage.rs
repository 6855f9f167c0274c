//! The bounds of a shard's open transactions, and how much of them each user has.

use std::collections::BTreeMap;

use atoll_base::{Code, Failure, ShardId};

use crate::shares::{Share, User, excess, share_of, with_share};

/// Maximum number of intents, and of decisions, in one shard. One more is refused with `conflict`,
/// which starts a new attempt: a retry with the same id would only get the stored refusal.
pub(super) const INTENTS_MAX: u64 = 10_000;
/// The ranges that the intents of one shard may lock, since format 6.
pub(super) const RANGE_LOCKS_MAX: u64 = 2048;
/// The leader of a shard whose intents have this many bytes prepares no further transaction.
pub const INTENT_BYTES_MAX: u64 = 64 << 20;

/// How much of one bound is in use.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Usage<const LIMIT: u64> {
    pub(super) total: u64,
    of_users: BTreeMap<User, u64>,
}

impl<const LIMIT: u64> Usage<LIMIT> {
    pub(super) fn add(&mut self, owner: Option<&User>, amount: u64) {
        self.total += amount;
        if let Some(user) = with_share(owner).filter(|_| amount > 0) {
            *self.of_users.entry(user.clone()).or_default() += amount;
        }
    }

    pub(super) fn remove(&mut self, owner: Option<&User>, amount: u64) {
        self.total -= amount;
        let Some(user) = with_share(owner) else { return };
        match self.of_users.get_mut(user) {
            Some(held) if *held > amount => *held -= amount,
            _ => drop(self.of_users.remove(user)),
        }
    }

    /// The amount that counts against the limit.
    pub(super) fn counted(&self) -> u64 {
        if self.total <= share_of(LIMIT) {
            return self.total;
        }
        self.total - excess(self.of_users.values().copied(), LIMIT)
    }

    /// Open transactions end within moments, so the end of a share is a conflict.
    pub(super) fn check(
        &self,
        what: &'static str,
        added: u64,
        user: &str,
        shard: ShardId,
    ) -> Result<(), Failure> {
        let of_user = self.of_users.get(user).copied().unwrap_or(0);
        let share = Share { what, of_user, of_all: self.counted(), limit: LIMIT };
        share.check(added, user, shard).map_err(|it| Failure::new(Code::Conflict, it.message))
    }
}
