//! An open loop: in each tick every leader gets one frame, with the same number of calls per shard.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use atoll_base::Rng;
use atoll_client::Keyspace;
use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::cluster::{KEYS_PER_SHARD, Shard, key};

#[derive(Clone, Copy)]
pub(super) enum Call {
    Get,
    Put,
}

/// The calls to one keyspace.
pub(super) struct Load<'a> {
    pub(super) keyspace: Keyspace,
    pub(super) shards: &'a [Shard],
    pub(super) call: Call,
    pub(super) value: &'a Bytes,
    /// Per shard and tick.
    pub(super) calls: u64,
}

impl Load<'_> {
    /// The number of calls in so many ticks.
    pub(super) fn count(&self, ticks: u32) -> f64 {
        self.shards.len() as f64 * self.calls as f64 * f64::from(ticks)
    }
}

/// Runs loads side by side, with the frames of a tick spread evenly. Falls behind rather than
/// have more than one tick's calls in flight. Fails if a call fails.
pub(super) async fn run(loads: &[Load<'_>], tick: Duration, ticks: u32) -> Result<()> {
    let mut frames = BTreeMap::<_, Vec<u64>>::new();
    for (at, load) in loads.iter().enumerate() {
        for shard in load.shards {
            frames.entry((shard.leader, at)).or_default().push(shard.first_key);
        }
    }
    ensure!(!frames.is_empty(), "the load has no shard");
    let calls_max = loads.iter().map(|load| load.count(1)).sum::<f64>() as usize;
    let (mut due, mut rng, mut calls) = (Instant::now(), Rng::new(1), JoinSet::new());
    for ((_, at), first_keys) in (0..ticks).flat_map(|_| &frames) {
        let load = &loads[*at];
        for first in (0..load.calls).flat_map(|_| first_keys) {
            let (keyspace, key) = (load.keyspace.clone(), key(first + rng.below(KEYS_PER_SHARD)));
            let (call, value) = (load.call, load.value.clone());
            calls.spawn(async move {
                match call {
                    Call::Get => keyspace.get(key).await.map(drop),
                    Call::Put => keyspace.put(key, value).await.map(drop),
                }
            });
        }
        due += tick / frames.len() as u32;
        sleep_until(due).await;
        while let Some(result) = calls.try_join_next() {
            result??;
        }
        while calls.len() > calls_max
            && let Some(result) = calls.join_next().await
        {
            result??;
        }
    }
    Ok(calls.join_all().await.into_iter().collect::<Result<(), _>>()?)
}
