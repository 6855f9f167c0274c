//! Transfers over shards, a work queue and a lock, in shards that split and merge all the time.
//! The simulator's checkers verify them, and the backups that are taken of them.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use atoll_base::{Rng, Time};
use atoll_client::backup::{BackupError, Existing, Interrupted, Users};
use atoll_client::{
    Client, Code, Failure, Happened, Keys, KeyspaceSpec, NewMessage, Protocol, ShardId, Stream,
    StreamOptions,
};
use atoll_sim::check::bank::Bank;
use atoll_sim::check::holding::{GuardedWrite, Hold, HoldEnd, Holding, LockName};
use atoll_sim::check::streams::{Outcome, Seen};
use atoll_sim::check::transfers::{self, Audit};
use atoll_sim::history::KeyNumber;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, timeout};

use crate::harness::{Cluster, eventually, within};

/// Each has half of the accounts. The first also has the queue and the lock.
const KEYSPACES: [(&str, Protocol); 2] =
    [("mixed", Protocol::Raft), ("mixed-pb", Protocol::PrimaryBackup)];
const BANK: Bank = Bank { accounts: 16, total: 16_000 };
/// Where shards split: among the accounts, and before the queue, the lock and the key it guards.
const BOUNDARIES: [&str; 6] = ["account/2", "account/4", "account/6", "j", "l", "w"];
const LOCK: LockName = (ShardId(0), 0);
/// So many of the backups are restored.
const RESTORES: usize = 4;
const LEASE: Duration = Duration::from_secs(3);
const LONG: Duration = Duration::from_secs(120);

/// What a client does again and again.
#[derive(Clone, Copy)]
enum Role {
    Transfer,
    Audit,
    Publish,
    Consume,
    Lock,
    Reshape,
    Backup,
}

#[derive(Default)]
struct History {
    transfers_begun: u64,
    transfers: u64,
    audits: u64,
    queue: Seen,
    lock: Holding,
    splits: u64,
    merges: u64,
    backups: Vec<Saved>,
    /// By role, if its last call failed.
    last_failures: [Option<String>; 7],
}

/// A complete backup, and what the history says about its moment.
#[derive(Clone)]
struct Saved {
    folder: PathBuf,
    /// Transfers acknowledged before it began, and begun before it ended.
    transfers: RangeInclusive<u64>,
    /// The same for publishes.
    messages: RangeInclusive<usize>,
}

impl History {
    fn published(&self) -> usize {
        self.queue.published.iter().filter(|it| matches!(it.1, Outcome::Done(_))).count()
    }

    fn counts(&self) -> [(&'static str, u64); 9] {
        let acknowledged =
            self.queue.acknowledged.iter().filter(|it| it.2 == Outcome::Done(())).count();
        [
            ("transfers", self.transfers),
            ("audits", self.audits),
            ("messages published", self.published() as u64),
            ("messages acknowledged", acknowledged as u64),
            ("locks held", self.lock.holds.len() as u64),
            ("guarded writes", self.lock.writes.len() as u64),
            ("splits", self.splits),
            ("merges", self.merges),
            ("backups", self.backups.len() as u64),
        ]
    }
}

/// The running clients.
pub(super) struct Workloads {
    worker: Worker,
    tasks: JoinSet<()>,
}

#[derive(Clone)]
struct Worker {
    client: Client,
    history: Arc<Mutex<History>>,
    stop: Arc<AtomicBool>,
    began: Instant,
    backups: PathBuf,
}

impl Workloads {
    pub(super) async fn start(cluster: &Cluster, rng: &mut Rng) -> Self {
        use Role::{Audit, Backup, Consume, Lock, Publish, Reshape, Transfer};
        let client = cluster.client(Duration::from_secs(20)).await;
        for (name, protocol) in KEYSPACES {
            let spec = KeyspaceSpec { protocol, ..KeyspaceSpec::new(name) };
            client.create_keyspace(&spec).await.expect("a keyspace");
        }
        for (keyspace, key) in (0..BANK.accounts.into()).map(account) {
            let balance = BANK.total / u64::from(BANK.accounts);
            client.keyspace(keyspace).put(key, balance.to_string()).await.expect("an account");
        }
        let (history, stop, backups) = (Arc::default(), Arc::default(), cluster.folder().into());
        let worker = Worker { client, history, stop, began: Instant::now(), backups };
        worker.queue().create(StreamOptions::default()).await.expect("a stream");
        let mut tasks = JoinSet::new();
        let users = [Transfer, Transfer, Transfer, Audit, Publish, Consume, Consume, Lock, Lock];
        for role in users.into_iter().chain([Reshape, Backup]) {
            // Shorter than some faults, so that outcomes are unknown and operations are abandoned.
            let client = cluster.client(Duration::from_secs(5)).await;
            tasks.spawn(Worker { client, ..worker.clone() }.run(role, rng.fork()));
        }
        Self { worker, tasks }
    }

