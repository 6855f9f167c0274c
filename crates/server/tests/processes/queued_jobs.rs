//! Single jobs of a queue with partitions, through the library.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_client::{
    Code, Delivery, NamedJob, NewMessage, QueuedJobState as State, Retention, StreamOptions,
    TxnResult,
};
use serde_json::{Value, json};

use crate::auth::expect;
use crate::harness::{Cluster, http_json, within, without_stream_ids};

const LONG: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_under_the_name_of_the_dead_letters_is_refused() {
    let cluster = Cluster::start(1, &[]).await;
    let mail = cluster.client(LONG).await.stream("mail");
    expect(&cluster, "stream create mail --work", 0, "").await;
    mail.publish(NewMessage::default()).await.unwrap();
    let mut worker = mail.consumer("c").tries(1).start().await.unwrap();
    within("a delivery", LONG, worker.next()).await.unwrap().unwrap().nak(None).await.unwrap();
    worker.close().await.unwrap();
    expect(&cluster, "stream retry mail.dead 1", 2, "retry job dead:1 of stream mail").await;
    expect(&cluster, "stream retry mail dead:1", 0, "job 2@").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_are_spread_cancelled_and_restored_with_their_errors() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let mails = client.stream("mails");
    let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    mails.create_with_partitions(options, 3).await.unwrap();
    let due = SystemTime::now() + HOUR;
    let mut txn = client.keyspace("default").txn();
    for _ in 0..3 {
        txn = txn.publish_at("mails", NewMessage::default(), due);
    }
    let (_, jobs) = txn.commit_with_jobs().await.unwrap();
    assert_eq!(BTreeSet::from_iter(jobs.iter().map(|it| it.id.partition)).len(), 3);
    let first = mails.list_jobs("c", State::Delayed, None, 2).await.unwrap();
    let second = mails.list_jobs("c", State::Delayed, first.next, 2).await.unwrap();
    assert_eq!((first.jobs.len(), second.jobs.len(), second.next), (2, 1, None));

    for deleted in [1, 0] {
        let txn = client.keyspace("default").txn().put("paid", "yes");
        let done = txn.cancel_job("mails", jobs[0].id).commit().await.unwrap();
        assert_eq!(done.results[1], TxnResult::Delete { deleted, previous: Vec::new() });
    }
    assert!(mails.run_job_now(jobs[1].id).await.unwrap().is_done());
    let mut worker = mails.consumer("c").start().await.unwrap();
    let delivery = within("a delivery", LONG, worker.next()).await.unwrap().unwrap();
    assert_eq!(delivery.job_id(), jobs[1].id);
    delivery.nak_with_reason(Some(HOUR), "no route").await.unwrap();
    assert_eq!(mails.count_jobs("c").await.unwrap().of(State::Retrying), 1);
    drop(worker);

    expect(&cluster, "backup create saved", 0, "").await;
    expect(&cluster, "backup restore saved --replace", 0, "").await;
    let client = cluster.client(LONG).await;
    let mails = client.stream("mails");
    let waiting = mails.list_jobs("c", State::Waiting, None, 9).await.unwrap();
    assert_eq!(waiting.jobs[0].last_error.as_deref(), Some("no route"));
    assert_eq!(mails.purge_jobs().await.unwrap(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_are_rejected_and_postponed_across_shards_and_keep_their_times_in_a_backup() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let mails = client.stream("mails");
    let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    mails.create_with_partitions(options, 2).await.unwrap();
    mails.publish_all(vec![NewMessage::default(); 5]).await.unwrap();
    let mut worker = mails.consumer("c").tries(1).start().await.unwrap();
    let mut next = async || within("a delivery", LONG, worker.next()).await.unwrap().unwrap();
    let due_ms = (SystemTime::now() + HOUR).duration_since(UNIX_EPOCH).unwrap().as_secs() * 1000;
    let due = UNIX_EPOCH + Duration::from_millis(due_ms);
    let (first, second, third) = (next().await, next().await, next().await);
    let txn = client.keyspace("default").txn().put("k", "v").reject(&first, "no route");
    txn.postpone_until(&second, due).postpone(&third, 2 * HOUR).commit().await.unwrap();

    let (fourth, fifth) = (next().await, next().await);
    let post = |route: &str, job: &Delivery, field: &str, value: Value| {
        let (offset, token) = (job.id().offset, job.id().token.0.to_string());
        let body = json!({ "stream": "mails", "consumer": "c", "offset": offset, "token": token, field: value });
        http_json(&cluster.client_address(1), &format!("POST /v1/streams/{route}"), "", &body)
            .unwrap()
            .0
    };
    assert_eq!(post("postpone", &fourth, "keyspace", json!("default")), 400, "it has no time");
    let too_late = fourth.try_postpone(HOUR * 24 * 367).await.unwrap_err();
    assert!(too_late.message.contains("366 days"), "{too_late}");
    assert_eq!(post("postpone", &fourth, "due_at_ms", json!(due_ms)), 200);
    assert_eq!(post("reject", &fifth, "reason", json!("no route")), 200);
    for lost in [fifth.try_reject("again").await, fourth.try_postpone_until(due).await] {
        assert_eq!(lost.unwrap_err().code, Code::PreconditionFailed);
    }
    worker.close().await.unwrap();

    expect(&cluster, "backup create saved", 0, "").await;
    expect(&cluster, "backup restore saved --replace", 0, "").await;
    let mails = cluster.client(LONG).await.stream("mails");
    let delayed = mails.list_jobs("c", State::Delayed, None, 9).await.unwrap().jobs;
    assert_eq!(delayed.len(), 3);
    assert_eq!(delayed.iter().filter(|it| it.due_at_ms == Some(due_ms)).count(), 2);
    let dead = mails.list_jobs("c", State::Dead, None, 9).await.unwrap().jobs;
    assert_eq!(
        Vec::from_iter(dead.iter().map(|it| it.last_error.as_deref())),
        [Some("no route"); 2]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_work_in_each_interface_and_after_a_restore() {
    let cluster = Cluster::start(1, &[]).await;
    expect(&cluster, "stream create mails --work --partitions 3", 0, "").await;
    expect(&cluster, "stream publish mails 1 --name a --delay 1h", 0, "offset 1").await;
    expect(&cluster, "stream publish mails 2 --name a --keep-existing", 0, "published before")
        .await;
    let post = |route: &str, body: Value| {
        http_json(&cluster.client_address(1), &format!("POST /v1/{route}"), "", &body).unwrap().1
    };
    let job = |name: &str| json!({ "name": name, "message": { "body": "3" }, "due_at_ms": 1 });
    let id = json!({ "client": 7, "sequence": 1 });
    let publish = json!({ "stream": "mails", "job": job("b"), "id": id });
    let first = post("streams/publish_named_job", publish.clone());
    assert_eq!(post("streams/publish_named_job", publish), first, "a repeat replaces nothing");
    let steps = json!([
        { "put": { "key": "k", "value": "v" } },
        { "publish_named": { "stream": "mails", "job": job("c") } },
        { "cancel_named": { "stream": "mails", "name": "b" } },
    ]);
    let done = post(
        "kv/transact",
        json!({ "id": { "client": 8, "sequence": 1 }, "parts": [{ "then": steps }] }),
    );
    assert_eq!(done["txn"]["results"][2]["delete"]["deleted"], "1", "{done}");
    let published = &done["txn"]["results"][1]["publish"]["messages"][0];
    let id_of_c = format!("{}:{}", published["partition"], published["offset"].as_str().unwrap());
    let client = cluster.client(LONG).await;
    let txn = client.keyspace("default").txn().cancel_named_job("mails", "b");
    let (done, _) = txn
        .publish_named_job("mails", NamedJob::new("d", NewMessage::default()))
        .commit_with_jobs()
        .await
        .unwrap();
    assert_eq!(done.results[0], TxnResult::Delete { deleted: 0, previous: Vec::new() });

    expect(&cluster, "backup create saved", 0, "").await;
    expect(&cluster, "backup restore saved --replace", 0, "").await;
    let cancelled = post("streams/cancel_named_job", json!({ "stream": "mails", "name": "c" }));
    let cancelled = without_stream_ids(&cancelled.to_string());
    assert_eq!(cancelled, json!({ "outcome": "done", "job": id_of_c + "@ID" }).to_string());
    let text = "then\n cancel mails name d\n publish mails 4 name a keep_existing";
    let (code, output) = cluster.run(&["txn", text]).await;
    assert!(code == 0 && output.contains("deleted 1\npublished before"), "{output}");
    expect(&cluster, "stream cancel mails --name a", 0, "is cancelled").await;
    expect(&cluster, "stream cancel mails --name a", 3, "no job with the name a waits").await;
    expect(&cluster, "stream jobs mails", 0, "0 waiting, 0 delayed").await;
}
