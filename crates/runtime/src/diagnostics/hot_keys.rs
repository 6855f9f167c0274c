//! The busiest keys and their callers, from a sample of the requests, in fixed memory.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use atoll_wire::v1 as pb;

use super::keys::Keys;
use super::sampler::SAMPLE_EVERY;
use crate::mutex::lock;

/// Rates cover one to two of these intervals.
const INTERVAL: Duration = Duration::from_secs(30);
const KEYS_MAX: usize = 256;
const CALLERS_MAX: usize = 8;

/// Finds the frequent items of a sequence (Misra and Gries, 1982). An item that is more than one in
/// `MAX + 1` is always kept.
struct Frequent<K, V, const MAX: usize>(BTreeMap<K, (u64, V)>);

impl<K: Ord, V: Default, const MAX: usize> Frequent<K, V, MAX> {
    /// Counts an item `count` times, and returns its value if it is kept.
    fn add(&mut self, item: K, mut count: u64) -> Option<&mut V> {
        if self.0.len() == MAX && !self.0.contains_key(&item) {
            let least = self.0.values().map(|(weight, _)| *weight).fold(count, u64::min);
            self.0.retain(|_, (weight, _)| {
                *weight -= least;
                *weight > 0
            });
            count -= least;
            if count == 0 {
                return None;
            }
        }
        let (weight, value) = self.0.entry(item).or_default();
        *weight += count;
        Some(value)
    }
}

impl<K, V, const MAX: usize> Default for Frequent<K, V, MAX> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

/// The samples of one key since it is kept.
#[derive(Default)]
struct Samples {
    reads: u64,
    writes: u64,
    callers: Frequent<[String; 3], (u64, pb::Requester), CALLERS_MAX>,
}

/// The samples of the current interval and of the one before.
pub(super) struct HotKeys(Mutex<Intervals>);

struct Intervals {
    since: Instant,
    end: Instant,
    samples: [Frequent<Keys, Samples, KEYS_MAX>; 2],
}

impl Intervals {
    fn advance(&mut self, now: Instant) {
        if now >= self.end + INTERVAL {
            *self = Self { since: now, end: now + INTERVAL, samples: Default::default() };
        } else if now >= self.end {
            self.samples = [Frequent::default(), std::mem::take(&mut self.samples[0])];
            (self.since, self.end) = (self.end - INTERVAL, self.end + INTERVAL);
        }
    }
}

/// Short connections of one program count as one caller.
pub fn caller_of(requester: &pb::Requester) -> [String; 3] {
    let host = requester.address.rsplit_once(':').unwrap_or_default().0;
    let program = requester.name.split('[').next().unwrap_or_default();
    [&*requester.user, host, program].map(str::to_owned)
}

impl HotKeys {
    pub(super) fn new(now: Instant) -> Self {
        Self(Mutex::new(Intervals { since: now, end: now + INTERVAL, samples: Default::default() }))
    }

    pub(super) fn add(
        &self,
        keys: &Keys,
        (is_write, weight): (bool, u64),
        requester: pb::Requester,
        now: Instant,
    ) {
        let (keys, caller) = (keys.detached(), caller_of(&requester));
        let mut intervals = lock(&self.0);
        intervals.advance(now);
        let Some(samples) = intervals.samples[0].add(keys, weight) else { return };
        *(if is_write { &mut samples.writes } else { &mut samples.reads }) += weight;
        if let Some(caller) = samples.callers.add(caller, weight) {
            *caller = (caller.0 + weight, requester);
        }
    }

    /// Returns the rates. A key has an entry for each interval and shard, and they add up.
    pub(super) fn report(
        &self,
        describe: impl Fn(&Keys) -> pb::RequestKeys,
        now: Instant,
    ) -> Vec<pb::HotKey> {
        let mut intervals = lock(&self.0);
        intervals.advance(now);
        let seconds = (now - intervals.since).as_secs_f64().max(1.0);
        let rate = |samples: u64| (samples * SAMPLE_EVERY) as f64 / seconds;
        let caller = |(_, (samples, requester)): &(u64, (u64, pb::Requester))| {
            pb::hot_key::Caller { requester: Some(requester.clone()), requests: rate(*samples) }
        };
        let all = intervals.samples.iter().flat_map(|it| &it.0);
        let hot_key = |(keys, (_, it)): (&Keys, &(u64, Samples))| pb::HotKey {
            keys: Some(describe(keys)),
            reads: rate(it.reads),
            writes: rate(it.writes),
            callers: it.callers.0.values().map(caller).collect(),
        };
        all.map(hot_key).collect()
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::KeyEnd;
    use atoll_base::ShardId;

    use super::*;

    #[test]
    fn hot_key_is_found_among_many_and_forgotten_later() {
        let start = Instant::now();
        let hot = HotKeys::new(start);
        for number in 0..19_950 {
            let (key, user) = match number % 50 {
                0 => ("hot".to_owned(), "a".to_owned()),
                _ => (format!("{number:0300}"), number.to_string()),
            };
            let key = if key == "hot" { key } else { key.chars().rev().collect() };
            let keys = Keys::range(ShardId(2), &key.into(), &KeyEnd::Single);
            hot.add(
                &keys,
                (true, 1 + number % 3),
                pb::Requester { user, ..Default::default() },
                start,
            );
        }
        let report =
            |seconds| hot.report(|_| Default::default(), start + Duration::from_secs(seconds));
        let all = report(40);
        assert!(all.len() <= KEYS_MAX);
        let first = all.iter().max_by(|a, b| a.writes.total_cmp(&b.writes)).unwrap();
        assert_eq!(first.writes, (798 * SAMPLE_EVERY) as f64 / 40.0);
        assert_eq!(first.callers[0].requester.as_ref().unwrap().user, "a");
        assert_eq!(report(61), []);
    }
}
