//! A position or a job's id that a program has stored never means a message of another stream.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::time::Duration;

use atoll_client::{
    Client, Code, Failure, KeyspaceSpec, NamedJob, NewMessage, QueuedJobId, QueuedJobState,
    Retention, Stream, StreamOptions, StreamPosition,
};
use serde_json::{Value, json};

use crate::auth::expect;
use crate::harness::{Cluster, post_json, within};
use crate::upgrade::unpack;

const LONG: Duration = Duration::from_secs(60);
const REASON: &str = "is of another stream";
const STREAMS: [&str; 2] = ["plain", "parted"];

/// What gives the names of the streams to others, which begin at the first offset again.
#[derive(Clone, Copy, Debug)]
enum Event {
    Restore,
    NewStreams,
    NewKeyspace,
    /// The other cluster has the same history, and so the same ids of keyspaces and the same births.
    OtherCluster,
}

/// What a program has stored about one stream.
struct Stored {
    name: &'static str,
    position: StreamPosition,
    job: QueuedJobId,
}

/// All messages are in one partition.
fn message(body: &'static str) -> NewMessage {
    NewMessage { key: "k".into(), body: body.into(), ..NewMessage::default() }
}

async fn create_streams(client: &Client) {
    let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    let shop = client.keyspace("shop");
    shop.stream("plain").create(options).await.unwrap();
    shop.stream("parted").create_with_partitions(options, 2).await.unwrap();
}

async fn create(client: &Client) {
    let spec = KeyspaceSpec { shards: Some(1), ..KeyspaceSpec::new("shop") };
    client.create_keyspace(&spec).await.unwrap();
    create_streams(client).await;
}

async fn read(stream: &Stream, from: StreamPosition) -> Result<(usize, StreamPosition), Failure> {
    let mut reader = stream.read().resume(from).start();
    let mut count = 0;
    while reader.next().await.transpose()?.is_some() {
        count += 1;
    }
    Ok((count, reader.position().unwrap()))
}

async fn store(client: &Client, name: &'static str) -> Stored {
    let stream = client.keyspace("shop").stream(name);
    let job = stream.publish_job(message("old")).await.unwrap().id;
    let (_, position) = read(&stream, StreamPosition::default()).await.unwrap();
    Stored {
        name,
        position: position.to_string().parse().unwrap(),
        job: job.to_string().parse().unwrap(),
    }
}

fn post(cluster: &Cluster, route: &str, body: &Value) -> Value {
    let (path, kind) = (format!("/v1/{route}"), "content-type: application/json\r\n");
    post_json(&cluster.client_address(1), &path, kind, &body.to_string()).1.next().unwrap()
}

#[track_caller]
fn assert_refused<T>(result: Result<T, Failure>, code: Code) {
    let failure = result.map(drop).unwrap_err();
    assert!(failure.code == code && failure.message.contains(REASON), "{failure}");
}

async fn check_library(client: &Client, Stored { name, position, job }: &Stored) {
    let shop = client.keyspace("shop");
    let stream = shop.stream(*name);
    assert_refused(read(&stream, position.clone()).await, Code::Compacted);
    let mut follower = stream.read().resume(position.clone()).follow().start();
    for _ in 0..2 {
        assert_refused(within("a refusal", LONG, follower.next()).await.unwrap(), Code::Compacted);
    }
    let consumer = stream.consumer("c").from_position(position.clone());
    assert_refused(consumer.start().await, Code::Compacted);

    assert_refused(stream.cancel_job(*job).await, Code::NotFound);
    assert_refused(stream.run_job_now(*job).await, Code::NotFound);
    let page = stream.list_jobs("c", QueuedJobState::Waiting, Some(*job), 1);
    assert_refused(page.await, Code::NotFound);
    let txn = shop.txn().put("paid", "yes").cancel_job(*name, *job);
    assert_refused(txn.commit().await, Code::NotFound);
    assert_eq!(shop.get("paid").await.unwrap(), None);
}

