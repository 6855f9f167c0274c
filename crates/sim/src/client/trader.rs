//! Simulated coordinators of cross-shard transactions. They transfer money and read all accounts,
//! in a transaction, a snapshot, behind a barrier or as of a past time. Each may crash or pause at any
//! step; its transaction is then recovered when a shard's leader reports it.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_api::{
    CommandId, IntentReply, KeyEnd, KeyRange, PartKey, RangeQuery, Reply, TxnResult, TxnStep,
    Unsettled,
};
use atoll_base::{Code, Failure, Revision, Rng, ShardId, Timestamp};
use atoll_cluster::barrier::{self, Barrier, Target};
use atoll_cluster::call::IdPool;
use atoll_cluster::snapshot::{Progress, SnapshotRounds};
use atoll_cluster::txn::{self, Division, Outcome, Plan, Step};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};

use super::ClientContext;
use super::account_group::{Account, GROUPS_MAX, Group, unchanged, write};
use super::account_lists::AccountLists;
use super::agent::Caller;
use super::past_reader::{PastProgress, PastReader};
use super::record::Pair;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::RetryingCall;
use crate::check::bank::Bank;
use crate::check::serial::{self, Access, Committed};
use crate::check::transfers::{self, Audit};
use crate::history::{KeyNumber, Stamp};
use crate::value::TRADED_FROM;

/// Concurrent coordinators, besides the one that runs recovery.
const COORDINATORS: usize = 3;
/// Concurrent messages of one coordinator.
const WIDTH: usize = GROUPS_MAX;
/// Accounts in each group.
const ACCOUNTS: u32 = 2;
/// Money of one account at the start.
pub(crate) const START_AMOUNT: u64 = 100;
/// The timeout of one call.
const TIMEOUT: Duration = Duration::from_secs(4);
/// The same while shards split and merge: a merged shard never responds.
const RESHAPING_TIMEOUT: Duration = Duration::from_millis(500);
/// Reports queued for recovery; leaders repeat those that are dropped.
const REPORTS_MAX: usize = 64;

/// One message of one coordinator.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Job {
    coordinator: usize,
    message: usize,
}

/// What a transaction is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Goal {
    /// Creates all accounts.
    Bootstrap,
    /// Reads all accounts.
    Audit,
    /// Moves money.
    Transfer,
}

enum Work {
    /// Commits a transaction, or recovers one, which has no goal.
    Txn(Box<txn::Coordinator>, Option<Goal>),
    /// Takes a snapshot.
    Rounds(Box<SnapshotRounds>),
    /// Finds one moment of some groups, as a scan does.
    Barrier(Box<Barrier>),
    /// Reads the first so many groups at one moment.
    Read(Vec<(Group, Pair)>, usize),
    /// Reads all accounts as of a past time.
    Past(Box<PastReader>),
}

/// One coordinator's task and its number of pending messages.
#[derive(Default)]
struct Coordinator {
    work: Option<Work>,
    /// The id of its transaction's commit, and the shard that it is for.
    id: Option<(ShardId, CommandId)>,
    open: usize,
    /// When its work began.
    began: Stamp,
    /// The transfers that were acknowledged by then, which a read must see.
    acknowledged: u64,
    /// What its transfer reads and writes.
    accesses: Vec<(Account, u64, Access)>,
}

/// All coordinators of a run.
pub(crate) struct Trader {
    requests: RequestSlots<Job>,
    rng: Rng,
    groups: Vec<Group>,
    coordinators: Vec<Coordinator>,
    reports: VecDeque<Unsettled>,
    /// The last read of all accounts, until a transfer uses it.
    seen: Option<Vec<(Group, Pair)>>,
    must_create: bool,
    history: Vec<Committed<Account>>,
    lists: AccountLists,
    /// The commit times of transfers, where a coordinator has seen one.
    commit_times: Vec<Timestamp>,
    begun: u64,
    acknowledged: u64,
    is_done: bool,
}

