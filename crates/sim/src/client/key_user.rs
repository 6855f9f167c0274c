//! A client of the shards that keep their ranges: it runs one of the [`jobs`] in each of its slots.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::{Op, RangePage, Reply};
use atoll_base::{Revision, Rng, ShardId};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};

use super::ClientContext;
use super::agent::Caller;
use super::jobs::{self, Job, Scan, Then, bank};
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use crate::check::liveness::LIVENESS_BOUND;
use crate::history::{Call, Found, KeyNumber, OperationNumber, Return};
use crate::value::{COUNTERS_FROM, KEYS_END};

/// The range of job timeouts.
const TIMEOUT_MS: (u64, u64) = (500, 5_000);

/// One client.
pub(crate) struct Client {
    requests: RequestSlots<Job>,
    rng: Rng,
    /// What each register held when last seen.
    seen: BTreeMap<(ShardId, KeyNumber), Option<u64>>,
    newest: BTreeMap<ShardId, Revision>,
    /// It runs only the jobs that [`Self::begin`] gives it.
    is_closer: bool,
}

impl Client {
    pub(crate) fn new(number: u32, slots: u32, mut rng: Rng) -> Self {
        Self {
            requests: RequestSlots::new(number, slots as usize, rng.fork()),
            rng,
            seen: BTreeMap::new(),
            newest: BTreeMap::new(),
            is_closer: false,
        }
    }

    /// A client for the liveness probe and the final scan of a shard.
    pub(crate) fn closer(number: u32, rng: Rng) -> Self {
        Self { is_closer: true, ..Self::new(number, 1, rng) }
    }

