//! Opens the messages at a consumer's cursor, and assigns messages to its workers (STREAM-6).

use atoll_api::{Token, Worker};
use atoll_base::{Feature, Timestamp};
use bytes::Bytes;

use super::{Consumer, Member, State};
use crate::counters::FormatRules;
use crate::error::MachineError;
use crate::knobs;
use crate::step::Step;
use crate::stream::consumers::delay::Delay;

/// A message that is passed counts once against the entry's budget, and once more for each so many
/// bytes that were read.
const PASSED_BYTES: u64 = 32 << 10;

/// What a consumer finds at its cursor.
pub(in crate::stream) enum Taken {
    /// A message with its [`order_key`](super::order_key).
    Message(Bytes, Delay),
    /// Nothing for it before this offset.
    SkipTo(u64),
}

/// A new assignment of a message to a worker.
#[derive(Clone, Copy, Debug)]
pub(in crate::stream) struct Given {
    pub(in crate::stream) offset: u64,
    pub(in crate::stream) token: Token,
    pub(in crate::stream) worker: Worker,
    /// Whether its hold begins now.
    pub(in crate::stream) is_started: bool,
    pub(in crate::stream) hold_ms: u64,
}

impl Consumer {
    /// Assigns deliverable messages to free workers, and then those that wait at busy workers.
    /// `end` is the next offset of the stream `name`, and `take` reads the message at an offset.
    /// `passed` counts the messages that the entry has opened without a delivery, up to
    /// [`knobs::passed_per_entry`]. `allowance` is how many more messages the workers may have. If
    /// it is negative, busy workers lose messages that they have not started.
    pub(in crate::stream) fn deliver(
        &mut self,
        name: &Bytes,
        end: u64,
        passed: &mut usize,
        mut allowance: i64,
        step: &mut Step<'_, '_>,
        mut take: impl FnMut(u64, &Step<'_, '_>) -> Result<Taken, MachineError>,
    ) -> Result<Vec<Given>, MachineError> {
        let (mut given, rules) = (Vec::new(), step.counters.rules);
        self.shorten_keys(rules);
        let has_limits = allowance < i64::MAX;
        // The messages from the cursor on were not due before this time.
        let mut unopened_since = Timestamp(0);
        while allowance < 0 && self.take_from_busy_worker(&mut allowance) {}
        // Pick the worker with the fewest messages; on a tie, the one that joined first.
        while let Some((_, place)) = self.free.first().copied() {
            if allowance <= 0 && !self.take_from_busy_worker(&mut allowance) {
                break;
            }
            // Under a backlog, later messages would otherwise overtake those at a busy worker for good.
            if rules.has(Feature::WorkerOptions) && self.deliverable.is_empty() {
                self.take_from_busy_worker(&mut allowance);
            }
            if let Some(offset) = self.next_to_recall(self.next_deliverable(name, step), rules) {
                let message = self.backlog.take(name, offset, step)?;
                self.hold_in_memory(message);
                if step.is_being_cancelled(name, offset) {
                    continue;
                }
            }
            let Some(offset) = self.next_deliverable(name, step) else {
                let overdue = self.next_overdue(rules);
                if let Some((due, offset)) = overdue
                    && (self.cursor >= end || due < unopened_since)
                {
                    let message = self.backlog.take(name, offset, step)?;
                    self.hold_in_memory(message);
                    continue;
                }
                if !self.can_take(end, rules) {
                    if !self.take_from_busy_worker(&mut allowance) {
                        break;
                    }
                    continue;
                }
                let cost_before = step.overlay.cost();
                match take(self.cursor, step)? {
                    Taken::SkipTo(next) => self.cursor = next,
                    Taken::Message(_, delay)
                        if overdue.is_some_and(|(due, _)| due < delay.sent) =>
                    {
                        unopened_since = delay.sent;
                        continue;
                    }
                    Taken::Message(key, delay) => self.open_next(name, key, delay, step)?,
                }
                if rules.has(Feature::BoundedAssignment)
                    && self.next_deliverable(name, step).is_none()
                {
                    *passed += 1 + ((step.overlay.cost() - cost_before) / PASSED_BYTES) as usize;
                    if *passed >= knobs::passed_per_entry() {
                        break;
                    }
                }
                continue;
            };
            allowance -= 1;
            step.counters.fence += 1;
            let place = if has_limits { self.free_in_turn(name, offset) } else { place };
            let token = Token(step.counters.fence);
            self.set(offset, State::Held { token, place });
            let Member { worker, progress, .. } = self.members[&place];
            let is_started = token <= progress.started;
            if is_started && rules.has(Feature::WorkerOptions) {
                self.note_start(offset, step.clock);
            }
            let hold_ms = self.hold_of(worker);
            given.push(Given { offset, token, worker, is_started, hold_ms });
        }
        Ok(given)
    }

