//! Pauses, limits and schedules. One replica restarts after every entry, so all of it is stored.

mod schedule_index;

use std::fmt::Write as _;
use std::time::Duration;

use atoll_api::consumer_control::{ConsumerLimits, WaitReason};
use atoll_api::control_op::{Advance, ControlId, ControlKind, ControlOp};
use atoll_api::schedule::{Missed, Occurrence, Overlap, Schedule};
use atoll_api::{Expiry, WorkerReport, WorkerState};
use atoll_base::codec::Writer;
use atoll_state_machine::stream::ScheduleState;
use atoll_storage::Engine;

use super::*;

const A: Bytes = Bytes::from_static(b"a");
const SECOND: Duration = Duration::from_secs(1);

impl Shard {
    fn control(&mut self, op: ControlOp) -> Result<(), Code> {
        self.run(StreamOp::Control { stream: JOBS, name: A, op }).map(drop)
    }

    fn limit(&mut self, change: impl FnOnce(ConsumerLimits) -> ConsumerLimits) {
        self.control(ControlOp::Limit(change(ConsumerLimits::default()))).unwrap();
    }

    fn join_with_reports(&mut self, worker: Worker) {
        self.join_changed(worker, |join| join);
    }

    fn join_with_lapses(&mut self, worker: Worker) {
        self.join_changed(worker, |join| JoinOp { may_lapse: true, ..join });
    }

    fn join_changed(&mut self, worker: Worker, change: fn(JoinOp) -> JoinOp) {
        let (from, tries, hold_ms) = (None, None, None);
        let join = JoinOp {
            stream: JOBS,
            consumer: A,
            worker,
            prefetch: 16,
            from,
            by_key: false,
            tries,
            hold_ms,
            reports: true,
            may_lapse: false,
            is_runner: false,
        };
        self.run(StreamOp::Join(change(join))).unwrap();
    }

    /// Reports that the program has got the first `count` of its messages.
    fn report(&mut self, count: usize, state: WorkerState) {
        let (started, number) = (self.deliveries("a")[count - 1].token, self.now);
        let report =
            WorkerReport { stream: JOBS, consumer: A, worker: WORKER, number, started, state };
        self.run(StreamOp::Report(report)).unwrap();
    }

    fn next_wake(&self) -> Option<u64> {
        let id = ControlId { stream: JOBS, kind: ControlKind::Consumer, name: A };
        self.steady.state_machine.next_wake(&id, Timestamp(self.now)).map(|at| at.0)
    }

    fn held_after_wake(&mut self, now: u64) -> Vec<u64> {
        self.now = now;
        self.control(ControlOp::Wake).unwrap();
        self.held("a")
    }

    fn wait_reason(&self) -> Option<WaitReason> {
        let controls = self.steady.state_machine.controls(&JOBS, Some(&A), Timestamp(self.now));
        controls.unwrap().consumers[0].wait_reason
    }

    /// The command that publishes an occurrence for the present time.
    fn advance(&self) -> ControlOp {
        let state = self.schedule_state();
        let (mut unused, occurrence) =
            (state.unused.clone(), Occurrence::new(self.now, "now".into()));
        unused.pass(self.now, false, self.now);
        let advance =
            Advance { version: state.version, occurrence: Some(occurrence), missed: 0, unused };
        ControlOp::Advance(Box::new(advance))
    }

    fn published_and_skipped(&self) -> (u64, u64) {
        let state = self.schedule_state();
        (state.published, state.skipped)
    }

    fn schedule_state(&self) -> ScheduleState {
        let view = self.steady.engine.view();
        self.steady.state_machine.read_schedule(&*view, &JOBS, &A).unwrap().unwrap()
    }
}

fn set(schedule: Schedule) -> ControlOp {
    ControlOp::SetSchedule(Box::new(schedule))
}

fn queue_of(count: usize) -> Shard {
    let mut shard = Shard::of_format_5(Retention::Work);
    shard.publish("", 0, count).unwrap();
    shard
}