impl Trader {
    pub(crate) fn new(number: u32, groups: Vec<Group>, mut rng: Rng) -> Self {
        let coordinators = (0..=COORDINATORS).map(|_| Coordinator::default()).collect();
        Self {
            requests: RequestSlots::new(number, (COORDINATORS + 1) * WIDTH, rng.fork()),
            rng,
            groups,
            coordinators,
            reports: VecDeque::new(),
            seen: None,
            must_create: false,
            history: Vec::new(),
            lists: AccountLists::default(),
            commit_times: Vec::new(),
            begun: 0,
            acknowledged: 0,
            is_done: false,
        }
    }

    /// A leader reported this transaction.
    pub(crate) fn report(&mut self, found: Unsettled) {
        if self.reports.len() < REPORTS_MAX && !self.reports.contains(&found) {
            self.reports.push_back(found);
        }
    }

    /// Wakes an idle or paused coordinator within `within_ms`.
    fn rest(&mut self, at: usize, within_ms: u64, ctx: &mut ClientContext<'_>) {
        let delay = Duration::from_micros(self.rng.below(within_ms * 1_000) + 1);
        self.requests.set_timer(at * WIDTH, delay, ctx);
    }

    fn next(&mut self, at: usize, ctx: &mut ClientContext<'_>) {
        // Recovery continues: a delayed prepare can leave an intent after the last transaction.
        if self.is_done && at < COORDINATORS {
            return;
        }
        if at == COORDINATORS {
            return match self.reports.pop_front() {
                Some(found) => {
                    let recovery = Box::new(txn::Coordinator::recover(found));
                    self.coordinators[at].work = Some(Work::Txn(recovery, None));
                    self.advance(at, ctx);
                }
                None => self.rest(at, 40, ctx),
            };
        }
        if self.groups.iter().any(|group| !group.exists(ctx)) {
            return self.rest(at, 40, ctx);
        }
        let is_last = ctx.record.is_closing;
        if is_last && (at > 0 || self.coordinators[..COORDINATORS].iter().any(|c| c.work.is_some()))
        {
            return self.rest(at, 40, ctx);
        }
        self.coordinators[at].began = ctx.record.history.stamp();
        self.coordinators[at].acknowledged = self.acknowledged;
        if !is_last && !self.must_create && self.rng.chance(1, 4) {
            return match self.rng.chance(1, 3) {
                true => self.begin_snapshot(at, ctx),
                false => self.begin_barrier(at, ctx),
            };
        }
        if !is_last && !self.commit_times.is_empty() && self.rng.chance(1, 6) {
            return self.begin_past(at, ctx);
        }
        let seen = self.seen.take_if(|_| !is_last && self.rng.chance(3, 4));
        let (goal, plan) = match seen {
            _ if self.must_create => (Goal::Bootstrap, self.create_accounts(ctx)),
            Some(accounts) => (Goal::Transfer, self.transfer(at, &accounts, ctx)),
            None => (Goal::Audit, self.read_accounts(ctx)),
        };
        self.begin(at, goal, &plan, ctx);
    }

    fn begin(&mut self, at: usize, goal: Goal, plan: &Plan, ctx: &mut ClientContext<'_>) {
        let division = plan.divide(|keyspace, key| {
            let missing = || Failure::new(Code::StaleEpoch, "no shard holds the key");
            ctx.shard_of(keyspace, key).ok_or_else(missing)
        });
        let parts = match division {
            Ok(Division::Several(parts)) => parts,
            Ok(Division::One { .. }) if ctx.shell.shape.reshapes => {
                return self.rest(at, 1, ctx);
            }
            other => return ctx.record.report("transfers", format!("divided as {other:?}")),
        };
        let shard = parts[0].shard;
        let id = self.requests.ids(shard).take(IdPool::Writes, None, || self.rng.next_u64());
        let Ok(id) = id else { return self.rest(at, 40, ctx) };
        self.begun += u64::from(goal == Goal::Transfer);
        ctx.record.others.0 += 1;
        let work = Some(Work::Txn(Box::new(txn::Coordinator::commit(id, parts)), Some(goal)));
        (self.coordinators[at].work, self.coordinators[at].id) = (work, Some((shard, id)));
        self.advance(at, ctx);
    }

