//! A simulated client that knows the true time. It writes keys with a TTL, publishes delayed messages
//! and reads the past, and reports what it sees to the checker `true_time`.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::{
    Expiry, JoinOp, KeyEnd, KeyRange, LeaseOp, LeaseReply, NewMessage, Op, PutOp, RangeQuery,
    Reply, StreamOp, StreamOptions, Token, TxnOp, TxnStep, Worker,
};
use atoll_base::{Code, Failure, LeaseId, Revision, Rng, ShardId, Time, Timestamp};
use atoll_cluster::{Consistency, RequestBody, ResponseBody, StreamQuery, StreamQueryResponse};
use bytes::Bytes;

use super::ClientContext;
use super::agent::Caller;
use super::jobs::command;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use crate::check::true_time::{DatedWrite, Moment};
use crate::history::KeyNumber;
use crate::value::{LISTED, encode_key, encode_value};

/// The slots that write keys, read the past, publish and consume.
const WRITER: usize = 0;
const READER: usize = 1;
const PUBLISHER: usize = 2;
const WORKER: usize = 3;
const SLOTS: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(1);
/// The lengths of delays, and the TTL of each key. A key keeps its TTL, so a late write shortens none.
const LENGTHS_MS: [u64; 4] = [300, 8_000, 3_600_000, 360_000_000];
const FIRST_KEY: u32 = LISTED + 10;
/// The worker acknowledges nothing, and has room for all messages.
const MESSAGES_MAX: usize = 100;
const CONSUMER: Bytes = Bytes::from_static(b"c");

/// One call. Keys are given by their place in [`LENGTHS_MS`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Job {
    Put { key: usize, sent: Moment, at: Time },
    PlainPut { sent: Moment },
    Get { key: usize },
    AsOf { time: u64, is_last: bool },
    Create,
    Grant,
    Join,
    Publish,
    Fetch,
}

pub(crate) struct TimeUser {
    requests: RequestSlots<Job>,
    rng: Rng,
    shard: ShardId,
    /// When the last acknowledged write of each key was sent.
    written: BTreeMap<usize, Moment>,
    /// The key to read next.
    unread: Option<usize>,
    writes: Vec<DatedWrite>,
    /// When each message was sent. Its body is its place here.
    messages: Vec<Moment>,
    has_stream: bool,
    lease: Option<LeaseId>,
    /// The token of the last delivery, once the worker has joined.
    after: Option<Token>,
    /// What has succeeded since the faults ended.
    has_written_last: bool,
    has_read_last: bool,
}

impl TimeUser {
    pub(crate) fn new(number: u32, shard: ShardId, mut rng: Rng) -> Self {
        Self {
            requests: RequestSlots::new(number, SLOTS, rng.fork()),
            rng,
            shard,
            written: BTreeMap::new(),
            unread: None,
            writes: Vec::new(),
            messages: Vec::new(),
            has_stream: false,
            lease: None,
            after: None,
            has_written_last: false,
            has_read_last: false,
        }
    }

    /// The keys with a TTL are followed by one without, and by the name of the stream.
    fn key(&self, place: usize) -> Bytes {
        encode_key(self.shard, KeyNumber(FIRST_KEY + place as u32))
    }

    fn stream(&self) -> Bytes {
        self.key(LENGTHS_MS.len() + 1)
    }

    fn next_of_writer(&mut self, ctx: &mut ClientContext<'_>) -> (Job, RequestBody) {
        let at = ctx.fabric.now();
        let sent = ctx.record.time.moment(at);
        let key = self.rng.below(LENGTHS_MS.len() as u64) as usize;
        if let Some(key) = self.unread.take().or(self.rng.chance(1, 4).then_some(key)) {
            let query = RangeQuery::new(self.key(key), KeyEnd::Single);
            let consistency = Consistency::Linearizable;
            return (
                Job::Get { key },
                RequestBody::ExpiringRange { query, consistency, user: None },
            );
        }
        let value = encode_value(ctx.record.next_value(), 0, 0);
        let put = PutOp { key: self.key(key), value, ..PutOp::default() };
        let expiry = Expiry::After(LENGTHS_MS[key]);
        let op = match self.rng.below(3) {
            0 => {
                let put = PutOp { key: self.key(LENGTHS_MS.len()), ..put };
                return (Job::PlainPut { sent }, command(Op::Put(put)));
            }
            1 => Op::ExpiringPut(put, expiry),
            _ => {
                Op::Txn(TxnOp { then: vec![TxnStep::ExpiringPut(put, expiry)], ..TxnOp::default() })
            }
        };
        (Job::Put { key, sent, at }, command(op))
    }

