//! Simulated lock holders: each renews a lease, acquires locks, writes with their tokens, pauses at
//! times, and records how long it believed to hold them.
//!
//! A holder counts the TTL from the time of its request, minus the clock drift. A keep-alive
//! response that ends the lease earlier is a violation.

use std::time::Duration;

use atoll_api::{
    AcquireOp, Guard, GuardedOp, LeaseOp, LeaseReply, LockOp, LockReply, LockRequestId, Mode, Op,
    PutOp, Reply, Token, Wait,
};
use atoll_base::{Code, LeaseId, Rng, ShardId, Time};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use bytes::Bytes;

use super::agent::Caller;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use super::{ClientContext, jobs};
use crate::check::holding::{GuardedWrite, Hold, HoldEnd, trusted};
use crate::history::{Call, KeyNumber, OperationNumber, Return};
use crate::value::{GUARDED_FROM, LEASED_FROM, encode_key, encode_value};

/// The slot for work, and the one that keeps the lease alive.
const WORK: usize = 0;
const BEAT: usize = 1;

/// The operation that occupies a slot.
#[derive(Debug)]
pub(crate) enum Job {
    Grant {
        id: LeaseId,
        began: Time,
        delay: Duration,
    },
    Attach,
    Acquire {
        claim: LockRequestId,
        lock: u32,
        called: Time,
    },
    Write {
        token: Token,
        number: OperationNumber,
        called: Time,
    },
    Release,
    Revoke,
    KeepAlive,
    /// Whether the lease's key is gone.
    Audit,
}

/// A lease as its holder knows it.
#[derive(Clone, Copy, Debug)]
struct Session {
    id: LeaseId,
    ttl: Duration,
    delay: Duration,
    /// The earliest possible expiry.
    until: Time,
}

/// A lock that the client considers held.
#[derive(Clone, Copy, Debug)]
struct Held {
    lock: u32,
    token: Token,
    called: Time,
    from: Time,
}

/// One holder.
pub(crate) struct Holder {
    requests: RequestSlots<Job>,
    rng: Rng,
    shard: ShardId,
    /// The number of locks; fewer cause more contention.
    locks: u64,
    session: Option<Session>,
    held: Option<Held>,
    /// The previous hold: a paused client may still write with its token.
    before: Option<Held>,
    last_lease: u64,
    last_request: u64,
    has_key: bool,
}

impl Holder {
    pub(crate) fn new(number: u32, shard: ShardId, locks: u64, mut rng: Rng) -> Self {
        Self {
            requests: RequestSlots::new(number, 2, rng.fork()),
            rng,
            shard,
            locks,
            session: None,
            held: None,
            before: None,
            last_lease: 0,
            last_request: 0,
            has_key: false,
        }
    }

    fn rest(&mut self, most_ms: u64, ctx: &mut ClientContext<'_>) {
        let delay = Duration::from_micros(self.rng.range(1, most_ms * 1_000));
        self.requests.set_timer(WORK, delay, ctx);
    }

    fn call(&mut self, slot: usize, job: Job, body: RequestBody, ctx: &mut ClientContext<'_>) {
        let timeout = Duration::from_millis(self.rng.range(500, 4_000));
        self.requests.start_call(slot, job, RetryingCall::new(self.shard, body, timeout), ctx);
    }

    fn op(&mut self, job: Job, op: Op, ctx: &mut ClientContext<'_>) {
        self.call(WORK, job, jobs::command(op), ctx);
    }