    /// Carries out the coordinator's steps until it waits for responses or ends.
    fn advance(&mut self, at: usize, ctx: &mut ClientContext<'_>) {
        while let Coordinator { work: Some(Work::Txn(txn, goal)), open: open @ 0, .. } =
            &mut self.coordinators[at]
        {
            match (txn.next_step(), *goal) {
                (Step::Send(requests) | Step::Release(requests), _) => {
                    *open = requests.len();
                    for request in requests {
                        let job = Job { coordinator: at, message: request.number };
                        let retrying = RetryingCall::of_txn(request, timeout(ctx));
                        self.requests.start_call(at * WIDTH + job.message, job, retrying, ctx);
                    }
                }
                // The keyspaces of the accounts are never dropped.
                (Step::FindKeyspace(_), _) => txn.on_keyspace(Ok(true)),
                (Step::Report(outcome), Some(goal)) => self.on_outcome(at, goal, &outcome, ctx),
                _ => self.finish(at, ctx),
            }
        }
    }

    /// Handles the response to a message, or its failure.
    fn answered(
        &mut self,
        (job, shard): (Job, ShardId),
        result: Result<ResponseBody, Failure>,
        ctx: &mut ClientContext<'_>,
    ) {
        let at = job.coordinator;
        let (txn, goal) = match &mut self.coordinators[at].work {
            // A broken stream ends several calls at once, and the first has stopped the coordinator.
            None => return,
            Some(Work::Txn(txn, goal)) => (txn, *goal),
            Some(Work::Past(_)) => return self.past_answered(job, result, ctx),
            Some(Work::Barrier(barrier)) => {
                barrier.on_response(job.message, result.map(|body| (shard, body)));
                self.coordinators[at].open -= 1;
                if self.coordinators[at].open == 0 {
                    self.advance_barrier(at, ctx);
                }
                return;
            }
            Some(_) => return self.snapshot_answered(job, result, ctx),
        };
        let is_decided = match &result {
            Ok(ResponseBody::Command(Reply::Intent(reply))) => {
                if let IntentReply::Committed { succeeded: true, time, .. } = reply {
                    self.commit_times.extend(time.filter(|_| goal == Some(Goal::Transfer)));
                }
                matches!(reply, IntentReply::Committed { succeeded: true, .. })
            }
            Ok(other) => return ctx.record.report("transfers", format!("a step got {other:?}")),
            Err(_) => false,
        };
        txn.on_response(job.message, result);
        self.coordinators[at].open -= 1;
        if is_decided && goal == Some(Goal::Transfer) {
            // Others can see it from now on, also if its coordinator never reports it.
            self.record_transfer(at, ctx);
        }
        // Abandoned intents delay splits, so those runs mostly crash where a decision has to move.
        let crash_odds = match ctx.shell.shape.reshapes {
            true if is_decided && goal == Some(Goal::Transfer) => 2,
            true => 200,
            false => 25,
        };
        match !ctx.record.is_closing && at < COORDINATORS && self.rng.chance(1, crash_odds) {
            false => self.advance(at, ctx),
            // It only pauses, so that recovery may overtake its next step.
            true if self.coordinators[at].open == 0
                && !ctx.shell.shape.reshapes
                && self.rng.chance(1, 2) =>
            {
                self.rest(at, 3_000, ctx);
            }
            true => self.stop(at, ctx),
        }
    }

