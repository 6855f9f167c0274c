//! A client that commits one transaction at a time and asks for its outcome by its ticket: while it
//! runs, and afterwards. Other users ask too.
//!
//! A transaction writes a key in one or two shards. Some have an id of the caller, and two
//! coordinators race to commit them. A coordinator may pause or crash at any step.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::{
    Command, CommandId, IntentOp, IntentReply, Op, OwnedOp, PartKey, PutOp, Reply, TxnStep,
    Unsettled,
};
use atoll_base::{ClientId, Code, Failure, Happened, Rng, Sequence, ShardId};
use atoll_cluster::call::Call;
use atoll_cluster::txn::{self, Coordinator, Division, Outcome, Plan, Request, Step};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};

use super::ClientContext;
use super::account_group::Group;
use super::agent::Caller;
use super::jobs::command;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::RetryingCall;
use crate::check::tickets::{CHECKER, Tickets, Verdict};
use crate::history::KeyNumber;
use crate::value::{TICKETED, encode_value};

const KEY: KeyNumber = KeyNumber(TICKETED);
/// The groups that have a key.
const GROUPS_MAX: usize = 3;
/// Each coordinator has a slot for each shard of a transaction.
const WIDTH: usize = 2;
/// The first two coordinators commit. This one recovers or confirms.
const RECOVERY: usize = 2;
/// The slot that begins transactions, asks for their outcomes and reads the keys.
const ASKER: usize = (RECOVERY + 1) * WIDTH;
const TIMEOUT: Duration = Duration::from_millis(700);
const SENDER: &str = "ann";

type User = Option<Arc<str>>;

/// The operation that occupies a slot.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Job {
    /// A request of a coordinator.
    Step,
    /// A transaction within one shard.
    Whole,
    /// A query for the outcome. The last one comes from the sender, after its coordinators.
    Ask { is_last: bool },
    /// A read of the key of the group with this index.
    Read(usize),
}

/// A coordinator at work.
struct Running {
    coordinator: Coordinator,
    user: User,
    /// Its requests without a result.
    open: usize,
}

/// What identifies the current transaction.
struct Ticket {
    /// It has a checksum if the caller has chosen it.
    id: CommandId,
    anchor: PartKey,
    /// Whether it has the sender's name.
    names_user: bool,
}

pub(crate) struct TicketUser {
    requests: RequestSlots<Job>,
    rng: Rng,
    groups: Vec<Group>,
    coordinators: [Option<Running>; RECOVERY + 1],
    /// What the coordinator for recovery has yet to do.
    unsettled: VecDeque<Running>,
    /// The id of the last transaction, and its user.
    last_id: (ClientId, Sequence),
    sender: User,
    ticket: Option<Ticket>,
    /// The groups whose keys are read before the next transaction.
    unread: Vec<usize>,
    checker: Tickets,
    is_done: bool,
}

impl TicketUser {
    pub(crate) fn new(number: u32, mut groups: Vec<Group>, mut rng: Rng) -> Self {
        rng.shuffle(&mut groups);
        groups.truncate(GROUPS_MAX);
        Self {
            requests: RequestSlots::new(number, ASKER + 1, rng.fork()),
            last_id: (ClientId(rng.next_u64() | 1), Sequence(0)),
            rng,
            groups,
            coordinators: Default::default(),
            unsettled: VecDeque::new(),
            sender: None,
            ticket: None,
            unread: Vec::new(),
            checker: Tickets::default(),
            is_done: false,
        }
    }

    /// Whether a transaction that a leader has reported is one of this client's.
    pub(crate) fn has_begun(&self, found: &Unsettled) -> bool {
        self.groups.iter().any(|group| group.key(KEY) == found.anchor.key)
    }

    /// Finishes an abandoned transaction in the name of its user, as a node does.
    pub(crate) fn recover(&mut self, found: Unsettled, user: User, ctx: &mut ClientContext<'_>) {
        // Leaders repeat their reports.
        if self.unsettled.len() < GROUPS_MAX {
            self.finish_later(Coordinator::recover(found), user, ctx);
        }
    }

    fn finish_later(&mut self, coordinator: Coordinator, user: User, ctx: &mut ClientContext<'_>) {
        self.unsettled.push_back(Running { coordinator, user, open: 0 });
        if self.coordinators[RECOVERY].is_none() {
            self.coordinators[RECOVERY] = self.unsettled.pop_front();
            self.advance(RECOVERY, ctx);
        }
    }

