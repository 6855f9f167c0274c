//! Clients that each send one command, as a shell script does, to the keyspace whose shards split
//! and merge. Each command increments a counter, alone or in a transaction with one more step. Old
//! commands are repeated, when their sessions have long been archived.
//!
//! The keys and the stream of a counter begin with its key, so only the balancer could separate them.

use std::time::Duration;

use atoll_api::increment::Increment;
use atoll_api::{
    Expiry, KeyEnd, NewMessage, Op, PutOp, RangeQuery, StreamOp, StreamOptions, StreamStep, TxnOp,
    TxnStep,
};
use atoll_base::{ClientId, Retry, Rng, Sequence};
use atoll_cluster::ResponseBody;
use bytes::Bytes;

use super::ClientContext;
use super::agent::Caller;
use super::jobs::command;
use super::range_user::locate;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use crate::check::repeats::{CHECKER, Repeats};

/// How long one shard is tried before the key is located again.
const TIMEOUT: Duration = Duration::from_millis(60);

/// An operation that is retried until it has a result.
#[derive(Clone, Copy, Debug)]
enum Task {
    CreateStream,
    /// Sends the command with this number, for the first time or again.
    Send(usize),
}

/// The clients of one counter.
pub(crate) struct OneShots {
    requests: RequestSlots<()>,
    rng: Rng,
    /// The counter, and the name of the stream.
    key: Bytes,
    commands: Vec<(ClientId, Op)>,
    task: Option<Task>,
    repeats: Repeats,
}

impl OneShots {
    pub(crate) fn new(number: u32, key: Bytes, mut rng: Rng) -> Self {
        Self {
            requests: RequestSlots::new(number, 1, rng.fork()),
            rng,
            key,
            commands: Vec::new(),
            task: Some(Task::CreateStream),
            repeats: Repeats::default(),
        }
    }

    fn choose(&mut self) -> Task {
        let count = self.commands.len();
        if count > 0 && self.rng.chance(1, 3) {
            return Task::Send(self.rng.below(count as u64) as usize);
        }
        let increment = Increment::new(self.key.clone(), 1);
        let op = if self.rng.chance(1, 3) {
            Op::from(increment)
        } else {
            let then = vec![TxnStep::Increment(increment), self.step()];
            Op::Txn(TxnOp { then, ..TxnOp::default() })
        };
        self.commands.push((ClientId(self.rng.next_u64() | 1), op));
        Task::Send(count)
    }

    /// A step that leaves the counter alone. Acknowledgements are steps of the stream's workers.
    fn step(&mut self) -> TxnStep {
        let key = Bytes::from([&self.key[..], b"/other"].concat());
        let put = PutOp { key: key.clone(), prev_kv: true, ..PutOp::default() };
        match self.rng.below(6) {
            0 => TxnStep::Put(put),
            1 => TxnStep::ExpiringPut(put, Expiry::After(self.rng.range(1, 500))),
            2 => TxnStep::delete(key, KeyEnd::Single),
            3 => TxnStep::Range(RangeQuery::new(key, KeyEnd::Single)),
            4 => TxnStep::Txn(TxnOp { then: vec![TxnStep::Put(put)], ..TxnOp::default() }),
            _ => {
                let stream = self.key.clone();
                TxnStep::Stream(StreamStep::Publish { stream, message: NewMessage::default() })
            }
        }
    }

    fn attempt(&mut self, ctx: &mut ClientContext<'_>) -> Option<()> {
        let shard = locate(&self.key, ctx)?.shard;
        if self.task.is_none() && !ctx.record.is_closing {
            self.task = Some(self.choose());
        }
        let retrying = match self.task? {
            Task::CreateStream => {
                let options = StreamOptions::default();
                let create = StreamOp::Create { stream: self.key.clone(), options };
                RetryingCall::new(shard, command(Op::Stream(create)), TIMEOUT).anonymous()
            }
            Task::Send(number) => {
                let (client, op) = self.commands[number].clone();
                RetryingCall::new(shard, command(op), TIMEOUT).with_id((client, Sequence(1)))
            }
        };
        self.requests.start_call(0, (), retrying, ctx);
        Some(())
    }

    fn on_response(&mut self, body: ResponseBody, ctx: &mut ClientContext<'_>) {
        match (self.task.take(), body) {
            (Some(Task::Send(number)), ResponseBody::Command(reply)) => {
                ctx.record.note(self.repeats.on_reply(number, reply));
            }
            (Some(Task::CreateStream), _) => {}
            (task, other) => ctx.record.report(CHECKER, format!("{task:?} returned {other:?}")),
        }
    }
}

impl Caller for OneShots {
    type Job = ();

    fn requests(&mut self) -> &mut RequestSlots<()> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        self.requests.set_timer(0, Duration::from_millis(self.rng.range(1, 20)), ctx);
    }

    fn pending_work(&self) -> Option<String> {
        self.task.map(|task| format!("{task:?} of counter {:?} has no result", self.key))
    }

    fn settle(&mut self, outcome: SlotOutcome<()>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => return,
            SlotOutcome::Free(_) if self.attempt(ctx).is_some() => return,
            SlotOutcome::Ended { end: End::Answered(body), .. } => self.on_response(*body, ctx),
            SlotOutcome::Ended { end: End::Refused(failure), .. }
                if failure.retry == Retry::Never =>
            {
                ctx.record.report(CHECKER, format!("{:?} failed: {failure}", self.task));
            }
            SlotOutcome::Free(_) | SlotOutcome::Ended { .. } => {}
        }
        self.start(ctx);
    }
}