    /// Chooses what to do next.
    fn work(&mut self, ctx: &mut ClientContext<'_>) {
        let now = ctx.fabric.now();
        if self.session.is_some_and(|s| ctx.record.is_closing || s.until <= now) {
            // The client must consider its lock lost.
            self.drop_session(HoldEnd::Expired, ctx);
        }
        let Some(session) = self.session else {
            return match (ctx.record.is_closing, self.has_key) {
                (false, _) => self.grant(ctx),
                (true, true) => self.look(ctx),
                (true, false) => {}
            };
        };
        let choice = self.rng.below(20);
        if let Some(before) = self.before.filter(|_| self.rng.chance(1, 6)) {
            return self.write(before, ctx);
        }
        match (self.held, choice) {
            (_, 0) => self.revoke(ctx),
            (Some(held), 1..7) => {
                self.end_hold(HoldEnd::Released, ctx);
                let (lock, session) = (self.lock_name(held.lock), session.id);
                let release = LockOp::Release { lock, session, token: held.token };
                self.op(Job::Release, Op::Lock(release), ctx);
            }
            (Some(held), _) => self.write(held, ctx),
            (None, _) => self.acquire(session, ctx),
        }
    }

    fn grant(&mut self, ctx: &mut ClientContext<'_>) {
        self.last_lease += 1;
        let id = LeaseId((u64::from(self.requests.number()) << 32) + self.last_lease);
        let ttl_ms = self.rng.range(300, 2_500);
        let lock_delay_ms = if self.rng.chance(1, 2) { self.rng.range(1, 800) } else { 0 };
        let (began, delay) = (ctx.fabric.now(), Duration::from_millis(lock_delay_ms));
        let op = Op::Lease(LeaseOp::Grant { id: Some(id), ttl_ms, lock_delay_ms });
        self.op(Job::Grant { id, began, delay }, op, ctx);
    }

    fn revoke(&mut self, ctx: &mut ClientContext<'_>) {
        let Some(Session { id, .. }) = self.session else { return };
        self.drop_session(HoldEnd::Released, ctx);
        self.op(Job::Revoke, Op::Lease(LeaseOp::Revoke { id }), ctx);
    }

    fn acquire(&mut self, session: Session, ctx: &mut ClientContext<'_>) {
        self.last_request += 1;
        let lock = self.rng.below(self.locks) as u32;
        let (session, request) = (session.id, self.last_request);
        let claim = LockRequestId { lock: self.lock_name(lock), session, request };
        self.claim(claim, lock, ctx.fabric.now(), ctx);
    }

    /// Requests a lock, first requested at `called`. Repeating a claim is idempotent.
    fn claim(
        &mut self,
        claim: LockRequestId,
        lock: u32,
        called: Time,
        ctx: &mut ClientContext<'_>,
    ) {
        let wait = match self.rng.below(3) {
            0 => Wait::No,
            1 => Wait::For(self.rng.range(1, 1_500)),
            _ => Wait::Forever,
        };
        let job = Job::Acquire { claim: claim.clone(), lock, called };
        let acquire = AcquireOp { claim, mode: Mode::Exclusive, wait, value: Bytes::new() };
        self.op(job, Op::Lock(LockOp::Acquire(acquire)), ctx);
    }

    /// Writes under the lock's token, whether or not it is still held.
    fn write(&mut self, held: Held, ctx: &mut ClientContext<'_>) {
        let value = ctx.record.next_value();
        let key = KeyNumber(GUARDED_FROM + held.lock);
        let now = ctx.fabric.now();
        let place = (self.shard, key);
        let history = &mut ctx.record.history;
        let number = history.call(now, self.requests.number(), place, Call::Put(value));
        let value = encode_value(value, 0, ctx.shell.shape.padding_max);
        let put = jobs::put(self.shard, key, value);
        let guard = Guard {
            keyspace: ctx.shell.keyspace(self.shard),
            lock: self.lock_name(held.lock),
            token: held.token,
        };
        let op = Op::Guarded(GuardedOp { guards: vec![guard], op: Box::new(Op::Put(put)) });
        self.op(Job::Write { token: held.token, number, called: now }, op, ctx);
    }

    fn lock_name(&self, lock: u32) -> Bytes {
        encode_key(self.shard, KeyNumber(GUARDED_FROM + 500 + lock))
    }

    fn leased_key(&self) -> Bytes {
        encode_key(self.shard, KeyNumber(LEASED_FROM + self.requests.number()))
    }

