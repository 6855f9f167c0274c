//! What distance costs: latencies, work on many shards, the loss of a region, and moves.
//!
//! It runs one `atoll dev` with the regions `eu`, `us` and `ap`. Every keyspace has its home in
//! `eu`. Writes in the background are open loops, so a slow one does not lower their rate.

mod dev;
mod latency;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_client::{
    Client, Keys, Keyspace, KeyspaceSpec, NewMessage, Protocol, RegionPolicy, StreamOptions,
};
use atoll_cluster::ReportedState;
use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};

use self::dev::Dev;
use crate::arguments::PlanArgs;

/// The names of keyspaces.
const SURVIVE: &str = "survive";
const HOME: &str = "home";
const LEADERLESS: &str = "leaderless";
const WIDE: &str = "wide";
const MOVED: &str = "moved";

const WIDE_SHARDS: u64 = 32;
const LARGE_VALUE_BYTES: usize = 10_000;
const POLL: Duration = Duration::from_millis(50);
/// How long a region stays isolated.
const OUTAGE: Duration = Duration::from_secs(5);
/// No measurement takes longer.
const STEP_MAX: Duration = Duration::from_secs(180);
/// Writes in flight, beyond which the cluster counts as overloaded.
const WRITES_MAX: usize = 50_000;

const RTT: &str = "100ms";
const MEGABYTES: u64 = 128;

/// The flags of `regions`.
#[derive(clap::Args)]
pub(crate) struct RegionsArgs {
    /// The atoll binary; defaults to the one next to this program.
    #[arg(long, env = "ATOLL_BIN")]
    binary: Option<PathBuf>,
    /// Round trips between the regions eu, us and ap, as for `atoll dev`.
    #[arg(long, default_value = RTT)]
    rtt: String,
    /// Megabytes of the shard that is moved. `--rate` sets its puts, by default 2,000 per second.
    #[arg(long, default_value_t = MEGABYTES, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    megabytes: u64,
}

impl RegionsArgs {
    pub(crate) fn with_defaults(binary: Option<PathBuf>) -> Self {
        Self { binary, rtt: RTT.to_owned(), megabytes: MEGABYTES }
    }

    pub(crate) async fn run(&self, plan: &PlanArgs) -> Result<()> {
        let binary = crate::atoll::binary(self.binary.as_deref())?;
        let dev = Dev::start(binary, &plan.folder, &self.rtt).await?;
        let (local, eu, us) =
            tokio::try_join!(dev.client(None), dev.client(Some("eu")), dev.client(Some("us")))?;
        create_keyspaces(&local).await?;
        latency::print_table(&eu, &us).await?;
        println!();
        many_shards(&us.keyspace(WIDE)).await?;
        backup(&dev, &local).await?;
        lose_home(&dev, &local, &us).await?;
        fill(&local.keyspace(MOVED), self.megabytes).await?;
        row("move of one replica, idle", move_to(&dev, &local, "us").await?);
        let (rate, keyspace) = (plan.rate.unwrap_or(2000.0), local.keyspace(MOVED));
        let (moved, _) = during_puts(&keyspace, rate, move_to(&dev, &local, "eu")).await?;
        row(&format!("move of one replica, {rate} puts/s"), moved);
        dev.stop().await
    }
}

fn row(what: &str, result: String) {
    println!("{what:52}{result}");
}

fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}

fn home_in(region: &str) -> Result<RegionPolicy> {
    let mut policy = RegionPolicy::default();
    policy.home = Some(region.parse()?);
    Ok(policy)
}

fn key(number: u64) -> Bytes {
    format!("key{:02}/{number}", number % WIDE_SHARDS).into()
}

async fn create_keyspaces(client: &Client) -> Result<()> {
    let (mut survive, mut read_in) = (home_in("eu")?, home_in("eu")?);
    survive.survives_region = true;
    read_in.read_in.insert("us".parse()?);
    let split = |name, split_keys| KeyspaceSpec { split_keys, ..KeyspaceSpec::new(name) };
    let (protocol, shards) = (Protocol::Leaderless, Some(1));
    for (spec, policy) in [
        (split(SURVIVE, vec!["m".into()]), &survive),
        (split(HOME, vec!["m".into()]), &read_in),
        (KeyspaceSpec { protocol, shards, ..KeyspaceSpec::new(LEADERLESS) }, &survive),
        (split(WIDE, (2..WIDE_SHARDS).map(key).collect()), &survive),
        (KeyspaceSpec { replicas: Some(1), ..KeyspaceSpec::new(MOVED) }, &home_in("eu")?),
    ] {
        client.create_keyspace_in(&spec, None, policy).await?;
        if spec.protocol != Protocol::Leaderless {
            client.balance_keyspace(&spec.name, |it| it.auto_split = false).await?;
        }
    }
    // Only after a split does a lease span all shards.
    client.split(WIDE, key(1)).await?;
    Ok(())
}

async fn many_shards(wide: &Keyspace) -> Result<()> {
    // Finds the leaders.
    wide.scan(Keys::all()).count().await?;
    let start = Instant::now();
    let (id, _) = wide.leases().grant_only(None, Duration::from_secs(60)).await?;
    let granted = start.elapsed();
    ensure!(wide.leases().renew(id).await?.is_some(), "the lease has ended");
    let renewed = start.elapsed() - granted;
    let result = format!("grant {}, renewal {}", seconds(granted), seconds(renewed));
    row(&format!("lease over {WIDE_SHARDS} shards, from us"), result);
    let start = Instant::now();
    wide.scan(Keys::all()).count().await?;
    row(&format!("count over {WIDE_SHARDS} shards, from us"), seconds(start.elapsed()));
    Ok(wide.leases().revoke(id).await.map(drop)?)
}

