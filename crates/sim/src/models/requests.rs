//! Random requests, each with the permissions that it needs and what it counts against quotas.
//! Both are taken from the manual (`docs/security.md`, `docs/quotas.md`), not from the product.

use atoll_api::increment::Increment;
use atoll_api::{
    Command, Compare, CompareTarget, DeleteOp, DeliveryId, Guard, GuardedOp, IntentOp, KeyEnd,
    KeyRange, LeaseOp, LockOp, NewMessage, Op, PartKey, PutOp, RangeQuery, Relation, StreamOp,
    StreamStep, Token, TxnId, TxnOp, TxnStep, Write, dead_letters_of,
};
use atoll_base::{ClientId, KeyspaceId, LeaseId, Revision, Rng, Sequence, VersionVector};
use atoll_cluster::auth::Action::{self, Read, ReadWrite};
use atoll_cluster::{
    Consistency, Copies, Include, LeaderlessOp, LeaderlessRequest, RequestBody, StreamQuery,
    WatchSpec,
};
use bytes::Bytes;

use super::keys::{random_key, random_range};

const LEASE: LeaseId = LeaseId(7);
const TXN: TxnId = TxnId { client: ClientId(1), sequence: Sequence(1) };

/// A permission that a request needs in its keyspace.
#[derive(Clone, Debug)]
pub(super) enum Need {
    Keys(Action, Bytes, KeyEnd),
    ReadOrWrite(Bytes),
    /// One of these actions on some key.
    SomeKey(Action),
    /// The permission to write a lock of this keyspace.
    Guard(KeyspaceId, Bytes),
    /// This action on the whole keyspace, or else on what the lease holds.
    Lease(Action),
    Root,
}

#[derive(Debug)]
pub(super) struct Sample {
    pub(super) body: RequestBody,
    pub(super) rules: Rules,
}

#[derive(Default, Debug)]
pub(super) struct Rules {
    pub(super) needs: Vec<Need>,
    /// What it needs instead if it goes to a partition of its stream; `None` for the role `root`.
    pub(super) partition_needs: Option<Vec<Need>>,
    /// What it counts against a rate.
    pub(super) cost: u64,
}

/// A request that uses no other stream than `stream` and its dead letters.
pub(super) fn random_sample(rng: &mut Rng, stream: Bytes) -> Sample {
    let name = if rng.chance(1, 4) { dead_letters_of(&stream) } else { stream.clone() };
    let mut generator = Generator { rng, stream, name, rules: Rules::default() };
    let body = match generator.rng.below(5) {
        0 | 1 => generator.query(),
        2 | 3 => RequestBody::Command(Command::anonymous(generator.command())),
        _ => RequestBody::Command(Command::anonymous(generator.transaction())),
    };
    Sample { body, rules: generator.rules }
}

struct Generator<'r> {
    rng: &'r mut Rng,
    stream: Bytes,
    /// The name of the stream or of its dead letters.
    name: Bytes,
    rules: Rules,
}

