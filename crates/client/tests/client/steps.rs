//! The options and results of the steps of a closure's transaction, against a fake cluster.

#![allow(clippy::unwrap_used, reason = "tests panic on unexpected errors")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use atoll_api::{Expiry, Op, TxnStep};
use atoll_base::Rng;
use atoll_client::{
    Appended, Bytes, Client, Code, Keys, KeyspaceSpec, NewMessage, PutOp, Retention, StreamOptions,
    Transaction,
};

use crate::fake::Fake;

/// A cluster whose keyspace `split` has four shards.
async fn cluster() -> (Fake, Client) {
    let fake = Fake::new(1);
    let client = fake.client().await;
    let split_keys = ["f", "m", "t"].map(Bytes::from).to_vec();
    client
        .create_keyspace(&KeyspaceSpec { split_keys, ..KeyspaceSpec::new("split") })
        .await
        .unwrap();
    (fake, client)
}

async fn scan(t: &Transaction, limit: u64, is_descending: bool) -> Vec<(Bytes, Bytes)> {
    let scan = t.scan("split", Keys::all()).limit(limit);
    if is_descending { scan.descending() } else { scan }.collect().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn scan_with_a_limit_sees_the_writes_of_its_transaction() {
    let (_fake, client) = cluster().await;
    let (mut rng, mut model) = (Rng::new(1), BTreeMap::new());
    for round in 0..200 {
        let mut key = || Bytes::from(vec![b'a' + rng.below(26) as u8]);
        let (puts, first, end) = ([key(), key(), key()], key(), key());
        let deleted = if round % 4 == 0 { first..end } else { end.clone()..end };
        let (value, limit) = (Bytes::from(round.to_string()), rng.below(12));
        let is_descending = rng.below(2) == 0;
        let found = client.transaction(async |t| {
            t.delete_range("split", Keys::between(deleted.start.clone(), deleted.end.clone()));
            puts.iter().for_each(|key| t.put("split", key.clone(), value.clone()));
            Ok(scan(&t, limit, is_descending).await)
        });
        let found = found.await.unwrap();
        model.retain(|key, _| !deleted.contains(key));
        model.extend(puts.map(|key| (key, value.clone())));
        let mut wanted = Vec::from_iter(model.clone());
        if is_descending {
            wanted.reverse();
        }
        wanted.truncate(limit as usize);
        assert_eq!(found, wanted, "round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn scan_with_a_limit_conflicts_only_on_what_it_has_read() {
    for (is_descending, changed, is_conflict) in [
        (false, "a", true),
        (false, "g", true),
        (false, "h", true),
        (false, "h0", false),
        (false, "z", false),
        (true, "z", true),
        (true, "k", true),
        (true, "j", false),
        (true, "a", false),
    ] {
        let (_fake, client) = cluster().await;
        let split = client.keyspace("split");
        for key in ["c", "h", "k", "w"] {
            split.put(key, "").await.unwrap();
        }
        let runs = AtomicU32::new(0);
        let done = client.transaction(async |t| {
            scan(&t, 2, is_descending).await;
            if runs.fetch_add(1, Relaxed) == 0 {
                split.put(changed, "new").await?;
            }
            t.put("default", "done", "");
            Ok(())
        });
        done.await.unwrap();
        assert_eq!(runs.into_inner() > 1, is_conflict, "{changed}, descending: {is_descending}");
    }
}

#[tokio::test(start_paused = true)]
async fn put_keeps_the_ttl_that_its_transaction_has_set() {
    let (fake, client) = cluster().await;
    let plain = PutOp { key: "k".into(), value: "2".into(), ..PutOp::default() };
    let keeping = PutOp { ignore_lease: true, ..plain.clone() };
    let done = client.transaction(async |t| {
        t.put_with_ttl("default", "k", "1", Duration::from_secs(5));
        t.put_with("default", keeping.clone());
        Ok(())
    });
    done.await.unwrap();
    let Op::Txn(txn) = fake.applied().pop().unwrap().op else { panic!("no transaction") };
    assert_eq!(txn.then, [TxnStep::ExpiringPut(plain, Expiry::After(5000))]);
    let deleted = client.transaction(async |t| {
        t.delete("default", "k");
        t.put_with("default", keeping.clone());
        Ok(())
    });
    assert_eq!(deleted.await.unwrap_err().code, Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn duplicate_is_reported_and_a_nak_keeps_the_message() {
    let (_fake, client) = cluster().await;
    let message = |id: &'static str| NewMessage { id: Some(id.into()), ..NewMessage::default() };
    let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    let (jobs, audit) = (client.stream("jobs"), client.keyspace("split").stream("audit"));
    jobs.create(options).await.unwrap();
    audit.create(options).await.unwrap();
    jobs.publish(message("task")).await.unwrap();
    let mut worker = jobs.consumer("mailer").start().await.unwrap();
    let job = worker.next().await.unwrap().unwrap();
    let published = client.transaction(async |t| {
        t.nak(&job, Some(Duration::from_secs(60)));
        let new = t.publish_with_result("split", "audit", message("task"));
        assert_eq!(new.appended(), None);
        Ok([new, t.publish_with_result("default", "jobs", message("task"))])
    });
    let results = published.await.unwrap().map(|it| it.appended().unwrap());
    assert_eq!(results, [false, true].map(|duplicate| Appended { offset: 1, duplicate }));
    let again = client.keyspace("split").txn().put("a", "").nak(&job, None).commit().await;
    assert_eq!(again.unwrap_err().code, Code::PreconditionFailed);
    let consumer = jobs.info().await.unwrap().consumers.remove(0);
    assert_eq!((consumer.held, consumer.failures, consumer.unacknowledged), (0, 1, vec![1]));
}