async fn check_cli_and_json(cluster: &Cluster, Stored { name, position, job }: &Stored) {
    for line in [
        format!("stream read -k shop {name} --from {position}"),
        format!("stream consume -k shop {name} --as c --from {position} --ack"),
        format!("stream cancel -k shop {name} {job}"),
        format!("stream retry -k shop {name} {job}"),
    ] {
        let (code, output) = cluster.run(&Vec::from_iter(line.split(' '))).await;
        assert!(code != 0 && output.contains(REASON), "{line}: {output}");
    }
    let (position, job) = (position.to_string(), job.to_string());
    let read = json!({ "keyspace": "shop", "stream": name, "position": position });
    let join = json!({ "keyspace": "shop", "stream": name, "position": position, "consumer": "c" });
    let cancel = json!({ "keyspace": "shop", "stream": name, "job": job });
    let txn = json!({ "keyspace": "shop", "then": [{ "cancel": { "stream": name, "job": job } }] });
    let id = json!({ "client": 7, "sequence": 1 });
    for (route, body, code) in [
        ("streams/read", read, "compacted"),
        ("streams/fetch", json!({ "join": join }), "compacted"),
        ("streams/cancel_job", cancel, "not_found"),
        ("kv/txn", txn.clone(), "not_found"),
        ("kv/transact", json!({ "id": id, "parts": [txn] }), "not_found"),
    ] {
        let response = post(cluster, route, &body);
        let is_explained = response.to_string().contains(REASON);
        assert!(response["error"]["code"] == code && is_explained, "{route}: {response}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_positions_and_ids_are_refused_by_a_later_stream() {
    for event in [Event::Restore, Event::NewStreams, Event::NewKeyspace, Event::OtherCluster] {
        println!("{event:?}");
        let mut cluster = Cluster::start(1, &[]).await;
        let mut client = cluster.client(LONG).await;
        create(&client).await;
        expect(&cluster, "backup create saved", 0, "").await;
        let stored = [store(&client, "plain").await, store(&client, "parted").await];
        match event {
            Event::Restore => expect(&cluster, "backup restore saved --replace", 0, "").await,
            Event::NewStreams => {
                for name in STREAMS {
                    client.keyspace("shop").stream(name).delete().await.unwrap();
                }
                create_streams(&client).await;
            }
            Event::NewKeyspace => {
                client.drop_keyspace("shop").await.unwrap();
                create(&client).await;
            }
            Event::OtherCluster => {
                cluster = Cluster::start(1, &[]).await;
                client = cluster.client(LONG).await;
                create(&client).await;
            }
        }
        for old in &stored {
            let stream = client.keyspace("shop").stream(old.name);
            let new = stream.publish_jobs(vec![message("new"); 3]).await.unwrap();
            assert_eq!((new[0].id.partition, new[0].id.offset), (old.job.partition, 1));
            check_library(&client, old).await;
            check_cli_and_json(&cluster, old).await;

            // Bare offsets are what 0.5.0 has stored.
            let text = old.position.to_string();
            let bare = text.split_once('@').unwrap().0.parse().unwrap();
            assert_eq!(read(&stream, bare).await.unwrap().0, 2);
            let bare = QueuedJobId::new(old.job.partition, 1);
            for job in [bare, new[1].id] {
                assert!(stream.cancel_job(job).await.unwrap().is_done());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_positions_and_ids_outlive_a_split_a_rename_and_a_restart() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    create(&client).await;
    let stored = [store(&client, "plain").await, store(&client, "parted").await];
    client.split("shop", "m").await.unwrap();
    client.rename_keyspace("shop", "store").await.unwrap();
    cluster.stop_node(1).await;
    cluster.start_node(1);
    cluster.ready().await;
    let client = cluster.client(LONG).await;
    for Stored { name, position, job } in stored {
        let stream = client.keyspace("store").stream(name);
        stream.publish(message("new")).await.unwrap();
        let line = format!("stream read -k store {name} --from {position}");
        let (count, end) = read(&stream, position).await.unwrap();
        assert_eq!(count, 1);
        expect(&cluster, &line, 0, &format!("continue with --from {end}")).await;
        let info = post(&cluster, "streams/info", &json!({ "keyspace": "store", "stream": name }));
        assert_eq!(info["end"], end.to_string());
        assert!(stream.cancel_job(job).await.unwrap().is_done());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_has_one_id_wherever_it_is_shown() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    create(&client).await;
    let shop = client.keyspace("shop");
    for (sequence, name) in (1..).zip(STREAMS) {
        let stream = shop.stream(name);
        let txn = shop.txn().put("paid", "yes").publish(name, message("1"));
        let mut ids = vec![txn.commit_with_jobs().await.unwrap().1[0].id];
        // The later ones of these wait for the first, and are sent as a group.
        let jobs =
            futures_util::future::try_join_all((0..3).map(|_| stream.publish_job(message("2"))));
        ids.extend(jobs.await.unwrap().iter().map(|it| it.id));
        ids.push(stream.publish_named_job(NamedJob::new("k", message("3"))).await.unwrap().id);
        let publish = json!({ "keyspace": "shop", "stream": name, "messages": [{ "key": "k" }], "job_ids": true });
        let published = post(&cluster, "streams/publish", &publish);
        let step = json!({ "publish": { "stream": name, "messages": [{ "key": "k" }] } });
        let parts = json!([{ "keyspace": "shop", "then": [step] }]);
        let id = json!({ "client": 7, "sequence": sequence });
        let done =
            post(&cluster, "kv/transact", &json!({ "id": id, "parts": parts, "job_ids": true }));
        for response in [&published, &done["txn"]["results"][0]["publish"]] {
            ids.push(response["messages"][0]["job"].as_str().unwrap().parse().unwrap());
        }

        let listed = stream.list_jobs("c", QueuedJobState::Waiting, None, 9).await.unwrap();
        assert_eq!(Vec::from_iter(listed.jobs.iter().map(|it| it.id)), ids);
        let mut worker = stream.consumer("c").start().await.unwrap();
        let delivery = within("a delivery", LONG, worker.next()).await.unwrap().unwrap();
        assert_eq!(delivery.job_id(), ids[0]);
        delivery.reject("no").await.unwrap();
        worker.close().await.unwrap();
        let dead = stream.list_jobs("c", QueuedJobState::Dead, None, 9).await.unwrap().jobs[0].id;
        assert_eq!(dead.to_string(), format!("dead:{}", ids[0]));
        assert!(stream.run_job_now(dead).await.unwrap().is_done());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn before_the_upgrade_ids_are_bare_and_whole_ones_are_refused() {
    let mut cluster = Cluster::prepare(3, &["--lanes=1"]);
    unpack("format-7-killed", cluster.folder());
    cluster.start_all();
    cluster.ready().await;
    let client = cluster.client(LONG).await;
    client
        .keyspace("default")
        .stream("plain")
        .create(StreamOptions { retention: Retention::Work, ..StreamOptions::default() })
        .await
        .unwrap();
    let stream = client.stream("plain");
    let job = stream.publish_job(message("old")).await.unwrap().id;
    let (_, position) = read(&stream, StreamPosition::default()).await.unwrap();
    assert_eq!([job.to_string(), position.to_string()], ["1", "2"]);
    let whole = "1@0123456789abcdef";
    let cancelled = stream.cancel_job(whole.parse().unwrap()).await.map(drop);
    for refused in [cancelled, read(&stream, whole.parse().unwrap()).await.map(drop)] {
        let text = refused.unwrap_err().message;
        assert!(text.contains("need cluster format 8"), "{text}");
    }

    expect(&cluster, "cluster upgrade", 0, "").await;
    client.newest_catalog().await.unwrap();
    let new = stream.publish_job(message("new")).await.unwrap().id;
    assert!(new.to_string().starts_with("2@"), "{new}");
    assert_eq!(read(&stream, position).await.unwrap().0, 1);
    for job in [job, new] {
        assert!(stream.cancel_job(job).await.unwrap().is_done());
    }
}
