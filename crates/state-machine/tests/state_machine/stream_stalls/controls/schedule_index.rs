//! Schedules that are in the engine only.

use atoll_api::control_op::{AdvanceBatch, ScheduleRange, ScheduleStep};
use atoll_api::pull_load::PullLoad;
use atoll_api::{LoadData, LoadOp, Proposer, Right};
use atoll_base::codec::Reader;
use atoll_base::{ClusterFormat, Revision};

use super::*;

fn each_second() -> Schedule {
    Schedule::every(SECOND, NewMessage::default())
}

impl Shard {
    fn set_schedules(&mut self, numbers: impl Iterator<Item = u32>) {
        let op = |number: u32| {
            let name = number.to_string().into();
            Op::Stream(StreamOp::Control { stream: JOBS, name, op: set(each_second()) })
        };
        let replies = self.entry(&Vec::from_iter(numbers.map(op)));
        assert!(replies.iter().all(|it| !matches!(it, Reply::Failed(_))));
        self.check_index();
    }

    fn listed_schedules(&self, after: &'static str, limit: Option<u64>) -> (Vec<Bytes>, bool) {
        let range = ScheduleRange { after: after.into(), limit };
        let view = self.steady.engine.view();
        let mut names = Vec::new();
        let has_more =
            self.steady
                .state_machine
                .list_schedules(&*view, &JOBS, &range, |name, _| names.push(name));
        (names, has_more.unwrap())
    }

    fn due_schedule_count(&self, now: u64) -> usize {
        let view = self.steady.engine.view();
        self.steady.state_machine.due_schedules(&*view, &JOBS, now, 10).unwrap().len()
    }

    /// A batch that publishes now, and makes the schedule due in a second.
    fn schedule_batch(&self) -> ControlOp {
        let ControlOp::Advance(advance) = self.advance() else { panic!("another command") };
        let step =
            ScheduleStep { name: A, advance: *advance, due: self.now + 1000, is_blocked: false };
        ControlOp::AdvanceBatch(Box::new(AdvanceBatch {
            now: self.now,
            queued_ms: 0,
            steps: vec![step],
        }))
    }

    fn check_index(&self) {
        self.steady.state_machine.check(&self.steady.engine).unwrap();
    }
}

#[test]
fn many_schedules_take_no_memory_and_go_with_their_stream() {
    let mut shard = Shard::of_format_6(Retention::Work);
    let memory = shard.steady.state_machine.memory_bytes();
    shard.set_schedules(0..2048);
    assert!(!shard.listed_schedules("", None).1);
    shard.set_schedules(2048..2049);
    assert!(shard.listed_schedules("", None).1);
    assert_eq!(shard.restarted.state_machine.memory_bytes(), memory);
    shard.run(StreamOp::Delete { stream: JOBS }).unwrap();
    assert_eq!(shard.steady.state_machine.stream_names().count(), 0);
    shard.check_index();
}

#[test]
fn schedule_of_format_5_is_listed_and_moves_at_its_next_step() {
    let mut shard = Shard::of_format_5(Retention::Work);
    shard.set_schedules([1, 3].into_iter());
    shard.control(set(each_second())).unwrap();
    let advance = shard.advance();
    shard.entry(&[Op::History(HistoryOp::UseFormat6Rules)]);
    shard.control(advance).unwrap();
    shard.set_schedules([2, 4].into_iter());
    assert_eq!(shard.steady.state_machine.saved_controls(&JOBS).len(), 2);
    assert_eq!(shard.listed_schedules("1", Some(3)).0, ["2", "3", "4"]);
    assert_eq!(shard.published_and_skipped(), (1, 0));
}

#[test]
fn schedule_is_due_at_its_time_and_when_the_clock_goes_back() {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.control(set(each_second())).unwrap();
    let batch = shard.schedule_batch();
    (0..2).for_each(|_| shard.control(batch.clone()).unwrap());
    assert_eq!(shard.published_and_skipped(), (1, 0));
    let times = [START - DAY, START + 999, START + 1000];
    assert_eq!(times.map(|now| shard.due_schedule_count(now)), [1, 0, 1]);
    shard.control(ControlOp::DeleteSchedule).unwrap();
    shard.check_index();
}

