//! Streams with partitions, through the library, the command line and gRPC.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_client::{
    Bytes, Client, Code, KeyspaceSpec, NewMessage, Stream, StreamOptions, StreamUpdate,
};
use atoll_cluster::plan::partitions as plan;
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_transport::stub::v1::streams_client::StreamsClient;
use atoll_wire::v1 as pb;
use pb::stream_consume_request::Request as Consume;
use tokio_stream::wrappers::ReceiverStream;

use crate::auth::{expect, expect_local};
use crate::harness::{Cluster, eventually, within};

const LONG: Duration = Duration::from_secs(60);

/// Message `number`, with one of ten keys.
fn message(number: u64) -> NewMessage {
    let (key, body) = (format!("key {}", number % 10).into(), number.to_string().into());
    NewMessage { key, body, ..NewMessage::default() }
}

fn number(body: &[u8]) -> u64 {
    str::from_utf8(body).unwrap().parse().unwrap()
}

/// Asserts that `numbers` are those below `count`, and those of each key in order.
#[track_caller]
fn assert_ordered(mut numbers: Vec<u64>, count: u64) {
    numbers.sort_by_key(|number| number % 10);
    assert_eq!(numbers, Vec::from_iter((0..10).flat_map(|key| (key..count).step_by(10))));
}

async fn read_all(stream: &Stream) -> Vec<(Option<u32>, u64, Bytes)> {
    let (mut reader, mut all) = (stream.read().start(), Vec::new());
    while let Some(message) = reader.next().await {
        let message = message.unwrap();
        all.push((reader.partition(), message.offset, message.body));
    }
    all.sort();
    all
}

