//! The *controls* of a stream: the pauses and limits of its consumers, and its schedules. Since
//! format 5. The bytes are described in `docs/formats/commands.md`.

use std::collections::BTreeSet;

use atoll_base::codec;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use bytes::Bytes;

use crate::consumer_control::{ConsumerControl, ConsumerLimits};
use crate::expiry::Expiry;
use crate::schedule::{Occurrence, Schedule, ScheduleStatus};
use crate::unused_times::UnusedTimes;

/// A command on one consumer or schedule. The consumer need not exist.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ControlOp {
    /// Stops the consumer's deliveries, until this time or until `Resume`.
    Pause(Option<Expiry>),
    /// Ends the consumer's pause.
    Resume,
    /// Changes the consumer's limits.
    Limit(ConsumerLimits),
    /// Ends the consumer's pause if its time has come, and delivers what its rate allows by now.
    /// Proposed by the leader only.
    Wake,
    /// Creates or changes the schedule. Nothing happens if it is the same.
    SetSchedule(Box<Schedule>),
    /// Deletes the schedule.
    DeleteSchedule,
    /// Publishes or skips occurrences of the schedule. Proposed by the leader only.
    Advance(Box<Advance>),
    /// Stops the schedule until `ResumeSchedule`. This and the following ones need format 6.
    PauseSchedule,
    /// Continues a paused schedule from the present.
    ResumeSchedule,
    /// Publishes the schedule's message once, apart from its times.
    RunSchedule,
    /// Advances schedules of the stream's index. It has no name. Proposed by the leader only.
    AdvanceBatch(Box<AdvanceBatch>),
}

/// The steps of several schedules of one stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AdvanceBatch {
    /// The time by which the leader has planned them, milliseconds since 1970.
    pub now: u64,
    /// How long due schedules have waited only for other schedules (SCHEDULE-3).
    pub queued_ms: u64,
    /// They are applied in order, until the stream refuses a message.
    pub steps: Vec<ScheduleStep>,
}

/// The step of one schedule in a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScheduleStep {
    /// The schedule.
    pub name: Bytes,
    /// It may publish and skip nothing.
    pub advance: Advance,
    /// When the leader looks at the schedule again, milliseconds since 1970.
    pub due: u64,
    /// Whether it can't publish although the stream has room.
    pub is_blocked: bool,
}

/// A step of a schedule. The leader works out the times, because the builds of replicas may have
/// different rules for a time zone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Advance {
    /// The command is refused unless the schedule is at this version (SCHEDULE-1).
    pub version: u64,
    /// The occurrence to publish.
    pub occurrence: Option<Occurrence>,
    /// How many earlier ones are left out.
    pub missed: u64,
    /// The times that are left after this step.
    pub unused: UnusedTimes,
}

/// Whether a control belongs to a consumer or is a schedule. Each kind has its own names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ControlKind {
    /// The pause and the limits of a consumer.
    Consumer,
    /// A schedule that is in memory, as all are before format 6.
    Schedule,
    /// All schedules of the stream that are in the engine only. Its name is empty.
    ScheduleIndex,
}

/// Names one control of a shard.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ControlId {
    /// Its stream.
    pub stream: Bytes,
    /// What it is.
    pub kind: ControlKind,
    /// The name of the consumer or schedule.
    pub name: Bytes,
}

impl ControlId {
    /// Copies the names, or they would keep their log entry in memory.
    #[must_use]
    pub fn new(stream: &[u8], kind: ControlKind, name: &[u8]) -> Self {
        Self { stream: Bytes::copy_from_slice(stream), kind, name: Bytes::copy_from_slice(name) }
    }

    /// Names the index of a stream's schedules.
    #[must_use]
    pub fn of_index(stream: &[u8]) -> Self {
        Self::new(stream, ControlKind::ScheduleIndex, &[])
    }
}

/// A control in a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SavedControl {
    /// What it is.
    pub kind: ControlKind,
    /// The name of the consumer or schedule.
    pub name: Bytes,
    /// Its record in the shard.
    pub record: Bytes,
}

/// A schedule in a backup. Since format 6.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SavedSchedule {
    /// Its name.
    pub name: Bytes,
    /// Its record as in format 5.
    pub record: Bytes,
    /// Whether it is paused.
    pub is_paused: bool,
}

impl SavedSchedule {
    /// Bytes that it counts against limits of responses.
    #[must_use]
    pub fn cost(&self) -> u64 {
        (self.name.len() + self.record.len() + 256) as u64
    }
}

/// Which schedules a query for controls lists.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ScheduleRange {
    /// Those after this name; empty for the first ones.
    pub after: Bytes,
    /// The most schedules; `None` for as many as a response holds.
    pub limit: Option<u64>,
}

