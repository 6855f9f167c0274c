//! A gateway of JetStream that creates one pull consumer after the other, each with another start,
//! filter and kind of acknowledgement. It takes messages until none is due, and deletes the consumer.

use std::collections::{BTreeMap, VecDeque};

use atoll_api::pull_op::{
    Acks, Conditional, Extras, PullOp, PullOptions, PullReply, Rollup, Start, Verdict,
};
use atoll_api::pull_query::{PullQuery, PullResponse, Scanned, Select};
use atoll_api::stream_op::YEAR_MS;
use atoll_api::{Command, NewMessage, Op, Reply, StreamOp, StreamOptions};
use atoll_base::{Failure, Rng};
use atoll_cluster::{RequestBody, ResponseBody, StreamQuery, StreamQueryResponse};
use bytes::Bytes;

use super::ClientContext;
use super::account_group::Group;
use super::sequential::{Call, Name, Next, Workload};
use crate::check::Violation;
use crate::check::pull_consumers::{CHECKER, PullModel};
use crate::check::true_time::Moment;
use crate::value::PULLED_FROM;

const CONSUMER: Bytes = Bytes::from_static(b"c");
const SUBJECTS: [&str; 4] = ["a.x", "a.y", "b.x", "c"];
const FILTERS: [&[&str]; 4] = [&[], &["a.x"], &["*.x"], &["a.*", "c"]];
const DELAYS_MS: [u64; 8] = [0, 0, 0, 0, 0, 200, 200, YEAR_MS];

pub(crate) struct PullUser {
    rng: Rng,
    stream: Name,
    /// The streams that it has used before this one.
    streams: u32,
    model: PullModel,
    has_consumer: bool,
    planned: VecDeque<Call>,
    /// When the messages of this round were made, by their offsets.
    sent: BTreeMap<u64, Moment>,
    /// The last scan has offered nothing, although a message must still come.
    is_waiting: bool,
}

impl PullUser {
    pub(crate) fn new(group: Group, streams: u32, mut rng: Rng) -> Self {
        let first = rng.range(1, 100);
        let mut this = Self {
            rng,
            stream: Name::new(group, PULLED_FROM + streams),
            streams,
            model: PullModel::default(),
            has_consumer: false,
            planned: VecDeque::new(),
            sent: BTreeMap::new(),
            is_waiting: false,
        };
        let extras = Extras { allows_rollup: true, ..Extras::default() };
        this.plan(PullOp::CreateAt { options: StreamOptions::default(), extras, first });
        this
    }

    fn plan(&mut self, op: PullOp) {
        let stream = self.stream.key.clone();
        self.planned.push_back(self.stream.stream_command(StreamOp::Pull { stream, op }));
    }

    fn plan_query(&mut self, query: PullQuery) {
        let query = StreamQuery::Pull { stream: self.stream.key.clone(), query };
        self.planned.push_back(self.stream.call(RequestBody::Stream(query)));
    }

    /// Replaces the stream's messages, creates a consumer, and publishes some more.
    fn plan_round(&mut self, ctx: &ClientContext<'_>) {
        let mut messages = Vec::from_iter((0..self.rng.range(3, 12)).map(|_| self.message()));
        let moment = ctx.record.time.moment(ctx.fabric.now());
        self.sent = (self.model.next..).zip(messages.iter().map(|_| moment)).collect();
        messages[0].rollup = Rollup::All;
        let later = messages.split_off(messages.len() * 2 / 3);
        self.plan(PullOp::Publish(messages));
        let offset = Start::Offset(self.model.next + self.rng.below(2));
        let starts = [offset, Start::Time(0), Start::Last, Start::New, Start::LastPerSubject];
        let start = self.any(&starts);
        let options = PullOptions {
            filters: self.any(&FILTERS).iter().map(|it| Bytes::from(*it)).collect(),
            acks: self.any(&[Acks::None, Acks::All, Acks::Explicit]),
            wait_ms: vec![1 << 50],
            deliveries_max: self.rng.below(3),
            ..PullOptions::default()
        };
        self.plan(PullOp::PutConsumer { name: CONSUMER, options, start, replaces: None });
        self.plan(PullOp::Publish(later));
        self.has_consumer = true;
    }

    fn message(&mut self) -> Conditional {
        let subject = self.any(&SUBJECTS).into();
        let message =
            NewMessage { subject, delay_ms: self.any(&DELAYS_MS), ..NewMessage::default() };
        Conditional { message, ..Conditional::default() }
    }

    fn any<T: Copy>(&mut self, all: &[T]) -> T {
        *self.rng.pick(all).expect("not empty")
    }