async fn hidden(client: &Client) -> usize {
    let all = client.keyspaces().await.unwrap();
    all.iter().filter(|it| it.keyspace.name.starts_with("atoll.")).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_take_turns_and_a_follower_starts_at_its_time() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let clicks = client.stream("clicks");
    clicks.create_with_partitions(StreamOptions::default(), 4).await.unwrap();
    let plain = client.stream("plain");
    plain.create(StreamOptions::default()).await.unwrap();
    let tomorrow = std::time::SystemTime::now() + Duration::from_secs(86_400);
    for stream in [&clicks, &plain] {
        let mut reader = stream.read().since_time(tomorrow).start();
        assert!(reader.next().await.is_none());
        stream.publish_all((0..40).map(message).collect()).await.unwrap();
        assert!(reader.next().await.is_none(), "these messages are from before tomorrow");
    }

    // Each partition has at least four messages, and the worker has fetched them.
    let mut worker = clicks.consumer("c").from(1).start().await.unwrap();
    let (mut reader, mut counts, mut bytes) = (clicks.read().start(), [0; 4], 0);
    while let Some(message) = reader.next().await {
        let count = &mut counts[reader.partition().unwrap() as usize];
        *count += 1;
        bytes += if *count <= 4 { message.unwrap().cost() as usize } else { 0 };
    }
    eventually("the worker has fetched", LONG, async || {
        (worker.read_ahead_bytes() == bytes).ok_or(String::new())
    })
    .await;
    let mut served = BTreeSet::new();
    for _ in 0..8 {
        let delivery = worker.next().await.unwrap().unwrap();
        served.insert(delivery.partition());
        delivery.forget();
    }
    assert_eq!(served.len(), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_keep_their_order_through_a_crash_and_transactions() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let (clicks, counted) = (client.stream("clicks"), client.stream("counted"));
    for stream in [&clicks, &counted, &clicks] {
        stream.create_with_partitions(StreamOptions::default(), 4).await.unwrap();
    }
    let mut worker = clicks.consumer("c").by_key().start().await.unwrap();
    let mut follower = clicks.read().follow().start();
    clicks.publish_all((0..30).map(message).collect()).await.unwrap();
    cluster.kill_node(2);
    let publish = |number| clicks.publish(message(number));
    for n in 30..40 {
        tokio::try_join!(publish(n), publish(n + 10), publish(n + 20)).unwrap();
    }
    cluster.start_node(2);

    let (mut consumed, mut homes) = (Vec::new(), BTreeMap::new());
    while consumed.len() < 60 {
        let delivery = within("a delivery", LONG, worker.next()).await.unwrap().unwrap();
        let (number, partition) = (number(&delivery.message().body), delivery.partition().unwrap());
        assert_eq!(*homes.entry(number % 10).or_insert(partition), partition);
        let txn = client.keyspace("default").txn().put("last", number.to_string());
        txn.publish("counted", message(number)).ack(&delivery).commit().await.unwrap();
        consumed.push(number);
    }
    assert_ordered(consumed, 60);
    assert_eq!(homes.values().collect::<BTreeSet<_>>().len(), 4);
    let copied = read_all(&counted).await;
    assert!(copied.iter().all(|(at, _, body)| *at == Some(homes[&(number(body) % 10)])));
    assert_ordered(copied.iter().map(|(.., body)| number(body)).collect(), 60);
    let status = clicks.status().await.unwrap();
    let consumer = &status.info.consumers[0];
    assert_eq!((status.messages, consumer.cursor, consumer.held, consumer.workers), (60, 61, 0, 1));

    let mut followed = Vec::new();
    for count in [25, 35] {
        for _ in 0..count {
            followed.push(number(
                &within("a read", LONG, follower.next()).await.unwrap().unwrap().body,
            ));
        }
        follower = clicks.read().resume(follower.position().unwrap()).follow().start();
    }
    let (next, _) =
        tokio::join!(within("a read", LONG, follower.next()), clicks.publish(message(60)));
    followed.push(number(&next.unwrap().unwrap().body));
    assert_ordered(followed, 61);

    clicks.delete().await.unwrap();
    let ended = async {
        while let Ok(delivery) = worker.next().await.unwrap() {
            delivery.forget();
        }
        worker.next().await.is_none()
    };
    assert!(within("the end of the worker", LONG, ended).await);
    assert_eq!(
        within("the reader", LONG, follower.next()).await.unwrap().unwrap_err().code,
        Code::NotFound
    );
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_and_backups_use_the_visible_name() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    for (line, code, text) in [
        ("stream create plain", 0, ""),
        ("stream create plain --partitions=2", 3, "exists without partitions"),
        ("stream create s --partitions=257", 2, "1 to 256"),
        ("stream create s --partitions=2 --work", 0, "created stream s"),
        ("stream create s --partitions=2", 3, "other options"),
        ("stream create s", 3, "exists with partitions"),
        ("stream set-subjects s a.b", 3, "has partitions"),
        ("stream publish s one --key=a", 0, "partition 1, offset 1"),
        ("stream publish s two --id=a", 0, "partition 1, offset 2"),
        ("stream publish s two --id=a", 0, "partition 1, offset 2, published before"),
        ("stream read s -n1", 0, "--from 0:1,1:2"),
        ("stream read s --from=0:1,1:2 --output=json", 0, r#""partition":1"#),
        ("stream read s --from=2", 2, "give a position"),
        ("stream read plain --from=0:1", 2, "has 0 partitions"),
        ("stream consume s --as=c --hold=1m --prefetch=1 -n0", 0, ""),
        ("stream consume s --as=c --tries=1 -n1 -- false", 0, "message 1:1 of s failed"),
        ("stream info s", 0, "dead letters: 1 in s.dead"),
        ("stream read s.dead", 0, "one"),
        ("stream list", 0, "plain\ns\ns.dead\n"),
        ("stream update s --max-bytes=1000", 0, ""),
        ("stream info s", 0, "of at most 2000, 2 partitions"),
        ("backup create saved", 0, ""),
        ("stream delete s --yes", 0, ""),
        ("stream info s", 1, "stream s not found"),
        ("stream create s --partitions=3", 0, ""),
        ("backup restore saved --replace", 0, ""),
        ("stream redrive s", 0, "1 dead letters"),
        ("stream consume s --as=c -n2 --ack", 0, "two\none\n"),
        ("stream publish s again --key=a", 0, ""),
        ("stream consume s --as=held --hold=1m -n0", 0, ""),
        ("stream consume s --as=held --prefetch=1 -n0", 0, ""),
        ("stream delete s --consumer=held", 0, ""),
        ("stream consume s --as=c -n1 --ack", 0, "again"),
        ("stream delete s --consumer=c", 0, ""),
        ("stream publish s three --key=a", 0, "partition 1, offset 5"),
    ] {
        // The option must come before the worker's command.
        let endpoints = format!("--endpoints={}", cluster.endpoints());
        match line.contains(" -- ") {
            true => expect_local(
                &cluster,
                &line.replace(" -- ", &format!(" {endpoints} -- ")),
                code,
                text,
            ),
            false => expect(&cluster, line, code, text).await,
        }
    }
    assert_eq!(hidden(&client).await, 1, "the restore has replaced the partitions");

    cluster.kill_node(1);
    let line = format!("backup create offline --from-data {}", cluster.data(1).display());
    expect_local(&cluster, &line, 0, "");
    cluster.start_node(1);
    cluster.ready().await;
    expect(&cluster, "stream delete s --yes", 0, "").await;
    expect(&cluster, "backup restore offline --replace", 0, "").await;
    assert_eq!(read_all(&client.stream("s")).await, [(Some(1), 5, "three".into())]);
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_creation_is_completed_and_nothing_outlives_its_keyspace() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    client.create_keyspace(&KeyspaceSpec::new("shop")).await.unwrap();
    let (shop, options) = (client.keyspace("shop"), StreamOptions::default());
    shop.stream("taken").create(options).await.unwrap();
    // The first step of a creation, and no more.
    for name in ["half", "taken"] {
        let catalog = client.newest_catalog().await.unwrap();
        let txn = plan::create(&catalog, ("shop", &name.into()), 2, Some(options));
        assert!(client.keyspace("system").transact(txn.unwrap().unwrap()).await.unwrap().succeeded);
    }
    eventually("one is completed and one removed", LONG, async || {
        match (shop.stream("half").partitions().await.len(), hidden(&client).await) {
            (2, 1) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    assert_eq!(shop.streams().await.unwrap(), ["half", "taken"]);
    let bad =
        StreamOptions { max_age_ms: Some(1), retention: atoll_client::Retention::Work, ..options };
    let refused = shop.stream("bad").create_with_partitions(bad, 2).await.unwrap_err();
    assert_eq!((refused.code, hidden(&client).await), (Code::InvalidArgument, 1));

    let mut update = StreamUpdate::default();
    update.max_bytes = Some(1);
    shop.stream("half").partitions().await[0].update(update).await.unwrap();
    let partly = shop.stream("half").publish_all((0..10).map(message).collect()).await.unwrap_err();
    assert_eq!(partly.happened, atoll_client::Happened::Maybe, "{partly}");
    client.drop_keyspace("shop").await.unwrap();
    assert_eq!(hidden(&client).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_gets_more_bytes_than_it_reads_ahead() {
    let cluster = Cluster::start(1, &[]).await;
    let large = cluster.client(LONG).await.stream("large");
    large.create_with_partitions(StreamOptions::default(), 20).await.unwrap();
    for partition in large.partitions().await {
        let body = vec![0; 1 << 20].into();
        partition.publish(NewMessage { body, ..NewMessage::default() }).await.unwrap();
    }
    let mut worker = large.consumer("c").from(1).start().await.unwrap();
    eventually("the queue is full", LONG, async || match worker.read_ahead_bytes() {
        bytes if bytes >= 15 << 20 => Ok(()),
        bytes => Err(bytes.to_string()),
    })
    .await;
    let mut partitions = BTreeSet::new();
    for _ in 0..20 {
        assert!(worker.read_ahead_bytes() <= 16 << 20);
        let delivery = within("a delivery", LONG, worker.next()).await.unwrap().unwrap();
        assert!(partitions.insert(delivery.partition()));
        delivery.ack().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_names_partitions_and_acknowledges_by_token() {
    let cluster = Cluster::start(1, &[]).await;
    let url = format!("http://{}", cluster.client_address(1));
    let channel = tonic::transport::Endpoint::from_shared(url).unwrap().connect_lazy();
    let (mut kv, mut streams) = (KvClient::new(channel.clone()), StreamsClient::new(channel));
    let (keyspace, stream) = (String::new, || Bytes::from("s"));
    let create = pb::StreamCreateRequest { stream: stream(), partitions: 2, ..Default::default() };
    streams.create(create).await.unwrap();
    let keyed = |key: &'static str| pb::NewStreamMessage { key: key.into(), ..Default::default() };
    let messages = vec![keyed("a"), keyed("b"), keyed("a")];
    let publish = pb::StreamPublishRequest {
        keyspace: keyspace(),
        stream: stream(),
        messages,
        job_ids: false,
    };
    let published = streams.publish(publish).await.unwrap().into_inner().messages;
    let places: Vec<_> = published.iter().map(|it| (it.partition, it.offset)).collect();
    assert_eq!(places, [(Some(1), 1), (Some(0), 1), (Some(1), 2)]);
    let position = "0:2".to_owned();
    let read = pb::StreamReadRequest { stream: stream(), position, limit: 1, ..Default::default() };
    let page = streams.read(read).await.unwrap().into_inner().message().await.unwrap().unwrap();
    assert_eq!(
        (page.partition, &*crate::harness::without_stream_ids(&page.position)),
        (Some(1), "0:2,1:2@ID")
    );

    let (sender, requests) = tokio::sync::mpsc::channel(4);
    let send = |it| sender.try_send(pb::StreamConsumeRequest { request: Some(it) }).unwrap();
    let (consumer, position) = (Bytes::from("c"), "0:1,1:2".to_owned());
    let join = pb::StreamJoin { stream: stream(), consumer, position, ..Default::default() };
    send(Consume::Join(join));
    let mut deliveries = streams.consume(ReceiverStream::new(requests)).await.unwrap().into_inner();
    for _ in 0..2 {
        let next = within("a delivery", LONG, deliveries.message()).await.unwrap().unwrap();
        let pb::StreamDelivery { token, message, partition, .. } = next.deliveries[0].clone();
        let offset = message.unwrap().offset;
        let ack = pb::StreamAck { offset, token, stream: stream(), consumer: "c".into() };
        if partition == Some(0) {
            send(Consume::Ack(ack));
            continue;
        }
        let then = vec![pb::TxnStep { step: Some(pb::txn_step::Step::Ack(ack)) }];
        let txn = pb::TxnRequest { then, ..Default::default() };
        let id =
            Some(pb::CommandId { client: 1, sequence: 1, first_unacknowledged: 1, checksum: None });
        let refused = kv.txn(pb::TxnRequest { id, ..txn.clone() }).await.unwrap_err();
        assert!(refused.message().contains("has partitions"), "{refused}");
        kv.txn(txn).await.unwrap();
    }
    eventually("both are acknowledged", LONG, async || {
        let info =
            pb::StreamInfoRequest { keyspace: keyspace(), stream: stream(), ..Default::default() };
        let info = streams.clone().info(info).await.unwrap().into_inner();
        match (info.partitions.len(), info.messages, info.consumers[0].held) {
            (2, Some(3), 0) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}
