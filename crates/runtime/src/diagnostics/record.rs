//! The record of one request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::pull_op::PullReply;
use atoll_api::{Command, LeaseOp, LeaseReply, Op, Reply};
use atoll_base::{Code, ShardId};
use atoll_client::observer::{OnResponse, Response, StageTimes};
use atoll_cluster::{RequestBody, ResponseBody};
use atoll_wire::v1 as pb;

use super::changes;
use super::clients::{Api, Connection};
use super::events::wall_ms;
use super::keys::{Summary, name_of};
use super::state::Requester;

/// The length of a `traceparent` of version 0.
const TRACEPARENT_BYTES_MAX: usize = 55;

/// A kind of request.
#[derive(Clone, Copy)]
pub struct RequestKind {
    /// The protocol.
    pub api: Api,
    /// The name of the call in records and metrics.
    pub name: &'static str,
    /// It waits for other clients or for a long task, so it is never reported as slow.
    pub waits: bool,
}

/// What the shards have done for a request.
#[derive(Default)]
pub(super) struct Work {
    pub(super) summary: Summary,
    response_bytes: u64,
    /// While a request to a shard was open, or the client paused before a retry.
    pub(super) time: Duration,
    /// The parts of `time` that the shards have reported, in microseconds: queue, disk, apply.
    stages: [u32; 3],
    waits: bool,
    purged_messages: u64,
    /// The code of the last response, if that is a failure.
    pub(super) failure: Option<&'static str>,
}

/// A request in progress.
pub struct Record {
    pub(super) requester: Arc<Requester>,
    pub(super) call: RequestKind,
    pub(super) began: Instant,
    traceparent: Option<Box<str>>,
    pub(super) work: Work,
    /// Adds the event of a request that goes directly to a shard.
    on_response: Option<OnResponse>,
}

impl Work {
    /// The keys of the first write count, or else those of the first read.
    pub(super) fn on_request(&mut self, shard: ShardId, body: &RequestBody) {
        let (new, old) = (Summary::of(shard, body), &mut self.summary);
        // An attempt that is repeated adds nothing.
        old.bytes = old.bytes.max(new.bytes);
        if new.keys.is_some() && (old.keys.is_none() || (new.is_write && !old.is_write)) {
            (old.keys, old.is_write) = (new.keys, new.is_write);
        }
        self.waits |= body.may_wait();
    }

    pub(super) fn on_response(&mut self, response: &Response, stages: StageTimes) {
        let [queue, disk, apply] = self.stages;
        self.stages = [
            queue.saturating_add(stages.queue_us),
            disk.saturating_add(stages.disk_us),
            apply.saturating_add(stages.apply_us),
        ];
        self.failure = match response {
            Err(failure) => Some(failure.code.name()),
            Ok(ResponseBody::Command(Reply::Pull(PullReply::Removed { count, .. }))) => {
                self.purged_messages += count;
                None
            }
            Ok(body) => {
                self.response_bytes += body.size();
                None
            }
        };
    }

    /// The same work for one of the requests that shared it.
    pub(super) fn shared(&self, bytes: u64) -> Self {
        let summary = Summary { keys: self.summary.keys.clone(), bytes, ..self.summary };
        Self { summary, ..*self }
    }
}

impl Record {
    /// Starts the record of a request.
    pub fn new(requester: Arc<Requester>, call: RequestKind, began: Instant) -> Self {
        Self { requester, call, began, traceparent: None, work: Work::default(), on_response: None }
    }

    /// The record of a session's request; `None` if such requests are not recorded.
    pub fn of_session(
        requester: &Arc<Requester>,
        shard: ShardId,
        body: &RequestBody,
        began: Instant,
    ) -> Option<Self> {
        let call = RequestKind { api: Api::Library, name: name_of(shard, body)?, waits: false };
        Some(Self::new(requester.clone(), call, began).sending(shard, body))
    }

    /// Notes the one request to a shard that the caller submits itself.
    fn sending(mut self, shard: ShardId, body: &RequestBody) -> Self {
        self.work.on_request(shard, body);
        self.on_response = on_request(&self.requester, shard, body);
        self
    }

