//! Simulated users of one stream: publishers, and workers of one consumer that acknowledge
//! messages, reject them, or crash.

use std::time::Duration;

use atoll_base::{Rng, ShardId};
use atoll_cluster::{
    MessagesQuery, ReadFrom, RequestBody, ResponseBody, StreamQuery, StreamQueryResponse,
};
use atoll_state_machine::{
    Delivery, DeliveryId, JoinOp, LeaseOp, LeaseReply, Message, NewMessage, Op, Reply, StreamOp,
    StreamOptions, StreamReply, Token, Worker, dead_letters_of,
};
use bytes::Bytes;

use super::ClientContext;
use super::agent::Caller;
use super::jobs::command;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use crate::check::streams::{Outcome, Seen};
use crate::history::{KeyNumber, Value};
use crate::value::{LISTED, encode_key};

/// The first slots publish, the others work.
const PUBLISHERS: usize = 2;
const SLOTS: usize = 6;
/// Messages of a run: at its end all of them are settled.
const MESSAGES_MAX: usize = 150;
/// The timeout of one call.
const TIMEOUT: Duration = Duration::from_secs(3);
const CONSUMER: Bytes = Bytes::from_static(b"c");

/// The operation that occupies a slot.
#[derive(Debug)]
pub(crate) enum Job {
    Create,
    Publish(Vec<usize>),
    Lease,
    Join,
    Take,
    Ack(usize),
    /// A failure, or a worker that leaves: nothing depends on the answer.
    Other,
    Audit,
    Read,
    ReadDead,
}

/// A worker's local state.
#[derive(Default)]
struct Member {
    worker: Option<Worker>,
    is_joined: bool,
    after: Token,
    has: Vec<Delivery>,
}

/// The users of one stream.
pub(crate) struct StreamUsers {
    requests: RequestSlots<Job>,
    rng: Rng,
    shard: ShardId,
    stream: Bytes,
    is_created: bool,
    members: Vec<Member>,
    seen: Seen,
    /// Every message is settled.
    is_settled: bool,
    is_read: bool,
    is_done: bool,
}

impl StreamUsers {
    pub(crate) fn new(number: u32, shard: ShardId, mut rng: Rng) -> Self {
        Self {
            requests: RequestSlots::new(number, SLOTS, rng.fork()),
            rng,
            shard,
            stream: encode_key(shard, KeyNumber(LISTED)),
            is_created: false,
            members: (0..SLOTS).map(|_| Member::default()).collect(),
            seen: Seen::default(),
            is_settled: false,
            is_read: false,
            is_done: false,
        }
    }

    fn stream_command(op: StreamOp) -> RequestBody {
        command(Op::Stream(op))
    }

    fn begin(&mut self, slot: usize, job: Job, body: RequestBody, ctx: &mut ClientContext<'_>) {
        ctx.record.others.0 += 1;
        self.requests.start_call(slot, job, RetryingCall::new(self.shard, body, TIMEOUT), ctx);
    }

    fn next(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        if self.is_done {
            return;
        }
        if !self.is_created {
            let (stream, options) = (self.stream.clone(), StreamOptions::default());
            let body = Self::stream_command(StreamOp::Create { stream, options });
            return self.begin(slot, Job::Create, body, ctx);
        }
        match slot {
            0 if ctx.record.is_closing => self.look(ctx),
            0..PUBLISHERS if !ctx.record.is_closing && self.seen.published.len() < MESSAGES_MAX => {
                self.publish(slot, ctx);
            }
            0..PUBLISHERS => self.requests.set_timer(slot, Duration::from_millis(50), ctx),
            _ => self.work(slot, ctx),
        }
    }

    fn publish(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let (mut messages, mut numbers) = (Vec::new(), Vec::new());
        for _ in 0..self.rng.range(1, 4) {
            let value = ctx.record.next_value();
            numbers.push(self.seen.published.len());
            self.seen.published.push((value, Outcome::Unknown));
            let body = Bytes::copy_from_slice(&value.to_be_bytes());
            messages.push(NewMessage { body, ..NewMessage::default() });
        }
        let stream = self.stream.clone();
        let body = Self::stream_command(StreamOp::Publish { stream, messages });
        self.begin(slot, Job::Publish(numbers), body, ctx);
    }

    /// Checks that all messages are settled, then reads the stream.
    fn look(&mut self, ctx: &mut ClientContext<'_>) {
        let read = |stream: Bytes| {
            let from = ReadFrom::Offset(1);
            let query = MessagesQuery { stream, birth: None, from, limit: 1000, waits: false };
            RequestBody::Stream(StreamQuery::Messages(query))
        };
        let publishes = (0..PUBLISHERS).any(|slot| !self.requests.is_free(slot));
        let (job, body) = match (self.is_settled, self.is_read) {
            _ if publishes => {
                return self.requests.set_timer(0, Duration::from_millis(20), ctx);
            }
            (false, _) => {
                let query = StreamQuery::Info { stream: self.stream.clone() };
                (Job::Audit, RequestBody::Stream(query))
            }
            (true, false) => (Job::Read, read(self.stream.clone())),
            (true, true) => (Job::ReadDead, read(dead_letters_of(&self.stream))),
        };
        self.begin(0, job, body, ctx);
    }

