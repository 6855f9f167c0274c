//! Cross-shard transactions against a fake cluster with injected faults.

#![allow(clippy::unwrap_used, reason = "tests panic on unexpected errors")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use crate::fake::{BUSY_KEY, Fake, Fault};
use atoll_api::{Command, CommandId, Decision, IntentOp, Op, PartKey, PutOp, Unsettled};
use atoll_base::{ClientId, Sequence};
use atoll_client::{
    Bytes, Client, Code, Happened, KeyEnd, Keys, KeyspaceSpec, Options, RangeQuery, Revision,
    TxnOp, TxnOutcome, TxnResult, TxnStep, TxnTicket, when,
};
use atoll_cluster::RequestBody;
use tokio::time::{Instant, sleep};

/// A cluster whose keyspace `split` has four shards.
async fn cluster() -> (Fake, Client) {
    let fake = Fake::new(3);
    let options = Options { timeout: Duration::from_secs(5), ..Options::default() };
    let client = fake.client_with(options).await;
    let mut spec = KeyspaceSpec::new("split");
    spec.split_keys = ["f", "m", "t"].map(Bytes::from).to_vec();
    client.create_keyspace(&spec).await.unwrap();
    (fake, client)
}

async fn value(client: &Client, keyspace: &str, key: &'static str) -> Option<Bytes> {
    client.keyspace(keyspace).get(key).await.unwrap().map(|kv| kv.value)
}

fn is_prepare(op: &Op) -> bool {
    matches!(op, Op::Intent(IntentOp::Prepare { .. }))
}

#[tokio::test]
async fn several_shards_and_keyspaces_change_together() {
    let (fake, client) = cluster().await;
    let split = client.keyspace("split");
    split.put("z", "old").await.unwrap();
    let txn = split.txn().when(when::missing("a")).when(when::exists("z"));
    let txn = txn.put("a", "1").get("z").delete(Keys::one("z"));
    let done = txn.keyspace("default").put("log", "moved").commit().await.unwrap();
    assert!(done.succeeded);
    let [TxnResult::Put { .. }, TxnResult::Range(page), TxnResult::Delete { deleted: 1, .. }, _] =
        &done.results[..]
    else {
        panic!("{done:?}")
    };
    assert_eq!(page.kvs[0].value, "old");
    client.close().await;
    assert_eq!(value(&client, "split", "a").await.unwrap(), "1");
    assert_eq!(value(&client, "split", "z").await, None);
    assert_eq!(value(&client, "default", "log").await.unwrap(), "moved");
    let prepared = fake.applied().iter().filter(|command| is_prepare(&command.op)).count();
    assert_eq!(prepared, 2, "every shard but the deciding one");
}

#[tokio::test]
async fn failed_condition_changes_no_shard() {
    let (_fake, client) = cluster().await;
    let split = client.keyspace("split");
    split.put("z", "1").await.unwrap();
    for missing in ["a", "g", "n"] {
        let txn = split.txn().when(when::exists(missing)).put("a", "1").put("g", "1").put("z", "2");
        let done = txn.commit().await.unwrap();
        assert!(!done.succeeded && done.results.is_empty(), "{done:?}");
    }
    assert_eq!(value(&client, "split", "a").await, None);
    assert_eq!(value(&client, "split", "z").await.unwrap(), "1");
    // The locks are released.
    split.put("g", "2").await.unwrap();
}

#[tokio::test]
async fn transaction_whose_turn_never_comes_reads_the_key_before_its_timeout() {
    let (_fake, client) = cluster().await;
    client.keyspace("split").put(BUSY_KEY, "1").await.unwrap();
    let read = client.transaction(async |txn| txn.get("split", BUSY_KEY).await);
    assert_eq!(read.await.unwrap().unwrap(), "1");
}

