//! Slow requests, hot keys, clients and events, from the service `Diagnostics`.

use std::sync::Arc;

use atoll_client::diagnostics::to_json;
use atoll_wire::v1 as pb;
use axum::extract::State;
use axum::response::Json;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::ApiError;
use super::escape::escape;
use super::{ConsoleUser, Live};

/// Rows of each table. The page shows fewer of some.
const ROWS_MAX: u32 = 200;

#[derive(Deserialize)]
pub(super) struct Connection {
    node: u64,
    connection: u64,
}

pub(super) async fn list(
    State(live): State<Arc<Live>>,
    caller: ConsoleUser,
) -> Result<Json<Value>, ApiError> {
    let _permit = live.reads.acquire().await;
    let (slow, clients, hot_keys, events) = (true, true, true, true);
    let request = pb::InspectRequest {
        slow,
        clients,
        hot_keys,
        events,
        limit: ROWS_MAX,
        ..Default::default()
    };
    Ok(Json(to_json(&caller.inspect(request).await?, escape)))
}

pub(super) async fn close(
    caller: ConsoleUser,
    Json(Connection { node, connection }): Json<Connection>,
) -> Result<Json<Value>, ApiError> {
    caller.close_client(node, connection).await?;
    Ok(Json(json!({})))
}
