//! The users of a small work stream with one or two consumers. A publisher replaces, keeps out and
//! cancels jobs by their names: with commands, with transactions, and with parts that stay prepared
//! for a while. Workers acknowledge, fail, reject and postpone the jobs. After each change the client
//! reads the stream.

use std::collections::VecDeque;

use atoll_api::queue_op::{NamedPublish, QueueOp, QueueReply};
use atoll_api::{
    Decision, Delivery, DeliveryId, Expiry, IntentOp, IntentReply, JoinOp, LeaseOp, NewMessage, Op,
    PartKey, Reply, Retention, StreamOp, StreamOptions, StreamStatus, StreamStep, Token, TxnId,
    TxnOp, TxnResult, TxnStep, Worker, dead_letters_of,
};
use atoll_base::{ClientId, Code, Failure, LeaseId, Rng, Sequence, Timestamp};
use atoll_cluster::{RequestBody, ResponseBody, StreamQuery, StreamQueryResponse};

use super::ClientContext;
use super::account_group::Group;
use super::sequential::{Call, ENDLESS_TTL_MS, Name, Next, Workload, read_messages};
use crate::check::named_jobs::{CHECKER, CONSUMERS, Change, JOBS_MAX, LONG_MS, NamedModel};
use crate::check::{Violation, require};
use crate::value::NAMED_FROM;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const WAITS_MS: [u64; 4] = [0, 0, 150, LONG_MS];

/// A worker that has joined its consumer.
struct Member {
    worker: Worker,
    prefetch: usize,
    /// The token of its last delivery.
    after: Token,
    has: Vec<Delivery>,
}

/// What the client reads next, in this order.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Read {
    Letters,
    Info,
    /// Those of this consumer. The info is then read again.
    Deliveries(usize),
    Jobs,
    Nothing,
}

/// What the current command does.
enum Sent {
    Other,
    /// Steps with names, and what they should do; `None` if the stream has no room.
    Names(Option<Change>),
    /// The worker of this consumer ends a delivery.
    Verdict(usize, StreamStep),
}

pub(crate) struct NamedJobUser {
    rng: Rng,
    stream: Name,
    /// The streams that it has used.
    streams: u32,
    lease: LeaseId,
    last_worker: u64,
    /// By consumer.
    members: Vec<Option<Member>>,
    planned: VecDeque<Call>,
    sent: Sent,
    /// The transaction of its last prepare, and what that will do if it is prepared now.
    last_txn: Option<TxnId>,
    prepared: Option<Change>,
    read: Read,
    is_deleted: bool,
    model: NamedModel,
}

impl Member {
    fn has_room(&self) -> bool {
        self.has.len() < self.prefetch
    }
}

impl NamedJobUser {
    pub(crate) fn new(number: u32, group: Group, rng: Rng) -> Self {
        Self::with_stream(group, 0, LeaseId(u64::from(number) << 32), rng)
    }

    fn with_stream(group: Group, streams: u32, lease: LeaseId, mut rng: Rng) -> Self {
        let stream = Name::new(group, NAMED_FROM + streams);
        let grant = LeaseOp::Grant { id: Some(lease), ttl_ms: ENDLESS_TTL_MS, lock_delay_ms: 0 };
        let max_messages = Some(JOBS_MAX as u64);
        let options =
            StreamOptions { retention: Retention::Work, max_messages, ..StreamOptions::default() };
        let create = StreamOp::Create { stream: stream.key.clone(), options };
        let planned = [stream.command(Op::Lease(grant)), stream.stream_command(create)].into();
        let consumers = if rng.chance(1, 3) { CONSUMERS.len() } else { 1 };
        let mut this = Self {
            rng,
            stream,
            streams: streams + 1,
            lease,
            last_worker: 0,
            members: (0..consumers).map(|_| None).collect(),
            planned,
            sent: Sent::Other,
            last_txn: None,
            prepared: None,
            read: Read::Nothing,
            is_deleted: false,
            model: NamedModel::new(consumers),
        };
        for consumer in 0..consumers {
            let join = this.join(consumer);
            this.planned.push_back(join);
        }
        this
    }