#[tokio::test]
async fn exactly_one_branch_runs() {
    let (_fake, client) = cluster().await;
    let split = client.keyspace("split");
    let create = || {
        let txn = split.txn().when(when::missing("a")).put("a", "1").put("z", "1");
        txn.otherwise().get("a").put("z", "again").commit()
    };
    assert!(create().await.unwrap().succeeded);
    let second = create().await.unwrap();
    let (TxnResult::Range(page), false) = (&second.results[0], second.succeeded) else {
        panic!("{second:?}")
    };
    assert_eq!(page.kvs[0].value, "1");
    assert_eq!(value(&client, "split", "z").await.unwrap(), "again");
}

#[tokio::test]
async fn transaction_applies_once_despite_lost_responses() {
    for lost in 0..4 {
        for fault in [Fault::Disconnect, Fault::Refuse(Code::Overloaded)] {
            let (fake, client) = cluster().await;
            let split = client.keyspace("split");
            (0..lost).for_each(|_| fake.fault(Fault::Refuse(Code::Overloaded)));
            fake.fault(fault);
            let txn = split.txn().when(when::missing("a")).put("a", "1").put("z", "1");
            assert!(txn.commit().await.unwrap().succeeded, "{lost} {fault:?}");
            client.close().await;
            for key in ["a", "z"] {
                let kv = split.get(key).await.unwrap().unwrap();
                assert_eq!(kv.version, 1, "{lost} {fault:?}");
            }
        }
    }
}

#[tokio::test]
async fn conflicting_transactions_all_commit() {
    let (_fake, client) = cluster().await;
    let split = client.keyspace("split");
    split.txn().put("a", "0").put("z", "0").commit().await.unwrap();
    let mut running = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let split = split.clone();
        running.spawn(async move {
            loop {
                let kv = split.get("a").await.unwrap().unwrap();
                let next = std::str::from_utf8(&kv.value).unwrap().parse::<u64>().unwrap() + 1;
                let txn = split.txn().when(when::unchanged_since("a", kv.mod_revision));
                let txn = txn.put("z", next.to_string()).put("a", next.to_string());
                if txn.commit().await.unwrap().succeeded {
                    return;
                }
            }
        });
    }
    while let Some(done) = running.join_next().await {
        done.unwrap();
    }
    assert_eq!(value(&client, "split", "a").await.unwrap(), "8");
    assert_eq!(value(&client, "split", "z").await.unwrap(), "8");
}

#[tokio::test]
async fn unsupported_cross_shard_steps_are_rejected() {
    let (_fake, client) = cluster().await;
    let split = client.keyspace("split");
    let past = RangeQuery { at: Some(Revision(1)), ..RangeQuery::new("a".into(), KeyEnd::ToEnd) };
    let wide = split.txn().step(TxnStep::Range(past)).put("a", "1").commit().await.unwrap_err();
    assert_eq!((wide.code, wide.happened), (Code::Unsupported, Happened::No));
    assert!(wide.message.contains("\"a\""), "{wide}");
    let system = client.keyspace("system").txn().put("x", "1").keyspace("split").put("a", "1");
    let refused = system.commit().await.unwrap_err();
    assert!(refused.message.contains("keyspace system"), "{refused}");
    let unknown = split.txn().put("a", "1").keyspace("nope").put("a", "1").commit().await;
    assert_eq!(unknown.unwrap_err().code, Code::NotFound);
    assert_eq!(value(&client, "split", "a").await, None);
}

fn number(value: Option<Bytes>) -> u64 {
    value.map_or(0, |value| std::str::from_utf8(&value).unwrap().parse().unwrap())
}

/// Moves 1 between two keys of different shards.
async fn transfer(client: &Client, from: &'static str, to: &'static str) {
    let moved = client.transaction(async |t| {
        let (left, right) =
            (number(t.get("split", from).await?), number(t.get("split", to).await?));
        t.put("split", from, (left - 1).to_string());
        t.put("split", to, (right + 1).to_string());
        assert_eq!(number(t.get("split", from).await?), left - 1, "its own writes are read");
        Ok(left)
    });
    assert!(moved.await.unwrap() > 0);
}

