//! Transfers over shards, a work queue and a lock, in shards that split and merge all the time.
//! The simulator's checkers verify them.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use atoll_base::{Rng, Time};
use atoll_client::{
    Client, Failure, Happened, Keys, KeyspaceSpec, NewMessage, Protocol, ShardId, Stream,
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
    /// By role, if its last call failed.
    last_failures: [Option<String>; 6],
}

impl History {
    fn counts(&self) -> [(&'static str, u64); 8] {
        let Seen { published, acknowledged, .. } = &self.queue;
        let published = published.iter().filter(|it| matches!(it.1, Outcome::Done(_))).count();
        let acknowledged = acknowledged.iter().filter(|it| it.2 == Outcome::Done(())).count();
        [
            ("transfers", self.transfers),
            ("audits", self.audits),
            ("messages published", published as u64),
            ("messages acknowledged", acknowledged as u64),
            ("locks held", self.lock.holds.len() as u64),
            ("guarded writes", self.lock.writes.len() as u64),
            ("splits", self.splits),
            ("merges", self.merges),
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
}

impl Workloads {
    pub(super) async fn start(cluster: &Cluster, rng: &mut Rng) -> Self {
        use Role::{Audit, Consume, Lock, Publish, Reshape, Transfer};
        let client = cluster.client(Duration::from_secs(20)).await;
        for (name, protocol) in KEYSPACES {
            let spec = KeyspaceSpec { protocol, ..KeyspaceSpec::new(name) };
            client.create_keyspace(&spec).await.expect("a keyspace");
        }
        for (keyspace, key) in (0..BANK.accounts.into()).map(account) {
            let balance = BANK.total / u64::from(BANK.accounts);
            client.keyspace(keyspace).put(key, balance.to_string()).await.expect("an account");
        }
        let worker =
            Worker { client, history: Arc::default(), stop: Arc::default(), began: Instant::now() };
        worker.queue().create(StreamOptions::default()).await.expect("a stream");
        let mut tasks = JoinSet::new();
        for role in
            [Transfer, Transfer, Transfer, Audit, Publish, Consume, Consume, Lock, Lock, Reshape]
        {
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
        let mut messages = worker.queue().read().from(1).start();
        while let Some(message) = messages.next().await {
            worker.history().queue.stream.push(number(&message.expect("a message").body));
        }
        eventually("every message is settled once", LONG, async || {
            worker.consume().await.map_err(|failure| failure.to_string())?;
            worker.history().queue.check().map_err(|violation| violation.to_string())
        })
        .await;
        worker.history().lock.check().unwrap_or_else(|violation| panic!("{violation}"));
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
        let period = if matches!(role, Role::Audit | Role::Reshape) { 500 } else { 40 };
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
        let names = KEYSPACES.map(|(name, _)| name);
        let snapshot = self.client.snapshot(names).await?;
        let mut rows = Vec::new();
        for name in names {
            rows.extend(snapshot.keyspace(name)?.scan(Keys::prefix("account/")).collect().await?);
        }
        let accounts = (0..).zip(rows).map(|(n, kv)| (KeyNumber(n), number(&kv.value), kv.version));
        let begun = self.history().transfers_begun;
        let audit = Audit { accounts: accounts.collect(), acknowledged, begun };
        transfers::check(&audit, BANK).unwrap_or_else(|violation| panic!("{violation}"));
        self.history().audits += 1;
        Ok(())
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
