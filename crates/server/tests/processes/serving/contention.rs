//! Calls that compete for the same keys or names each get their turn, or a true refusal.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use atoll_api::KeyRange;
use atoll_base::Timestamp;
use atoll_client::{Failure, Keys};
use atoll_cluster::RequestBody;
use atoll_cluster::reservation::{
    RESERVED_FOR, RESERVED_FOR_MAX, Reservation, ReservedKeys, Seniority,
};
use tokio::task::JoinSet;

use super::LONG;
use crate::auth::{enable, log_in};
use crate::harness::{Cluster, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_transaction_commits_among_small_ones() {
    const KEYS: [&str; 8] = ["a1", "a2", "b1", "b2", "c1", "c2", "d1", "d2"];
    let mut cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (keyspace, _) = cluster.keyspace(&client, "data", &["b", "c", "d"]).await;
    let (mut writers, written) = (JoinSet::new(), Arc::<AtomicU64>::default());
    for pair in KEYS.iter().zip(KEYS.iter().cycle().skip(3)) {
        let (keyspace, written) = (keyspace.clone(), written.clone());
        writers.spawn(async move {
            loop {
                keyspace.txn().put(*pair.0, "small").put(*pair.1, "small").commit().await.unwrap();
                written.fetch_add(1, Ordering::SeqCst);
            }
        });
    }
    for round in 0..3 {
        let before = written.load(Ordering::SeqCst);
        eventually("the small transactions go on", LONG, async || {
            let count = written.load(Ordering::SeqCst) - before;
            if count >= 50 { Ok(()) } else { Err(format!("{count}")) }
        })
        .await;
        // It commits only if no key changes between its read and its commit.
        let large = client.transaction(|txn| async move {
            let all = txn.range("data", Keys::all()).await?;
            all.iter().for_each(|(key, _)| txn.put("data", key.clone(), round.to_string()));
            Ok::<_, Failure>(all.len())
        });
        assert_eq!(large.await.unwrap(), KEYS.len());
    }
    assert!(writers.try_join_next().is_none(), "a small transaction has failed");
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_transaction_commits_among_quick_ones() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (keyspace, _) = cluster.keyspace(&client, "data", &["b"]).await;
    let (mut writers, written) = (JoinSet::new(), Arc::<AtomicU64>::default());
    let count = written.clone();
    writers.spawn(async move {
        loop {
            keyspace.txn().put("a", "quick").put("b", "quick").commit().await.unwrap();
            count.fetch_add(1, Ordering::SeqCst);
        }
    });
    let slow = client.transaction(|txn| async move {
        txn.range("data", Keys::all()).await?;
        // The computation takes longer than the shortest reservation.
        let computation = std::future::pending::<()>();
        let _ = tokio::time::timeout(Duration::from_millis(1_500), computation).await;
        txn.put("data", "report", "done");
        Ok::<_, Failure>(())
    });
    slow.await.unwrap();
    let before = written.load(Ordering::SeqCst);
    eventually("the quick transactions go on", LONG, async || {
        let count = written.load(Ordering::SeqCst) - before;
        if count >= 10 { Ok(()) } else { Err(format!("{count}")) }
    })
    .await;
    assert!(writers.try_join_next().is_none(), "a quick transaction has failed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_who_may_only_read_keeps_no_writer_out() {
    let cluster = Cluster::start(1, &[]).await;
    let root = enable(&cluster).await;
    let (app, keys) = (log_in(&cluster, "app").await, root.keyspace("default"));
    let shard = root.describe_keyspace("default").await.unwrap().shards[0].shard;
    let reserve = async |number, prefixes: &[&str]| {
        let range = |it: &&str| KeyRange {
            start: format!("{it}/").into(),
            end: Some(format!("{it}0").into()),
        };
        let reservation = Reservation {
            seniority: Seniority { began: Timestamp(0), number },
            attempt: None,
            keys: ReservedKeys::new(prefixes.iter().map(range).collect()),
            read_only: ReservedKeys::default(),
            duration: RESERVED_FOR_MAX,
        };
        app.ask_leader(shard, RequestBody::Reserve(Box::new(reservation))).await
    };
    reserve(1, &["app", "shared"]).await.unwrap();
    // However often the reader asks, the writer gets its turns.
    let asks = async {
        loop {
            let _ = reserve(0, &["shared"]).await;
        }
    };
    let writes = async {
        let began = tokio::time::Instant::now();
        while began.elapsed() < 2 * RESERVED_FOR {
            keys.clone().with_timeout(RESERVED_FOR_MAX / 3).put("shared/sales", "1").await.unwrap();
        }
    };
    tokio::select! {
        () = asks => {}
        () = writes => {}
    }
    let quick = keys.with_timeout(RESERVED_FOR / 2);
    assert!(quick.put("app/report", "").await.is_err(), "the keys that it may write stay reserved");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_two_streams_of_one_name_is_created() {
    let cluster = Cluster::start(1, &[]).await;
    for round in 0..10 {
        let name = format!("s{round}");
        let (with, without) =
            (["stream", "create", &name, "--partitions=2"], ["stream", "create", &name]);
        let (with, without) = tokio::join!(cluster.run(&with), cluster.run(&without));
        assert!((with.0 == 0) != (without.0 == 0), "{with:?} and {without:?}");
        assert_eq!(cluster.run(&["stream", "delete", &name]).await.0, 0);
        assert_ne!(cluster.run(&["stream", "info", &name]).await.0, 0, "a second stream is left");
    }
}
