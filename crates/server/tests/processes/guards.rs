//! A guard holds exactly while its lock is held, wherever the key lies (LOCK-7).

use std::time::Duration;

use atoll_api::refusal::is_lock_elsewhere;
use atoll_api::{
    AcquireOp, Command, GuardedOp, LockOp, LockReply, LockRequestId, Mode, Op, PutOp, Wait,
};
use atoll_base::NodeId;
use atoll_client::{
    Client, Code, Failure, Guard, Happened, HeldLock, Keys, Keyspace, KeyspaceSpec, NewMessage,
    Previous, Protocol, StreamOptions, when,
};
use atoll_cluster::{RequestBody, ResponseBody};
use futures_util::future::{join_all, maybe_done};
use serde_json::{Value, json};

use crate::harness::{Cluster, done};
use crate::languages::{call, refusal};

const LONG: Duration = Duration::from_secs(60);

async fn lock(client: &Client) -> HeldLock {
    client.lock("a").ttl(10 * LONG).acquire().await.expect("the lock")
}

/// Makes each kind of write, on keys that begin with "x".
async fn write_all(keys: &Keyspace, guard: &Guard) -> Vec<Result<(), Failure>> {
    let (name, keys) = (keys.name(), keys.clone().guarded_by(guard.clone()));
    let branches = keys.txn().when(when::exists("x/none")).put("x/then", "").otherwise();
    let function = keys.client().transaction(async |txn| {
        txn.guarded_by(guard.clone());
        txn.put(name, "x/function", "");
        Ok(())
    });
    vec![
        keys.put("x/put", "").await.map(drop),
        keys.put_with_ttl("x/ttl", "", 10 * LONG).await.map(drop),
        keys.increment("x/count", 1).await.map(drop),
        keys.batch().put("x/old/1", "").put("x/old/2", "").commit().await.map(drop),
        keys.batch().skip_unchanged().put("x/batch", "").commit().await.map(drop),
        keys.delete("x/old/1").await.map(drop),
        keys.delete_range(Keys::prefix("x/old/"), Previous::Return).await.map(drop),
        keys.txn().put("x/txn", "").commit().await.map(drop),
        branches.put("x/otherwise", "").commit().await.map(drop),
        function.await,
        keys.stream("x").publish(NewMessage::default()).await.map(drop),
    ]
}

