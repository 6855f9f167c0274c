//! The load of one cell: clients, each with one request at a time, for a bounded time.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use atoll_base::Rng;
use clap::ValueEnum as _;
use tokio::task::LocalSet;

use crate::arguments::PlanArgs;
use crate::fanout;
use crate::seen::{Pace, Samples, Window};
use crate::target::{Client, Streams, Target};
use crate::workload::{RANGE_KEYS, Workload};
use crate::ycsb::{Mix, Request};

/// How long to wait for the last response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Keys per batch of the initial load; etcd allows 128 in one transaction.
const FILL_BATCH: usize = 100;
/// Large values get smaller batches, because etcd allows 1.5 MiB in one request.
const FILL_BATCH_BYTES_MAX: usize = 1 << 20;

/// What the clients do.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Operation {
    /// Writes a random key.
    Put,
    /// Reads a random key.
    Get,
    /// Reads a random range of 100 keys.
    Range,
    /// Reads 100 keys of a listing that begins at a random key and goes on to the last one.
    Page,
    /// Compare-and-swap on a key's revision. Clients share no keys.
    Cas,
    /// Acquires and releases one contended lock. Counts acquisitions; the latency is the time from
    /// request to grant.
    Lock,
    /// Each client watches the same key on its own stream. Counts deliveries; the latency is the
    /// time from write to delivery.
    Watch,
    /// The same with one stream of watches for each connection.
    #[value(name = "watch-shared")]
    #[serde(rename = "watch-shared")]
    WatchShared,
    /// YCSB A: half reads, half updates.
    #[serde(rename = "ycsb-a")]
    YcsbA,
    /// YCSB B: 95 % reads, the rest updates.
    #[serde(rename = "ycsb-b")]
    YcsbB,
    /// YCSB C: reads only.
    #[serde(rename = "ycsb-c")]
    YcsbC,
    /// YCSB D: 95 % reads of recent keys, the rest inserts.
    #[serde(rename = "ycsb-d")]
    YcsbD,
    /// YCSB E: 95 % short scans, the rest inserts.
    #[serde(rename = "ycsb-e")]
    YcsbE,
    /// YCSB F: half reads, half read-modify-writes.
    #[serde(rename = "ycsb-f")]
    YcsbF,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no variant is skipped").get_name())
    }
}

/// Keys of its own that a client of [`Operation::Cas`] writes.
const CAS_KEYS: u64 = 16;
/// The contended lock.
const LOCK: &str = "bench/lock";

/// Runs `count` clients, spread evenly over the connections, until the window has passed.
pub(crate) async fn run<C: Client>(
    connections: &[C],
    count: usize,
    operation: Operation,
    workload: &Workload,
    window: Window,
) -> Result<Samples> {
    let is_paced =
        !matches!(operation, Operation::Watch | Operation::WatchShared | Operation::Lock);
    ensure!(window.rate.is_none() || is_paced, "{operation} takes no --rate");
    match operation {
        Operation::Watch => return fanout::run(connections, count, Streams::Own, window).await,
        Operation::WatchShared => {
            return fanout::run(connections, count, Streams::Shared, window).await;
        }
        _ => {}
    }
    let local = LocalSet::new();
    let mut tasks = Vec::with_capacity(count);
    for number in 0..count {
        let client = connections[number % connections.len()].clone();
        let own = CasKeys { number: number as u64, clients: count as u64, seen: BTreeMap::new() };
        let rng = Rng::new(1 + number as u64);
        let workload = workload.clone();
        let pace = Pace::new(window, number, count);
        let one = Loop { client, rng, operation, workload, window, pace, own };
        let ends = (window.to + RESPONSE_TIMEOUT).into();
        tasks.push(local.spawn_local(tokio::time::timeout_at(ends, one.run())));
    }
    let mut seen = Samples::default();
    local.await;
    for task in tasks {
        seen.add(task.await?.context("a call was never answered")?);
    }
    Ok(seen)
}

/// One client with one request in flight.
struct Loop<C> {
    client: C,
    rng: Rng,
    operation: Operation,
    workload: Workload,
    window: Window,
    pace: Pace,
    own: CasKeys,
}

/// The keys that only this client swaps, and the revisions at which it saw them.
struct CasKeys {
    number: u64,
    clients: u64,
    seen: BTreeMap<u64, u64>,
}

impl<C: Client> Loop<C> {
    async fn run(mut self) -> Samples {
        let mut seen = Samples::default();
        if self.operation == Operation::Lock {
            self.contend(&mut seen).await;
            return seen;
        }
        loop {
            let begin = self.pace.begin().await;
            if Instant::now() >= self.window.to {
                return seen;
            }
            match self.one().await {
                Ok(()) => seen.record(begin, Instant::now(), self.window),
                Err(error) => seen.fail(error, self.window).await,
            }
        }
    }