#[tokio::test]
async fn closures_retry_on_conflict() {
    let (_fake, client) = cluster().await;
    client.keyspace("split").txn().put("a", "100").put("z", "100").commit().await.unwrap();
    let mut running = tokio::task::JoinSet::new();
    for n in 0..10 {
        let client = client.clone();
        running.spawn(async move {
            let (from, to) = if n % 2 == 0 { ("a", "z") } else { ("z", "a") };
            transfer(&client, from, to).await;
        });
    }
    while let Some(done) = running.join_next().await {
        done.unwrap();
    }
    let both = client.transaction(async |t| {
        Ok((number(t.get("split", "a").await?), number(t.get("split", "z").await?)))
    });
    assert_eq!(both.await.unwrap(), (100, 100));
}

#[tokio::test]
async fn a_closure_that_fails_changes_nothing() {
    let (_fake, client) = cluster().await;
    let refused = client.transaction(async |t| {
        let value = t.get("split", "a").await?;
        t.put("split", "z", "1");
        match value {
            Some(_) => Ok(()),
            None => Err(atoll_client::Failure::new(Code::NotFound, "there is no account a")),
        }
    });
    assert_eq!(refused.await.unwrap_err().message, "there is no account a");
    assert_eq!(value(&client, "split", "z").await, None);
}

#[tokio::test]
async fn snapshot_is_consistent_during_transfers() {
    let (_fake, client) = cluster().await;
    client.keyspace("split").txn().put("a", "100").put("z", "100").commit().await.unwrap();
    let moving = client.clone();
    let moving = tokio::spawn(async move {
        for _ in 0..30 {
            transfer(&moving, "a", "z").await;
        }
    });
    let mut seen = Vec::new();
    while !moving.is_finished() {
        let snapshot = client.snapshot(["split", "default"]).await.unwrap();
        let split = snapshot.keyspace("split").unwrap();
        let read = split.scan(Keys::all()).page_keys(1).collect().await.unwrap();
        let backward = split.scan(Keys::all()).descending().collect().await.unwrap();
        assert!(read.iter().eq(backward.iter().rev()));
        let a = number(split.get("a").await.unwrap().map(|kv| kv.value));
        let money: Vec<u64> = read.into_iter().map(|kv| number(Some(kv.value))).collect();
        assert_eq!((money.iter().sum::<u64>(), money[0]), (200, a));
        seen.push(a);
        assert_eq!(snapshot.parts().count(), 5);
    }
    moving.await.unwrap();
    assert!(seen.is_sorted_by(|before, after| before >= after), "{seen:?}");
    let snapshot = client.snapshot(["split"]).await.unwrap();
    assert_eq!(snapshot.keyspace("default").err().unwrap().code, Code::NotFound);
}

#[tokio::test]
async fn ranges_and_nested_parts_reach_over_shards() {
    let (_fake, client) = cluster().await;
    let split = client.keyspace("split");
    split.txn().put("b", "1").put("g", "1").put("n", "1").commit().await.unwrap();
    let all = TxnStep::Range(RangeQuery::new(Bytes::new(), KeyEnd::ToEnd));
    let inner =
        TxnOp { compares: vec![when::missing("g")], then: Vec::new(), otherwise: vec![all] };
    let txn = split.txn().when(when::count_is(&Keys::all(), 3)).put("a", "2").put("z", "2");
    let done =
        txn.delete(Keys::between("b", "h")).step(TxnStep::Txn(inner)).commit().await.unwrap();
    let [_, _, TxnResult::Delete { deleted: 2, .. }, TxnResult::Txn { succeeded: false, results }] =
        &done.results[..]
    else {
        panic!("{done:?}")
    };
    let [TxnResult::Range(page)] = &results[..] else { panic!("{done:?}") };
    assert_eq!(page.kvs.iter().map(|kv| &kv.key).collect::<Vec<_>>(), ["a", "n", "z"]);
}

