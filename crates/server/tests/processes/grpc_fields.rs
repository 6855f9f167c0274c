//! Each field of a gRPC request takes effect or is refused.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_client::{NewMessage, ShardId, StreamOptions};
use atoll_transport::stub::v1::coordination_client::CoordinationClient;
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_transport::stub::v1::streams_client::StreamsClient;
use atoll_wire::v1 as pb;
use pb::stream_consume_request::Request as Consume;
use pb::txn_step::Step;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::harness::{Cluster, Signal, done, within};

const LONG: Duration = Duration::from_secs(60);
const ALL: Option<pb::RangeEnd> =
    Some(pb::RangeEnd { end: Some(pb::range_end::End::Unbounded(true)) });

pub(crate) fn channel(cluster: &Cluster) -> Channel {
    let url = format!("http://{}", cluster.client_address(1));
    Endpoint::from_shared(url).expect("an address").connect_lazy()
}

fn put(keyspace: &str) -> pb::PutRequest {
    pb::PutRequest { keyspace: keyspace.into(), key: "a".into(), ..Default::default() }
}

fn txn(steps: impl IntoIterator<Item = Step>) -> pb::TxnRequest {
    let then = steps.into_iter().map(|step| pb::TxnStep { step: Some(step) }).collect();
    pb::TxnRequest { then, ..Default::default() }
}

