//! Calls that wait for one key, against a fake cluster with paused time.

#![allow(clippy::unwrap_used, reason = "tests panic on unexpected errors")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use atoll_api::Op;
use atoll_base::Rng;
use atoll_client::link::{AnswerSource, BoxFuture, Connection, Connector, Link, Reply};
use atoll_client::{Code, Failure, Happened, Increment, Keyspace, Options, wait_for_rate_quotas};
use atoll_cluster::RequestBody;
use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use crate::fake::{Fake, Fault};

const ROUND_TRIP: Duration = Duration::from_millis(40);

/// Delays each response by a round trip.
struct Far<T>(T);

type Delayed = mpsc::Receiver<(Instant, Result<Vec<Reply>, Failure>)>;

impl Connector for Far<Fake> {
    fn link(&self, address: &str) -> Result<Arc<dyn Link>, Failure> {
        Ok(Arc::new(Far(self.0.link(address)?)))
    }
}

impl Link for Far<Arc<dyn Link>> {
    fn connect(&self) -> BoxFuture<'_, Result<Connection, Failure>> {
        Box::pin(async {
            let Connection { calls, mut answers } = self.0.connect().await?;
            let (sender, delayed) = mpsc::channel(10_000);
            tokio::spawn(async move {
                loop {
                    let mut replies = Vec::new();
                    let received = answers.receive(&mut replies).await.map(|()| replies);
                    let has_ended = received.is_err();
                    if sender.send((Instant::now() + ROUND_TRIP, received)).await.is_err()
                        || has_ended
                    {
                        return;
                    }
                }
            });
            Ok(Connection { calls, answers: Box::new(Far(delayed)) })
        })
    }
}

impl AnswerSource for Far<Delayed> {
    fn receive<'a>(
        &'a mut self,
        replies: &'a mut Vec<Reply>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async {
            let (due, received) = self.0.recv().await.unwrap();
            sleep_until(due).await;
            replies.extend(received?);
            Ok(())
        })
    }
}

async fn far_cluster() -> (Fake, Keyspace) {
    connect_far(Fake::new(3)).await
}

async fn connect_far(fake: Fake) -> (Fake, Keyspace) {
    let options = Options { timeout: Duration::from_secs(10), ..Options::default() };
    let builder = fake.builder(1).links(Arc::new(Far(fake.clone()))).options(options);
    let keys = builder.connect().await.unwrap().keyspace("default");
    keys.put("other", "1").await.unwrap();
    (fake, keys)
}

/// A call on a number. Its result is the number that it has found or left, if it tells one.
#[derive(Clone, Copy, Debug)]
enum Call {
    Put(i64),
    Delete,
    Get,
    /// With the bound `MAX`.
    Increment(i64),
}

const MAX: i64 = 100;

impl Call {
    fn random(rng: &mut Rng) -> Self {
        match rng.below(8) {
            0 | 1 => Self::Put(rng.below(100) as i64),
            2 => Self::Delete,
            3 | 4 => Self::Get,
            _ => Self::Increment(1 + rng.below(40) as i64),
        }
    }

    async fn make(self, keys: &Keyspace) -> Result<Option<i64>, Failure> {
        let number = |value: &[u8]| std::str::from_utf8(value).unwrap().parse().unwrap();
        match self {
            Self::Put(value) => keys.put("k", value.to_string()).await.map(|_| None),
            Self::Delete => Ok(keys.delete("k").await?.then_some(0)),
            Self::Get => Ok(keys.get("k").await?.map(|it| number(&it.value))),
            Self::Increment(by) => {
                match keys.increment_with(Increment::new("k", by).max(MAX)).await {
                    Err(it) if Increment::is_out_of_bounds(&it) && it.happened == Happened::No => {
                        Ok(None)
                    }
                    result => result.map(Some),
                }
            }
        }
    }

    fn apply(self, state: &mut Option<i64>) -> Option<i64> {
        match self {
            Self::Put(value) => state.replace(value).and(None),
            Self::Delete => state.take().map(|_| 0),
            Self::Get => *state,
            Self::Increment(by) => {
                let sum = Some(state.unwrap_or(0) + by).filter(|it| *it <= MAX);
                *state = sum.or(*state);
                sum
            }
        }
    }
}

/// Begins a call every 10 ms in one task. Checks each result against a model that leaves out the
/// failed calls, and returns their number and the longest time of a call.
async fn steady(keys: &Keyspace, seed: u64, count: u32) -> (usize, Duration) {
    let mut rng = Rng::new(seed);
    let calls: Vec<_> = (0..count).map(|_| Call::random(&mut rng)).collect();
    let start = Instant::now();
    let make = async |(at, call): (u32, &Call)| {
        let began = start + Duration::from_millis(10) * at;
        sleep_until(began).await;
        (call.make(keys).await, began.elapsed())
    };
    let results = join_all((0..).zip(&calls).map(make)).await;
    let mut state = None;
    for (at, (call, (result, _))) in calls.iter().zip(&results).enumerate() {
        match result {
            Ok(found) => assert_eq!(*found, call.apply(&mut state), "seed {seed}, {at}: {call:?}"),
            Err(it) => {
                assert_eq!(it.happened, Happened::No, "seed {seed}, {at}: {it}");
                assert!(
                    it.message.starts_with("refused by the test") || it.code != Code::Overloaded,
                    "{it}"
                );
            }
        }
    }
    assert_eq!(Call::Get.make(keys).await.unwrap(), state, "seed {seed}");
    let failed = results.iter().filter(|it| it.0.is_err()).count();
    (failed, results.iter().map(|it| it.1).max().unwrap())
}