    fn rest(&mut self, slot: usize, most_ms: u64, ctx: &mut ClientContext<'_>) {
        let delay = Duration::from_micros(self.rng.range(1, most_ms * 1_000));
        self.requests.set_timer(slot, delay, ctx);
    }

    fn next(&mut self, ctx: &mut ClientContext<'_>) {
        if let Some(&group) = self.unread.last() {
            let to = self.key_in(group, ctx);
            let consistency = Consistency::Linearizable;
            let body = RequestBody::Get { key: to.key.clone(), at: None, consistency };
            return self.send(ASKER, Job::Read(group), call_to(to, body), ctx);
        }
        let can_begin = self.groups.iter().all(|group| group.exists(ctx));
        match self.ticket {
            Some(_) => self.ask(ctx),
            None if ctx.record.is_closing => self.is_done = true,
            None if can_begin => self.begin(ctx),
            None => self.rest(ASKER, 100, ctx),
        }
    }

    fn key_in(&self, group: usize, ctx: &ClientContext<'_>) -> PartKey {
        let group = self.groups[group];
        PartKey { keyspace: group.shard(ctx).keyspace, key: group.key(KEY) }
    }

    fn begin(&mut self, ctx: &mut ClientContext<'_>) {
        let mut written: Vec<usize> = (0..self.groups.len()).collect();
        self.rng.shuffle(&mut written);
        written.truncate(if self.rng.chance(2, 3) { WIDTH } else { 1 });
        let value = ctx.record.next_value();
        let mut plan = Plan::default();
        for group in &written {
            let PartKey { keyspace, key } = self.key_in(*group, ctx);
            let put = PutOp { key, value: encode_value(value, 0, 0), ..PutOp::default() };
            plan.then.push((keyspace, TxnStep::Put(put)));
        }
        self.checker.begin(value, written);
        if self.rng.chance(1, 2) {
            self.last_id = (ClientId(self.rng.next_u64() | 1), Sequence(0));
            self.sender = self.rng.chance(3, 4).then(|| SENDER.into());
        }
        self.last_id.1 = self.last_id.1.next();
        let mut id = id_of(self.last_id);
        let anchor = if self.rng.chance(1, 3) {
            id.checksum = Some(value as u32);
            self.commit_once(&plan, id, ctx)
        } else {
            self.commit(&plan, id, ctx)
        };
        let names_user = self.sender.is_some() && self.rng.chance(1, 2);
        self.ticket = Some(Ticket { id, anchor, names_user });
        let most_ms = *self.rng.pick(&[1, 10, 300]).expect("not empty");
        self.rest(ASKER, most_ms, ctx);
    }

    /// Begins the only attempt of a transaction, and returns its anchor.
    fn commit(&mut self, plan: &Plan, id: CommandId, ctx: &mut ClientContext<'_>) -> PartKey {
        match plan.divide(|keyspace, key| ctx.shard_of(keyspace, key).ok_or_else(no_shard)) {
            Ok(Division::One { key, op }) => {
                let body = as_user(command(Op::Txn(op)), &self.sender);
                let call = Call::txn(id).ending_on(Code::Conflict);
                self.send(0, Job::Whole, RetryingCall { call, ..call_to(key.clone(), body) }, ctx);
                key
            }
            Ok(Division::Several(parts)) => {
                let anchor = parts[0].key.clone();
                self.coordinate(0, Coordinator::commit(id, parts), ctx);
                anchor
            }
            other => unreachable!("puts were divided as {other:?}"),
        }
    }

    /// Begins two attempts under the caller's id, and returns their anchor.
    fn commit_once(&mut self, plan: &Plan, id: CommandId, ctx: &mut ClientContext<'_>) -> PartKey {
        let anchor = plan.anchor().expect("the plan has steps");
        for at in 0..RECOVERY {
            let find = |keyspace, key: &[u8]| ctx.shard_of(keyspace, key).ok_or_else(no_shard);
            let Ok(Division::Several(parts)) = plan.divide_at(&anchor, find) else {
                unreachable!("puts can be divided");
            };
            let attempt = id_of((ClientId(self.rng.next_u64() | 1), Sequence(1)));
            let coordinator = Coordinator::commit(attempt, parts).once(id, true);
            self.coordinate(at, coordinator, ctx);
        }
        anchor
    }

