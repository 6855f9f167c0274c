//! A worker joins and leaves the consumers of its streams.

use std::time::Duration;

use atoll_api::{JoinOp, LeaseOp, LeaseReply, StreamOp};
use atoll_base::{Code, Failure, Feature, Happened, LeaseId};
use atoll_client_connection::clock::millis;
use atoll_client_connection::link::BoxFuture;
use futures_util::future::join_all;

use super::part::Member;
use super::{FetchOptions, Fetcher, Queue, now_ms};
use crate::rpc::call::unexpected;
use crate::stream::Stream;

impl Fetcher {
    /// Whether the worker has yet to make its first call.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.queues.iter().all(|it| it.members.is_empty())
    }

    /// The leases in ordinary streams, on which a gateway must check its caller's right. The keyspace
    /// of partitions has only the leases of their workers.
    pub fn leases(&self) -> impl Iterator<Item = (&Stream, LeaseId)> {
        let ordinary = self.queues.iter().filter(|it| it.record.is_none());
        let all =
            ordinary.flat_map(|queue| queue.members.iter().map(|it| (&queue.stream, it.lease)));
        all.filter(|(_, lease)| lease.0 > 0)
    }

    /// Joins all streams, or none.
    ///
    /// # Errors
    /// As [`ConsumerBuilder::start`](crate::ConsumerBuilder::start).
    pub fn join(&mut self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let joins = self.queues.iter_mut().map(|it| it.join(&self.options, None));
            let joined = join_all(joins).await.into_iter().try_for_each(|it| it.map(drop));
            if joined.is_err() {
                // If that fails too, the leases expire.
                let _ = self.leave().await;
            }
            joined
        })
    }

    /// Gives all messages back without a failure, and revokes the leases.
    ///
    /// # Errors
    /// As [`Keyspace::put`](crate::Keyspace::put). The leases then expire.
    pub fn leave(&mut self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let leaves = self.queues.iter_mut().map(async |queue| {
                // This client's copy of the catalog may be outdated.
                if queue.parts.len() != queue.members.len()
                    && let Some(record) = queue.stream.confirmed().await
                {
                    queue.parts = queue.stream.all(&record);
                }
                // The members of a stream that was replaced have gone with it.
                let is_same = queue.parts.len() == queue.members.len();
                let members = queue
                    .parts
                    .iter()
                    .zip(&queue.members)
                    .filter(|(_, it)| is_same && it.lease.0 > 0);
                join_all(members.map(|(part, it)| leave_part(part, *it, &self.options))).await
            });
            join_all(leaves).await.into_iter().flatten().collect()
        })
    }
}

impl Queue {
    /// Whether the worker is a member in each part of the stream that has this name now.
    pub(super) fn is_joined(&self) -> bool {
        let keyspace = self.stream.known().map(|it| it.keyspace);
        keyspace == self.record.as_ref().map(|it| it.keyspace)
            && self.parts.len() == self.members.len()
            && self.members.iter().all(|it| it.is_joined)
    }