    /// Waits until every count has grown.
    pub(super) async fn advance(&mut self) {
        let before = self.worker.history().counts();
        eventually("every workload advances", LONG, async || {
            if let Some(ended) = self.tasks.try_join_next() {
                ended.expect("a client finds no violation");
            }
            let stuck = self.worker.history().counts().into_iter().find(|it| before.contains(it));
            let failures = &self.worker.history().last_failures;
            stuck.map_or(Ok(()), |(name, count)| Err(format!("still {count} {name}: {failures:?}")))
        })
        .await;
    }

    /// Stops the clients, empties the queue and checks the history.
    pub(super) async fn finish(self) {
        let Self { worker, tasks } = self;
        worker.stop.store(true, SeqCst);
        within("the clients end", LONG, tasks.join_all()).await;
        worker.audit().await.expect("the last audit");
        let messages = bodies(&worker.queue()).await;
        worker.history().queue.stream = messages;
        eventually("every message is settled once", LONG, async || {
            worker.consume().await.map_err(|failure| failure.to_string())?;
            worker.history().queue.check().map_err(|violation| violation.to_string())
        })
        .await;
        worker.history().lock.check().unwrap_or_else(|violation| panic!("{violation}"));
        let backups = worker.history().backups.clone();
        for (number, saved) in backups.iter().step_by(backups.len().div_ceil(RESTORES)).enumerate()
        {
            worker.check_backup(saved, number).await;
        }
        let counts = worker.history().counts().map(|(name, count)| format!("{count} {name}"));
        println!("checked: {}", counts.join(", "));
    }
}

impl Worker {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("no client panicked")
    }

    fn queue(&self) -> Stream {
        self.client.keyspace(KEYSPACES[0].0).stream("jobs")
    }

    fn now(&self) -> Time {
        Time::from_millis(0).after(self.began.elapsed())
    }

    async fn run(self, role: Role, mut rng: Rng) {
        let period = match role {
            Role::Backup => 1500,
            Role::Audit | Role::Reshape => 500,
            _ => 40,
        };
        let mut ticks = tokio::time::interval(Duration::from_millis(period));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !self.stop.load(SeqCst) {
            ticks.tick().await;
            // Calls fail under faults. `advance` notices if they keep failing.
            let ended = match role {
                Role::Transfer => self.transfer(&mut rng).await,
                Role::Audit => self.audit().await,
                Role::Publish => self.publish(rng.next_u64()).await,
                Role::Consume => self.consume().await,
                Role::Lock => self.lock().await,
                Role::Reshape => self.reshape(&mut rng).await,
                Role::Backup => self.back_up(&mut rng).await,
            };
            self.history().last_failures[role as usize] = ended.err().map(|it| it.to_string());
        }
    }