    /// Continues the caller's trace. `header` runs only if traces are exported.
    pub fn traced<'a>(mut self, header: impl FnOnce() -> Option<&'a [u8]>) -> Self {
        if self.requester.diagnostics.traces.is_some() {
            let header = header().map(|it| &it[..it.len().min(TRACEPARENT_BYTES_MAX)]);
            self.traceparent = header.map(|it| String::from_utf8_lossy(it).into());
        }
        self
    }

    /// Notes the response to the request that it is `sending`.
    pub fn on_response(&mut self, response: &Response, stages: StageTimes) {
        if let Some(on_response) = self.on_response.take() {
            on_response(response);
        }
        note_leases(&self.requester.connection, response);
        self.work.on_response(response, stages);
    }

    /// Ends the record after that response, which left its lane at `left_at`.
    pub fn finish_direct(&self, left_at: Instant, now: Instant) {
        self.finish(|| left_at - self.began, now);
    }

    /// Passes the request to all tables. `shard_time` runs only if the stages are needed.
    pub(super) fn finish(&self, shard_time: impl Fn() -> Duration, now: Instant) {
        let Self { requester, call, work, .. } = self;
        let (diagnostics, connection) = (&requester.diagnostics, &requester.connection);
        let (took, bytes) = (now - self.began, work.summary.bytes + work.response_bytes);
        diagnostics.latencies.observe(connection.number, (call.api, call.name), took, 1);
        connection.count(call.api, (1, bytes), now);
        // A redirect to the leader is not the request's outcome.
        if work.failure != Some(Code::NotLeader.name())
            && let Some(keys) = &work.summary.keys
            && let Some(weight) = connection.sample(now)
        {
            diagnostics.hot_keys.add(
                keys,
                (work.summary.is_write, weight),
                requester.describe(),
                now,
            );
        }
        changes::on_purged(requester, work.purged_messages, work.summary.keys.as_ref());
        let describe = || self.describe(took, shard_time());
        if took >= diagnostics.slow_request_time && !call.waits && !work.waits {
            diagnostics.slow_log.add(describe(), now);
        }
        if let Some(traces) = &diagnostics.traces {
            traces.export((call.name, took), self.traceparent.as_deref(), describe);
        }
    }

    /// Concurrent requests to several shards overlap, so each stage gets at most what is left.
    fn describe(&self, took: Duration, shard_time: Duration) -> pb::SlowRequest {
        let (total_us, work) = (took.as_micros() as u64, &self.work);
        let mut rest = total_us.min(shard_time.as_micros() as u64);
        let gateway_us = total_us - rest;
        let [queue_us, disk_us, apply_us] = work.stages.map(|micros| {
            let micros = rest.min(micros.into());
            rest -= micros;
            micros
        });
        pb::SlowRequest {
            time_ms: wall_ms(),
            requester: Some(self.requester.describe()),
            api: self.call.api.name().to_owned(),
            call: self.call.name.to_owned(),
            keys: work.summary.keys.as_ref().map(|it| self.requester.diagnostics.describe(it)),
            failure: work.failure.unwrap_or_default().to_owned(),
            request_bytes: work.summary.bytes,
            response_bytes: work.response_bytes,
            total_us,
            gateway_us,
            queue_us,
            consensus_us: rest,
            disk_us,
            apply_us,
        }
    }
}

/// Notes what a request means beyond its record. Returns what adds its event, if it may have one.
pub(super) fn on_request(
    requester: &Arc<Requester>,
    shard: ShardId,
    body: &RequestBody,
) -> Option<OnResponse> {
    if let RequestBody::Command(Command { op, .. }) = body
        && let Op::Lease(LeaseOp::Revoke { id }) = op.without_user()
    {
        requester.connection.on_lease(*id, None);
    }
    changes::expect(&requester.diagnostics, Some(requester), shard, body)
}

/// Notes the leases that a response grants or renews.
pub(super) fn note_leases(connection: &Connection, response: &Response) {
    let Ok(body) = response else { return };
    match if let ResponseBody::LeaseCopies(copies) = body { &copies.0 } else { body } {
        ResponseBody::Command(Reply::Lease(
            LeaseReply::Granted { id, ttl_ms } | LeaseReply::CopyGranted { id, ttl_ms, .. },
        )) => connection.on_lease(*id, Some(Duration::from_millis(*ttl_ms))),
        ResponseBody::KeptAlive(all) => {
            all.iter().for_each(|it| connection.on_lease(it.id, it.ttl))
        }
        _ => {}
    }
}
