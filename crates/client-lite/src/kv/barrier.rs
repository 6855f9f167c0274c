//! Finds the revisions that show a range over several shards at one moment.
//!
//! A [`Barrier`] pauses writes for a round trip. So the node that leads the first shard runs it, however
//! slow or distant the client is. That node runs one barrier at a time over the same shards, and the
//! requests that have waited for its keys share the result.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::{KeyRange, PartKey};
use atoll_base::{Code, Failure, Happened, KeyspaceId, ShardId};
use atoll_client_connection::ids::random;
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::barrier::{Barrier, Request, Step, Target};
use atoll_cluster::call::Call;
use atoll_cluster::pause::PAUSE_MAX;
use atoll_cluster::{RequestBody, ResponseBody};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::client::Client;
use crate::rpc::barriers::{Queue, Revisions};
use crate::rpc::call::{Inner, Where, unexpected};

impl Client {
    /// Serves a client's [`RequestBody::Barrier`] on a node. `shard` selects the keyspace.
    #[doc(hidden)]
    pub fn run_barrier(
        &self,
        shard: ShardId,
        range: KeyRange,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<ResponseBody, Failure>> {
        Box::pin(async move {
            if range.is_empty() {
                return Ok(ResponseBody::Barrier(Vec::new()));
            }
            let (inner, deadline) = (self.inner(), Instant::now() + timeout);
            let keyspace = inner.locate(Where::Shard(shard), deadline).await?.keyspace;
            inner.share_barrier(keyspace, &range, deadline).await.map(ResponseBody::Barrier)
        })
    }
}

impl Inner {
    /// The revisions of the range at one moment during this call. Needs cluster format 8.
    pub(super) async fn revisions_now(
        self: &Arc<Self>,
        keyspace: KeyspaceId,
        range: &KeyRange,
        deadline: Instant,
    ) -> Result<Revisions, Failure> {
        let first = PartKey { keyspace, key: range.start.clone() };
        let mut call = Call::read();
        loop {
            let route = self.locate(Where::Part(&first), deadline).await?;
            if self.own_node == Some(route.node) {
                return self.share_barrier(keyspace, range, deadline).await;
            }
            let body = RequestBody::Barrier { range: range.clone() };
            match self.attempt(&route, body, deadline).await {
                Ok(ResponseBody::Barrier(revisions)) => return Ok(revisions),
                Ok(other) => return Err(unexpected("a barrier", &other)),
                Err(failure) => self.after(failure, &mut call, &route, deadline).await?,
            }
        }
    }

    /// Runs barriers until one succeeds, or takes the result of one that began after this call.
    async fn share_barrier(
        self: &Arc<Self>,
        keyspace: KeyspaceId,
        range: &KeyRange,
        deadline: Instant,
    ) -> Result<Revisions, Failure> {
        let asked_at = Instant::now();
        let mut cause = "the request has waited for earlier scans of these shards".to_owned();
        loop {
            let queue = self.queue_of(keyspace, range, deadline).await?;
            let Ok(mut last) = timeout_at(deadline, queue.lock_owned()).await else { break };
            if let Some(revisions) = last.found_since(asked_at, range) {
                return Ok(revisions);
            }
            if let Some(until) = last.rests_until() {
                sleep_until(until.min(deadline)).await;
            }
            if Instant::now() >= deadline {
                break;
            }
            // In a task of its own, so that the leaders are resumed even if the caller is cancelled.
            let (inner, range) = (Arc::clone(self), range.clone());
            let barrier = self.runtime.spawn(async move {
                let began = Instant::now();
                let result = inner.try_barrier(keyspace, &range, last.pause(), deadline).await;
                last.record(began, &result);
                result
            });
            let closed = |_| Err(Failure::new(Code::ShuttingDown, "the client was closed"));
            cause = match barrier.await.unwrap_or_else(closed) {
                Ok(revisions) => return Ok(revisions),
                Err(failure) if failure.code == Code::StaleEpoch => {
                    // A failed refresh is not fatal: the next barrier may still succeed.
                    let _ = self.refresh_map(deadline.min(Instant::now() + PAUSE_MAX)).await;
                    failure.message
                }
                Err(failure) if failure.code == Code::Conflict => failure.message,
                // A barrier changes no data, whatever has become of its last request.
                Err(failure) => return Err(failure.with_happened(Happened::No)),
            };
        }
        let text = format!("the scan has found no common moment of its shards in time: {cause}");
        Err(Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No))
    }

    async fn queue_of(
        &self,
        keyspace: KeyspaceId,
        range: &KeyRange,
        deadline: Instant,
    ) -> Result<Queue, Failure> {
        // This fails if the keyspace is gone, and waits until the map knows a new one.
        let first = PartKey { keyspace, key: range.start.clone() };
        let first = self.locate(Where::Owner(&first), deadline).await?.shard;
        let map = self.map.load();
        let last = map.catalog.shards_in(keyspace, &range.start, range.end.as_deref()).last();
        Ok(self.barriers.queue((first, last.map_or(first, |it| it.shard))))
    }

    async fn try_barrier(
        &self,
        keyspace: KeyspaceId,
        range: &KeyRange,
        time: Duration,
        deadline: Instant,
    ) -> Result<Revisions, Failure> {
        let map = self.map.load_full();
        let shards = map.catalog.shards_in(keyspace, &range.start, range.end.as_deref());
        let ranges: Vec<_> = shards.filter_map(|it| range.intersection(&it.range())).collect();
        if !are_adjacent(&ranges, range) {
            return Err(atoll_cluster::call::moved());
        }
        let parts = ranges.iter().map(|it| (keyspace, it.clone())).collect();
        let mut barrier = Barrier::new(random(), parts, time);
        let shard_of = |it: &PartKey| Some(map.catalog.shard_of(it.keyspace, &it.key)?.shard);
        loop {
            let requests = match barrier.next_step(shard_of) {
                Step::Send(requests) => requests,
                Step::End(revisions) => return Ok(ranges.into_iter().zip(revisions?).collect()),
            };
            let calls = requests.into_iter().map(|Request { number, to, body }| async move {
                let dest = match &to {
                    Target::Key(key) => Where::Part(key),
                    Target::Shard(shard) => Where::Shard(*shard),
                };
                (number, self.read(dest, body, deadline).await)
            });
            for (number, result) in join_all(calls).await {
                barrier.on_response(number, result);
            }
        }
    }
}

/// Whether the parts leave out no key of the range.
fn are_adjacent(parts: &[KeyRange], range: &KeyRange) -> bool {
    let starts = parts.iter().map(|it| Some(&it.start)).chain([range.end.as_ref()]);
    let ends = [Some(&range.start)].into_iter().chain(parts.iter().map(|it| it.end.as_ref()));
    starts.eq(ends)
}
