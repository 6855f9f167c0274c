//! All reads of a stream agree with each other and with its messages, if one replica answers them at
//! one instant: infos, lists and counts of jobs, the check for stalls, and the queries of JetStream.
//!
//! Source: docs/streams.md, docs/managing-jobs.md and the docs of `PullQuery`. The checker only
//! reads, so it changes nothing in a run.

mod jobs;
mod subjects;

use std::fmt::Debug;

use atoll_api::control_op::ScheduleRange;
use atoll_api::{Message, StreamInfo, dead_letters_of};
use atoll_base::{Code, Failure, Timestamp};
use atoll_node::Lane;
use atoll_state_machine::StateMachine;
use atoll_state_machine::stream::{Now, PageSize, UnopenedIndex};
use atoll_storage::Engine;
use bytes::Bytes;

use super::{Violation, require};

const CHECKER: &str = "stream reads";
/// At this time no delay has ended, and no message has expired.
const BEFORE_ALL: Timestamp = Timestamp(0);

/// One stream of a replica at one time.
struct Reads<'a> {
    machine: &'a StateMachine,
    engine: &'a dyn Engine,
    name: &'a Bytes,
    messages: &'a [Message],
    time: Timestamp,
}

/// Checks all streams of a replica, whose node has the time `wall`.
pub(crate) fn check(
    machine: &StateMachine,
    engine: &dyn Engine,
    wall: Timestamp,
) -> Result<(), Violation> {
    for name in machine.stream_names() {
        let messages = match all_messages(machine, engine, name) {
            // A lost message leaves nothing to compare the reads with.
            Err(failure) if failure.code == Code::Damaged => continue,
            read => &read.map_err(refused)?,
        };
        let early = Reads { machine, engine, name, messages, time: BEFORE_ALL };
        early.check_times()?;
        early.check_schedules()?;
        for reads in [&early, &Reads { time: wall, ..early }] {
            reads.check_jobs()?;
            reads.check_pull_queries()?;
        }
    }
    Ok(())
}

/// The metrics of a lane have only streams that it leads, with their messages and dead letters. The
/// counts that it has kept over many turns are those of a new index.
pub(crate) fn check_reports(
    lane: &Lane,
    engine: &dyn Engine,
    wall: Timestamp,
) -> Result<(), Violation> {
    // At the earlier time a count shows also those delays that are over.
    [wall, BEFORE_ALL].into_iter().try_for_each(|time| {
        lane.streams(time).iter().try_for_each(|report| {
            let (name, now) = (&report.name, lane.stream_now(time));
            let own = lane.ranges().filter(|it| it.1 == report.keyspace && lane.leads(it.0));
            let is_right = own.filter_map(|it| lane.state_machine(it.0)).any(|machine| {
                let count = |name| machine.stream_status(name).map(|it| it.messages).ok();
                let has_counts = || {
                    is_damaged(machine, engine, name)
                        || counted_info(machine, engine, name, now)
                            .is_ok_and(|it| it == report.info)
                };
                count(name) == Some(report.messages)
                    && count(&dead_letters_of(name)).unwrap_or(0) == report.dead_letters
                    && (!report.is_counted || has_counts())
            });
            require(is_right, CHECKER, || format!("no shard has the stream of {report:?}"))
        })
    })
}

fn is_damaged(machine: &StateMachine, engine: &dyn Engine, name: &Bytes) -> bool {
    all_messages(machine, engine, name).is_err_and(|it| it.code == Code::Damaged)
}

/// The info of a stream, from an index that is built in small steps.
fn counted_info(
    machine: &StateMachine,
    engine: &dyn Engine,
    name: &Bytes,
    now: Now,
) -> Result<StreamInfo, Violation> {
    let mut index = UnopenedIndex::default();
    while !machine.update_unopened_index(engine, name, &mut index, now, 5000, &mut 0) {}
    let status = machine.stream_status_at(name, Some(&index), now).map_err(refused)?;
    status.map(|it| it.info).ok_or_else(|| Violation::new(CHECKER, "an index gives no counts"))
}

impl Reads<'_> {
    fn check_times(&self) -> Result<(), Violation> {
        let Some(middle) = self.messages.get(self.messages.len() / 2) else { return Ok(()) };
        for since in [middle.appended_at, Timestamp(middle.appended_at.0 + 1)] {
            let from = self.machine.offset_since(self.engine, self.name, since).map_err(refused)?;
            let found = self.messages.iter().position(|it| it.offset >= from);
            let expected = self.messages.iter().position(|it| it.appended_at >= since);
            self.require(found == expected, || {
                let times =
                    Vec::from_iter(self.messages.iter().map(|it| (it.offset, it.appended_at)));
                format!("the messages since {since:?} begin at offset {from} of {times:?}")
            })?;
        }
        Ok(())
    }

    /// Pages of one schedule have the schedules that are counted, each as it is read by its name.
    fn check_schedules(&self) -> Result<(), Violation> {
        let Self { machine, name, time, .. } = *self;
        let view = self.engine.view();
        let mut listed = Vec::new();
        let mut range = ScheduleRange { after: Bytes::new(), limit: Some(1) };
        while machine
            .list_schedules(&*view, name, &range, |name, state| listed.push((name, state)))
            .map_err(refused)?
        {
            range.after = listed.last().expect("a page has a schedule").0.clone();
        }
        let controls = machine.controls(name, None, time).map_err(refused)?;
        self.same("the number of schedules", &controls.schedule_count, &(listed.len() as u64))?;
        for (schedule, state) in listed {
            let read = machine.read_schedule(&*view, name, &schedule).map_err(refused)?;
            self.same("a schedule's version", &read.map(|it| it.version), &Some(state.version))?;
        }
        let paused = controls.consumers.into_iter().filter(|it| it.is_paused).map(|it| it.name);
        self.same("the paused consumers", &machine.paused_consumers(name), &paused.collect())
    }

    fn now(&self) -> Now {
        Now { earliest: self.time, latest: self.time }
    }

    /// A page size that gives a list of all messages a few pages.
    fn page_size(&self) -> u64 {
        1 + self.messages.len() as u64 / 3
    }

    fn same<T: PartialEq + Debug>(
        &self,
        what: &str,
        found: &T,
        expected: &T,
    ) -> Result<(), Violation> {
        self.require(found == expected, || format!("{what}: {found:?}, not {expected:?}"))
    }

    fn require(&self, holds: bool, what: impl FnOnce() -> String) -> Result<(), Violation> {
        let (shard, name, time) = (self.machine.shard(), self.name, self.time.0);
        require(holds, CHECKER, || format!("{}, in {name:?} of shard {shard} at {time}", what()))
    }
}

fn all_messages(
    machine: &StateMachine,
    engine: &dyn Engine,
    name: &Bytes,
) -> Result<Vec<Message>, Failure> {
    let mut all: Vec<Message> = Vec::new();
    loop {
        let from = all.last().map_or(0, |it| it.offset + 1);
        let page =
            machine.messages(engine, name, None, from, PageSize { messages: 50, bytes: 10_000 })?;
        if page.messages.is_empty() {
            return Ok(all);
        }
        all.extend(page.messages);
    }
}

#[expect(clippy::needless_pass_by_value, reason = "it is an argument of `map_err`")]
fn refused(failure: Failure) -> Violation {
    Violation::new(CHECKER, format!("a read failed: {failure}"))
}
