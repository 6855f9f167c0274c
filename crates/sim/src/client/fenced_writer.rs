//! Holders of one lock that put and delete keys of another shard, also after their turn. Now and
//! then the fencing marks of that shard are swept, as a node does it when they are many.

use std::ops::Range;

use atoll_api::{
    AcquireOp, DeleteOp, Guard, GuardedOp, KeyEnd, LeaseOp, LockOp, LockReply, LockRequestId,
    MarkOp, Mode, Op, PutOp, Reply, Token, ValidTokens, Wait,
};
use atoll_base::{Failure, Feature, LeaseId, Rng};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use atoll_state_machine::knobs;
use bytes::Bytes;

use super::ClientContext;
use super::account_group::Group;
use super::sequential::{Call, ENDLESS_TTL_MS, Name, Next, Workload};
use crate::check::Violation;
use crate::check::marks::{CHECKER, KEYS, Marks};
use crate::value::{FENCED_FROM, encode_value};

pub(crate) struct FencedWriter {
    rng: Rng,
    lock: Name,
    /// Where the keys are.
    group: Group,
    checker: Marks,
    session: LeaseId,
    has_session: bool,
    last_request: u64,
    /// The token and the keys of the current write.
    write: (Token, Range<u32>),
    /// The keys of a refused write that are yet to be read.
    unread: Range<u32>,
    /// Whether the current sweep may keep marks of the lock.
    may_keep_marks: bool,
    /// The next call of a sweep or of a restart.
    planned: Option<Call>,
}

impl FencedWriter {
    /// The lock and the keys are in different groups, if there are several.
    pub(crate) fn new(number: u32, mut groups: Vec<Group>, mut rng: Rng) -> Self {
        let mut checker = Marks::default();
        checker.on_change(0..KEYS, None);
        rng.shuffle(&mut groups);
        let (lock_group, group) = (groups[0], groups[groups.len() - 1]);
        Self {
            rng,
            lock: Name::new(lock_group, FENCED_FROM + KEYS),
            group,
            checker,
            session: LeaseId(u64::from(number) << 32),
            has_session: false,
            last_request: 0,
            write: (Token::default(), 0..0),
            unread: 0..0,
            may_keep_marks: false,
            planned: None,
        }
    }

    fn key(&self, number: u32) -> Name {
        Name::new(self.group, FENCED_FROM + number)
    }

    fn choose(&mut self, ctx: &mut ClientContext<'_>) -> Call {
        let (lock, session) = (self.lock.key.clone(), self.session);
        let recent = self.checker.recent_token(self.rng.below(3) as usize);
        let can_sweep =
            ctx.record.formats.newest.has(Feature::MarkSweeps) && self.group != self.lock.group;
        match (self.rng.below(20), self.checker.held(), recent) {
            (0, ..) if can_sweep => self.lock.call(RequestBody::ValidTokens),
            (1, ..) => {
                let key = self.rng.below(KEYS.into()) as u32;
                self.write.1 = key..key + 1;
                self.key(key).command(self.delete(key..key + 1))
            }
            (2..6, Some(token), _) => {
                self.lock.command(Op::Lock(LockOp::Release { lock, session, token }))
            }
            (12.., _, Some(token)) | (_, Some(token), _) => self.guarded_write(token, ctx),
            (_, None, _) => {
                self.last_request += 1;
                let claim = LockRequestId { lock, session, request: self.last_request };
                let (mode, wait, value) = (Mode::Exclusive, Wait::No, Bytes::new());
                self.lock.command(Op::Lock(LockOp::Acquire(AcquireOp { claim, mode, wait, value })))
            }
        }
    }

    fn guarded_write(&mut self, token: Token, ctx: &mut ClientContext<'_>) -> Call {
        let first = self.rng.below(KEYS.into()) as u32;
        let name = self.key(first);
        let (keys, op) = match self.rng.below(6) {
            // A split could divide a range.
            0 if matches!(self.group, Group::Fixed(_)) => (first..KEYS, self.delete(first..KEYS)),
            0 | 1 => (first..first + 1, self.delete(first..first + 1)),
            _ => {
                let value = encode_value(ctx.record.next_value(), 0, 0);
                let put = PutOp { key: name.key.clone(), value, ..PutOp::default() };
                (first..first + 1, Op::Put(put))
            }
        };
        self.write = (token, keys);
        let keyspace = self.lock.group.shard(ctx).keyspace;
        let guards = vec![Guard { keyspace, lock: self.lock.key.clone(), token }];
        name.command(Op::Guarded(GuardedOp { guards, op: Box::new(op) }))
    }

    fn delete(&self, keys: Range<u32>) -> Op {
        let end = match keys.len() {
            1 => KeyEnd::Single,
            _ => KeyEnd::Until(self.key(keys.end).key),
        };
        Op::Delete(DeleteOp { key: self.key(keys.start).key, end, prev_kv: false })
    }

