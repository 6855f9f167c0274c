//! A client of JetStream that deletes its stream and creates it again, so that offsets repeat.
//!
//! It acknowledges some messages only after their stream is gone. Those acknowledgements must settle
//! no message of a later stream.

use atoll_api::pull_op::{Conditional, Extras, PullOp, PullOptions, Start, Verdict};
use atoll_api::pull_query::{PullQuery, PullResponse, Scanned, Select};
use atoll_api::{NewMessage, Op, StreamOp, StreamOptions};
use atoll_base::{Code, Failure, Rng};
use atoll_cluster::{RequestBody, ResponseBody, StreamQuery, StreamQueryResponse};
use bytes::Bytes;

use super::ClientContext;
use super::jobs::command;
use super::sequential::{Name, Next, Workload};
use crate::check::{Violation, require};

const CONSUMER: Bytes = Bytes::from_static(b"c");
const MESSAGES_MAX: u64 = 4;

/// The offset of a message, and when it was appended.
type Dated = (u64, u64);

/// The steps in the life of one stream, in their order.
#[derive(Debug)]
enum Stage {
    Create,
    PutConsumer,
    /// With the number of messages.
    Publish(usize),
    Scan,
    Take(Box<Scanned>),
    Acknowledge(Vec<Dated>),
    /// Counts the open messages.
    Audit,
    Delete,
}

pub(crate) struct Recreator {
    rng: Rng,
    stream: Name,
    stage: Stage,
    /// The delivered messages that are not acknowledged. After the delete they are the late ones.
    open: Vec<Dated>,
}

impl Recreator {
    pub(crate) fn new(stream: Name, rng: Rng) -> Self {
        Self { rng, stream, stage: Stage::Create, open: Vec::new() }
    }

    fn request(&self) -> RequestBody {
        let stream = self.stream.key.clone();
        let op = match &self.stage {
            Stage::Create => {
                let (options, extras) = (StreamOptions::default(), Extras::default());
                PullOp::Configure { options, extras, creates: true }
            }
            Stage::PutConsumer => {
                // No wait ends during the run.
                let options = PullOptions { wait_ms: vec![1 << 50], ..PullOptions::default() };
                let start = Start::Offset(1);
                PullOp::PutConsumer { name: CONSUMER, options, start, replaces: None }
            }
            Stage::Publish(count) => {
                let message = NewMessage { subject: "job".into(), ..NewMessage::default() };
                PullOp::Publish(vec![Conditional { message, ..Conditional::default() }; *count])
            }
            Stage::Scan | Stage::Audit => {
                let select = Select::Consumer(CONSUMER);
                let query = PullQuery::Scan { select, from: 0, limit: MESSAGES_MAX, unless: None };
                return RequestBody::Stream(StreamQuery::Pull { stream, query });
            }
            Stage::Take(page) => PullOp::Take {
                consumer: CONSUMER,
                version: page.seen.version,
                offsets: page.fresh.iter().map(|it| it.offset).collect(),
                cursor: page.resume,
            },
            Stage::Acknowledge(messages) => {
                let verdicts = messages.iter().map(|&(offset, time)| (offset, Verdict::Ack, time));
                PullOp::SettleDated { consumer: CONSUMER, verdicts: verdicts.collect() }
            }
            Stage::Delete => return command(Op::Stream(StreamOp::Delete { stream })),
        };
        command(Op::Stream(StreamOp::Pull { stream, op }))
    }

    /// Takes all that are left of the previous stream, and some of the messages in `page`.
    fn choose_acknowledgements(&mut self, page: &Scanned) -> Vec<Dated> {
        let mut acknowledged = std::mem::take(&mut self.open);
        for message in page.fresh.iter().map(|it| (it.offset, it.appended_at.0)) {
            // While a shard's time stands still, two messages can have the same offset and time.
            match acknowledged.contains(&message) || self.rng.chance(1, 3) {
                true => acknowledged.push(message),
                false => self.open.push(message),
            }
        }
        acknowledged
    }
}

impl Workload for Recreator {
    fn next(&mut self, ctx: &mut ClientContext<'_>) -> Next {
        match self.stage {
            Stage::Create if ctx.record.is_closing => Next::Done,
            _ => Next::Call(self.stream.call(self.request())),
        }
    }

    fn on_result(
        &mut self,
        _: &RequestBody,
        result: Result<ResponseBody, Failure>,
        _: &mut ClientContext<'_>,
    ) -> Result<(), Violation> {
        // The previous stream is deleted in several entries.
        let is_busy = result.as_ref().is_err_and(|it| it.code == Code::Overloaded);
        if is_busy && matches!(self.stage, Stage::Create) {
            return Ok(());
        }
        let failed = |it| Violation::new("pulling", format!("{:?} has failed: {it}", self.stage));
        let page = match result.map_err(failed)? {
            ResponseBody::Stream(StreamQueryResponse::Pull(PullResponse::Scanned(it))) => Some(it),
            _ => None,
        };
        self.stage = match (std::mem::replace(&mut self.stage, Stage::Create), page) {
            (Stage::Create, _) => Stage::PutConsumer,
            (Stage::PutConsumer, _) => Stage::Publish(self.rng.range(1, MESSAGES_MAX + 1) as usize),
            (Stage::Scan, Some(page)) if !page.fresh.is_empty() => Stage::Take(Box::new(page)),
            (Stage::Publish(_) | Stage::Scan, _) => Stage::Scan,
            (Stage::Take(page), _) => Stage::Acknowledge(self.choose_acknowledgements(&page)),
            (Stage::Audit, Some(Scanned { seen, .. })) => {
                require(seen.open == self.open.len() as u64, "pulling", || {
                    format!("nobody has acknowledged {:?}, found {seen:?} (STREAM-10)", self.open)
                })?;
                Stage::Delete
            }
            (Stage::Acknowledge(_) | Stage::Audit, _) => Stage::Audit,
            (Stage::Delete, _) => Stage::Create,
        };
        Ok(())
    }

    /// Leaves the stream behind, and takes another name.
    fn restart(&mut self) {
        self.stream.key = [&self.stream.key[..], b"+"].concat().into();
        (self.stage, self.open) = (Stage::Create, Vec::new());
    }
}
