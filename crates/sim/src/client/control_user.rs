//! Simulated users of a stream with a schedule, whose consumer has limits and is paused now and
//! then. Its workers take their time to start and to report a message, and sometimes crash.
//! Now and then a second schedule is set, paused, run, resumed and deleted.
//! At the end one of the workers dies while its lease goes on, and the others must keep an even pace.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_api::consumer_control::{ConsumerLimits, reservation_valid_for};
use atoll_api::control_op::{ControlOp, ScheduleRange};
use atoll_api::schedule::{DUE_HEADER, SCHEDULE_HEADER, Schedule};
use atoll_api::{
    Delivery, DeliveryId, JoinOp, LeaseOp, LeaseReply, Message, NewMessage, Op, Reply, StreamOp,
    StreamOptions, Token, Worker, WorkerReport, WorkerState,
};
use atoll_base::{Code, LeaseId, NodeId, Rng, ShardId, Time, cov_mark};
use atoll_cluster::{
    MessagesQuery, ReadFrom, RequestBody, ResponseBody, StreamQuery, StreamQueryResponse,
};
use bytes::Bytes;

use super::ClientContext;
use super::agent::Caller;
use super::jobs::command;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use crate::check::controls::{
    DELIVERIES_MAX, IN_PROGRESS_MAX, PACE, PERIOD, Received, check_extra_run, check_occurrences,
    check_pause,
};
use crate::history::KeyNumber;
use crate::value::{LISTED, encode_key};

/// The first slot is the operator, the others are workers.
const SLOTS: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than any run.
const HOUR: Duration = Duration::from_secs(3600);
/// The name of the consumer, and of the schedule.
const NAME: Bytes = Bytes::from_static(b"c");

/// What the operator does. It repeats each step until that succeeds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Create,
    Limit,
    Publish,
    /// Each round sets the same schedule again.
    Schedule,
    Pause,
    /// With the cursor of the first read in this pause.
    ReadCursor(Option<u64>),
    Resume,
    /// A failure leads to the delete. The next round has another name, so late commands don't matter.
    Second(SecondStep),
    /// After the faults: waits for more than so many occurrences and deliveries.
    AwaitProgress(Option<(u64, usize)>),
    ReadMessages,
    ReadSkipped,
    LimitPace,
    Refill,
    /// The first worker has been dead since this time.
    AwaitPace(Time),
    /// Ends a late pause. The pace is then measured anew.
    ResumePace,
    Delete,
    Done,
}

/// What the operator does with a second schedule. The numbers count its messages before the run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SecondStep {
    Set,
    Pause,
    Read,
    Run(u64),
    Check(u64),
    Resume,
    Delete,
}

/// What a worker does. It repeats each step until the shard has answered it.
#[derive(Default)]
enum Work {
    #[default]
    Grant,
    Join,
    Fetch,
    Start,
    /// With the time at which the reservation was sent.
    Reserve(Time),
    Report(Delivery),
    Ack(Delivery),
    /// The worker has crashed. This stands for the expiry of its lease.
    Revoke,
}

#[derive(Default)]
struct Member {
    work: Work,
    lease: Option<LeaseId>,
    fetched: VecDeque<Delivery>,
    after: Token,
    reports: u64,
    /// When it has sent its last accepted reservation.
    reserved_at: Option<Time>,
    /// The accepted reservations of its first fetched delivery.
    reservations: u32,
}

impl Member {
    fn may_start(&self, now: Time) -> bool {
        self.reserved_at.is_some_and(|at| now.since(at) < reservation_valid_for(self.reservations))
    }

    fn report(
        &mut self,
        stream: Bytes,
        worker: Worker,
        started: Token,
        state: WorkerState,
    ) -> StreamOp {
        self.reports += 1;
        StreamOp::Report(WorkerReport {
            stream,
            consumer: NAME,
            worker,
            number: self.reports,
            started,
            state,
        })
    }
}

/// The users of one stream with controls.
pub(crate) struct ControlUser {
    requests: RequestSlots<()>,
    rng: Rng,
    shard: ShardId,
    stream: Bytes,
    /// It is due each second.
    schedule: Schedule,
    /// Whether the schedule was set before the time of the nodes first jumped.
    is_set_before_jumps: bool,
    /// The due times of its messages.
    times: Vec<String>,
    stage: Stage,
    /// The number in the name of the second schedule.
    round: u64,
    /// A pause or resume has timed out, and may still be applied at any time.
    has_late_command: bool,
    /// While the pace is measured: the node that has responded last, and since when it does.
    leader: Option<(NodeId, Time)>,
    members: [Member; SLOTS],
    received: Received,
}

