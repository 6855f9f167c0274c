//! The leader's check that a shard has memory for another consumer or worker. Since format 6.

use atoll_api::pull_op::PullOp;
use atoll_api::{JoinOp, Op, StreamOp};
use atoll_base::{Code, Failure, Feature, Retry};

use super::consumer::Consumer;
use super::usage::{OPEN_MAX, PENDING_MIN, consumer_bytes, messages_of_workers};
use crate::shares::{Share, User};
use crate::state_machine::StateMachine;

/// The bytes of a shard's consumers and workers. Commands that are being logged, a merge or a
/// restore may leave it with more.
const BYTES_MAX: u64 = 64 << 20;

impl StateMachine {
    /// Checks that there is room for the consumer or worker that a command adds.
    ///
    /// # Errors
    /// `Overloaded` beyond the shard's limit, or beyond the share of the consumer's owner.
    pub fn check_consumer_bytes(&self, op: &Op, user: Option<&User>) -> Result<(), Failure> {
        let user = crate::shares::with_share(user);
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
        if let Op::Stream(StreamOp::Join(join)) = op {
            self.check_prefetch(join, found, user)?;
        }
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
        Err(Failure::new(Code::Overloaded, text).with_retry(Retry::Never))
    }

    /// Checks that the consumer's owner has room for the messages that a worker may get.
    fn check_prefetch(
        &self,
        join: &JoinOp,
        found: Option<&Consumer>,
        user: Option<&User>,
    ) -> Result<(), Failure> {
        let Some(owner) = found.map_or(user, |it| it.owner.as_ref()) else { return Ok(()) };
        let replaced = found.and_then(|it| it.member(join.worker)).map_or(0, |it| it.prefetch);
        let of_others = found.map_or(0, |it| it.prefetch).saturating_sub(replaced);
        let wanted = messages_of_workers(0, of_others.saturating_add(join.prefetch));
        if found.is_some() && wanted <= PENDING_MIN as u64 {
            return Ok(());
        }
        let usage = &self.streams.usage;
        let share = Share {
            what: "messages that workers hold or may prefetch",
            of_user: usage.of_owner(Some(owner)).of_workers,
            // Consumers without an owner are never refused, so they must not fill the limit.
            of_all: usage.all.of_workers - usage.of_owner(None).of_workers,
            limit: OPEN_MAX,
        };
        let added = wanted.saturating_sub(found.map_or(0, |it| it.counted.of_workers));
        share.check(added, owner, self.shard())
    }
}
