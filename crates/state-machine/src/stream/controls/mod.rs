//! The controls of a stream: the pauses and limits of its consumers, and its schedules.
//!
//! Each control is a record of its own, so that limits can be set before a consumer's first worker
//! joins. A control that waits for a time has a timer on the leader, which
//! [`StreamEffect::ControlDue`] starts. The leader then proposes `Wake` or `AdvanceBatch`.
//!
//! The schedules of a stream share one control and one timer (see `schedules/`).
//!
//! - **STREAM-15** No message is assigned while its consumer is paused, or while that would exceed
//!   the limit of messages in progress.
//! - **STREAM-16** In no period do the programs of a consumer receive more messages than its rate
//!   allows.
//! - **STREAM-17** A silent worker keeps its part of a rate for only a few seconds beyond one
//!   period. Since format 6.

mod commands;
pub(crate) mod delivery_limits;
mod read;

#[cfg(doc)]
use crate::effect::StreamEffect;

use std::collections::BTreeMap;

use atoll_api::control_op::{ControlKind, SavedControl};
use atoll_base::codec::DecodeError;
use bytes::Bytes;

use self::delivery_limits::DeliveryLimits;
use super::consumers::consumer::Consumer;
use super::schedules::compat::SchedulesInMemory;
use super::schedules::index::ScheduleIndex;
use super::schedules::state::ScheduleState;
use crate::limits::ITEM_BYTES;
use crate::shares::User;

static NO_NAME: Bytes = Bytes::new();

/// The controls of one stream.
#[derive(Clone, Default, Debug)]
pub(super) struct Controls {
    /// Only those that are paused or have a limit.
    pub(super) consumers: BTreeMap<Bytes, DeliveryLimits>,
    /// Its schedules, if it has any.
    pub(super) index: Option<Box<ScheduleIndex>>,
    pub(super) compat: SchedulesInMemory,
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
        let schedules = self.compat.names().map(|name| (ControlKind::Schedule, name));
        let index = self.index.iter().map(|_| (ControlKind::ScheduleIndex, &NO_NAME));
        consumers.chain(schedules).chain(index)
    }

    /// About the bytes that they take in memory.
    pub(super) fn bytes(&self) -> u64 {
        let consumers = self.consumers.keys().map(|name| name.len() as u64 + ITEM_BYTES);
        consumers.sum::<u64>() + self.compat.bytes()
    }

    /// The cost of all its schedules.
    pub(super) fn schedule_bytes(&self) -> u64 {
        self.index.as_ref().map_or(0, |it| it.totals.bytes) + self.compat.bytes()
    }

    pub(super) fn schedule_bytes_of(&self, user: &User) -> u64 {
        let in_index = self.index.as_ref().and_then(|it| it.totals.bytes_by_user.get(user));
        in_index.copied().unwrap_or(0) + self.compat.bytes_of(user)
    }

    pub(super) fn record(&self, kind: ControlKind, name: &[u8]) -> Option<Vec<u8>> {
        match kind {
            ControlKind::Consumer => self.consumers.get(name).map(DeliveryLimits::encode),
            ControlKind::Schedule => self.compat.get(name).map(ScheduleState::encode),
            ControlKind::ScheduleIndex => self.index.as_deref().map(ScheduleIndex::encode),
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
            ControlKind::Schedule => self.compat.insert(name, &record)?,
            ControlKind::ScheduleIndex => {
                self.index = Some(Box::new(ScheduleIndex::decode(&record)?))
            }
        }
        Ok(())
    }
}
