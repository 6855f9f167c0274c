//! Counts the memory of a shard's consumers by owner, for the limits and shares of format 6.
//!
//! The totals are updated when a batch is flushed, and replicas cut their batches differently. So
//! only the leader reads them, when it admits a command or answers a scan.

use std::collections::BTreeMap;

use atoll_api::pull_op::{Acks, PullOptions};
use atoll_base::Timestamp;
use bytes::Bytes;

use super::consumer::Consumer;
use crate::limits::ITEM_BYTES;
use crate::shares::{Share, User};

/// The open messages of a shard's pull consumers that have deliveries left. The others stay without
/// a client's action, so counting them could slow a consumer for ever.
/// Consumers with workers have a separate limit of this size.
pub(super) const OPEN_MAX: u64 = 1_000_000;
/// A consumer may always have so many unacknowledged messages, so that it never stops.
pub(super) const PENDING_MIN: usize = 16;

/// What some consumers have in memory.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Usage {
    pub(crate) bytes: u64,
    open: u64,
    /// See [`messages_of_workers`].
    pub(super) of_workers: u64,
}

/// The usage of all consumers of a shard, and of those of each user.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct UsageTotals {
    pub(crate) all: Usage,
    by_owner: BTreeMap<Option<User>, Usage>,
}

pub(super) fn consumer_bytes(name: &Bytes, options: Option<&PullOptions>, workers: usize) -> u64 {
    let texts = options.iter().flat_map(|it| it.filters.iter().chain([&it.target, &it.metadata]));
    texts.chain([name]).map(|it| it.len() as u64).sum::<u64>() + ITEM_BYTES * (1 + workers as u64)
}

/// The messages that a consumer has in progress, or that workers with this much prefetch may get.
/// All replicas assign messages, so the leader can only limit them in advance.
pub(super) fn messages_of_workers(open: usize, prefetch: u64) -> u64 {
    prefetch.max(open as u64).min(crate::stream::OPEN_MAX as u64)
}

impl Usage {
    pub(crate) fn of(name: &Bytes, consumer: &Consumer) -> Self {
        let options = consumer.pull.as_ref().map(|it| &it.options);
        Self {
            bytes: consumer_bytes(name, options, consumer.members().len()),
            open: consumer.pull.as_ref().map_or(0, |it| it.waiting.len() as u64),
            of_workers: match consumer.pull {
                Some(_) => 0,
                None => messages_of_workers(consumer.open().len(), consumer.prefetch),
            },
        }
    }

    fn replace_part(&mut self, old: Self, new: Self) {
        self.bytes = (self.bytes + new.bytes).saturating_sub(old.bytes);
        self.open = (self.open + new.open).saturating_sub(old.open);
        self.of_workers = (self.of_workers + new.of_workers).saturating_sub(old.of_workers);
    }
}

impl UsageTotals {
    /// Counts a consumer as it is now.
    pub(crate) fn update(&mut self, name: &Bytes, consumer: &mut Consumer) {
        let new = Usage::of(name, consumer);
        self.replace_part(consumer.owner.as_ref(), consumer.counted, new);
        consumer.counted = new;
    }

    pub(crate) fn replace_part(&mut self, owner: Option<&User>, old: Usage, new: Usage) {
        if old == new {
            return;
        }
        self.all.replace_part(old, new);
        let of_owner = self.by_owner.entry(owner.cloned()).or_default();
        of_owner.replace_part(old, new);
        if *of_owner == Usage::default() {
            self.by_owner.remove(&owner.cloned());
        }
    }

    pub(super) fn of_owner(&self, owner: Option<&User>) -> Usage {
        self.by_owner.get(&owner.cloned()).copied().unwrap_or_default()
    }

    /// Returns how many new messages a scan may offer to a pull consumer.
    pub(crate) fn room(&self, consumer: &Consumer, now: Timestamp) -> usize {
        let pull = consumer.pull.as_ref().filter(|it| it.options.acks != Acks::None);
        let Some(pull) = pull else { return usize::MAX };
        // The consumers without an owner have one share together, since any user may pull from them.
        let of_user = self.of_owner(consumer.owner.as_ref()).open;
        let share =
            Share { what: "open messages", of_user, of_all: self.all.open, limit: OPEN_MAX };
        let left = share.user_limit().saturating_sub(of_user);
        PENDING_MIN.saturating_sub(pull.pending(now)).max(left as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_at_its_share_of_open_messages_is_slowed_and_others_are_not() {
        let room = |totals: &UsageTotals, owner: Option<&str>| {
            let mut consumer = Consumer::new(false, 1);
            (consumer.owner, consumer.pull) = (owner.map(User::from), Some(Box::default()));
            totals.room(&consumer, Timestamp(0))
        };
        let (mut totals, share) =
            (UsageTotals::default(), Usage { bytes: 1, open: 900_000, of_workers: 0 });
        totals.replace_part(Some(&"a".into()), Usage::default(), share);
        assert_eq!([Some("a"), Some("b"), None].map(|it| room(&totals, it)), [16, 90_000, 90_000]);
        totals.replace_part(Some(&"a".into()), share, Usage::default());
        assert_eq!(totals, UsageTotals::default());
    }
}