impl ControlUser {
    pub(crate) fn new(number: u32, shard: ShardId, mut rng: Rng) -> Self {
        let schedule = match rng.chance(1, 2) {
            true => Schedule::every(Duration::from_secs(1), NewMessage::default()),
            false => Schedule::cron("* * * * * *", "Europe/Berlin", NewMessage::default()),
        };
        let schedule = schedule.grace(if rng.chance(2, 3) { HOUR } else { Duration::from_secs(2) });
        Self {
            requests: RequestSlots::new(number, SLOTS, rng.fork()),
            rng,
            shard,
            stream: encode_key(shard, KeyNumber(LISTED + 2)),
            schedule,
            is_set_before_jumps: false,
            times: Vec::new(),
            stage: Stage::Create,
            round: 0,
            has_late_command: false,
            leader: None,
            members: Default::default(),
            received: Received::default(),
        }
    }

    fn operator_request(&self) -> Option<RequestBody> {
        let stream = self.stream.clone();
        let control =
            |op| command(Op::Stream(StreamOp::Control { stream: stream.clone(), name: NAME, op }));
        Some(match self.stage {
            Stage::Create => {
                command(Op::Stream(StreamOp::Create { stream, options: StreamOptions::default() }))
            }
            Stage::Limit => {
                let limits = ConsumerLimits::default().in_progress(IN_PROGRESS_MAX);
                control(ControlOp::Limit(limits.rate(DELIVERIES_MAX, PERIOD)))
            }
            Stage::LimitPace => {
                control(ControlOp::Limit(ConsumerLimits::default().in_progress(0).rate(1, PACE)))
            }
            Stage::Publish | Stage::Refill => {
                let messages = vec![NewMessage::default(); 60];
                command(Op::Stream(StreamOp::Publish { stream, messages }))
            }
            Stage::Schedule => control(ControlOp::SetSchedule(Box::new(self.schedule.clone()))),
            Stage::Pause => control(ControlOp::Pause(None)),
            Stage::ReadCursor(_) => RequestBody::Stream(StreamQuery::Info {
                stream,
                counts_only: true,
                without_deferred: true,
            }),
            Stage::Resume | Stage::ResumePace => control(ControlOp::Resume),
            Stage::Second(step) => self.second_request(step),
            Stage::AwaitProgress(_) | Stage::ReadSkipped | Stage::AwaitPace(_) => {
                read_controls(stream, NAME)
            }
            Stage::ReadMessages => {
                let from = ReadFrom::Offset(1);
                let query = MessagesQuery { stream, birth: None, from, limit: 1000, waits: false };
                RequestBody::Stream(StreamQuery::Messages(query))
            }
            Stage::Delete => command(Op::Stream(StreamOp::Delete { stream })),
            Stage::Done => return None,
        })
    }

    fn second_request(&self, step: SecondStep) -> RequestBody {
        let stream = self.stream.clone();
        let name = Bytes::from(format!("second-{}", self.round));
        let op = match step {
            SecondStep::Set => {
                let schedule = Schedule::every(Duration::from_secs(1), NewMessage::default());
                ControlOp::SetSchedule(Box::new(schedule))
            }
            SecondStep::Pause => ControlOp::PauseSchedule,
            SecondStep::Read | SecondStep::Check(_) => return read_controls(stream, name),
            SecondStep::Run(_) => ControlOp::RunSchedule,
            SecondStep::Resume => ControlOp::ResumeSchedule,
            SecondStep::Delete => ControlOp::DeleteSchedule,
        };
        command(Op::Stream(StreamOp::Control { stream, name, op }))
    }