impl Generator<'_> {
    fn query(&mut self) -> RequestBody {
        let consistency = Consistency::Linearizable;
        let kind = self.rng.below(16);
        self.rules.cost = u64::from(kind < 8);
        match kind {
            0 => RequestBody::Get { key: self.key(Read), at: None, consistency },
            1 => RequestBody::Range { query: self.range_query(), consistency, user: None },
            2 => RequestBody::Lock { lock: self.key(Read) },
            3 => self.with(all_keys(Read), RequestBody::Locks { from: Bytes::new(), limit: 1 }),
            4 => self.with(Need::SomeKey(ReadWrite), RequestBody::Leases { after: None, limit: 1 }),
            5 => RequestBody::Check { compares: vec![self.compare(), self.compare()] },
            6 => leaderless(LeaderlessOp::Range(self.range_query())),
            7 => {
                let [first, second] = [(); 2].map(|()| self.key(Action::Write));
                let removal = Write::Remove { key: first, element: Bytes::new() };
                self.rules.cost = 2;
                leaderless(LeaderlessOp::Write(vec![
                    removal,
                    Write::Add { key: second, amount: 1 },
                ]))
            }
            8 => {
                let (start, end) = self.range(Read);
                RequestBody::Watch(WatchSpec::new(start, end, None))
            }
            9 => self.with(Need::Lease(Read), RequestBody::Lease { id: LEASE, keys: Include::Yes }),
            10 => {
                self.rules.partition_needs = Some(vec![self.on_stream(ReadWrite)]);
                self.with(
                    Need::Lease(Action::Write),
                    RequestBody::KeepAlive { leases: vec![LEASE] },
                )
            }
            11 => {
                let stream = self.name.clone();
                let info = StreamQuery::Info { stream, counts_only: true, without_deferred: true };
                self.with_everywhere(self.on_stream(Read), RequestBody::Stream(info))
            }
            12 => self.with_everywhere(Need::SomeKey(Read), RequestBody::Stream(StreamQuery::List)),
            13 => {
                let revision = RequestBody::Revision { range: KeyRange::ALL };
                self.with_everywhere(Need::SomeKey(ReadWrite), revision)
            }
            14 => self.with(Need::Root, RequestBody::Members(Vec::new())),
            _ => {
                self.rules.partition_needs = Some(Vec::new());
                RequestBody::Status
            }
        }
    }

    fn command(&mut self) -> Op {
        let (kind, stream) = (self.rng.below(11), self.name.clone());
        self.rules.cost = u64::from(kind < 6);
        match kind {
            0 => Op::Put(self.put()),
            1 => Op::Delete(self.delete()),
            2 => {
                let keyspace = KeyspaceId(self.rng.below(8) as u32);
                let guard = Guard { keyspace, lock: random_key(self.rng), token: Token(1) };
                self.rules.needs.push(Need::Guard(keyspace, guard.lock.clone()));
                Op::Guarded(GuardedOp { guards: vec![guard], op: Box::new(Op::Put(self.put())) })
            }
            3 => {
                self.rules.partition_needs = Some(vec![self.on_stream(ReadWrite)]);
                let grant = LeaseOp::Grant { id: None, ttl_ms: 1, lock_delay_ms: 0 };
                self.with(Need::SomeKey(ReadWrite), Op::Lease(grant))
            }
            4 => {
                self.rules.partition_needs = Some(vec![self.on_stream(ReadWrite)]);
                self.rules.needs.push(Need::SomeKey(Action::Write));
                self.with(Need::Lease(Action::Write), Op::Lease(LeaseOp::Revoke { id: LEASE }))
            }
            5 => {
                self.rules.cost = 3;
                let publish =
                    StreamOp::Publish { stream, messages: vec![NewMessage::default(); 3] };
                self.with_everywhere(self.on_stream(Action::Write), Op::Stream(publish))
            }
            6 => {
                let ack = Op::Stream(StreamOp::Ack(self.delivery()));
                self.with_everywhere(self.on_stream(ReadWrite), ack)
            }
            7 => {
                let lock = self.key(Action::Write);
                Op::Lock(LockOp::Release { lock, session: LEASE, token: Token(1) })
            }
            8 => self.with(all_keys(Action::Write), Op::Compact { revision: Revision(1) }),
            9 => {
                let key = self.stream.clone();
                let outcome = Op::Intent(IntentOp::Outcome { txn: TXN, key: key.clone() });
                self.with_everywhere(Need::ReadOrWrite(key), outcome)
            }
            _ => {
                self.rules.cost = 1;
                self.with(Need::Root, Op::ExpireKeys)
            }
        }
    }

    /// A transaction, or one of its parts.
    fn transaction(&mut self) -> Op {
        let (txn, steps) = self.txn(2);
        let is_ack = |step: &TxnStep| matches!(step, TxnStep::Stream(StreamStep::Ack(_)));
        let only_acknowledges = txn.otherwise.is_empty() && txn.then.iter().all(is_ack);
        self.rules.cost = if only_acknowledges { 0 } else { steps };
        if txn.compares.is_empty() && !txn.any_step(|step| step.on_stream().is_none()) {
            self.rules.partition_needs = Some(self.rules.needs.clone());
        }
        if self.rng.chance(2, 3) {
            return Op::Txn(txn);
        }
        let key = random_key(self.rng);
        self.rules.needs.push(Need::ReadOrWrite(key.clone()));
        let anchor = PartKey { keyspace: KeyspaceId::DEFAULT, key: key.clone() };
        Op::Intent(IntentOp::Prepare { txn: TXN, key, anchor, part: txn, guards: Vec::new() })
    }

    /// Returns a transaction and the steps of its longer branch.
    fn txn(&mut self, depth: u32) -> (TxnOp, u64) {
        let compares = Vec::from_iter((0..self.rng.below(2)).map(|_| self.compare()));
        let lengths = [self.rng.range(1, 3), self.rng.below(2)];
        let [(then, first), (otherwise, second)] = lengths.map(|length| {
            let (steps, counts): (_, Vec<_>) = (0..length).map(|_| self.step(depth)).unzip();
            (steps, counts.into_iter().sum::<u64>())
        });
        (TxnOp { compares, then, otherwise }, first.max(second))
    }

    fn step(&mut self, depth: u32) -> (TxnStep, u64) {
        let step = match self.rng.below(8) {
            0 if depth > 0 => {
                let (inner, steps) = self.txn(depth - 1);
                return (TxnStep::Txn(inner), steps);
            }
            1 => TxnStep::Put(self.put()),
            2 => TxnStep::Delete(self.delete()),
            3 => TxnStep::Range(self.range_query()),
            4 => TxnStep::Increment(Increment::new(self.key(ReadWrite), 1)),
            5 => {
                let ack = TxnStep::Stream(StreamStep::Ack(self.delivery()));
                self.with(self.on_stream(ReadWrite), ack)
            }
            _ => {
                let (stream, message) = (self.name.clone(), NewMessage::default());
                let publish = TxnStep::Stream(StreamStep::Publish { stream, message });
                self.with(self.on_stream(Action::Write), publish)
            }
        };
        (step, 1)
    }

    fn put(&mut self) -> PutOp {
        let (prev_kv, lease) = (self.rng.chance(1, 3), self.rng.chance(1, 3).then_some(LEASE));
        self.rules.needs.extend(lease.map(|_| Need::Lease(Action::Write)));
        let key = self.key(if prev_kv { ReadWrite } else { Action::Write });
        PutOp { key, prev_kv, lease, ..PutOp::default() }
    }

    fn delete(&mut self) -> DeleteOp {
        let prev_kv = self.rng.chance(1, 3);
        let (key, end) = self.range(if prev_kv { ReadWrite } else { Action::Write });
        DeleteOp { key, end, prev_kv }
    }

    fn compare(&mut self) -> Compare {
        let (key, end) = self.range(Read);
        Compare { key, end, target: CompareTarget::Version(0), relation: Relation::Equal }
    }

    fn range_query(&mut self) -> RangeQuery {
        let (start, end) = self.range(Read);
        RangeQuery::new(start, end)
    }

    fn delivery(&self) -> DeliveryId {
        DeliveryId { stream: self.name.clone(), consumer: "c".into(), offset: 1, token: Token(1) }
    }

    fn key(&mut self, action: Action) -> Bytes {
        let key = random_key(self.rng);
        self.with(Need::Keys(action, key.clone(), KeyEnd::Single), key)
    }

    fn range(&mut self, action: Action) -> (Bytes, KeyEnd) {
        let (start, end) = random_range(self.rng);
        self.with(Need::Keys(action, start.clone(), end.clone()), (start, end))
    }

    fn on_stream(&self, action: Action) -> Need {
        Need::Keys(action, self.stream.clone(), KeyEnd::Single)
    }

    /// Records a need of `request`, and returns the request.
    fn with<T>(&mut self, need: Need, request: T) -> T {
        self.rules.needs.push(need);
        request
    }

    /// As [`Self::with`], for a request that needs the same in a partition.
    fn with_everywhere<T>(&mut self, need: Need, request: T) -> T {
        self.rules.partition_needs = Some(vec![need.clone()]);
        self.with(need, request)
    }
}

pub(super) fn all_keys(action: Action) -> Need {
    Need::Keys(action, Bytes::new(), KeyEnd::ToEnd)
}

fn leaderless(op: LeaderlessOp) -> RequestBody {
    let after = VersionVector::default();
    RequestBody::Leaderless(LeaderlessRequest { op, copies: Copies::One, after })
}
