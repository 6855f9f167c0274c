//! Transactions on one key take turns instead of failing each other.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use atoll_base::Revision;
use atoll_client::{Client, Failure, NewMessage, Transaction};
use atoll_cluster::key_queue::{QueueStep, TxnGet};
use atoll_cluster::{RequestBody, ResponseBody};
use futures_util::future::{try_join, try_join_all};
use tokio::time::timeout;

use super::LONG;
use crate::auth::{enable, log_in};
use crate::harness::{Cluster, done, eventually};

async fn add_one(txn: &Transaction, key: &'static str) -> Result<(), Failure> {
    let before = txn.get("data", key).await?;
    txn.put("data", key, (number_of(before.as_deref()) + 1).to_string());
    Ok(())
}

fn number_of(value: Option<&[u8]>) -> u64 {
    value.map_or(0, |it| String::from_utf8_lossy(it).parse().unwrap())
}

async fn number(client: &Client, key: &'static str) -> u64 {
    let read = client.transaction(async |txn| txn.get("data", key).await);
    number_of(read.await.unwrap().as_deref())
}

/// A node whose keyspace `data` has the keys `a` and `z` in two shards, and two clients.
async fn start() -> (Cluster, [Client; 2]) {
    let cluster = Cluster::start(1, &[]).await;
    let clients = [cluster.client(LONG).await, cluster.client(LONG).await];
    cluster.keyspace(&clients[0], "data", &["m"]).await;
    (cluster, clients)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_of_several_clients_take_turns_on_one_key() {
    const CALLERS: u64 = 100;
    const EACH: u64 = 8;
    let (mut cluster, clients) = start().await;
    let runs = AtomicU64::new(0);
    let caller = async |number: u64| {
        for _ in 0..EACH {
            let attempt = async |txn: Transaction| {
                runs.fetch_add(1, SeqCst);
                // The key without conflicts comes first, and must not take the place in a queue.
                try_join(txn.get("data", "b"), add_one(&txn, "a")).await
            };
            clients[number as usize % 2].transaction(attempt).await?;
        }
        Ok::<_, Failure>(())
    };
    try_join_all((0..CALLERS).map(caller)).await.unwrap();
    assert_eq!(number(&clients[0], "a").await, CALLERS * EACH);
    // Without turns, each commit fails most of the other callers.
    let runs = runs.into_inner();
    assert!(runs < 2 * CALLERS * EACH, "{runs} runs for {} commits", CALLERS * EACH);
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_that_read_two_keys_in_opposite_orders_all_commit() {
    let (_cluster, clients) = start().await;
    let caller = async |number: usize| {
        let [first, second] = if number.is_multiple_of(2) { ["a", "z"] } else { ["z", "a"] };
        let attempt = async |txn: Transaction| {
            add_one(&txn, first).await?;
            add_one(&txn, second).await
        };
        for _ in 0..4 {
            clients[number % 2].transaction(attempt).await?;
        }
        Ok::<_, Failure>(())
    };
    try_join_all((0..20).map(caller)).await.unwrap();
    assert_eq!((number(&clients[0], "a").await, number(&clients[0], "z").await), (80, 80));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_that_hangs_in_its_turn_lets_the_others_go_on() {
    let (_cluster, [hanging, other]) = start().await;
    let (runs, has_turn) = (AtomicU64::new(0), tokio::sync::Notify::new());
    let hangs = hanging.transaction(async |txn| {
        add_one(&txn, "a").await?;
        if runs.fetch_add(1, SeqCst) == 0 {
            // After this conflict, the second run opens the queue and gets the turn.
            return other.keyspace("data").put("a", "10").await.map(drop);
        }
        has_turn.notify_one();
        pending().await
    });
    let goes_on = async {
        has_turn.notified().await;
        other.transaction(async |txn| add_one(&txn, "a").await).await.unwrap();
    };
    tokio::select! {
        ended = hangs => panic!("it has not hung: {ended:?}"),
        () = goes_on => {}
    }
    assert_eq!(number(&other, "a").await, 11);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_for_a_turn_does_not_count_against_the_hold_of_a_job() {
    const JOBS: u64 = 50;
    const HOLD: Duration = Duration::from_secs(3);
    let (cluster, [client, _]) = start().await;
    done(&cluster, &["stream", "create", "jobs", "--work"]).await;
    let stream = client.stream("jobs");
    try_join_all((0..JOBS).map(|_| stream.publish(NewMessage::default()))).await.unwrap();
    let errors = Arc::new(AtomicU64::new(0));
    let handler = |txn: Transaction, _| async move {
        add_one(&txn, "a").await?;
        // Together, the handlers compute for longer than the hold.
        let _ = timeout(HOLD / 30, pending::<()>()).await;
        Ok(())
    };
    let builder = stream.work_in_transaction(handler).concurrency(JOBS).hold(HOLD);
    let counted = Arc::clone(&errors);
    let builder = builder.on_error(move |_, _| _ = counted.fetch_add(1, SeqCst));
    let _runner = builder.start().await.unwrap();
    eventually("all jobs are done", LONG, async || {
        let left = stream.status().await.unwrap().messages;
        if left == 0 { Ok(()) } else { Err(format!("{left} are left")) }
    })
    .await;
    assert_eq!((number(&client, "a").await, errors.load(SeqCst)), (JOBS, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_who_may_only_read_a_key_takes_no_turn_on_it() {
    let cluster = Cluster::start(1, &[]).await;
    let root = enable(&cluster).await;
    let app = log_in(&cluster, "app").await;
    let shard = root.describe_keyspace("default").await.unwrap().shards[0].shard;
    for (key, is_queued) in [("shared/sales", false), ("app/sales", true)] {
        let step = QueueStep::Read { conflicted_at: Some(Revision(1)) };
        let get = TxnGet { key: key.into(), txn: 1, step };
        let of_gateway = root.keyspace("default").get_for_txn(get.clone(), "app").await.unwrap();
        let of_session = app.ask_leader(shard, RequestBody::TxnGet(Box::new(get))).await.unwrap();
        let responses = [of_gateway, of_session];
        assert_eq!(responses.map(|it| matches!(it, ResponseBody::Queued)), [is_queued; 2], "{key}");
    }
}
