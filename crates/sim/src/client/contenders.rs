//! Transactions that all read and write one key, and take turns as those of the libraries do
//! (`atoll_cluster::key_queue`). Now and then one only reads, or dies in its turn, with or
//! without a reservation of the key.

use std::time::Duration;

use atoll_api::{Compare, CompareTarget, KeyEnd, Op, PartKey, Relation, Reply, TxnOp, TxnStep};
use atoll_base::{Revision, Rng, Time, Timestamp};
use atoll_cluster::key_queue::{QueueStep, TxnGet};
use atoll_cluster::reservation::{RESERVED_FOR, Reservation, ReservedKeys, Seniority};
use atoll_cluster::{RequestBody, ResponseBody};

use super::ClientContext;
use super::account_group::Group;
use super::agent::Caller;
use super::jobs::command;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::RetryingCall;
use crate::history::KeyNumber;
use crate::value::{CONTENDED, encode_value};

const CHECKER: &str = "turns";
const CALLERS: usize = 6;
const TIMEOUT: Duration = Duration::from_secs(2);
/// The transactions of one run. More would only make the run slow.
const TRANSACTIONS: u64 = 300;
/// Faults end queues, and a few attempts then conflict although they have waited. Without turns most do.
const WAITED_ATTEMPTS_MIN: u64 = 60;

/// What a call is for.
#[derive(Clone, Copy)]
pub(crate) enum Job {
    /// It must find at least the revision that was acknowledged when it began.
    Read {
        has_waited: bool,
        acknowledged: Revision,
    },
    Commit {
        has_waited: bool,
        read: Revision,
    },
    Leave,
    Reserve,
}

pub(crate) struct Contenders {
    requests: RequestSlots<Job>,
    rng: Rng,
    group: Group,
    /// By slot: the number and the start of its transaction.
    txns: [(u64, Time); CALLERS],
    begun: u64,
    acknowledged: Revision,
    /// Of the attempts that have waited for their turn.
    commits: u64,
    conflicts: u64,
}

impl Contenders {
    pub(crate) fn new(number: u32, group: Group, mut rng: Rng) -> Self {
        Self {
            requests: RequestSlots::new(number, CALLERS, rng.fork()),
            rng,
            group,
            txns: [(0, Time::ZERO); CALLERS],
            begun: 0,
            acknowledged: Revision::ZERO,
            commits: 0,
            conflicts: 0,
        }
    }

    fn begin(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        if !self.group.exists(ctx) {
            return self.requests.set_timer(slot, Duration::from_millis(100), ctx);
        }
        self.begun += 1;
        self.txns[slot] = (self.rng.next_u64(), ctx.fabric.now());
        self.ask(slot, QueueStep::Read { conflicted_at: None }, ctx);
    }

    fn rest(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        if !ctx.record.is_closing && self.begun < TRANSACTIONS {
            let pause_ms = if self.rng.chance(1, 10) { self.rng.range(1, 500) } else { 0 };
            self.requests.set_timer(slot, Duration::from_millis(pause_ms), ctx);
        }
    }

    fn ask(&mut self, slot: usize, step: QueueStep, ctx: &mut ClientContext<'_>) {
        let acknowledged = self.acknowledged;
        let job = match step {
            QueueStep::Read { .. } => Job::Read { has_waited: false, acknowledged },
            QueueStep::Wait { .. } => Job::Read { has_waited: true, acknowledged },
            QueueStep::Leave => Job::Leave,
        };
        let get =
            TxnGet { key: self.group.key(KeyNumber(CONTENDED)), txn: self.txns[slot].0, step };
        self.send(slot, job, RequestBody::TxnGet(Box::new(get)), ctx);
    }

    fn commit(
        &mut self,
        slot: usize,
        has_waited: bool,
        read: Revision,
        ctx: &mut ClientContext<'_>,
    ) {
        let key = self.group.key(KeyNumber(CONTENDED));
        let then = vec![TxnStep::put(key.clone(), encode_value(ctx.record.next_value(), 0, 0))];
        let (target, relation) = (CompareTarget::Mod(read), Relation::Equal);
        let compares = vec![Compare { key, end: KeyEnd::Single, target, relation }];
        let body = command(Op::Txn(TxnOp { compares, then, otherwise: Vec::new() }));
        self.send(slot, Job::Commit { has_waited, read }, body, ctx);
    }

