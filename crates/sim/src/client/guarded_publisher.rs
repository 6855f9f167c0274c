//! A client that publishes in transactions under the guard of a lock. The lock and the streams are
//! in any shards.
//!
//! It goes on publishing after it has released the lock, as a holder does that was paused. A stream
//! remembers no fencing tokens, so each such transaction must ask the lock's shard, and be refused.

use std::time::Duration;

use atoll_api::{
    AcquireOp, CommandId, Guard, GuardedOp, LeaseOp, LeaseReply, LockOp, LockReply, LockRequestId,
    Mode, NewMessage, Op, Reply, StreamOp, StreamOptions, StreamStep, Token, TxnStep, Wait,
};
use atoll_base::{Code, Failure, Feature, LeaseId, Rng, ShardId};
use atoll_cluster::ResponseBody;
use atoll_cluster::call::IdPool;
use atoll_cluster::txn::{Coordinator, Division, Outcome, Plan, Step};
use bytes::Bytes;

use super::ClientContext;
use super::agent::Caller;
use super::jobs::command;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::RetryingCall;
use crate::history::KeyNumber;
use crate::value::{LISTED, encode_key};

/// A transaction has up to two streams, and the lock.
const SLOTS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(2);
/// The lease outlasts the run, so only a release ends a hold.
const TTL_MS: u64 = 3_600_000;

/// What a call is for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Job {
    Create,
    Grant,
    Acquire,
    Release(Token),
    /// A transaction within one shard.
    Publish,
    /// The call of the coordinator with this number.
    Part(usize),
}

/// What the client knows about the lock of the current round.
#[derive(Clone, Copy, Debug)]
enum Hold {
    Wanted,
    Held(Token),
    Releasing(Token),
    Released(Token),
}

/// A transaction over several shards, with the id of its commit.
struct Running {
    coordinator: Box<Coordinator>,
    id: (ShardId, CommandId),
    open_calls: usize,
}

pub(crate) struct GuardedPublisher {
    requests: RequestSlots<Job>,
    rng: Rng,
    /// The shard of the lease and the locks.
    home: ShardId,
    /// The number of shards that have their stream.
    created: usize,
    lease: Option<LeaseId>,
    /// Each round has a lock of its own, so that a delayed request can't take it again.
    round: u64,
    hold: Hold,
    running: Option<Running>,
}

impl GuardedPublisher {
    pub(crate) fn new(number: u32, home: ShardId, mut rng: Rng) -> Self {
        let requests = RequestSlots::new(number, SLOTS, rng.fork());
        let hold = Hold::Wanted;
        Self { requests, rng, home, created: 0, lease: None, round: 0, hold, running: None }
    }

    fn lock(&self) -> Bytes {
        [&stream(self.home)[..], &self.round.to_be_bytes()].concat().into()
    }

    fn send(&mut self, job: Job, shard: ShardId, op: Op, ctx: &mut ClientContext<'_>) {
        self.requests.start_call(0, job, RetryingCall::new(shard, command(op), TIMEOUT), ctx);
    }

    fn next(&mut self, ctx: &mut ClientContext<'_>) {
        if let Some(&shard) = ctx.shell.user_shards().get(self.created) {
            let create =
                StreamOp::Create { stream: stream(shard), options: StreamOptions::default() };
            return self.send(Job::Create, shard, Op::Stream(create), ctx);
        }
        let Some(session) = self.lease else {
            let grant = LeaseOp::Grant { id: None, ttl_ms: TTL_MS, lock_delay_ms: 0 };
            return self.send(Job::Grant, self.home, Op::Lease(grant), ctx);
        };
        match self.hold {
            Hold::Wanted => {
                let claim = LockRequestId { lock: self.lock(), session, request: self.round + 1 };
                let (mode, wait, value) = (Mode::Exclusive, Wait::No, Bytes::new());
                let acquire = LockOp::Acquire(AcquireOp { claim, mode, wait, value });
                self.send(Job::Acquire, self.home, Op::Lock(acquire), ctx);
            }
            Hold::Held(token) | Hold::Released(token) if self.rng.chance(2, 3) => {
                self.publish(token, ctx);
            }
            Hold::Held(token) | Hold::Releasing(token) => {
                self.hold = Hold::Releasing(token);
                let release = LockOp::Release { lock: self.lock(), session, token };
                self.send(Job::Release(token), self.home, Op::Lock(release), ctx);
            }
            Hold::Released(_) => (self.round, self.hold) = (self.round + 1, Hold::Wanted),
        }
    }