    /// Returns the stage after a response.
    fn next_stage(&mut self, response: ResponseBody, ctx: &mut ClientContext<'_>) -> Stage {
        self.is_set_before_jumps |= self.stage == Stage::Schedule && !ctx.record.time.has_jumped();
        match (self.stage, response) {
            (Stage::Create, _) => Stage::Limit,
            (Stage::Limit, _) => Stage::Publish,
            (Stage::Schedule, _) if ctx.record.is_closing => Stage::AwaitProgress(None),
            (Stage::Schedule, _) if self.rng.chance(1, 6) => Stage::Pause,
            (Stage::Schedule, _) if self.rng.chance(1, 12) => {
                self.round += 1;
                Stage::Second(SecondStep::Set)
            }
            (Stage::Second(step), response) => after_second(step, &response, ctx),
            (Stage::Publish | Stage::Schedule | Stage::Resume, _) => Stage::Schedule,
            (Stage::Pause, _) => Stage::ReadCursor(None),
            (Stage::ReadCursor(first), ResponseBody::Stream(StreamQueryResponse::Info(status))) => {
                let cursor = status.info.consumers.first().map_or(1, |it| it.cursor);
                let Some(first) = first else { return Stage::ReadCursor(Some(cursor)) };
                if self.has_late_command {
                    // Allowed by docs/managing-jobs.md: "A pause or resume that fails with `happened: maybe` can still take effect later."
                    cov_mark!(
                        "exempt: a pause was not checked after a command with an unknown outcome"
                    );
                } else {
                    ctx.record.note(check_pause(first, cursor));
                }
                Stage::Resume
            }
            (
                Stage::AwaitProgress(first),
                ResponseBody::Stream(StreamQueryResponse::Controls(it)),
            ) => {
                if it.consumers.iter().any(|it| it.is_paused) {
                    return Stage::Resume;
                }
                let now = (it.schedules.iter().map(|it| it.published).sum(), self.received.count());
                let (published, received) = first.unwrap_or(now);
                let has_published = now.0 > published || self.has_published_ahead(ctx);
                ctx.record.time.is_awaited |= !has_published;
                match has_published && (now.1 > received || now.0 == published) {
                    true => Stage::ReadMessages,
                    false => Stage::AwaitProgress(Some((published, received))),
                }
            }
            (
                Stage::ReadMessages,
                ResponseBody::Stream(StreamQueryResponse::Messages { page, .. }),
            ) => {
                self.times = page.messages.iter().filter_map(due_time).collect();
                Stage::ReadSkipped
            }
            (Stage::ReadSkipped, ResponseBody::Stream(StreamQueryResponse::Controls(it))) => {
                let skipped = it.schedules.iter().map(|it| it.skipped).sum();
                self.check_schedule(skipped, ctx);
                self.check_rate(ctx);
                Stage::LimitPace
            }
            (Stage::LimitPace, _) => Stage::Refill,
            (Stage::Refill | Stage::ResumePace, _) => Stage::AwaitPace(ctx.fabric.now()),
            (Stage::AwaitPace(since), ResponseBody::Stream(StreamQueryResponse::Controls(it))) => {
                // A pause that has timed out may have been applied by now.
                let is_paused = it.consumers.iter().any(|it| it.is_paused);
                if is_paused { Stage::ResumePace } else { self.await_pace(since, ctx) }
            }
            (Stage::Delete, _) => Stage::Done,
            (stage, _) => stage,
        }
    }

    fn await_pace(&mut self, since: Time, ctx: &mut ClientContext<'_>) -> Stage {
        let node = self.requests.leader(self.shard);
        let known = self.leader.or(node.map(|it| (it, since)));
        self.leader = match node.filter(|it| known.is_some_and(|(old, _)| old != *it)) {
            Some(new) => {
                // Allowed by docs/managing-jobs.md: "A new leader begins that wait again."
                cov_mark!("exempt: a new leader began the wait for the pace again");
                Some((new, ctx.fabric.now()))
            }
            None => known,
        };
        let elected_at = self.leader.map_or(since, |(_, at)| at);
        let checked = self.received.check_pace(since, elected_at, ctx.fabric.now());
        if matches!(checked, Ok(false)) {
            return Stage::AwaitPace(since);
        }
        ctx.record.note(checked.map(drop));
        Stage::Delete
    }

    fn has_long_grace(&self) -> bool {
        self.schedule.grace_ms == HOUR.as_millis() as u64
    }

    /// Whether nodes may have believed a clock that was ahead, and published all that was due by it.
    fn has_published_ahead(&self, ctx: &ClientContext<'_>) -> bool {
        let is_excused = self.has_long_grace() && ctx.record.time.is_unknown;
        if is_excused {
            // Allowed by docs/managing-jobs.md: "it waits if they go back over times that it has published"
            cov_mark!("exempt: a schedule may wait after nodes believed a wrong time");
        }
        is_excused
    }

    fn check_schedule(&self, skipped: u64, ctx: &mut ClientContext<'_>) {
        let time = &ctx.record.time;
        let skipped = if time.is_unknown || time.has_slept() || !self.is_set_before_jumps {
            // Allowed by docs/managing-jobs.md: "A jump ahead that the nodes have accepted looks like an outage"
            cov_mark!("exempt: a schedule may have gone to other times");
            None
        } else if self.has_long_grace() {
            Some(0)
        } else {
            Some(skipped)
        };
        ctx.record.note(check_occurrences(&self.times, skipped));
    }

