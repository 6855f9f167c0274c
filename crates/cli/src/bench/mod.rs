//! `bench`: a closed-loop load generator. Each client is a task with one request in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use atoll_base::{Histogram, Rng};
use atoll_client::{Bytes, Cached, Code, Failure, Keys, Keyspace, Options};
use atoll_text::quantity;
use clap::{Args, ValueEnum};
use serde_json::json;
use tokio::task::JoinSet;

use super::connect::{DataArgs, stay_in};
use super::copies::CopiesArg;
use super::exit::{Ended, Problem};
use super::output::{Format, note, print_line, table};

/// Keys that a range call reads.
const RANGE_KEYS: u64 = 100;
/// Keys per batch while filling.
const FILL_BATCH: u64 = 500;

/// The workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Workload {
    /// Write random keys
    Put,
    /// Read random keys, linearizable
    Get,
    /// Read ranges of 100 keys
    Range,
    /// 90% reads, 10% writes
    Mixed,
    /// Increment random keys; --keys 1 makes one hot key
    Increment,
}

/// `atoll bench`.
#[derive(Args)]
pub struct BenchArgs {
    #[command(flatten)]
    data: DataArgs,
    /// Workload
    #[arg(value_enum)]
    work: Workload,
    /// Number of concurrent clients
    #[arg(long, short = 'c', default_value_t = 64, value_parser = client_count())]
    clients: u32,
    /// Duration, for example 30s
    #[arg(long, short = 'd', default_value = "10s")]
    #[arg(value_name = "TIME", value_parser = quantity::time)]
    duration: Duration,
    /// Number of keys
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Size of a value in bytes
    #[arg(long, default_value_t = 256)]
    value_size: usize,
    /// Write all keys first; required once before read workloads
    #[arg(long)]
    fill: bool,
    /// Replicas that must respond in a leaderless keyspace: auto, one, quorum, all or local
    /// [default: auto]
    #[arg(long)]
    copies: Option<CopiesArg>,
    /// Get and put through a warmed cache in this process, with a maximum age of 1 s
    #[arg(long, conflicts_with = "copies")]
    cached: bool,
    /// Connections per node
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=4))]
    connections: u8,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

fn client_count() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=100_000)
}

/// Latencies and errors of one client.
#[derive(Default)]
struct Stats {
    times: Histogram,
    errors: u64,
    first_error: Option<Failure>,
}

impl BenchArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let duration = self.duration;
        let options = Options {
            connections_per_node: usize::from(self.connections),
            in_flight_max: 100_000,
            ..Options::default()
        };
        let client = self.data.connect.client_with(options).await?;
        // Concurrent puts of one key leave several values in a leaderless keyspace.
        let mut keyspace = stay_in(&client.keyspace(&self.data.keyspace)).await?.last_writer_wins();
        if let Some(copies) = self.copies {
            keyspace = copies.apply(keyspace);
        }
        let cached = match (self.cached, self.work) {
            (true, Workload::Range | Workload::Increment) => {
                return Err(Problem::usage("--cached does not cache ranges and increments"));
            }
            (true, _) => Some(client.cached(keyspace.name()).start().await?),
            (false, _) => None,
        };
        if self.fill {
            self.fill_keys(&keyspace).await?;
        }
        if !matches!(self.work, Workload::Put | Workload::Increment) {
            self.check_keys(&keyspace).await?;
        }
        if let Some(cached) = &cached {
            self.warm(cached).await?;
            note!("the cache is filled");
        }
        let stop = Arc::new(AtomicBool::new(false));
        let mut rng = Rng::new(self.seed);
        let mut clients = JoinSet::new();
        let started = Instant::now();
        for _ in 0..self.clients {
            let load = Load {
                keyspace: keyspace.clone(),
                cached: cached.clone(),
                work: self.work,
                keys: self.keys,
                value: Bytes::from(vec![b'v'; self.value_size]),
                rng: rng.fork(),
            };
            clients.spawn(load.run(Arc::clone(&stop)));
        }
        tokio::select! {
            () = tokio::time::sleep(duration) => {}
            _ = tokio::signal::ctrl_c() => {}
            // The clients would only count errors, and a cache would follow the name.
            failure = loses_name(&keyspace) => return Err(failure.into()),
        }
        stop.store(true, Ordering::Relaxed);
        let mut all = Stats::default();
        while let Some(stats) = clients.join_next().await {
            let stats = stats.map_err(|e| Problem::local("a client's task", &e))?;
            all.times.merge(&stats.times);
            all.errors += stats.errors;
            all.first_error = all.first_error.or(stats.first_error);
        }
        self.report(&all, started.elapsed())?;
        if let Some(cached) = cached {
            note!("{}", cached.stats());
        }
        match (all.times.total(), all.first_error) {
            (0, Some(failure)) => Err(failure.into()),
            _ => Ok(Ended::Success),
        }
    }

    /// Checks that the keys exist: reads of missing keys are faster and would skew the result.
    async fn check_keys(&self, keyspace: &Keyspace) -> Result<(), Problem> {
        let all = Keys::between(key(0), key(self.keys));
        let existing = keyspace.scan(all).count().await?;
        if existing == 0 {
            let name = keyspace.name();
            return Err(Problem::usage(format!(
                "keyspace {name} has no keys to read: use --fill to write them first"
            )));
        }
        if existing < self.keys {
            note!("{existing} of {} keys exist; use --fill to write all of them", self.keys);
        }
        Ok(())
    }

    /// Reads every key once to fill the cache before the measurement.
    async fn warm(&self, cached: &Cached) -> Result<(), Failure> {
        for first in (0..self.keys).step_by(FILL_BATCH as usize) {
            let gets = (first..self.keys.min(first + FILL_BATCH)).map(|i| {
                let cached = cached.clone();
                async move { cached.get(key(i)).await.map(drop) }
            });
            gets.collect::<JoinSet<_>>().join_all().await.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(())
    }

    async fn fill_keys(&self, keyspace: &Keyspace) -> Result<(), Problem> {
        let value = Bytes::from(vec![b'v'; self.value_size]);
        let mut running = JoinSet::new();
        for first in (0..self.keys).step_by(FILL_BATCH as usize) {
            let mut batch = keyspace.batch().shard_by_shard();
            for i in first..(first + FILL_BATCH).min(self.keys) {
                batch = batch.put(key(i), value.clone());
            }
            if running.len() >= 8 {
                filled(running.join_next().await)?;
            }
            running.spawn(batch.commit());
        }
        while !running.is_empty() {
            filled(running.join_next().await)?;
        }
        Ok(())
    }

    fn report(&self, stats: &Stats, elapsed: Duration) -> Result<(), Problem> {
        let (total, seconds) = (stats.times.total(), elapsed.as_secs_f64());
        let rate = total as f64 / seconds;
        let millis = |time: Duration| time.as_secs_f64() * 1e3;
        let quantile = |per_mille| millis(stats.times.quantile(per_mille));
        if let Some(failure) = &stats.first_error {
            note!("first error: {failure}");
        }
        let work = self.work.to_possible_value();
        let work = work.map_or(String::new(), |w| w.get_name().to_owned());
        if self.data.format() == Format::Json {
            return print_line(json!({
                "work": work,
                "clients": self.clients,
                "value_size": self.value_size,
                "keys": self.keys,
                "seconds": seconds,
                "calls": total,
                "errors": stats.errors,
                "calls_per_second": rate,
                "p50_ms": quantile(500),
                "p99_ms": quantile(990),
                "p999_ms": quantile(999),
                "max_ms": millis(stats.times.max()),
            }));
        }
        let mut rows = table([
            "work", "clients", "calls/s", "p50 ms", "p99 ms", "p999 ms", "max ms", "errors",
        ]);
        rows.add_row([
            work,
            self.clients.to_string(),
            format!("{rate:.0}"),
            format!("{:.*}", if self.cached { 5 } else { 2 }, quantile(500)),
            format!("{:.2}", quantile(990)),
            format!("{:.2}", quantile(999)),
            format!("{:.2}", millis(stats.times.max())),
            stats.errors.to_string(),
        ]);
        print_line(rows)
    }
}

