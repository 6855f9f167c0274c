//! Events and deliveries count before they are encoded, pause beyond a share, and continue.

use atoll_api::KeyEnd;
use atoll_client::{Client, Keys, NewMessage, Revision, StreamOptions, Watch};
use atoll_cluster::auth::{Action, Permission};
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_transport::stub::v1::streams_client::StreamsClient;
use futures_util::{FutureExt as _, StreamExt as _, stream};

use super::*;
use crate::auth::{grant_guest, log_in};
use crate::harness::eventually;

const VALUE_BYTES: usize = 1 << 20;
const KEYSPACES: [&str; 2] = ["default", "etcd"];

/// A node with 1 GiB, and versions of `app/k` in two keyspaces, which `app` and `guest` may read.
async fn start(versions: usize) -> (Cluster, Client) {
    let mut cluster = Cluster::start(1, &[]).await;
    cluster.node(1).limit_memory(1 << 30);
    // This creates the keyspace.
    assert!(has_succeeded(&replace(&Stalled::connect(&cluster).await, "other".into()).await));
    let root = enable(&cluster).await;
    for name in KEYSPACES {
        let start = "app/".into();
        let all =
            Permission { keyspace: name.into(), start, end: KeyEnd::ToEnd, action: Action::Read };
        grant_guest(&root, all).await;
        for _ in 0..versions {
            root.keyspace(name).put("app/k", vec![b'x'; VALUE_BYTES]).await.expect("a put");
        }
    }
    (cluster, root)
}

fn history(keyspace: &str) -> pb::WatchRequest {
    let start = "app/k".into();
    pb::WatchRequest { keyspace: keyspace.into(), start, from_revision: 1, ..Default::default() }
}