#[test]
fn pause_takes_back_what_waits_at_a_busy_worker_and_ends_at_its_time() {
    let mut shard = queue_of(3);
    shard.join_with_reports(WORKER);
    shard.report(1, WorkerState::Busy);
    shard.control(ControlOp::Pause(Some(Expiry::After(500)))).unwrap();
    assert_eq!((shard.held("a"), shard.wait_reason()), (vec![1], Some(WaitReason::Paused)));
    shard.now += 1;
    shard.report(1, WorkerState::Asking);
    shard.settle_all("a", StreamOp::Ack);
    assert_eq!(shard.next_wake(), Some(START + 500));
    assert_eq!(shard.held_after_wake(START + 499), [0; 0]);
    assert_eq!(shard.held_after_wake(START + 500), [2, 3]);
    assert_eq!(shard.steady.state_machine.saved_controls(&JOBS), []);
}

#[test]
fn limit_in_progress_counts_all_workers_and_can_change() {
    let mut shard = queue_of(9);
    shard.limit(|it| it.in_progress(3));
    shard.join_with_reports(WORKER);
    shard.join_with_reports(Worker { number: 2, ..WORKER });
    assert_eq!(
        (shard.held("a"), shard.wait_reason()),
        (vec![1, 2, 3], Some(WaitReason::InProgressLimit))
    );
    // At the limit, an idle worker still takes over from a busy one.
    shard.report(1, WorkerState::Busy);
    let held = |shard: &Shard| shard.status().info.consumers[0].held;
    assert_eq!((shard.held("a"), held(&shard)), (vec![1], 3));
    shard.limit(|it| it.in_progress(2));
    shard.settle_all("a", StreamOp::Ack);
    assert_eq!(held(&shard), 2);
    shard.limit(|it| it.in_progress(0));
    assert_eq!(held(&shard), 8);
}

#[test]
fn workers_take_turns_at_a_small_limit() {
    let mut shard = queue_of(6);
    shard.limit(|it| it.in_progress(1));
    let workers = [1, 2, 3].map(|number| Worker { number, ..WORKER });
    workers.into_iter().for_each(|worker| shard.join_with_reports(worker));
    let mut done = [0; 3];
    for at in (0..3).cycle().take(18) {
        let Replica { state_machine, engine, .. } = &shard.steady;
        let held = state_machine.deliveries(engine, &JOBS, &A, workers[at], Token(0), u64::MAX);
        for it in held.unwrap() {
            let (offset, token) = (it.message.offset, it.token);
            let id = DeliveryId { stream: JOBS, consumer: A, offset, token };
            shard.run(StreamOp::Ack(id)).unwrap();
            done[at] += 1;
        }
    }
    assert!(done.iter().all(|count| *count > 0), "{done:?}");
}

#[test]
fn period_of_a_delivery_begins_when_the_program_has_it() {
    let mut shard = queue_of(9);
    shard.limit(|it| it.rate(2, SECOND));
    shard.join_with_reports(WORKER);
    assert_eq!((shard.held_after_wake(START + 5000), shard.next_wake()), (vec![1, 2], None));
    shard.report(1, WorkerState::Asking);
    shard.now += 300;
    shard.settle_all("a", StreamOp::Ack);
    assert_eq!(
        (shard.next_wake(), shard.wait_reason()),
        (Some(START + 6010), Some(WaitReason::RateLimit))
    );
    assert_eq!(shard.held_after_wake(START + 6009), [0; 0]);
    assert_eq!(shard.held_after_wake(START + 6010), [3]);
    assert_eq!(shard.held_after_wake(START + 6310), [3, 4]);
    // What a worker gives back unseen costs nothing.
    shard.run(StreamOp::Leave { stream: JOBS, consumer: A, worker: WORKER }).unwrap();
    shard.join_with_reports(WORKER);
    assert_eq!(shard.held("a"), [3, 4]);
}

#[test]
fn rate_counts_redeliveries_and_removed_messages_and_outlasts_a_wrong_clock() {
    let mut shard = Shard::of_format_5(Retention::Limits);
    shard.update(|it| it.max_messages = Some(1)).unwrap();
    shard.limit(|it| it.rate(2, SECOND));
    shard.join_with_reports(WORKER);
    (0..5).for_each(|_| shard.publish("", 0, 1).unwrap());
    assert_eq!(shard.held("a"), [0; 0]);
    assert_eq!(shard.held_after_wake(START + DAY), [5]);
    shard.settle_all("a", nak);
    shard.publish("", 0, 1).unwrap();
    shard.settle_all("a", StreamOp::Ack);
    shard.publish("", 0, 1).unwrap();
    shard.now = START;
    assert_eq!(shard.next_wake(), Some(START));
    assert_eq!(shard.held_after_wake(START), [0; 0]);
    assert_eq!(shard.held_after_wake(START + 1010), [7]);
}