    fn choose(&mut self, ctx: &mut ClientContext<'_>) -> Call {
        if self.prepared.is_some() && (ctx.record.is_closing || self.rng.chance(1, 5)) {
            let decision = if self.rng.chance(3, 4) { Decision::Commit } else { Decision::Abort };
            return self.resolve(decision).expect("it has prepared a part");
        }
        if ctx.record.is_closing {
            self.is_deleted = true;
            return self
                .stream
                .stream_command(StreamOp::Delete { stream: self.stream.key.clone() });
        }
        if self.prepared.is_some() || self.rng.chance(1, 2) {
            let consumer = self.rng.below(self.members.len() as u64) as usize;
            return self.work(consumer);
        }
        // A worker with room may get a job at any moment, which the model would not know.
        match self.members.iter().position(|it| it.as_ref().is_some_and(Member::has_room)) {
            Some(consumer) => self.leave(consumer),
            None => self.use_names(ctx),
        }
    }

    fn resolve(&self, decision: Decision) -> Option<Call> {
        let (txn, key) = (self.last_txn?, self.stream.key.clone());
        Some(self.stream.command(Op::Intent(IntentOp::Resolve { txn, key, decision, time: None })))
    }

    fn use_names(&mut self, ctx: &mut ClientContext<'_>) -> Call {
        let is_due = |name: &&str| self.model.has_due_job(name);
        let due = NAMES.iter().position(is_due).filter(|_| self.rng.chance(2, 3));
        let first = due.unwrap_or_else(|| self.rng.below(NAMES.len() as u64) as usize);
        let names = NAMES.iter().cycle().skip(first).take(self.rng.range(1, 4) as usize);
        let mut steps = Vec::from_iter(names.map(|name| self.named_step(name, ctx)));
        let stream = self.stream.key.clone();
        if self.rng.chance(1, 2) {
            steps.truncate(1);
            self.sent = Sent::Names(self.model.predict(&steps));
            let op = match steps.remove(0) {
                StreamStep::PublishNamed { job, .. } => QueueOp::PublishNamed(job),
                _ => QueueOp::CancelNamed(NAMES[first].into()),
            };
            return self.stream.stream_command(StreamOp::Queue { stream, op });
        }
        self.sent = Sent::Names(self.model.predict(&steps));
        let part = transaction(steps);
        // After a split, a prepare would need a new id.
        match self.stream.group {
            Group::Fixed(shard) if self.rng.chance(2, 3) => {
                let txn =
                    TxnId { client: ClientId(self.rng.next_u64() | 1), sequence: Sequence(1) };
                self.last_txn = Some(txn);
                let anchor = PartKey { keyspace: ctx.shell.keyspace(shard), key: stream.clone() };
                let prepare =
                    IntentOp::Prepare { txn, key: stream, anchor, part, guards: Vec::new() };
                self.stream.command(Op::Intent(prepare))
            }
            _ => self.stream.command(Op::Txn(part)),
        }
    }

    fn named_step(&mut self, name: &'static str, ctx: &mut ClientContext<'_>) -> StreamStep {
        let stream = self.stream.key.clone();
        if self.rng.chance(1, 5) {
            return StreamStep::CancelNamed { stream, name: name.into() };
        }
        let body = ctx.record.next_value().to_be_bytes().to_vec().into();
        let job = NamedPublish {
            name: name.into(),
            message: NewMessage { body, delay_ms: self.wait_ms(), ..NewMessage::default() },
            due: self.rng.chance(1, 4).then_some(Timestamp(1)),
            keeps_existing: self.rng.chance(1, 2),
            may_grow: self.rng.chance(9, 10),
        };
        StreamStep::PublishNamed { stream, job: Box::new(job) }
    }

    fn wait_ms(&mut self) -> u64 {
        *self.rng.pick(&WAITS_MS).expect("there are waits")
    }

    fn join(&mut self, consumer: usize) -> Call {
        self.last_worker += 1;
        let worker = Worker { lease: self.lease, number: self.last_worker };
        let prefetch = self.rng.range(1, 3);
        self.members[consumer] = Some(Member {
            worker,
            prefetch: prefetch as usize,
            after: Token::default(),
            has: Vec::new(),
        });
        self.stream.stream_command(StreamOp::Join(JoinOp {
            stream: self.stream.key.clone(),
            consumer: CONSUMERS[consumer].into(),
            worker,
            prefetch,
            from: None,
            by_key: false,
            tries: Some(0),
            hold_ms: None,
            reports: false,
            may_lapse: false,
            is_runner: false,
        }))
    }