/// Runs `work` during these writes per second. Returns its result, and the longest write.
async fn during<T, F: Future<Output = Result<()>> + Send + 'static>(
    rate: f64,
    write: impl Fn(u64) -> F,
    work: impl Future<Output = Result<T>>,
) -> Result<(T, Duration)> {
    let (mut ticks, mut writes) = (interval(Duration::from_secs_f64(1.0 / rate)), JoinSet::new());
    let (mut work, mut longest) = (std::pin::pin!(timeout(STEP_MAX, work)), Duration::ZERO);
    let mut number = 0;
    let result = loop {
        tokio::select! {
            result = &mut work => break result.context("a measurement does not end")??,
            Some(took) = writes.join_next() => longest = longest.max(took??),
            _ = ticks.tick() => {
                ensure!(writes.len() < WRITES_MAX, "the cluster can't take {rate} writes/s");
                let (write, start) = (write(number), Instant::now());
                writes.spawn(async move { write.await.map(|()| start.elapsed()) });
                number += 1;
            }
        }
    };
    for took in writes.join_all().await {
        longest = longest.max(took?);
    }
    Ok((result, longest))
}

async fn during_puts<T>(
    keyspace: &Keyspace,
    rate: f64,
    work: impl Future<Output = Result<T>>,
) -> Result<(T, Duration)> {
    let put = |number| {
        let keyspace = keyspace.clone();
        async move { Ok(keyspace.put(key(number), vec![7; 256]).await.map(drop)?) }
    };
    during(rate, put, work).await
}

async fn backup(dev: &Dev, local: &Client) -> Result<()> {
    let wide = local.keyspace(WIDE);
    wide.stream("events").create(StreamOptions::default()).await?;
    let write = |number| {
        let wide = wide.clone();
        async move {
            let stream = wide.stream("events");
            tokio::try_join!(wide.put(key(number), "1"), stream.publish(NewMessage::default()))?;
            Ok(())
        }
    };
    let work = async {
        let start = Instant::now();
        dev.backup_from("us").await?;
        Ok(start.elapsed())
    };
    let (took, longest) = during(50.0, write, work).await?;
    let result = format!("{}, longest write {}", seconds(took), seconds(longest));
    row("backup from us, 50 puts and 50 messages per second", result);
    Ok(())
}

async fn lose_home(dev: &Dev, local: &Client, far: &Client) -> Result<()> {
    let keyspace = far.keyspace(SURVIVE);
    let outage = async {
        sleep(Duration::from_secs(1)).await;
        dev.act("isolate", "eu")?;
        sleep(OUTAGE).await;
        Ok(())
    };
    let ((), longest) = during_puts(&keyspace, 50.0, outage).await?;
    row("longest put from us when eu is cut off", seconds(longest));
    let catalog = local.catalog();
    let id = catalog.require_keyspace(SURVIVE)?.record.id;
    let shard = catalog.shard_of(id, &key(0)).context("the keys have no shard")?;
    let is_home = |node| catalog.balance().region(node).is_some_and(|it| it.as_str() == "eu");
    let home = shard.members.iter().map(|it| it.node).find(|node| is_home(*node));
    let home = home.context("the shard has no replica in its home")?;
    let recovery = async {
        dev.act("rejoin", "eu")?;
        let start = Instant::now();
        while !local
            .replicas_of(home)
            .await?
            .iter()
            .any(|it| it.shard == shard.shard && it.state() == ReportedState::Leader)
        {
            sleep(POLL).await;
        }
        Ok(start.elapsed())
    };
    let (took, _) = during_puts(&keyspace, 50.0, recovery).await?;
    row("time until eu leads again, 50 puts/s", seconds(took));
    Ok(())
}

async fn fill(keyspace: &Keyspace, megabytes: u64) -> Result<()> {
    let mut rng = atoll_base::Rng::new(1);
    let mut value = || -> Vec<u8> {
        std::iter::repeat_with(|| rng.next_u64().to_le_bytes())
            .flatten()
            .take(LARGE_VALUE_BYTES)
            .collect()
    };
    let keys: Vec<u64> = (0..megabytes * 1_000_000 / LARGE_VALUE_BYTES as u64).collect();
    for keys in keys.chunks(40) {
        let put = |batch: atoll_client::Batch, number| batch.put(format!("large{number}"), value());
        keys.iter().fold(keyspace.batch(), put).commit().await?;
    }
    Ok(())
}

/// Moves the only replica of a keyspace. Its rate is that from the first chunk to the last one.
async fn move_to(dev: &Dev, client: &Client, region: &str) -> Result<String> {
    let source = client.describe_keyspace(MOVED).await?.shards[0].members[0].node;
    let (start, before) = (Instant::now(), dev.snapshot_bytes(source).await?);
    let (mut sent, mut first, mut last) = (0, start, start);
    let mut place =
        std::pin::pin!(client.place_keyspace(MOVED, home_in(region)?).wait(STEP_MAX).run());
    loop {
        if let Ok(placed) = timeout(POLL, &mut place).await {
            placed?;
            break;
        }
        match dev.snapshot_bytes(source).await? - before {
            0 => first = Instant::now(),
            now if now > sent => (sent, last) = (now, Instant::now()),
            _ => {}
        }
    }
    let megabytes = sent as f64 / 1e6;
    let rate = megabytes / last.duration_since(first).as_secs_f64();
    Ok(format!("{rate:.1} MB/s, {megabytes:.0} MB sent, {} in all", seconds(start.elapsed())))
}