/// A queue with the pace 1/100ms. Its only worker has the first message, and would send this reservation.
fn paced_queue() -> (Shard, StreamOp) {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.publish("", 0, 9).unwrap();
    shard.limit(|it| it.rate(1, SECOND / 10));
    shard.join_with_lapses(WORKER);
    let state = WorkerState::Reserving(shard.deliveries("a")[0].token);
    let report = WorkerReport {
        stream: JOBS,
        consumer: A,
        worker: WORKER,
        number: 1,
        started: Token(0),
        state,
    };
    (shard, StreamOp::Report(report))
}

#[test]
fn silent_worker_leaves_the_rate_to_others_and_returns_without_a_burst() {
    let (mut shard, reservation) = paced_queue();
    shard.join_with_reports(Worker { number: 2, ..WORKER });
    assert_eq!(shard.next_wake(), Some(START + 2000));
    assert_eq!(shard.held_after_wake(START + 2000), [1]);
    assert_eq!(shard.status().info.consumers[0].held, 2);
    assert_eq!(shard.run(reservation), Err(Code::PreconditionFailed));
    assert!(shard.held("a").is_empty());
    assert_eq!(shard.status().info.consumers[0].failures, 0);
}

#[test]
fn lapsed_delivery_counts_again_once_it_is_reserved() {
    let (mut shard, reservation) = paced_queue();
    assert_eq!(shard.held_after_wake(START + 2000), [1]);
    shard.run(reservation).unwrap();
    shard.join_with_reports(Worker { number: 2, ..WORKER });
    // The second wait is twice as long, and the program may have started during it.
    for (after_ms, held) in [(5999, 1), (6000, 1), (6101, 2)] {
        shard.held_after_wake(START + after_ms);
        assert_eq!(shard.status().info.consumers[0].held, held, "after {after_ms} ms");
    }
}

#[test]
fn delivery_of_a_released_worker_does_not_lapse() {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.publish("", 0, 9).unwrap();
    shard.limit(|it| it.rate(1, SECOND / 10));
    shard.join_with_reports(WORKER);
    shard.join_with_lapses(Worker { number: 2, ..WORKER });
    shard.held_after_wake(START + 60_000);
    assert_eq!(shard.status().info.consumers[0].held, 1);
}

#[test]
fn each_further_reservation_of_a_delivery_doubles_the_wait() {
    // A reservation with the same number is a copy.
    for (numbers, wait_ms) in [([1, 1, 1, 1], 2000), ([1, 2, 1, 2], 4000), ([1, 2, 3, 4], 16_000)] {
        let (mut shard, reservation) = paced_queue();
        let StreamOp::Report(report) = reservation else { panic!("it is a report") };
        for number in numbers {
            shard.run(StreamOp::Report(WorkerReport { number, ..report.clone() })).unwrap();
        }
        let valid_for = atoll_api::consumer_control::reservation_valid_for(numbers[3] as u32);
        assert_eq!(valid_for, Duration::from_millis(wait_ms / 4 * 3));
        shard.join_with_lapses(Worker { number: 2, ..WORKER });
        for (after_ms, held) in [(wait_ms - 200, 1), (wait_ms, 1), (wait_ms + 101, 2)] {
            shard.held_after_wake(START + after_ms);
            assert_eq!(shard.status().info.consumers[0].held, held, "after {after_ms} ms");
        }
    }
}

#[test]
fn record_of_a_rate_stays_small() {
    let mut shard = queue_of(1000);
    shard.limit(|it| it.rate(1_000_000, 10 * SECOND));
    shard.join("a", 1);
    for _ in 0..400 {
        shard.now += 37;
        shard.settle_all("a", StreamOp::Ack);
    }
    assert!(shard.steady.state_machine.saved_controls(&JOBS)[0].record.len() < 1024);
}

