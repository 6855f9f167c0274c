//! Lists locks with their holders, also those of etcd's clients.

use std::sync::Arc;

use atoll_client::json::add_owner;
use atoll_client::{Bytes, Failure, LeaseOwner, ListedLock, LockHolder, Mode};
use axum::extract::State;
use axum::response::Json;
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::checked::CheckedRange;
use super::error::ApiError;
use super::escape::escape;
use super::keys::{PAGE_ROWS, Selection};
use super::{ConsoleUser, Live};

/// A lock, with the key of its holder if it is one of etcd's.
type Row = (ListedLock, Option<Bytes>);

pub(super) async fn list(
    State(live): State<Arc<Live>>,
    caller: ConsoleUser,
    Json(selection): Json<Selection>,
) -> Result<Json<Value>, ApiError> {
    let range = caller.range(&selection.keyspace, selection.keys()?)?;
    let _permit = live.reads.acquire().await;
    let own = range.locks(PAGE_ROWS as u32 + 1).await?;
    let etcd = range.etcd_locks().await?;
    let mut locks: Vec<Row> = own.into_iter().map(|lock| (lock, None)).collect();
    // The keys of an earlier page's lock may sort after the first name of this page.
    let listed = etcd.locks.into_iter().filter(|it| it.lock.name >= range.start());
    locks.extend(listed.map(|it| (it.lock, Some(it.key))));
    locks.sort_by(|a, b| a.0.name.cmp(&b.0.name));
    let mut rows = Vec::new();
    for lock in locks.iter().take(PAGE_ROWS) {
        rows.push(row_json(&range, lock));
    }
    let next = locks.get(PAGE_ROWS).map(|(lock, _)| escape(&lock.name));
    let rows = try_join_all(rows).await?;
    Ok(Json(json!({ "rows": rows, "next": next, "complete": etcd.is_complete })))
}

async fn row_json(range: &CheckedRange, (lock, key): &Row) -> Result<Value, Failure> {
    let owners = range.lease_owners(key.as_ref().unwrap_or(&lock.name)).await?;
    let mut row = lock_json(lock, &owners);
    row["etcd"] = json!(key.is_some());
    Ok(row)
}

/// Sessions and tokens are strings: JavaScript keeps only 53 bits of a number.
fn lock_json(ListedLock { name, info, waiters }: &ListedLock, owners: &[LeaseOwner]) -> Value {
    let holder = |holder: &LockHolder| {
        let mode = match holder.mode {
            Mode::Exclusive => "exclusive".to_owned(),
            Mode::Shared => "shared".to_owned(),
            Mode::Permits(permits) => format!("permits: {permits}"),
        };
        let (session, token) = (holder.session.0.to_string(), holder.token.0.to_string());
        let mut object = json!({ "session": session, "token": token, "mode": mode });
        if let Some(owner) = owners.iter().find(|it| it.lease == holder.session) {
            add_owner(&mut object, owner);
        }
        object
    };
    json!({
        "name": escape(name),
        "holders": info.busy.holders.iter().map(holder).collect::<Vec<_>>(),
        "held": info.busy.held,
        "waiters": waiters.iter().map(|session| session.0.to_string()).collect::<Vec<_>>(),
        "waiting": info.busy.waiting,
        "value": info.leadership.as_ref().map(|leader| escape(&leader.value)),
        "limit": info.limit,
        "delay_ms": info.delay_ms,
    })
}
