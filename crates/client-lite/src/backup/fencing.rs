//! Makes restored keyspaces refuse the tokens of former holders of locks in other shards. Only
//! formats that accept such guards need this.
//!
//! A backup does not have the tokens that wrote each key, and they would be outdated. Instead, each
//! restored shard learns the smallest tokens that are still valid, as in a sweep of fencing marks.

use atoll_api::{KeyRange, MarkOp, Token, ValidTokens};
use atoll_backup_files::error::BackupError;
use atoll_base::Feature;
use atoll_cluster::{RequestBody, ResponseBody};

use super::transfer::{Backup, concurrently};
use crate::kv::keyspace::is_internal;
use crate::{KeyspaceId, KeyspaceInfo, LoadedKeyspace};

const REQUESTS_AT_ONCE: usize = 128;
/// Each restored shard needs a command for each range of locks.
const COMMANDS_MAX: usize = 100_000;

/// Call it when the hidden keyspaces are filled.
pub(super) async fn refuse_old_tokens(
    transfer: &Backup,
    loaded: &[LoadedKeyspace],
) -> Result<(), BackupError> {
    let client = &transfer.client;
    let mut all = client.keyspaces().await?;
    if client.catalog().format().has(Feature::OwnGuardsOnly) {
        return Ok(());
    }
    all.retain(|it| !it.keyspace.protocol.is_hashed());
    let is_restored = |info: &KeyspaceInfo| loaded.iter().any(|it| it.hidden == info.keyspace.name);
    let (restored, mut others): (Vec<_>, Vec<_>) = all.into_iter().partition(is_restored);
    others.retain(|info| {
        !is_internal(&info.keyspace.name) && loaded.iter().all(|it| it.name != info.keyspace.name)
    });
    let valid = valid_tokens(transfer, &restored, &others).await?;
    let shards: Vec<_> = restored.iter().flat_map(|it| &it.shards).map(|it| it.shard).collect();
    if shards.len() * valid.len() > COMMANDS_MAX {
        transfer.note("too many shards are restored to fence them: stop former holders of locks");
        return Ok(());
    }
    for (keyspace, valid) in valid {
        let raise = |shard| {
            let (client, op) = (client.clone(), MarkOp::Raise { keyspace, valid: valid.clone() });
            async move { Ok(client.change_marks(shard, op).await?) }
        };
        concurrently(REQUESTS_AT_ONCE, shards.iter().copied().map(raise).collect()).await?;
    }
    Ok(())
}

/// Asks the shards of locks. Leaves out those that never issued a token.
async fn valid_tokens(
    transfer: &Backup,
    restored: &[KeyspaceInfo],
    others: &[KeyspaceInfo],
) -> Result<Vec<(KeyspaceId, ValidTokens)>, BackupError> {
    // All shards of a restored keyspace begin with the same token, so the first speaks for all.
    let firsts =
        restored.iter().flat_map(|it| it.shards.first()).map(|it| (it, Some(KeyRange::ALL)));
    let mut requests = Vec::new();
    for (home, names) in firsts.chain(others.iter().flat_map(|it| &it.shards).map(|it| (it, None)))
    {
        let (transfer, keyspace, shard) = (transfer.clone(), home.keyspace, home.shard);
        requests.push(async move {
            let asked = transfer.client.ask_leader(shard, RequestBody::ValidTokens).await;
            let Ok(ResponseBody::ValidTokens(mut valid)) = asked else {
                // A keyspace that is unavailable must not keep another from being restored.
                transfer.note(format!(
                    "shard {shard} did not answer: stop former holders of its locks"
                ));
                return Ok(None);
            };
            valid.names = names.unwrap_or(valid.names);
            Ok((valid.minimum > Token(1)).then_some((keyspace, *valid)))
        });
    }
    Ok(concurrently(REQUESTS_AT_ONCE, requests).await?.into_iter().flatten().collect())
}
