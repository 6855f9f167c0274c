//! Batched linearizable reads: reads that arrive together are passed to the local replica together
//! and answered by the connection's task, without a task or timer for each.
//!
//! This covers the common case: one complete message for the default store, reading one key or an
//! unlimited range that fits in a page. Other reads and failed ones fall back to the general path,
//! which can also use the leader. Repeating a read is harmless.
//!
//! Invariant: every started read gets exactly one response, here or on the general path. The lane
//! responds by the deadline, and if the response queue closes, all pending reads fall back.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use atoll_base::{Epoch, Failure};
use atoll_cluster::{CallerId, RequestBody, ResponseBody, ShardRequest, ShardResponse};
use atoll_wire::etcd::etcdserverpb as pb;
use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc;
use tonic::codegen::http;

use super::etcd_store::{EtcdStore, NEAR_TIMEOUT, near};
use super::fast_path::{FastPath, Method, Whole, grpc_head, is_plain, one_message};
use super::range::Plan;
use super::stream::{self, IncomingCall};
use super::{Etcd, KEYSPACE_METADATA, LEADER_METADATA, check, translate};
use crate::driver::{Attached, Batch, NodeContext, observe};
use crate::gateway::access::Remote;
use crate::gateway::in_flight::InFlightGuard;
use crate::gateway::{GRPC_TIMEOUT, timeout_in};

/// Limit on batched reads per node. Further ones take the general path, which queues them.
const READS_MAX: usize = 4096;

/// The reads of one connection.
pub(in crate::gateway) struct Reads {
    etcd: Etcd,
    remote: Arc<Remote>,
    /// The default store, once it is open.
    space: Option<Arc<EtcdStore>>,
    desk: Option<Desk>,
    /// Reads not yet submitted.
    batch: Vec<ShardRequest>,
    waiting: Slots<Waiting>,
    /// Pending reads of all connections.
    count: Arc<AtomicUsize>,
    flying: Option<InFlightGuard>,
}

/// The response queue of a connection.
struct Desk {
    origin: CallerId,
    answers: mpsc::Receiver<Batch>,
}

impl Desk {
    fn open(ctx: &NodeContext) -> Self {
        // Only the node holds the sender, so that the queue closes when it disconnects.
        let Attached { origin, answers, sender: _ } = ctx.attach();
        Self { origin, answers }
    }
}

/// A pending read.
struct Waiting {
    asked: IncomingCall,
    plan: Plan,
}

/// A slab with reusable indexes.
struct Slots<T> {
    all: Vec<Option<T>>,
    free: Vec<usize>,
}

impl<T> Default for Slots<T> {
    fn default() -> Self {
        Self { all: Vec::new(), free: Vec::new() }
    }
}

impl<T> Slots<T> {
    /// The index that the next `add` uses.
    fn next(&self) -> u64 {
        self.free.last().copied().unwrap_or(self.all.len()) as u64
    }

    fn add(&mut self, it: T) {
        match self.free.pop() {
            Some(slot) => self.all[slot] = Some(it),
            None => self.all.push(Some(it)),
        }
    }

    fn take(&mut self, number: u64) -> Option<T> {
        let slot = usize::try_from(number).ok()?;
        let it = self.all.get_mut(slot)?.take()?;
        self.free.push(slot);
        Some(it)
    }

    fn len(&self) -> usize {
        self.all.len() - self.free.len()
    }
}

impl Reads {
    pub(in crate::gateway) fn new(service: &FastPath) -> Self {
        Self {
            etcd: service.etcd.clone(),
            remote: service.remote.clone(),
            space: None,
            desk: None,
            batch: Vec::new(),
            waiting: Slots::default(),
            count: service.reads.clone(),
            flying: None,
        }
    }

    /// Starts a batched read, or returns the call if it is not eligible.
    pub(in crate::gateway) fn begin(
        &mut self,
        mut asked: IncomingCall,
        cx: &mut Context<'_>,
    ) -> Option<IncomingCall> {
        if Method::named(asked.head.uri.path()) != Some(Method::Range) || !is_plain(&asked.head) {
            return Some(asked);
        }
        let Poll::Ready(Some(Ok(piece))) = asked.body.rest.poll_data(cx) else {
            return Some(asked);
        };
        let _ = asked.body.rest.flow_control().release_capacity(piece.len());
        let is_whole = asked.body.rest.is_end_stream();
        let message = if is_whole { one_message(&piece) } else { None };
        asked.body.first = Some(piece);
        let Some((space, plan, body)) = message.and_then(|m| self.plan(&asked.head, m)) else {
            return Some(asked);
        };
        if self.count.fetch_add(1, Relaxed) >= READS_MAX {
            self.count.fetch_sub(1, Relaxed);
            return Some(asked);
        }
        let ctx = &space.ctx;
        let origin = self.desk.get_or_insert_with(|| Desk::open(ctx)).origin;
        let timeout = asked.head.headers.get(GRPC_TIMEOUT);
        let timeout = timeout.and_then(|t| timeout_in(t.as_bytes())).unwrap_or(Duration::MAX);
        self.batch.push(ShardRequest {
            origin,
            id: self.waiting.next(),
            shard: space.shard,
            epoch: Epoch::ZERO,
            deadline: ctx.now().after(timeout.min(NEAR_TIMEOUT)),
            body,
        });
        self.waiting.add(Waiting { asked, plan });
        None
    }

