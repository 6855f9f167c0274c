//! A gRPC client with its default settings, which accept responses of up to 4 MiB.

use atoll_client::{NewMessage, StreamOptions};
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_transport::stub::v1::snapshots_client::SnapshotsClient;
use atoll_transport::stub::v1::streams_client::StreamsClient;
use atoll_transport::stub::v1::subjects_client::SubjectsClient;
use atoll_wire::v1 as pb;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio_stream::StreamExt as _;
use tonic::Streaming;

use super::LONG;
use crate::auth::grpc::Caller;
use crate::harness::{Cluster, within};

const DOCUMENTS: usize = 200;
const ALL: Option<pb::RangeEnd> =
    Some(pb::RangeEnd { end: Some(pb::range_end::End::Unbounded(true)) });

async fn count_rows(mut pages: Streaming<pb::RangeResponse>) -> usize {
    let mut rows = 0;
    while let Some(page) = pages.message().await.expect("a page") {
        rows += page.kvs.len();
    }
    rows
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_can_be_scanned_and_watched() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let channel = Caller::anonymous(&cluster.client_address(1)).channel;
    let mut kv = KvClient::new(channel.clone());
    let watch = pb::WatchRequest { end: ALL, fragment: true, ..Default::default() };
    let mut watch = kv.watch(watch).await.unwrap().into_inner();
    let value = bytes::Bytes::from(vec![b'x'; 50_000]);
    for half in 0..2 {
        let mut txn = client.keyspace("default").txn();
        for n in 0..DOCUMENTS / 2 {
            txn = txn.put(format!("{half}/{n}"), value.clone());
        }
        txn.commit().await.unwrap();
    }
    let (mut events, mut fragments) = (0, 0);
    while events < DOCUMENTS {
        let response = within("events", LONG, watch.message()).await.unwrap().unwrap();
        events += response.events.len();
        fragments += usize::from(response.fragment);
    }
    assert_eq!((events, fragments), (DOCUMENTS, 2));

    let all = pb::RangeRequest { end: ALL, ..Default::default() };
    assert_eq!(count_rows(kv.scan(all.clone()).await.unwrap().into_inner()).await, DOCUMENTS);
    let mut snapshots = SnapshotsClient::new(channel);
    let parts =
        snapshots.take(pb::SnapshotTakeRequest::default()).await.unwrap().into_inner().parts;
    let scan = snapshots.scan(pb::SnapshotScanRequest { parts, range: Some(all.clone()) }).await;
    assert_eq!(count_rows(scan.unwrap().into_inner()).await, DOCUMENTS);
    for descending in [false, true] {
        let (mut request, mut keys) = (pb::RangeRequest { descending, ..all.clone() }, Vec::new());
        loop {
            let page = kv.range(request.clone()).await.unwrap().into_inner();
            keys.extend(page.kvs.into_iter().map(|it| it.key));
            match page.next {
                None => break,
                Some(next) if descending => {
                    request.end = Some(pb::RangeEnd { end: Some(pb::range_end::End::Until(next)) });
                }
                Some(next) => request.start = next,
            }
        }
        assert!(keys.is_sorted_by(|a, b| if descending { a > b } else { a < b }));
        assert_eq!(keys.len(), DOCUMENTS);
    }
    // The shard's page has all of these keys, and the response does not.
    let counted = pb::RangeRequest { start: "1/24".into(), count_total: true, ..all.clone() };
    let page = kv.range(counted).await.unwrap().into_inner();
    assert_eq!((page.count, page.kvs.len()), (83, 81));
    let then = vec![pb::TxnStep { step: Some(pb::txn_step::Step::Range(all)) }];
    kv.txn(pb::TxnRequest { then, ..Default::default() }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_worker_of_consume_loses_its_message_after_its_ttl() {
    let cluster = Cluster::start(1, &[]).await;
    let jobs = cluster.client(LONG).await.stream("jobs");
    jobs.create(StreamOptions::default()).await.unwrap();
    jobs.publish(NewMessage::default()).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let channel = Caller::anonymous(&listener.local_addr().unwrap().to_string()).channel;
    let mut node = TcpStream::connect(cluster.client_address(1)).await.unwrap();
    let (freeze, frozen) = oneshot::channel::<()>();
    // It returns the sockets, so that they stay open.
    let proxy = tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.unwrap();
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut client, &mut node) => {}
            _ = frozen => {}
        }
        (client, node)
    });
    let join = pb::StreamJoin {
        stream: "jobs".into(),
        consumer: "c".into(),
        from: Some(1),
        ttl_ms: 5000,
        heartbeat_ms: 1000,
        ..Default::default()
    };
    let join =
        pb::StreamConsumeRequest { request: Some(pb::stream_consume_request::Request::Join(join)) };
    let requests = tokio_stream::once(join).chain(tokio_stream::pending());
    let mut responses = StreamsClient::new(channel).consume(requests).await.unwrap().into_inner();
    while within("a delivery", LONG, responses.message())
        .await
        .unwrap()
        .unwrap()
        .deliveries
        .is_empty()
    {}
    // A client that answers pings outlasts its TTL.
    for _ in 0..7 {
        let heartbeat = within("a heartbeat", LONG, responses.message()).await.unwrap();
        assert_eq!(heartbeat, Some(pb::StreamConsumeResponse::default()));
    }
    freeze.send(()).unwrap();
    let _sockets = proxy.await.unwrap();
    let mut other = jobs.consumer("c").start().await.unwrap();
    // A connection without workers would be closed after 50 seconds at the earliest.
    let next = within("the message comes again", LONG * 3 / 4, other.next()).await;
    assert_eq!(next.unwrap().unwrap().failures(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_stream_of_subjects_has_heartbeats() {
    use pb::subjects_request::{Frame, Heartbeats};
    let cluster = Cluster::start(1, &[]).await;
    let mut subjects = SubjectsClient::new(Caller::anonymous(&cluster.client_address(1)).channel);
    let frame = Some(Frame::Heartbeats(Heartbeats { interval_ms: 100 }));
    let requests = tokio_stream::once(pb::SubjectsRequest { frame }).chain(tokio_stream::pending());
    let mut responses = subjects.open(requests).await.unwrap().into_inner();
    for _ in 0..2 {
        let frame = within("a heartbeat", LONG, responses.message()).await.unwrap().unwrap().frame;
        assert!(matches!(frame, Some(pb::subjects_response::Frame::Heartbeat(_))), "{frame:?}");
    }
}
