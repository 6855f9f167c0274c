//! Reads the concurrent values of a key that together exceed the size of a message.
//!
//! Each response lists all versions, and has the value of one. A version's value never changes. So
//! once the values of all versions of a response are known, they are the result of that one read.

use std::collections::BTreeMap;

use atoll_api::VersionId;
use atoll_base::{Failure, ShardId};
use atoll_cluster::{LeaderlessOp, LeaderlessResponse, LeaderlessResult};
use bytes::Bytes;
use tokio::time::Instant;

use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Where, unexpected};

/// The bytes of a key that an error shows.
const SHOWN_BYTES_MAX: usize = 200;

impl Keyspace {
    /// Returns the response to `op`, which reads the versions of `key`.
    pub(super) async fn read_versions_singly(
        &self,
        dest: Where<'_>,
        op: &LeaderlessOp,
        key: &Bytes,
        deadline: Instant,
    ) -> Result<(ShardId, LeaderlessResponse), Failure> {
        let mut values = BTreeMap::<VersionId, Bytes>::new();
        let mut position = 0;
        loop {
            let read = LeaderlessOp::VersionValue { key: key.clone(), position: position as u32 };
            let response = self.request_once(dest, &read, deadline).await;
            let (shard, response) = response.map_err(|failure| with_key(failure, key))?;
            let mut versions = match response.result {
                LeaderlessResult::ExpiringVersions(all) => all,
                LeaderlessResult::Versions(all) => all.into_iter().map(|it| (it, None)).collect(),
                other => return Err(unexpected("a leaderless request", &other)),
            };
            values.retain(|id, _| versions.iter().any(|(it, _)| it.id == *id));
            values.extend(versions.get(position).map(|(it, _)| (it.id, it.value.clone())));
            if let Some(next) = versions.iter().position(|(it, _)| !values.contains_key(&it.id)) {
                position = next;
                continue;
            }
            for (version, _) in &mut versions {
                version.value = values.remove(&version.id).unwrap_or_default();
            }
            let result = match op {
                LeaderlessOp::ExpiringVersions { .. } => {
                    LeaderlessResult::ExpiringVersions(versions)
                }
                _ => LeaderlessResult::Versions(versions.into_iter().map(|it| it.0).collect()),
            };
            return Ok((shard, LeaderlessResponse { result, ..response }));
        }
    }
}

/// The caller may be a backup, whose user does not know which key was read.
fn with_key(mut failure: Failure, key: &[u8]) -> Failure {
    let shown = key[..key.len().min(SHOWN_BYTES_MAX)].escape_ascii();
    failure.message = format!("{}, in a read of the values of key \"{shown}\"", failure.message);
    failure
}
