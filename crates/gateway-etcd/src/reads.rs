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
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use atoll_base::{Epoch, Failure};
use atoll_cluster::routing::as_follower_read;
use atoll_cluster::{CallerId, RequestBody, ResponseBody, ShardRequest, ShardResponse};
use atoll_gateway::access::Remote;
use atoll_gateway::deadline::{GRPC_TIMEOUT, timeout_in};
use atoll_gateway::etcd::translate::{self, KEYSPACE_METADATA};
use atoll_gateway::frames::{is_plain, one_message};
use atoll_gateway::in_flight::InFlightGuard;
use atoll_gateway::recorded::{Began, set_name, traceparent};
use atoll_gateway::response::{Whole, grpc_head};
use atoll_gateway::service::{CallBatch, Service};
use atoll_gateway::stream::IncomingCall;
use atoll_runtime::diagnostics::{Api, Recipient, Record, RequestKind, Requester};
use atoll_runtime::driver::{Attached, Batch, NodeContext, observe};
use atoll_wire::etcd::etcdserverpb as pb;
use atoll_wire::v1::StageTimes;
use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc;
use tonic::codegen::http;

use super::etcd_store::{EtcdStore, LOCAL_READ_TIMEOUT};
use super::range::Plan;
use super::{Etcd, LEADER_METADATA, check};

pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";
const CALL: RequestKind = RequestKind { api: Api::Etcd, name: "KV.Range", waits: false };
/// Limit on batched reads per node. Further ones take the general path, which queues them.
const READS_MAX: usize = 4096;

/// The reads of one connection.
pub(super) struct Reads {
    etcd: Arc<Etcd>,
    remote: Arc<Remote>,
    /// The default store, once it is open.
    store: Option<Arc<EtcdStore>>,
    queue: Option<ResponseQueue>,
    /// Reads not yet submitted.
    batch: Vec<ShardRequest>,
    waiting: Slots<Waiting>,
    /// Pending reads of all connections.
    count: Arc<AtomicUsize>,
    flight_guard: Option<InFlightGuard>,
}

/// The response queue of a connection.
struct ResponseQueue {
    origin: CallerId,
    answers: mpsc::Receiver<Batch>,
}

impl ResponseQueue {
    fn open(ctx: &NodeContext) -> Self {
        // Only the node holds the sender, so that the queue closes when it disconnects.
        let Attached { origin, answers, .. } = ctx.attach();
        Self { origin, answers }
    }
}

/// A pending read.
struct Waiting {
    call: IncomingCall,
    plan: Plan,
    record: Record,
}

impl Waiting {
    /// The general path makes a record of its own, which includes the time so far.
    fn fall_back(mut self, service: &Service) {
        self.call.head.extensions.insert(Began(self.record.began()));
        service.spawn(self.call, ());
    }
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
    pub(super) fn new(etcd: &Arc<Etcd>, service: &Service, count: &Arc<AtomicUsize>) -> Self {
        Self {
            etcd: etcd.clone(),
            remote: service.remote.clone(),
            store: None,
            queue: None,
            batch: Vec::new(),
            waiting: Slots::default(),
            count: count.clone(),
            flight_guard: None,
        }
    }

    /// Plans the read, if it is eligible for batching.
    fn plan(
        &mut self,
        head: &http::request::Parts,
        message: Bytes,
    ) -> Option<(Arc<EtcdStore>, Plan, RequestBody, Arc<Requester>)> {
        // Scanning the few headers is faster than two lookups.
        let mut names = head.headers.keys().map(http::HeaderName::as_str);
        if names.any(|name| matches!(name, KEYSPACE_METADATA | LEADER_METADATA)) {
            return None;
        }
        let wire = pb::RangeRequest::decode(message).ok()?;
        check::range(&wire).ok()?;
        let end = translate::range_end(&wire.key, wire.range_end.clone());
        let requester = self.remote.reader(&head.headers, &wire.key, &end)?;
        if self.store.is_none() {
            self.store = self.etcd.default_store();
        }
        let store = self.store.clone().filter(|store| store.reads_locally())?;
        let plan = Some(Plan::new(wire)).filter(|it| !it.needs_newest_compaction())?;
        store.check_revision(plan.revision()).ok()?;
        let body = as_follower_read(&plan.single_request()?)?;
        Some((store, plan, body, requester))
    }

    fn submit(&mut self, service: &Service) {
        let Some(store) = &self.store else { return };
        let batch = std::mem::take(&mut self.batch);
        let numbers: Vec<u64> = batch.iter().map(|request| request.id).collect();
        if store.ctx.submit(batch).is_err() {
            numbers.into_iter().for_each(|number| self.fall_back(number, service));
        }
    }

    fn take(&mut self, number: u64) -> Option<Waiting> {
        let waiting = self.waiting.take(number)?;
        self.count.fetch_sub(1, Relaxed);
        Some(waiting)
    }

