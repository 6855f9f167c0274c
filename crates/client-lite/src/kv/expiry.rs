//! Keys with a time to live.
//!
//! The shard stores the time with the key. If the cluster's format is too old for that, `compat`
//! attaches the key to a lease.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_api::refusal::Refusal;
use atoll_api::{Expiry, Op, PutOp};
use atoll_base::{Code, Failure, Happened, Timestamp};
use atoll_client_connection::clock::millis;
use bytes::Bytes;

use super::keyspace::{Keyspace, PutResponse};

impl Keyspace {
    /// Sets a key that is deleted after `ttl`, unless it is overwritten first.
    ///
    /// The time counts on the wall clocks of the nodes, through restarts and leader changes. In a
    /// cluster of format 1 or 2 it is a lower bound: it is raised to at least 2 s, may be up to 5 %
    /// longer, and restarts when the shard's leader changes.
    ///
    /// # Errors
    /// As [`Keyspace::put`]; `PreconditionFailed` in a leaderless keyspace before format 3.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// let hour = std::time::Duration::from_secs(3600);
    /// client.keyspace("sessions").put_with_ttl("s1", "alice", hour).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<PutResponse, Failure> {
        let op = PutOp { key: key.into(), value: value.into(), ..PutOp::default() };
        self.put_op_with_ttl(op, ttl).await
    }

    /// As [`Keyspace::put_with_ttl`], with the options of [`Keyspace::put_with`] except `lease`.
    ///
    /// # Errors
    /// As [`Keyspace::put_with_ttl`].
    pub async fn put_op_with_ttl(&self, op: PutOp, ttl: Duration) -> Result<PutResponse, Failure> {
        self.put_expiring(op, Expiry::After(millis(ttl)), ttl).await
    }

    /// As [`Keyspace::put_op_with_ttl`], for a key that expires at `time`. Before format 3 it
    /// lives at least 2 s, and up to an eighth longer than requested.
    ///
    /// # Errors
    /// As [`Keyspace::put_with_ttl`].
    pub async fn put_op_until(&self, op: PutOp, time: SystemTime) -> Result<PutResponse, Failure> {
        let at = Timestamp(millis(time.duration_since(UNIX_EPOCH).unwrap_or_default()));
        // Rounded up by at most a sixteenth, so that keys with different times share leases.
        let seconds = time.duration_since(SystemTime::now()).unwrap_or_default().as_secs() + 1;
        let seconds = seconds.next_multiple_of(1 << seconds.ilog2().saturating_sub(4));
        self.put_expiring(op, Expiry::At(at), Duration::from_secs(seconds)).await
    }

    /// Stores `expiry`, or uses a lease of `ttl` if the cluster's format is too old for that.
    async fn put_expiring(
        &self,
        op: PutOp,
        expiry: Expiry,
        ttl: Duration,
    ) -> Result<PutResponse, Failure> {
        check_no_lease(&op)?;
        match self.send_put(op.key.clone(), Op::ExpiringPut(op.clone(), expiry)).await {
            // Also from a node that has not seen the upgrade yet.
            Err(failure)
                if matches!(Refusal::of(&failure), Some(Refusal::ExpiryNeedsUpgrade { .. }))
                    && failure.happened == Happened::No
                    && !self.protocol().await?.is_hashed() =>
            {
                self.put_on_lease(op, ttl).await
            }
            result => result,
        }
    }
}

/// Checks a put with an expiry time.
pub(crate) fn check_no_lease(op: &PutOp) -> Result<(), Failure> {
    if op.lease.is_some() {
        let text = "put refused: a key has an expiry time or a lease, not both";
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    Ok(())
}
