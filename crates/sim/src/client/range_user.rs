//! A client of the keyspace whose shards split and merge. It finds its shard by key before every
//! attempt, and has a key, a key with a TTL, a lock and a stream of its own.

use std::time::Duration;

use atoll_api::refusal::is_lock_elsewhere;
use atoll_api::{
    AcquireOp, Command, Expiry, Guard, GuardedOp, KeyEnd, LeaseOp, LockOp, LockReply,
    LockRequestId, Mode, NewMessage, Op, PutOp, PutSeries, RangeQuery, Reply, StreamOp,
    StreamOptions, StreamReply, Token, Wait,
};
use atoll_base::{
    ClientId, Code, Failure, Feature, KeyspaceId, LeaseId, Retry, Revision, Rng, Sequence, Time,
};
use atoll_cluster::lease_walk::LeaseWalk;
use atoll_cluster::{Consistency, Descriptor, RequestBody, ResponseBody};
use bytes::Bytes;

use super::ClientContext;
use super::agent::Caller;
use super::record::is_reply_lost;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use crate::check::Violation;
use crate::check::continuity::{Continuity, ensure};
use crate::check::expiry::{ExpiringKey, LONG, PAST};
use crate::check::holding::trusted;
pub(crate) use crate::shape::SCRATCH;

/// Clients of the keyspace. Shards split between their keys.
pub(crate) const USERS: u8 = 4;
const TTL_MS: u64 = 600;
const SERIES_PUTS: u64 = 3;
/// How long one shard is tried before the key is located again.
const TIMEOUT: Duration = Duration::from_millis(60);
/// How long a shard keeps the session of a client that does not write.
const SESSION_TTL: Duration = Duration::from_secs(3600);

/// The key of a client, and the name of its lock and stream.
pub(crate) fn key_of(user: u8) -> Bytes {
    Bytes::from(vec![b'a' + user])
}

/// The shard of a key, in the catalog that clients know.
pub(super) fn locate(key: &[u8], ctx: &ClientContext<'_>) -> Option<Descriptor> {
    let catalog = &ctx.record.catalog;
    catalog.shard_of(catalog.keyspace(SCRATCH)?.record.id, key).cloned()
}

/// Whether a command was refused because its client may not have written to the shard for an hour.
fn has_session_aged(failure: &Failure, ctx: &ClientContext<'_>) -> bool {
    let rest_of_hour = SESSION_TTL.saturating_sub(ctx.fabric.now().since(Time::ZERO));
    failure.code == Code::SessionExpired && ctx.record.time.may_have_skipped(rest_of_hour)
}

/// An operation that is retried until it has a result.
#[derive(Clone, Debug)]
enum Task {
    Put,
    /// [`SERIES_PUTS`] puts in one command.
    PutSeries,
    Read(Option<Revision>),
    PutExpiring(Option<Expiry>),
    ReadExpiring,
    CreateStream,
    Publish,
    Grant,
    Renew(LeaseWalk),
    Acquire,
    Release(Token),
    Guarded(Token),
}

struct Session {
    id: LeaseId,
    /// Another key of the shard that granted it: a split may separate it from the lock.
    home: Bytes,
    until: Time,
    held: Option<Token>,
}

pub(crate) struct RangeUser {
    requests: RequestSlots<Bytes>,
    rng: Rng,
    key: Bytes,
    /// Written under its lock, and often in another shard.
    guarded_key: Bytes,
    /// A shard has said that the lock is elsewhere, and the catalog must yet show a split between the keys.
    awaits_boundary: bool,
    name: (ClientId, Sequence),
    task: Option<(Task, Time)>,
    /// The reply to the task, which is repeated as if that had been lost.
    first_reply: Option<Reply>,
    session: Option<Session>,
    released: Option<Token>,
    known: Continuity,
    expiring: ExpiringKey,
    /// What is left to do after the workload has ended.
    last_tasks: Option<Vec<Task>>,
    has_stopped: bool,
}

impl RangeUser {
    pub(crate) fn new(number: u32, user: u8, mut rng: Rng) -> Self {
        Self {
            requests: RequestSlots::new(number, 1, rng.fork()),
            key: key_of(user),
            guarded_key: [&key_of(user ^ 1)[..], b"/guarded"].concat().into(),
            awaits_boundary: false,
            name: (ClientId(rng.next_u64() | 1), Sequence(1)),
            rng,
            task: Some((Task::CreateStream, Time::ZERO)),
            first_reply: None,
            session: None,
            released: None,
            known: Continuity::default(),
            expiring: ExpiringKey::default(),
            last_tasks: None,
            has_stopped: false,
        }
    }