    fn coordinate(&mut self, at: usize, coordinator: Coordinator, ctx: &mut ClientContext<'_>) {
        self.coordinators[at] = Some(Running { coordinator, user: self.sender.clone(), open: 0 });
        let most_ms = *self.rng.pick(&[1, 1, 50]).expect("not empty");
        self.rest(at * WIDTH, most_ms, ctx);
    }

    /// Carries out a coordinator's steps until it waits for responses or ends.
    fn advance(&mut self, at: usize, ctx: &mut ClientContext<'_>) {
        while let Some(Running { coordinator, user, open: open @ 0 }) = &mut self.coordinators[at] {
            match coordinator.next_step() {
                Step::Send(requests) | Step::Release(requests) => {
                    *open = requests.len();
                    let user = user.clone();
                    for request in requests {
                        self.send_step(at, request, &user, ctx);
                    }
                }
                Step::FindKeyspace(_) => coordinator.on_keyspace(Ok(true)),
                Step::Report(_) if at == RECOVERY => {}
                Step::Report(outcome) => self.on_outcome(&outcome, ctx),
                _ if at == RECOVERY => self.coordinators[at] = self.unsettled.pop_front(),
                _ => self.coordinators[at] = None,
            }
        }
    }

    fn send_step(
        &mut self,
        at: usize,
        mut request: Request,
        user: &User,
        ctx: &mut ClientContext<'_>,
    ) {
        if user.is_some() {
            name_user(&mut request.body, SENDER);
        }
        request.body = as_user(request.body, user);
        let slot = at * WIDTH + request.number;
        let call = RetryingCall::of_txn(request, TIMEOUT);
        self.send(slot, Job::Step, call, ctx);
    }

    fn on_step(
        &mut self,
        slot: usize,
        result: Result<ResponseBody, Failure>,
        ctx: &mut ClientContext<'_>,
    ) {
        let at = slot / WIDTH;
        let Some(running) = &mut self.coordinators[at] else { return };
        if result.as_ref().is_err_and(|it| it.code == Code::PermissionDenied) {
            // Allowed by docs/design/state-machine.md: "Only a node deletes a decision without an
            // owner"
            atoll_base::cov_mark!("exempt: a user could not delete a decision without an owner");
        }
        running.coordinator.on_response(slot % WIDTH, result);
        running.open -= 1;
        match self.rng.below(40) {
            _ if running.open > 0 || at == RECOVERY => self.advance(at, ctx),
            0 => self.coordinators[at] = None,
            1..8 => self.rest(at * WIDTH, 200, ctx),
            _ => self.advance(at, ctx),
        }
    }

    fn on_outcome(&mut self, outcome: &Outcome, ctx: &mut ClientContext<'_>) {
        let has_one_attempt = self.ticket.as_ref().is_some_and(|it| it.id.checksum.is_none());
        let happened = match outcome {
            Outcome::Done { .. } => Happened::Yes,
            Outcome::Repeat(failure) | Outcome::Failed(failure, _) => failure.happened,
        };
        ctx.record.note(match happened {
            Happened::Yes => self.checker.on_commit(),
            Happened::No if has_one_attempt => self.checker.on_verdict(Verdict::Aborted),
            Happened::No | Happened::Maybe => Ok(()),
        });
    }

    /// Asks for the outcome as `Client::txn_outcome` does, or as the gateway that has the request.
    fn ask(&mut self, ctx: &mut ClientContext<'_>) {
        let Some(Ticket { id, anchor, names_user }) = &self.ticket else { return };
        let is_idle = self.coordinators[..RECOVERY].iter().all(Option::is_none);
        let is_last = is_idle && self.requests.is_free(0) && self.rng.chance(2, 3);
        let root = OwnedOp::user_without_share("root");
        let users = [None, Some(SENDER.into()), Some("bob".into()), Some(root)];
        let any = self.rng.pick(&users).expect("not empty");
        let user = if is_last { &self.sender } else { any };
        let mut body = txn::outcome_query((*id).into(), id.checksum.filter(|_| is_last), anchor);
        if *names_user {
            name_user(&mut body, SENDER);
        } else if user.is_some() && !is_last && self.rng.chance(1, 2) {
            name_user(&mut body, "");
        }
        let mut call = call_to(anchor.clone(), as_user(body, user));
        call.may_be_denied = *names_user && user.as_deref() == Some("bob");
        self.send(ASKER, Job::Ask { is_last }, call, ctx);
    }