type Filled = Option<Result<Result<atoll_client::BatchResponse, Failure>, tokio::task::JoinError>>;

fn filled(done: Filled) -> Result<(), Problem> {
    if let Some(done) = done {
        done.map_err(|e| Problem::local("a batch's task", &e))??;
    }
    Ok(())
}

/// 16 bytes.
fn key(i: u64) -> Bytes {
    Bytes::from(format!("bench-{i:010}"))
}

struct Load {
    keyspace: Keyspace,
    cached: Option<Cached>,
    work: Workload,
    keys: u64,
    value: Bytes,
    rng: Rng,
}

/// Waits until a keyspace is dropped, replaced or renamed.
async fn loses_name(keyspace: &Keyspace) -> Failure {
    let (client, name) = (keyspace.client(), keyspace.name());
    let mut catalog = client.catalog();
    while catalog.keyspace(name).is_some_and(|it| Some(it.record.id) == keyspace.known_id()) {
        catalog = client.newer_catalog(catalog.revision()).await;
    }
    Failure::new(
        Code::NotFound,
        format!("keyspace {name} was renamed, dropped or replaced meanwhile"),
    )
}

impl Load {
    async fn run(mut self, stop: Arc<AtomicBool>) -> Stats {
        let mut stats = Stats::default();
        while !stop.load(Ordering::Relaxed) {
            let before = Instant::now();
            match self.call().await {
                Ok(()) => stats.times.record(before.elapsed()),
                Err(failure) => {
                    stats.errors += 1;
                    stats.first_error = stats.first_error.or(Some(failure));
                }
            }
        }
        stats
    }

    async fn call(&mut self) -> Result<(), Failure> {
        let i = self.rng.below(self.keys);
        let work = match self.work {
            Workload::Mixed if self.rng.chance(1, 10) => Workload::Put,
            Workload::Mixed => Workload::Get,
            other => other,
        };
        if let Some(cached) = &self.cached {
            return match work {
                Workload::Put => cached.put(key(i), self.value.clone()).await.map(drop),
                _ => cached.get(key(i)).await.map(drop),
            };
        }
        match work {
            Workload::Put => self.keyspace.put(key(i), self.value.clone()).await.map(drop),
            Workload::Range => {
                let keys = Keys::between(key(i), key(i + RANGE_KEYS));
                self.keyspace.scan(keys).collect().await.map(drop)
            }
            Workload::Increment => {
                self.keyspace.increment(format!("count-{i:010}"), 1).await.map(drop)
            }
            Workload::Get | Workload::Mixed => self.keyspace.get(key(i)).await.map(drop),
        }
    }
}