    fn choose(&mut self, ctx: &ClientContext<'_>) -> Option<Task> {
        let now = ctx.fabric.now();
        let has_expiry = ctx.shell.shape.has_expiry;
        let format = ctx.record.catalog.format().max(ctx.shell.mix.first_format());
        if let Some(tasks) = &mut self.last_tasks {
            return tasks.pop();
        }
        let Some(session) = self.session.as_ref().filter(|session| now < session.until) else {
            self.session = None;
            return Some(if self.rng.chance(1, 2) { Task::Grant } else { Task::Put });
        };
        Some(match (self.rng.below(20), session.held, self.released) {
            (0..5, ..) => Task::Renew(LeaseWalk::new(session.home.clone(), vec![session.id])),
            (5..8, None, _) => Task::Acquire,
            (5, Some(token), _) => Task::Release(token),
            (6, Some(token), _) | (8..11, _, Some(token)) => Task::Guarded(token),
            (11, ..) => Task::Read(None),
            (12, ..) => Task::Read(self.rng.pick(self.known.puts()).copied()),
            (13, ..) => Task::Publish,
            (14..16, ..) if has_expiry => {
                let short = Expiry::After(self.rng.range(1, 500));
                Task::PutExpiring(
                    [None, Some(LONG), Some(PAST), Some(short)][self.rng.below(4) as usize],
                )
            }
            (16..18, ..) if has_expiry => Task::ReadExpiring,
            (18, ..) if format.has(Feature::PutSeries) => Task::PutSeries,
            _ => Task::Put,
        })
    }

    fn request(
        &self,
        task: &Task,
        keyspace: KeyspaceId,
        ctx: &ClientContext<'_>,
    ) -> (Bytes, RequestBody) {
        let (key, mut at) = (self.key.clone(), self.key.clone());
        let session = self.session.as_ref().map_or(self.new_lease(), |session| session.id);
        let put = |key| Op::Put(PutOp { key, prev_kv: true, ..PutOp::default() });
        let op = match *task {
            Task::Read(revision) => {
                let consistency = Consistency::Linearizable;
                return (at, RequestBody::Get { key, at: revision, consistency });
            }
            Task::Renew(ref walk) => {
                let (at, leases) = walk.next(&ctx.record.catalog, keyspace).expect("not over");
                return (at, RequestBody::KeepAlive { leases });
            }
            Task::Put => put(key),
            Task::PutSeries => {
                let values = vec![Bytes::new(); SERIES_PUTS as usize];
                Op::PutSeries(Box::new(PutSeries::new(key, values, None).expect("it has values")))
            }
            Task::ReadExpiring => {
                let query = RangeQuery::new(self.expiring_key(), KeyEnd::Single);
                let consistency = Consistency::Linearizable;
                return (
                    self.expiring_key(),
                    RequestBody::ExpiringRange { query, consistency, user: None },
                );
            }
            Task::PutExpiring(expiry) => {
                at = self.expiring_key();
                let op = PutOp { key: at.clone(), ..PutOp::default() };
                match expiry {
                    Some(expiry) => Op::ExpiringPut(op, expiry),
                    None => Op::Put(op),
                }
            }
            Task::CreateStream => {
                Op::Stream(StreamOp::Create { stream: key, options: StreamOptions::default() })
            }
            Task::Publish => {
                Op::Stream(StreamOp::Publish { stream: key, messages: vec![NewMessage::default()] })
            }
            Task::Grant => {
                Op::Lease(LeaseOp::Grant { id: Some(session), ttl_ms: TTL_MS, lock_delay_ms: 0 })
            }
            Task::Acquire => {
                let claim = LockRequestId { lock: key, session, request: self.name.1.0 };
                let (mode, wait, value) = (Mode::Exclusive, Wait::No, Bytes::new());
                Op::Lock(LockOp::Acquire(AcquireOp { claim, mode, wait, value }))
            }
            Task::Release(token) => Op::Lock(LockOp::Release { lock: key, session, token }),
            Task::Guarded(token) => {
                at = self.guarded_key.clone();
                let guards = vec![Guard { keyspace, lock: key, token }];
                Op::Guarded(GuardedOp { guards, op: Box::new(put(at.clone())) })
            }
        };
        (at, RequestBody::Command(Command::anonymous(op)))
    }

    fn expiring_key(&self) -> Bytes {
        [&self.key[..], b"/ttl"].concat().into()
    }