#[tokio::test]
async fn closure_runs_again_when_its_range_changes() {
    for writes in [false, true] {
        let (_fake, client) = cluster().await;
        let split = client.keyspace("split");
        split.txn().put("a", "1").put("n", "2").put("z", "4").commit().await.unwrap();
        let runs = AtomicU32::new(0);
        let sum = client.transaction(async |t| {
            let all = t.range("split", Keys::all()).await?;
            let sum: u64 = all.into_values().map(|value| number(Some(value))).sum();
            match runs.fetch_add(1, Relaxed) {
                0 => drop(split.put("g", "8").await?),
                1 => drop(split.delete("n").await?),
                _ => {}
            }
            if writes {
                t.put("default", "sum", sum.to_string());
            }
            Ok(sum)
        });
        assert_eq!((sum.await.unwrap(), runs.load(Relaxed)), (13, 3));
    }
}

#[tokio::test]
async fn closure_puts_into_a_range_that_it_deleted() {
    let (_fake, client) = cluster().await;
    let split = client.keyspace("split");
    split.txn().put("a", "1").put("g", "1").put("n", "1").put("z", "1").commit().await.unwrap();
    let seen = client.transaction(async |t| {
        t.put("split", "c", "2");
        t.delete_range("split", Keys::from("b"));
        t.put("split", "n", "2");
        assert_eq!(t.get("split", "g").await?, None);
        t.range("split", Keys::all()).await
    });
    let expected = [("a", "1"), ("n", "2")].map(|(k, v)| (Bytes::from(k), Bytes::from(v)));
    assert_eq!(seen.await.unwrap(), expected.clone().into());
    let stored = split.scan(Keys::all()).collect().await.unwrap();
    assert!(stored.into_iter().map(|kv| (kv.key, kv.value)).eq(expected));
}

