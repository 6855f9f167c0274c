//! Counts the messages that a consumer has not reached. Only a message itself tells whether it is
//! delayed, or redriven for another consumer.
//!
//! One scan goes back from the end of the stream and serves all consumers. The messages that it has
//! no budget for count as waiting, so a due message is never missing from that count.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use atoll_api::{ConsumerInfo, StreamStatus};
use atoll_base::{Failure, injected_bug};
use atoll_storage::{Direction, Engine};
use bytes::Bytes;

use super::read::{delays_in, redrive_target};
use crate::error::MachineError;
use crate::metered::Meter;
use crate::overlay::HeadReads;
use crate::state_machine::StateMachine;
use crate::stream::consumers::delay::Now;
use crate::stream::records::lookup::Lookup;
use crate::stream::state::StreamState;

/// What the scan has found from an offset to the end of the stream.
#[derive(Default)]
struct Tail {
    from: u64,
    due: u64,
    delayed: u64,
    /// The messages that only one consumer gets, by its name. They are not among the others.
    redriven: BTreeMap<Bytes, u64>,
}

impl StateMachine {
    /// As [`StateMachine::stream_status`], with the counts that users see: a message that a consumer
    /// has not reached is waiting only if it is due and meant for that consumer. Reads about
    /// `bytes_max` bytes, and adds them to `visited`.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist.
    pub fn stream_status_at(
        &self,
        engine: &dyn Engine,
        name: &Bytes,
        now: Now,
        bytes_max: u64,
        visited: &mut u64,
    ) -> Result<StreamStatus, Failure> {
        let stream = self.streams.live(name)?;
        let mut status = self.stream_status(name)?;
        let has_delays =
            stream.delayed_until > now.earliest && !injected_bug!(DelayedCountedAsWaiting);
        let skips_end = stream.added.gaps_end.max(stream.added.redriven_end);
        let uncertain_end = if has_delays { stream.next } else { skips_end };
        let consumers = status.info.consumers.iter_mut();
        let mut uncertain = Vec::from_iter(consumers.filter(|it| it.cursor < uncertain_end));
        if uncertain.is_empty() {
            return Ok(status);
        }
        uncertain.sort_by_key(|it| Reverse(it.cursor));
        let view = engine.view();
        let heads = HeadReads(&*view);
        let meter = Meter::new(bytes_max);
        let reads = meter.on(&heads);
        let lookup = Lookup { scope: &self.scope, reads: &reads, name };
        // The messages from there on are all present, due and for everyone.
        let from = uncertain_end.min(stream.next);
        let mut tail = Tail { from, due: stream.next - from, ..Tail::default() };
        let mut may_read = true;
        for info in uncertain {
            // Damage must not hide the other counts. The messages that it covers count as waiting.
            may_read = may_read
                && tail.extend_to(info.cursor, stream, lookup, now, &meter).is_ok()
                && meter.check().is_ok();
            tail.correct(info, stream);
        }
        *visited += meter.bytes();
        Ok(status)
    }
}

impl Tail {
    /// Counts the messages back to `cursor`, or until the meter is over its limit.
    fn extend_to(
        &mut self,
        cursor: u64,
        stream: &StreamState,
        lookup: Lookup<'_>,
        now: Now,
        meter: &Meter,
    ) -> Result<(), MachineError> {
        for item in delays_in(lookup, cursor..self.from, Direction::Backward) {
            let (offset, delay) = item?;
            match redrive_target(stream, lookup, offset)? {
                Some(consumer) => *self.redriven.entry(consumer.clone()).or_default() += 1,
                None if delay.wait(now).is_some() => self.delayed += 1,
                None => self.due += 1,
            }
            self.from = offset;
            if meter.check().is_err() {
                return Ok(());
            }
        }
        self.from = cursor;
        Ok(())
    }

    /// Corrects an info in which all unopened messages are waiting. Its cursor is not in the tail.
    fn correct(&self, info: &mut ConsumerInfo, stream: &StreamState) {
        let Some(consumer) = stream.consumers.get(&info.name) else { return };
        let unopened = consumer.unopened_max(stream.next, stream.count());
        let redriven: u64 = self.redriven.values().sum();
        let found = self.due + self.delayed + redriven;
        let unread = (self.from - info.cursor).min(unopened.saturating_sub(found));
        let own = self.redriven.get(&info.name).copied().unwrap_or(0);
        info.waiting = info.waiting - unopened + unread + self.due + own;
        info.delayed += self.delayed;
    }
}