    /// Reads as of the present after the faults, and otherwise near a write or at any time of the run.
    fn next_of_reader(&mut self, ctx: &ClientContext<'_>) -> (Job, RequestBody) {
        let now = ctx.record.time.at(ctx.fabric.now());
        let start = self.writes.first().map_or(now, |it| it.sent.ms()) - 3_000;
        let is_last = ctx.record.is_closing && self.rng.chance(1, 4);
        let time = match self.rng.pick(&self.writes) {
            _ if is_last => now,
            Some(write) if self.rng.chance(2, 3) => {
                write.sent.ms() + self.rng.below(12_000) - 6_000
            }
            _ => self.rng.range(start, now),
        };
        let time = time.min(now);
        let range = KeyRange { start: self.key(0), end: Some(self.stream()) };
        (Job::AsOf { time, is_last }, RequestBody::AsOf { range, time: Timestamp(time) })
    }

    fn next_of_publisher(&mut self, ctx: &ClientContext<'_>) -> Option<(Job, RequestBody)> {
        let stream = self.stream();
        if !self.has_stream {
            let create = StreamOp::Create { stream, options: StreamOptions::default() };
            return Some((Job::Create, command(Op::Stream(create))));
        }
        if self.messages.len() == MESSAGES_MAX || ctx.record.is_closing {
            return None;
        }
        let delay_ms = *self.rng.pick(&LENGTHS_MS)?;
        let body = vec![self.messages.len() as u8].into();
        self.messages.push(ctx.record.time.moment(ctx.fabric.now()));
        let messages = vec![NewMessage { body, delay_ms, ..NewMessage::default() }];
        Some((Job::Publish, command(Op::Stream(StreamOp::Publish { stream, messages }))))
    }

    fn next_of_worker(&self) -> Option<(Job, RequestBody)> {
        let Some(lease) = self.lease else {
            let grant = LeaseOp::Grant { id: None, ttl_ms: 3_600_000, lock_delay_ms: 0 };
            return Some((Job::Grant, command(Op::Lease(grant))));
        };
        let stream = self.has_stream.then(|| self.stream())?;
        let worker = Worker { lease, number: 1 };
        if let Some(after) = self.after {
            let query = StreamQuery::Deliveries { stream, consumer: CONSUMER, worker, after };
            return Some((Job::Fetch, RequestBody::Stream(query)));
        }
        let join = JoinOp {
            stream,
            consumer: CONSUMER,
            worker,
            prefetch: MESSAGES_MAX as u64,
            from: Some(1),
            by_key: false,
            tries: Some(0),
            hold_ms: None,
            reports: false,
            may_lapse: false,
            is_runner: false,
        };
        Some((Job::Join, command(Op::Stream(StreamOp::Join(join)))))
    }

    fn begin(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        if self.has_written_last && self.has_read_last {
            return;
        }
        let next = match slot {
            WRITER => (!self.has_written_last).then(|| self.next_of_writer(ctx)),
            READER => Some(self.next_of_reader(ctx)),
            PUBLISHER => self.next_of_publisher(ctx),
            _ => self.next_of_worker(),
        };
        let Some((job, body)) = next else { return self.think(slot, ctx) };
        ctx.record.others.0 += 1;
        self.requests.start_call(slot, job, RetryingCall::new(self.shard, body, TIMEOUT), ctx);
    }