    fn look(&mut self, ctx: &mut ClientContext<'_>) {
        let (key, consistency) = (self.leased_key(), Consistency::Linearizable);
        self.call(WORK, Job::Audit, RequestBody::Get { key, at: None, consistency }, ctx);
    }

    /// Keeps the lease alive.
    fn beat(&mut self, ctx: &mut ClientContext<'_>) {
        let Some(session) = self.session.filter(|_| !ctx.record.is_closing) else { return };
        let body = RequestBody::KeepAlive { leases: vec![session.id] };
        self.call(BEAT, Job::KeepAlive, body, ctx);
    }

    fn next_beat(&mut self, ctx: &mut ClientContext<'_>) {
        let Some(session) = self.session else { return };
        // Sometimes too late, or exactly at the expiry.
        let (from, to) = match self.rng.below(30) {
            0..2 => (Duration::ZERO, session.ttl * 2),
            2..4 if self.held.is_some() => (session.ttl, session.ttl * 2),
            4..7 => (session.ttl - session.ttl / 100, session.ttl + session.ttl / 100),
            _ => (Duration::ZERO, session.ttl / 3),
        };
        let nanos = |length: Duration| u64::try_from(length.as_nanos()).unwrap_or(u64::MAX);
        let delay = Duration::from_nanos(self.rng.range(nanos(from) + 1, nanos(to) + 2));
        self.requests.set_timer(BEAT, delay, ctx);
    }

    fn ended(&mut self, job: Job, end: End, sent: Time, ctx: &mut ClientContext<'_>) {
        let now = ctx.fabric.now();
        match (job, end) {
            (Job::Grant { id, began, delay }, End::Answered(body)) => {
                let ResponseBody::Command(Reply::Lease(LeaseReply::Granted { ttl_ms, .. })) = *body
                else {
                    return;
                };
                let ttl = Duration::from_millis(ttl_ms);
                // An earlier attempt may have granted it.
                let until = began.after(trusted(ttl));
                self.session = Some(Session { id, ttl, delay, until });
                self.beat(ctx);
                if !self.has_key || self.rng.chance(1, 3) {
                    self.attach(id, ctx);
                }
            }
            (Job::KeepAlive, End::Answered(body)) => self.kept_alive(&body, sent, ctx),
            (Job::KeepAlive, _) => self.next_beat(ctx),
            (Job::Acquire { claim, lock, called }, End::Answered(body)) => {
                // The lease may have ended while the lock was waited for.
                let lives = self.session.is_some_and(|s| s.id == claim.session);
                if lives
                    && let ResponseBody::Command(Reply::Lock(LockReply::Acquired { token })) = *body
                {
                    self.held = Some(Held { lock, token, called, from: now });
                }
            }
            (Job::Write { token, number, called }, End::Answered(body)) => {
                let ResponseBody::Command(Reply::Put { revision, .. }) = *body else { return };
                let (shard, key) = ctx.record.history.target(number);
                ctx.record.history.done(number, Return::Put, revision);
                let lock = (shard, key.0 - GUARDED_FROM);
                let write = GuardedWrite { lock, token: token.0, called, revision };
                ctx.record.holding.writes.push(write);
            }
            (Job::Write { token, number, .. }, End::Refused(failure)) => {
                ctx.record.history.refused(number);
                let is_held = self.held.is_some_and(|held| held.token == token);
                if failure.code == Code::PreconditionFailed && is_held {
                    self.lost(&failure.message, ctx);
                }
            }
            (Job::Acquire { claim, lock, called }, End::Unknown(_)) => {
                // It may hold the lock without knowing the token: it retries or revokes its lease.
                let lives = self.session.is_some_and(|s| s.id == claim.session && s.until > now);
                if lives && !ctx.record.is_closing && self.rng.chance(2, 3) {
                    return self.claim(claim, lock, called, ctx);
                }
                self.revoke(ctx);
            }
            (Job::Audit, End::Answered(body)) => {
                if let ResponseBody::Get { kv, .. } = *body {
                    self.has_key = kv.is_some();
                }
            }
            _ => {}
        }
    }