    /// Joins the parts in which the worker is no member, and returns whether there were any. With
    /// `timeout`, no single request takes longer.
    pub(super) async fn join(
        &mut self,
        options: &FetchOptions,
        timeout: Option<Duration>,
    ) -> Result<bool, Failure> {
        let keyspace = self.stream.keyspace.clone();
        let keyspace = timeout.map_or(keyspace.clone(), |it| keyspace.with_timeout(it));
        let stream = keyspace.stream(self.stream.name.clone());
        let record = stream.confirmed().await;
        let is_replaced = self
            .record
            .as_ref()
            .is_some_and(|old| record.as_ref().is_none_or(|new| new.keyspace != old.keyspace));
        self.parts = self.stream.parts(record.as_ref());
        self.record = record;
        if is_replaced || self.members.len() != self.parts.len() {
            self.members = vec![Member::default(); self.parts.len()];
        }
        if self.members.iter().all(|it| it.is_joined) {
            return Ok(false);
        }
        stream.check_position(&options.position).await?;
        options.position.check(self.record.as_ref().map_or(0, |it| it.count), options.from)?;
        let has_partitions = self.record.is_some();
        let parts = (0..).zip(self.parts.iter_mut().zip(&mut self.members));
        let joins = parts.filter(|(_, (_, it))| !it.is_joined).map(async |(at, (part, member))| {
            let keyspace =
                timeout.map_or(part.keyspace.clone(), |it| part.keyspace.clone().with_timeout(it));
            let from = options.position.next_in(has_partitions.then_some(at)).or(options.from);
            let join = async |it: Stream| join_part(&it, from, options).await;
            let (bound, joined) = keyspace.stream(part.name.clone()).in_one_keyspace(join).await?;
            // The tokens of its deliveries mean other messages in a later keyspace of this name.
            *part = bound.keyspace.bound_id.map_or(part.clone(), |id| part.bound_to(id));
            *member = joined;
            Ok(())
        });
        let joined: Result<(), Failure> = join_all(joins).await.into_iter().collect();
        joined.map(|()| true).map_err(|failure| match has_partitions {
            true => self.stream.without_partitions(failure),
            false => failure,
        })
    }
}

async fn join_part(
    part: &Stream,
    from: Option<u64>,
    options: &FetchOptions,
) -> Result<Member, Failure> {
    let grant = LeaseOp::Grant { id: None, ttl_ms: millis(options.ttl), lock_delay_ms: 0 };
    let renewed_at = now_ms();
    let member = match part.keyspace.lease_command(&part.home(), grant).await? {
        LeaseReply::Granted { id, .. } => Member { renewed_at, ..Member::new(id) },
        other => return Err(unexpected("a grant", &other)),
    };
    // Until the cluster is upgraded, the shard applies a runner's options too.
    let is_runner = options.runner.is_some() && part.has_feature(Feature::WorkerOptions);
    let join = StreamOp::Join(JoinOp {
        stream: part.name.clone(),
        consumer: options.consumer.clone(),
        worker: member.worker(),
        prefetch: options.concurrency,
        from,
        by_key: options.by_key,
        tries: options.tries,
        hold_ms: options.hold_ms,
        reports: true,
        may_lapse: true,
        is_runner,
    });
    let mut joining = Joining(Some((part.clone(), member, options.clone())));
    let joined = part.apply(join).await;
    if joined.as_ref().is_err_and(|failure| failure.happened != Happened::No) {
        // The shard does not respond, so the worker leaves in the background.
        return joined.map(|()| member);
    }
    if joined.is_err() {
        // If that fails too, the lease expires.
        let _ = leave_part(part, member, options).await;
    }
    joining.0 = None;
    joined.map(|()| member)
}

/// A worker that may have joined. Dropping it removes the worker, which would otherwise keep
/// messages from the others until its lease ends.
struct Joining(Option<(Stream, Member, FetchOptions)>);

impl Drop for Joining {
    fn drop(&mut self) {
        if let Some((part, member, options)) = self.0.take() {
            let runtime = part.keyspace.inner().runtime.clone();
            runtime.spawn(async move { leave_part(&part, member, &options).await });
        }
    }
}

async fn leave_part(part: &Stream, member: Member, options: &FetchOptions) -> Result<(), Failure> {
    let (stream, consumer) = (part.name.clone(), options.consumer.clone());
    match part.apply(StreamOp::Leave { stream, consumer, worker: member.worker() }).await {
        // Revoking the lease would count as a crash.
        Err(failure) if failure.code != Code::NotFound => return Err(failure),
        _ => {}
    }
    // If this fails, the lease expires.
    let _ = part.keyspace.lease_command(&part.home(), LeaseOp::Revoke { id: member.lease }).await;
    Ok(())
}