    fn leave(&mut self, at: usize) -> Call {
        let Member { worker, .. } = self.members[at].take().expect("the consumer has a worker");
        self.model.on_leave(at);
        let (stream, consumer) = (self.stream.key.clone(), CONSUMERS[at].into());
        self.stream.stream_command(StreamOp::Leave { stream, consumer, worker })
    }

    fn work(&mut self, at: usize) -> Call {
        let Some(member) = &mut self.members[at] else { return self.join(at) };
        let Some(Delivery { token, message, .. }) = member.has.pop() else { return self.leave(at) };
        let (stream, consumer) = (self.stream.key.clone(), CONSUMERS[at].into());
        let id = DeliveryId { stream, consumer, offset: message.offset, token };
        let delivery = id.clone();
        let wait_ms = self.wait_ms();
        let (op, step) = match self.rng.below(6) {
            0 => {
                let pause_ms = Some(wait_ms);
                (StreamOp::Nak { delivery, pause_ms }, StreamStep::Nak { delivery: id, pause_ms })
            }
            1 => (
                StreamOp::Reject { delivery, reason: "no".to_owned() },
                StreamStep::reject(id, "no"),
            ),
            2 | 3 => {
                let until = if self.rng.chance(1, 5) {
                    Expiry::At(Timestamp(1))
                } else {
                    Expiry::After(wait_ms)
                };
                (
                    StreamOp::Postpone { delivery, until },
                    StreamStep::Postpone { delivery: id, until },
                )
            }
            _ => (StreamOp::Ack(delivery), StreamStep::Ack(id)),
        };
        self.sent = Sent::Verdict(at, step.clone());
        self.stream.command(if self.rng.chance(1, 2) {
            Op::Stream(op)
        } else {
            Op::Txn(transaction(vec![step]))
        })
    }

    fn on_command(&mut self, op: &Op, reply: Result<Reply, Failure>) -> Result<(), Violation> {
        self.read =
            if self.planned.is_empty() && !self.is_deleted { Read::Info } else { Read::Nothing };
        match (std::mem::replace(&mut self.sent, Sent::Other), reply) {
            (Sent::Names(None), Err(failure)) if failure.code == Code::Overloaded => {}
            (Sent::Names(Some(change)), Ok(reply)) => {
                let is_right = has_results(&reply, &change.results);
                require(is_right, CHECKER, || {
                    format!("{op:?} returned {reply:?}, not {change:?}")
                })?;
                match op {
                    Op::Intent(_) => self.prepared = Some(change),
                    _ => self.model.apply(change),
                }
            }
            (Sent::Verdict(consumer, step), Ok(_)) => {
                self.model.on_verdict(consumer, &step);
                if matches!(step, StreamStep::Reject { .. }) {
                    self.read = Read::Letters;
                }
            }
            // Without an intent, a recovery has aborted the transaction.
            (Sent::Other, Ok(Reply::Intent(IntentReply::Resolved { had_intent, .. }))) => {
                let Some(change) = self.prepared.take() else { return Ok(()) };
                if had_intent {
                    self.model.check_locks(&change)?;
                }
                if had_intent
                    && matches!(
                        op,
                        Op::Intent(IntentOp::Resolve { decision: Decision::Commit, .. })
                    )
                {
                    self.model.apply(change);
                }
            }
            (Sent::Other, Ok(_)) => {}
            (_, reply) => {
                let what = format!("{op:?} returned {reply:?} in {:?}", self.model);
                return Err(Violation::new(CHECKER, what));
            }
        }
        Ok(())
    }

    /// Checks the result of a read, and returns the next one.
    fn on_read(
        &mut self,
        response: StreamQueryResponse,
        has_jumped: bool,
    ) -> Result<Read, Violation> {
        Ok(match (self.read, response) {
            (Read::Letters, StreamQueryResponse::Messages { page, .. }) => {
                if self.model.on_letters(&page)? { Read::Info } else { Read::Letters }
            }
            (Read::Info, StreamQueryResponse::Info(status)) => self.on_info(&status, has_jumped)?,
            (Read::Deliveries(at), StreamQueryResponse::Deliveries(all)) => {
                let member = self.members[at].as_mut().expect("a member has asked");
                for delivery in all {
                    self.model.on_delivery(at, &delivery, has_jumped)?;
                    member.after = delivery.token;
                    member.has.push(delivery);
                }
                Read::Info
            }
            (Read::Jobs, StreamQueryResponse::Messages { page, .. }) => {
                if self.model.on_jobs(&page)? { Read::Nothing } else { Read::Jobs }
            }
            (_, other) => {
                return Err(Violation::new(CHECKER, format!("a read returned {other:?}")));
            }
        })
    }

