//! Simulates a near cache against a model of a strict keyspace.
//!
//! The model has the guarantees that the main simulation checks: linearizable requests, and watches
//! without gaps. Requests and responses overtake each other or get lost, watches stall as in a
//! failover, ranges are split and merged, the client pauses, and memory is short.

use std::collections::BTreeMap;

use atoll_api::{KeyRange, KeyValue};
use atoll_base::injected_bug::{InjectedBug, inject};
use atoll_base::{Revision, Rng, Time, injected_bug};
use atoll_cluster::cache::{Access, Cache};
use bytes::Bytes;

use crate::check::Violation;
use crate::check::cache::{Call, Kind, check};

/// A step takes one unit of time.
const STEPS: usize = 4000;
const KEYS: u64 = 5;

/// Runs a seed, with an injected bug if the build has them. Returns the number of hits.
///
/// # Errors
/// The first violation.
pub fn run_cache(seed: u64, injected_bug: Option<InjectedBug>) -> Result<u64, Violation> {
    inject(injected_bug);
    let mut rng = Rng::new(seed);
    let (cache, max_age) = (Cache::new(rng.range(600, 3000) as usize), rng.range(5, 200));
    let mut world = World { cache, max_age, ..World::default() };
    world.reshape(&mut rng);
    (0..STEPS).for_each(|_| world.step(&mut rng));
    inject(None);
    check(&world.history).map(|()| world.hits)
}

enum Operation {
    /// A get that has not queried the cache yet, with its start time and staleness bound.
    Lookup(Time, Time),
    Read(Time, Time),
    Write,
    Check,
}

struct Request {
    operation: Operation,
    /// For a check, the first key of the range.
    key: Bytes,
    sent: Time,
    /// The revision at which it was executed.
    executed: Option<Revision>,
}

#[derive(Default)]
struct World {
    cache: Cache,
    max_age: u64,
    now: Time,
    /// The key that each revision changed, from revision 1.
    changes: Vec<Bytes>,
    /// Each watch's range, and the last revision delivered.
    watches: BTreeMap<Bytes, (KeyRange, Revision)>,
    stalled_until: Time,
    requests: Vec<Request>,
    history: Vec<Call>,
    hits: u64,
}

impl World {
    fn step(&mut self, rng: &mut Rng) {
        self.now.0 += 1;
        let (now, key) = (self.now, any_key(rng));
        let (start, _) =
            self.watches.range(..=key.clone()).next_back().expect("all keys are watched");
        let start = start.clone();
        match rng.below(400) {
            0 => self.reshape(rng),
            1 => self.now.0 += rng.below(3 * self.max_age),
            2..5 => self.stalled_until = Time(now.0 + rng.below(2 * self.max_age)),
            5..10 => {
                self.cache.begin(&key, Access::Write);
                self.send(Operation::Write, key);
            }
            10..25 => {
                self.changes.push(key.clone());
                self.record(Kind::OtherWrite, key, self.revision(), now);
            }
            25..45 => self.send(Operation::Check, start),
            45..60 => self.send(Operation::Lookup(now, now), key),
            60..120 => self.look_up(key, now, Time(now.0.saturating_sub(self.max_age))),
            120..200 if self.stalled_until < now => self.deliver(&start),
            200.. if !self.requests.is_empty() => self.advance(rng),
            _ => {}
        }
    }

    fn look_up(&mut self, key: Bytes, began: Time, oldest: Time) {
        if let Some(found) = self.cache.get(&key).filter(|found| found.current_at > oldest) {
            let revision = found.kv.map_or(Revision::ZERO, |kv| kv.mod_revision);
            self.hits += 1;
            return self.record(Kind::Get(oldest), key, revision, began);
        }
        self.cache.begin(&key, Access::Read);
        self.send(Operation::Read(began, oldest), key);
    }

    /// Executes one request, or ends it with or without its response.
    fn advance(&mut self, rng: &mut Rng) {
        let request = self.requests.swap_remove(rng.below(self.requests.len() as u64) as usize);
        let Some(revision) = request.executed else {
            if let Operation::Write = request.operation {
                self.changes.push(request.key.clone());
            }
            return self.requests.push(Request { executed: Some(self.revision()), ..request });
        };
        let (Request { operation, key, sent, .. }, is_lost) = (request, rng.chance(1, 20));
        match operation {
            Operation::Lookup(began, oldest) => self.look_up(key, began, oldest),
            Operation::Read(..) if is_lost => self.cache.end(&key, Access::Read),
            Operation::Write if is_lost => self.cache.end(&key, Access::Write),
            Operation::Read(began, oldest) => {
                let last = self.changes[..revision.0 as usize].iter().rposition(|it| *it == key);
                let written = last.map(|at| Revision(at as u64 + 1));
                let kv =
                    written.map(|mod_revision| KeyValue { mod_revision, ..KeyValue::default() });
                self.cache.on_read(&key, sent, revision, kv.as_ref());
                self.cache.end(&key, Access::Read);
                self.record(Kind::Get(oldest), key, written.unwrap_or_default(), began);
            }
            Operation::Write => {
                self.cache.on_written(&key, revision);
                self.cache.end(&key, Access::Write);
                self.record(Kind::OwnWrite, key, revision, sent);
            }
            Operation::Check => {
                let sent = if injected_bug!(CacheAgeFromResponse) { self.now } else { sent };
                self.cache.on_check(&key, sent, revision);
            }
        }
    }

    /// A watch advances by one revision.
    fn deliver(&mut self, start: &Bytes) {
        let Some((keys, through)) = self.watches.get_mut(start) else { return };
        let Some(key) = self.changes.get(through.0 as usize) else { return };
        *through = through.next();
        if keys.key_end().contains(start, key) {
            self.cache.on_event(key, *through);
        }
        self.cache.on_progress(start, *through);
    }

    /// Cancels all watches, and starts one or two at the current revision.
    fn reshape(&mut self, rng: &mut Rng) {
        std::mem::take(&mut self.watches).keys().for_each(|start| self.cache.close(start));
        let split = rng.chance(2, 3).then(|| any_key(rng));
        let left = KeyRange { start: Bytes::new(), end: split.clone() };
        for keys in [left].into_iter().chain(split.map(|start| KeyRange { start, end: None })) {
            self.cache.open(keys.clone(), self.revision().next());
            self.watches.insert(keys.start.clone(), (keys, self.revision()));
        }
    }

    fn send(&mut self, operation: Operation, key: Bytes) {
        self.requests.push(Request { operation, key, sent: self.now, executed: None });
    }

    fn record(&mut self, kind: Kind, key: Bytes, revision: Revision, began: Time) {
        self.history.push(Call { kind, key, revision, began, ended: self.now });
    }

    fn revision(&self) -> Revision {
        Revision(self.changes.len() as u64)
    }
}

fn any_key(rng: &mut Rng) -> Bytes {
    Bytes::from(vec![b'a' + rng.below(KEYS) as u8])
}
