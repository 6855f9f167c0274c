//! Counts the messages that a consumer has not reached. Only a message itself tells whether it is
//! delayed, or redriven for another consumer.
//!
//! So the leader reads each such message once, into an [`UnopenedIndex`] that serves all consumers.
//! The index is not replicated. It follows removals by [`StreamEffect::Edited`].
//!
//! [`StreamEffect::Edited`]: crate::StreamEffect::Edited

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use atoll_api::StreamStatus;
use atoll_base::{Failure, Timestamp, injected_bug};
use atoll_storage::Engine;
use bytes::Bytes;

use super::read::{delays_from, message_at};
use crate::effect::MessageEdit;
use crate::error::MachineError;
use crate::metered::{Meter, PAIR_BYTES};
use crate::overlay::HeadReads;
use crate::state_machine::StateMachine;
use crate::stream::consumers::delay::Now;
use crate::stream::messages::origin::redriven_for;
use crate::stream::records::lookup::Lookup;
use crate::stream::state::StreamState;

/// A set of the offsets of one block.
type Bits = u128;
const BLOCK_OFFSETS: u64 = Bits::BITS as u64;

/// What the counts of one stream need to know of its messages. It takes about one byte for each
/// message, and eight more for a delayed one.
#[derive(Default, Debug)]
pub struct UnopenedIndex {
    birth: u64,
    /// The offsets that were read.
    offsets: Range<u64>,
    /// The stream's next offset at the last update.
    next: u64,
    /// It has noted for which consumers messages were redriven.
    has_targets: bool,
    /// The last update has met damage.
    has_failed: bool,
    /// The blocks that have messages, by their first offsets.
    blocks: BTreeMap<u64, Block>,
}

#[derive(Default, Debug)]
struct Block {
    present: Bits,
    delayed: Bits,
    /// When each of `delayed` is due, in the order of their offsets.
    due_times: Vec<Timestamp>,
    /// The messages that were redriven for a consumer, with its name.
    redriven: Vec<(Bytes, Bits)>,
}

/// The messages from an offset to the end of the stream.
#[derive(Default)]
struct Tail<'a> {
    from: u64,
    due: u64,
    delayed: u64,
    /// The messages that only one consumer gets, by its name. They are not among the others.
    redriven: BTreeMap<&'a Bytes, u64>,
}

impl StreamState {
    /// Whether a message may be redriven for one consumer, and so not meant for another.
    fn has_redrive_targets(&self) -> bool {
        self.consumers.len() > 1 && self.redriven_end > self.first
    }

    /// The offsets that a consumer has yet to reach, and whose messages may be delayed, removed or
    /// redriven. The later messages are all present, due and for everyone.
    fn uncertain_offsets(&self, now: Now) -> Range<u64> {
        let has_delays =
            self.delayed_until > now.earliest && !injected_bug!(DelayedCountedAsWaiting);
        let redriven_end = if self.has_redrive_targets() { self.redriven_end } else { 0 };
        let skips_end = self.gaps_end.max(redriven_end);
        let end = if has_delays { self.next } else { skips_end.min(self.next) };
        let cursors = self.consumers.values().map(|it| it.cursor);
        cursors.min().unwrap_or(end)..end
    }
}

impl StateMachine {
    /// Whether the counts of a stream need an index.
    #[must_use]
    pub fn needs_unopened_index(&self, name: &Bytes, now: Now) -> bool {
        self.streams.live(name).is_ok_and(|it| !it.uncertain_offsets(now).is_empty())
    }

    /// Whether a stream has a consumer that is not one of JetStream.
    #[must_use]
    pub fn has_consumer_of_jobs(&self, name: &Bytes) -> bool {
        self.streams.live(name).is_ok_and(|it| it.consumers.values().any(|it| it.pull.is_none()))
    }