    fn on_outcome(
        &mut self,
        at: usize,
        goal: Goal,
        outcome: &Outcome,
        ctx: &mut ClientContext<'_>,
    ) {
        let coordinator = &self.coordinators[at];
        let (began, ended) = (coordinator.began, ctx.record.history.stamp());
        self.lists.on_outcome(began, outcome, ended);
        if let Some((shard, id)) = coordinator.id.filter(|_| outcome.retires_id()) {
            self.requests.ids(shard).retire(id);
        }
        ctx.record.others.1 += u64::from(matches!(outcome, Outcome::Done { .. }));
        match (outcome, goal) {
            (Outcome::Done { results, .. }, Goal::Audit) => self.on_audit(at, results, ctx),
            (Outcome::Done { succeeded: true, .. }, Goal::Transfer) => {
                self.acknowledged += 1;
                self.record_transfer(at, ctx);
            }
            (Outcome::Done { .. }, Goal::Bootstrap) => self.must_create = false,
            (Outcome::Repeat(_), _) => {
                atoll_base::cov_mark!("a transaction met another one and is tried again");
            }
            _ => {}
        }
    }

    /// Adds a transfer that has committed to the history, unless it is there already.
    fn record_transfer(&mut self, at: usize, ctx: &mut ClientContext<'_>) {
        let Coordinator { began, accesses, .. } = &mut self.coordinators[at];
        if !accesses.is_empty() {
            let (ended, accesses) = (ctx.record.history.stamp(), std::mem::take(accesses));
            self.history.push(Committed { began: *began, ended, accesses });
        }
    }

    fn begin_snapshot(&mut self, at: usize, ctx: &mut ClientContext<'_>) {
        let ranges = self.groups.iter().map(|group| group.range()).collect();
        let (rounds, questions) = SnapshotRounds::begin(ranges);
        self.coordinators[at].work = Some(Work::Rounds(Box::new(rounds)));
        self.ask(at, questions, ctx);
    }

    /// Sometimes leaves the last groups out, so that anchors lie in other shards.
    fn begin_barrier(&mut self, at: usize, ctx: &mut ClientContext<'_>) {
        let all = self.groups.len();
        let count =
            if self.rng.chance(1, 2) { all } else { self.rng.range(1, all as u64) as usize };
        let part = |group: &Group| (group.shard(ctx).keyspace, accounts_of(*group));
        let parts = self.groups[..count].iter().map(part).collect();
        let time = Duration::from_millis(*self.rng.pick(&[1, 20, 200]).expect("it has items"));
        let barrier = Box::new(Barrier::new(self.rng.next_u64(), parts, time));
        self.coordinators[at].work = Some(Work::Barrier(barrier));
        self.advance_barrier(at, ctx);
    }

    fn advance_barrier(&mut self, at: usize, ctx: &mut ClientContext<'_>) {
        let Coordinator { work: Some(Work::Barrier(barrier)), open, .. } =
            &mut self.coordinators[at]
        else {
            return;
        };
        let shard_of = |it: &PartKey| Some(ctx.shard_of(it.keyspace, &it.key)?.shard);
        let requests = match barrier.next_step(shard_of) {
            barrier::Step::Send(requests) => requests,
            barrier::Step::End(Ok(revisions)) => {
                atoll_base::cov_mark!("a barrier found one moment of its shards");
                return self.read(at, revisions, ctx);
            }
            barrier::Step::End(Err(_)) => return self.finish(at, ctx),
        };
        *open = requests.len();
        for (slot, barrier::Request { number, to, body }) in requests.into_iter().enumerate() {
            let mut retrying = RetryingCall::new(ShardId::default(), body, timeout(ctx));
            match to {
                Target::Key(key) => retrying.key = Some(key),
                Target::Shard(shard) => retrying.shard = shard,
            }
            assert!(slot < WIDTH, "a barrier has {} parts, limit {WIDTH}", slot + 1);
            let job = Job { coordinator: at, message: number };
            self.requests.start_call(at * WIDTH + slot, job, retrying, ctx);
        }
    }

    /// Sends requests to the shards of the groups with these indexes.
    fn ask(
        &mut self,
        at: usize,
        questions: Vec<(usize, RequestBody)>,
        ctx: &mut ClientContext<'_>,
    ) {
        let timeout = timeout(ctx);
        self.coordinators[at].open = questions.len();
        for (message, body) in questions {
            let retrying = RetryingCall::new(self.groups[message].shard(ctx).shard, body, timeout);
            let job = Job { coordinator: at, message };
            self.requests.start_call(at * WIDTH + message, job, retrying, ctx);
        }
    }