    /// Whether the lock shares its minimum with an older holder of another lock. Only a tiny knob
    /// leaves one of the few holders of a run unnamed.
    fn has_older_minimum(&self, valid: &ValidTokens) -> bool {
        let is_named = valid.older.iter().any(|(name, _)| *name == self.lock.key);
        let is_older = Some(valid.minimum) < self.checker.recent_token(0);
        knobs::named_holder_bytes_max() < 1 << 10 && !is_named && is_older
    }

    fn plan_marks(&mut self, op: MarkOp) {
        self.planned = Some(self.key(0).command(Op::Marks(op)));
    }

    fn on_reply(
        &mut self,
        op: &Op,
        reply: Reply,
        ctx: &ClientContext<'_>,
    ) -> Result<(), Violation> {
        match (op, reply) {
            (Op::Delete(_), _) => self.checker.on_change(self.write.1.clone(), None),
            (Op::Guarded(guarded), _) => {
                let (token, keys) = self.write.clone();
                let value = if let Op::Put(put) = &*guarded.op { Some(&put.value) } else { None };
                self.checker.on_change(keys.clone(), value);
                if self.group == self.lock.group {
                    self.checker.on_write_in_home(token)?;
                }
                self.checker.on_write(token, keys)?;
            }
            (_, Reply::Lock(LockReply::Acquired { token })) => self.checker.on_grant(token)?,
            (Op::Lock(LockOp::Release { .. }), _) => self.checker.on_release(),
            (Op::Lock(_), reply) => {
                return Err(Violation::new(CHECKER, format!("{op:?} returned {reply:?}")));
            }
            (Op::Marks(MarkOp::Raise { .. }), _) => {
                self.plan_marks(MarkOp::Sweep { from: Bytes::new() });
            }
            (_, Reply::Swept(swept)) => {
                // In other shards a split or merge may come between the steps of a sweep.
                if let (Group::Fixed(_), Group::Fixed(_)) = (self.group, self.lock.group) {
                    let keyspace = self.lock.group.shard(ctx).keyspace;
                    if self.may_keep_marks {
                        // Allowed by docs/design/locks.md: "Its other locks share one minimum, so
                        // their marks may stay until a later sweep."
                        atoll_base::cov_mark!("exempt: a lock had the minimum of an older holder");
                    } else {
                        self.checker.on_sweep(&swept, keyspace)?;
                    }
                }
                if let Some(from) = swept.next {
                    self.plan_marks(MarkOp::Sweep { from });
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Workload for FencedWriter {
    fn can_begin(&self, ctx: &ClientContext<'_>) -> bool {
        self.group.exists(ctx) && self.lock.group.exists(ctx)
    }

    fn next(&mut self, ctx: &mut ClientContext<'_>) -> Next {
        if let Some(call) = &self.planned {
            return Next::Call(call.clone());
        }
        if !self.unread.is_empty() {
            let name = self.key(self.unread.start);
            let (key, consistency) = (name.key.clone(), Consistency::Linearizable);
            return Next::Call(name.call(RequestBody::Get { key, at: None, consistency }));
        }
        if ctx.record.is_closing {
            return Next::Done;
        }
        if std::mem::replace(&mut self.has_session, true) {
            return Next::Call(self.choose(ctx));
        }
        self.session.0 += 1;
        let id = Some(self.session);
        let grant = LeaseOp::Grant { id, ttl_ms: ENDLESS_TTL_MS, lock_delay_ms: 0 };
        Next::Call(self.lock.command(Op::Lease(grant)))
    }

    fn on_result(
        &mut self,
        request: &RequestBody,
        result: Result<ResponseBody, Failure>,
        ctx: &mut ClientContext<'_>,
    ) -> Result<(), Violation> {
        self.planned = None;
        let op = if let RequestBody::Command(command) = request { Some(&command.op) } else { None };
        match (op, result) {
            (None, Ok(ResponseBody::ValidTokens(valid))) => {
                let keyspace = self.lock.group.shard(ctx).keyspace;
                self.may_keep_marks = self.has_older_minimum(&valid);
                self.plan_marks(MarkOp::Raise { keyspace, valid: *valid });
                Ok(())
            }
            (Some(op), Ok(ResponseBody::Command(reply))) => self.on_reply(op, reply, ctx),
            (Some(Op::Guarded(_)), Err(failure)) => {
                self.unread = self.write.1.clone();
                self.checker.on_refusal(self.write.0, &failure)
            }
            (None, Ok(ResponseBody::Get { kv, .. })) => {
                let key = self.unread.next().expect("a key was read");
                self.checker.on_read(key, kv.map(|it| it.value))
            }
            // The grant before the restart may have had no effect.
            (Some(Op::Lease(LeaseOp::Revoke { .. })), Err(_)) => Ok(()),
            (_, other) => Err(Violation::new(CHECKER, format!("{request:?} returned {other:?}"))),
        }
    }

    fn restart(&mut self) {
        self.planned = Some(self.lock.command(Op::Lease(LeaseOp::Revoke { id: self.session })));
        self.has_session = false;
        self.checker.on_unknown_outcome();
        self.checker.on_release();
    }
}
