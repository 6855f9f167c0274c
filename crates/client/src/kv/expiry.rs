//! Keys with a time to live.
//!
//! The shard stores the time with the key. Before format 3 it can't, and the key is attached to a
//! lease that is never renewed. Leases per shard are limited, so puts with the same TTL share a
//! lease for a short window, which is added to the lease's TTL.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_api::refusal::Refusal;
use atoll_api::{Expiry, Op, PutOp};
use atoll_base::{Code, Failure, Happened, LeaseId, Timestamp};
use bytes::Bytes;
use tokio::time::Instant;

use super::keyspace::{Keyspace, PutResponse};
use crate::rpc::call::Where;
use crate::rpc::clock::millis;
use crate::rpc::map::SharedLease;

/// A lease is shared for a twentieth of the TTL, and at most this long.
const WINDOW_MAX: Duration = Duration::from_secs(60);
/// Bytes of pairs on one lease, far below a shard's limits: they are deleted by one log entry.
const LEASE_BYTES_MAX: usize = 4 << 20;
/// Minimum size charged per pair, which bounds the number of keys on a lease.
const PAIR_BYTES_MIN: usize = 1 << 10;
/// Maximum number of shared leases cached per shard.
const SHARED_MAX: usize = 256;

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
    /// # async fn example(client: atoll_client::Client) -> Result<(), atoll_client::Failure> {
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
        let op = PutOp { lease: None, ..op };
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

    async fn put_on_lease(&self, op: PutOp, ttl: Duration) -> Result<PutResponse, Failure> {
        let lease = Some(self.shared_lease(&op, ttl, None).await?);
        match self.put_with(PutOp { lease, ..op.clone() }).await {
            // The lease was revoked, or the put was delayed beyond its end.
            Err(failure) if failure.code == Code::NotFound => {
                let again = async {
                    let lease = Some(self.shared_lease(&op, ttl, lease).await?);
                    self.put_with(PutOp { lease, ..op }).await
                };
                // If it is the keyspace that is gone, the first put may have been applied.
                again.await.map_err(|it| {
                    if it.happened == Happened::No {
                        it.with_happened(failure.happened)
                    } else {
                        it
                    }
                })
            }
            result => result,
        }
    }

    /// A lease other than `ended` that lasts at least `ttl` from now.
    async fn shared_lease(
        &self,
        op: &PutOp,
        ttl: Duration,
        ended: Option<LeaseId>,
    ) -> Result<LeaseId, Failure> {
        let deadline = self.deadline();
        let home = self.part_key(&op.key).await?;
        let route = self.inner().locate(Where::Owner(&home), deadline).await?;
        let bytes = (op.key.len() + op.value.len()).max(PAIR_BYTES_MIN);
        let now = Instant::now();
        if let Some(lease) = route.state.ttl_leases.lock().get_mut(&ttl)
            && Some(lease.id) != ended
            && lease.epoch == route.epoch
            && now < lease.window_end
            && lease.bytes + bytes <= LEASE_BYTES_MAX
        {
            lease.bytes += bytes;
            return Ok(lease.id);
        }
        let window = (ttl / 20).min(WINDOW_MAX);
        let times = (ttl.saturating_add(window), Duration::ZERO);
        let (id, _) = self.grant_at(&home, None, times, deadline).await?;
        let mut shared = route.state.ttl_leases.lock();
        shared.retain(|_, lease| now < lease.window_end);
        if shared.len() < SHARED_MAX {
            shared.insert(
                ttl,
                SharedLease { id, epoch: route.epoch, window_end: now + window, bytes },
            );
        }
        Ok(id)
    }
}