    /// Reads about `bytes_max` bytes of messages into `index`, and more for those that were published
    /// since its last update, so that publishers can't outrun it. Returns whether it is complete.
    pub fn update_unopened_index(
        &self,
        engine: &dyn Engine,
        name: &Bytes,
        index: &mut UnopenedIndex,
        now: Now,
        bytes_max: u64,
        visited: &mut u64,
    ) -> bool {
        let Ok(stream) = self.streams.live(name) else { return true };
        let wanted = stream.uncertain_offsets(now);
        index.begin_at(wanted.start, stream);
        let published = stream.next - std::mem::replace(&mut index.next, stream.next);
        let bytes_each = 2 * PAIR_BYTES + stream.bytes / stream.count().max(1);
        let meter = Meter::new(bytes_max.saturating_add(published.saturating_mul(bytes_each)));
        let view = engine.view();
        let heads = HeadReads(&*view);
        let lookup = Lookup { scope: &self.scope, reads: &meter.on(&heads), name };
        index.has_failed = index.read_to(wanted.end, stream, lookup, &meter).is_err();
        *visited += PAIR_BYTES + meter.bytes();
        index.has_failed || index.offsets.end >= wanted.end
    }

    /// As [`StateMachine::stream_status`], with the counts that users see: a message that a consumer
    /// has not reached is waiting only if it is due and meant for that consumer. `None` while the
    /// index is not complete.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist.
    pub fn stream_status_at(
        &self,
        name: &Bytes,
        index: Option<&UnopenedIndex>,
        now: Now,
    ) -> Result<Option<StreamStatus>, Failure> {
        let stream = self.streams.live(name)?;
        let wanted = stream.uncertain_offsets(now);
        let index = index.filter(|it| it.can_serve(wanted.start, stream));
        // Damage must not hide the other counts.
        if wanted.is_empty() || index.is_some_and(|it| it.has_failed) {
            return self.stream_status(name).map(Some);
        }
        let Some(index) = index.filter(|it| it.offsets.end >= wanted.end) else { return Ok(None) };
        let mut status = self.stream_status(name)?;
        let consumers = status.info.consumers.iter_mut();
        let mut uncertain = Vec::from_iter(consumers.filter(|it| it.cursor < wanted.end));
        uncertain.sort_by_key(|it| Reverse(it.cursor));
        let mut tail = Tail { from: wanted.end, due: stream.next - wanted.end, ..Tail::default() };
        for info in uncertain {
            let Some(consumer) = stream.consumers.get(&info.name) else { continue };
            tail.extend_to(info.cursor, index, stream, now);
            let own = tail.redriven.get(&info.name).copied().unwrap_or(0);
            let unopened = consumer.unopened_max(stream.next, stream.count());
            info.waiting = info.waiting - unopened + tail.due + own;
            info.delayed += tail.delayed;
        }
        Ok(Some(status))
    }
}

impl UnopenedIndex {
    /// Whether its last update has met damage. All unopened messages then count as waiting.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// What a count from it costs, as bytes that were read.
    #[must_use]
    pub fn count_cost(&self) -> u64 {
        self.blocks.len() as u64 * BLOCK_OFFSETS
    }

    /// Follows the change of a stored message.
    pub fn on_edited(&mut self, offset: u64, edit: MessageEdit) {
        let (first, bit) = place_of(offset);
        let Some(block) = self.blocks.get_mut(&first) else { return };
        if block.delayed & bit != 0 {
            block.due_times.remove((block.delayed & (bit - 1)).count_ones() as usize);
            block.delayed &= !bit;
        }
        if edit == MessageEdit::Removed && !injected_bug!(RemovedJobCounted) {
            block.present &= !bit;
        }
        if block.present == 0 {
            self.blocks.remove(&first);
        }
    }

    /// Whether it describes this stream from the offset `start` on, as far as it has read.
    fn can_serve(&self, start: u64, stream: &StreamState) -> bool {
        self.birth == stream.birth
            && (self.has_targets || !stream.has_redrive_targets())
            && (1..=start).contains(&self.offsets.start)
    }

