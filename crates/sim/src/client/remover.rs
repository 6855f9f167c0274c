//! A gateway of JetStream that removes messages in each way: by rollups, limits, changes of the
//! limits, purges, TTLs, a maximum age and acknowledgements. After each command it reads the
//! stream, until the messages that the command dooms are gone.

use std::collections::BTreeMap;

use atoll_api::message_ttl::TTL_HEADER;
use atoll_api::pull_op::{
    Conditional, Extras, Keep, PullOp, PullOptions, PullReply, Rollup, Start, Verdict,
};
use atoll_api::pull_query::{PullQuery, PullResponse, Scanned, Select};
use atoll_api::{
    Command, MessagePage, NewMessage, Op, Reply, StreamOp, StreamOptions, StreamUpdate,
};
use atoll_base::{Failure, Rng};
use atoll_cluster::{RequestBody, ResponseBody, StreamQuery, StreamQueryResponse};
use bytes::Bytes;

use super::ClientContext;
use super::account_group::Group;
use super::sequential::{Call, Name, Next, Workload, read_messages};
use crate::check::Violation;
use crate::check::removals::{CHECKER, StreamModel};
use crate::check::true_time::Moment;
use crate::value::REMOVED_FROM;

const SUBJECTS: [&str; 4] = ["a.x", "a.y", "b.x", "c"];
const FILTERS: [&str; 4] = ["a.x", "a.*", "*.x", ">"];
/// The consumers are named after their filters. Those of a work queue must not overlap.
const CONSUMERS: [&str; 3] = ["a.*", "b.x", "*.x"];
/// Only a time beyond the skew of clocks can be seen to end early.
const MAX_AGES_MS: [u64; 2] = [200, 3000];
const TTL_SECONDS: [u64; 2] = [1, 3];
/// A stamp that is so far ahead of the true time came from wrong clocks.
const AHEAD_MAX_MS: u64 = 10_000;

pub(crate) struct Remover {
    rng: Rng,
    stream: Name,
    /// The streams that it has used.
    streams: u32,
    /// `None` until the stream is created.
    model: Option<StreamModel>,
    must_read: bool,
    /// The command that follows from the last result.
    planned: Option<PullOp>,
    /// When each message was sent, by its body.
    sent: BTreeMap<Bytes, Moment>,
    /// The TTL of the last message that had one.
    ttl_ms: u64,
}

impl Remover {
    pub(crate) fn new(group: Group, rng: Rng) -> Self {
        Self::with_stream(group, 0, rng)
    }

    fn with_stream(group: Group, streams: u32, rng: Rng) -> Self {
        Self {
            rng,
            stream: Name::new(group, REMOVED_FROM + streams),
            streams: streams + 1,
            model: None,
            must_read: false,
            planned: None,
            sent: BTreeMap::new(),
            ttl_ms: 0,
        }
    }

    fn command(&self, op: PullOp) -> Call {
        self.stream.stream_command(StreamOp::Pull { stream: self.stream.key.clone(), op })
    }

    fn create(&mut self) -> PullOp {
        let allows_ttl = self.rng.chance(2, 3);
        let marker_ttl_seconds = u64::from(allows_ttl && self.rng.chance(1, 2));
        let keep = if self.rng.chance(1, 4) { Keep::UntilAcked } else { Keep::Limits };
        let extras = Extras {
            keep,
            allows_rollup: true,
            allows_ttl,
            marker_ttl_seconds,
            ..Extras::default()
        };
        PullOp::Configure { options: StreamOptions::default(), extras, creates: true }
    }

    /// A call of a consumer, or one that creates or deletes it.
    fn consume(&mut self) -> Call {
        let model = self.model.as_ref().expect("the stream is created");
        let count = if model.extras.keep == Keep::UntilAcked { 2 } else { CONSUMERS.len() };
        let consumer = Bytes::from(*self.rng.pick(&CONSUMERS[..count]).expect("not empty"));
        let Some(found) = model.consumers.get(&consumer) else {
            // The wait for an acknowledgement never ends.
            let (filters, wait_ms) = (vec![consumer.clone()], vec![1 << 50]);
            let options = PullOptions { filters, wait_ms, ..PullOptions::default() };
            let (name, start) = (consumer, Start::Offset(1));
            return self.command(PullOp::PutConsumer { name, options, start, replaces: None });
        };
        let settled = found.open().filter(|_| self.rng.chance(1, 2));
        let verdicts: Vec<_> = settled.map(|offset| (offset, Verdict::Ack)).collect();
        let stream = self.stream.key.clone();
        if self.rng.chance(1, 12) {
            return self.stream.stream_command(StreamOp::DeleteConsumer { stream, consumer });
        }
        if !verdicts.is_empty() {
            return self.command(PullOp::Settle { consumer, verdicts });
        }
        let (select, limit) = (Select::Consumer(consumer), self.rng.range(1, 6));
        let query = PullQuery::Scan { select, from: 0, limit, unless: None };
        self.stream.call(RequestBody::Stream(StreamQuery::Pull { stream, query }))
    }