#[track_caller]
fn assert_refused<T>(result: Result<T, Status>, text: &str) {
    let status = result.err().expect("a refusal");
    assert!(status.message().contains(text), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fields_that_cannot_take_effect_are_refused() {
    let cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=1"]).await;
    let mut kv = KvClient::new(channel(&cluster));
    let id =
        Some(pb::CommandId { client: 1, sequence: 1, first_unacknowledged: 1, checksum: None });
    kv.txn(txn([Step::Put(put("default"))])).await.unwrap();
    let foreign = txn([Step::Put(put("audit"))]);
    assert_refused(kv.txn(foreign.clone()).await, "names keyspace audit");
    assert_refused(kv.txn(txn([Step::Txn(foreign)])).await, "names keyspace audit");
    assert_refused(kv.txn(txn([Step::Put(pb::PutRequest { id, ..put("") })])).await, "an id");
    let compare = vec![pb::Compare { key: "a".into(), value: "x".into(), ..Default::default() }];
    assert_refused(kv.txn(pb::TxnRequest { compare, ..txn([]) }).await, "target VALUE");
    let guards =
        vec![pb::Guard { keyspace: "default".into(), keyspace_id: 9, ..Default::default() }];
    assert_refused(kv.put(pb::PutRequest { guards, ..put("") }).await, "differ");

    assert_refused(kv.put(pb::PutRequest { id, ..put("carts") }).await, "no command ids");
    let mut range = pb::RangeRequest {
        keyspace: "carts".into(),
        end: ALL,
        max_staleness_ms: 5,
        ..Default::default()
    };
    range.set_consistency(pb::Consistency::Stale);
    assert_refused(kv.range(range.clone()).await, "no bounds on staleness");
    let read = Some(pb::leaderless_request::Read::Range(range));
    assert_refused(
        kv.leaderless(pb::LeaderlessRequest { read, ..Default::default() }).await,
        "max_staleness_ms",
    );
    let writes = vec![pb::LeaderlessWrite {
        versions: vec![pb::VersionId::default()],
        ..Default::default()
    }];
    assert_refused(
        kv.leaderless(pb::LeaderlessRequest { writes, ..Default::default() }).await,
        "the field only",
    );

    let mut locks = CoordinationClient::new(channel(&cluster));
    let acquire = || pb::AcquireRequest { session: 1, wait_ms: 30_000, ..Default::default() };
    let mode = Some(pb::LockMode { kind: 0, permits: 1 });
    let one = pb::AcquireRequest { mode, lock: "a".into(), ..acquire() };
    assert_eq!(locks.acquire(one).await.unwrap_err().code(), tonic::Code::NotFound, "its session");
    let mode = Some(pb::LockMode { kind: 0, permits: 2 });
    assert_refused(locks.acquire(pb::AcquireRequest { mode, ..acquire() }).await, "PERMITS");
    assert_refused(
        locks.acquire(pb::AcquireRequest { wait_forever: true, ..acquire() }).await,
        "both",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revisions_are_given_per_shard() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (keys, mut kv) = (client.keyspace("default"), KvClient::new(channel(&cluster)));
    client.split("default", "m").await.unwrap();
    for key in ["a", "b", "c"] {
        keys.put(key, "").await.unwrap();
    }
    let range = || pb::RangeRequest { end: ALL, ..Default::default() };
    assert_refused(kv.scan(pb::RangeRequest { at_revision: 1, ..range() }).await, "span 2 shards");
    let counted = kv.scan(pb::RangeRequest { count_only: true, ..range() }).await.unwrap();
    let counted = counted.into_inner().message().await.unwrap().unwrap();
    assert_eq!((counted.count, counted.kvs.len()), (3, 0));

    let watch = || pb::WatchRequest { end: ALL, ..Default::default() };
    assert_refused(
        kv.watch(pb::WatchRequest { from_revision: 4, ..watch() }).await,
        "resume_after",
    );
    let (mut first, mut resume_after) = (kv.watch(watch()).await.unwrap().into_inner(), Vec::new());
    for _ in 0..2 {
        let it = first.message().await.unwrap().unwrap();
        resume_after.push(pb::ShardRevision { shard: it.shard, revision: it.through_revision });
    }
    client.split("default", "t").await.unwrap();
    for key in ["d", "n", "z"] {
        keys.put(key, "").await.unwrap();
    }
    let resumed = kv.watch(pb::WatchRequest { resume_after, ..watch() }).await;
    let (mut resumed, mut seen) = (resumed.unwrap().into_inner(), Vec::new());
    while seen.len() < 3 {
        let events = within("events", LONG, resumed.message()).await.unwrap().unwrap().events;
        seen.extend(events.into_iter().map(|event| event.kv.unwrap().key));
    }
    seen.sort();
    assert_eq!(seen, ["d", "n", "z"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_that_times_out_has_a_ticket() {
    let mut cluster = Cluster::start(3, &["--election-timeout=2s"]).await;
    let client = cluster.client(LONG).await;
    cluster.lead(&client, 1, ShardId(2)).await;
    let mut kv = KvClient::new(channel(&cluster));
    kv.put(put("")).await.unwrap();
    (2..=3).for_each(|node| cluster.send(node, Signal::Stop));
    let mut request = Request::new(txn([Step::Put(put(""))]));
    request.set_timeout(Duration::from_secs(5));
    let status = kv.txn(request).await.unwrap_err();
    (2..=3).for_each(|node| cluster.send(node, Signal::Continue));
    let ticket = status.metadata().get("atoll-ticket").unwrap_or_else(|| panic!("{status}"));
    let outcome = client.txn_outcome(&ticket.to_str().unwrap().parse().unwrap()).await.unwrap();
    let version = client.keyspace("default").get("a").await.unwrap().unwrap().version;
    assert_eq!(version == 1, outcome == atoll_client::TxnOutcome::Aborted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_are_updated_and_redriven() {
    let cluster = Cluster::start(1, &[]).await;
    let jobs = cluster.client(LONG).await.stream("jobs");
    jobs.create(StreamOptions::default()).await.unwrap();
    let mut worker = jobs.consumer("w").tries(1).start().await.unwrap();
    for _ in 0..3 {
        jobs.publish(NewMessage::default()).await.unwrap();
        worker.next().await.unwrap().unwrap().nak(None).await.unwrap();
    }
    let (mut streams, stream) = (StreamsClient::new(channel(&cluster)), jobs.name());
    for (limit, moved) in [(1, 1), (0, 2)] {
        let redrive =
            pb::StreamRedriveRequest { stream: stream.clone(), limit, ..Default::default() };
        assert_eq!(streams.redrive(redrive).await.unwrap().into_inner().messages, moved);
    }
    let max_messages = Some(4);
    let update =
        pb::StreamUpdateRequest { stream: stream.clone(), max_messages, ..Default::default() };
    streams.update(update).await.unwrap();
    let info = pb::StreamInfoRequest { stream: stream.clone(), ..Default::default() };
    assert_eq!(streams.info(info).await.unwrap().into_inner().messages, Some(4));

    let long = pb::NewStreamMessage { subject: vec![b's'; 140_000].into(), ..Default::default() };
    let (stream, messages) = (stream.clone(), vec![long]);
    let publish = pb::StreamPublishRequest { stream, messages, ..Default::default() };
    assert_refused(streams.publish(publish.clone()).await, "subject has 140000 bytes");
    let in_txn = KvClient::new(channel(&cluster)).txn(txn([Step::Publish(publish)])).await;
    assert_refused(in_txn, "subject has 140000 bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_forgets_deliveries_that_transactions_acknowledged() {
    let cluster = Cluster::start(1, &[]).await;
    let jobs = cluster.client(LONG).await.stream("jobs");
    jobs.create(StreamOptions::default()).await.unwrap();
    for _ in 0..2 {
        jobs.publish_all(vec![NewMessage::default(); 550]).await.unwrap();
    }
    let (mut kv, mut streams) =
        (KvClient::new(channel(&cluster)), StreamsClient::new(channel(&cluster)));
    let read = pb::StreamReadRequest { stream: "jobs".into(), limit: 2, ..Default::default() };
    let page = streams.read(read).await.unwrap().into_inner().message().await.unwrap().unwrap();
    assert_eq!(page.resume, 3, "a limited read continues after its last message");

    let (sender, requests) = tokio::sync::mpsc::channel(4);
    let send = |it| sender.try_send(pb::StreamConsumeRequest { request: Some(it) }).unwrap();
    send(Consume::Join(pb::StreamJoin {
        stream: "jobs".into(),
        consumer: "w".into(),
        from: Some(1),
        prefetch: 100,
        hold_ms: Some(0),
        ..Default::default()
    }));
    let mut deliveries = streams.consume(ReceiverStream::new(requests)).await.unwrap().into_inner();
    assert_eq!(jobs.info().await.unwrap().consumers[0].hold_ms, 0);
    let (mut tokens, mut acks) = (BTreeMap::new(), Vec::new());
    let ack = |offset, token| pb::StreamAck {
        offset,
        token,
        stream: "jobs".into(),
        consumer: "w".into(),
    };
    for offset in 1..=1100 {
        let next = within("a delivery", LONG, deliveries.message()).await.unwrap().unwrap();
        tokens.insert(offset, next.deliveries[0].token);
        acks.extend((offset > 1).then(|| Step::Ack(ack(offset, tokens[&offset]))));
        if acks.len() == 50 {
            kv.txn(txn(std::mem::take(&mut acks))).await.unwrap();
        }
    }
    for counts_only in [false, true] {
        let info =
            pb::StreamInfoRequest { stream: "jobs".into(), counts_only, ..Default::default() };
        let consumer = streams.info(info).await.unwrap().into_inner().consumers.remove(0);
        assert_eq!((consumer.unacknowledged.is_empty(), consumer.held), (counts_only, 50));
    }
    // A wrong offset is noticed only for a delivery that the node still has.
    send(Consume::Ack(ack(9, tokens[&2])));
    send(Consume::Ack(ack(9, tokens[&1])));
    assert_refused(within("the end", LONG, deliveries.message()).await, "belongs to offset 1 ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirmation_tells_whether_an_ack_was_applied() {
    let cluster = Cluster::start(1, &[]).await;
    let jobs = cluster.client(LONG).await.stream("jobs");
    jobs.create(StreamOptions::default()).await.unwrap();
    jobs.publish_all(vec![NewMessage::default(); 2]).await.unwrap();
    let (sender, requests) = tokio::sync::mpsc::channel(4);
    let send = |it| sender.try_send(pb::StreamConsumeRequest { request: Some(it) }).unwrap();
    let (stream, consumer) = ("jobs".into(), "w".into());
    let join = pb::StreamJoin { stream, consumer, from: Some(1), ..Default::default() };
    send(Consume::Join(pb::StreamJoin { confirm: true, ..join.clone() }));
    let mut streams = StreamsClient::new(channel(&cluster));
    let mut responses = streams.consume(ReceiverStream::new(requests)).await.unwrap().into_inner();
    let mut next = async || within("a response", LONG, responses.message()).await.unwrap().unwrap();
    let tokens = [next().await.deliveries[0].token, next().await.deliveries[0].token];
    let ack = |at: usize| pb::StreamAck {
        offset: at as u64 + 1,
        token: tokens[at],
        stream: join.stream.clone(),
        consumer: join.consumer.clone(),
    };
    KvClient::new(channel(&cluster)).txn(txn([Step::Ack(ack(1))])).await.unwrap();
    for (at, applied) in [(0, true), (1, false)] {
        send(Consume::Ack(ack(at)));
        let expected = pb::StreamConfirmation { token: tokens[at], applied };
        assert_eq!(next().await.confirmations, [expected]);
        assert!(jobs.info().await.unwrap().consumers[0].unacknowledged.is_empty());
    }
    jobs.publish(NewMessage::default()).await.unwrap();
    let token = next().await.deliveries[0].token;
    let delivery = Some(pb::StreamAck { offset: 3, token, ..ack(0) });
    let nak = Step::Nak(pb::StreamNak { delivery, pause_ms: Some(1), reason: String::new() });
    KvClient::new(channel(&cluster)).txn(txn([nak])).await.unwrap();
    assert_eq!(next().await.deliveries[0].failures, 1, "a nak in a transaction brings it back");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_calls_that_cannot_be_served_as_asked_are_refused() {
    use atoll_transport::stub::etcdserverpb::{cluster_client, kv_client};
    use atoll_transport::stub::v3electionpb::election_client::ElectionClient;
    use atoll_wire::etcd::{etcdserverpb as etcd, v3electionpb as election};
    let mut cluster = Cluster::start(2, &[]).await;
    done(&cluster, &["keyspace", "create", "carts", "--protocol=leaderless", "--shards=1"]).await;
    let mut kv = kv_client::KvClient::new(channel(&cluster));
    let mut put = Request::new(etcd::PutRequest { key: "a".into(), ..Default::default() });
    put.metadata_mut().insert("atoll-keyspace", "carts".parse().unwrap());
    assert_refused(kv.put(put).await, "is leaderless");
    let compare = vec![etcd::Compare { key: "a".into(), result: 9, ..Default::default() }];
    assert_refused(kv.txn(etcd::TxnRequest { compare, ..Default::default() }).await, "unknown");

    let leader = Some(election::LeaderKey { key: "boss/1".into(), ..Default::default() });
    let proclaim = election::ProclaimRequest { leader, value: "me".into() };
    assert_refused(ElectionClient::new(channel(&cluster)).proclaim(proclaim).await, "not leader");
    assert_eq!(cluster.run(&["get", "-k", "etcd", "boss/1"]).await.0, 1);

    let mut members = cluster_client::ClusterClient::new(channel(&cluster));
    let list = |linearizable| Request::new(etcd::MemberListRequest { linearizable });
    assert_eq!(members.member_list(list(true)).await.unwrap().into_inner().members.len(), 2);
    cluster.kill_node(2);
    members.member_list(list(false)).await.unwrap();
    let mut without_majority = list(true);
    without_majority.set_timeout(Duration::from_millis(500));
    members.member_list(without_majority).await.unwrap_err();
}
