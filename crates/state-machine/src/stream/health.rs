//! What metrics and health checks read of a queue. Nothing here reads the engine.

use atoll_api::consumer_control::WaitReason;
use atoll_api::{Retention, dead_letters_of, is_dead_letters};
use atoll_base::Timestamp;
use bytes::Bytes;

use super::consumers::consumer::Consumer;
use super::skips::Skips;
use super::state::StreamState;
use crate::state_machine::StateMachine;

/// A consumer that has messages to work on now.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingWork {
    /// Its name; empty for a work stream that has no consumer yet.
    pub consumer: Bytes,
    /// Distinguishes its stream from an earlier one with the same name.
    pub birth: u64,
    /// A number that changes when a message is acknowledged or becomes a dead letter.
    pub finished: u64,
}

impl StateMachine {
    /// Returns the consumers of a stream that should be making progress.
    #[must_use]
    pub fn pending_work(&self, name: &[u8], now: Timestamp) -> Vec<PendingWork> {
        let Ok(stream) = self.streams.live(name) else { return Vec::new() };
        let birth = stream.birth;
        let is_queue = stream.options.retention == Retention::Work && !is_dead_letters(name);
        if is_queue && stream.consumers.is_empty() && stream.count() > 0 {
            return vec![PendingWork { consumer: Bytes::new(), birth, finished: 0 }];
        }
        let pending = stream.consumers.iter().filter(|(name, it)| has_work(stream, name, it, now));
        let describe = |(name, it): (&Bytes, &Consumer)| {
            let unfinished = it.open().len() as u64 + it.backlog.count();
            let finished = it.cursor.wrapping_sub(unfinished).wrapping_sub(it.lost);
            PendingWork { consumer: name.clone(), birth, finished }
        };
        pending.map(describe).collect()
    }

    /// Returns the number of a stream's dead letters, and the time of the last one if there are any.
    #[must_use]
    pub fn dead_letter_summary(&self, name: &[u8]) -> (u64, Option<Timestamp>) {
        let letters = self.streams.streams.get(&dead_letters_of(name));
        let letters = letters.filter(|it| !it.is_deleted && it.count() > 0);
        letters.map_or((0, None), |it| (it.count(), it.added.newest))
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
        _ => {
            held > 0
                || consumer.cursor < stream.next
                || consumer.backlog.first_ready().is_some()
                || consumer.has_deliverable_or_spent()
        }
    }
}
