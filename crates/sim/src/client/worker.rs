//! Simulated users of one stream: publishers, and workers of one consumer that acknowledge
//! messages, reject them, or crash. Most workers report which messages their programs get, and some
//! become busy. If the stream has partitions, each has two workers, and a
//! publisher repeats each message, under its id, until it is acknowledged.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_api::queue_op::{QueueOp, QueueReply};
use atoll_api::queued_job::QueuedJobId;
use atoll_api::{
    Appended, ConsumerInfo, Delivery, DeliveryId, JoinOp, LeaseOp, LeaseReply, Message, NewMessage,
    Op, Reply, Retention, StreamOp, StreamOptions, StreamReply, StreamStep, Token, TxnOp, TxnStep,
    Worker, WorkerReport, WorkerState, dead_letters_of,
};
use atoll_base::{ClientId, Code, Rng, Sequence, ShardId};
use atoll_cluster::catalog::partitions::partition_of;
use atoll_cluster::{
    MessagesQuery, ReadFrom, RequestBody, ResponseBody, StreamQuery, StreamQueryResponse,
};
use bytes::Bytes;

use super::ClientContext;
use super::agent::Caller;
use super::jobs::command;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use crate::check::streams::{Attempt, Outcome, Seen, TRIES, check_partitions};
use crate::history::{KeyNumber, Value};
use crate::script::Script;
use crate::shell_bug::ShellBug;
use crate::value::{LISTED, encode_key};

/// The first slots publish, the others work.
const PUBLISHERS: usize = 2;
const SLOTS_MIN: usize = 6;
/// The worker that joins as a runner.
const RUNNER: usize = SLOTS_MIN - 1;
/// Messages of a run: at its end all of them are settled.
const MESSAGES_MAX: usize = 150;
/// The timeout of one call.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The acknowledgement timeout.
const HOLD_MS: u64 = 1000;
const CONSUMER: Bytes = Bytes::from_static(b"c");

/// The operation that occupies a slot.
#[derive(Debug)]
pub(crate) enum Job {
    Create,
    Publish(Vec<usize>),
    /// To a partition: the number of the message there, and of the attempt.
    Attempt(usize, usize),
    Lease,
    Join,
    Take,
    Ack(usize),
    Cancel(usize),
    Report(WorkerState),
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
    has: VecDeque<Delivery>,
    reports: bool,
    /// The number of the last report, and the last delivery that the program got.
    report: u64,
    started: Token,
    /// It has said that it is busy, and has not reserved a message since.
    must_reserve: bool,
    may_be_busy: bool,
    reserved: Token,
}

/// The users of one stream.
pub(crate) struct StreamUsers {
    requests: RequestSlots<(usize, Job)>,
    rng: Rng,
    /// By partition; a stream without partitions has one.
    shards: Vec<ShardId>,
    seen: Vec<Seen>,
    attempts: Vec<Attempt>,
    /// By publisher: the attempt that it repeats.
    repeats: [Option<usize>; PUBLISHERS],
    /// The partitions that are created.
    created: usize,
    members: Vec<Member>,
    /// Otherwise some workers are those of an older client, whose waiting messages can fail.
    all_report: bool,
    /// Each ack and nak is the step of a transaction, whose client sends nothing else.
    has_one_shots: bool,
    /// It is a work stream, whose publishers also delay jobs, cancel them and run them at once.
    has_cancels: bool,
    /// Every message of the partition that is checked next is settled.
    is_settled: bool,
    /// Its consumer at the last audit.
    audited: Option<ConsumerInfo>,
    is_read: bool,
    /// The partitions that are read to their end.
    done: usize,
}

impl StreamUsers {
    pub(crate) fn new(
        number: u32,
        shards: &[ShardId],
        script: Option<&Script>,
        mut rng: Rng,
    ) -> Self {
        let slots = SLOTS_MIN.max(PUBLISHERS + 2 * shards.len());
        Self {
            requests: RequestSlots::new(number, slots, rng.fork()),
            all_report: rng.chance(3, 4),
            has_one_shots: script.is_some_and(Script::has_one_shots),
            rng,
            shards: shards.to_vec(),
            seen: shards.iter().map(|_| Seen::default()).collect(),
            attempts: Vec::new(),
            repeats: [None; PUBLISHERS],
            created: 0,
            has_cancels: false,
            members: (0..slots).map(|_| Member::default()).collect(),
            is_settled: false,
            audited: None,
            is_read: false,
            done: 0,
        }
    }

