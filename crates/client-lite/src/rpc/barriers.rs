//! The queues in which scans wait for a barrier on a node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use atoll_api::KeyRange;
use atoll_base::{Code, Failure, Revision, ShardId};
use atoll_cluster::pause::PAUSE_MAX;
use tokio::time::Instant;

/// The time after which a leader resumes by itself, unless the last barrier has taken longer.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// If the shards are being written, the next barrier waits for this multiple of the last one's time.
const REST_PER_PAUSE: u32 = 2;
/// Beyond this number, a node forgets the queues in which no request waits.
const QUEUES_MAX: usize = 256;

/// Ranges in key order, each with its revision.
pub(crate) type Revisions = Vec<(KeyRange, Revision)>;

/// Requests wait for its lock in the order of their arrival.
pub(crate) type Queue = Arc<tokio::sync::Mutex<LastBarrier>>;

/// One queue for all ranges that have the same first and last shard.
#[derive(Default)]
pub(crate) struct Barriers(Mutex<BTreeMap<(ShardId, ShardId), Queue>>);

/// What the next barrier of a queue needs to know of the earlier ones.
#[derive(Default)]
pub(crate) struct LastBarrier {
    /// When the last one that succeeded began, and its result.
    found: Option<(Instant, Revisions)>,
    /// How long the last one took, if all its shards have responded.
    took: Duration,
    /// When the next one may begin.
    next_at: Option<Instant>,
}

impl Barriers {
    pub(crate) fn queue(&self, shards: (ShardId, ShardId)) -> Queue {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() >= QUEUES_MAX {
            all.retain(|_, it| Arc::strong_count(it) > 1);
        }
        Arc::clone(all.entry(shards).or_default())
    }
}

impl LastBarrier {
    /// The revisions of the range, if a barrier that began after `time` has found them all.
    pub(crate) fn found_since(&self, time: Instant, range: &KeyRange) -> Option<Revisions> {
        let (_, parts) = self.found.as_ref().filter(|(began, _)| *began > time)?;
        let (start, end) = (parts.first()?.0.start.clone(), parts.last()?.0.end.clone());
        let clip = |(part, at): &(KeyRange, Revision)| Some((part.intersection(range)?, *at));
        KeyRange { start, end }.includes(range).then(|| parts.iter().filter_map(clip).collect())
    }

    /// The end of the rest after the last barrier, unless that is over.
    pub(crate) fn rests_until(&self) -> Option<Instant> {
        self.next_at.filter(|at| *at > Instant::now())
    }

    /// The longest pause of the next barrier.
    pub(crate) fn pause(&self) -> Duration {
        (2 * self.took).clamp(PAUSE_MIN, PAUSE_MAX)
    }

    /// A barrier has ended now.
    pub(crate) fn record(&mut self, began: Instant, result: &Result<Revisions, Failure>) {
        let took = began.elapsed();
        let is_unchanged = |now: &Revisions| {
            let is_same =
                |before: &Revisions| before.iter().map(|it| it.1).eq(now.iter().map(|it| it.1));
            self.found.as_ref().is_none_or(|(_, before)| is_same(before))
        };
        let rest = REST_PER_PAUSE * took.min(self.pause());
        self.next_at = (!result.as_ref().is_ok_and(is_unchanged)).then(|| Instant::now() + rest);
        // The wait for a shard that is down must not lengthen the pauses of the others.
        let is_answered = result.as_ref().err().is_none_or(|it| it.code == Code::Conflict);
        self.took = if is_answered { took } else { Duration::ZERO };
        if let Ok(revisions) = result {
            self.found = Some((began, revisions.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange { start: start.into(), end: Some(end.into()) }
    }

    fn parts(revision: u64) -> Revisions {
        vec![(range("b", "m"), Revision(3)), (range("m", "x"), Revision(revision))]
    }

    #[test]
    fn result_serves_only_earlier_requests_within_its_range() {
        let (mut last, began) = (LastBarrier::default(), Instant::now());
        let earlier = began - Duration::from_millis(1);
        last.record(began, &Ok(parts(5)));
        let inside = vec![(range("c", "m"), Revision(3)), (range("m", "n"), Revision(5))];
        assert_eq!(last.found_since(earlier, &range("c", "n")), Some(inside));
        assert_eq!(last.found_since(earlier, &range("a", "n")), None);
        assert_eq!(last.found_since(began, &range("c", "n")), None);
    }

    #[test]
    fn pauses_grow_with_slow_shards_but_not_with_silent_ones() {
        let (mut last, long_ago) = (LastBarrier::default(), Instant::now() - PAUSE_MAX);
        last.record(long_ago, &Err(Failure::new(Code::Conflict, "written")));
        assert_eq!(last.pause(), PAUSE_MAX);
        last.record(long_ago, &Err(Failure::new(Code::DeadlineExceeded, "silent")));
        assert_eq!(last.pause(), PAUSE_MIN);
    }

    #[test]
    fn only_shards_that_are_written_get_a_rest() {
        let mut last = LastBarrier::default();
        for (revision, rests) in [(5, false), (5, false), (6, true), (6, false)] {
            last.record(Instant::now(), &Ok(parts(revision)));
            assert_eq!(last.next_at.is_some(), rests, "revision {revision}");
        }
    }
}
