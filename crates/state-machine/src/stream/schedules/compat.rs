//! Schedules by the rules of format 5. They are in memory, and each has a control and a timer of its own.
//!
//! In a shard with newer rules, such a schedule moves into the index when it next changes or advances.
//! A backup of any format saves its schedules in this form.

use std::collections::BTreeMap;

use atoll_api::control_op::{ControlKind, SavedControl};
use atoll_api::schedule::LISTED_BYTES_MAX;
use atoll_base::codec::DecodeError;
use bytes::Bytes;

use super::state::ScheduleState;
use crate::error::MachineError;
use crate::shares::User;

/// The limit on the cost of the schedules of one stream.
pub(super) const STREAM_BYTES_MAX: u64 = LISTED_BYTES_MAX;
/// The limit on the cost of the schedules of a shard.
pub(super) const SHARD_BYTES_MAX: u64 = 16 << 20;

type Listed = Result<(Bytes, ScheduleState), MachineError>;

/// The schedules of one stream, by name.
#[derive(Clone, Default, Debug)]
pub(crate) struct SchedulesInMemory(BTreeMap<Bytes, ScheduleState>);

impl SchedulesInMemory {
    pub(crate) fn get(&self, name: &[u8]) -> Option<&ScheduleState> {
        self.0.get(name)
    }

    pub(crate) fn names(&self) -> impl ExactSizeIterator<Item = &Bytes> {
        self.0.keys()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.values().map(|it| it.schedule.cost()).sum()
    }

    pub(crate) fn bytes_of(&self, user: &User) -> u64 {
        let own = self.0.values().filter(|it| it.owner.as_ref() == Some(user));
        own.map(|it| it.schedule.cost()).sum()
    }

    /// Adds a schedule from its record. So it keeps nothing of a log entry in memory, and equals that
    /// of a restarted replica.
    pub(crate) fn insert(&mut self, name: Bytes, record: &[u8]) -> Result<(), DecodeError> {
        self.0.insert(name, ScheduleState::decode(record)?);
        Ok(())
    }

    /// Returns whether there was a schedule with this name.
    pub(super) fn remove(&mut self, name: &[u8]) -> bool {
        self.0.remove(name).is_some()
    }

    /// Adds the schedules whose names follow `after` to those of an index, in the order of the names.
    pub(super) fn merge_into(
        &self,
        in_index: impl Iterator<Item = Listed>,
        after: &Bytes,
    ) -> impl Iterator<Item = Listed> {
        let mut in_memory = self.0.iter().filter(move |(name, _)| *name > after).peekable();
        let mut in_index = in_index.peekable();
        std::iter::from_fn(move || {
            let other = in_index.peek().and_then(|it| it.as_ref().ok());
            match in_memory.next_if(|it| other.is_none_or(|(name, _)| it.0 < name)) {
                Some((name, state)) => Some(Ok((name.clone(), state.clone()))),
                None => in_index.next(),
            }
        })
    }
}

/// Leaves out the owner of a schedule, so that a cluster with an earlier format can restore it.
/// An index is not saved, because a restore builds it again.
pub(crate) fn for_backup(mut saved: SavedControl) -> Option<SavedControl> {
    if saved.kind == ControlKind::Schedule
        && let Ok(state) = ScheduleState::decode(&saved.record)
    {
        saved.record = ScheduleState { owner: None, ..state }.encode().into();
    }
    Some(saved).filter(|it| it.kind != ControlKind::ScheduleIndex)
}