    /// An overdue key is read until it is gone; if it stays, the run fails its liveness check.
    fn on_expiring_read(&mut self, body: ResponseBody, began: Time) -> Result<(), Violation> {
        let (page, times, _) = body
            .into_page()
            .map_err(|other| Violation::new("expiry", format!("read {other:?}")))?;
        self.expiring.read(page.kvs.first().map(|_| times.first().map(|(_, time)| *time)))?;
        self.task = self.expiring.is_overdue().then_some((Task::ReadExpiring, began));
        Ok(())
    }

    fn new_lease(&self) -> LeaseId {
        LeaseId((u64::from(self.requests.number()) << 32) + self.name.1.0)
    }

    fn attempt(&mut self, ctx: &mut ClientContext<'_>) -> Option<()> {
        let now = ctx.fabric.now();
        let keyspace = locate(&self.key, ctx)?.keyspace;
        if self.task.is_none() {
            self.task = Some((self.choose(ctx)?, now));
            self.name.1 = self.name.1.next();
        }
        let (task, began) = self.task.as_ref()?;
        let (key, body) = self.request(task, keyspace, ctx);
        let shard = locate(&key, ctx)?;
        ctx.record.progress.begin_call(&self.key, || format!("{task:?}"), *began);
        if shard.merge.is_some() {
            ctx.record.progress.meet_merge(&self.key);
        }
        let mut retrying = RetryingCall::new(shard.shard, body, TIMEOUT).with_id(self.name);
        if matches!(task, Task::Grant | Task::Renew(_)) {
            retrying.epoch = shard.epoch;
        }
        retrying.may_lack_lock = matches!(task, Task::Guarded(_));
        self.requests.start_call(0, shard.start, retrying, ctx);
        Some(())
    }

    /// `start` is the first key of the shard that responded.
    fn on_response(
        &mut self,
        start: Bytes,
        body: ResponseBody,
        ctx: &mut ClientContext<'_>,
    ) -> Result<(), Violation> {
        if let ResponseBody::Command(reply) = &body {
            match self.first_reply.take() {
                Some(first) => ensure(first == *reply, || format!("{reply:?} after {first:?}"))?,
                None if self.rng.chance(1, 6) => {
                    self.first_reply = Some(reply.clone());
                    return Ok(());
                }
                None => {}
            }
        }
        let Some((task, began)) = self.task.take() else { return Ok(()) };
        let until = began.after(trusted(Duration::from_millis(TTL_MS)));
        let reply = match (task.clone(), body) {
            (Task::Read(at), ResponseBody::Get { kv, .. }) => {
                return self.known.read(at, kv.map_or(0, |kv| kv.version));
            }
            (Task::ReadExpiring, body) => return self.on_expiring_read(body, began),
            (Task::Renew(mut walk), body) => {
                if let Ok(ResponseBody::KeptAlive(kept)) = walk.on_response(body)
                    && kept[0].ttl.is_none()
                {
                    return self.lose_session("a keep-alive", ctx.fabric.now());
                }
                match (walk.is_over(), &mut self.session) {
                    (true, Some(session)) => session.until = until,
                    _ => self.task = Some((Task::Renew(walk), began)),
                }
                return Ok(());
            }
            (_, ResponseBody::Command(reply)) => reply,
            (_, other) => return ensure(false, || format!("{task:?} returned {other:?}")),
        };
        match (task, reply, &mut self.session) {
            (Task::Put, Reply::Put { revision, previous }, _) => {
                ctx.record.progress.put(&self.key, revision, ctx.fabric.now());
                self.known.put(previous.map_or(0, |kv| kv.version), revision)?
            }
            (Task::PutSeries, Reply::Put { revision, .. }, _) => {
                ctx.record.progress.put(&self.key, revision, ctx.fabric.now());
                self.known.put_series(SERIES_PUTS, revision)?
            }
            (_, Reply::Stream(StreamReply::Published(all)), _) => {
                self.known.published(all[0].offset)?
            }
            (Task::PutExpiring(expiry), ..) => self.expiring.put(expiry),
            (Task::Grant, ..) => {
                self.session =
                    Some(Session { id: self.new_lease(), home: start, until, held: None })
            }
            (_, Reply::Lock(LockReply::Acquired { token }), Some(session)) => {
                session.held = Some(token);
                self.known.acquired(token.0)?;
            }
            (Task::Release(_), _, Some(session)) => self.released = session.held.take(),
            (Task::Guarded(token), ..) => self.known.guard_accepted(token.0)?,
            _ => {}
        }
        Ok(())
    }