#[track_caller]
fn assert_lost(results: Vec<Result<(), Failure>>) {
    for (number, result) in results.into_iter().enumerate() {
        let failure = result.expect_err(&format!("write {number} is refused"));
        assert_eq!((failure.code, failure.happened), (Code::PreconditionFailed, Happened::No));
        assert!(failure.message.starts_with("guard refused: lock a"), "{number}: {failure}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_holder_is_refused_after_a_split_and_in_another_keyspace() -> Result<(), Failure> {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (other, _) = cluster.keyspace(&client, "other", &[]).await;
    let held = lock(&client).await;
    let guard = held.guard();
    done(&cluster, &["keyspace", "split", "default", "--at", "m"]).await;
    let both = [client.keyspace("default"), other];
    let mut before = Vec::new();
    for keys in &both {
        keys.stream("x").create(StreamOptions::default()).await?;
        write_all(keys, &guard).await.into_iter().collect::<Result<(), _>>()?;
        before.push(keys.scan(Keys::all()).collect().await?);
        assert_eq!(before[0].len(), 7);
    }

    held.release().await?;
    let _next = lock(&client).await;
    for (keys, before) in both.iter().zip(before) {
        assert_lost(write_all(keys, &guard).await);
        let flag = format!("--guard=a={}@default", guard.token);
        for words in
            [&["put", "x/put", "late"][..], &["delete", "x/put"], &["increment", "x/count"]]
        {
            let (code, said) = cluster.run(&[words, &[&flag, "-k", keys.name()]].concat()).await;
            assert!(code == 3 && said.contains("guard refused: lock a"), "{words:?}: {said}");
        }
        assert_eq!(keys.scan(Keys::all()).collect().await?, before);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_that_wait_for_a_key_keep_their_order_and_their_guard() -> Result<(), Failure> {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (keys, _) = cluster.keyspace(&client, "other", &[]).await;
    let held = lock(&client).await;
    let keys = keys.guarded_by(held.guard());
    let stream = keys.stream("x");
    stream.create(StreamOptions::default()).await?;
    let puts = || join_all((1..=150).map(|n| keys.put("x", n.to_string())));
    let publishes = || join_all((1..=150).map(|_| stream.publish(NewMessage::default())));

    let revisions = puts().await.into_iter().map(|it| Ok(it?.revision));
    assert!(revisions.collect::<Result<Vec<_>, Failure>>()?.is_sorted());
    let stored = keys.get("x").await?.expect("it was put");
    assert_eq!((&stored.value[..], stored.version), (&b"150"[..], 150));
    for (offset, appended) in (1..).zip(publishes().await) {
        assert_eq!(appended?.offset, offset);
    }

    held.release().await?;
    assert_lost(puts().await.into_iter().map(|it| it.map(drop)).collect());
    assert_lost(publishes().await.into_iter().map(|it| it.map(drop)).collect());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steady_guarded_writes_do_not_keep_a_lock_from_ending() -> Result<(), Failure> {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (keys, _) = cluster.keyspace(&client, "other", &[]).await;
    let locks = client.keyspace("default");
    for end in ["release", "revoke", "expire"] {
        let ttl = if end == "expire" { Duration::from_secs(3) } else { 10 * LONG };
        let (session, _) = locks.leases().grant_only(None, ttl).await?;
        let claim = LockRequestId { lock: "a".into(), session, request: 1 };
        let acquire = AcquireOp { claim, mode: Mode::Exclusive, wait: Wait::No, value: "".into() };
        let LockReply::Acquired { token } = locks.lock_command(LockOp::Acquire(acquire)).await?
        else {
            panic!("the lock is free");
        };
        let guard = Guard { keyspace: locks.id().await?, lock: "a".into(), token };
        let guarded = keys.clone().guarded_by(guard);
        let writers = (0..32).map(|number| {
            let guarded = guarded.clone();
            tokio::spawn(async move {
                loop {
                    guarded.put(format!("{end}/{number}"), "").await?;
                }
            })
        });
        let writers = Vec::from_iter(writers);
        // The writers begin meanwhile. On a slow machine, the session may already have expired.
        drop(guarded.put("x", "").await);
        match end {
            "release" => drop(
                locks.lock_command(LockOp::Release { lock: "a".into(), session, token }).await?,
            ),
            "revoke" => drop(locks.leases().revoke(session).await?),
            _ => {}
        }
        let ended = tokio::time::timeout(LONG, join_all(writers)).await.expect(end);
        assert_lost(ended.into_iter().map(Result::unwrap).collect());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holders_of_a_semaphore_write_in_any_order_until_each_releases() -> Result<(), Failure> {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (keys, _) = cluster.keyspace(&client, "other", &[]).await;
    let pool = client.keyspace("default").semaphore("a");
    pool.set_limit(3).await?;
    let (first, second) = (pool.acquire(1).await?, pool.acquire(1).await?);
    let [early, late] = [&first, &second].map(|it| keys.clone().guarded_by(it.guard()));
    late.put("x", "late").await?;
    early.put("x", "early").await?;
    second.release().await?;
    assert_lost(vec![late.put("x", "lost").await.map(drop)]);
    early.put("x", "still held").await?;

    let said = done(&cluster, &["semaphore", "a", "--", "sh", "-c", "echo $ATOLL_GUARD"]).await;
    assert!(said.contains("a=3@default"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guards_stay_exact_while_the_shard_splits_and_merges() -> Result<(), Failure> {
    let cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let reshapes = async {
        for verb in ["split", "merge"].repeat(3) {
            done(&cluster, &["keyspace", verb, "default", "--at", "m"]).await;
        }
    };
    let mut reshapes = std::pin::pin!(maybe_done(reshapes));
    let mut count = 0;
    while reshapes.as_mut().output_mut().is_none() {
        let round = async {
            let held = lock(&client).await;
            let keys = client.keyspace("default").guarded_by(held.guard());
            let increments = || join_all((0..5).map(|_| keys.increment("x", 1)));
            for number in increments().await {
                count += 1;
                assert_eq!(number?, count);
            }
            held.release().await?;
            assert_lost(increments().await.into_iter().map(|it| it.map(drop)).collect());
            Ok::<_, Failure>(())
        };
        let mut round = std::pin::pin!(round);
        tokio::select! {
            ended = &mut round => ended?,
            () = &mut reshapes => round.await?,
        }
    }
    Ok(())
}

/// One write for each method, with the ids from `first` on.
fn requests(guard: &Guard, first: u64) -> Vec<(&'static str, Value)> {
    let guards = json!([{ "lock": "a", "token": guard.token.0 }]);
    let (put, get) = (json!({ "put": { "key": "y" } }), json!({ "range": { "start": "z" } }));
    let all = [
        ("kv/put", json!({ "key": "x", "value": "1" })),
        ("kv/put", json!({ "key": "x", "value": "2", "prev_kv": true })),
        ("kv/increment", json!({ "key": "z", "amount": 5 })),
        ("kv/delete", json!({ "start": "x" })),
        ("kv/txn", json!({ "then": [put, get] })),
    ];
    let complete = |(sequence, (route, mut request)): (u64, (_, Value))| {
        request["guards"] = guards.clone();
        request["id"] = json!({ "client": 7, "sequence": sequence, "first_unacknowledged": 1 });
        (route, request)
    };
    (first..).zip(all).map(complete).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeat_gets_its_first_response_wherever_the_lock_is_by_then() -> Result<(), Failure> {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let held = lock(&client).await;
    let guard = held.guard();
    let send = |first| -> Vec<Value> {
        requests(&guard, first).iter().map(|(route, it)| call(&cluster, route, it)).collect()
    };
    let in_one_shard = send(1);
    done(&cluster, &["keyspace", "split", "default", "--at", "m"]).await;
    let in_two_shards = send(11);
    assert_eq!([&in_two_shards[2]["value"], &in_two_shards[3]["deleted"]], ["10", "1"]);
    assert_eq!([send(1), send(11)], [&in_one_shard[..], &in_two_shards]);

    held.release().await?;
    assert_eq!([send(1), send(11)], [&in_one_shard[..], &in_two_shards]);
    for (route, mut request) in requests(&guard, 21) {
        assert_eq!(refusal(&cluster, route, &request)["cause"], "lock_lost", "{request}");
        request.as_object_mut().expect("a request").remove("id");
        assert_eq!(refusal(&cluster, route, &request)["cause"], "lock_lost", "{request}");
    }
    done(&cluster, &["keyspace", "merge", "default", "--at", "m"]).await;
    assert_eq!([send(1), send(11)], [&in_one_shard[..], &in_two_shards]);
    assert_eq!(client.keyspace("default").get("z").await?.expect("a count").value, "10");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_whose_guard_cannot_be_checked_is_refused_with_the_reason() -> Result<(), Failure> {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (keys, info) = cluster.keyspace(&client, "other", &[]).await;
    let held = lock(&client).await;

    let large = keys.clone().guarded_by(held.guard()).txn();
    let large = (0..9).fold(large, |txn, n| txn.put(format!("x{n}"), vec![0; 1 << 20]));
    let failure = large.commit().await.expect_err("it is too large");
    assert!(failure.message.contains("keys or locks in several shards"), "{failure}");

    let mut spec = KeyspaceSpec::new("loose");
    spec.protocol = Protocol::Leaderless;
    client.create_keyspace(&spec).await?;
    let loose = client.keyspace("loose").guarded_by(held.guard());
    assert_eq!(loose.put("x", "").await.expect_err("it has no leader").code, Code::Unsupported);

    // A library of 0.5.0 sends the guard to the shard of the key.
    let put = Box::new(Op::Put(PutOp { key: "x".into(), ..PutOp::default() }));
    let op = Op::Guarded(GuardedOp { guards: vec![held.guard()], op: put });
    let (shard, body) = (info.shards[0].shard, RequestBody::Command(Command::anonymous(op)));
    let response = client.ask_node(NodeId(1), shard, body, LONG).await;
    let failure = ResponseBody::split_place(response).0.expect_err("the lock is elsewhere");
    assert!(is_lock_elsewhere(&failure), "{failure}");
    assert_eq!(keys.scan(Keys::all()).count().await?, 0);
    Ok(())
}
