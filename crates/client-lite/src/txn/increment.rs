//! Atomic additions to the numbers in strict keyspaces.

use std::pin::pin;

use atoll_api::increment::Increment;
use atoll_api::{Reply, TxnStep};
use atoll_base::Failure;
use bytes::Bytes;

use super::Txn;
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Where, unexpected};
use crate::rpc::group::{Request, Sent};
use crate::rpc::key_order::{Access, Turn};

impl Keyspace {
    /// Adds to the decimal number that is a key's value, and returns the new number. A missing key
    /// counts as 0. The shard does the addition, so concurrent callers never conflict.
    ///
    /// # Errors
    /// `PreconditionFailed` if the value is no whole number or the sum does not fit an `i64`;
    /// otherwise as [`Keyspace::put`]. To learn the outcome after a failure that may have happened,
    /// use [`Txn::increment`], whose failure has a ticket.
    pub async fn increment(&self, key: impl Into<Bytes>, amount: i64) -> Result<i64, Failure> {
        self.increment_with(Increment::new(key, amount)).await
    }

    /// As [`Keyspace::increment`], with a bound or a time to live.
    ///
    /// ```no_run
    /// # async fn example(limits: atoll_client_lite::Keyspace) -> Result<(), atoll_client_lite::Failure> {
    /// use atoll_client_lite::Increment;
    ///
    /// let call = Increment::new("calls/alice", 1).max(100).ttl(std::time::Duration::from_secs(60));
    /// match limits.increment_with(call).await {
    ///     Ok(number) => println!("call {number} of this minute"),
    ///     Err(failure) if Increment::is_out_of_bounds(&failure) => println!("too many calls"),
    ///     Err(failure) => return Err(failure),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Keyspace::increment`]; also `PreconditionFailed` at the bound.
    pub async fn increment_with(&self, increment: Increment) -> Result<i64, Failure> {
        match self.send_increment(increment).await? {
            Reply::Incremented { number, .. } => Ok(number),
            other => Err(unexpected("an increment", &other)),
        }
    }

    /// As [`Keyspace::increment_with`], and returns the whole reply.
    #[doc(hidden)]
    pub async fn send_increment(&self, increment: Increment) -> Result<Reply, Failure> {
        let key = increment.key.clone();
        let arguments = (&key, increment.amount, increment.min, increment.max, increment.ttl_ms);
        let access = Access::Increment(self.inner().key_order.hash_of(arguments));
        let op = self.guard(increment.into());
        let offer = |deadline| Some(self.offer(&key, Request::Command(op.clone()), deadline));
        let (mut turn, deadline) = self.turn(&key, Some(access), offer).await?;
        if let Some(Sent::Applied(applied)) = Turn::take_sent(&mut turn) {
            return Ok(applied.reply);
        }
        let dest = Where::Key { keyspace: self.target(), key: &key };
        let applied = Turn::run(turn.as_ref(), pin!(self.send_command(dest, op, deadline))).await;
        let reply = applied.map(|it| it.reply);
        let Some(turn) = turn else { return reply };
        let own = match reply {
            Ok(Reply::Incremented { revision, number, .. }) => Ok((revision, number)),
            Err(failure) if Increment::is_out_of_bounds(&failure) => Err(failure),
            other => return other,
        };
        let (revision, number) = turn.exchange(own, deadline).await?;
        Ok(Reply::Incremented { revision, key, number })
    }
}

impl Txn {
    /// Adds an increment. If it is refused, so is the transaction. Its result is that of a read of
    /// the key: see [`Increment::number_in`].
    #[must_use]
    pub fn increment(self, increment: Increment) -> Self {
        self.step(TxnStep::Increment(increment))
    }
}