    /// The client's catalog lags, so a shard counts even if it has been merged since.
    fn note_boundary(&mut self, ctx: &ClientContext<'_>) {
        let Some(keyspace) = locate(&self.key, ctx).map(|it| it.keyspace) else { return };
        let (low, high) = ((&self.key).min(&self.guarded_key), (&self.key).max(&self.guarded_key));
        let mut shards = ctx.record.catalog.descriptors().filter(|it| it.keyspace == keyspace);
        self.awaits_boundary &= !shards.any(|it| *low < it.start && it.start <= *high);
    }

    fn on_refusal(&mut self, failure: &Failure, now: Time) -> Result<(), Violation> {
        let Some((task, began)) = self.task.take() else { return Ok(()) };
        let first = self.first_reply.take();
        ensure(first.is_none(), || format!("{failure} after {first:?}"))?;
        match (task, failure.code) {
            // It is repeated until the keyspace is within its quota again.
            (task, Code::DiskFull) => {
                self.task = Some((task, began));
                Ok(())
            }
            // Allowed by docs/operations.md: "The oldest history is deleted when any limit is
            // exceeded."
            (Task::Read(Some(_)), Code::Compacted) => {
                atoll_base::cov_mark!("exempt: a past read of a range user was compacted");
                Ok(())
            }
            // This client coordinates no transactions; `guarded_writer` does.
            (Task::Guarded(_), _) if is_lock_elsewhere(failure) => {
                self.awaits_boundary = true;
                Ok(())
            }
            (Task::Guarded(token), Code::PreconditionFailed) if Some(token) == self.released => {
                self.known.guard_refused(token.0);
                Ok(())
            }
            (Task::Acquire, Code::NotFound)
            | (Task::Release(_) | Task::Guarded(_), Code::PreconditionFailed) => {
                self.lose_session(&failure.message, now)
            }
            (task, _) => ensure(false, || format!("{task:?} of {:?} failed: {failure}", self.key)),
        }
    }

    fn lose_session(&mut self, cause: &str, now: Time) -> Result<(), Violation> {
        let Some(Session { id, until, .. }) = self.session.take() else { return Ok(()) };
        ensure(now >= until, || {
            format!("lease {id}, valid until {until:?}, ended at {now:?}: {cause}")
        })
    }
}

impl Caller for RangeUser {
    type Job = Bytes;

    fn requests(&mut self) -> &mut RequestSlots<Bytes> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        let longest = if self.first_reply.is_some() { 200 } else { 20 };
        self.requests.set_timer(0, Duration::from_millis(self.rng.range(1, longest)), ctx);
    }

    fn close(&mut self) {
        self.last_tasks = Some(vec![Task::Put, Task::Publish]);
        if self.expiring.is_overdue() {
            self.last_tasks.get_or_insert_default().push(Task::ReadExpiring);
        }
    }

    fn pending_work(&self) -> Option<String> {
        if self.awaits_boundary && !self.has_stopped {
            return Some(format!("lock {:?} was said to be elsewhere without a split", self.key));
        }
        let task = self.task.as_ref().map(|(task, _)| task);
        let task = task.or(self.last_tasks.as_ref()?.last()).filter(|_| !self.has_stopped)?;
        Some(format!("{task:?} of key {:?} has no result", self.key))
    }

    fn settle(&mut self, outcome: SlotOutcome<Bytes>, ctx: &mut ClientContext<'_>) {
        if self.awaits_boundary {
            self.note_boundary(ctx);
        }
        let checked = match outcome {
            SlotOutcome::Open => return,
            SlotOutcome::Free(_) if self.has_stopped || self.attempt(ctx).is_some() => return,
            SlotOutcome::Ended { job, end: End::Answered(body), .. } => {
                self.on_response(job, *body, ctx)
            }
            SlotOutcome::Ended { end: End::Refused(failure), .. }
                if failure.retry == Retry::Never =>
            {
                self.on_refusal(&failure, ctx.fabric.now())
            }
            SlotOutcome::Ended { end: End::Unknown(failure), .. }
                if is_reply_lost(&failure) || has_session_aged(&failure, ctx) =>
            {
                ctx.record.check_forgotten(&failure, ctx.shell);
                // The client no longer knows the state of its key, so it stops.
                (self.task, self.has_stopped) = (None, true);
                Ok(())
            }
            SlotOutcome::Free(_) | SlotOutcome::Ended { .. } => Ok(()),
        };
        ctx.record.note(checked);
        if self.task.is_none() {
            ctx.record.progress.end_call(&self.key);
        }
        self.start(ctx);
    }
}
