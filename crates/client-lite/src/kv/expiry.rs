//! Keys with a time to live.
//!
//! The shard stores the time with the key.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_api::{Expiry, Op, PutOp};
use atoll_base::{Code, Failure, Timestamp};
use atoll_client_connection::clock::millis;
use bytes::Bytes;

use super::keyspace::{Keyspace, PutResponse};

impl Keyspace {
    /// Sets a key that is deleted after `ttl`, unless it is overwritten first.
    ///
    /// The time counts on the wall clocks of the nodes, through restarts and leader changes.
    ///
    /// # Errors
    /// As [`Keyspace::put`].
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
        self.put_expiring(op, Expiry::After(millis(ttl))).await
    }

    /// As [`Keyspace::put_op_with_ttl`], for a key that expires at `time`.
    ///
    /// # Errors
    /// As [`Keyspace::put_with_ttl`].
    pub async fn put_op_until(&self, op: PutOp, time: SystemTime) -> Result<PutResponse, Failure> {
        let at = Timestamp(millis(time.duration_since(UNIX_EPOCH).unwrap_or_default()));
        self.put_expiring(op, Expiry::At(at)).await
    }

    async fn put_expiring(&self, op: PutOp, expiry: Expiry) -> Result<PutResponse, Failure> {
        check_no_lease(&op)?;
        self.send_put(op.key.clone(), Op::ExpiringPut(op, expiry)).await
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
