//! A client that writes keys or publishes under the guard of a lock. The lock and what it guards are
//! in any shards, which may split and merge.
//!
//! It goes on writing after it has released the lock, as a holder does that was paused. Each such
//! write must be refused, and no write of a holder may be (LOCK-7, known failure T26).

use std::time::Duration;

use atoll_api::{
    AcquireOp, CommandId, Guard, GuardedOp, KeyEnd, LeaseOp, LeaseReply, LockOp, LockReply,
    LockRequestId, Mode, NewMessage, Op, PartKey, Reply, StreamOp, StreamOptions, StreamStep,
    Token, TxnStep, Wait,
};
use atoll_base::{Code, Failure, KeyspaceId, LeaseId, Rng, ShardId};
use atoll_cluster::ResponseBody;
use atoll_cluster::call::IdPool;
use atoll_cluster::txn::{Coordinator, Division, Outcome, Plan, Step};
use bytes::Bytes;

use super::ClientContext;
use super::account_group::Group;
use super::agent::Caller;
use super::jobs::command;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::RetryingCall;
use crate::history::KeyNumber;
use crate::value::{FENCED_FROM, LISTED, encode_key, encode_value};

/// The number of keys that the lock guards.
const KEYS: u32 = 4;
/// A transaction has up to two streams or keys, and the lock.
const SLOTS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(2);
/// The lease outlasts the run, so only a release ends a hold.
const TTL_MS: u64 = 3_600_000;

/// What the lock guards.
#[derive(Clone, Copy)]
pub(crate) enum Writes {
    /// A stream in each shard.
    Messages,
    Keys(Group),
}

/// What a call is for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Job {
    Create,
    Grant,
    Acquire,
    Release(Token),
    /// A transaction within one shard.
    Write,
    /// The same, although the lock may be in another shard. An old library sends it, or a client
    /// that has missed a split.
    MisroutedWrite,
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

pub(crate) struct GuardedWriter {
    requests: RequestSlots<Job>,
    rng: Rng,
    /// Where the lease and the locks are.
    home: Group,
    writes: Writes,
    /// Whether a write was applied since all nodes know that shards take only their own guards. The
    /// shard of the keys has that rule by then.
    has_new_rules: bool,
    /// Whether all nodes knew that when the current write began.
    began_with_new_rules: bool,
    /// The number of shards that have their stream.
    created: usize,
    lease: Option<LeaseId>,
    /// Each round has a lock of its own, so that a delayed request can't take it again.
    round: u64,
    hold: Hold,
    running: Option<Running>,
}

impl GuardedWriter {
    pub(crate) fn new(number: u32, home: Group, writes: Writes, mut rng: Rng) -> Self {
        Self {
            requests: RequestSlots::new(number, SLOTS, rng.fork()),
            rng,
            home,
            writes,
            has_new_rules: false,
            began_with_new_rules: false,
            created: 0,
            lease: None,
            round: 0,
            hold: Hold::Wanted,
            running: None,
        }
    }

    fn can_begin(&self, ctx: &ClientContext<'_>) -> bool {
        match self.writes {
            Writes::Messages => true,
            Writes::Keys(group) if !group.exists(ctx) || !self.home.exists(ctx) => false,
            // Under earlier rules, a split can take the lock away from a write that is on its way.
            Writes::Keys(_) if self.may_split() => knows_new_rules(ctx),
            Writes::Keys(_) => true,
        }
    }

    /// Whether a split can come between the lock and the keys.
    fn may_split(&self) -> bool {
        matches!((self.home, self.writes), (Group::Moving(_), Writes::Keys(Group::Moving(_))))
    }

    fn lock(&self) -> Bytes {
        let prefix = match (self.writes, self.home) {
            (Writes::Messages, Group::Fixed(shard)) => stream(shard),
            _ => self.home.key(KeyNumber(FENCED_FROM + KEYS)),
        };
        [&prefix[..], &self.round.to_be_bytes()].concat().into()
    }

    fn send(&mut self, job: Job, shard: ShardId, op: Op, ctx: &mut ClientContext<'_>) {
        let mut call = RetryingCall::new(shard, command(op), TIMEOUT);
        call.may_lack_lock = matches!(job, Job::MisroutedWrite);
        self.requests.start_call(0, job, call, ctx);
    }

    /// Sends a command to the shard of the lock.
    fn send_home(&mut self, job: Job, op: Op, ctx: &mut ClientContext<'_>) {
        let home = self.home.shard(ctx);
        let mut call = RetryingCall::new(home.shard, command(op), TIMEOUT);
        match (self.home, job) {
            (Group::Fixed(_), _) => {}
            // A grant names no key, so only the epoch ties it to the shard of the lock.
            (Group::Moving(_), Job::Grant) => call.epoch = home.epoch,
            (Group::Moving(_), _) => {
                call.key = Some(PartKey { keyspace: home.keyspace, key: self.lock() });
            }
        }
        self.requests.start_call(0, job, call, ctx);
    }