#[test]
fn paused_schedule_publishes_only_when_it_is_run_and_resumes_from_the_present() {
    let mut shard = Shard::of_format_6(Retention::Work);
    assert_eq!(shard.control(ControlOp::PauseSchedule), Err(Code::NotFound));
    shard.control(set(each_second())).unwrap();
    let batch = shard.schedule_batch();
    shard.control(ControlOp::PauseSchedule).unwrap();
    shard.control(batch).unwrap();
    shard.control(set(each_second().overlap(Overlap::Skip))).unwrap();
    shard.now += DAY;
    assert_eq!(shard.due_schedule_count(shard.now), 0);
    shard.control(ControlOp::RunSchedule).unwrap();
    assert_eq!(shard.control(ControlOp::RunSchedule), Err(Code::PreconditionFailed));
    shard.control(ControlOp::ResumeSchedule).unwrap();
    assert_eq!(shard.schedule_state().unused.current(shard.now).start, shard.now + 1);
    assert_eq!(shard.published_and_skipped(), (1, 0));
    shard.check_index();
}

#[test]
fn restore_keeps_the_pause_of_a_schedule() {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.control(set(each_second())).unwrap();
    shard.control(ControlOp::PauseSchedule).unwrap();
    let saved = |it: &Replica| {
        it.state_machine
            .save_schedules(&*it.engine.view(), &JOBS, |first| Err(first.unwrap()))
            .unwrap_err()
    };
    let mut target = Replica::new(MachineLimits::default());
    target.succeed(START, Op::History(HistoryOp::UseFormat6Rules));
    let stream = LoadData::Stream { stream: JOBS, options: StreamOptions::default(), first: 1 };
    for data in [stream, PullLoad::Schedules(vec![saved(&shard.steady)]).to_data(&JOBS)] {
        target.succeed(START, Op::Load(LoadOp { revision: Revision(9), data }));
    }
    assert!(saved(&target).is_paused);
}

#[test]
fn commands_of_format_6_have_golden_bytes_and_need_the_right_to_write() {
    // The golden bytes of format 5 have the fields of an advance.
    let unused = ScheduleState::new(each_second(), 1, 0).unused;
    let advance = Advance { version: 1, occurrence: None, missed: 2, unused };
    let mut w = Writer::default();
    advance.encode(&mut w);
    let batch_bytes = [vec![20, 5, 6, 1, 1, b'a'], w.finish(), vec![7, 1]].concat();
    let steps = vec![ScheduleStep { name: A, advance, due: 7, is_blocked: true }];
    let batch = Box::new(AdvanceBatch { now: 5, queued_ms: 6, steps });
    for (op, bytes, is_by_leader) in [
        (ControlOp::PauseSchedule, vec![17], false),
        (ControlOp::ResumeSchedule, vec![18], false),
        (ControlOp::RunSchedule, vec![19], false),
        (ControlOp::AdvanceBatch(batch), batch_bytes, true),
    ] {
        let mut w = Writer::default();
        w.field(&op);
        assert_eq!(w.finish(), bytes);
        assert_eq!(Reader::new(bytes.into()).field::<ControlOp>("command").unwrap(), op);
        let op = Op::Stream(StreamOp::Control { stream: JOBS, name: A, op });
        let description = op.describe();
        assert_eq!(description.format(), ClusterFormat::V6);
        assert!(matches!(description.right, Right::ReadWrite));
        assert_eq!(matches!(description.proposer, Proposer::Leader(_)), is_by_leader);
    }
}

#[test]
fn refused_load_of_schedules_keeps_the_rules_as_an_earlier_release_does() {
    let mut target = Replica::of_format_4(MachineLimits::default());
    let data = PullLoad::Schedules(Vec::new()).to_data(&JOBS);
    let load = Command::anonymous(Op::Load(LoadOp { revision: Revision(9), data }));
    assert!(matches!(target.run(START, load), Reply::Failed(_)));
    assert!(!target.state_machine.has_rules_beyond(ClusterFormat::V4));
}