#[tokio::test(start_paused = true)]
async fn steady_calls_on_one_key_take_a_few_round_trips_each() {
    let (_fake, keys) = far_cluster().await;
    let (failed, longest) = steady(&keys, 1, 1000).await;
    assert_eq!(failed, 0);
    assert!(longest <= 5 * ROUND_TRIP, "{longest:?}");
}

#[tokio::test(start_paused = true)]
async fn lost_connections_and_new_leaders_fail_no_call_and_keep_the_order() {
    for seed in 0..10 {
        let (fake, keys) = far_cluster().await;
        let faults = async {
            let mut rng = Rng::new(seed);
            loop {
                sleep(Duration::from_millis(150 + rng.below(300))).await;
                match rng.below(3) {
                    0 => fake.disconnect(),
                    1 => fake.fault(Fault::Disconnect),
                    _ => fake.move_leader(2, 1 + rng.below(3)),
                }
            }
        };
        tokio::select! {
            biased;
            (failed, _) = steady(&keys, seed, 300) => assert_eq!(failed, 0, "seed {seed}"),
            () = faults => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn refused_call_is_not_retried_after_a_later_one_has_taken_effect() {
    let mut all_failed = 0;
    for seed in 0..10 {
        let (fake, keys) = far_cluster().await;
        let mut rng = Rng::new(seed);
        fake.filter(move |it| {
            let is_refused = matches!(it.body, RequestBody::Command(_)) && rng.below(20) == 0;
            is_refused.then_some(Fault::Refuse(Code::Overloaded))
        });
        fake.fault(Fault::Disconnect);
        all_failed += steady(&keys, seed, 300).await.0;
    }
    assert!(all_failed > 0, "no refusal came before a later write");
}

#[tokio::test(start_paused = true)]
async fn group_that_is_refused_from_some_call_on_is_sent_again() {
    let (fake, keys) = far_cluster().await;
    let seen = AtomicU64::new(0);
    fake.filter(move |it| {
        let is_put = matches!(&it.body, RequestBody::Command(it) if matches!(it.op, Op::Put(_)));
        let is_refused = is_put && (5..22).contains(&seen.fetch_add(1, Relaxed));
        is_refused.then_some(Fault::Refuse(Code::Overloaded))
    });
    let puts = join_all((0..20).map(|n| keys.put("k", n.to_string()))).await;
    assert!(puts.into_iter().map(|it| it.unwrap().revision).is_sorted());
    let last = keys.get("k").await.unwrap().unwrap();
    assert_eq!((&last.value[..], last.version), (&b"19"[..], 20));
}

#[tokio::test(start_paused = true)]
async fn timeout_counts_from_the_call_although_earlier_calls_succeed() {
    let (_fake, keys) = far_cluster().await;
    let began = Instant::now();
    // More than 10 s of round trips, since each of these values fills a group.
    let value = atoll_client::Bytes::from(vec![0; 256 << 10]);
    let puts = join_all((0..300).map(|_| keys.put("k", value.clone()))).await;
    assert!(began.elapsed() <= Duration::from_millis(10_100), "{:?}", began.elapsed());
    assert!(puts[200].is_ok());
    let late = puts[299].as_ref().unwrap_err();
    assert_eq!(late.code, Code::DeadlineExceeded);
}

/// Admits a command for each `interval`, and any delete, as a rate quota with its reserve does.
fn limit_rate(fake: &Fake, interval: Duration) {
    let mut next = Instant::now();
    fake.filter(move |it| {
        let RequestBody::Command(command) = &it.body else { return None };
        if matches!(command.op, Op::Delete(_)) {
            return None;
        }
        let is_early = Instant::now() < next;
        next = if is_early { next } else { Instant::now() + interval };
        is_early.then_some(Fault::OverRate)
    });
}

#[tokio::test(start_paused = true)]
async fn delete_does_not_overtake_a_write_that_a_rate_quota_has_refused() {
    let (fake, keys) = far_cluster().await;
    keys.client().change_quota("default", |it| it.rate = Some(10)).await.unwrap();
    keys.client().newest_catalog().await.unwrap();
    limit_rate(&fake, Duration::from_millis(100));
    assert_eq!(steady(&keys, 1, 40).await.0, 0);
}

#[tokio::test(start_paused = true)]
async fn bulk_calls_that_wait_for_their_key_outlast_their_timeout_only_at_a_rate_quota() {
    let (fake, keys) = far_cluster().await;
    let puts = || wait_for_rate_quotas(join_all((0..60).map(|n| keys.put("k", n.to_string()))));
    limit_rate(&fake, Duration::from_millis(500));
    assert!(puts().await.into_iter().map(|it| it.unwrap().revision).is_sorted());
    fake.filter(|_| Some(Fault::DropResponse));
    let began = Instant::now();
    assert!(puts().await.iter().all(Result::is_err));
    assert!(began.elapsed() <= Duration::from_secs(11), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn read_in_a_group_reports_its_own_revision_and_never_a_later_write() {
    let (fake, keys) = far_cluster().await;
    let calls = async || {
        let get = keys.get_with("k", atoll_client::ReadOptions::default());
        let (_, before, read, after) =
            tokio::join!(biased; keys.put("k", "1"), keys.put("k", "2"), get, keys.put("k", "3"));
        after.unwrap();
        (before.unwrap().revision, read)
    };
    let (before, read) = calls().await;
    let read = read.unwrap();
    assert_eq!((read.revision, read.kv.unwrap().mod_revision), (before, before));
    let compactions = async {
        loop {
            sleep(ROUND_TRIP / 4).await;
            fake.compact(2, fake.put(2, "other", "1"));
        }
    };
    tokio::select! {
        (_, read) = calls() => assert_eq!(read.unwrap_err().code, Code::Compacted),
        () = compactions => {}
    }
}