    pub(crate) fn with_cancels(number: u32, shard: ShardId, rng: Rng) -> Self {
        Self { has_cancels: true, ..Self::new(number, &[shard], None, rng) }
    }

    fn stream_command(op: StreamOp) -> RequestBody {
        command(Op::Stream(op))
    }

    fn stream(&self, at: usize) -> Bytes {
        encode_key(self.shards[at], KeyNumber(if self.has_cancels { LISTED + 3 } else { LISTED }))
    }

    fn begin(
        &mut self,
        slot: usize,
        job: (usize, Job),
        body: RequestBody,
        ctx: &mut ClientContext<'_>,
    ) {
        ctx.record.others.0 += 1;
        let shard = self.shards[job.0];
        let call = match step_of(&body).filter(|_| self.has_one_shots) {
            Some(step) => {
                let txn = TxnOp { then: vec![TxnStep::Stream(step)], ..TxnOp::default() };
                let id = (ClientId(self.rng.next_u64() | 1), Sequence(1));
                RetryingCall::new(shard, command(Op::Txn(txn)), TIMEOUT).with_id(id)
            }
            None => RetryingCall::new(shard, body, TIMEOUT),
        };
        self.requests.start_call(slot, job, call, ctx);
    }

    fn next(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let (at, count) = (self.created, self.shards.len());
        if self.done == count {
            return;
        }
        if at < count {
            let retention = if self.has_cancels { Retention::Work } else { Retention::Limits };
            let (stream, options) =
                (self.stream(at), StreamOptions { retention, ..StreamOptions::default() });
            let body = Self::stream_command(StreamOp::Create { stream, options });
            return self.begin(slot, (at, Job::Create), body, ctx);
        }
        let published: usize = self.seen.iter().map(|it| it.published.len()).sum();
        let publishes = !ctx.record.is_closing && published < MESSAGES_MAX;
        if self.has_cancels && publishes && slot < PUBLISHERS && self.rng.chance(1, 2) {
            return self.change_job(slot, ctx);
        }
        match slot {
            0 if ctx.record.is_closing => self.look(ctx),
            0..PUBLISHERS if publishes && count > 1 => self.attempt(slot, ctx),
            0..PUBLISHERS if publishes => self.publish(slot, ctx),
            0..PUBLISHERS => self.requests.set_timer(slot, Duration::from_millis(50), ctx),
            _ => self.work(slot, ctx),
        }
    }

    fn publish(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let (mut messages, mut numbers) = (Vec::new(), Vec::new());
        for _ in 0..self.rng.range(1, 4) {
            let value = ctx.record.next_value();
            numbers.push(self.seen[0].published.len());
            self.seen[0].published.push((value, Outcome::Unknown));
            let body = Bytes::copy_from_slice(&value.to_be_bytes());
            let delay_ms = if self.has_cancels { 400 * self.rng.below(2) } else { 0 };
            messages.push(NewMessage { body, delay_ms, ..NewMessage::default() });
        }
        let body = Self::stream_command(StreamOp::Publish { stream: self.stream(0), messages });
        self.begin(slot, (0, Job::Publish(numbers)), body, ctx);
    }

    /// Cancels one of the last jobs, or runs it now.
    fn change_job(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let seen = &mut self.seen[0];
        let recent = seen.published.iter().rev().nth(self.rng.below(8) as usize);
        let Some(&(_, Outcome::Done(offset))) = recent else { return self.publish(slot, ctx) };
        let id = QueuedJobId::new(None, offset);
        let (job, op) = if self.rng.chance(1, 4) {
            (Job::Other, QueueOp::RunNow(id))
        } else {
            seen.cancels.push((offset, Outcome::Unknown));
            (Job::Cancel(seen.cancels.len() - 1), QueueOp::Cancel(id))
        };
        let body = Self::stream_command(StreamOp::Queue { stream: self.stream(0), op });
        self.begin(slot, (0, job), body, ctx);
    }

