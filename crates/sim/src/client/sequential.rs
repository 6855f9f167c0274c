//! Runs a workload that sends one call at a time and repeats it until it has a result. So the
//! workload knows the order of its commands, and a simple model predicts each result.
//!
//! A command keeps its id in all attempts, also through splits and merges. If the shard has
//! forgotten that id, the result is unknown, and the workload starts again.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::{CommandId, Op, Owner, StreamOp};
use atoll_base::{ClientId, ClusterFormat, Code, Failure, Retry, Rng, Sequence};
use atoll_cluster::{MessagesQuery, ReadFrom, RequestBody, ResponseBody, StreamQuery};
use bytes::Bytes;

use super::ClientContext;
use super::account_group::Group;
use super::agent::Caller;
use super::jobs::command;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use crate::check::Violation;
use crate::history::KeyNumber;

/// The calls that may wait at a node, beside the one that the workload waits for.
pub(super) const BACKGROUND_MAX: usize = 3;
/// The TTL of a lease that lasts until it is revoked.
pub(super) const ENDLESS_TTL_MS: u64 = 100_000_000_000;
/// The slot of the call that the workload waits for.
const MAIN: usize = 0;
/// After this time the call's shard is located again, because a merged shard never responds.
const TIMEOUT: Duration = Duration::from_millis(700);
/// The timeout of a background call after the faults. It outlasts the run, because a repeat would
/// hide a lost response.
const PATIENT_TIMEOUT: Duration = Duration::from_secs(600);
/// The user of the commands in half of the runs.
const USER: &str = "app";

/// The calls of a [`Sequential`] client, and the check of their results.
pub(crate) trait Workload {
    /// What to do now that the last call has a result.
    fn next(&mut self, ctx: &mut ClientContext<'_>) -> Next;
    /// Whether its calls only poll until a time has come.
    fn is_waiting_for_time(&self) -> bool {
        false
    }
    /// Checks the result of a call. A failure is a final refusal.
    fn on_result(
        &mut self,
        request: &RequestBody,
        result: Result<ResponseBody, Failure>,
        ctx: &mut ClientContext<'_>,
    ) -> Result<(), Violation>;
    /// Starts again, because the result of a command is unknown. The open calls get no result.
    fn restart(&mut self);
}

/// The next step of a workload.
pub(crate) enum Next {
    /// Makes this call and waits for its result.
    Call(Call),
    /// Makes this call and continues.
    Background(Call),
    /// The workload has ended.
    Done,
}

/// A key, or the name of a lock or a stream.
#[derive(Clone, Debug)]
pub(crate) struct Name {
    pub(super) group: Group,
    pub(super) key: Bytes,
}

/// A request for the shard of a name.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    to: Name,
    body: RequestBody,
}

/// The client of one [`Workload`].
pub(crate) struct Sequential<W> {
    requests: RequestSlots<()>,
    rng: Rng,
    workload: W,
    user: Option<Arc<str>>,
    /// By slot: the call that has no result yet, and the id of the last command.
    calls: [Option<Call>; 1 + BACKGROUND_MAX],
    ids: [(ClientId, Sequence); 1 + BACKGROUND_MAX],
    must_restart: bool,
    has_begun: bool,
    is_done: bool,
}

impl Name {
    pub(crate) fn new(group: Group, number: u32) -> Self {
        Self { group, key: group.key(KeyNumber(number)) }
    }

    pub(super) fn call(&self, body: RequestBody) -> Call {
        Call { to: self.clone(), body }
    }

    pub(super) fn command(&self, op: Op) -> Call {
        self.call(command(op))
    }

    pub(super) fn stream_command(&self, op: StreamOp) -> Call {
        self.command(Op::Stream(op))
    }
}

/// Reads all messages of a stream.
pub(super) fn read_messages(stream: Bytes) -> RequestBody {
    let from = ReadFrom::Offset(1);
    let query = MessagesQuery { stream, birth: None, from, limit: 1_000_000, waits: false };
    RequestBody::Stream(StreamQuery::Messages(query))
}

impl<W: Workload> Sequential<W> {
    pub(crate) fn new(number: u32, workload: W, rng: &mut Rng) -> Self {
        Self {
            requests: RequestSlots::new(number, 1 + BACKGROUND_MAX, rng.fork()),
            workload,
            user: rng.chance(1, 2).then(|| USER.into()),
            calls: Default::default(),
            ids: std::array::from_fn(|_| new_client(rng)),
            rng: rng.fork(),
            must_restart: false,
            has_begun: false,
            is_done: false,
        }
    }

    fn rest(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let most_ms = match ctx.record.is_closing {
            _ if self.workload.is_waiting_for_time() => 300,
            true => 10,
            false => 40,
        };
        self.requests.set_timer(slot, Duration::from_millis(self.rng.range(1, most_ms)), ctx);
    }

