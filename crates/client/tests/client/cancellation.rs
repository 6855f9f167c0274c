//! Drops each call that takes or gives up something at each of its await points, also during an
//! outage, and checks that nothing stays held (HOLD-3, HOLD-4). Time is virtual.

#![allow(clippy::unwrap_used, reason = "tests panic on unexpected errors")]

use std::any::Any;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use atoll_client::link::BoxFuture;
use atoll_client::{
    Client, Consumer, ConsumerBuilder, Delivery, HeldLock, Keys, Lease, LeaseState, NewMessage,
    Options, PutOp, Retention, StreamOptions,
};
use tokio::time::{Instant, sleep_until, timeout};

use crate::fake::{Fake, Fault};

/// Longer than a round of the test, so that no expiry can free anything.
const TTL: Duration = Duration::from_secs(300);
const TIMEOUT: Duration = Duration::from_secs(1);
/// Longer than the timeouts of a call and of an attempt in the background.
const OUTAGE: Duration = Duration::from_secs(12);
/// Beyond this many steps a call only repeats its attempts, so it is left to fail.
const STEPS_MAX: usize = 12;

#[derive(Clone, Copy, Debug)]
enum Outage {
    None,
    NodeDown,
    RequestsLost,
    ResponsesLost,
}

/// A call that has not been polled. It owns what it gives up, and drops what it gets.
struct Call {
    future: BoxFuture<'static, ()>,
    /// What the program has until the outage is over.
    other: Box<dyn Any + Send>,
}

type Case = (&'static str, fn(Client) -> BoxFuture<'static, Call>);

fn call(future: impl Future + Send + 'static) -> Call {
    Call { future: Box::pin(async { drop(future.await) }), other: Box::new(()) }
}

impl Call {
    fn beside(self, other: impl Any + Send) -> Self {
        Self { other: Box::new(other), ..self }
    }
}

macro_rules! cases {
    ($client:ident; $($name:literal => $prepare:expr,)*) => {
        &[$(($name, |$client| Box::pin(async move { $prepare })),)*]
    };
}

const LOCKS: &[Case] = cases! { client;
    "acquire a lock" => call(async move { client.lock("it").ttl(TTL).acquire().await }),
    "acquire in a new session" => call(async move { client.lock("it").ttl(TTL * 2).acquire().await }),
    "try a lock" => call(async move { client.lock("it").ttl(TTL).try_acquire().await }),
    "wait for a lock" => {
        let held = lock(&client).await;
        call(async move { client.lock("it").ttl(TTL).acquire().await }).beside(held)
    },
    "release a lock" => call(lock(&client).await.release()),
    "drop a lock outside the runtime" => {
        let held = lock(&client).await;
        call(async { std::thread::spawn(|| drop(held)).join().unwrap() })
    },
    "acquire permits" => call(async move { client.semaphore("permits").ttl(TTL).acquire(1).await }),
    "release permits" => {
        call(client.semaphore("permits").ttl(TTL).acquire(1).await.unwrap().release())
    },
    "campaign" => call(async move { client.election("it").ttl(TTL).campaign("me").await }),
    "resign" => call(client.election("it").ttl(TTL).campaign("me").await.unwrap().resign()),
};

const WORKERS: &[Case] = cases! { client;
    "join" => call(worker(&client).start()),
    "leave" => call(worker(&client).start().await.unwrap().close()),
    "receive" => {
        let mut worker = worker(&client).start().await.unwrap();
        call(async move { worker.next().await })
    },
    "ack" => {
        let (job, worker) = delivery(&client).await;
        call(job.ack()).beside(worker)
    },
    "nak" => {
        let (job, worker) = delivery(&client).await;
        call(job.nak(None)).beside(worker)
    },
    "ack in a transaction" => {
        let (job, worker) = delivery(&client).await;
        let txn = client.keyspace("default").txn().ack(&job);
        call(async move { (txn.commit().await, job) }).beside(worker)
    },
};

const OTHERS: &[Case] = cases! { client;
    "drop a lease" => {
        let lease = lease(&client).await;
        call(async { drop(lease) })
    },
    "revoke a lease" => {
        let lease = lease(&client).await;
        call(async move { client.keyspace("default").leases().revoke(lease.id()).await })
    },
    "watch" => call(async move {
        client.keyspace("default").watch(Keys::all()).start().await?.next().await.transpose()
    }),
    "take a snapshot" => call(async move { client.snapshot(["default"]).await }),
};

async fn lock(client: &Client) -> HeldLock {
    client.lock("it").ttl(TTL).acquire().await.unwrap()
}