    /// Publishes one message to its partition. No two publishers share a key.
    fn attempt(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let (value, number) = (ctx.record.next_value(), self.attempts.len());
        let own_key = self.rng.below(4) * PUBLISHERS as u64 + slot as u64;
        let new = (number as u64, self.rng.chance(2, 3).then_some(own_key));
        let earlier = self.repeats[slot].replace(number).map(|it| self.attempts[it]);
        let (id, key) = earlier.map_or(new, |it| (it.id, it.key));
        let message = NewMessage {
            id: Some(id.to_string().into()),
            key: key.map(|key| format!("key {key}").into()).unwrap_or_default(),
            body: Bytes::copy_from_slice(&value.to_be_bytes()),
            ..NewMessage::default()
        };
        let count = self.shards.len();
        let mut at = partition_of(&message, count as u32, self.rng.below(256)) as usize;
        if earlier.is_some() && ctx.shell.injects(ShellBug::RetryChangesPartition) {
            at = (at + 1) % count;
        }
        self.attempts.push(Attempt { value, id, key, acknowledged: None });
        let job = Job::Attempt(self.seen[at].published.len(), number);
        self.seen[at].published.push((value, Outcome::Unknown));
        let op = StreamOp::Publish { stream: self.stream(at), messages: vec![message] };
        self.begin(slot, (at, job), Self::stream_command(op), ctx);
    }

    /// For each partition, checks that all messages are settled, then reads it.
    fn look(&mut self, ctx: &mut ClientContext<'_>) {
        let read = |stream: Bytes| {
            let from = ReadFrom::Offset(1);
            let query = MessagesQuery { stream, birth: None, from, limit: 1000, waits: false };
            RequestBody::Stream(StreamQuery::Messages(query))
        };
        let publishes = (0..PUBLISHERS).any(|slot| !self.requests.is_free(slot));
        let stream = self.stream(self.done);
        let (job, body) = match (self.is_settled, self.is_read) {
            _ if publishes => {
                return self.requests.set_timer(0, Duration::from_millis(20), ctx);
            }
            (false, _) => {
                let query =
                    StreamQuery::Info { stream, counts_only: false, without_deferred: false };
                (Job::Audit, RequestBody::Stream(query))
            }
            (true, false) => (Job::Read, read(stream)),
            (true, true) => (Job::ReadDead, read(dead_letters_of(&stream))),
        };
        self.begin(0, (self.done, job), body, ctx);
    }

    fn work(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let at = slot % self.shards.len();
        let stream = self.stream(at);
        let member = &mut self.members[slot];
        let Some(worker) = member.worker else {
            let ttl_ms = self.rng.range(300, 3_000);
            let grant = LeaseOp::Grant { id: None, ttl_ms, lock_delay_ms: 0 };
            return self.begin(slot, (at, Job::Lease), command(Op::Lease(grant)), ctx);
        };
        let consumer = CONSUMER;
        if !member.is_joined {
            // The shard must apply a runner's single try to no worker. Before format 8 it can't join.
            let is_runner = slot == RUNNER && self.shards.len() == 1 && member.reports;
            let join = JoinOp {
                stream,
                consumer,
                worker,
                prefetch: self.rng.range(1, 5),
                from: Some(1),
                by_key: self.shards.len() > 1,
                tries: Some(if is_runner { 1 } else { TRIES }),
                hold_ms: member.reports.then_some(HOLD_MS),
                reports: member.reports,
                may_lapse: false,
                is_runner,
            };
            let body = Self::stream_command(StreamOp::Join(join));
            return self.begin(slot, (at, Job::Join), body, ctx);
        }
        // In the end all messages must be settled soon.
        let choice = if ctx.record.is_closing { 19 } else { self.rng.below(20) };
        let state = match member.has.front().filter(|_| member.reports) {
            None if member.may_be_busy => Some(WorkerState::Asking),
            Some(_) if choice == 3 || choice == 4 => Some(WorkerState::Busy),
            Some(it) if (it.is_suspect || member.must_reserve) && it.token > member.reserved => {
                if it.is_suspect {
                    self.seen[at].received.insert((it.message.offset, it.token.0));
                }
                Some(WorkerState::Reserving(it.token))
            }
            _ => None,
        };
        if let Some(state) = state {
            return self.report(slot, state, ctx);
        }
        let Some(Delivery { token, message, .. }) = member.has.pop_front() else {
            let after = member.after;
            let query = StreamQuery::Deliveries { stream, consumer, worker, after };
            return self.begin(slot, (at, Job::Take), RequestBody::Stream(query), ctx);
        };
        member.started = token;
        self.seen[at].received.insert((message.offset, token.0));
        let delivery = DeliveryId { stream, consumer, offset: message.offset, token };
        match choice {
            0 => {
                // The worker crashes with its deliveries.
                *member = Member::default();
                self.requests.set_timer(slot, Duration::from_millis(10), ctx);
            }
            1 | 2 => {
                let pause_ms = Some(self.rng.below(300));
                let body = Self::stream_command(StreamOp::Nak { delivery, pause_ms });
                self.begin(slot, (at, Job::Other), body, ctx);
            }
            // The program keeps the message until its hold ends.
            5 if member.reports => self.report(slot, WorkerState::Asking, ctx),
            _ => {
                let number = self.seen[at].acknowledged.len();
                let (offset, token) = (message.offset, token.0);
                self.seen[at].acknowledged.push((offset, token, Outcome::Unknown));
                let body = Self::stream_command(StreamOp::Ack(delivery));
                self.begin(slot, (at, Job::Ack(number)), body, ctx);
            }
        }
    }