    fn change_stream(&mut self, ctx: &mut ClientContext<'_>) -> PullOp {
        let model = self.model.as_ref().expect("the stream is created");
        let (mut options, mut extras) = (model.options, model.extras.clone());
        // One limit changes at a time. The order in which two of them remove messages is open.
        match self.rng.below(50) {
            _ if options.max_age_ms.is_some() => options.max_age_ms = None,
            0 => options.max_age_ms = self.rng.pick(&MAX_AGES_MS).copied(),
            1..4 => options.max_messages = Some(self.rng.below(12)).filter(|it| *it > 1),
            4..7 if extras.keep == Keep::Limits => extras.per_subject_max = self.rng.below(4),
            7 | 8 => {
                extras.discard_new = self.rng.chance(1, 2);
                extras.discard_new_per_subject = extras.discard_new && self.rng.chance(1, 2);
            }
            9..15 => {
                let from = model.next.saturating_sub(self.rng.below(12));
                let filter = self.rng.pick(&FILTERS).filter(|_| self.rng.chance(2, 3));
                let filter = filter.map(|it| (*it).into());
                return PullOp::Remove { from, before: from + self.rng.below(12), filter };
            }
            15 if extras.allows_ttl && model.has_room() => return self.publish_with_ttl(ctx),
            16 | 17 if extras.keep == Keep::Limits => {
                extras.keep = Keep::WhileWanted;
            }
            16 if extras.keep == Keep::WhileWanted => extras.keep = Keep::Limits,
            18 => return PullOp::AllowTtl,
            _ => {
                let count = self.rng.range(1, 4);
                return PullOp::Publish((0..count).map(|_| self.message(ctx)).collect());
            }
        }
        PullOp::Configure { options, extras, creates: false }
    }

    fn publish_with_ttl(&mut self, ctx: &mut ClientContext<'_>) -> PullOp {
        let seconds = *self.rng.pick(&TTL_SECONDS).expect("not empty");
        self.ttl_ms = seconds * 1000;
        let mut one = self.message(ctx);
        one.message.headers = vec![(TTL_HEADER.into(), seconds.to_string().into())];
        PullOp::Publish(vec![one])
    }

    fn message(&mut self, ctx: &mut ClientContext<'_>) -> Conditional {
        let model = self.model.as_ref().expect("the stream is created");
        let subject = *self.rng.pick(&SUBJECTS).expect("not empty");
        let body = ctx.record.next_value().to_string().into();
        let mut message = NewMessage { subject: subject.into(), body, ..NewMessage::default() };
        self.sent.insert(message.body.clone(), ctx.record.time.moment(ctx.fabric.now()));
        if model.extras.allows_ttl && self.rng.chance(1, 10) {
            message.headers.push((TTL_HEADER.into(), "never".into()));
        }
        let rollup = match self.rng.below(40) {
            // Whether a full subject takes a rollup depends on the shard's format.
            _ if model.extras.discard_new_per_subject => Rollup::None,
            0 => Rollup::All,
            1..6 => Rollup::Subject,
            _ => Rollup::None,
        };
        let has_filter = self.rng.chance(1, 8);
        let subject_filter = self.rng.pick(&FILTERS).filter(|_| has_filter).map(|it| (*it).into());
        let last = model.last_match(subject_filter.as_ref().unwrap_or(&message.subject));
        let has_condition = has_filter || self.rng.chance(1, 4);
        let last_of_subject = has_condition.then(|| last + self.rng.below(4) / 3);
        let last = self.rng.chance(1, 10).then_some(model.next - 1);
        Conditional { message, last, last_of_subject, subject_filter, rollup, last_id: None }
    }