    /// True when no call is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.requests.is_idle()
    }

    /// Begins a job of the caller's choice in the first slot, which must be idle.
    pub(crate) fn begin(
        &mut self,
        shard: ShardId,
        within: Duration,
        (job, body): (Job, RequestBody),
        ctx: &mut ClientContext<'_>,
    ) {
        self.requests.start_call(0, job, RetryingCall::new(shard, body, within), ctx);
    }

    fn new_job(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let mut shards = ctx.shell.user_shards();
        if ctx.shell.mix.is_skewed && self.rng.chance(9, 10) {
            shards.truncate(2);
        }
        let shard = *self.rng.pick(&shards).expect("a run has user shards");
        let timeout = Duration::from_millis(self.rng.range(TIMEOUT_MS.0, TIMEOUT_MS.1));
        let (job, body) = self.choose(shard, ctx);
        let retrying = RetryingCall::new(shard, body, timeout);
        let retrying = if matches!(job, Job::Operator) { retrying.anonymous() } else { retrying };
        self.requests.start_call(slot, job, retrying, ctx);
    }

    fn choose(&mut self, shard: ShardId, ctx: &mut ClientContext<'_>) -> (Job, RequestBody) {
        let shape = &ctx.shell.shape;
        let register = KeyNumber(self.rng.below(u64::from(shape.registers)) as u32);
        let newest = self.newest.get(&shard).copied().unwrap_or_default();
        let call = match self.rng.below(100) {
            0..25 => Call::Get,
            25..50 => Call::Put(ctx.record.next_value()),
            50..58 => Call::Delete(ctx.record.next_value()),
            58..70 => {
                let expect = self.seen.get(&(shard, register)).copied().flatten();
                Call::Swap { expect, value: ctx.record.next_value() }
            }
            70..78 => {
                let call = Call::Put(ctx.record.next_value());
                let counter = KeyNumber(COUNTERS_FROM + self.requests.number());
                return self.operation(shard, counter, call, ctx);
            }
            78..84 => {
                let old = |rng: &mut Rng| Revision(newest.0.saturating_sub(rng.below(30)).max(1));
                let at = self.rng.chance(1, 2).then(|| old(&mut self.rng));
                let consistency = match at {
                    Some(_) if self.rng.chance(1, 2) => Consistency::Linearizable,
                    _ => {
                        let max = self.rng.chance(1, 2).then(|| self.rng.range(1, 300));
                        Consistency::Stale { max: max.map(Duration::from_millis) }
                    }
                };
                return (Job::OldRead(register), jobs::get(shard, register, at, consistency));
            }
            84..97 => {
                let then = if self.rng.chance(3, 4) { Then::Transfer } else { Then::Rest };
                return self.scan(shard, then, ctx);
            }
            97..98 if newest.0 > 200 => {
                let revision = Revision(newest.0 - 150);
                return (Job::Operator, jobs::command(Op::Compact { revision }));
            }
            // The script has expectations of leaders.
            _ if !ctx.shell.mix.regions.expected.is_empty() => Call::Get,
            _ => {
                let members = ctx.shell.members(shard);
                let to = *self.rng.pick(&members).expect("every shard has members");
                return (Job::Operator, RequestBody::Transfer(to));
            }
        };
        self.operation(shard, register, call, ctx)
    }

    /// An operation that the history keeps.
    pub(crate) fn operation(
        &mut self,
        shard: ShardId,
        key: KeyNumber,
        call: Call,
        ctx: &mut ClientContext<'_>,
    ) -> (Job, RequestBody) {
        let now = ctx.fabric.now();
        let number = ctx.record.history.call(now, self.requests.number(), (shard, key), call);
        let body = jobs::request(shard, key, call, ctx.shell.shape.padding_max);
        (Job::Operation(number), body)
    }

    /// A scan from its first page on.
    pub(crate) fn scan(
        &mut self,
        shard: ShardId,
        then: Then,
        ctx: &mut ClientContext<'_>,
    ) -> (Job, RequestBody) {
        let called = ctx.record.history.stamp();
        let scan = Scan { called, revision: None, pairs: Vec::new(), then };
        (Job::Scan(scan), jobs::page(shard, None, None, self.rng.range(1, 8)))
    }

    fn ended(
        &mut self,
        slot: usize,
        (job, shard): (Job, ShardId),
        end: End,
        ctx: &mut ClientContext<'_>,
    ) {
        if let End::Answered(body) = &end {
            self.note_revision(shard, body);
        }
        match (job, end) {
            (Job::Operation(number), End::Refused(failure)) => {
                let client = self.requests.number();
                ctx.fabric.trace_line(format_args!("client {client} is refused: {failure}"));
                ctx.record.history.refused(number);
            }
            (Job::Operation(number), End::Answered(body)) => {
                self.operation_done(number, *body, ctx);
            }
            (Job::OldRead(key), End::Answered(body)) => {
                if let ResponseBody::Get { kv, revision, .. } = *body {
                    ctx.record.read((shard, key), revision, kv);
                }
            }
            (Job::Scan(scan), End::Answered(body)) => {
                if let ResponseBody::Range { page, .. } = *body {
                    self.page_done(slot, shard, (scan, page), ctx);
                }
            }
            _ => {}
        }
    }

    fn note_revision(&mut self, shard: ShardId, body: &ResponseBody) {
        let revision = match body {
            ResponseBody::Command(reply) => reply.revision(),
            ResponseBody::Range { page, .. } => Some(page.revision),
            _ => None,
        };
        let newest = self.newest.entry(shard).or_default();
        *newest = revision.unwrap_or_default().max(*newest);
    }

    fn operation_done(
        &mut self,
        number: OperationNumber,
        body: ResponseBody,
        ctx: &mut ClientContext<'_>,
    ) {
        let (shard, key) = ctx.record.history.target(number);
        let (returned, revision) = match body {
            ResponseBody::Command(Reply::Put { revision, .. }) => (Return::Put, revision),
            ResponseBody::Command(Reply::Delete { revision, deleted, .. }) => {
                (Return::Deleted(Found::from(deleted > 0)), revision)
            }
            ResponseBody::Command(Reply::Txn { revision, succeeded, .. }) => {
                (Return::Swapped(Found::from(succeeded)), revision)
            }
            ResponseBody::Get { kv, revision, .. } => {
                let held = ctx.record.read((shard, key), revision, kv);
                self.seen.insert((shard, key), held);
                (Return::Got(held), revision)
            }
            other => {
                ctx.record.report("answers", format!("shard {shard} answered {other:?}"));
                return;
            }
        };
        ctx.record.history.done(number, returned, revision);
    }

    fn page_done(
        &mut self,
        slot: usize,
        shard: ShardId,
        (mut scan, page): (Scan, RangePage),
        ctx: &mut ClientContext<'_>,
    ) {
        let revision = *scan.revision.get_or_insert(page.revision);
        for kv in &page.kvs {
            // Leased keys are created and deleted outside this history.
            let pair = ctx.record.pair(shard, kv);
            scan.pairs.extend(pair.filter(|pair| pair.key.0 < KEYS_END));
        }
        let timeout = Duration::from_millis(self.rng.range(TIMEOUT_MS.0, TIMEOUT_MS.1));
        if page.more.is_some() {
            let body = jobs::page(shard, page.more, Some(revision), self.rng.range(1, 8));
            // Nobody repeats the final scan, so each page gets the time of the first.
            let timeout = if scan.then == Then::Close { LIVENESS_BOUND } else { timeout };
            let retrying = RetryingCall::new(shard, body, timeout);
            self.requests.start_call(slot, Job::Scan(scan), retrying, ctx);
            return;
        }
        let bank = bank(&ctx.shell.shape);
        ctx.record.scan(shard, (scan.called, revision), &scan.pairs, bank);
        match scan.then {
            Then::Rest => {}
            Then::Close => _ = ctx.record.closed.insert(shard, (revision, scan.pairs)),
            Then::Transfer => {
                let (job, body) = self.transfer(shard, &scan, ctx);
                self.requests.start_call(slot, job, RetryingCall::new(shard, body, timeout), ctx);
            }
        }
    }

    fn transfer(
        &mut self,
        shard: ShardId,
        scan: &Scan,
        ctx: &mut ClientContext<'_>,
    ) -> (Job, RequestBody) {
        let shape = &ctx.shell.shape;
        let accounts: Vec<_> = scan.pairs.iter().filter(|pair| pair.is_account()).collect();
        let (key, (call, body)) = if accounts.len() < 2 {
            let record = &mut *ctx.record;
            let initial = jobs::create_accounts(shard, shape, || record.next_value());
            (KeyNumber(crate::value::ACCOUNTS_FROM), initial)
        } else {
            let from = self.rng.below(accounts.len() as u64) as usize;
            let step = 1 + self.rng.below(accounts.len() as u64 - 1) as usize;
            let pair = (*accounts[from], *accounts[(from + step) % accounts.len()]);
            let value = ctx.record.next_value();
            (pair.0.key, jobs::transfer(shard, shape, pair, value, &mut self.rng))
        };
        let now = ctx.fabric.now();
        let number = ctx.record.history.call(now, self.requests.number(), (shard, key), call);
        (Job::Operation(number), body)
    }
}