    fn report(&mut self, slot: usize, state: WorkerState, ctx: &mut ClientContext<'_>) {
        let at = slot % self.shards.len();
        let (stream, member) = (self.stream(at), &mut self.members[slot]);
        let Some(worker) = member.worker else { return };
        member.report += 1;
        member.must_reserve |= state == WorkerState::Busy;
        member.may_be_busy |= state == WorkerState::Busy;
        let (number, started) = (member.report, member.started);
        let report = WorkerReport { stream, consumer: CONSUMER, worker, number, started, state };
        let body = Self::stream_command(StreamOp::Report(report));
        self.begin(slot, (at, Job::Report(state)), body, ctx);
    }

    fn ended(
        &mut self,
        slot: usize,
        (at, job): (usize, Job),
        end: End,
        ctx: &mut ClientContext<'_>,
    ) {
        let answer = match end {
            End::Answered(body) => *body,
            other => return self.failed(slot, (at, job), &other),
        };
        match (job, answer) {
            (Job::Create, _) => self.created = self.created.max(at + 1),
            (Job::Publish(numbers), ResponseBody::Command(Reply::Stream(reply))) => {
                let StreamReply::Published(all) = reply else { return };
                for (number, appended) in numbers.into_iter().zip(all) {
                    self.seen[at].published[number].1 = Outcome::Done(appended.offset);
                }
            }
            (Job::Attempt(number, attempt), ResponseBody::Command(Reply::Stream(reply))) => {
                let StreamReply::Published(all) = reply else { return };
                let Some(&Appended { offset, duplicate }) = all.first() else { return };
                self.seen[at].published[number].1 =
                    if duplicate { Outcome::Refused } else { Outcome::Done(offset) };
                self.attempts[attempt].acknowledged = Some((at, offset));
                // Some responses are lost on their way to the application, which then retries.
                self.repeats[slot].take_if(|_| self.rng.chance(7, 8));
            }
            (Job::Lease, ResponseBody::Command(Reply::Lease(LeaseReply::Granted { id, .. }))) => {
                self.members[slot].worker = Some(Worker { lease: id, number: 1 });
                self.members[slot].reports = self.all_report || self.rng.chance(1, 2);
            }
            (Job::Join, _) => self.members[slot].is_joined = true,
            (Job::Take, ResponseBody::Stream(StreamQueryResponse::Deliveries(all))) => {
                for delivery in &all {
                    let (offset, token) = (delivery.message.offset, delivery.token);
                    let value = value_of(&delivery.message);
                    self.seen[at].delivered.push((offset, token.0, value));
                    self.seen[at].failures.push((offset, token.0, delivery.failures));
                    self.members[slot].after = token;
                }
                self.members[slot].has = all.into();
            }
            (Job::Report(state), _) => {
                let member = &mut self.members[slot];
                member.may_be_busy = state == WorkerState::Busy;
                if let WorkerState::Reserving(token) = state {
                    (member.reserved, member.must_reserve) = (token, false);
                }
            }
            (Job::Cancel(number), ResponseBody::Command(Reply::Queue(QueueReply::Changed(it)))) => {
                self.seen[at].cancels[number].1 =
                    if it.is_done() { Outcome::Done(()) } else { Outcome::Refused };
            }
            (Job::Ack(number), _) => self.seen[at].acknowledged[number].2 = Outcome::Done(()),
            (Job::Audit, ResponseBody::Stream(StreamQueryResponse::Info(status))) => {
                // A backoff follows the wall clocks, so it waits until the nodes have accepted a time.
                ctx.record.time.is_awaited |=
                    status.info.consumers.iter().any(|it| it.paused + it.delayed > 0);
                self.audited = status.info.consumers.first().cloned();
                // Without a consumer nothing was delivered yet.
                self.is_settled = status.info.consumers.iter().any(|consumer| {
                    let open = consumer.held + consumer.paused + consumer.spent + consumer.delayed;
                    consumer.waiting + open == 0
                });
            }
            (Job::Read, ResponseBody::Stream(StreamQueryResponse::Messages { page, .. })) => {
                self.seen[at].stream = page.messages.iter().map(value_of).collect();
                self.is_read = true;
            }
            (Job::ReadDead, ResponseBody::Stream(StreamQueryResponse::Messages { page, .. })) => {
                self.seen[at].dead = page.messages.iter().map(origin_of).collect();
                (self.done, self.is_settled, self.is_read) = (at + 1, false, false);
                if self.done == self.shards.len() {
                    ctx.record.note(match self.has_cancels {
                        true => self.seen[0].check_cancels(),
                        false => check_partitions(&self.seen, &self.attempts),
                    });
                    // Allowed by docs/versions.md: "messages that wait in its buffer also count as failed"
                    if self.all_report {
                        ctx.record.note(self.seen.iter().try_for_each(Seen::check_failures));
                    }
                }
            }
            _ => {}
        }
    }