    fn attach(&mut self, lease: LeaseId, ctx: &mut ClientContext<'_>) {
        self.has_key = true;
        let value = encode_value(ctx.record.next_value(), 0, 0);
        let key = self.leased_key();
        let put = PutOp { key, value, lease: Some(lease), ..PutOp::default() };
        self.op(Job::Attach, Op::Put(put), ctx);
    }

    fn kept_alive(&mut self, body: &ResponseBody, sent: Time, ctx: &mut ClientContext<'_>) {
        let ResponseBody::KeptAlive(kept) = body else { return };
        let now = ctx.fabric.now();
        let Some(kept) = kept.first() else { return };
        let Some(session) = self.session.as_mut().filter(|s| s.id == kept.id) else { return };
        match kept.ttl {
            Some(ttl) => {
                session.until = session.until.max(sent.after(trusted(ttl)));
                self.next_beat(ctx);
            }
            None => {
                // The response may reflect any time since the request was sent.
                if sent < session.until && now < session.until {
                    let what = format!("{session:?} ended at {now:?}, asked for at {sent:?}");
                    ctx.record.report("lease length", what);
                }
                self.drop_session(HoldEnd::Expired, ctx);
            }
        }
    }

    /// Handles the rejection of its token.
    fn lost(&mut self, why: &str, ctx: &mut ClientContext<'_>) {
        let now = ctx.fabric.now();
        if let (Some(held), Some(session)) = (self.held, self.session)
            && now < session.until
        {
            let what = format!("{held:?} under {session:?} was refused at {now:?}: {why}");
            ctx.record.report("mutual exclusion", what);
        }
        self.end_hold(HoldEnd::Expired, ctx);
    }

    /// Abandons the lease.
    fn drop_session(&mut self, end: HoldEnd, ctx: &mut ClientContext<'_>) {
        self.end_hold(end, ctx);
        self.session = None;
        ctx.record.holding.leases += 1;
    }

    /// Records the end of a hold.
    fn end_hold(&mut self, end: HoldEnd, ctx: &mut ClientContext<'_>) {
        let (Some(held), Some(session)) = (self.held.take(), self.session) else { return };
        self.before = Some(held);
        let now = ctx.fabric.now();
        let until = match end {
            HoldEnd::Released => now.min(session.until),
            HoldEnd::Expired => session.until,
        };
        if until <= held.from {
            return;
        }
        let lock = (self.shard, held.lock);
        let (called, from) = (held.called, held.from);
        let (token, delay) = (held.token.0, session.delay);
        let hold = Hold { lock, token, called, from, until, end, delay };
        ctx.record.holding.holds.push(hold);
    }
}

impl Caller for Holder {
    type Job = Job;

    fn requests(&mut self) -> &mut RequestSlots<Job> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        self.rest(20, ctx);
    }

    /// When closing, it stops renewing the lease.
    fn pending_work(&self) -> Option<String> {
        let busy = !self.requests.is_idle() || self.session.is_some();
        let shard = self.shard;
        let key = self.has_key.then(|| format!("a lease of shard {shard} that ended has a key"));
        key.or_else(|| busy.then(|| format!("a lease of shard {shard} does not end")))
    }

    fn settle(&mut self, outcome: SlotOutcome<Job>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => {}
            SlotOutcome::Free(BEAT) => self.beat(ctx),
            SlotOutcome::Free(_) => self.work(ctx),
            SlotOutcome::Ended { slot, job, end, sent, .. } => {
                self.ended(job, end, sent, ctx);
                if slot == WORK && self.requests.is_free(WORK) {
                    // Sometimes it pauses for longer than the TTL.
                    let most = if self.rng.chance(1, 12) { 3_000 } else { 120 };
                    self.rest(most, ctx);
                }
            }
        }
    }
}