    fn publish(&mut self, token: Token, ctx: &mut ClientContext<'_>) {
        let guard = Guard { keyspace: ctx.shell.keyspace(self.home), lock: self.lock(), token };
        let mut plan = Plan { guards: vec![guard], ..Plan::default() };
        let shards = ctx.shell.user_shards();
        for _ in 0..self.rng.range(1, 3) {
            let shard = *self.rng.pick(&shards).expect("a run has user shards");
            let step =
                StreamStep::Publish { stream: stream(shard), message: NewMessage::default() };
            plan.then.push((ctx.shell.keyspace(shard), TxnStep::Stream(step)));
        }
        let shell = ctx.shell;
        let find = |keyspace, key: &[u8]| {
            shell.shard_of(keyspace, key).ok_or_else(|| Failure::new(Code::NotFound, "no shard"))
        };
        match plan.divide(find) {
            Ok(Division::One { key, op }) => {
                let shard = find(key.keyspace, &key.key).expect("it was found before").shard;
                let guarded = GuardedOp { guards: plan.guards, op: Box::new(Op::Txn(op)) };
                self.send(Job::Publish, shard, Op::Guarded(guarded), ctx);
            }
            Ok(Division::Several(parts)) => {
                let shard = parts[0].shard;
                let id =
                    self.requests.ids(shard).take(IdPool::Writes, None, || self.rng.next_u64());
                let Ok(id) = id else { return };
                let coordinator = Box::new(Coordinator::commit(id, parts));
                self.running = Some(Running { coordinator, id: (shard, id), open_calls: 0 });
                self.advance(ctx);
            }
            other => ctx.record.report("guards", format!("divided as {other:?}")),
        }
    }

    /// Carries out the coordinator's steps until it waits for responses or ends.
    fn advance(&mut self, ctx: &mut ClientContext<'_>) {
        while let Some(running) = self.running.as_mut().filter(|it| it.open_calls == 0) {
            let (shard, id) = running.id;
            match running.coordinator.next_step() {
                Step::Send(requests) | Step::Release(requests) => {
                    running.open_calls = requests.len();
                    for request in requests {
                        let number = request.number;
                        let call = RetryingCall::of_txn(request, TIMEOUT);
                        self.requests.start_call(number, Job::Part(number), call, ctx);
                    }
                }
                // The keyspaces of the streams are never dropped.
                Step::FindKeyspace(_) => running.coordinator.on_keyspace(Ok(true)),
                Step::Report(outcome) => {
                    if outcome.retires_id() {
                        self.requests.ids(shard).retire(id);
                    }
                    match outcome {
                        Outcome::Done { .. } => self.check(None, ctx),
                        Outcome::Failed(failure, _) => self.check(Some(&failure), ctx),
                        Outcome::Repeat(_) => {}
                    }
                }
                _ => {
                    self.requests.ids(shard).acknowledge(id);
                    self.running = None;
                }
            }
        }
    }

    /// Checks the result of a transaction: the guard holds exactly while the lock is held.
    fn check(&self, failure: Option<&Failure>, ctx: &mut ClientContext<'_>) {
        let is_wrong = match (self.hold, failure) {
            (Hold::Released(_), None) => true,
            (Hold::Held(_), Some(failure)) => failure.code == Code::PreconditionFailed,
            _ => false,
        };
        if is_wrong {
            let what =
                format!("a publish under {:?} ended with the failure {failure:?}", self.hold);
            ctx.record.report("guards", what);
        }
    }

    fn ended(
        &mut self,
        job: Job,
        result: Result<ResponseBody, Failure>,
        ctx: &mut ClientContext<'_>,
    ) {
        match (job, result) {
            (Job::Part(number), result) => {
                let Some(running) = &mut self.running else { return };
                running.coordinator.on_response(number, result);
                running.open_calls -= 1;
                self.advance(ctx);
            }
            (Job::Publish, result) => self.check(result.as_ref().err(), ctx),
            (Job::Create, Ok(_)) => self.created += 1,
            (
                Job::Grant,
                Ok(ResponseBody::Command(Reply::Lease(LeaseReply::Granted { id, .. }))),
            ) => {
                self.lease = Some(id);
            }
            (
                Job::Acquire,
                Ok(ResponseBody::Command(Reply::Lock(LockReply::Acquired { token }))),
            ) => {
                self.hold = Hold::Held(token);
            }
            (Job::Release(token), Ok(_)) => self.hold = Hold::Released(token),
            // An earlier call has released it.
            (Job::Release(token), Err(failure)) if failure.code == Code::PreconditionFailed => {
                self.hold = Hold::Released(token);
            }
            _ => {}
        }
    }
}

fn stream(shard: ShardId) -> Bytes {
    [&encode_key(shard, KeyNumber(LISTED))[..], b"/guarded"].concat().into()
}

impl Caller for GuardedPublisher {
    type Job = Job;

    fn requests(&mut self) -> &mut RequestSlots<Job> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        self.requests.set_timer(0, Duration::from_millis(self.rng.range(1, 150)), ctx);
    }

    fn pending_work(&self) -> Option<String> {
        (!self.requests.is_idle()).then(|| "a guarded publish does not end".to_owned())
    }

    fn settle(&mut self, outcome: SlotOutcome<Job>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => return,
            // A broken stream can end all calls of a transaction at once, which sets the timer.
            SlotOutcome::Free(_) if ctx.record.is_closing || self.running.is_some() => return,
            SlotOutcome::Free(_) if ctx.has(Feature::MessagesInTransactions) => self.next(ctx),
            SlotOutcome::Free(_) => {}
            SlotOutcome::Ended { job, end, .. } => self.ended(job, end.into_result(), ctx),
        }
        if self.requests.is_idle() {
            self.start(ctx);
        }
    }
}