    fn on_answer(
        &mut self,
        is_last: bool,
        result: Result<ResponseBody, Failure>,
        ctx: &mut ClientContext<'_>,
    ) {
        let Some(ticket) = &self.ticket else { return };
        let verdict = match txn::recorded_reply(result) {
            Ok(None) => Verdict::Aborted,
            Ok(Some(reply)) => {
                let attempt = match reply {
                    Reply::CommittedOnce { attempt, succeeded: true, .. } => Some(attempt),
                    Reply::Intent(
                        IntentReply::Committed { succeeded: true, .. } | IntentReply::Outcome(_),
                    ) => Some(ticket.id.into()),
                    Reply::Txn { succeeded: true, .. } => None,
                    other => return ctx.record.report(CHECKER, format!("a query got {other:?}")),
                };
                if let Some(attempt) = attempt.filter(|_| is_last) {
                    let confirmation = Coordinator::confirm(attempt, ticket.anchor.clone());
                    self.finish_later(confirmation, self.sender.clone(), ctx);
                }
                Verdict::Applied
            }
            Err(failure) if is_last && failure.code == Code::SessionExpired => {
                ctx.record.check_forgotten(&failure, ctx.shell);
                return self.end();
            }
            Err(_) => return,
        };
        ctx.record.note(self.checker.on_verdict(verdict));
        if is_last {
            self.end();
        }
    }

    fn end(&mut self) {
        self.ticket = None;
        self.checker.end();
        self.unread = (0..self.groups.len()).collect();
    }

    fn send(&mut self, slot: usize, job: Job, call: RetryingCall, ctx: &mut ClientContext<'_>) {
        ctx.record.others.0 += 1;
        self.requests.start_call(slot, job, call, ctx);
    }
}

impl Caller for TicketUser {
    type Job = Job;

    fn requests(&mut self) -> &mut RequestSlots<Job> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        self.rest(ASKER, 100, ctx);
    }

    fn pending_work(&self) -> Option<String> {
        let id = self.ticket.as_ref().map(|it| it.id);
        (!self.is_done).then(|| format!("the ticket {id:?} or its keys are not read"))
    }

    fn settle(&mut self, outcome: SlotOutcome<Job>, ctx: &mut ClientContext<'_>) {
        let (slot, job, result) = match outcome {
            SlotOutcome::Open => return,
            SlotOutcome::Free(ASKER) => return self.next(ctx),
            SlotOutcome::Free(slot) => return self.advance(slot / WIDTH, ctx),
            SlotOutcome::Ended { slot, job, end, .. } => (slot, job, end.into_result()),
        };
        ctx.record.others.1 += u64::from(result.is_ok());
        match (job, result) {
            (Job::Step, result) => self.on_step(slot, result, ctx),
            (Job::Whole, Ok(_)) => ctx.record.note(self.checker.on_commit()),
            (Job::Whole, Err(failure)) => self.on_outcome(&Outcome::Failed(failure, None), ctx),
            (Job::Ask { is_last }, result) => self.on_answer(is_last, result, ctx),
            (Job::Read(group), Ok(ResponseBody::Get { kv, .. })) => {
                self.unread.pop();
                ctx.record.note(self.checker.on_read(group, kv.as_ref()));
            }
            (Job::Read(_), _) => {}
        }
        if slot == ASKER {
            self.rest(ASKER, if self.unread.is_empty() { 100 } else { 5 }, ctx);
        }
    }
}

/// An id that acknowledges nothing, so that the shard keeps its reply.
fn id_of((client, sequence): (ClientId, Sequence)) -> CommandId {
    CommandId { client, sequence, first_unacknowledged: Sequence(1), checksum: None }
}

fn no_shard() -> Failure {
    Failure::new(Code::StaleEpoch, "no shard holds the key")
}

fn call_to(key: PartKey, body: RequestBody) -> RetryingCall {
    RetryingCall { key: Some(key), ..RetryingCall::new(ShardId::default(), body, TIMEOUT) }
}

fn as_user(mut body: RequestBody, user: &User) -> RequestBody {
    if let RequestBody::Command(command) = &mut body {
        command.set_user(user.clone());
    }
    body
}

/// Makes a query for an outcome say whose transaction it means, as the client library does.
fn name_user(body: &mut RequestBody, user: &str) {
    if let RequestBody::Command(Command { id: Some(id), op: Op::Intent(op) }) = body
        && id.checksum.is_none()
        && let IntentOp::Outcome { txn, key } = &*op
    {
        *op = IntentOp::OutcomeFor { txn: *txn, key: key.clone(), user: user.into() };
    }
}
