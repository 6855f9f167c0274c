//! Benchmarks of the Raft core: `cargo bench -p atoll-raft`.
//!
//! - `proposals/N`: 64-byte proposals through three cores with in-memory logs, in a closed loop
//!   with N outstanding. Writes complete immediately. Every completion and every message is a step.
//! - `step/N`: the same, by steps.
//! - `quiet`: scans the deadlines of 10,000 quiesced groups of three, and asserts that none has
//!   one.
//!
//! The first two measure thread CPU time, so other processes affect them only through caches.
#![allow(missing_docs, reason = "a benchmark")]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it needs a clock")]

#[path = "../tests/raft/world/mod.rs"]
mod world;

use std::collections::VecDeque;
use std::hint::black_box;
use std::time::Duration;

use atoll_base::Time;
use atoll_raft::{Config, HardState, Input, Membership, Message, Output, RaftCore};
use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use rustix::time::{ClockId, clock_gettime};
use world::mem_log::MemLog;
use world::{Disks, World, n};

/// A core with its log and output.
struct Driver {
    core: RaftCore,
    log: MemLog,
    out: Output,
}

/// Three of them under load; the first one leads.
struct Load {
    now: Time,
    drivers: Vec<Driver>,
    net: VecDeque<Message>,
    inputs: VecDeque<Input>,
    outstanding: u64,
    proposed: u64,
    compacted: u64,
    steps: u64,
}

impl Load {
    fn new(outstanding: u64) -> Self {
        let initial = Membership::of_voters([n(1), n(2), n(3)]);
        let drivers = (1..=3).map(|id| {
            let (config, log) = (Config::new(n(id), 5), MemLog::default());
            let (hard, base) = (HardState::default(), initial.clone());
            let core = RaftCore::new(config, Time::ZERO, hard, base, Default::default(), &log);
            Driver { core: core.expect("an empty log"), log, out: Output::default() }
        });
        let mut load = Self {
            now: Time::ZERO,
            drivers: drivers.collect(),
            net: VecDeque::new(),
            inputs: VecDeque::new(),
            outstanding,
            proposed: 0,
            compacted: 0,
            steps: 0,
        };
        load.now = load.drivers[0].core.next_deadline().expect("a timer");
        load.step(0, Input::Tick);
        load.deliver();
        assert!(load.drivers[0].core.is_leader());
        load.proposed = load.commit();
        load
    }

    fn commit(&self) -> u64 {
        self.drivers[0].core.commit().0
    }

    /// Steps a core, and completes the resulting writes and applies.
    fn step(&mut self, at: usize, input: Input) {
        let mut inputs = std::mem::take(&mut self.inputs);
        inputs.push_back(input);
        while let Some(input) = inputs.pop_front() {
            let driver = &mut self.drivers[at];
            driver.core.step(self.now, input, &driver.log, &mut driver.out);
            self.steps += 1;
            self.net.extend(driver.out.messages.drain(..));
            if let Some(mut write) = driver.out.write.take() {
                driver.log.take_from(&mut write.entries);
                self.net.extend(write.after);
                let (id, term, index) = (write.id, write.term, write.index);
                inputs.push_back(Input::Written { write: id, term, index });
            }
            let commit = driver.out.commit;
            driver.out.clear();
            if let Some(commit) = commit {
                inputs.push_back(Input::Applied(commit));
            }
        }
        self.inputs = inputs;
    }

    fn deliver(&mut self) {
        while let Some(message) = self.net.pop_front() {
            self.step(message.to.0 as usize - 1, Input::Message(message));
        }
    }

    /// Refills the outstanding proposals and delivers all messages.
    fn turn(&mut self) {
        let free = (self.outstanding - (self.proposed - self.commit())) as usize;
        self.proposed += free as u64;
        self.step(0, Input::Propose(vec![Bytes::from_static(&[7; 64]); free]));
        self.deliver();
        if self.commit() > self.compacted + 5_000 {
            self.compacted = self.commit();
            for at in 0..3 {
                let driver = &mut self.drivers[at];
                let prev = driver.core.applied();
                let prev_term = driver.core.term_at(prev).expect("applied");
                driver.log.compact(prev.next());
                self.step(at, Input::Compacted { first: prev.next(), prev_term });
            }
        }
    }
}

/// This thread's CPU time.
fn worked() -> Duration {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

/// Runs turns until `done` has grown by `count`, and returns the time for that many.
fn timed(load: &mut Load, count: u64, done: impl Fn(&Load) -> u64) -> Duration {
    let (start, first) = (worked(), done(load));
    while done(load) < first + count {
        load.turn();
    }
    // The last turn may have done more than was asked for.
    (worked() - start).div_f64((done(load) - first) as f64 / count as f64)
}

fn under_load(c: &mut Criterion) {
    for (name, outstanding) in [("proposals", vec![1, 64, 1024, 4096]), ("step", vec![1, 64])] {
        let mut group = c.benchmark_group(name);
        group.throughput(Throughput::Elements(1)).sample_size(20);
        group.measurement_time(Duration::from_secs(2)).warm_up_time(Duration::from_millis(500));
        for outstanding in outstanding {
            let mut load = Load::new(outstanding);
            for _ in 0..1_000 {
                load.turn();
            }
            let done: fn(&Load) -> u64 =
                if name == "step" { |load| load.steps } else { Load::commit };
            group.bench_function(BenchmarkId::from_parameter(outstanding), |b| {
                b.iter_custom(|count| timed(&mut load, count, done));
            });
        }
        group.finish();
    }
}

fn quiesced(c: &mut Criterion) {
    let initial = Membership::of_voters([n(1), n(2), n(3)]);
    let mut worlds: Vec<World> = (0..10_000)
        .map(|seed| {
            World::new(&initial, Disks::Manual, |id| Config {
                quiesce: true,
                ..Config::new(id, seed)
            })
        })
        .collect();
    for w in &mut worlds {
        w.checking = false;
        w.elect();
        assert!(w.until(|w| w.up().iter().all(|id| w.core(*id).is_quiesced())), "it goes quiet");
    }
    let awake = |worlds: &[World]| {
        let cores = worlds.iter().flat_map(|w| (1..=3).map(|id| w.core(n(id)).next_deadline()));
        cores.flatten().count()
    };
    assert_eq!(awake(&worlds), 0, "none of 30 thousand cores asks to be stepped");
    c.bench_function("quiet/10000 groups", |b| b.iter(|| black_box(awake(&worlds))));
}

criterion_group!(benches, under_load, quiesced);
criterion_main!(benches);