/// Checks that a gRPC watch gets each version once and in order, in both keyspaces.
async fn read_history(caller: &Caller, versions: usize) {
    for keyspace in KEYSPACES {
        let mut kv = KvClient::new(caller.channel.clone());
        let watch = kv.watch(caller.request(history(keyspace))).await;
        let mut watch = watch.expect("a watch").into_inner();
        let mut found = Vec::new();
        while found.len() < versions {
            let next = within("events", LONG, watch.message()).await.expect("no error");
            let events = next.expect("no end").events;
            found.extend(events.into_iter().filter_map(|it| Some(it.kv?.version as usize)));
        }
        assert_eq!(found, Vec::from_iter(1..=versions));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_watches_of_history_leave_memory_to_others() {
    const VERSIONS: usize = 20;
    let (mut cluster, _root) = start(VERSIONS).await;
    let address = cluster.client_address(1);
    let app = Caller::log_in(&address, "app").await;
    let guest = Caller::log_in(&address, "guest").await;
    let create =
        etcd::WatchCreateRequest { key: "app/k".into(), start_revision: 1, ..Default::default() };
    let request_union = Some(etcd::watch_request::RequestUnion::CreateRequest(create));
    let watches = [
        ("/atoll.v1.Kv/Watch", history("default").encode_to_vec()),
        ("/etcdserverpb.Watch/Watch", etcd::WatchRequest { request_union }.encode_to_vec()),
    ];
    let headers = format!("authorization: {}\r\n", app.token);
    let body = r#"{"start": "app/k", "from_revision": 1}"#;
    let (status, lines) = post_json(&address, "/v1/kv/watch", &headers, body);
    assert_eq!(status, 200);

    // The watches of each API alone would read over 1 GiB ahead.
    let connection = Stalled::with_window(&cluster, 16 << 10).await;
    let mut streams = Vec::new();
    for (path, request) in watches.iter().cycle().take(120) {
        let response = connection.begin(path, &app.token, request).await.await.unwrap();
        assert!(has_succeeded(&response));
        streams.push(response.into_body());
    }
    read_history(&guest, VERSIONS).await;

    // These continue although the watches before them stay stalled.
    streams.drain(20..118);
    for stream in &mut streams[20..] {
        let mut bytes = 0;
        while bytes < VERSIONS * VALUE_BYTES {
            let data = within("all events arrive", LONG, stream.data()).await.unwrap().unwrap();
            stream.flow_control().release_capacity(data.len()).unwrap();
            bytes += data.len();
        }
    }
    let events = lines.flat_map(|line| line["events"].as_array().cloned().unwrap_or_default());
    assert_eq!(events.take(VERSIONS).count(), VERSIONS);
    cluster.check_sound();
}

async fn next_revisions(watch: &mut Watch) -> Vec<u64> {
    let changes = watch.next().await.expect("no end").expect("no error");
    changes.events.iter().map(|it| it.revision.0).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_and_workers_pause_while_their_user_has_its_share() {
    const VERSIONS: usize = 6;
    let (mut cluster, root) = start(VERSIONS).await;
    let jobs = root.keyspace("default").stream("app/jobs");
    jobs.create(StreamOptions::default()).await.unwrap();
    jobs.publish(NewMessage { body: vec![b'x'; 100_000].into(), ..Default::default() })
        .await
        .unwrap();
    let app = Caller::log_in(&cluster.client_address(1), "app").await;
    let connection = Stalled::connect(&cluster).await;
    let get = pb::GetRequest { key: "app/k".into(), ..Default::default() }.encode_to_vec();
    let unread = std::cell::RefCell::new(Vec::new());
    eventually("the user has its share", LONG, async || {
        loop {
            let request = post("/atoll.v1.Kv/Get").header("authorization", &app.token);
            let response = connection.send(request.header("grpc-timeout", "1S"), &get).await;
            let response = response.await.unwrap();
            match Status::from_header_map(response.headers()) {
                None => unread.borrow_mut().push(response),
                Some(status) if status.message().contains("its user has its share") => break Ok(()),
                // On a slow machine, a call may time out before it is refused.
                Some(status) => break Err(status.to_string()),
            }
        }
    })
    .await;
    assert!((128..150).contains(&unread.borrow().len()));

    let client = log_in(&cluster, "app").await;
    let keys = client.keyspace("default");
    let mut watch = keys.watch(Keys::one("app/k")).from(Revision(1)).start().await.unwrap();
    let mut worker = keys.stream("app/jobs").consumer("rust").from(1).start().await.unwrap();
    let join = |consumer: &'static str| pb::StreamJoin {
        stream: "app/jobs".into(),
        consumer: consumer.into(),
        from: Some(1),
        ttl_ms: 600_000,
        ..Default::default()
    };
    let mut streams = StreamsClient::new(app.channel.clone());
    let request = Some(pb::stream_consume_request::Request::Join(join("consume")));
    let requests = stream::iter([pb::StreamConsumeRequest { request }]).chain(stream::pending());
    let mut consumed = streams.consume(app.request(requests)).await.unwrap().into_inner();
    // Without `wait_ms`, a call waits for a quarter of the TTL.
    let brief = Some(pb::StreamJoin { ttl_ms: 4000, ..join("brief") });
    let mut request = pb::StreamFetchRequest { join: brief, wait_ms: 0, ..Default::default() };
    request.worker = streams.fetch(app.request(request.clone())).await.unwrap().into_inner().worker;
    assert!(streams.fetch(app.request(request)).await.unwrap().into_inner().deliveries.is_empty());
    let mut fetch = async |worker: &str, wait_ms| {
        let join = Some(join("fetch"));
        let request =
            pb::StreamFetchRequest { join, worker: worker.into(), wait_ms, ..Default::default() };
        streams.fetch(app.request(request)).await.unwrap().into_inner()
    };
    let joined = fetch("", 1).await;
    let paused = fetch(&joined.worker, 300).await;
    assert!(paused.deliveries.is_empty());
    read_history(&Caller::log_in(&cluster.client_address(1), "guest").await, VERSIONS).await;
    assert!(watch.next().now_or_never().is_none());
    assert!(worker.next().now_or_never().is_none());
    assert!(consumed.message().now_or_never().is_none());
    keys.put("app/small", "v").await.unwrap();

    drop(unread);
    let mut revisions = Vec::new();
    while revisions.len() < VERSIONS {
        revisions.extend(within("events", LONG, next_revisions(&mut watch)).await);
    }
    assert!(revisions.is_sorted_by(|a, b| a + 1 == *b), "{revisions:?}");
    within("a delivery", LONG, worker.next()).await.unwrap().unwrap().ack().await.unwrap();
    let response = within("a delivery", LONG, consumed.message()).await.unwrap().unwrap();
    assert_eq!(response.deliveries.len(), 1);
    assert_eq!(fetch(&paused.worker, 60_000).await.deliveries.len(), 1);
    cluster.check_sound();
}