    /// Falls back to the general path.
    fn fall_back(&mut self, number: u64, service: &Service) {
        if let Some(waiting) = self.take(number) {
            waiting.fall_back(service);
        }
    }

    fn finish(
        &mut self,
        answer: ShardResponse,
        (stages, times): (StageTimes, (Instant, Instant)),
        service: &Service,
    ) {
        let Some(mut waiting) = self.take(answer.id) else { return };
        let Some(store) = &self.store else { return };
        let requester = waiting.record.requester().clone();
        let recipient = Recipient { requester: Some(&requester), shard: Some(store.shard) };
        if answer.body.as_ref().is_ok_and(|body| recipient.refusal(body).is_some()) {
            return waiting.fall_back(service);
        }
        waiting.record.on_response(&answer.body, stages);
        let Some(response) = response(store, &waiting.plan, answer.body) else {
            return waiting.fall_back(service);
        };
        waiting.record.finish_direct(times);
        service.handled.count(RANGE, tonic::Code::Ok);
        let whole = Whole::new(&response).counted(|bytes| recipient.count(bytes));
        // Fails only if the client has cancelled the call.
        let _ = whole.send(grpc_head(), waiting.call.respond);
    }

    fn detach(&mut self) {
        if let (Some(queue), Some(store)) = (self.queue.take(), &self.store) {
            store.ctx.detach(queue.origin);
        }
    }
}

impl CallBatch for Reads {
    fn begin(&mut self, mut call: IncomingCall, cx: &mut Context<'_>) -> Option<IncomingCall> {
        if call.head.uri.path() != RANGE || !is_plain(&call.head) {
            return Some(call);
        }
        let Poll::Ready(Some(Ok(piece))) = call.body.rest.poll_data(cx) else {
            return Some(call);
        };
        let _ = call.body.rest.flow_control().release_capacity(piece.len());
        let is_whole = call.body.rest.is_end_stream();
        let message = if is_whole { one_message(&piece) } else { None };
        call.body.first = Some(piece);
        let Some((store, plan, body, requester)) = message.and_then(|m| self.plan(&call.head, m))
        else {
            return Some(call);
        };
        if self.count.fetch_add(1, Relaxed) >= READS_MAX {
            self.count.fetch_sub(1, Relaxed);
            return Some(call);
        }
        let ctx = &store.ctx;
        let origin = self.queue.get_or_insert_with(|| ResponseQueue::open(ctx)).origin;
        let timeout = call.head.headers.get(GRPC_TIMEOUT);
        let timeout = timeout.and_then(|t| timeout_in(t.as_bytes())).unwrap_or(Duration::MAX);
        let (began, headers) = (Instant::now(), &call.head.headers);
        set_name(&requester.connection, headers);
        let record = Record::new(requester, CALL, began).traced(|| traceparent(headers));
        let record = record.sending(store.shard, &body);
        self.batch.push(ShardRequest {
            origin,
            id: self.waiting.next(),
            shard: store.shard,
            epoch: Epoch::ZERO,
            deadline: ctx.clock.at(began).after(timeout.min(LOCAL_READ_TIMEOUT)),
            body,
        });
        self.waiting.add(Waiting { call, plan, record });
        None
    }

    fn poll(&mut self, service: &Service, cx: &mut Context<'_>) -> Poll<()> {
        if !self.batch.is_empty() {
            self.flight_guard.get_or_insert_with(|| service.flight.begin());
            self.submit(service);
        }
        let mut answered = Poll::Pending;
        while let Some(queue) = &mut self.queue {
            match queue.answers.poll_recv(cx) {
                Poll::Pending => break,
                Poll::Ready(Some(mut batch)) => {
                    let now = Instant::now();
                    if let Some(store) = &self.store {
                        observe(&store.ctx.metrics.reply, now - batch.left_at);
                    }
                    for answer in std::mem::take(&mut batch.answers) {
                        let measured = (batch.stages_of(answer.id), (batch.left_at, now));
                        self.finish(answer, measured, service);
                    }
                }
                // The node closed the queue.
                Poll::Ready(None) => {
                    self.detach();
                    let all = 0..self.waiting.all.len() as u64;
                    all.for_each(|number| self.fall_back(number, service));
                }
            }
            answered = Poll::Ready(());
        }
        if self.waiting.len() == 0 {
            self.flight_guard = None;
        }
        answered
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
    store: &EtcdStore,
    plan: &Plan,
    answer: Result<ResponseBody, Failure>,
) -> Option<pb::RangeResponse> {
    let (revision, found) = match answer {
        Ok(ResponseBody::Get { kv, revision, .. }) => (revision, kv.into()),
        Ok(ResponseBody::Range { page, newest, .. }) => (newest, plan.whole(page)?),
        Ok(_) => return None,
        Err(failure) => {
            store.on_local_failure(&failure);
            return None;
        }
    };
    store.observe_revision(revision);
    Some(pb::RangeResponse { header: Some(store.header(revision)), ..plan.finish(found) })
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
