//! The users of a work stream with two consumers, whose jobs become dead letters when they fail
//! once. An operator redrives, retries, cancels and purges them, also in transactions, and runs
//! delayed jobs at once. After each change the client reads the stream or its dead letters.

use std::collections::VecDeque;

use atoll_api::queue_op::QueueOp;
use atoll_api::queued_job::QueuedJobId;
use atoll_api::stream_op::YEAR_MS;
use atoll_api::{
    Delivery, DeliveryId, JoinOp, LeaseOp, MessagePage, NewMessage, Op, Reply, Retention, StreamOp,
    StreamOptions, StreamStep, Token, TxnOp, TxnStep, Worker, dead_letters_of,
};
use atoll_base::{Failure, LeaseId, Rng, Timestamp};
use atoll_cluster::{RequestBody, ResponseBody, StreamQuery, StreamQueryResponse};

use super::ClientContext;
use super::account_group::Group;
use super::sequential::{Call, ENDLESS_TTL_MS, Name, Next, Workload, read_messages};
use crate::check::Violation;
use crate::check::dead_letters::{CHECKER, CONSUMERS, QueueModel};
use crate::value::REDRIVEN_FROM;

/// No job is published while the stream and its dead letters have so many.
const JOBS_MAX: usize = 12;

/// A worker that has joined its consumer.
struct Member {
    worker: Worker,
    /// The token of its last delivery.
    after: Token,
    has: Vec<Delivery>,
}

pub(crate) struct Redriver {
    rng: Rng,
    stream: Name,
    /// The streams that it has used.
    streams: u32,
    lease: LeaseId,
    last_worker: u64,
    /// By consumer.
    members: [Option<Member>; CONSUMERS.len()],
    /// The consumer whose worker has made the current call.
    consumer: usize,
    planned: VecDeque<Call>,
    must_read_jobs: bool,
    must_read_letters: bool,
    model: QueueModel,
}

impl Redriver {
    pub(crate) fn new(number: u32, group: Group, rng: Rng) -> Self {
        Self::with_stream(group, 0, LeaseId(u64::from(number) << 32), rng)
    }

    fn with_stream(group: Group, streams: u32, lease: LeaseId, rng: Rng) -> Self {
        let stream = Name::new(group, REDRIVEN_FROM + streams);
        let grant = LeaseOp::Grant { id: Some(lease), ttl_ms: ENDLESS_TTL_MS, lock_delay_ms: 0 };
        let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
        let create = StreamOp::Create { stream: stream.key.clone(), options };
        let planned = [stream.command(Op::Lease(grant)), stream.stream_command(create)].into();
        let mut this = Self {
            rng,
            stream,
            streams: streams + 1,
            lease,
            last_worker: 0,
            members: Default::default(),
            consumer: 0,
            planned,
            must_read_jobs: false,
            must_read_letters: false,
            model: QueueModel::default(),
        };
        for consumer in 0..CONSUMERS.len() {
            let join = this.join(consumer);
            this.planned.push_back(join);
        }
        // A command of format 6 gives the shard the rules that the model has.
        let nothing = QueueOp::Purge { from: QueuedJobId::new(None, 1), before: 1 };
        this.planned.push_back(this.queue_command(nothing));
        this
    }

    fn queue_command(&self, op: QueueOp) -> Call {
        self.stream.stream_command(StreamOp::Queue { stream: self.stream.key.clone(), op })
    }

    fn transaction(&self, step: StreamStep) -> Call {
        let then = vec![TxnStep::Stream(step)];
        self.stream.command(Op::Txn(TxnOp { then, ..TxnOp::default() }))
    }

    fn publish(&mut self, ctx: &mut ClientContext<'_>) -> Call {
        let stream = self.stream.key.clone();
        let due = Timestamp(1);
        let mut messages = Vec::new();
        for _ in 0..self.rng.range(1, 4) {
            let body = ctx.record.next_value().to_string().into();
            let delay_ms = if self.rng.chance(1, 5) { YEAR_MS } else { 0 };
            messages.push(NewMessage { body, delay_ms, ..NewMessage::default() });
        }
        match self.rng.below(6) {
            0 => self.queue_command(QueueOp::PublishAt { messages, due }),
            1 => {
                self.transaction(StreamStep::PublishAt { stream, message: messages.remove(0), due })
            }
            _ => self.stream.stream_command(StreamOp::Publish { stream, messages }),
        }
    }

    fn choose(&mut self, ctx: &mut ClientContext<'_>) -> Call {
        let stream = self.stream.key.clone();
        let (job, letter) = self.model.next_offsets();
        let is_dead = self.rng.chance(2, 3);
        let end = if is_dead { letter } else { job };
        let offset = end.saturating_sub(self.rng.range(1, 6)).max(1);
        let id =
            if is_dead { QueuedJobId::dead(None, offset) } else { QueuedJobId::new(None, offset) };
        let has_workers = self.members.iter().any(Option::is_some);
        if let Some(delayed) = self.model.first_delayed().filter(|_| self.rng.chance(1, 15)) {
            return self.queue_command(QueueOp::RunNow(QueuedJobId::new(None, delayed)));
        }
        match self.rng.below(20) {
            0..4 if self.model.count() < JOBS_MAX => self.publish(ctx),
            4 | 5 => {
                let (before, limit) =
                    (letter + 1 - self.rng.below(3).min(letter), self.rng.range(1, 4));
                self.stream.stream_command(StreamOp::Redrive { stream, before, limit })
            }
            6..9 if is_dead && offset < end => self.queue_command(QueueOp::RunNow(id)),
            9 if offset < end && self.rng.chance(1, 2) => {
                self.transaction(StreamStep::Cancel { stream, job: id })
            }
            9 if offset < end => self.queue_command(QueueOp::Cancel(id)),
            // The model does not know which jobs a worker is about to get.
            10 if is_dead || !has_workers => {
                let before = offset + self.rng.below(4);
                self.queue_command(QueueOp::Purge { from: id, before })
            }
            _ => {
                let consumer = self.rng.below(CONSUMERS.len() as u64) as usize;
                self.work(consumer, ctx)
            }
        }
    }