    fn check_rate(&self, ctx: &mut ClientContext<'_>) {
        let time = &ctx.record.time;
        let first_jump = time.first_change.filter(|_| time.has_jumped());
        if first_jump.is_some() {
            // Allowed by docs/managing-jobs.md: "A jump of most clocks can end the present period early."
            cov_mark!("exempt: a rate was checked only until most clocks jumped");
        }
        ctx.record
            .note(self.received.check_rate(first_jump.unwrap_or(Time::MAX), &time.corrections));
    }

    fn worker_request(&mut self, slot: usize, ctx: &mut ClientContext<'_>) -> Option<RequestBody> {
        let Some(lease) = self.members[slot].lease else {
            let ttl_ms = HOUR.as_millis() as u64;
            return Some(command(Op::Lease(LeaseOp::Grant { id: None, ttl_ms, lock_delay_ms: 0 })));
        };
        if !ctx.record.is_closing && self.rng.chance(1, 25) {
            self.crash(slot);
        }
        let worker = Worker { lease, number: slot as u64 };
        let (stream, consumer, member) = (self.stream.clone(), NAME, &mut self.members[slot]);
        let op = match &member.work {
            Work::Revoke => return Some(command(Op::Lease(LeaseOp::Revoke { id: lease }))),
            Work::Grant | Work::Join => StreamOp::Join(JoinOp {
                stream,
                consumer,
                worker,
                prefetch: self.rng.range(1, 6),
                from: Some(1),
                by_key: false,
                tries: Some(0),
                hold_ms: None,
                reports: true,
                may_lapse: true,
                is_runner: false,
            }),
            Work::Fetch => {
                let query =
                    StreamQuery::Deliveries { stream, consumer, worker, after: member.after };
                return Some(RequestBody::Stream(query));
            }
            Work::Start if member.may_start(ctx.fabric.now()) => {
                let delivery = member.fetched.pop_front()?;
                member.reservations = 0;
                ctx.record
                    .note(self.received.on_received(delivery.message.offset, ctx.fabric.now()));
                member.work =
                    if self.rng.chance(1, 2) { Work::Report } else { Work::Ack }(delivery);
                return None;
            }
            Work::Start | Work::Reserve(_) => {
                let token = member.fetched.front()?.token;
                member.work = Work::Reserve(ctx.fabric.now());
                member.report(stream, worker, Token(0), WorkerState::Reserving(token))
            }
            Work::Report(delivery) => {
                let started = delivery.token;
                member.report(stream, worker, started, WorkerState::Asking)
            }
            Work::Ack(Delivery { token, message, .. }) => {
                self.received.on_finished(message.offset);
                StreamOp::Ack(DeliveryId {
                    stream,
                    consumer,
                    offset: message.offset,
                    token: *token,
                })
            }
        };
        Some(command(Op::Stream(op)))
    }

    fn crash(&mut self, slot: usize) {
        cov_mark!("a worker of a consumer with limits crashed");
        let work = std::mem::replace(&mut self.members[slot].work, Work::Revoke);
        if let Work::Report(delivery) | Work::Ack(delivery) = work {
            self.received.on_finished(delivery.message.offset);
        }
    }

    fn worker_ended(&mut self, slot: usize, end: End) {
        let member = &mut self.members[slot];
        member.work = match (std::mem::take(&mut member.work), end.into_result()) {
            (_, Ok(ResponseBody::Command(Reply::Lease(LeaseReply::Granted { id, .. })))) => {
                *member = Member { lease: Some(id), ..Member::default() };
                Work::Join
            }
            (Work::Revoke, result)
                if result.as_ref().err().is_none_or(|it| it.code == Code::NotFound) =>
            {
                member.lease = None;
                Work::Grant
            }
            (Work::Fetch, Ok(ResponseBody::Stream(StreamQueryResponse::Deliveries(all)))) => {
                member.after = all.last().map_or(member.after, |it| it.token);
                member.fetched.extend(all);
                Work::Start
            }
            (Work::Reserve(sent_at), Ok(_)) => {
                member.reserved_at = Some(sent_at);
                member.reservations += 1;
                Work::Start
            }
            (Work::Reserve(_), Err(it)) if it.code == Code::PreconditionFailed => {
                member.fetched.pop_front();
                member.reservations = 0;
                Work::Start
            }
            (Work::Report(delivery), Ok(_)) => Work::Ack(delivery),
            (Work::Join | Work::Ack(_), Ok(_)) => Work::Start,
            // An earlier attempt was applied.
            (Work::Ack(_), Err(it)) if it.code == Code::PreconditionFailed => Work::Start,
            (work, _) => work,
        };
        if matches!(member.work, Work::Start) && member.fetched.is_empty() {
            member.work = Work::Fetch;
        }
    }

