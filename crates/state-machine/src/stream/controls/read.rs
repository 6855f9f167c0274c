//! The queries on controls.

use atoll_api::consumer_control::ConsumerControl;
use atoll_api::control_op::{ControlId, SavedControl, StreamControls};
use atoll_base::{Failure, Timestamp};
use bytes::Bytes;

use super::delivery_limits::{DeliveryLimits, NEVER};
use crate::state_machine::StateMachine;
use crate::stream::consumers::consumer::Consumer;
use crate::stream::schedules::compat::for_backup;

impl StateMachine {
    /// Returns the controls of a stream's consumers, and the number of its schedules. With `only`,
    /// returns the consumer of that name, even if it has none.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist.
    pub fn controls(
        &self,
        stream: &Bytes,
        only: Option<&Bytes>,
        now: Timestamp,
    ) -> Result<StreamControls, Failure> {
        let stream = self.streams.live(stream)?;
        let is_wanted = |name: &Bytes| only.is_none_or(|only| only == name);
        let mut all = StreamControls::default();
        for (name, limits) in stream.controls.consumers.iter().filter(|it| is_wanted(it.0)) {
            all.consumers.push(describe(name, limits, stream.consumers.get(name), now));
        }
        if let Some((name, found)) = only.and_then(|it| stream.consumers.get_key_value(it))
            && all.consumers.is_empty()
        {
            all.consumers.push(describe(name, &DeliveryLimits::default(), Some(found), now));
        }
        let in_index = stream.controls.index.as_ref().map_or(0, |it| it.totals.count);
        all.schedule_count = stream.controls.compat.names().len() as u64 + in_index;
        Ok(all)
    }

    /// Returns the names of a stream's paused consumers, in order.
    #[must_use]
    pub fn paused_consumers(&self, stream: &Bytes) -> Vec<Bytes> {
        let all = self.streams.live(stream).into_iter().flat_map(|it| &it.controls.consumers);
        all.filter(|(_, it)| it.pause.is_some()).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the controls of a stream that are in memory, for a backup.
    #[must_use]
    pub fn saved_controls(&self, stream: &Bytes) -> Vec<SavedControl> {
        self.streams
            .live(stream)
            .map_or(Vec::new(), |it| it.controls.records().filter_map(for_backup).collect())
    }

    /// When the leader must propose `Wake` for a consumer.
    #[must_use]
    pub fn next_wake(&self, id: &ControlId, now: Timestamp) -> Option<Timestamp> {
        let stream = self.streams.live(&id.stream).ok()?;
        let limits = stream.controls.consumers.get(&id.name)?;
        let with_rate = stream.consumers.get(&id.name).filter(|_| limits.rate.is_some());
        let lapse = with_rate.and_then(|it| it.next_lapse(now));
        limits.next_due(now).into_iter().chain(lapse).min()
    }

    /// The next due time of a consumer that has retries. A `Wake` at that time keeps a short backoff
    /// short, since the cleanup alone may come a second late.
    #[must_use]
    pub fn next_retry(&self, id: &ControlId) -> Option<Timestamp> {
        let consumer = self.streams.live(&id.stream).ok()?.consumers.get(&id.name)?;
        consumer.next_due().filter(|_| consumer.backlog.retrying() > 0)
    }
}

fn describe(
    name: &Bytes,
    limits: &DeliveryLimits,
    consumer: Option<&Consumer>,
    now: Timestamp,
) -> ConsumerControl {
    let mut control = ConsumerControl::default();
    control.name = name.clone();
    control.exists = consumer.is_some();
    control.is_paused = limits.pause.is_some();
    control.paused_until_ms = limits.pause.filter(|end| *end != NEVER).map(|end| end.0);
    control.in_progress_max = limits.in_progress_max;
    control.rate = limits.rate;
    control.wait_reason = limits.wait_reason(consumer.map_or(0, Consumer::held_count), now);
    control
}
