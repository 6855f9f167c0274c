//! Bounds the memory of a shard's consumers, with a share for each user. Since format 6.
//!
//! The totals are updated when a batch is flushed, and replicas cut their batches differently. So
//! only the leader reads them, when it admits a command or answers a scan.

use std::collections::BTreeMap;

use atoll_api::pull_op::{Acks, PullOp, PullOptions};
use atoll_api::{Op, StreamOp};
use atoll_base::{Code, Failure, Feature, Retry, Timestamp};
use bytes::Bytes;

use super::consumer::Consumer;
use crate::limits::ITEM_BYTES;
use crate::shares::{Share, User};
use crate::state_machine::StateMachine;

/// The bytes of a shard's consumers and workers. Commands that are being logged, a merge or a
/// restore may leave it with more.
const BYTES_MAX: u64 = 64 << 20;
/// The open messages of a shard's pull consumers that have deliveries left. The others stay without
/// a client's action, so counting them could slow a consumer for ever.
const OPEN_MAX: u64 = 1_000_000;
/// A pull consumer may always have so many unacknowledged messages, so that it never stops.
const PENDING_MIN: usize = 16;

/// What some consumers have in memory.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Usage {
    pub(crate) bytes: u64,
    open: u64,
}

/// The usage of all consumers of a shard, and of those of each user.
#[derive(PartialEq, Eq, Default, Debug)]
pub(crate) struct UsageTotals {
    pub(crate) all: Usage,
    by_owner: BTreeMap<Option<User>, Usage>,
}

fn consumer_bytes(name: &Bytes, options: Option<&PullOptions>, workers: usize) -> u64 {
    let texts = options.iter().flat_map(|it| it.filters.iter().chain([&it.target, &it.metadata]));
    texts.chain([name]).map(|it| it.len() as u64).sum::<u64>() + ITEM_BYTES * (1 + workers as u64)
}

impl Usage {
    pub(crate) fn of(name: &Bytes, consumer: &Consumer) -> Self {
        let options = consumer.pull.as_ref().map(|it| &it.options);
        Self {
            bytes: consumer_bytes(name, options, consumer.members().len()),
            open: consumer.pull.as_ref().map_or(0, |it| it.waiting.len() as u64),
        }
    }

    fn replace_part(&mut self, old: Self, new: Self) {
        self.bytes = (self.bytes + new.bytes).saturating_sub(old.bytes);
        self.open = (self.open + new.open).saturating_sub(old.open);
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

    fn of_owner(&self, owner: Option<&User>) -> Usage {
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

impl StateMachine {
    /// Checks that there is room for the consumer or worker that a command adds.
    ///
    /// # Errors
    /// `Overloaded` beyond the shard's limit, or beyond the share of the consumer's owner.
    pub fn check_consumer_bytes(&self, op: &Op, user: Option<&User>) -> Result<(), Failure> {
        let (stream, name, options, worker) = match op {
            _ if !self.counters.rules.has(Feature::ResourceOwners) => return Ok(()),
            Op::Stream(StreamOp::Join(it)) => (&it.stream, &it.consumer, None, Some(it.worker)),
            Op::Stream(StreamOp::Pull {
                stream,
                op: PullOp::PutConsumer { name, options, .. },
            }) => (stream, name, Some(options), None),
            _ => return Ok(()),
        };
        let found = self.streams.live(stream).ok().and_then(|it| it.consumers.get(name));
        let joins = worker.is_some_and(|worker| found.is_none_or(|it| it.member(worker).is_none()));
        let workers = found.map_or(0, |it| it.members().len()) + usize::from(joins);
        let before = found.map_or(0, |it| it.counted.bytes);
        let added = consumer_bytes(name, options, workers).saturating_sub(before);
        let (shard, of_all) = (self.shard(), self.streams.usage.all.bytes);
        if let Some(user) = found.map_or(user, |it| it.owner.as_ref()) {
            let of_user = self.streams.usage.of_owner(Some(user)).bytes;
            let share = Share { what: "bytes of consumers", of_user, of_all, limit: BYTES_MAX };
            return share.check(added, user, shard);
        }
        if added == 0 || of_all + added <= BYTES_MAX {
            return Ok(());
        }
        let text = format!(
            "the consumers and workers of shard {shard} would have {} bytes, limit is {BYTES_MAX}",
            of_all + added
        );
        Err(Failure { retry: Retry::Never, ..Failure::new(Code::Overloaded, text) })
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
        let (mut totals, share) = (UsageTotals::default(), Usage { bytes: 1, open: 900_000 });
        totals.replace_part(Some(&"a".into()), Usage::default(), share);
        assert_eq!([Some("a"), Some("b"), None].map(|it| room(&totals, it)), [16, 90_000, 90_000]);
        totals.replace_part(Some(&"a".into()), share, Usage::default());
        assert_eq!(totals, UsageTotals::default());
    }
}