    fn on_response(&mut self, job: Job, response: ResponseBody, ctx: &mut ClientContext<'_>) {
        let now = ctx.record.time.moment(ctx.fabric.now());
        match (job, response) {
            (
                Job::Put { key, sent, at },
                ResponseBody::Command(Reply::Put { revision, .. } | Reply::Txn { revision, .. }),
            ) => {
                self.writes.push(DatedWrite { sent, acknowledged: now, revision });
                self.written.insert(key, sent);
                self.unread = Some(key);
                self.has_written_last = ctx.record.is_closing;
                ctx.record.time.ttl_written_at = at;
            }
            (Job::PlainPut { sent }, ResponseBody::Command(Reply::Put { revision, .. })) => {
                self.writes.push(DatedWrite { sent, acknowledged: now, revision });
            }
            (Job::Get { key }, response) => {
                let Ok((_, times, _)) = response.into_page() else { return };
                let Some(sent) = self.written.get(&key) else { return };
                // A key that is gone has ended by now.
                let end_ms = times.first().map_or(now.ms(), |(_, time)| time.0);
                ctx.record.time.check_end("a TTL", *sent, LENGTHS_MS[key], end_ms);
            }
            (Job::AsOf { time, is_last }, ResponseBody::AsOf(past)) => {
                // A trimmed history has no parts.
                let revision: Option<Revision> = past.parts.first().map(|(_, it)| *it);
                let checked = revision.map(|it| ctx.record.time.check_past(&self.writes, time, it));
                ctx.record.note(checked.unwrap_or(Ok(())));
                self.has_read_last |= is_last;
            }
            (Job::Create, _) => self.has_stream = true,
            (Job::Grant, ResponseBody::Command(Reply::Lease(LeaseReply::Granted { id, .. }))) => {
                self.lease = Some(id);
            }
            (Job::Join, _) => self.after = Some(Token(0)),
            (Job::Publish, _) => {}
            (Job::Fetch, ResponseBody::Stream(StreamQueryResponse::Deliveries(all))) => {
                for delivery in all {
                    atoll_base::cov_mark!("a delayed message was checked by the true time");
                    self.after = Some(delivery.token);
                    let sent = self.messages[usize::from(delivery.message.body[0])];
                    ctx.record.time.check_end("a delay", sent, delivery.message.delay_ms, now.ms());
                }
            }
            (job, other) => ctx.record.report("true time", format!("{job:?} got {other:?}")),
        }
    }

    fn on_failure(&self, job: Job, failure: &Failure, ctx: &mut ClientContext<'_>) {
        if let Job::AsOf { time, .. } = job
            && matches!(failure.code, Code::PreconditionFailed | Code::InvalidArgument)
        {
            ctx.record.time.on_refused(ctx.fabric.now(), &self.writes, time, &failure.message);
        }
    }

    fn think(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let most_ms = match slot {
            WRITER | WORKER => 100,
            _ => 300,
        };
        self.requests.set_timer(slot, Duration::from_micros(self.rng.below(most_ms * 1000)), ctx);
    }
}

impl Caller for TimeUser {
    type Job = Job;

    fn requests(&mut self) -> &mut RequestSlots<Job> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        (0..SLOTS).for_each(|slot| self.think(slot, ctx));
    }

    fn pending_work(&self) -> Option<String> {
        let shard = self.shard;
        match (self.has_written_last, self.has_read_last) {
            (false, _) => Some(format!("shard {shard} takes no write with a TTL")),
            (_, false) => Some(format!("shard {shard} can't be read as of the present")),
            _ => None,
        }
    }

    fn settle(&mut self, outcome: SlotOutcome<Job>, ctx: &mut ClientContext<'_>) {
        let (slot, job, end) = match outcome {
            SlotOutcome::Open => return,
            SlotOutcome::Free(slot) => return self.begin(slot, ctx),
            SlotOutcome::Ended { slot, job, end, .. } => (slot, job, end),
        };
        ctx.record.others.1 += u64::from(matches!(end, End::Answered(_)));
        match end.into_result() {
            Ok(response) => self.on_response(job, response, ctx),
            Err(failure) => self.on_failure(job, &failure, ctx),
        }
        self.think(slot, ctx);
    }
}