    fn work(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let member = &mut self.members[slot];
        let Some(worker) = member.worker else {
            let ttl_ms = self.rng.range(300, 3_000);
            let grant = LeaseOp::Grant { id: None, ttl_ms, lock_delay_ms: 0 };
            return self.begin(slot, Job::Lease, command(Op::Lease(grant)), ctx);
        };
        let (stream, consumer) = (self.stream.clone(), CONSUMER);
        if !member.is_joined {
            let join = JoinOp {
                stream,
                consumer,
                worker,
                prefetch: self.rng.range(1, 5),
                from: Some(1),
                by_key: false,
                tries: Some(4),
                hold_ms: None,
            };
            let body = Self::stream_command(StreamOp::Join(join));
            return self.begin(slot, Job::Join, body, ctx);
        }
        let Some(Delivery { token, message, .. }) = member.has.pop() else {
            let after = member.after;
            let query = StreamQuery::Deliveries { stream, consumer, worker, after };
            return self.begin(slot, Job::Take, RequestBody::Stream(query), ctx);
        };
        let delivery = DeliveryId { stream, consumer, offset: message.offset, token };
        // In the end all messages must be settled soon.
        let choice = if ctx.record.is_closing { 19 } else { self.rng.below(20) };
        match choice {
            0 => {
                // The worker crashes with its deliveries.
                *member = Member::default();
                self.requests.set_timer(slot, Duration::from_millis(10), ctx);
            }
            1 | 2 => {
                let pause_ms = Some(self.rng.below(300));
                let body = Self::stream_command(StreamOp::Nak { delivery, pause_ms });
                self.begin(slot, Job::Other, body, ctx);
            }
            _ => {
                let number = self.seen.acknowledged.len();
                let (offset, token) = (message.offset, token.0);
                self.seen.acknowledged.push((offset, token, Outcome::Unknown));
                let body = Self::stream_command(StreamOp::Ack(delivery));
                self.begin(slot, Job::Ack(number), body, ctx);
            }
        }
    }

    fn ended(&mut self, slot: usize, job: Job, end: End, ctx: &mut ClientContext<'_>) {
        let answer = match end {
            End::Answered(body) => *body,
            other => return self.failed(slot, job, &other),
        };
        match (job, answer) {
            (Job::Create, _) => self.is_created = true,
            (Job::Publish(numbers), ResponseBody::Command(Reply::Stream(reply))) => {
                let StreamReply::Published(all) = reply else { return };
                for (number, appended) in numbers.into_iter().zip(all) {
                    self.seen.published[number].1 = Outcome::Done(appended.offset);
                }
            }
            (Job::Lease, ResponseBody::Command(Reply::Lease(LeaseReply::Granted { id, .. }))) => {
                self.members[slot].worker = Some(Worker { lease: id, number: 1 });
            }
            (Job::Join, _) => self.members[slot].is_joined = true,
            (Job::Take, ResponseBody::Stream(StreamQueryResponse::Deliveries(all))) => {
                for delivery in &all {
                    let (offset, token) = (delivery.message.offset, delivery.token);
                    let value = value_of(&delivery.message);
                    self.seen.delivered.push((offset, token.0, value));
                    self.members[slot].after = token;
                }
                self.members[slot].has = all;
            }
            (Job::Ack(number), _) => self.seen.acknowledged[number].2 = Outcome::Done(()),
            (Job::Audit, ResponseBody::Stream(StreamQueryResponse::Info(status))) => {
                // Without a consumer nothing was delivered yet.
                self.is_settled = status.info.consumers.iter().any(|consumer| {
                    let open = consumer.held + consumer.paused + consumer.spent;
                    consumer.waiting + open == 0
                });
            }
            (Job::Read, ResponseBody::Stream(StreamQueryResponse::Messages { page, .. })) => {
                self.seen.stream = page.messages.iter().map(value_of).collect();
                self.is_read = true;
            }
            (Job::ReadDead, ResponseBody::Stream(StreamQueryResponse::Messages { page, .. })) => {
                self.seen.dead = page.messages.iter().map(origin_of).collect();
                self.is_done = true;
                ctx.record.note(self.seen.check());
            }
            _ => {}
        }
    }

    fn failed(&mut self, slot: usize, job: Job, end: &End) {
        let refused = matches!(end, End::Refused(_));
        match job {
            Job::Publish(numbers) if refused => {
                for number in numbers {
                    self.seen.published[number].1 = Outcome::Refused;
                }
            }
            Job::Ack(number) if refused => self.seen.acknowledged[number].2 = Outcome::Refused,
            // The lease may have ended: the worker joins again.
            Job::Join | Job::Take => self.members[slot] = Member::default(),
            _ => {}
        }
    }
}

fn value_of(message: &Message) -> Value {
    message.body.first_chunk::<8>().map_or(0, |bytes| Value::from_be_bytes(*bytes))
}

/// The offset that a dead letter had in its stream.
fn origin_of(message: &Message) -> u64 {
    let header = message.headers.iter().find(|(name, _)| name == "atoll-offset");
    let text = header.and_then(|(_, value)| std::str::from_utf8(value).ok());
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

impl Caller for StreamUsers {
    type Job = Job;

    fn requests(&mut self) -> &mut RequestSlots<Job> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        for slot in 0..SLOTS {
            let delay = Duration::from_micros(self.rng.below(100_000));
            self.requests.set_timer(slot, delay, ctx);
        }
    }

    /// When closing, it publishes nothing more and works until every message is settled.
    fn pending_work(&self) -> Option<String> {
        let (shard, settled) = (self.shard, self.is_settled);
        (!self.is_done).then(|| format!("the stream of shard {shard}: all settled: {settled}"))
    }

    fn settle(&mut self, outcome: SlotOutcome<Job>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => {}
            SlotOutcome::Free(slot) => self.next(slot, ctx),
            SlotOutcome::Ended { slot, job, end, .. } => {
                ctx.record.others.1 += u64::from(matches!(end, End::Answered(_)));
                self.ended(slot, job, end, ctx);
                let think = ctx.shell.shape.think.as_micros() as u64;
                let most = if ctx.record.is_closing { 10_000 } else { think.max(1) };
                self.requests.set_timer(slot, Duration::from_micros(self.rng.below(most)), ctx);
            }
        }
    }
}
