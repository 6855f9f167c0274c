//! The fields of `atoll.v1.Kv` that set and report when keys expire.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_api::{Expiry, PutOp, Reply};
use atoll_base::{Code, Failure, Timestamp};
use atoll_client::Keyspace;

/// A put without a command id. It works in every cluster format.
pub(super) async fn put(keyspace: &Keyspace, op: PutOp, expiry: Expiry) -> Result<Reply, Failure> {
    if op.lease.is_some() {
        return Err(Failure::new(Code::InvalidArgument, "a TTL is provided with a lease"));
    }
    let done = match expiry {
        Expiry::After(ms) => keyspace.put_op_with_ttl(op, Duration::from_millis(ms)).await?,
        Expiry::At(Timestamp(ms)) => {
            keyspace.put_op_until(op, UNIX_EPOCH + Duration::from_millis(ms)).await?
        }
    };
    Ok(Reply::Put { revision: done.revision, previous: done.previous })
}

/// The field `expires_at_ms`.
pub(super) fn expires_at_ms(time: Option<SystemTime>) -> u64 {
    let since = time.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    since.map_or(0, |since| since.as_millis() as u64)
}