    async fn transfer(&self, rng: &mut Rng) -> Result<(), Failure> {
        let accounts = u64::from(BANK.accounts);
        let (from, wanted) = (rng.below(accounts), rng.below(100));
        let to = (from + rng.range(1, accounts)) % accounts;
        self.history().transfers_begun += 1;
        let transfer = self.client.transaction(|txn| async move {
            let (from, to) = (account(from), account(to));
            let source = number(&txn.get(from.0, from.1.clone()).await?.expect("an account"));
            let target = number(&txn.get(to.0, to.1.clone()).await?.expect("an account"));
            let amount = wanted.min(source);
            txn.put(from.0, from.1, (source - amount).to_string());
            txn.put(to.0, to.1, (target + amount).to_string());
            Ok(())
        });
        let ended = transfer.await;
        match outcome(&ended, |()| ()) {
            Outcome::Done(()) => self.history().transfers += 1,
            Outcome::Refused => self.history().transfers_begun -= 1,
            Outcome::Unknown => {}
        }
        ended
    }

    async fn audit(&self) -> Result<(), Failure> {
        let acknowledged = self.history().transfers;
        let accounts = self.accounts(KEYSPACES.map(|(name, _)| name)).await?;
        let audit = Audit { accounts, acknowledged, begun: self.history().transfers_begun };
        transfers::check(&audit, BANK).unwrap_or_else(|violation| panic!("{violation}"));
        self.history().audits += 1;
        Ok(())
    }

    /// The number, balance and version of each account, at one moment.
    async fn accounts(&self, keyspaces: [&str; 2]) -> Result<Vec<(KeyNumber, u64, u64)>, Failure> {
        let snapshot = self.client.snapshot(keyspaces).await?;
        let mut rows = Vec::new();
        for name in keyspaces {
            rows.extend(snapshot.keyspace(name)?.scan(Keys::prefix("account/")).collect().await?);
        }
        Ok((0..).zip(rows).map(|(n, kv)| (KeyNumber(n), number(&kv.value), kv.version)).collect())
    }

    /// Takes a backup. Three of four are incremental, and no later one is taken until that succeeds.
    async fn back_up(&self, rng: &mut Rng) -> Result<(), Failure> {
        let folder = self.backups.join(format!("backup-{}", rng.next_u64()));
        let mut backup = self.client.backup(&folder).select(KEYSPACES[0].0).select(KEYSPACES[1].0);
        let count = self.history().backups.len();
        if let Some(last) = self.history().backups.last().filter(|_| !count.is_multiple_of(4)) {
            backup = backup.after(&last.folder);
        }
        let transfers = self.history().transfers;
        let messages = self.history().published();
        match backup.create(Interrupted::Restart).await {
            Ok(_) => {}
            Err(BackupError::Cluster(failure)) => return Err(failure),
            Err(error) => return Err(Failure::new(Code::Internal, error.to_string())),
        }
        let mut history = self.history();
        // One publish may be running.
        let messages = messages..=history.queue.published.len() + 1;
        let transfers = transfers..=history.transfers_begun;
        history.backups.push(Saved { folder, transfers, messages });
        Ok(())
    }

    /// Restores a backup beside the originals. It must show one moment at which it was running.
    async fn check_backup(&self, saved: &Saved, number: usize) {
        let [first, second] = KEYSPACES.map(|(name, _)| format!("{name}-{number}"));
        let backup = self.client.backup(&saved.folder).select_as(KEYSPACES[0].0, &first);
        let backup = backup.select_as(KEYSPACES[1].0, &second);
        backup.restore(Existing::Refuse, Users::IntoNewCluster).await.expect("a restore");
        let accounts = self.accounts([&first, &second]).await.expect("the restored accounts");
        let (acknowledged, begun) = saved.transfers.clone().into_inner();
        let checked = transfers::check(&Audit { accounts, acknowledged, begun }, BANK);
        checked.unwrap_or_else(|violation| panic!("in a backup: {violation}"));
        let messages = bodies(&self.client.keyspace(&first).stream("jobs")).await;
        let count = messages.len();
        assert!(saved.messages.contains(&count), "{count} messages, not {:?}", saved.messages);
        assert!(self.history().queue.stream.starts_with(&messages), "a backup has other messages");
    }

