//! The client's session at one shard.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use atoll_api::PartKey;
use atoll_base::{Code, Failure, Happened, LeaseId};
use bytes::Bytes;
use tokio::time::Instant;

use super::tracked_lease::{Moment, TrackedLease};
use super::tracked_session::{LockSession, SessionKey};
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::Where;

/// Returns the client's session for the shard of `key`, and creates one if none is alive.
pub(crate) async fn lock_session(
    keyspace: &Keyspace,
    key: &Bytes,
    (ttl, lock_delay): (Duration, Duration),
    deadline: Instant,
) -> Result<Arc<LockSession>, Failure> {
    let id = match keyspace.bound_id {
        Some(_) => keyspace.id().await?,
        None => keyspace.inner().keyspace_id(&keyspace.name, deadline).await?,
    };
    let home = PartKey { keyspace: id, key: key.clone() };
    let shard = keyspace.inner().locate(Where::Owner(&home), deadline).await?.shard;
    let session_key = SessionKey { shard, ttl, lock_delay };
    let lease_keeper = keyspace.client.lease_keeper();
    if let Some(found) = lease_keeper.lock_session(&session_key, &keyspace.name) {
        return Ok(found);
    }
    let granting = lease_keeper.granting(&session_key);
    let _one = granting.lock().await;
    if let Some(found) = lease_keeper.lock_session(&session_key, &keyspace.name) {
        return Ok(found);
    }
    let sent = Moment::now();
    let granted = keyspace.grant_at(&home, None, (ttl, lock_delay), deadline).await?;
    let tracked_lease = track(keyspace, home.clone(), granted, sent, deadline).await?;
    if keyspace.inner().locate(Where::Owner(&home), deadline).await?.shard != shard {
        // A split or merge meanwhile: the lease may not be in `shard`. It holds nothing and
        // expires.
        return Box::pin(lock_session(keyspace, key, (ttl, lock_delay), deadline)).await;
    }
    let (requests, idle_rounds) = (AtomicU64::new(1), AtomicU32::new(0));
    let lock_session =
        Arc::new(LockSession { tracked_lease: Arc::new(tracked_lease), requests, idle_rounds });
    lease_keeper.begin(session_key, Arc::clone(&lock_session));
    Ok(lock_session)
}

/// Starts to track a lease whose grant was sent at `sent`.
pub(super) async fn track(
    keyspace: &Keyspace,
    home: PartKey,
    (id, ttl): (LeaseId, Duration),
    sent: Moment,
    deadline: Instant,
) -> Result<TrackedLease, Failure> {
    if sent.elapsed() < ttl / 3 {
        return Ok(TrackedLease::new(Arc::clone(&keyspace.name), home, id, ttl, sent));
    }
    // The grant took a third of the TTL or more, so renew before relying on the lease.
    let sent = Moment::now();
    let kept = keyspace.inner().keep_alive(&home, vec![id], deadline).await?;
    if kept.iter().all(|kept| kept.ttl.is_some()) {
        return Ok(TrackedLease::new(Arc::clone(&keyspace.name), home, id, ttl, sent));
    }
    let text = format!("lease {id} of {ttl:?} expired before its grant was received");
    Err(Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No))
}
