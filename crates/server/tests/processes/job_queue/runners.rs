//! What is special to Rust's runners, and faults of real nodes. The libraries' contract has the rest.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use atoll_api::KeyEnd;
use atoll_client::{
    Action, AuthChange, Backoff, Code, Increment, KeyspaceSpec, NamedJob, NeverRetry, NewMessage,
    Permission, Protocol, QueuedJobState, RunningJob, Stream, Transaction,
};
use futures_util::future::join_all;
use tokio::sync::mpsc;

use super::{LONG, SECOND, queue};
use crate::auth::{enable, log_in};
use crate::harness::{Cluster, done, eventually, leader, within};

async fn emptied(stream: &Stream) {
    eventually("the stream is empty", 2 * LONG, async || match stream.status().await {
        Ok(status) if status.messages == 0 => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[tokio::test]
async fn panic_fails_only_its_job() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = queue(&cluster.client(LONG).await.keyspace("default"), "jobs", 2).await;
    let handler = async |job: RunningJob| {
        assert!(job.message().offset > 1, "the first job is bad");
        Ok(())
    };
    let builder = stream.work(handler).tries(1).on_error(|_, _| panic!("so is the callback"));
    let runner = builder.start().await.unwrap();
    emptied(&stream).await;
    runner.stop(LONG).await;
    let dead = stream.list_jobs("workers", QueuedJobState::Dead, None, 10).await.unwrap().jobs;
    let errors: Vec<_> = dead.iter().map(|it| it.last_error.as_deref()).collect();
    assert_eq!(errors, [Some("the handler has panicked: the first job is bad")]);
}

#[tokio::test]
async fn runner_without_tries_has_five_whatever_an_earlier_one_had() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = queue(&cluster.client(LONG).await.keyspace("default"), "jobs", 0).await;
    let first = stream.work(async |_| Ok(())).tries(1).start().await.unwrap();
    first.stop(LONG).await;
    stream.publish(NewMessage::default()).await.unwrap();
    let backoff = Backoff { first: Duration::ZERO, ..Backoff::default() };
    let builder = stream.work(async |_| Err("it always fails".into())).backoff(backoff);
    let runner = builder.on_error(|_, _| ()).start().await.unwrap();
    emptied(&stream).await;
    runner.stop(LONG).await;
    let dead = stream.list_jobs("workers", QueuedJobState::Dead, None, 10).await.unwrap().jobs;
    assert_eq!(dead[0].failures, 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outcomes_and_joins_need_only_the_permissions_of_a_prefix_and_outlast_a_killed_node() {
    let mut cluster = Cluster::start(3, &[]).await;
    done(&cluster, &["stream", "create", "app/pages", "--work", "--partitions=2"]).await;
    enable(&cluster).await;
    let keys = log_in(&cluster, "app").await.keyspace("default");
    let (pages, merges) = (keys.stream("app/pages"), queue(&keys, "app/merges", 0).await);
    let page = |n: u32| NewMessage { body: n.to_string().into(), ..NewMessage::default() };
    let last = NamedJob::new("doc", NewMessage::default()).keep(LONG);
    pages.publish_join("upload", (0..60).map(page).collect(), &merges, last).await.unwrap();
    let (begun, mut beginnings) = mpsc::channel(1);
    let handler = move |txn: Transaction, job: RunningJob| {
        let begun = begun.clone();
        async move {
            let _ = begun.send(()).await;
            match job.message().joined() {
                Some(it) => job.set_result(format!("{} of {}", it.dead, it.jobs)),
                None if job.message().body == "7" => return Err(NeverRetry::new("torn").into()),
                None => txn.increment("default", Increment::new("app/done", 1)),
            }
            Ok(())
        }
    };
    let on_dead = async |txn: Transaction, _, _| {
        txn.increment("default", Increment::new("app/dead", 1));
        Ok(())
    };
    let builder =
        keys.client().work_in_transaction([merges.clone(), pages], handler).on_dead(on_dead);
    let runner = builder.concurrency(8).tries(1).on_error(|_, _| ()).start().await.unwrap();
    for _ in 0..20 {
        within("a job begins", LONG, beginnings.recv()).await;
    }
    cluster.kill_node(1);
    drop(beginnings);
    assert_eq!(within("the join ends", LONG, merges.job_result("doc")).await.unwrap(), "1 of 60");
    runner.stop(LONG).await;
    assert_eq!(keys.get("app/done").await.unwrap().unwrap().value, "59");
    assert_eq!(keys.get("app/dead").await.unwrap().unwrap().value, "1");
    let left = keys.scan(atoll_client::Keys::prefix("app/merges.join/run/")).collect().await;
    assert_eq!(left.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_that_blocks_keeps_its_slot_after_its_hold() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = queue(&cluster.client(LONG).await.keyspace("default"), "jobs", 2).await;
    let begun = Arc::new(AtomicU64::new(0));
    let gate = Arc::new(std::sync::Barrier::new(2));
    let shared = (Arc::clone(&begun), Arc::clone(&gate));
    let handler = move |_| {
        if shared.0.fetch_add(1, SeqCst) == 0 {
            tokio::task::block_in_place(|| shared.1.wait());
        }
        async { Ok(()) }
    };
    let runner = stream.work(handler).hold(SECOND).tries(1).start().await.unwrap();
    eventually("the first job is dead", LONG, async || {
        let dead = stream.count_jobs("workers").await.unwrap().of(QueuedJobState::Dead);
        if dead == 1 { Ok(()) } else { Err(format!("{dead} are dead")) }
    })
    .await;
    let begun_meanwhile = begun.load(SeqCst);
    gate.wait();
    assert_eq!(begun_meanwhile, 1);
    emptied(&stream).await;
    runner.stop(LONG).await;
    assert_eq!(begun.load(SeqCst), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_happen_exactly_once_through_an_outage_of_the_whole_cluster() {
    let mut cluster = Cluster::start(3, &[]).await;
    let keys = cluster.client(LONG).await.keyspace("default");
    let stream = queue(&keys, "jobs", 300).await;
    let (begun, mut beginnings) = mpsc::channel(1);
    let (outage, mut outages) = mpsc::channel(1);
    let handler = move |txn: Transaction, _| {
        let begun = begun.clone();
        async move {
            txn.increment("default", Increment::new("done", 1));
            // The test lets each job pass, until it drops the receiver.
            let _ = begun.send(()).await;
            Ok(())
        }
    };
    let builder = stream.work_in_transaction(handler).concurrency(8).tries(0).ttl(3 * SECOND);
    let builder = builder.on_error(move |_, job| _ = job.is_none().then(|| outage.try_send(())));
    let runner = builder.start().await.unwrap();
    for _ in 0..100 {
        within("a job begins", LONG, beginnings.recv()).await;
    }
    cluster.all().for_each(|node| cluster.kill_node(node));
    drop(beginnings);
    within("the outage is reported", LONG, outages.recv()).await;
    cluster.start_all();
    emptied(&stream).await;
    runner.stop(Duration::MAX).await;
    assert_eq!(keys.get("done").await.unwrap().unwrap().value, "300");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_on_one_key_keep_their_order_while_the_leader_is_killed() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let keys = client.keyspace("default");
    let shard = keys.put("sum", "0").await.unwrap().shard;
    let victim = leader(&client, shard).await;
    let mut changes = keys.watch(atoll_client::Keys::one("sum")).start().await.unwrap();
    let kill = async {
        for _ in 0..3 {
            changes.next().await.unwrap().unwrap();
        }
        cluster.kill_node(victim);
    };
    let (sums, ()) = tokio::join!(join_all((1..=2000).map(|n| keys.increment("sum", n))), kill);
    let sums: Vec<_> = sums.into_iter().map(Result::unwrap).collect();
    assert_eq!(sums, Vec::from_iter((1..=2000).map(|n| n * (n + 1) / 2)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_between_leaderless_writes_needs_its_permission() {
    let cluster = Cluster::start(1, &[]).await;
    let root = enable(&cluster).await;
    let spec = KeyspaceSpec { protocol: Protocol::Leaderless, ..KeyspaceSpec::new("loose") };
    root.create_keyspace(&spec).await.unwrap();
    let (keyspace, start, end) = ("loose".into(), "k".into(), KeyEnd::Single);
    let permission = Permission { keyspace, start, end, action: Action::Write };
    root.change_auth(&AuthChange::Grant { role: "app".into(), permission }).await.unwrap();
    let keys = log_in(&cluster, "app").await.keyspace("loose");
    let put = async || keys.put("k", "1").await.map_err(|it| it.to_string());
    eventually("the permission is granted", LONG, put).await;
    let (_, _, read, last) = tokio::join!(biased; put(), put(), keys.get("k"), put());
    last.unwrap();
    assert_eq!(read.unwrap_err().code, Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_who_works_on_partitions_leaves_no_refusal_in_the_audit_log() {
    let mut cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["stream", "create", "app/jobs", "--work", "--partitions=2"]).await;
    enable(&cluster).await;
    let app = log_in(&cluster, "app").await;
    let stream = app.keyspace("default").stream("app/jobs");
    stream.publish_all(vec![NewMessage::default(); 4]).await.unwrap();
    let runner = stream.work(async |_: RunningJob| Ok(())).start().await.unwrap();
    emptied(&stream).await;
    runner.stop(LONG).await;
    app.close().await;
    let said = cluster.node(1).said();
    let is_refusal = |line: &&str| line.contains("atoll_audit") && line.contains("reason=");
    assert_eq!(said.lines().find(is_refusal), None);
}