    fn snapshot_answered(
        &mut self,
        job: Job,
        answer: Result<ResponseBody, Failure>,
        ctx: &mut ClientContext<'_>,
    ) {
        let Job { coordinator: at, message } = job;
        self.coordinators[at].open -= 1;
        let is_last = self.coordinators[at].open == 0;
        match &mut self.coordinators[at].work {
            Some(Work::Rounds(rounds)) => match rounds.on_answer(message, answer) {
                Progress::Waiting => {}
                Progress::Ask(questions) => self.ask(at, questions, ctx),
                Progress::Taken(revisions) => self.read(at, revisions, ctx),
                Progress::Failed(_) => self.finish(at, ctx),
            },
            Some(Work::Read(found, groups)) => {
                let Ok(ResponseBody::Range { page, .. }) = answer else {
                    // The revision may be compacted: abandon the snapshot.
                    (0..WIDTH).for_each(|slot| self.requests.drop_job(at * WIDTH + slot));
                    self.coordinators[at] = Coordinator::default();
                    return self.rest(at, 50, ctx);
                };
                let group = self.groups[message];
                for kv in &page.kvs {
                    found.extend(self.lists.decode(group, kv, ctx));
                }
                if is_last {
                    atoll_base::cov_mark!("a snapshot of several shards was read");
                    let mut found = std::mem::take(found);
                    found.sort_by_key(|(group, pair)| (*group, pair.key));
                    match *groups == self.groups.len() {
                        true => self.check_read(at, &found, ctx),
                        false => _ = self.record_read(at, &found, ctx),
                    }
                    self.finish(at, ctx);
                }
            }
            _ => {}
        }
    }

    /// Reads the accounts of the first groups, each at its revision.
    fn read(&mut self, at: usize, revisions: Vec<Revision>, ctx: &mut ClientContext<'_>) {
        let read = |(group, revision): (&Group, Revision)| {
            let keys = accounts_of(*group);
            let query = RangeQuery::new(keys.start.clone(), keys.key_end());
            let query = RangeQuery { at: Some(revision), ..query };
            RequestBody::Range { query, consistency: Consistency::Linearizable, user: None }
        };
        self.coordinators[at].work = Some(Work::Read(Vec::new(), revisions.len()));
        let questions = self.groups.iter().zip(revisions).map(read).enumerate().collect();
        self.ask(at, questions, ctx);
    }

    /// Reads at or beside the time of a transfer, mostly a recent one.
    fn begin_past(&mut self, at: usize, ctx: &mut ClientContext<'_>) {
        let count = self.commit_times.len() as u64;
        let choices = if self.rng.chance(1, 2) { count.min(4) } else { count };
        let commit = self.commit_times[(count - 1 - self.rng.below(choices)) as usize];
        let time = Timestamp(commit.0 + self.rng.below(3) - 1);
        let committed = self.commit_times.iter().filter(|it| **it <= time).count();
        let reader = PastReader::new(self.groups.clone(), ACCOUNTS, time);
        let questions = reader.questions();
        self.coordinators[at].acknowledged = committed as u64;
        self.coordinators[at].work = Some(Work::Past(Box::new(reader)));
        self.ask(at, questions, ctx);
    }

    fn past_answered(
        &mut self,
        Job { coordinator: at, message }: Job,
        answer: Result<ResponseBody, Failure>,
        ctx: &mut ClientContext<'_>,
    ) {
        let Coordinator { work: Some(Work::Past(reader)), open, .. } = &mut self.coordinators[at]
        else {
            return;
        };
        *open -= 1;
        reader.on_answer(message, answer, ctx);
        if *open > 0 {
            return;
        }
        match reader.end_round() {
            PastProgress::Ask(questions) => return self.ask(at, questions, ctx),
            PastProgress::Read(seen) => {
                atoll_base::cov_mark!("all accounts were read as of a past time");
                self.check_balances(at, &seen, ctx);
            }
            PastProgress::Refused => {}
        }
        self.finish(at, ctx);
    }