    fn join(&mut self, consumer: usize) -> Call {
        self.last_worker += 1;
        let worker = Worker { lease: self.lease, number: self.last_worker };
        self.members[consumer] = Some(Member { worker, after: Token::default(), has: Vec::new() });
        self.stream.stream_command(StreamOp::Join(JoinOp {
            stream: self.stream.key.clone(),
            consumer: CONSUMERS[consumer].into(),
            worker,
            prefetch: self.rng.range(1, 4),
            from: None,
            by_key: false,
            tries: Some(1),
            hold_ms: None,
            reports: false,
            may_lapse: false,
            is_runner: false,
        }))
    }

    /// The next call of a consumer's worker. When the run is closing, it acknowledges each job.
    fn work(&mut self, at: usize, ctx: &ClientContext<'_>) -> Call {
        self.consumer = at;
        let (stream, consumer) = (self.stream.key.clone(), CONSUMERS[at].into());
        let Some(Member { worker, after, has }) = &mut self.members[at] else {
            return self.join(at);
        };
        let (worker, after, may_fail) = (*worker, *after, !ctx.record.is_closing);
        if !self.model.has_jobs(at) || may_fail && self.rng.chance(1, 8) {
            self.members[at] = None;
            return self.stream.stream_command(StreamOp::Leave { stream, consumer, worker });
        }
        let Some(Delivery { token, message, .. }) = has.pop() else {
            let query = StreamQuery::Deliveries { stream, consumer, worker, after };
            return self.stream.call(RequestBody::Stream(query));
        };
        let delivery = DeliveryId { stream, consumer, offset: message.offset, token };
        if may_fail && self.rng.chance(1, 8) {
            let reason = "no".to_owned();
            return self.transaction(StreamStep::Fail { delivery, pause_ms: None, reason });
        }
        self.stream.stream_command(match self.rng.below(3) {
            0 if may_fail => StreamOp::Nak { delivery, pause_ms: None },
            1 if may_fail => StreamOp::Fail { delivery, pause_ms: None, reason: "no".to_owned() },
            _ => StreamOp::Ack(delivery),
        })
    }

    fn on_deliveries(&mut self, all: Vec<Delivery>) -> Result<(), Violation> {
        let member = self.members[self.consumer].as_mut().expect("a member has asked");
        for delivery in all {
            self.model.on_delivery(self.consumer, &delivery.message)?;
            member.after = delivery.token;
            member.has.push(delivery);
        }
        Ok(())
    }

    fn on_page(&mut self, page: &MessagePage) -> Result<(), Violation> {
        if self.must_read_letters {
            self.must_read_letters = !self.model.on_letters(page)?;
        } else {
            self.must_read_jobs = !self.model.on_jobs(page)?;
        }
        Ok(())
    }
}

impl Workload for Redriver {
    fn next(&mut self, ctx: &mut ClientContext<'_>) -> Next {
        if let Some(call) = self.planned.pop_front() {
            return Next::Call(call);
        }
        let stream = self.stream.key.clone();
        let unfinished = (0..CONSUMERS.len()).find(|at| self.model.has_jobs(*at));
        Next::Call(match unfinished {
            _ if self.must_read_letters => {
                self.stream.call(read_messages(dead_letters_of(&stream)))
            }
            _ if self.must_read_jobs => self.stream.call(read_messages(stream)),
            _ if !ctx.record.is_closing => self.choose(ctx),
            Some(consumer) => self.work(consumer, ctx),
            None => return Next::Done,
        })
    }

    fn on_result(
        &mut self,
        request: &RequestBody,
        result: Result<ResponseBody, Failure>,
        _: &mut ClientContext<'_>,
    ) -> Result<(), Violation> {
        match (request, result) {
            (RequestBody::Command(command), Ok(ResponseBody::Command(reply))) => {
                let before = self.model.letter_offsets();
                match (&command.op, reply) {
                    (Op::Stream(op), reply) => self.model.on_command(op, &reply)?,
                    (Op::Txn(txn), Reply::Txn { mut results, .. }) => {
                        let step = txn.then[0].on_stream().expect("it has one stream step");
                        self.model.on_step(step.clone(), results.remove(0))?;
                    }
                    _ => return Ok(()),
                }
                self.must_read_jobs = self.planned.is_empty();
                self.must_read_letters = self.model.letter_offsets() != before;
                Ok(())
            }
            (_, Ok(ResponseBody::Stream(StreamQueryResponse::Deliveries(all)))) => {
                self.on_deliveries(all)
            }
            (_, Ok(ResponseBody::Stream(StreamQueryResponse::Messages { page, .. }))) => {
                self.on_page(&page)
            }
            (_, other) => Err(Violation::new(CHECKER, format!("{request:?} returned {other:?}"))),
        }
    }

    fn restart(&mut self) {
        let lease = LeaseId(self.lease.0 + 1);
        *self = Self::with_stream(self.stream.group, self.streams, lease, self.rng.fork());
    }
}