#[test]
fn occurrence_is_published_once_and_the_same_schedule_changes_nothing() {
    let mut shard = Shard::of_format_5(Retention::Work);
    let schedule = Schedule::every(SECOND, NewMessage::default());
    shard.control(set(schedule.clone())).unwrap();
    shard.now += 1000;
    let advance = shard.advance();
    shard.control(set(schedule.clone())).unwrap();
    assert_eq!(shard.control(advance.clone()), Ok(()));
    assert_eq!(shard.control(advance), Err(Code::PreconditionFailed));
    let outdated = shard.advance();
    shard.control(set(schedule.missed(Missed::All))).unwrap();
    assert_eq!(shard.control(outdated), Err(Code::PreconditionFailed));
    // A full stream leaves the occurrence due.
    shard.update(|it| it.max_messages = Some(1)).unwrap();
    assert_eq!(shard.control(shard.advance()), Err(Code::Overloaded));
    assert_eq!((shard.published_and_skipped(), shard.status().messages), ((1, 0), 1));
    shard.limit(|it| it.in_progress(1));
    shard.run(StreamOp::Delete { stream: JOBS }).unwrap();
    assert_eq!(
        shard.steady.state_machine.memory_bytes(),
        queue_of(1).steady.state_machine.memory_bytes()
    );
}

#[test]
fn overlap_skips_while_the_last_message_is_unacknowledged() {
    for (retention, without_consumer) in [(Retention::Work, (1, 1)), (Retention::Limits, (2, 0))] {
        let mut shard = Shard::of_format_5(retention);
        shard
            .control(set(Schedule::every(SECOND, NewMessage::default()).overlap(Overlap::Skip)))
            .unwrap();
        (0..2).for_each(|_| shard.control(shard.advance()).unwrap());
        assert_eq!(shard.published_and_skipped(), without_consumer);
        shard.join("a", 5);
        shard.settle_all("a", StreamOp::Ack);
        (0..3).for_each(|_| shard.control(shard.advance()).unwrap());
        assert_eq!(shard.published_and_skipped(), (without_consumer.0 + 1, without_consumer.1 + 2));
    }
}

#[test]
fn schedules_of_a_stream_are_bounded() {
    let mut shard = Shard::of_format_5(Retention::Work);
    let schedule = |bytes| {
        Schedule::every(SECOND, NewMessage { body: vec![0; bytes].into(), ..NewMessage::default() })
    };
    assert_eq!(shard.control(set(schedule(17 << 10))), Err(Code::TooLarge));
    let op = |number: u32| {
        Op::Stream(StreamOp::Control {
            stream: JOBS,
            name: number.to_string().into(),
            op: set(schedule(15 << 10)),
        })
    };
    let replies = shard.entry(&Vec::from_iter((0..130).map(op)));
    assert_eq!(replies.iter().filter(|it| matches!(it, Reply::Failed(_))).count(), 2);
}

#[test]
fn bytes_of_controls_have_not_changed() {
    let (mut shard, mut out) = (queue_of(1), String::new());
    let hex = |bytes: &[u8]| bytes.iter().map(|it| format!("{it:02x}")).collect::<String>();
    let message = NewMessage { body: "b".into(), ..NewMessage::default() };
    let mut run = |shard: &mut Shard, op: ControlOp| {
        let mut w = Writer::default();
        Command::anonymous(Op::Stream(StreamOp::Control { stream: JOBS, name: A, op: op.clone() }))
            .encode(&mut w);
        writeln!(out, "command {}", hex(&w.finish())).unwrap();
        shard.control(op).unwrap();
    };
    for op in [
        ControlOp::Limit(ConsumerLimits::default().in_progress(3).rate(2, SECOND)),
        ControlOp::Pause(None),
        ControlOp::Resume,
        ControlOp::Wake,
        set(Schedule::every(SECOND, message.clone())),
        ControlOp::DeleteSchedule,
        set(Schedule::cron("@daily", "UTC", message).missed(Missed::All).overlap(Overlap::Skip)),
    ] {
        run(&mut shard, op);
    }
    shard.join("a", 1);
    let advance = shard.advance();
    run(&mut shard, advance);
    run(&mut shard, ControlOp::Pause(Some(Expiry::After(300))));
    for control in shard.steady.state_machine.saved_controls(&JOBS) {
        writeln!(out, "{:?} {}", control.kind, hex(&control.record)).unwrap();
    }
    assert!(out == include_str!("controls_golden.txt"), "the bytes are now:\n{out}");
}