impl Caller for Client {
    type Job = Job;

    fn requests(&mut self) -> &mut RequestSlots<Job> {
        &mut self.requests
    }

    /// Starts all slots.
    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        if self.is_closer {
            return;
        }
        for slot in 0..self.requests.slots() {
            let delay = Duration::from_micros(self.rng.below(50_000));
            self.requests.set_timer(slot, delay, ctx);
        }
    }

    fn pending_work(&self) -> Option<String> {
        (!self.is_closer && !self.is_idle()).then(|| "clients do not finish".to_owned())
    }

    fn settle(&mut self, outcome: SlotOutcome<Job>, ctx: &mut ClientContext<'_>) {
        let (slot, job, shard, end) = match outcome {
            SlotOutcome::Free(slot) if !self.is_closer && !ctx.record.is_closing => {
                return self.new_job(slot, ctx);
            }
            SlotOutcome::Open | SlotOutcome::Free(_) => return,
            SlotOutcome::Ended { slot, job, shard, end, .. } => (slot, job, shard, end),
        };
        self.ended(slot, (job, shard), end, ctx);
        if self.requests.is_free(slot) {
            let think = ctx.shell.shape.think.as_micros() as u64;
            let delay = Duration::from_micros(self.rng.below(2 * think));
            self.requests.set_timer(slot, delay, ctx);
        }
    }
}