/// The pauses, limits and schedules of a stream.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct StreamControls {
    /// The consumers that are paused or have limits, by name.
    pub consumers: Vec<ConsumerControl>,
    /// The first schedules, by name: up to 2 MiB of each partition, where each schedule counts its
    /// message and 1 KiB.
    pub schedules: Vec<ScheduleStatus>,
    /// Whether further schedules follow the listed ones.
    pub has_more_schedules: bool,
    /// The number of all schedules of the stream.
    pub schedule_count: u64,
}

impl ControlOp {
    pub(crate) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Pause(None) => _ = w.u8(1),
            Self::Pause(Some(until)) => until.encode(w.u8(2)),
            Self::Resume => _ = w.u8(3),
            Self::Limit(limits) => limits.encode(w.u8(4)),
            Self::Wake => _ = w.u8(5),
            Self::SetSchedule(schedule) => schedule.encode(w.u8(6)),
            Self::DeleteSchedule => _ = w.u8(7),
            Self::Advance(advance) => advance.encode(w.u8(8)),
            Self::PauseSchedule => _ = w.u8(17),
            Self::ResumeSchedule => _ = w.u8(18),
            Self::RunSchedule => _ = w.u8(19),
            Self::AdvanceBatch(batch) => batch.encode(w.u8(20)),
        }
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match r.u8("control command")? {
            1 => Self::Pause(None),
            2 => Self::Pause(Some(Expiry::decode(r)?)),
            3 => Self::Resume,
            4 => Self::Limit(ConsumerLimits::decode(r)?),
            5 => Self::Wake,
            6 => Self::SetSchedule(Box::new(Schedule::decode(r)?)),
            7 => Self::DeleteSchedule,
            8 => Self::Advance(r.field("advance")?),
            17 => Self::PauseSchedule,
            18 => Self::ResumeSchedule,
            19 => Self::RunSchedule,
            20 => Self::AdvanceBatch(r.field("batch")?),
            other => return Err(unknown("control command", other)),
        })
    }
}

impl StreamControls {
    /// Combines those of all partitions of a stream.
    #[doc(hidden)]
    #[must_use]
    pub fn sum(partitions: Vec<Self>) -> Self {
        let names = partitions.iter().flat_map(|it| &it.consumers).map(|it| &it.name);
        let sum_of = |name: &Bytes| {
            let parts = partitions.iter().map(|partition| {
                let found = partition.consumers.iter().find(|it| it.name == name).cloned();
                found
                    .unwrap_or_else(|| ConsumerControl { name: name.clone(), ..Default::default() })
            });
            parts.reduce(|mut sum, part| {
                sum.add(&part);
                sum
            })
        };
        let consumers = BTreeSet::from_iter(names).into_iter().filter_map(sum_of).collect();
        let schedule_count = partitions.iter().map(|it| it.schedule_count).sum();
        // The list is complete only up to the first name at which a partition has stopped.
        let incomplete = partitions.iter().filter(|it| it.has_more_schedules);
        let end = incomplete.filter_map(|it| it.schedules.last()).map(|it| &it.name).min().cloned();
        let mut schedules: Vec<_> = partitions.into_iter().flat_map(|it| it.schedules).collect();
        schedules.sort_by(|a, b| a.name.cmp(&b.name));
        schedules.retain(|it| end.as_ref().is_none_or(|end| it.name <= *end));
        Self { consumers, schedules, has_more_schedules: end.is_some(), schedule_count }
    }

    /// Appends the fields of format 5. Released clients accept no others.
    #[doc(hidden)]
    pub fn encode(&self, w: &mut Writer) {
        w.field(&self.consumers).field(&self.schedules);
    }

    #[doc(hidden)]
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let consumers = r.field("consumers")?;
        let schedules: Vec<ScheduleStatus> = r.field("schedules")?;
        let schedule_count = schedules.len() as u64;
        Ok(Self { consumers, schedules, has_more_schedules: false, schedule_count })
    }

    /// Bytes that it counts against limits of responses.
    #[doc(hidden)]
    #[must_use]
    pub fn cost(&self) -> u64 {
        let consumers = self.consumers.iter().map(|it| it.name.len() as u64 + 64);
        let schedules = self.schedules.iter().map(|it| it.schedule.cost());
        consumers.chain(schedules).sum()
    }
}

codec!(handwritten ControlOp, UnusedTimes);
codec! { struct Advance { version, occurrence, missed, unused } }
codec! { enum ControlKind { 0 => Consumer, 1 => Schedule, 2 => ScheduleIndex } }
codec! { struct SavedControl { kind, name, record } }
codec! { struct SavedSchedule { name, record, is_paused } }
codec! { struct AdvanceBatch { now, queued_ms, steps } }
codec! { struct ScheduleStep { name, advance, due, is_blocked } }

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_controls() {
        atoll_fuzz::check(|bytes| ControlOp::decode(&mut Reader::new(bytes)));
        atoll_fuzz::check(|bytes| SavedControl::decode(&mut Reader::new(bytes)));
        atoll_fuzz::check(|bytes| StreamControls::decode(&mut Reader::new(bytes)));
    }
}
