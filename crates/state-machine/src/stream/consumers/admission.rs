//! The leader's check that a shard has memory for another consumer or worker. Since format 6.

use atoll_api::pull_op::PullOp;
use atoll_api::{Op, StreamOp};
use atoll_base::{Code, Failure, Feature, Retry};

use super::usage::consumer_bytes;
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