    fn on_command(
        &mut self,
        op: &StreamOp,
        result: Result<ResponseBody, Failure>,
    ) -> Result<(), Violation> {
        let model = self.model.get_or_insert_with(StreamModel::new);
        self.must_read = true;
        match (op, result) {
            (StreamOp::Pull { op, .. }, Ok(ResponseBody::Command(Reply::Pull(reply)))) => {
                return model.on_command(op, &reply);
            }
            (StreamOp::Update { update, .. }, Ok(_)) => {
                let max_messages = update.max_messages.filter(|max| *max > 0);
                let options = StreamOptions { max_messages, ..model.options };
                let same =
                    PullOp::Configure { options, extras: model.extras.clone(), creates: false };
                return model.on_command(&same, &PullReply::Done);
            }
            (StreamOp::DeleteConsumer { consumer, .. }, Ok(_)) => model.delete_consumer(consumer),
            (_, other) => {
                return Err(Violation::new(CHECKER, format!("{op:?} returned {other:?}")));
            }
        }
        Ok(())
    }

    fn on_scan(&mut self, consumer: Bytes, scanned: &Scanned) -> Result<(), Violation> {
        let model = self.model.as_mut().expect("the stream is created");
        model.on_scan(&consumer, scanned)?;
        let offsets = scanned.due.iter().chain(&scanned.fresh).map(|it| it.offset).collect();
        let (version, cursor) = (scanned.seen.version, scanned.resume);
        self.planned = Some(PullOp::Take { consumer, version, offsets, cursor });
        Ok(())
    }

    fn on_read(
        &mut self,
        page: &MessagePage,
        ctx: &mut ClientContext<'_>,
    ) -> Result<(), Violation> {
        let model = self.model.as_mut().expect("the stream is created");
        let was_expiring = model.is_expiring();
        self.must_read = !model.on_read(page)?;
        let time = &mut ctx.record.time;
        let now_ms = time.at(ctx.fabric.now());
        let lifetime_ms = model.options.max_age_ms.unwrap_or(self.ttl_ms);
        for body in model.take_expired(page) {
            time.check_end("the lifetime of a message", self.sent[&body], lifetime_ms, now_ms);
        }
        if !self.must_read {
            return Ok(());
        }
        time.is_awaited |= was_expiring;
        let is_ahead = page.messages.iter().any(|it| it.appended_at.0 > now_ms + AHEAD_MAX_MS);
        if was_expiring && is_ahead && time.has_jumped() {
            // Allowed by docs/design/clocks.md: "So later messages inherit the time of a fast clock"
            atoll_base::cov_mark!("exempt: a message that a fast clock had dated did not expire");
            self.restart();
        }
        Ok(())
    }
}

impl Workload for Remover {
    fn next(&mut self, ctx: &mut ClientContext<'_>) -> Next {
        let stream = self.stream.key.clone();
        if self.must_read {
            return Next::Call(self.stream.call(read_messages(stream)));
        }
        let op = match self.planned.take() {
            Some(op) => op,
            None if ctx.record.is_closing => return Next::Done,
            None if self.model.is_none() => self.create(),
            None if self.rng.chance(1, 3) => return Next::Call(self.consume()),
            None if self.rng.chance(1, 40) => {
                let mut update = StreamUpdate::default();
                update.max_messages = self.rng.pick(&[0, 3, 8]).copied();
                return Next::Call(self.stream.stream_command(StreamOp::Update { stream, update }));
            }
            None => self.change_stream(ctx),
        };
        Next::Call(self.command(op))
    }

    fn is_waiting_for_time(&self) -> bool {
        self.model.as_ref().is_some_and(StreamModel::is_expiring)
    }

    fn on_result(
        &mut self,
        request: &RequestBody,
        result: Result<ResponseBody, Failure>,
        ctx: &mut ClientContext<'_>,
    ) -> Result<(), Violation> {
        match (request, result) {
            (RequestBody::Command(Command { op: Op::Stream(op), .. }), result) => {
                self.on_command(op, result)
            }
            (
                RequestBody::Stream(StreamQuery::Pull {
                    query: PullQuery::Scan { select: Select::Consumer(consumer), .. },
                    ..
                }),
                Ok(ResponseBody::Stream(StreamQueryResponse::Pull(PullResponse::Scanned(scanned)))),
            ) => self.on_scan(consumer.clone(), &scanned),
            (_, Ok(ResponseBody::Stream(StreamQueryResponse::Messages { page, .. }))) => {
                self.on_read(&page, ctx)
            }
            (_, other) => Err(Violation::new(CHECKER, format!("{request:?} returned {other:?}"))),
        }
    }

    fn restart(&mut self) {
        *self = Self::with_stream(self.stream.group, self.streams, self.rng.fork());
    }
}
