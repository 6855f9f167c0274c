//! What metrics and health checks read of a queue.

use atoll_api::consumer_control::WaitReason;
use atoll_api::{Retention, dead_letters_of, is_dead_letters};
use atoll_base::Timestamp;
use atoll_storage::Engine;
use bytes::Bytes;

use super::consumers::consumer::{Consumer, Open};
use super::consumers::delay::Now;
use super::jobs::read::{delays_from, redrive_target};
use super::records::lookup::Lookup;
use super::schedules::skips::Skips;
use super::state::StreamState;
use crate::metered::Meter;
use crate::overlay::HeadReads;
use crate::state_machine::StateMachine;

/// How far [`StateMachine::consumer_health`] looks past delayed messages.
const SEARCH_BYTES: u64 = 4 << 10;

/// A consumer that has messages to work on now.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingWork {
    /// Its name; empty for a work stream that has no consumer yet.
    pub consumer: Bytes,
    /// Distinguishes its stream from an earlier one with the same name.
    pub birth: u64,
    /// A number that changes when a message is acknowledged, is postponed or becomes a dead letter.
    pub finished: u64,
    /// Set if it has work only if [`StateMachine::find_due`] finds some from this offset on.
    pub unopened_from: Option<u64>,
}

/// How well a consumer keeps up.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ConsumerHealth {
    /// The messages that it has acknowledged since the replica was opened.
    pub acknowledged: u64,
    /// When the first of its messages that wait for a program became due.
    pub due_since: Option<Timestamp>,
    /// When a program has begun the oldest of the messages that it still has.
    pub held_since: Option<Timestamp>,
}

/// The result of a search for a message that is due.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DueSearch {
    /// Whether it has found one.
    pub is_found: bool,
    /// Where the next search begins; 0 after the end of the stream.
    pub resume: u64,
    /// The bytes that it has visited.
    pub bytes: u64,
}

impl StateMachine {
    /// Returns the consumers of a stream that should be making progress.
    #[must_use]
    pub fn pending_work(&self, name: &[u8], now: Timestamp) -> Vec<PendingWork> {
        let Ok(stream) = self.streams.live(name) else { return Vec::new() };
        let birth = stream.birth;

        let is_uncertain = |from: &u64| stream.delayed_until > now || *from < stream.skips_end();
        let is_queue = stream.options.retention == Retention::Work && !is_dead_letters(name);
        if is_queue && stream.consumers.is_empty() && stream.count() > 0 {
            let unopened_from = Some(stream.first).filter(is_uncertain);
            return vec![PendingWork { consumer: Bytes::new(), birth, finished: 0, unopened_from }];
        }
        let pending = stream.consumers.iter().filter(|(name, it)| has_work(stream, name, it, now));
        let describe = |(name, it): (&Bytes, &Consumer)| {
            let unfinished = it.open().len() as u64 + it.backlog.count();
            let settled = it.cursor.wrapping_sub(unfinished).wrapping_sub(it.lost);
            let finished = settled.wrapping_add(it.postponements);
            let unopened_from = (!has_open_work(it)).then_some(it.cursor).filter(is_uncertain);
            PendingWork { consumer: name.clone(), birth, finished, unopened_from }
        };
        pending.map(describe).collect()
    }

    /// Looks for a message that is due for a consumer from an offset on, in about `bytes_max` bytes
    /// and at least one message. One that can't be read counts as due.
    #[must_use]
    pub fn find_due(
        &self,
        engine: &dyn Engine,
        name: &Bytes,
        consumer: &Bytes,
        from: u64,
        now: Timestamp,
        bytes_max: u64,
    ) -> DueSearch {
        let Ok(stream) = self.streams.live(name) else { return DueSearch::default() };
        let view = engine.view();
        let heads = HeadReads(&*view);
        let meter = Meter::new(bytes_max);
        let reads = meter.on(&heads);
        let lookup = Lookup { scope: &self.scope, reads: &reads, name };
        for item in delays_from(lookup, from) {
            let (offset, delay) = item.unwrap_or_default();
            let target = redrive_target(stream, lookup, offset).unwrap_or_default();
            let is_found = target.is_none_or(|it| it == consumer)
                && delay.wait(Now { earliest: now, latest: now }).is_none();
            if is_found || meter.bytes() >= bytes_max {
                let resume = if is_found { offset } else { offset + 1 };
                return DueSearch { is_found, resume, bytes: meter.bytes() };
            }
        }
        DueSearch { bytes: meter.bytes(), ..DueSearch::default() }
    }

    /// Describes a consumer. The search for a due message among those that it has not reached is
    /// short, and begins at `unopened_from`. Messages that can't be read are left out.
    #[must_use]
    pub fn consumer_health(
        &self,
        engine: &dyn Engine,
        name: &Bytes,
        consumer: &Bytes,
        unopened_from: u64,
        now: Timestamp,
    ) -> ConsumerHealth {
        let Ok(stream) = self.streams.live(name) else { return ConsumerHealth::default() };
        let found = stream.consumers.get(consumer).filter(|it| it.pull.is_none());
        let Some(found) = found else { return ConsumerHealth::default() };
        let unopened = (found.cursor < stream.next).then(|| {
            self.find_due(
                engine,
                name,
                consumer,
                unopened_from.max(found.cursor),
                now,
                SEARCH_BYTES,
            )
        });
        let unopened = unopened.filter(|it| it.is_found).map(|it| it.resume);
        let view = engine.view();
        let lookup = Lookup { scope: &self.scope, reads: &HeadReads(&*view), name };
        let due_at = |offset| {
            let (_, delay) = delays_from(lookup, offset).next()?.ok()?;
            Some(Timestamp(delay.sent.0.saturating_add(delay.length_ms)))
        };
        let firsts = [found.first_waiting(), found.backlog.first_ready(), unopened];
        let overdue = found.backlog.first_overdue().map(|(due, _)| due);
        ConsumerHealth {
            acknowledged: found.acknowledged,
            due_since: firsts.into_iter().flatten().filter_map(due_at).chain(overdue).min(),
            held_since: found.open().values().filter_map(Open::started_at).min(),
        }
    }

    /// Returns the number of a stream's dead letters, and the time of the last one if there are any.
    #[must_use]
    pub fn dead_letter_summary(&self, name: &[u8]) -> (u64, Option<Timestamp>) {
        let letters = self.streams.streams.get(&dead_letters_of(name));
        let letters = letters.filter(|it| !it.is_deleted && it.count() > 0);
        letters.map_or((0, None), |it| (it.count(), it.newest))
    }

    /// Returns what the schedules of a stream have left out.
    #[must_use]
    pub fn schedule_skips(&self, name: &[u8]) -> Skips {
        self.streams.live(name).map(|it| it.skips.clone()).unwrap_or_default()
    }
}

fn has_work(stream: &StreamState, name: &[u8], consumer: &Consumer, now: Timestamp) -> bool {
    // Only a scan could tell whether a later message matches the filters of a pull consumer.
    if consumer.pull.is_some() {
        return false;
    }
    let held = consumer.held_count();
    let reason = stream.controls.consumers.get(name).and_then(|it| it.wait_reason(held, now));
    match reason {
        Some(WaitReason::Paused) => false,
        Some(WaitReason::RateLimit) => held > 0,
        _ => consumer.cursor < stream.next || has_open_work(consumer),
    }
}

fn has_open_work(consumer: &Consumer) -> bool {
    consumer.held_count() > 0 || consumer.backlog.has_ready() || consumer.has_deliverable_or_spent()
}
