//! The queries on schedules.

use atoll_api::control_op::{ControlId, SavedSchedule, ScheduleRange};
use atoll_api::schedule::LISTED_BYTES_MAX;
use atoll_base::{Code, Failure};
use atoll_storage::ReadView;
use bytes::Bytes;

use super::index::{self, ScheduleIndex};
use super::state::{ScheduleState, message_for};
use crate::error::{MachineError, damaged};
use crate::keys::Scope;
use crate::overlay::Reads;
use crate::state_machine::StateMachine;
use crate::stop::Stop;
use crate::stream::messages::publish::{Amount, Encoded, check_extras, check_space, check_unread};
use crate::stream::records::lookup::Lookup;
use crate::stream::state::StreamState;
use crate::stream::table::StreamTable;

/// Why a schedule can't publish now.
#[derive(Debug)]
pub enum Obstacle {
    /// The stream has no room, so its other schedules wait too.
    Stream(Failure),
    /// The cause is this schedule's message.
    Message(Failure),
}

impl From<Obstacle> for Failure {
    fn from((Obstacle::Stream(failure) | Obstacle::Message(failure)): Obstacle) -> Self {
        failure
    }
}

impl StateMachine {
    /// Passes the schedules of a stream's index to `save`, and the errors of damaged ones.
    ///
    /// # Errors
    /// The first one of `save`.
    pub fn save_schedules<E>(
        &self,
        view: &dyn ReadView,
        stream: &Bytes,
        save: impl FnMut(Result<SavedSchedule, Failure>) -> Result<(), E>,
    ) -> Result<(), E> {
        let lookup = Lookup { scope: &self.scope, reads: &view, name: stream };
        index::saved(lookup, &[]).map(|it| it.map_err(Stop::into_failure)).try_for_each(save)
    }

    /// Returns a schedule that the rules of format 5 have left in memory.
    #[must_use]
    pub fn schedule(&self, id: &ControlId) -> Option<&ScheduleState> {
        self.streams.live(&id.stream).ok()?.controls.compat.get(&id.name)
    }

    /// Returns the index of a stream's schedules, if it has any.
    #[must_use]
    pub fn schedule_index(&self, stream: &[u8]) -> Option<&ScheduleIndex> {
        self.streams.live(stream).ok()?.controls.index.as_deref()
    }

    /// The cost of the schedules in all indexes of the shard.
    #[must_use]
    pub fn schedule_bytes(&self) -> u64 {
        let indexes = self.streams.streams.values().filter_map(|it| it.controls.index.as_ref());
        indexes.map(|it| it.totals.bytes).sum()
    }

    /// Reads a schedule, wherever it is.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist; `Damaged` when the engine fails.
    pub fn read_schedule(
        &self,
        view: &dyn ReadView,
        stream: &Bytes,
        name: &[u8],
    ) -> Result<Option<ScheduleState>, Failure> {
        let lookup = Lookup { scope: &self.scope, reads: &view, name: stream };
        self.streams.find_schedule(lookup, name).map_err(Stop::into_failure)
    }

    /// Passes a page of schedules to `add`, by name. Returns whether further ones follow.
    ///
    /// # Errors
    /// As [`StateMachine::read_schedule`].
    pub fn list_schedules(
        &self,
        view: &dyn ReadView,
        stream: &Bytes,
        range: &ScheduleRange,
        mut add: impl FnMut(Bytes, ScheduleState),
    ) -> Result<bool, Failure> {
        let controls = &self.streams.live(stream)?.controls;
        let lookup = Lookup { scope: &self.scope, reads: &view, name: stream };
        let in_index = controls.index.as_ref().map(|_| index::list(lookup, &range.after));
        let merged = controls.compat.merge_into(in_index.into_iter().flatten(), &range.after);
        let mut bytes = 0;
        for (count, found) in (0_u64..).zip(merged) {
            let (name, state) = found.map_err(|error| damaged(&error))?;
            bytes += state.cost();
            if bytes > LISTED_BYTES_MAX || range.limit == Some(count) {
                return Ok(true);
            }
            add(name, state);
        }
        Ok(false)
    }

    /// The names of up to `limit` schedules of a stream's index that need a step.
    ///
    /// # Errors
    /// `Damaged` when the engine fails.
    pub fn due_schedules(
        &self,
        view: &dyn ReadView,
        stream: &Bytes,
        now: u64,
        limit: usize,
    ) -> Result<Vec<Bytes>, Failure> {
        let Some(index) = self.schedule_index(stream) else { return Ok(Vec::new()) };
        let lookup = Lookup { scope: &self.scope, reads: &view, name: stream };
        index.due_names(lookup, now, limit).map_err(|error| damaged(&error))
    }

    /// Whether the stream would take the smallest message now.
    #[must_use]
    pub fn has_room_in(&self, stream: &Bytes) -> bool {
        self.streams.live(stream).is_ok_and(|it| self.check_room(stream, it, 1).is_ok())
    }

    fn check_room(&self, name: &Bytes, stream: &StreamState, bytes: u64) -> Result<(), Stop> {
        let added = Amount { messages: 1, bytes };
        check_space(name, stream, added)?;
        check_unread(name, stream, added, self.counters.rules)
    }

    /// Checks that the stream would take a message of the schedule now.
    ///
    /// # Errors
    /// Those of a publish.
    pub fn check_occurrence(
        &self,
        view: &dyn ReadView,
        stream: &Bytes,
        name: &Bytes,
        state: &ScheduleState,
    ) -> Result<(), Obstacle> {
        let found = self.streams.live(stream).map_err(Obstacle::Stream)?;
        state.check_intact(stream, name).map_err(Obstacle::Message)?;
        let message = message_for(name, &state.schedule, "2000-01-01T00:00:00+00:00");
        let stamp = self.streams.clock().latest;
        let bytes = Encoded::new(&message, stamp, stamp, found.allows_ttl()).bytes.len();
        let lookup = Lookup { scope: &self.scope, reads: &view, name: stream };
        match self.check_room(stream, found, bytes as u64).map_err(Stop::into_failure) {
            Err(failure) if failure.code == Code::TooLarge => Err(Obstacle::Message(failure)),
            Err(failure) => Err(Obstacle::Stream(failure)),
            Ok(()) => check_extras(found, [&message].into_iter(), lookup)
                .map_err(|stop| Obstacle::Message(stop.into_failure())),
        }
    }
}

impl StreamTable {
    /// Checks the indexes of schedules, and that they have all of the `stored` records.
    pub(crate) fn check_schedules(
        &self,
        scope: &Scope,
        reads: &impl Reads,
        stored: usize,
    ) -> Result<(), MachineError> {
        let mut wanted = 0;
        for (name, stream) in &self.streams {
            if let Some(index) = &stream.controls.index {
                wanted += index.check(Lookup { scope, reads, name })?;
            }
        }
        let what = format!("{wanted} records of schedules expected, {stored} stored");
        if wanted == stored { Ok(()) } else { Err(scope.inconsistent(what)) }
    }
}
