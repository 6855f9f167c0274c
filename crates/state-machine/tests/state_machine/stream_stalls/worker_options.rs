//! The rules of format 8 for workers and limits.

use atoll_api::queued_job::QueuedJobState as State;
use atoll_api::{
    DeliveryId, HistoryOp, JoinOp, Op, Retention, StreamOp, StreamOptions, StreamUpdate, Token,
    Worker, WorkerReport, WorkerState, dead_letters_of,
};
use atoll_base::{Code, Timestamp};

use super::{DAY, JOBS, START, Shard, WORKER, nak};
use crate::support::plain_join;

const OTHER: Worker = Worker { number: 2, ..WORKER };

impl Shard {
    fn of_format_8() -> Self {
        let mut shard = Self::of_format_7(Retention::Work);
        shard.entry(&[Op::History(HistoryOp::UseFormat8Rules)]);
        shard
    }

    fn join_as(&mut self, worker: Worker, prefetch: u64, change: impl FnOnce(JoinOp) -> JoinOp) {
        let join = JoinOp { reports: true, ..plain_join(JOBS, "a".into(), worker, prefetch) };
        self.run(StreamOp::Join(change(join))).unwrap();
    }

    fn report_as(&mut self, worker: Worker, started: Token, state: WorkerState) {
        let report =
            WorkerReport { stream: JOBS, consumer: "a".into(), worker, number: 1, started, state };
        self.run(StreamOp::Report(report)).unwrap();
    }

    fn holds_of(&self, worker: Worker) -> Vec<u64> {
        let (machine, engine) = (&self.restarted.state_machine, &self.restarted.engine);
        let all = machine.deliveries(engine, &JOBS, &"a".into(), worker, Token(0), u64::MAX);
        all.unwrap().iter().map(|it| it.hold_ms).collect()
    }
}

#[test]
fn worker_keeps_its_options_whoever_joins_later() {
    for joins_before_the_upgrade in [false, true] {
        let mut shard = if joins_before_the_upgrade {
            Shard::of_format_7(Retention::Work)
        } else {
            Shard::of_format_8()
        };
        shard.join_as(WORKER, 1, |it| JoinOp { tries: Some(1), hold_ms: Some(700), ..it });
        shard.entry(&[Op::History(HistoryOp::UseFormat8Rules)]);
        shard.join_as(OTHER, 1, |it| it);
        shard.publish("", 0, 2).unwrap();
        assert_eq!([shard.holds_of(WORKER), shard.holds_of(OTHER)], [[700], [0]]);
        let shown = &shard.status().info.consumers[0];
        assert_eq!((shown.tries, shown.hold_ms), (5, 0));
        shard.settle_all("a", nak);
        assert_eq!(shard.offsets_in(State::Dead), [1]);
    }
}

#[test]
fn pause_after_a_last_try_ends_in_a_dead_letter_although_others_allow_more_tries() {
    let mut shard = Shard::of_format_8();
    shard.join_as(WORKER, 1, |it| JoinOp { tries: Some(1), by_key: true, ..it });
    shard.publish("k", 0, 1).unwrap();
    shard.join_as(OTHER, 1, |it| it);
    let delivery: DeliveryId = shard.deliveries("a").remove(0);
    shard.report_as(WORKER, delivery.token, WorkerState::Crashed);
    assert_eq!(shard.offsets_in(State::Retrying), [1]);
    let term = shard.steady.entry(START, &[]).term;
    shard.run(StreamOp::EndBackoff { delivery, term }).unwrap();
    assert_eq!(shard.offsets_in(State::Dead), [1]);
}

#[test]
fn shard_neither_times_nor_kills_the_job_of_a_runner() {
    let mut shard = Shard::of_format_8();
    shard.publish("", 0, 1).unwrap();
    for seconds in [1, 2, 4, 8, 16, 16] {
        shard.join_as(WORKER, 1, |it| JoinOp {
            tries: Some(1),
            hold_ms: Some(700),
            is_runner: true,
            ..it
        });
        assert_eq!(shard.holds_of(WORKER), [0]);
        let token = shard.deliveries("a")[0].token;
        shard.report_as(WORKER, token, WorkerState::Crashed);
        assert_eq!(shard.jobs(State::Retrying)[0].due_at_ms, Some(shard.now + 1000 * seconds));
        shard.now += 1000 * seconds;
        shard.entry(&[]);
    }
}

#[test]
fn jobs_that_wait_at_a_busy_worker_go_before_later_ones() {
    let mut shard = Shard::of_format_8();
    shard.join_as(OTHER, 3, |it| it);
    shard.publish("", 0, 9).unwrap();
    shard.report_as(OTHER, Token(0), WorkerState::Busy);
    shard.join_as(WORKER, 4, |it| it);
    assert_eq!(shard.held("a"), [1, 2, 3, 4]);
}

#[test]
fn times_of_the_oldest_jobs_survive_a_restart_and_leave_out_delays() {
    let mut shard = Shard::of_format_8();
    shard.publish("", DAY, 1).unwrap();
    shard.now += 1000;
    shard.publish("", 0, 2).unwrap();
    shard.join_as(WORKER, 1, |it| it);
    shard.now += 1000;
    assert_eq!(shard.jobs(State::InProgress)[0].started_at_ms, None);
    let token = shard.deliveries("a")[0].token;
    shard.report_as(WORKER, token, WorkerState::Asking);
    assert_eq!(shard.jobs(State::InProgress)[0].started_at_ms, Some(START + 2000));
    let (machine, engine) = (&shard.restarted.state_machine, &shard.restarted.engine);
    let health = machine.consumer_health(engine, &JOBS, &"a".into(), 0, Timestamp(shard.now));
    assert_eq!(
        [health.due_since, health.held_since],
        [1000, 2000].map(|it| Some(Timestamp(START + it)))
    );
}

#[test]
fn dead_letters_expire_at_the_age_that_was_set_before_the_first_one() {
    let mut shard = Shard::of_format_8();
    let mut update = StreamUpdate::default();
    update.max_age_ms = Some(DAY);
    shard.run(StreamOp::Update { stream: dead_letters_of(&JOBS), update }).unwrap();
    assert_eq!(shard.update(|it| *it = update), Err(Code::InvalidArgument));
    shard.join("a", 1);
    shard.publish("", 0, 1).unwrap();
    shard.settle_all("a", nak);
    for (passed, left) in [(DAY - 1, 1), (1, 0)] {
        shard.now += passed;
        shard.entry(&[]);
        assert_eq!(shard.jobs(State::Dead).len(), left);
    }
}

#[test]
fn create_names_other_limits_only_after_an_update() {
    let mut shard = Shard::of_format_8();
    let work = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    let create = |shard: &mut Shard, name: &'static str, options| {
        shard.run(StreamOp::Create { stream: name.into(), options }).map(drop)
    };
    let small = StreamOptions { max_bytes: 5000, ..work };
    assert_eq!(create(&mut shard, "jobs", small), Err(Code::AlreadyExists));
    shard.update(|it| it.max_bytes = Some(9000)).unwrap();
    assert_eq!(create(&mut shard, "jobs", small), Ok(()));
    assert_eq!(shard.status().info.options.max_bytes, 9000);
    assert_eq!(create(&mut shard, "jobs", StreamOptions::default()), Err(Code::AlreadyExists));
    assert_eq!([small, work].map(|it| create(&mut shard, "small", it)), [Ok(()); 2]);
}