    fn begin(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let request = match (slot, self.stage) {
            (0, _) => self.operator_request(),
            (_, Stage::Delete | Stage::Done) => return,
            (1, Stage::AwaitPace(_)) => return self.crash(slot),
            // A worker joins only a consumer that has its limits.
            (_, Stage::Create | Stage::Limit) => None,
            _ => self.worker_request(slot, ctx),
        };
        match request {
            Some(body) => {
                ctx.record.others.0 += 1;
                self.requests.start_call(
                    slot,
                    (),
                    RetryingCall::new(self.shard, body, TIMEOUT),
                    ctx,
                );
            }
            None if self.stage == Stage::Done => {}
            None => self.think(slot, ctx),
        }
    }

    fn think(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let most = match slot {
            _ if ctx.record.is_closing => 50_000,
            0 if !matches!(self.stage, Stage::Create | Stage::Limit) => 1_000_000,
            _ => 200_000,
        };
        self.requests.set_timer(slot, Duration::from_micros(self.rng.below(most)), ctx);
    }
}

fn read_controls(stream: Bytes, name: Bytes) -> RequestBody {
    let range = ScheduleRange::default();
    RequestBody::Stream(StreamQuery::Controls { stream, only: Some(name), range })
}

fn after_second(step: SecondStep, response: &ResponseBody, ctx: &mut ClientContext<'_>) -> Stage {
    let published: u64 = match response {
        ResponseBody::Stream(StreamQueryResponse::Controls(it)) => {
            it.schedules.iter().map(|it| it.published).sum()
        }
        _ => 0,
    };
    Stage::Second(match step {
        SecondStep::Set => SecondStep::Pause,
        SecondStep::Pause => SecondStep::Read,
        SecondStep::Read => SecondStep::Run(published),
        SecondStep::Run(before) => SecondStep::Check(before),
        SecondStep::Check(before) => {
            ctx.record.note(check_extra_run(before, published));
            SecondStep::Resume
        }
        SecondStep::Resume => SecondStep::Delete,
        SecondStep::Delete => return Stage::Schedule,
    })
}

/// The due time of a message of the first schedule.
fn due_time(message: &Message) -> Option<String> {
    message.headers.iter().find(|(name, value)| name == SCHEDULE_HEADER && *value == NAME)?;
    let (_, time) = message.headers.iter().find(|(name, _)| name == DUE_HEADER)?;
    Some(String::from_utf8_lossy(time).into_owned())
}

impl Caller for ControlUser {
    type Job = ();

    fn requests(&mut self) -> &mut RequestSlots<()> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        (0..SLOTS).for_each(|slot| self.think(slot, ctx));
    }

    fn pending_work(&self) -> Option<String> {
        let (shard, stage) = (self.shard, self.stage);
        (stage != Stage::Done)
            .then(|| format!("the stream with controls of shard {shard}: {stage:?}"))
    }

    fn settle(&mut self, outcome: SlotOutcome<()>, ctx: &mut ClientContext<'_>) {
        let (slot, end) = match outcome {
            SlotOutcome::Open => return,
            SlotOutcome::Free(slot) => return self.begin(slot, ctx),
            SlotOutcome::Ended { slot, end, .. } => (slot, end),
        };
        ctx.record.others.1 += u64::from(matches!(end, End::Answered(_)));
        match (slot, end) {
            (1.., end) => self.worker_ended(slot, end),
            (0, End::Answered(response)) => self.stage = self.next_stage(*response, ctx),
            // An earlier attempt was applied.
            (0, End::Refused(failure))
                if failure.code == Code::NotFound && self.stage == Stage::Delete =>
            {
                self.stage = Stage::Done;
            }
            (0, End::Unknown(_)) if matches!(self.stage, Stage::Pause | Stage::Resume) => {
                self.has_late_command = true;
            }
            (0, End::Refused(failure))
                if failure.code == Code::NotFound
                    && self.stage == Stage::Second(SecondStep::Delete) =>
            {
                self.stage = Stage::Schedule;
            }
            (0, _) if matches!(self.stage, Stage::Second(_)) => {
                self.stage = Stage::Second(SecondStep::Delete);
            }
            (0, _) => {}
        }
        self.think(slot, ctx);
    }
}
