//! The usage and the quotas of keyspaces, and the largest prefixes of one.

use std::sync::Arc;

use atoll_client::PrefixUsage;
use atoll_client::json::keyspace_usage_json;
use axum::extract::State;
use axum::response::Json;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::ApiError;
use super::escape::{escape, unescape};
use super::{ConsoleUser, Live};

#[derive(Deserialize)]
pub(super) struct PrefixRequest {
    keyspace: String,
    #[serde(default)]
    prefix: String,
}

pub(super) async fn keyspaces(
    State(live): State<Arc<Live>>,
    caller: ConsoleUser,
) -> Result<Json<Value>, ApiError> {
    let _permit = live.reads.acquire().await;
    let all = caller.usage().await?;
    Ok(Json(json!({ "rows": Vec::from_iter(all.iter().map(keyspace_usage_json)) })))
}

pub(super) async fn prefixes(
    State(live): State<Arc<Live>>,
    caller: ConsoleUser,
    Json(PrefixRequest { keyspace, prefix }): Json<PrefixRequest>,
) -> Result<Json<Value>, ApiError> {
    let _permit = live.reads.acquire().await;
    let found = caller.prefixes(&keyspace, unescape(&prefix)?).await?;
    let row = |PrefixUsage { prefix, keys, bytes, .. }: &PrefixUsage| {
        let prefix = escape(prefix);
        json!({ "prefix": prefix, "keys": keys, "bytes": bytes })
    };
    let rows = Vec::from_iter(found.largest.iter().map(row));
    Ok(Json(json!({ "rows": rows, "complete": found.is_complete })))
}