#[tokio::test]
async fn read_only_closure_locks_only_for_absence_in_several_shards() {
    let (fake, client) = cluster().await;
    client.keyspace("split").put("a", "1").await.unwrap();
    for (first, locks) in [("a", false), ("b", true)] {
        let read = client
            .transaction(async |t| Ok((t.get("split", first).await?, t.get("split", "z").await?)));
        read.await.unwrap();
        assert_eq!(fake.applied().iter().any(|command| is_prepare(&command.op)), locks);
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_outcome_is_found_by_its_ticket() {
    let (fake, client) = cluster().await;
    let (split, other) = (client.keyspace("split"), fake.client().await);
    for (fault, expected) in [
        (Fault::Refuse(Code::Indeterminate), TxnOutcome::Aborted),
        (Fault::DropResponse, TxnOutcome::Applied { succeeded: true }),
        (Fault::DropResponse, TxnOutcome::Applied { succeeded: false }),
    ] {
        (0..10_000).for_each(|_| fake.fault(fault));
        let failure =
            split.txn().when(when::missing("a")).put("a", "1").commit().await.unwrap_err();
        assert_eq!(failure.happened, Happened::Maybe);
        fake.clear_faults();
        // Later requests must not release the reply.
        split.put("b", "1").await.unwrap();
        let ticket = TxnTicket::of(&failure).unwrap();
        for asking in [&other, &client] {
            assert_eq!(asking.txn_outcome(&ticket).await, Ok(expected));
        }
    }
    for bad in ["", "1-0-2-2-61", "1-1-3-2-61", "1-1-2-2-6", "1-1-2-2-6é"] {
        assert!(bad.parse::<TxnTicket>().is_err(), "{bad}");
    }
}

const ABANDONED: CommandId = CommandId {
    client: ClientId(7),
    sequence: Sequence(1),
    first_unacknowledged: Sequence(1),
    checksum: None,
};

async fn part_key(client: &Client, keyspace: &str) -> PartKey {
    PartKey { keyspace: client.keyspace(keyspace).id().await.unwrap(), key: "a".into() }
}

#[tokio::test(start_paused = true)]
async fn intent_without_an_anchor_is_aborted() {
    for anchor in ["split", "default"] {
        let (_fake, client) = cluster().await;
        let (anchor, found) = (part_key(&client, anchor).await, part_key(&client, "default").await);
        let (txn, key) = (ABANDONED.into(), found.key.clone());
        let put = TxnStep::Put(PutOp { key: key.clone(), ..PutOp::default() });
        let part = TxnOp { then: vec![put], ..TxnOp::default() };
        let op = IntentOp::Prepare { txn, key, anchor: anchor.clone(), part, guards: Vec::new() };
        let prepare = Command::anonymous(Op::Intent(op));
        client.keyspace("default").carry_out(&found.key, prepare).await.unwrap();
        client.drop_keyspace("split").await.unwrap();
        client.settle(Unsettled { txn, anchor, part: found }).await;
        assert_eq!(value(&client, "default", "a").await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn decision_with_a_dropped_participant_is_deleted() {
    let (fake, client) = cluster().await;
    let (anchor, intents) =
        (part_key(&client, "default").await, vec![part_key(&client, "split").await]);
    let (part, guards) = Default::default();
    let op =
        Op::Intent(IntentOp::Commit { anchor: anchor.clone(), intents, part, guards, after: None });
    let commit = Command { id: Some(ABANDONED), op };
    client.keyspace("default").carry_out(&anchor.key, commit).await.unwrap();
    client.drop_keyspace("split").await.unwrap();
    client.settle(Unsettled { txn: ABANDONED.into(), part: anchor.clone(), anchor }).await;
    assert!(matches!(fake.applied().last().unwrap().op, Op::Intent(IntentOp::Forget { .. })));
}

#[tokio::test(start_paused = true)]
async fn prepare_that_is_applied_and_then_rejected_is_released() {
    let (fake, client) = cluster().await;
    fake.fault(Fault::Disconnect);
    fake.fault(Fault::Refuse(Code::Conflict));
    client.keyspace("split").txn().put("a", "1").put("z", "1").commit().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn commit_that_is_lost_while_its_keys_move_is_applied_once() {
    for (second, lost) in ["b", "z"].into_iter().flat_map(|key| {
        [Fault::Disconnect, Fault::Refuse(Code::Indeterminate)].map(|fault| (key, fault))
    }) {
        let (fake, client) = cluster().await;
        let (sender, mut first_commit) = tokio::sync::mpsc::channel(1);
        let mut commits = 0;
        fake.filter(move |request| {
            let RequestBody::Command(Command { op, .. }) = &request.body else { return None };
            let is_commit = matches!(op, Op::Txn(_) | Op::Intent(IntentOp::Commit { .. }));
            commits += u32::from(is_commit);
            match commits {
                1 if is_commit => {
                    sender.try_send(()).ok().map(|()| Fault::Refuse(Code::Overloaded))
                }
                3 if is_commit => Some(Fault::Refuse(Code::StaleEpoch)),
                _ => None,
            }
        });
        let split = client.keyspace("split");
        let lose_second = async { first_commit.recv().await.inspect(|()| fake.fault(lost)) };
        let (done, _) =
            tokio::join!(split.txn().put("a", "1").put(second, "1").commit(), lose_second);
        assert!(done.unwrap().succeeded);
        let is_query = |it: &Command| matches!(it.op, Op::Intent(IntentOp::Outcome { .. }));
        assert!(fake.applied().iter().any(is_query), "{second} {lost:?}");
        for key in ["a", second] {
            assert_eq!(split.get(key).await.unwrap().unwrap().version, 1, "{second} {lost:?}");
        }
    }
}

#[tokio::test]
async fn snapshot_does_not_read_a_new_keyspace_of_the_same_name() {
    let (_fake, client) = cluster().await;
    client.keyspace("split").put("a", "old").await.unwrap();
    let old = client.snapshot(["split"]).await.unwrap().keyspace("split").unwrap();
    client.drop_keyspace("split").await.unwrap();
    client.create_keyspace(&KeyspaceSpec::new("split")).await.unwrap();
    client.keyspace("split").put("a", "new").await.unwrap();
    assert_eq!(old.get("a").await.unwrap_err().code, Code::NotFound);
    assert_eq!(old.scan(Keys::all()).collect().await.unwrap_err().code, Code::NotFound);
}

#[tokio::test]
async fn closure_reads_again_after_its_commit_meets_a_lock() {
    let (fake, client) = cluster().await;
    fake.fault(Fault::Refuse(Code::Conflict));
    let runs = AtomicU32::new(0);
    let done = client.transaction(async |t| {
        t.put("split", "a", t.get("split", "b").await?.unwrap_or_default());
        Ok(runs.fetch_add(1, Relaxed) + 1)
    });
    assert_eq!(done.await, Ok(2));
}

/// Refuses to commit intents, and reports their transactions.
fn refuse_resolves(fake: &Fake) -> tokio::sync::mpsc::Receiver<atoll_api::TxnId> {
    let (sender, refused) = tokio::sync::mpsc::channel(1);
    fake.filter(move |request| {
        let RequestBody::Command(Command { op: Op::Intent(op), .. }) = &request.body else {
            return None;
        };
        let IntentOp::Resolve { txn, decision: Decision::Commit, .. } = op else { return None };
        let _ = sender.try_send(*txn);
        Some(Fault::Refuse(Code::Overloaded))
    });
    refused
}

#[tokio::test(start_paused = true)]
async fn commit_is_acknowledged_only_when_other_keyspaces_have_its_writes() {
    let (fake, client) = cluster().await;
    let split = client.keyspace("split");
    refuse_resolves(&fake);
    split.txn().put("b", "1").put("z", "1").keyspace("default").get("b").commit().await.unwrap();
    let txn = split.txn().put("a", "1").keyspace("default").put("a", "1");
    let ticket = TxnTicket::of(&txn.commit().await.unwrap_err()).unwrap();
    assert_eq!(client.txn_outcome(&ticket).await.unwrap_err().happened, Happened::Maybe);
    fake.filter(|_| None);
    assert_eq!(client.txn_outcome(&ticket).await, Ok(TxnOutcome::Applied { succeeded: true }));
    client.drop_keyspace("split").await.unwrap();
    assert_eq!(value(&client, "default", "a").await.unwrap(), "1");
}

#[tokio::test(start_paused = true)]
async fn commit_that_recovery_resolved_first_is_acknowledged_unless_aborted() {
    for is_dropped in [false, true] {
        let (fake, client) = cluster().await;
        let (anchor, part) = (part_key(&client, "split").await, part_key(&client, "default").await);
        let mut refused = refuse_resolves(&fake);
        let txn = client.keyspace("split").txn().put("a", "1").keyspace("default").put("a", "1");
        let commit = tokio::spawn(txn.commit());
        let txn = refused.recv().await.unwrap();
        if is_dropped {
            client.drop_keyspace("split").await.unwrap();
        }
        // The clock is paused, so the coordinator's backoff outlasts the recovery.
        fake.filter(|_| None);
        client.settle(Unsettled { txn, anchor, part }).await;
        let happened = commit.await.unwrap().err().map(|failure| failure.happened);
        assert_eq!(value(&client, "default", "a").await.is_none(), is_dropped);
        assert_eq!(happened, is_dropped.then_some(Happened::Maybe));
    }
}

#[tokio::test(start_paused = true)]
async fn transaction_succeeds_once_a_full_shard_has_room() {
    let (_fake, client) = cluster().await;
    let (anchor, part) = (part_key(&client, "split").await, part_key(&client, "default").await);
    for sequence in (1..=10_000).map(Sequence) {
        let (txn, key) = (CommandId { sequence, ..ABANDONED }.into(), part.key.clone());
        let op = IntentOp::Prepare {
            txn,
            key,
            anchor: anchor.clone(),
            part: TxnOp::default(),
            guards: Vec::new(),
        };
        let prepare = Command::anonymous(Op::Intent(op));
        client.keyspace("default").carry_out(&part.key, prepare).await.unwrap();
    }
    let txn = client.keyspace("split").txn().put("b", "1").keyspace("default").put("b", "1");
    let mut commit = tokio::spawn(txn.commit());
    tokio::time::timeout(Duration::from_secs(1), &mut commit).await.unwrap_err();
    client.settle(Unsettled { txn: ABANDONED.into(), anchor, part }).await;
    assert!(commit.await.unwrap().unwrap().succeeded);
}

#[tokio::test(start_paused = true)]
async fn snapshot_is_renewed_in_all_shards_while_some_hang() {
    let (fake, client) = cluster().await;
    let snapshot = client.snapshot(["split"]).await.unwrap();
    let (sender, mut renewals) = tokio::sync::mpsc::channel(4);
    fake.filter(move |request| {
        let RequestBody::KeepHistory { .. } = request.body else { return None };
        let _ = sender.try_send(request.shard);
        Some(Fault::DropResponse)
    });
    let mut missing: Vec<_> = snapshot.parts().map(|part| part.shard).collect();
    while !missing.is_empty() {
        let next = tokio::time::timeout(Duration::from_secs(1), renewals.recv()).await.unwrap();
        missing.retain(|shard| Some(*shard) != next);
    }
}

#[tokio::test(start_paused = true)]
async fn users_of_a_gateway_share_no_client_id() {
    for second in ["b", "z"] {
        let (fake, client) = cluster().await;
        let split = client.keyspace("split");
        split.put("a", "1").await.unwrap();
        for user in ["ann", "bob", "ann"] {
            let txn = split.clone().on_behalf_of(user).txn();
            txn.put("a", "1").put(second, "1").commit().await.unwrap();
        }
        let commits = fake.applied().into_iter().filter(|command| !is_prepare(&command.op));
        let ids: Vec<_> = commits.filter_map(|command| Some(command.id?.client)).collect();
        let [own, ann, bob, again] = ids[..] else { panic!("{ids:?}") };
        assert!(own != ann && own != bob && ann != bob && ann == again, "{ids:?}");
    }
}

#[tokio::test]
async fn former_holder_is_refused_in_another_shard_also_before_an_upgrade() {
    for format in [7, 8] {
        let (fake, _) = cluster().await;
        fake.set_format(format);
        let client = fake.client().await;
        let held = client.lock("m").acquire().await.unwrap();
        let keys = client.keyspace("split").guarded_by(held.guard());
        keys.put("a", "1").await.unwrap();
        // Only before the upgrade does the key's shard get the guard, and keep a fencing mark.
        let has_guard = fake.applied().iter().any(|command| {
            matches!(&command.op, Op::Intent(IntentOp::Commit { guards, .. }) if !guards.is_empty())
        });
        assert_eq!(has_guard, format == 7);
        held.release().await.unwrap();
        assert_eq!(keys.put("a", "2").await.unwrap_err().code, Code::PreconditionFailed);
        assert_eq!(value(&client, "split", "a").await.unwrap(), "1");
    }
}

/// Whether a transaction reserves its key after one conflict, if its first run has such times.
async fn reserves_after(outage: Duration, work: Duration) -> bool {
    let fake = Fake::new(1);
    let client = fake.client().await;
    let (has_reserved, began) = (Arc::new(AtomicBool::new(false)), Instant::now());
    let noted = Arc::clone(&has_reserved);
    fake.filter(move |it| {
        noted.fetch_or(matches!(it.body, RequestBody::Reserve(_)), Relaxed);
        let is_get = matches!(it.body, RequestBody::TxnGet(_));
        (is_get && began.elapsed() < outage).then_some(Fault::Refuse(Code::NoLeader))
    });
    let is_first_run = AtomicBool::new(true);
    let committed = client.transaction(async |txn| {
        txn.get("default", "a").await?;
        if is_first_run.swap(false, Relaxed) {
            sleep(work).await;
            client.keyspace("default").put("a", "other").await?;
        }
        txn.put("default", "a", "own");
        Ok(())
    });
    committed.await.unwrap();
    has_reserved.load(Relaxed)
}

#[tokio::test(start_paused = true)]
async fn only_its_own_work_makes_a_transaction_slow() {
    let long = Duration::from_secs(2);
    assert!(reserves_after(Duration::ZERO, long).await);
    assert!(!reserves_after(long, Duration::ZERO).await);
}
