//! Values from one byte to the limit, scans of all of them and slow watchers, in the shard of a
//! counter. Together they use up the budgets of a turn, which small requests never do.
//!
//! The version of a key counts its writes. So every read must find it between the writes that were
//! acknowledged before the read and those that were begun, and a watch must see it rise by one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use atoll_base::Rng;
use atoll_client::{EventKind, Failure, Happened, HistoryLimits, Keys, Keyspace, KeyspaceSpec};
use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use crate::harness::{Cluster, eventually, within};

/// The default of `value_bytes_max`.
const VALUE_BYTES_MAX: u64 = 8 << 20;
/// Keys are numbers. Those below this one hold documents, and this one holds the counter.
const COUNTER: usize = 32;
const LONG: Duration = Duration::from_secs(120);

/// What a client does again and again.
#[derive(Clone, Copy)]
enum Role {
    Write(usize),
    Increment,
    Scan,
    Watch,
    WatchSlowly,
}

/// The running clients.
pub(super) struct Sizes {
    keyspace: Keyspace,
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

#[derive(Default)]
struct Shared {
    /// Documents are parts of these bytes, which don't compress.
    pattern: Bytes,
    /// By key.
    writes: Vec<Writes>,
    /// The results of the acknowledged increments.
    numbers: Mutex<BTreeSet<i64>>,
    scans: AtomicU64,
    events: AtomicU64,
    is_flooding: AtomicBool,
    stop: AtomicBool,
}

#[derive(Default)]
struct Writes {
    /// Without those that were refused.
    begun: AtomicU64,
    acknowledged: AtomicU64,
}

impl Sizes {
    pub(super) async fn start(cluster: &Cluster, rng: &mut Rng) -> Self {
        let client = cluster.client(LONG).await;
        client.create_keyspace(&KeyspaceSpec::new("sizes")).await.expect("a keyspace");
        let keyspace = client.keyspace("sizes");
        let mut limits = HistoryLimits::default();
        limits.bytes = Some(128 << 20);
        keyspace.limit_history(Some(limits)).await.expect("a limit");
        let shared = Arc::new(Shared {
            pattern: (0..VALUE_BYTES_MAX / 4).flat_map(|_| rng.next_u64().to_le_bytes()).collect(),
            writes: (0..=COUNTER).map(|_| Writes::default()).collect(),
            ..Shared::default()
        });
        let mut tasks = JoinSet::new();
        let mut clients = vec![(0..COUNTER).map(Role::Write).collect(), vec![Role::Scan]];
        clients.extend([vec![Role::Watch; 6], vec![Role::WatchSlowly; 2]]);
        // One client would send its increments one after the other.
        clients.extend(vec![vec![Role::Increment]; 8]);
        for roles in clients {
            let keyspace = cluster.client(Duration::from_secs(10)).await.keyspace("sizes");
            for role in roles {
                tasks.spawn(shared.clone().run(role, keyspace.clone(), rng.fork()));
            }
        }
        Self { keyspace, shared, tasks }
    }

    /// Writes large values and reads them as fast as the cluster allows, for `length`.
    pub(super) async fn flood(&mut self, length: Duration) {
        let end = Instant::now() + length;
        self.shared.is_flooding.store(true, SeqCst);
        let is_over = async || (Instant::now() >= end).ok_or("not yet".to_owned());
        eventually("the flood is over", LONG, is_over).await;
        self.shared.is_flooding.store(false, SeqCst);
    }

    /// Waits until every count has grown.
    pub(super) async fn advance(&mut self) {
        let before = self.shared.counts();
        eventually("every size advances", LONG, async || {
            if let Some(ended) = self.tasks.try_join_next() {
                ended.expect("a client finds no violation");
            }
            let stuck = self.shared.counts().into_iter().find(|it| before.contains(it));
            stuck.map_or(Ok(()), |(name, count)| Err(format!("still {count} {name}")))
        })
        .await;
    }

