//! What all services read from a request, and the statuses with which they refuse it.

use std::time::Duration;

use atoll_api::KeyEnd;
use atoll_api::refusal::Refusal;
use atoll_base::{Code, Failure};
use atoll_client::{Bytes, Client, Guard, Keys, Keyspace, KeyspaceId, Token};
use atoll_gateway::deadline::request_timeout;
use atoll_wire::v1 as pb;
use tonic::{Request, Status};

/// Upper bound on a caller's timeout.
pub(super) const TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// Bounds of the part of a caller's timeout that is left for sending it an error.
const RESPONSE_TIME_MIN: Duration = Duration::from_millis(40);
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(500);

/// Opens a request's keyspace with the caller's timeout.
pub(super) fn keyspace_of<T>(client: &Client, request: &Request<T>, name: &str) -> Keyspace {
    let name = if name.is_empty() { "default" } else { name };
    let keyspace = client.keyspace(name);
    match time_to_serve(request) {
        Some(timeout) => keyspace.with_timeout(timeout),
        None => keyspace,
    }
}

/// Less than the caller's timeout, so that it still learns whether its request took effect.
pub(super) fn time_to_serve<T>(request: &Request<T>) -> Option<Duration> {
    let timeout = request_timeout(request)?;
    let reserved = (timeout / 10).clamp(RESPONSE_TIME_MIN, RESPONSE_TIME_MAX).min(timeout / 4);
    Some((timeout - reserved).min(TIMEOUT_MAX))
}

pub(super) async fn guards_of(
    keyspace: &Keyspace,
    wire: Vec<pb::Guard>,
) -> Result<Vec<Guard>, Failure> {
    let mut guards = Vec::new();
    for guard in wire {
        let id = match (guard.keyspace_id, guard.keyspace.as_str()) {
            (0, "") => keyspace.id().await?,
            (0, name) => keyspace.client().keyspace(name).id().await?,
            (id, "") => KeyspaceId(id),
            (id, name) => {
                if keyspace.client().keyspace(name).known_id() != Some(KeyspaceId(id)) {
                    Box::pin(confirm_name(keyspace, &guard)).await?;
                }
                KeyspaceId(id)
            }
        };
        let (lock, token) = (guard.lock, Token(guard.token));
        guards.push(Guard { keyspace: id, lock, token });
    }
    Ok(guards)
}

/// Fails unless the guard's keyspace still has its name. This node's copy of the catalog may be
/// older than the lock, so it reads the newest one.
async fn confirm_name(keyspace: &Keyspace, guard: &pb::Guard) -> Result<(), Failure> {
    let catalog = keyspace.client().newest_catalog().await?;
    let id = KeyspaceId(guard.keyspace_id);
    match catalog.keyspace_name(id) {
        Some(name) if name == guard.keyspace => Ok(()),
        None if !catalog.has_dropped(id) => {
            let text = "guard refused: keyspace and keyspace_id differ";
            Err(Failure::new(Code::InvalidArgument, text))
        }
        _ => {
            let lock = guard.lock.escape_ascii();
            let details = &format!("{lock}, its keyspace was renamed, dropped or replaced");
            Err(Refusal::LockLost { details }.into())
        }
    }
}

pub(super) fn keys_of(start: Bytes, end: KeyEnd) -> Keys {
    match end {
        KeyEnd::Single => Keys::one(start),
        KeyEnd::Until(end) => Keys::between(start, end),
        KeyEnd::ToEnd => Keys::from(start),
    }
}

pub(super) fn refused(failure: Failure) -> Status {
    atoll_transport::status::to_status(&failure)
}

pub(super) fn invalid(text: impl Into<String>) -> Status {
    refused(Failure::new(Code::InvalidArgument, text))
}

/// The error for a response of the wrong kind.
pub(super) fn mismatch() -> Status {
    invalid("the request's id belongs to an earlier request of another kind")
}
