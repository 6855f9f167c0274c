//! The controls of a stream: the pauses and limits of its consumers, and its schedules.
//!
//! Each control is a record of its own, so that limits can be set before a consumer's first worker
//! joins. A control that waits for a time has a timer on the leader, which
//! [`StreamEffect::ControlDue`] starts. The leader then proposes `Wake` or `Advance`.
//!
//! - **STREAM-15** No message is assigned while its consumer is paused, or while that would exceed
//!   the limit of messages in progress.
//! - **STREAM-16** In no period do the programs of a consumer receive more messages than its rate
//!   allows.
//! - **STREAM-17** By the rules of format 6, a silent worker keeps its part of a rate for only a
//!   few seconds beyond one period.
//! - **SCHEDULE-1** A schedule publishes at most one message for a time. The message is appended in
//!   the entry that marks the time as used.
//! - **SCHEDULE-2** An occurrence is left out only by the schedule's `missed` or `overlap`.

mod commands;
pub(crate) mod delivery_limits;
mod read;
pub(crate) mod schedule;

use std::collections::BTreeMap;

use atoll_api::control_op::{ControlKind, SavedControl};
use atoll_base::codec::DecodeError;
use bytes::Bytes;

use self::delivery_limits::DeliveryLimits;
use self::schedule::ScheduleState;
use super::consumers::consumer::Consumer;
#[cfg(doc)]
use crate::effect::StreamEffect;
use crate::limits::ITEM_BYTES;

/// The controls of one stream.
#[derive(Clone, Default, Debug)]
pub(super) struct Controls {
    /// Only those that are paused or have a limit.
    pub(super) consumers: BTreeMap<Bytes, DeliveryLimits>,
    pub(super) schedules: BTreeMap<Bytes, ScheduleState>,
}

impl Controls {
    /// Whether the consumer's pause or limits allow no further delivery.
    pub(super) fn holds_back(&self, name: &[u8], consumer: &Consumer) -> bool {
        self.consumers.get(name).is_some_and(|it| it.allowance(consumer.held_count()) <= 0)
    }

    /// Whether the consumer's workers have more messages than its pause or limits allow.
    pub(super) fn is_over_limit(&self, name: &[u8], consumer: &Consumer) -> bool {
        self.consumers.get(name).is_some_and(|it| it.allowance(consumer.held_count()) < 0)
    }

    pub(super) fn is_paused(&self, consumer: &[u8]) -> bool {
        self.consumers.get(consumer).is_some_and(|it| it.pause.is_some())
    }

    pub(super) fn names(&self) -> impl Iterator<Item = (ControlKind, &Bytes)> {
        let consumers = self.consumers.keys().map(|name| (ControlKind::Consumer, name));
        consumers.chain(self.schedules.keys().map(|name| (ControlKind::Schedule, name)))
    }

    /// About the bytes that they take in memory.
    pub(super) fn bytes(&self) -> u64 {
        let consumers = self.consumers.keys().map(|name| name.len() as u64 + ITEM_BYTES);
        consumers.sum::<u64>() + self.schedule_bytes()
    }

    fn schedule_bytes(&self) -> u64 {
        self.schedules.values().map(|it| it.schedule.cost()).sum()
    }

    pub(super) fn record(&self, kind: ControlKind, name: &[u8]) -> Option<Vec<u8>> {
        match kind {
            ControlKind::Consumer => self.consumers.get(name).map(DeliveryLimits::encode),
            ControlKind::Schedule => self.schedules.get(name).map(ScheduleState::encode),
        }
    }

    pub(super) fn records(&self) -> impl Iterator<Item = SavedControl> {
        self.names().filter_map(|(kind, name)| {
            Some(SavedControl { kind, name: name.clone(), record: self.record(kind, name)?.into() })
        })
    }

    pub(super) fn load(&mut self, saved: SavedControl) -> Result<(), DecodeError> {
        let SavedControl { kind, name, record } = saved;
        match kind {
            ControlKind::Consumer => {
                _ = self.consumers.insert(name, DeliveryLimits::decode(record)?)
            }
            ControlKind::Schedule => {
                _ = self.schedules.insert(name, ScheduleState::decode(&record)?)
            }
        }
        Ok(())
    }
}

/// Leaves out the owner of a schedule, so that a cluster with an earlier format can restore it.
pub(super) fn for_backup(mut saved: SavedControl) -> SavedControl {
    if saved.kind == ControlKind::Schedule
        && let Ok(state) = ScheduleState::decode(&saved.record)
    {
        saved.record = ScheduleState { owner: None, ..state }.encode().into();
    }
    saved
}