    /// Drops the messages before `start`, or all if the stream or its consumers are different now.
    fn begin_at(&mut self, start: u64, stream: &StreamState) {
        if !self.can_serve(start, stream) {
            let (birth, next, has_targets) =
                (stream.birth, stream.next, stream.has_redrive_targets());
            *self = Self { birth, next, has_targets, ..Self::default() };
        }
        self.offsets = start..self.offsets.end.max(start);
        while let Some(block) = self.blocks.first_entry()
            && *block.key() < place_of(start).0
        {
            block.remove();
        }
    }

    /// Reads the messages up to `end`, or until the meter is over its limit.
    fn read_to(
        &mut self,
        end: u64,
        stream: &StreamState,
        lookup: Lookup<'_>,
        meter: &Meter,
    ) -> Result<(), MachineError> {
        if self.offsets.end >= end {
            return Ok(());
        }
        for item in delays_from(lookup, self.offsets.end) {
            let (offset, delay) = item?;
            let may_be_redriven = self.has_targets && offset < stream.redriven_end;
            let message = may_be_redriven.then(|| message_at(lookup, offset)).transpose()?;
            let target = message.as_ref().and_then(|it| redriven_for(&it.headers));
            let (first, bit) = place_of(offset);
            self.blocks.entry(first).or_default().add(bit, delay.due(), target);
            self.offsets.end = offset + 1;
            if self.offsets.end >= end || meter.check().is_err() {
                return Ok(());
            }
        }
        self.offsets.end = end;
        Ok(())
    }
}

impl Block {
    /// Adds a message after all that it has.
    fn add(&mut self, bit: Bits, due: Option<Timestamp>, target: Option<&Bytes>) {
        self.present |= bit;
        if let Some(due) = due {
            self.delayed |= bit;
            self.due_times.push(due);
        }
        let Some(target) = target else { return };
        match self.redriven.iter_mut().find(|(name, _)| name == target) {
            Some((_, bits)) => *bits |= bit,
            // A copy, because the name shares its buffer with the message.
            None => self.redriven.push((Bytes::copy_from_slice(target), bit)),
        }
    }

    /// How many of the messages `among` are not due at `now`.
    fn count_delayed(&self, among: Bits, now: Now) -> u64 {
        let not_due = self.due_times.iter().map(|due| *due > now.earliest);
        if self.delayed & !among == 0 {
            return not_due.filter(|it| *it).count() as u64;
        }
        let bits = (0..Bits::BITS).map(|it| 1 << it).filter(|bit| self.delayed & bit != 0);
        bits.zip(not_due).filter(|(bit, is_not_due)| among & bit != 0 && *is_not_due).count() as u64
    }
}

impl<'a> Tail<'a> {
    /// Counts the messages back to `cursor`.
    fn extend_to(&mut self, cursor: u64, index: &'a UnopenedIndex, stream: &StreamState, now: Now) {
        for (&first, block) in index.blocks.range(place_of(cursor).0..self.from) {
            let mut left = block.present & bits_from(cursor, first) & !bits_from(self.from, first);
            let targets = block.redriven.iter();
            for (name, bits) in targets.filter(|(name, _)| stream.consumers.contains_key(name)) {
                *self.redriven.entry(name).or_default() += u64::from((left & bits).count_ones());
                left &= !bits;
            }
            let delayed = block.count_delayed(left, now);
            self.delayed += delayed;
            self.due += u64::from(left.count_ones()) - delayed;
        }
        self.from = cursor;
    }
}

/// The first offset of the block of `offset`, and its bit there.
fn place_of(offset: u64) -> (u64, Bits) {
    (offset - offset % BLOCK_OFFSETS, 1 << (offset % BLOCK_OFFSETS))
}

/// The bits of the offsets from `offset` on, in the block that begins at `first`.
fn bits_from(offset: u64, first: u64) -> Bits {
    Bits::MAX.unbounded_shl(offset.saturating_sub(first).min(BLOCK_OFFSETS) as u32)
}