    fn reserve(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let then = vec![TxnStep::put(self.group.key(KeyNumber(CONTENDED)), "")];
        let reservation = Reservation {
            seniority: Seniority { began: Timestamp(0), number: self.txns[slot].0 },
            attempt: None,
            keys: ReservedKeys::of(&TxnOp { compares: Vec::new(), then, otherwise: Vec::new() }),
            read_only: ReservedKeys::default(),
            duration: RESERVED_FOR,
        };
        self.send(slot, Job::Reserve, RequestBody::Reserve(Box::new(reservation)), ctx);
    }

    fn send(&mut self, slot: usize, job: Job, body: RequestBody, ctx: &mut ClientContext<'_>) {
        let home = self.group.shard(ctx);
        let mut call = RetryingCall::new(home.shard, body, TIMEOUT);
        if let Group::Moving(_) = self.group {
            let key = self.group.key(KeyNumber(CONTENDED));
            call.key = Some(PartKey { keyspace: home.keyspace, key });
        }
        self.requests.start_call(slot, job, call, ctx);
    }

    fn on_response(
        &mut self,
        slot: usize,
        job: Job,
        response: ResponseBody,
        ctx: &mut ClientContext<'_>,
    ) {
        match (job, response) {
            (Job::Read { .. }, ResponseBody::Queued) => {
                let age = ctx.fabric.now().since(self.txns[slot].1);
                self.ask(slot, QueueStep::Wait { age }, ctx);
            }
            (Job::Read { has_waited, acknowledged }, ResponseBody::Get { kv, .. }) => {
                let read = kv.map_or(Revision::ZERO, |kv| kv.mod_revision);
                if read < acknowledged {
                    let what = format!("a transaction read revision {read} after {acknowledged}");
                    ctx.record.report(CHECKER, what);
                }
                match self.rng.below(100) {
                    0 => self.rest(slot, ctx),
                    1 => self.reserve(slot, ctx),
                    2..10 => self.ask(slot, QueueStep::Leave, ctx),
                    _ => self.commit(slot, has_waited, read, ctx),
                }
            }
            (
                Job::Commit { has_waited, read },
                ResponseBody::Command(Reply::Txn { revision, succeeded, .. }),
            ) => {
                if has_waited {
                    self.count(succeeded, ctx);
                }
                if succeeded {
                    self.acknowledged = self.acknowledged.max(revision);
                    self.rest(slot, ctx);
                } else {
                    self.ask(slot, QueueStep::Read { conflicted_at: Some(read) }, ctx);
                }
            }
            _ => self.rest(slot, ctx),
        }
    }

    fn count(&mut self, has_committed: bool, ctx: &mut ClientContext<'_>) {
        *(if has_committed { &mut self.commits } else { &mut self.conflicts }) += 1;
        let Self { commits, conflicts, .. } = *self;
        if commits + conflicts >= WAITED_ATTEMPTS_MIN && conflicts > commits {
            let what =
                format!("in their turns, {commits} attempts committed and {conflicts} failed");
            ctx.record.report(CHECKER, what);
        }
    }
}

impl Caller for Contenders {
    type Job = Job;

    fn requests(&mut self) -> &mut RequestSlots<Job> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        (0..CALLERS).for_each(|slot| self.rest(slot, ctx));
    }

    /// A transaction that starves keeps the run from ending.
    fn pending_work(&self) -> Option<String> {
        (!self.requests.is_idle()).then(|| "a transaction waits for its turn".to_owned())
    }

    fn settle(&mut self, outcome: SlotOutcome<Job>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => {}
            SlotOutcome::Free(_) if ctx.record.is_closing => {}
            SlotOutcome::Free(slot) => self.begin(slot, ctx),
            SlotOutcome::Ended { slot, job, end, .. } => match end.into_result() {
                Ok(response) => self.on_response(slot, job, response, ctx),
                Err(_) => self.rest(slot, ctx),
            },
        }
    }
}
