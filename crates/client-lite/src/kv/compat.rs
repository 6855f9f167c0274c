//! Keys with a time to live, in a cluster without `Feature::ExpiryTimes`. This module can go once
//! every supported format has that feature.
//!
//! The key is attached to a lease that is never renewed. Leases per shard are limited, so puts with
//! the same TTL share a lease for a short window, which is added to the lease's TTL.

use std::time::Duration;

use atoll_api::PutOp;
use atoll_base::{Code, Failure, Happened, LeaseId};
use tokio::time::Instant;

use super::keyspace::{Keyspace, PutResponse};
use crate::rpc::call::Where;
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
    pub(super) async fn put_on_lease(
        &self,
        op: PutOp,
        ttl: Duration,
    ) -> Result<PutResponse, Failure> {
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