    /// Reads of the stream would wait for the prepared transaction, and so would an empty poll.
    fn read_while(&self, prepared: &Change) -> Read {
        let gets_job = |at: &usize| {
            self.members[*at].as_ref().is_some_and(Member::has_room)
                && self.model.has_unlocked_job(*at, prepared)
        };
        (0..self.members.len()).find(gets_job).map_or(Read::Nothing, Read::Deliveries)
    }

    fn on_info(&self, status: &StreamStatus, has_jumped: bool) -> Result<Read, Violation> {
        for info in &status.info.consumers {
            let at = CONSUMERS
                .iter()
                .position(|it| *it == info.name)
                .expect("there is no other consumer");
            if !self.model.on_info(at, info, has_jumped)? {
                return Ok(Read::Deliveries(at));
            }
        }
        Ok(Read::Jobs)
    }
}

impl Workload for NamedJobUser {
    fn next(&mut self, ctx: &mut ClientContext<'_>) -> Next {
        if let Some(call) = self.planned.pop_front() {
            return Next::Call(call);
        }
        if self.read == Read::Info
            && let Some(prepared) = &self.prepared
        {
            self.read = self.read_while(prepared);
        }
        let stream = self.stream.key.clone();
        let body = match self.read {
            Read::Nothing if self.is_deleted => return Next::Done,
            Read::Nothing => return Next::Call(self.choose(ctx)),
            Read::Letters => read_messages(dead_letters_of(&stream)),
            Read::Jobs => read_messages(stream),
            Read::Info => RequestBody::Stream(StreamQuery::Info {
                stream,
                counts_only: true,
                without_deferred: true,
            }),
            Read::Deliveries(at) => {
                let Member { worker, after, .. } = *self.members[at].as_ref().expect("it has jobs");
                let consumer = CONSUMERS[at].into();
                RequestBody::Stream(StreamQuery::Deliveries { stream, consumer, worker, after })
            }
        };
        Next::Call(self.stream.call(body))
    }

    fn on_result(
        &mut self,
        request: &RequestBody,
        result: Result<ResponseBody, Failure>,
        ctx: &mut ClientContext<'_>,
    ) -> Result<(), Violation> {
        match (request, result) {
            (RequestBody::Command(command), Ok(ResponseBody::Command(reply))) => {
                self.on_command(&command.op, Ok(reply))
            }
            (RequestBody::Command(command), Err(failure)) => {
                self.on_command(&command.op, Err(failure))
            }
            (_, Ok(ResponseBody::Stream(response))) => {
                self.read = self.on_read(response, ctx.record.time.has_jumped())?;
                Ok(())
            }
            // The first rejection creates the stream of dead letters.
            (_, Err(failure)) if self.read == Read::Letters && failure.code == Code::NotFound => {
                Ok(())
            }
            (_, other) => Err(Violation::new(CHECKER, format!("{request:?} returned {other:?}"))),
        }
    }

    fn restart(&mut self) {
        let lease = LeaseId(self.lease.0 + 1);
        // Not every run has a client that recovers transactions.
        let abort = self.resolve(Decision::Abort);
        let last_txn = self.last_txn;
        *self = Self::with_stream(self.stream.group, self.streams, lease, self.rng.fork());
        self.last_txn = last_txn;
        self.planned.extend(abort);
    }
}

fn transaction(steps: Vec<StreamStep>) -> TxnOp {
    TxnOp { then: steps.into_iter().map(TxnStep::Stream).collect(), ..TxnOp::default() }
}

/// Whether a reply says the same as these results of a transaction.
fn has_results(reply: &Reply, expected: &[TxnResult]) -> bool {
    match (reply, expected) {
        (Reply::Txn { results, .. } | Reply::Intent(IntentReply::Prepared { results, .. }), _) => {
            results == expected
        }
        (Reply::Stream(reply), [TxnResult::Stream(expected)]) => reply == expected,
        (Reply::Queue(QueueReply::Changed(outcome)), [TxnResult::Delete { deleted, .. }]) => {
            outcome.is_done() == (*deleted > 0)
        }
        _ => false,
    }
}