    fn next_deliverable(&self, name: &Bytes, step: &Step<'_, '_>) -> Option<u64> {
        self.deliverable.iter().copied().find(|offset| !step.is_being_cancelled(name, *offset))
    }

    /// One of the free workers with the fewest messages, by turns. Otherwise all partitions would
    /// give their small shares of a limit to the same worker.
    fn free_in_turn(&self, stream: &[u8], offset: u64) -> u64 {
        // The name of a partition ends with its number. A failed message goes to the next worker.
        let failures = self.open.get(&offset).map_or(0, |it| it.failures);
        let turn =
            offset.wrapping_add(failures).wrapping_add(stream.last().map_or(0, |it| (*it).into()));
        let fewest = self.free.first().map_or(0, |(held, _)| *held);
        let mut tied = self.free.range((fewest, 0)..=(fewest, u64::MAX));
        let at = turn % tied.clone().count().max(1) as u64;
        tied.nth(at as usize).map_or(0, |(_, place)| *place)
    }

    /// Makes the oldest message that waits at a busy worker ready. Returns whether there was one.
    fn take_from_busy_worker(&mut self, allowance: &mut i64) -> bool {
        let Some(&offset) = self.waiting_at_busy.first() else { return false };
        atoll_base::cov_mark!("a message went from a busy worker to an idle one");
        self.set(offset, State::Ready);
        *allowance = allowance.saturating_add(1);
        true
    }

    /// Whether a message in memory waits only for a worker, or for room among the dead letters.
    pub(in crate::stream) fn has_deliverable_or_spent(&self) -> bool {
        !self.deliverable.is_empty() || !self.spent.is_empty()
    }

    /// The deliverable messages, if a worker is free to take one.
    pub(in crate::stream) fn assignable(&self) -> impl Iterator<Item = u64> {
        self.deliverable.iter().copied().take_while(|_| !self.free.is_empty())
    }

    /// Whether a worker is free and a further message can be brought into memory, so that
    /// [`Consumer::deliver`] has more to do.
    pub(in crate::stream) fn wants_more(&self, end: u64, rules: FormatRules) -> bool {
        !self.free.is_empty()
            && (self.can_take(end, rules)
                || self.next_to_recall(self.deliverable.first().copied(), rules).is_some()
                || self.next_overdue(rules).is_some())
    }

    /// Opens the message at the cursor.
    pub(in crate::stream) fn open_next(
        &mut self,
        name: &Bytes,
        key: Bytes,
        delay: Delay,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let offset = self.cursor;
        self.cursor += 1;
        if !step.counters.rules.has(Feature::DeferredMessages) {
            self.open_in_memory(offset, key, delay, step);
            return Ok(());
        }
        self.open_or_defer(name, offset, key, delay, step)
    }

    /// The deferred message that is the next one to deliver, if there is room for it.
    fn next_to_recall(&self, in_memory: Option<u64>, rules: FormatRules) -> Option<u64> {
        let offset = self.backlog.first_ready().filter(|_| self.has_room(rules))?;
        in_memory.is_none_or(|first| offset < first).then_some(offset)
    }

    /// The due time and the offset of the deferred message that was due first, if there is room for it.
    fn next_overdue(&self, rules: FormatRules) -> Option<(Timestamp, u64)> {
        self.backlog.first_overdue().filter(|_| self.has_room(rules))
    }

    /// Whether the message at the cursor may be opened, in a stream that ends before `end`.
    fn can_take(&self, end: u64, rules: FormatRules) -> bool {
        self.cursor < end && self.has_room(rules) && !self.is_full_of_waits(rules)
    }

    /// Whether another message may be in progress.
    pub(super) fn has_room(&self, rules: FormatRules) -> bool {
        self.open.len() < knobs::open_window() + self.delayed.len() + self.blocked(rules)
    }
}