    /// Simulates a coordinator crash.
    fn stop(&mut self, at: usize, ctx: &mut ClientContext<'_>) {
        atoll_base::cov_mark!("a coordinator of a transaction stopped");
        let crashed = std::mem::take(&mut self.coordinators[at]);
        (at * WIDTH..(at + 1) * WIDTH).for_each(|slot| self.requests.drop_job(slot));
        // It never acknowledges its id, so a delayed commit may still be applied.
        crashed.id.into_iter().for_each(|(shard, id)| self.requests.ids(shard).retire(id));
        self.rest(at, 300, ctx);
    }

    fn finish(&mut self, at: usize, ctx: &mut ClientContext<'_>) {
        self.coordinators[at].work = None;
        if let Some((shard, id)) = self.coordinators[at].id.take() {
            self.requests.ids(shard).acknowledge(id);
        }
        let think_ms = u64::try_from(ctx.shell.shape.think.as_millis()).unwrap_or(100);
        self.rest(at, if ctx.record.is_closing { 20 } else { 2 * think_ms + 1 }, ctx);
    }

    fn on_audit(&mut self, at: usize, results: &[TxnResult], ctx: &mut ClientContext<'_>) {
        let mut seen = Vec::new();
        for ((group, _), result) in self.accounts().into_iter().zip(results) {
            let TxnResult::Range(page) = result else { continue };
            for kv in &page.kvs {
                seen.extend(self.lists.decode(group, kv, ctx));
            }
        }
        if seen.is_empty() && self.acknowledged == 0 {
            self.must_create = !ctx.record.is_closing;
            self.is_done = ctx.record.is_closing;
            return;
        }
        self.check_read(at, &seen, ctx);
        // A read from before the accounts existed may be reported late.
        self.seen = Some(seen).filter(|seen| !seen.is_empty());
        self.is_done = ctx.record.is_closing;
    }

    /// Checks what was seen of all accounts at one moment.
    fn check_read(&mut self, at: usize, seen: &[(Group, Pair)], ctx: &mut ClientContext<'_>) {
        let Coordinator { began, acknowledged, .. } = self.coordinators[at];
        if seen.is_empty() && acknowledged == 0 {
            return;
        }
        self.check_balances(at, seen, ctx);
        let ended = self.record_read(at, seen, ctx);
        ctx.record.note(self.lists.on_read((began, ended), seen));
        if ctx.record.is_closing {
            ctx.record.note(serial::check(&self.history));
            ctx.record.note(self.lists.check(began));
        }
    }

    /// Adds a read of any accounts to the history that must be serializable. Returns its end.
    fn record_read(
        &mut self,
        at: usize,
        seen: &[(Group, Pair)],
        ctx: &mut ClientContext<'_>,
    ) -> Stamp {
        let (began, ended) = (self.coordinators[at].began, ctx.record.history.stamp());
        let read = |(group, pair): &(Group, Pair)| ((*group, pair.key), pair.version, Access::Read);
        self.history.push(Committed { began, ended, accesses: seen.iter().map(read).collect() });
        ended
    }

    fn check_balances(&self, at: usize, seen: &[(Group, Pair)], ctx: &mut ClientContext<'_>) {
        let acknowledged = self.coordinators[at].acknowledged;
        if seen.is_empty() && acknowledged == 0 {
            return;
        }
        let numbered = (0..).map(KeyNumber).zip(seen);
        let accounts = numbered.map(|(key, (_, pair))| (key, pair.amount, pair.version)).collect();
        let count = ACCOUNTS * self.groups.len() as u32;
        let bank = Bank { accounts: count, total: START_AMOUNT * u64::from(count) };
        let audit = Audit { accounts, acknowledged, begun: self.begun };
        ctx.record.note(transfers::check(&audit, bank));
    }

