//! The client's session at one shard.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use atoll_api::{LeaseOp, LeaseReply, Op, PartKey, Reply};
use atoll_base::{Code, Failure, Happened, LeaseId};
use atoll_cluster::ResponseBody;
use bytes::Bytes;
use tokio::time::Instant;

use super::tracked_lease::{Moment, TrackedLease};
use super::tracked_session::{LockSession, SessionKey};
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Where, unexpected};

/// Returns the client's session for the shard of `key`, and creates one if none is alive.
pub(crate) async fn lock_session(
    keyspace: &Keyspace,
    key: &Bytes,
    (ttl, lock_delay): (Duration, Duration),
    deadline: Instant,
) -> Result<Arc<LockSession>, Failure> {
    let id = keyspace.inner().keyspace_id(&keyspace.name, deadline).await?;
    let home = PartKey { keyspace: id, key: key.clone() };
    let shard = keyspace.inner().locate(Where::Owner(&home), deadline).await?.shard;
    let session_key = SessionKey { shard, ttl, lock_delay };
    let lease_keeper = keyspace.client.lease_keeper();
    if let Some(found) = lease_keeper.lock_session(&session_key) {
        return Ok(found);
    }
    let granting = lease_keeper.granting(&session_key);
    let _one = granting.lock().await;
    if let Some(found) = lease_keeper.lock_session(&session_key) {
        return Ok(found);
    }
    let tracked_lease = grant(keyspace, home.clone(), None, (ttl, lock_delay), deadline).await?;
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

/// Grants a lease of a shard.
async fn grant(
    keyspace: &Keyspace,
    home: PartKey,
    id: Option<LeaseId>,
    (ttl, lock_delay): (Duration, Duration),
    deadline: Instant,
) -> Result<TrackedLease, Failure> {
    let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    let op = LeaseOp::Grant { id, ttl_ms: millis(ttl), lock_delay_ms: millis(lock_delay) };
    let sent = Moment::now();
    let applied = keyspace.inner().command(Where::Owner(&home), Op::Lease(op), deadline).await?;
    let (id, ttl) = match applied.reply {
        Reply::Lease(LeaseReply::Granted { id, ttl_ms }) => (id, Duration::from_millis(ttl_ms)),
        other => return Err(unexpected("the grant of a lease", &ResponseBody::Command(other))),
    };
    track(keyspace, home, (id, ttl), sent, deadline).await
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
        return Ok(TrackedLease::new(home, id, ttl, sent));
    }
    // The grant took a third of the TTL or more, so renew before relying on the lease.
    let sent = Moment::now();
    let kept = keyspace.inner().keep_alive(&home, vec![id], deadline).await?;
    if kept.iter().all(|kept| kept.ttl.is_some()) {
        return Ok(TrackedLease::new(home, id, ttl, sent));
    }
    let text = format!("lease {id} of {ttl:?} expired before its grant was received");
    Err(Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No))
}