    /// Stops the clients, and checks all keys once more.
    pub(super) async fn finish(self) {
        self.shared.stop.store(true, SeqCst);
        within("the clients end", LONG, self.tasks.join_all()).await;
        self.shared.scan(&self.keyspace).await.expect("the last scan");
        let counts = self.shared.counts().map(|(name, count)| format!("{count} {name}"));
        println!("checked: {}", counts.join(", "));
    }
}

impl Shared {
    fn counts(&self) -> [(&'static str, u64); 4] {
        let acknowledged = |all: &[Writes]| all.iter().map(|it| it.acknowledged.load(SeqCst)).sum();
        [
            ("documents", acknowledged(&self.writes[..COUNTER])),
            ("increments", acknowledged(&self.writes[COUNTER..])),
            ("scans of documents", self.scans.load(SeqCst)),
            ("watched changes", self.events.load(SeqCst)),
        ]
    }

    async fn run(self: Arc<Self>, role: Role, keyspace: Keyspace, mut rng: Rng) {
        let mut ticks = tokio::time::interval(Duration::from_millis(25));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !self.stop.load(SeqCst) {
            ticks.tick().await;
            let is_flooding = self.is_flooding.load(SeqCst);
            // Calls fail under faults. `advance` notices if they keep failing.
            _ = match role {
                Role::Watch => self.watch(&keyspace, None).await,
                Role::WatchSlowly => self.watch(&keyspace, Some(&mut ticks)).await,
                Role::Increment if is_flooding || rng.chance(1, 4) => {
                    self.increment(&keyspace).await
                }
                Role::Scan if is_flooding || rng.chance(1, 60) => self.scan(&keyspace).await,
                Role::Write(key) if is_flooding || rng.chance(1, 300) => {
                    // Each power of two is as likely as the others, except in a flood.
                    let is_large = is_flooding && rng.chance(3, 4);
                    let power = if is_large { 20 } else { rng.below(24) };
                    let bytes = rng.range(1 << power, 2 << power).min(VALUE_BYTES_MAX);
                    let put = keyspace.put(key.to_string(), self.document(bytes as usize));
                    self.write(key, put).await.map(drop)
                }
                _ => Ok(()),
            };
        }
    }

    async fn write<T>(
        &self,
        key: usize,
        call: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let Writes { begun, acknowledged } = &self.writes[key];
        begun.fetch_add(1, SeqCst);
        let ended = call.await;
        match &ended {
            Ok(_) => _ = acknowledged.fetch_add(1, SeqCst),
            Err(failure) if failure.happened == Happened::No => _ = begun.fetch_sub(1, SeqCst),
            Err(_) => {}
        }
        ended
    }

    async fn increment(&self, keyspace: &Keyspace) -> Result<(), Failure> {
        let number = self.write(COUNTER, keyspace.increment(COUNTER.to_string(), 1)).await?;
        let is_new = self.numbers.lock().expect("no client panicked").insert(number);
        assert!(is_new, "two increments have returned {number}");
        Ok(())
    }

    async fn scan(&self, keyspace: &Keyspace) -> Result<(), Failure> {
        let least = Vec::from_iter(self.writes.iter().map(|it| it.acknowledged.load(SeqCst)));
        let mut versions = [0; COUNTER + 1];
        for kv in keyspace.scan(Keys::all()).collect().await? {
            versions[self.checked_key(&kv.key, &kv.value, kv.version)] = kv.version;
        }
        for (key, version) in versions.into_iter().enumerate() {
            let allowed = least[key]..=self.writes[key].begun.load(SeqCst);
            assert!(
                allowed.contains(&version),
                "key {key}: version {version} is not in {allowed:?}"
            );
        }
        self.scans.fetch_add(1, SeqCst);
        Ok(())
    }

    /// Watches until the history that it needs is compacted. With `pace` it takes one response a tick.
    async fn watch(
        &self,
        keyspace: &Keyspace,
        mut pace: Option<&mut Interval>,
    ) -> Result<(), Failure> {
        let mut watch = keyspace.watch(Keys::all()).start().await?;
        let mut versions = BTreeMap::new();
        while !self.stop.load(SeqCst) {
            let next = tokio::time::timeout(Duration::from_secs(1), watch.next()).await;
            let Ok(next) = next else { continue };
            for event in next.expect("a watch ends with an error")?.events {
                let EventKind::Put(put) = event.kind else { panic!("nobody deletes {event:?}") };
                let key = self.checked_key(&event.key, &put.value, put.version);
                let last = versions.insert(key, put.version).unwrap_or(put.version - 1);
                assert_eq!(put.version, last + 1, "the next version of key {key} in a watch");
                self.events.fetch_add(1, SeqCst);
            }
            if let Some(ticks) = &mut pace {
                ticks.tick().await;
            }
        }
        Ok(())
    }

    /// The only document of this length.
    fn document(&self, bytes: usize) -> Bytes {
        self.pattern.slice(bytes..2 * bytes)
    }

    /// Checks a value, and returns the number of its key.
    fn checked_key(&self, key: &[u8], value: &[u8], version: u64) -> usize {
        let key = String::from_utf8_lossy(key).parse().expect("a number");
        let is_right = match key {
            COUNTER => value == version.to_string().as_bytes(),
            _ => !value.is_empty() && value == self.document(value.len()),
        };
        assert!(is_right, "version {version} of key {key} has a value that nobody wrote");
        key
    }
}