    /// Every account, in order.
    fn accounts(&self) -> Vec<(Group, KeyNumber)> {
        let of = |&group: &Group| (0..ACCOUNTS).map(move |n| (group, KeyNumber(TRADED_FROM + n)));
        self.groups.iter().flat_map(of).collect()
    }

    fn read_accounts(&self, ctx: &ClientContext<'_>) -> Plan {
        let read = |(group, key): Account| {
            let query = RangeQuery::new(group.key(key), KeyEnd::Single);
            (group.shard(ctx).keyspace, TxnStep::Range(query))
        };
        Plan { then: self.accounts().into_iter().map(read).collect(), ..Plan::default() }
    }

    fn create_accounts(&self, ctx: &mut ClientContext<'_>) -> Plan {
        let mut plan = Plan::default();
        for (group, key) in self.accounts() {
            plan.compares.push(unchanged((group, key), Revision::ZERO, ctx));
            plan.then.push(write((group, key), START_AMOUNT, &[], ctx));
        }
        plan
    }

    /// Moves money between accounts of two groups, as they were seen.
    fn transfer(
        &mut self,
        at: usize,
        accounts: &[(Group, Pair)],
        ctx: &mut ClientContext<'_>,
    ) -> Plan {
        let (from_group, from) = *self.rng.pick(accounts).expect("a read found accounts");
        let others: Vec<_> = accounts.iter().filter(|(group, _)| *group != from_group).collect();
        let (to_group, to) = **self.rng.pick(&others).expect("there are several groups");
        let amount = self.rng.below(from.amount + 1);
        let (from_key, to_key) = ((from_group, from.key), (to_group, to.key));
        let mut accesses = vec![
            (from_key, from.version + 1, Access::Write),
            (to_key, to.version + 1, Access::Write),
        ];
        let mut compares =
            vec![unchanged(from_key, from.revision, ctx), unchanged(to_key, to.revision, ctx)];
        // An account that is only read makes write skew possible.
        let (group, third) = *self.rng.pick(accounts).expect("a read found accounts");
        if ![from_key, to_key].contains(&(group, third.key)) {
            accesses.push(((group, third.key), third.version, Access::Read));
            compares.push(unchanged((group, third.key), third.revision, ctx));
        }
        self.coordinators[at].accesses = accesses;
        let [from_list, to_list] =
            self.lists.append(self.coordinators[at].began, [(from_group, from), (to_group, to)]);
        Plan {
            compares,
            then: vec![
                write(from_key, from.amount - amount, &from_list, ctx),
                write(to_key, to.amount + amount, &to_list, ctx),
            ],
            ..Plan::default()
        }
    }
}

fn accounts_of(group: Group) -> KeyRange {
    let end = group.key(KeyNumber(TRADED_FROM + ACCOUNTS));
    KeyRange { start: group.key(KeyNumber(TRADED_FROM)), end: Some(end) }
}

fn timeout(ctx: &ClientContext<'_>) -> Duration {
    if ctx.shell.shape.reshapes { RESHAPING_TIMEOUT } else { TIMEOUT }
}

impl Caller for Trader {
    type Job = Job;

    fn requests(&mut self) -> &mut RequestSlots<Job> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        (0..=COORDINATORS).for_each(|at| self.rest(at, 100, ctx));
    }

    fn pending_work(&self) -> Option<String> {
        (!self.is_done).then(|| "the accounts of all shards are not read".to_owned())
    }

    fn settle(&mut self, outcome: SlotOutcome<Job>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => {}
            SlotOutcome::Free(slot) if slot % WIDTH != 0 => {}
            SlotOutcome::Free(slot) => match self.coordinators[slot / WIDTH].work {
                None => self.next(slot / WIDTH, ctx),
                Some(_) => self.advance(slot / WIDTH, ctx),
            },
            SlotOutcome::Ended { job, shard, end, .. } => {
                self.answered((job, shard), end.into_result(), ctx)
            }
        }
    }
}