async fn lease(client: &Client) -> Lease {
    let keys = client.keyspace("default");
    let lease = keys.leases().grant(TTL).await.unwrap();
    let put = PutOp { key: "leased".into(), lease: Some(lease.id()), ..PutOp::default() };
    keys.put_with(put).await.unwrap();
    lease
}

fn worker(client: &Client) -> ConsumerBuilder {
    client.stream("jobs").consumer("mailer").ttl(TTL)
}

/// The stream's only message, and the worker that has it.
async fn delivery(client: &Client) -> (Delivery, Consumer) {
    let mut worker = worker(client).start().await.unwrap();
    (worker.next().await.unwrap().unwrap(), worker)
}

async fn pass(time: Duration) {
    sleep_until(Instant::now() + time).await;
}

/// Drops the future after `steps`, of which each poll is one and each wakeup another. Returns
/// whether it had finished.
async fn drop_after(mut future: BoxFuture<'static, ()>, mut steps: usize) -> bool {
    let run = poll_fn(|context| {
        if steps > 0 && future.as_mut().poll(context).is_ready() {
            return Poll::Ready(true);
        }
        if steps <= 1 {
            return Poll::Ready(false);
        }
        steps -= 2;
        Poll::Pending
    });
    // Some calls wait for ever.
    timeout(3 * TIMEOUT, run).await.unwrap_or(true)
}

async fn cluster() -> (Fake, Client) {
    let fake = Fake::new(1);
    let client = fake.client_with(Options { timeout: TIMEOUT, ..Options::default() }).await;
    client.semaphore("permits").set_limit(1).await.unwrap();
    let jobs = client.stream("jobs");
    let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    jobs.create(options).await.unwrap();
    jobs.publish(NewMessage::default()).await.unwrap();
    (fake, client)
}

/// Returns whether the call has finished within `steps`.
async fn round((name, prepare): Case, outage: Outage, steps: usize) -> bool {
    let place = format!("{name}, outage {outage:?}, dropped after {steps} steps");
    let (fake, client) = cluster().await;
    let bystander = client.lock("bystander").ttl(TTL).acquire().await.unwrap();
    let Call { future, other } = prepare(client.clone()).await;
    pass(TIMEOUT).await;
    match outage {
        Outage::None => {}
        Outage::NodeDown => fake.down(1),
        Outage::RequestsLost => fake.filter(|_| Some(Fault::DropResponse)),
        Outage::ResponsesLost => (0..1000).for_each(|_| fake.fault(Fault::DropResponse)),
    }
    let has_finished = drop_after(future, steps).await;
    pass(OUTAGE).await;
    fake.up(1);
    fake.filter(|_| None);
    fake.clear_faults();
    pass(OUTAGE).await;
    let consumers = client.stream("jobs").info().await.unwrap().consumers;
    assert!(consumers.iter().all(|it| it.held == 0), "{place}: {consumers:?}");
    drop(other);
    pass(TIMEOUT).await;
    assert_nothing_held(&fake, &client, &place).await;
    assert_eq!(bystander.lease_state(), LeaseState::Held, "{place}: the session is still renewed");
    has_finished
}

async fn assert_nothing_held(fake: &Fake, client: &Client, place: &str) {
    assert_eq!(client.lock("it").info().await.unwrap(), None, "{place}");
    let permits = client.semaphore("permits").info().await.unwrap().unwrap().busy;
    assert_eq!((permits.held, permits.waiting), (0, 0), "{place}");
    let consumers = client.stream("jobs").info().await.unwrap().consumers;
    assert!(consumers.iter().all(|it| it.workers == 0), "{place}: {consumers:?}");
    assert_eq!(client.keyspace("default").get("leased").await.unwrap(), None, "{place}");
    assert_eq!(fake.watches(), 1, "{place}: only the catalog is watched");
}

async fn check(cases: &[Case]) {
    for case in cases {
        for outage in [Outage::None, Outage::NodeDown, Outage::RequestsLost, Outage::ResponsesLost]
        {
            for steps in (0..STEPS_MAX).chain([usize::MAX]) {
                if round(*case, outage, steps).await {
                    break;
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_lock_stays_held() {
    check(LOCKS).await;
}

#[tokio::test(start_paused = true)]
async fn no_message_stays_with_a_worker() {
    check(WORKERS).await;
}

#[tokio::test(start_paused = true)]
async fn no_lease_or_watch_stays() {
    check(OTHERS).await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_close_releases_the_locks() {
    for steps in 1..STEPS_MAX {
        let (fake, client) = cluster().await;
        let _kept = (lock(&client).await, worker(&client).start().await.unwrap());
        let closed = client.clone();
        drop_after(Box::pin(async move { closed.close().await }), steps).await;
        pass(OUTAGE).await;
        assert_nothing_held(&fake, &client, &format!("dropped after {steps} steps")).await;
    }
}