    fn on_scan(&mut self, Scanned { seen, due, fresh, resume, .. }: Scanned) {
        let version = seen.version;
        if self.rng.chance(1, 10) {
            let target = format!("inbox.{version}").into();
            let options = PullOptions { target, ..self.model.consumer.options.clone() };
            let replaces = Some(version);
            return self.plan(PullOp::PutConsumer {
                name: CONSUMER,
                options,
                start: Start::New,
                replaces,
            });
        }
        let messages = due.iter().chain(&fresh).map(|it| (it.offset, it.appended_at.0)).collect();
        self.plan(PullOp::TakeDated { consumer: CONSUMER, version, messages, cursor: resume });
    }

    /// Plans the calls that follow from the reply to a command.
    fn follow(&mut self, op: &PullOp, reply: PullReply, ctx: &mut ClientContext<'_>) {
        match (op, reply) {
            (PullOp::TakeDated { messages, cursor, .. }, PullReply::Taken(taken)) => {
                let time = &mut ctx.record.time;
                let mut verdicts = Vec::new();
                for (&(offset, _), _) in messages.iter().zip(taken).filter(|it| it.1.is_some()) {
                    if let delay_ms @ 1.. = self.model.messages[&offset].delay_ms {
                        let now_ms = time.at(ctx.fabric.now());
                        time.check_end(
                            "the delay of a message",
                            self.sent[&offset],
                            delay_ms,
                            now_ms,
                        );
                    }
                    let nak = Verdict::Nak { delay_ms: 0 };
                    let all = [Verdict::Ack, Verdict::Term, Verdict::Progress, nak, nak];
                    verdicts.push((offset, self.any(&all)));
                }
                let is_at_end = verdicts.is_empty() && *cursor == self.model.next;
                self.is_waiting = is_at_end && self.model.has_due();
                time.is_awaited |= self.is_waiting;
                if is_at_end && !self.is_waiting {
                    self.plan_query(PullQuery::Activity { consumer: CONSUMER });
                    self.plan_query(PullQuery::Consumers { from: Bytes::new(), limit: 1 });
                } else if !verdicts.is_empty() && self.model.consumer.options.acks != Acks::None {
                    self.plan(PullOp::Settle { consumer: CONSUMER, verdicts });
                    self.plan_query(PullQuery::NextReport { consumer: CONSUMER });
                }
            }
            (_, PullReply::UsedUp(claimed)) if !claimed.is_empty() => {
                let reported = claimed.iter().map(|(offset, _)| *offset).collect();
                self.plan(PullOp::Report { consumer: CONSUMER, reported });
            }
            _ => {}
        }
    }

    fn on_response(&mut self, response: PullResponse) -> Result<(), Violation> {
        match response {
            PullResponse::Activity(found) => self.model.consumer.on_activity(found)?,
            PullResponse::Scanned(page) => self.on_scan(page),
            PullResponse::NextReport(left_ms) => {
                self.model.consumer.on_next_report(left_ms)?;
                if left_ms == Some(0) {
                    self.plan(PullOp::Report { consumer: CONSUMER, reported: Vec::new() });
                }
            }
            PullResponse::Consumers(all) if all.len() == 1 => {
                self.model.on_info(&all[0])?;
                let stream = self.stream.key.clone();
                let delete = StreamOp::DeleteConsumer { stream, consumer: CONSUMER };
                self.planned.push_back(self.stream.stream_command(delete));
                self.has_consumer = false;
            }
            other => return Err(Violation::new(CHECKER, format!("a query returned {other:?}"))),
        }
        Ok(())
    }
}

impl Workload for PullUser {
    fn next(&mut self, ctx: &mut ClientContext<'_>) -> Next {
        if self.planned.is_empty() && self.has_consumer {
            let (select, limit) = (Select::Consumer(CONSUMER), self.rng.range(1, 5));
            self.plan_query(PullQuery::Scan { select, from: 0, limit, unless: None });
        } else if self.planned.is_empty() && !ctx.record.is_closing {
            self.plan_round(ctx);
        }
        self.planned.pop_front().map_or(Next::Done, Next::Call)
    }

    fn is_waiting_for_time(&self) -> bool {
        self.is_waiting
    }

    fn on_result(
        &mut self,
        request: &RequestBody,
        result: Result<ResponseBody, Failure>,
        ctx: &mut ClientContext<'_>,
    ) -> Result<(), Violation> {
        match (request, result) {
            (
                RequestBody::Command(Command { op: Op::Stream(StreamOp::Pull { op, .. }), .. }),
                Ok(ResponseBody::Command(Reply::Pull(reply))),
            ) => {
                self.model.on_command(op, &reply)?;
                self.follow(op, reply, ctx);
                Ok(())
            }
            (_, Ok(ResponseBody::Command(Reply::Stream(_)))) => Ok(()),
            (_, Ok(ResponseBody::Stream(StreamQueryResponse::Pull(it)))) => self.on_response(it),
            (_, other) => Err(Violation::new(CHECKER, format!("{request:?} returned {other:?}"))),
        }
    }

    fn restart(&mut self) {
        *self = Self::new(self.stream.group, self.streams + 1, self.rng.fork());
    }
}