    async fn one(&mut self) -> Result<()> {
        let Self { client, rng, workload, .. } = self;
        match self.operation {
            Operation::Put => client.put(workload.any_key(rng), workload.any_value(rng)).await,
            Operation::Get => {
                let is_there = client.get(workload.any_key(rng)).await?;
                ensure!(is_there, "a loaded key is missing");
                Ok(())
            }
            Operation::Range => {
                let count = client.range(workload.any_range(rng)).await? as u64;
                ensure!(count == RANGE_KEYS, "a range of {RANGE_KEYS} keys held {count}");
                Ok(())
            }
            Operation::Page => {
                let count = client.page(workload.any_range(rng).start, RANGE_KEYS).await? as u64;
                ensure!(count == RANGE_KEYS, "a page of {RANGE_KEYS} keys held {count}");
                Ok(())
            }
            Operation::Cas => self.swap().await,
            Operation::YcsbA => self.ycsb((50, Request::Read, Request::Update)).await,
            Operation::YcsbB => self.ycsb((95, Request::Read, Request::Update)).await,
            Operation::YcsbC => self.ycsb((100, Request::Read, Request::Read)).await,
            Operation::YcsbD => self.ycsb((95, Request::ReadLatest, Request::Insert)).await,
            Operation::YcsbE => self.ycsb((95, Request::Scan, Request::Insert)).await,
            Operation::YcsbF => self.ycsb((50, Request::Read, Request::ReadModifyWrite)).await,
            Operation::Lock | Operation::Watch | Operation::WatchShared => {
                bail!("{} is no single request", self.operation)
            }
        }
    }

    async fn ycsb(&mut self, mix: Mix) -> Result<()> {
        self.workload.records.run(mix, &mut self.client, (&self.workload, &mut self.rng)).await
    }

    /// The first swap of a key fails and learns its revision; all others must succeed.
    async fn swap(&mut self) -> Result<()> {
        let CasKeys { number, clients, seen } = &mut self.own;
        let key = self.rng.below(CAS_KEYS) * *clients + *number;
        let expected = seen.get(&key).copied();
        let value = self.workload.any_value(&mut self.rng);
        let swap = self.client.cas(Workload::key(key), expected.unwrap_or(0), value).await?;
        seen.insert(key, swap.revision);
        let is_right = swap.is_done == expected.is_some();
        ensure!(is_right, "unexpected result for key {key}, last seen at {expected:?}: {swap:?}");
        Ok(())
    }

    async fn contend(mut self, seen: &mut Samples) {
        let mut client = match self.client.contender().await {
            Ok(client) => client,
            Err(error) => return seen.fail(error, self.window).await,
        };
        loop {
            let begin = Instant::now();
            if begin >= self.window.to {
                break;
            }
            // Clients that are still waiting when the window ends give up.
            let locked = tokio::time::timeout_at(self.window.to.into(), client.lock(LOCK)).await;
            match locked {
                Err(_) => break,
                Ok(Ok(held)) => {
                    seen.record(begin, Instant::now(), self.window);
                    if let Err(error) = client.unlock(held).await {
                        seen.fail(error, self.window).await;
                    }
                }
                Ok(Err(error)) => seen.fail(error, self.window).await,
            }
        }
        // Or the next cell would wait for the lock until a lease ends.
        if let Err(error) = client.leave().await {
            seen.fail(error, self.window).await;
        }
    }
}

/// Starts a cluster with its data in `folder`, and writes the keys of the workload.
pub(crate) async fn start_filled(
    target: &mut impl Target,
    folder: &Path,
    workload: &Workload,
    plan: &PlanArgs,
) -> Result<()> {
    target.start(folder).await?;
    let connections = target.connect(plan.connections, plan.route).await?;
    let filled = fill(&connections, workload.keys, workload).await;
    filled.with_context(|| format!("cannot fill {}", target.name()))
}

/// Writes every key once, in batches, a few of them at a time.
pub(crate) async fn fill<C: Client>(
    connections: &[C],
    keys: u64,
    workload: &Workload,
) -> Result<()> {
    let batch = (FILL_BATCH_BYTES_MAX / workload.value_bytes.max(1)).clamp(1, FILL_BATCH) as u64;
    let next = Rc::new(Cell::new(0));
    let local = LocalSet::new();
    let tasks: Vec<_> = (0_u64..)
        .zip(connections.iter().cloned())
        .map(|(number, mut client)| {
            let (next, workload) = (Rc::clone(&next), workload.clone());
            let mut rng = Rng::new(number);
            local.spawn_local(async move {
                while next.get() < keys {
                    let first = next.get();
                    let end = keys.min(first + batch);
                    next.set(end);
                    let pairs =
                        (first..end).map(|n| (Workload::key(n), workload.any_value(&mut rng)));
                    client.put_all(pairs.collect()).await?;
                }
                anyhow::Ok(())
            })
        })
        .collect();
    local.await;
    for task in tasks {
        task.await??;
    }
    Ok(())
}