    fn next(&mut self, ctx: &mut ClientContext<'_>) {
        if let Writes::Messages = self.writes
            && let Some(&shard) = ctx.shell.user_shards().get(self.created)
        {
            let create =
                StreamOp::Create { stream: stream(shard), options: StreamOptions::default() };
            return self.send(Job::Create, shard, Op::Stream(create), ctx);
        }
        let Some(session) = self.lease else {
            let grant = LeaseOp::Grant { id: None, ttl_ms: TTL_MS, lock_delay_ms: 0 };
            return self.send_home(Job::Grant, Op::Lease(grant), ctx);
        };
        match self.hold {
            Hold::Wanted => {
                let claim = LockRequestId { lock: self.lock(), session, request: self.round + 1 };
                let (mode, wait, value) = (Mode::Exclusive, Wait::No, Bytes::new());
                let acquire = LockOp::Acquire(AcquireOp { claim, mode, wait, value });
                self.send_home(Job::Acquire, Op::Lock(acquire), ctx);
            }
            Hold::Held(token) | Hold::Released(token) if self.rng.chance(2, 3) => {
                self.write(token, ctx);
            }
            Hold::Held(token) | Hold::Releasing(token) => {
                self.hold = Hold::Releasing(token);
                let release = LockOp::Release { lock: self.lock(), session, token };
                self.send_home(Job::Release(token), Op::Lock(release), ctx);
            }
            Hold::Released(_) => (self.round, self.hold) = (self.round + 1, Hold::Wanted),
        }
    }

    fn random_step(&mut self, number: u32, ctx: &mut ClientContext<'_>) -> (KeyspaceId, TxnStep) {
        let Writes::Keys(group) = self.writes else {
            let shard = *self.rng.pick(&ctx.shell.user_shards()).expect("a run has user shards");
            let step =
                StreamStep::Publish { stream: stream(shard), message: NewMessage::default() };
            return (ctx.shell.keyspace(shard), TxnStep::Stream(step));
        };
        // The steps of a transaction have different keys.
        let key = group.key(KeyNumber(FENCED_FROM + 2 * number + self.rng.below(2) as u32));
        let step = match self.rng.chance(1, 3) {
            true => TxnStep::delete(key, KeyEnd::Single),
            false => TxnStep::put(key, encode_value(ctx.record.next_value(), 0, 0)),
        };
        (group.shard(ctx).keyspace, step)
    }

    fn write(&mut self, token: Token, ctx: &mut ClientContext<'_>) {
        let guard = Guard { keyspace: self.home.shard(ctx).keyspace, lock: self.lock(), token };
        let mut plan = Plan::default();
        for number in 0..self.rng.range(1, 3) {
            plan.then.push(self.random_step(number as u32, ctx));
        }
        self.began_with_new_rules = knows_new_rules(ctx);
        let is_misrouted = self.has_new_rules && self.rng.chance(1, 4);
        if !is_misrouted {
            plan.guards.push(guard.clone());
        }
        let find = |keyspace, key: &[u8]| {
            ctx.shard_of(keyspace, key).ok_or_else(|| Failure::new(Code::NotFound, "no shard"))
        };
        match plan.divide(find) {
            Ok(Division::One { key, op }) => {
                let shard = find(key.keyspace, &key.key).expect("it was found before").shard;
                let job = match is_misrouted || self.may_split() {
                    true => Job::MisroutedWrite,
                    false => Job::Write,
                };
                let guarded = GuardedOp { guards: vec![guard], op: Box::new(Op::Txn(op)) };
                self.send(job, shard, Op::Guarded(guarded), ctx);
            }
            Ok(Division::Several(mut parts)) => {
                let format = ctx.record.catalog.format().max(ctx.shell.mix.first_format());
                plan.add_foreign_guards(&mut parts, format);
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
                        let mut call = RetryingCall::of_txn(request, TIMEOUT);
                        // After a split or an upgrade. The attempt then ends without an effect.
                        call.may_lack_lock = true;
                        self.requests.start_call(number, Job::Part(number), call, ctx);
                    }
                }
                // The keyspaces of this workload are never dropped.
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
    fn check(&mut self, failure: Option<&Failure>, ctx: &mut ClientContext<'_>) {
        let is_wrong = match (self.hold, failure) {
            (Hold::Released(_), None) => true,
            (Hold::Held(_), Some(failure)) => failure.code == Code::PreconditionFailed,
            _ => false,
        };
        if is_wrong {
            let what = format!("a write under {:?} ended with the failure {failure:?}", self.hold);
            ctx.record.report("guards", what);
        }
        let has_keys = matches!(self.writes, Writes::Keys(_));
        self.has_new_rules |= has_keys && failure.is_none() && self.began_with_new_rules;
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
            (Job::Write | Job::MisroutedWrite, result) => self.check(result.as_ref().err(), ctx),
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

fn knows_new_rules(ctx: &ClientContext<'_>) -> bool {
    ctx.record.has_upgraded_nodes
}

fn stream(shard: ShardId) -> Bytes {
    [&encode_key(shard, KeyNumber(LISTED))[..], b"/guarded"].concat().into()
}

impl Caller for GuardedWriter {
    type Job = Job;

    fn requests(&mut self) -> &mut RequestSlots<Job> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        self.requests.set_timer(0, Duration::from_millis(self.rng.range(1, 150)), ctx);
    }

    fn pending_work(&self) -> Option<String> {
        (!self.requests.is_idle()).then(|| "a guarded write does not end".to_owned())
    }

    fn settle(&mut self, outcome: SlotOutcome<Job>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => return,
            // A broken stream can end all calls of a transaction at once, which sets the timer.
            SlotOutcome::Free(_) if ctx.record.is_closing || self.running.is_some() => return,
            SlotOutcome::Free(_) if self.can_begin(ctx) => self.next(ctx),
            SlotOutcome::Free(_) => {}
            SlotOutcome::Ended { job, end, .. } => self.ended(job, end.into_result(), ctx),
        }
        if self.requests.is_idle() {
            self.start(ctx);
        }
    }
}