    async fn publish(&self, value: u64) -> Result<(), Failure> {
        let message = NewMessage { body: value.to_string().into(), ..NewMessage::default() };
        let ended = self.queue().publish(message).await;
        self.history().queue.published.push((value, outcome(&ended, |it| it.offset)));
        ended.map(drop)
    }

    /// Acknowledges messages until none arrives for a while.
    async fn consume(&self) -> Result<(), Failure> {
        let consumer = self.queue().consumer("workers").from(1).prefetch(4).tries(1000).ttl(LEASE);
        let mut consumer = consumer.start().await?;
        while let Ok(Some(delivery)) = timeout(Duration::from_secs(1), consumer.next()).await {
            let delivery = delivery?;
            let (offset, token) = (delivery.id().offset, delivery.id().token.0);
            self.history().queue.delivered.push((offset, token, number(&delivery.message().body)));
            let ended = delivery.ack().await;
            self.history().queue.acknowledged.push((offset, token, outcome(&ended, |()| ())));
        }
        consumer.close().await
    }

    async fn lock(&self) -> Result<(), Failure> {
        let (keyspace, called) = (self.client.keyspace(KEYSPACES[0].0), self.now());
        let held = keyspace.lock("lock").ttl(LEASE).wait(LEASE).acquire().await?;
        let (token, from) = (held.token().0, self.now());
        let valid_until = from.after(held.valid_for());
        let written = keyspace.guarded_by(held.guard()).put("written", token.to_string()).await;
        if let Ok(put) = &written {
            let write = GuardedWrite { lock: LOCK, token, called: from, revision: put.revision };
            self.history().lock.writes.push(write);
        }
        // A grant can arrive after its lease has ended.
        if valid_until > from {
            let (until, end, delay) =
                (self.now().min(valid_until), HoldEnd::Released, Duration::ZERO);
            let hold = Hold { lock: LOCK, token, called, from, until, end, delay };
            self.history().lock.holds.push(hold);
        }
        held.release().await.and(written.map(drop))
    }

    /// Adds or removes a boundary, so that a keyspace has about three shards.
    async fn reshape(&self, rng: &mut Rng) -> Result<(), Failure> {
        let (name, _) = *rng.pick(&KEYSPACES).expect("keyspaces");
        let shards = self.client.describe_keyspace(name).await?.shards;
        let key = *rng.pick(&BOUNDARIES).expect("boundaries");
        if shards.len() as u64 > rng.range(1, 4) {
            self.client.merge(name, rng.pick(&shards[1..]).expect("shards").start.clone()).await?;
            self.history().merges += 1;
        } else if shards.iter().all(|shard| shard.start != key) {
            self.client.split(name, key).await?;
            self.history().splits += 1;
        }
        Ok(())
    }
}

async fn bodies(stream: &Stream) -> Vec<u64> {
    let (mut messages, mut bodies) = (stream.read().from(1).start(), Vec::new());
    while let Some(message) = messages.next().await {
        bodies.push(number(&message.expect("a message").body));
    }
    bodies
}

/// The keyspace and key of an account.
fn account(number: u64) -> (&'static str, String) {
    (KEYSPACES[number as usize % 2].0, format!("account/{}", number / 2))
}

fn number(bytes: &[u8]) -> u64 {
    String::from_utf8_lossy(bytes).parse().expect("a number")
}

fn outcome<T, U>(ended: &Result<T, Failure>, result: impl Fn(&T) -> U) -> Outcome<U> {
    match ended {
        Ok(done) => Outcome::Done(result(done)),
        Err(failure) if failure.happened == Happened::No => Outcome::Refused,
        Err(_) => Outcome::Unknown,
    }
}