    /// Plans the read, if it is eligible for batching.
    fn plan(
        &mut self,
        head: &http::request::Parts,
        message: Bytes,
    ) -> Option<(Arc<EtcdStore>, Plan, RequestBody)> {
        // Scanning the few headers is faster than two lookups.
        let mut names = head.headers.keys().map(http::HeaderName::as_str);
        if names.any(|name| matches!(name, KEYSPACE_METADATA | LEADER_METADATA)) {
            return None;
        }
        let wire = pb::RangeRequest::decode(message).ok()?;
        check::range(&wire).ok()?;
        let end = translate::range_end(&wire.key, wire.range_end.clone());
        if !self.remote.may_read(&head.headers, &wire.key, &end) {
            return None;
        }
        if self.space.is_none() {
            self.space = self.etcd.usual_space();
        }
        let space = self.space.clone().filter(|space| space.answers_here())?;
        let plan = Plan::new(wire);
        let body = near(&plan.in_one()?)?;
        Some((space, plan, body))
    }

    /// Submits new reads and sends finished ones. Returns `Ready` if any finished.
    pub(in crate::gateway) fn poll(
        &mut self,
        service: &FastPath,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        if !self.batch.is_empty() {
            self.flying.get_or_insert_with(|| service.flight.begin());
            self.hand_over(service);
        }
        let mut answered = Poll::Pending;
        while let Some(desk) = &mut self.desk {
            match desk.answers.poll_recv(cx) {
                Poll::Pending => break,
                Poll::Ready(Some(batch)) => {
                    if let Some(space) = &self.space {
                        observe(&space.ctx.metrics.reply, batch.left_at.elapsed());
                    }
                    batch.answers.into_iter().for_each(|answer| self.finish(answer, service));
                }
                // The node closed the queue.
                Poll::Ready(None) => {
                    self.detach();
                    let all = 0..self.waiting.all.len() as u64;
                    all.for_each(|number| self.give_up(number, service));
                }
            }
            answered = Poll::Ready(());
        }
        if self.waiting.len() == 0 {
            self.flying = None;
        }
        answered
    }

    fn hand_over(&mut self, service: &FastPath) {
        let Some(space) = &self.space else { return };
        let batch = std::mem::take(&mut self.batch);
        let numbers: Vec<u64> = batch.iter().map(|request| request.id).collect();
        if space.ctx.submit(batch).is_err() {
            numbers.into_iter().for_each(|number| self.give_up(number, service));
        }
    }

    fn take(&mut self, number: u64) -> Option<Waiting> {
        let waiting = self.waiting.take(number)?;
        self.count.fetch_sub(1, Relaxed);
        Some(waiting)
    }

    /// Falls back to the general path.
    fn give_up(&mut self, number: u64, service: &FastPath) {
        if let Some(waiting) = self.take(number) {
            stream::spawn(service, waiting.asked);
        }
    }

    fn finish(&mut self, answer: ShardResponse, service: &FastPath) {
        let Some(Waiting { asked, plan }) = self.take(answer.id) else { return };
        let Some(space) = &self.space else { return };
        match response(space, &plan, answer.body) {
            Some(response) => {
                // Fails only if the client has cancelled the call.
                let _ = Whole::new(&response).send(grpc_head(), asked.respond);
            }
            None => stream::spawn(service, asked),
        }
    }

    fn detach(&mut self) {
        if let (Some(desk), Some(space)) = (self.desk.take(), &self.space) {
            space.ctx.detach(desk.origin);
        }
    }
}

impl Drop for Reads {
    fn drop(&mut self) {
        self.count.fetch_sub(self.waiting.len(), Relaxed);
        self.detach();
    }
}

/// Builds the response, if the read succeeded and is complete.
fn response(
    space: &EtcdStore,
    plan: &Plan,
    answer: Result<ResponseBody, Failure>,
) -> Option<pb::RangeResponse> {
    let (revision, found) = match answer {
        Ok(ResponseBody::Get { kv, revision, .. }) => (revision, kv.into()),
        Ok(ResponseBody::Range { page, newest, .. }) => (newest, plan.whole(page)?),
        Ok(_) => return None,
        Err(failure) => {
            space.refused_here(&failure);
            return None;
        }
    };
    space.saw(revision);
    Some(pb::RangeResponse { header: Some(space.header(revision)), ..plan.finish(found) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_numbers_are_reused() {
        let mut slots = Slots::default();
        let add = |slots: &mut Slots<char>, it| {
            let number = slots.next();
            slots.add(it);
            number
        };
        let numbers = ['a', 'b', 'c'].map(|it| add(&mut slots, it));
        assert_eq!((numbers, slots.len()), ([0, 1, 2], 3));
        assert_eq!((slots.take(1), slots.take(1), slots.take(7)), (Some('b'), None, None));
        assert_eq!(slots.len(), 2);
        assert_eq!((add(&mut slots, 'd'), add(&mut slots, 'e')), (1, 3));
        assert_eq!((slots.take(1), slots.take(0), slots.len()), (Some('d'), Some('a'), 2));
    }
}