    fn next(&mut self, ctx: &mut ClientContext<'_>) {
        if !self.has_begun && ctx.record.is_closing {
            self.is_done = true;
            return;
        }
        self.has_begun = true;
        if std::mem::take(&mut self.must_restart) {
            (0..self.calls.len()).for_each(|slot| self.requests.drop_job(slot));
            self.calls = Default::default();
            self.workload.restart();
        }
        match self.workload.next(ctx) {
            Next::Call(call) => self.begin(MAIN, call, ctx),
            Next::Background(call) => {
                let free = self.calls.iter().rposition(Option::is_none).filter(|it| *it != MAIN);
                self.begin(free.expect("a workload counts its background calls"), call, ctx);
                self.rest(MAIN, ctx);
            }
            Next::Done => self.is_done = true,
        }
    }

    fn begin(&mut self, slot: usize, call: Call, ctx: &mut ClientContext<'_>) {
        self.ids[slot].1 = self.ids[slot].1.next();
        self.calls[slot] = Some(call);
        self.attempt(slot, ctx);
    }

    fn attempt(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let Some(Call { to, mut body }) = self.calls[slot].clone() else { return };
        let keyspace = to.group.keyspace(ctx);
        let Some(shard) = keyspace.and_then(|it| ctx.shard_of(it, &to.key)) else {
            return self.rest(slot, ctx);
        };
        let mut names_no_key = false;
        if let RequestBody::Command(command) = &mut body {
            names_no_key = matches!(command.op, Op::Lease(_));
            let (client, sequence) = self.ids[slot];
            let first_unacknowledged = sequence;
            command.id = Some(CommandId { client, sequence, first_unacknowledged, checksum: None });
            if let Some(user) = self.user.clone().filter(|_| !matches!(command.op, Op::Owned(_))) {
                let owner = Owner { user: user.to_string(), host: String::new(), has_share: true };
                command.op.replace_owner(|| Some(owner));
                command.set_user(Some(user));
            }
        }
        let mut retrying = RetryingCall::new(shard.shard, body, TIMEOUT);
        if names_no_key && matches!(to.group, Group::Moving(_)) {
            retrying.epoch = shard.epoch;
        }
        if slot != MAIN && ctx.record.is_closing && matches!(to.group, Group::Fixed(_)) {
            retrying.timeout = PATIENT_TIMEOUT;
            retrying.is_patient = true;
        }
        ctx.record.others.0 += 1;
        self.requests.start_call(slot, (), retrying, ctx);
    }

    fn on_end(&mut self, slot: usize, end: End, ctx: &mut ClientContext<'_>) {
        let Some(call) = self.calls[slot].take() else { return };
        let result = match end {
            End::Answered(body) => Ok(*body),
            End::Refused(failure) | End::Unknown(failure)
                if failure.code == Code::SessionExpired =>
            {
                atoll_base::cov_mark!("a workload started again because its id was forgotten");
                ctx.record.check_forgotten(&failure, ctx.shell);
                self.ids[slot] = new_client(&mut self.rng);
                self.must_restart = true;
                return;
            }
            End::Refused(failure) if is_final(&failure, &call.body) => Err(failure),
            End::Refused(failure) | End::Unknown(failure) => {
                // A command that begins a delay or a TTL waits until the nodes accept a time.
                ctx.record.time.is_awaited |= failure.code == Code::Overloaded;
                self.calls[slot] = Some(call);
                return;
            }
        };
        ctx.record.others.1 += 1;
        let checked = self.workload.on_result(&call.body, result, ctx);
        ctx.record.note(checked);
    }
}

impl<W: Workload> Caller for Sequential<W> {
    type Job = ();

    fn requests(&mut self) -> &mut RequestSlots<()> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        self.rest(MAIN, ctx);
    }

    fn pending_work(&self) -> Option<String> {
        let name = std::any::type_name::<W>();
        let open = self.calls.iter().flatten().next();
        (open.is_some() || !self.is_done).then(|| format!("{name} does not end, at {open:?}"))
    }

    fn settle(&mut self, outcome: SlotOutcome<()>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => {}
            SlotOutcome::Free(MAIN) if self.calls[MAIN].is_none() => self.next(ctx),
            SlotOutcome::Free(slot) => self.attempt(slot, ctx),
            SlotOutcome::Ended { slot, end, .. } => {
                self.on_end(slot, end, ctx);
                self.rest(slot, ctx);
            }
        }
    }
}

fn new_client(rng: &mut Rng) -> (ClientId, Sequence) {
    (ClientId(rng.next_u64() | 1), Sequence(0))
}

/// Whether a repeat would get the same refusal. A node that refuses a command for its format has
/// yet to learn of an upgrade, and a keyspace that is over its quota gets room again.
fn is_final(failure: &Failure, request: &RequestBody) -> bool {
    let is_refused_by = |format| match request {
        RequestBody::Command(command) => {
            let checked = command.op.without_user().describe().check_format(ClusterFormat(format));
            checked.is_err_and(|it| it == *failure)
        }
        _ => false,
    };
    failure.retry == Retry::Never
        && failure.code != Code::DiskFull
        && !(1..ClusterFormat::NEWEST.0).any(is_refused_by)
}