    fn failed(&mut self, slot: usize, (at, job): (usize, Job), end: &End) {
        let refused = matches!(end, End::Refused(_));
        let is_gone = matches!(end, End::Refused(it) if matches!(it.code, Code::PreconditionFailed | Code::NotFound));
        match job {
            Job::Publish(numbers) if refused => {
                for number in numbers {
                    self.seen[at].published[number].1 = Outcome::Refused;
                }
            }
            Job::Attempt(number, _) if refused => {
                self.seen[at].published[number].1 = Outcome::Refused
            }
            Job::Cancel(number) if refused => self.seen[at].cancels[number].1 = Outcome::Refused,
            Job::Ack(number) if refused => self.seen[at].acknowledged[number].2 = Outcome::Refused,
            // An idle worker has taken the message. The library skips it only after these codes too.
            Job::Report(WorkerState::Reserving(_)) if is_gone => {
                self.members[slot].has.pop_front();
            }
            // The lease may have ended: the worker joins again.
            Job::Join | Job::Take | Job::Report(_) => self.members[slot] = Member::default(),
            _ => {}
        }
    }
}

/// An ack or a nak as the step of a transaction.
fn step_of(body: &RequestBody) -> Option<StreamStep> {
    let RequestBody::Command(command) = body else { return None };
    match &command.op {
        Op::Stream(StreamOp::Ack(delivery)) => Some(StreamStep::Ack(delivery.clone())),
        Op::Stream(StreamOp::Nak { delivery, pause_ms }) => {
            Some(StreamStep::Nak { delivery: delivery.clone(), pause_ms: *pause_ms })
        }
        _ => None,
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
    /// With its partition.
    type Job = (usize, Job);

    fn requests(&mut self) -> &mut RequestSlots<(usize, Job)> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        for slot in 0..self.members.len() {
            let delay = Duration::from_micros(self.rng.below(100_000));
            self.requests.set_timer(slot, delay, ctx);
        }
    }

    /// When closing, it publishes nothing more and works until every message is settled.
    fn pending_work(&self) -> Option<String> {
        let (shard, settled) = (self.shards.get(self.done)?, self.is_settled);
        Some(format!("the stream of shard {shard}: all settled: {settled}, {:?}", self.audited))
    }

    fn settle(&mut self, outcome: SlotOutcome<(usize, Job)>, ctx: &mut ClientContext<'_>) {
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
