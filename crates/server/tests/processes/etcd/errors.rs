//! Status codes, by which etcd's clients decide whether to retry.

use atoll_wire::etcd::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use tonic::Code;

use super::store::{SOON, Store, put, text};
use crate::harness::{Cluster, eventually, http_get, within};

/// A request stream that creates one watch and ends.
fn watch_once() -> tonic::Request<tokio_stream::Once<pb::WatchRequest>> {
    let create = pb::WatchCreateRequest { key: "key".into(), ..Default::default() };
    let message = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut request = tonic::Request::new(tokio_stream::once(message));
    request.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
    request
}

#[tokio::test]
async fn watch_continues_after_half_close() {
    let cluster = Cluster::start(1, &[]).await;
    let store = Store::connect(&cluster.client_address(1)).await;
    let mut stream = store.watch().watch(watch_once()).await.expect("a stream").into_inner();
    let mut next = async || {
        within("a response", SOON, stream.message()).await.expect("no error").expect("no end")
    };
    assert!(next().await.created);
    store.kv().put(put("key", "value")).await.expect("a put");
    assert_eq!(next().await.events.len(), 1);
}

#[tokio::test]
async fn size_limits_have_etcds_codes() {
    let cluster = Cluster::start(1, &[]).await;
    let mut kv = Store::connect(&cluster.client_address(1)).await.kv();
    kv.put(put(&"k".repeat(16 << 10), "value")).await.expect("the longest key");
    for (bytes, code) in [(1600 << 10, Code::InvalidArgument), (3 << 20, Code::ResourceExhausted)] {
        let refused = kv.put(put("key", &"v".repeat(bytes))).await.expect_err("too large");
        assert_eq!(refused.code(), code, "{refused}");
    }
}

#[tokio::test]
async fn without_a_majority_grants_fail_and_watches_of_a_restarted_node_retry() {
    let mut cluster = Cluster::start(3, &[]).await;
    let store = Store::connect(&cluster.client_address(1)).await;
    store.kv().put(put("key", "value")).await.expect("a put");
    cluster.kill_node(2);
    cluster.kill_node(3);
    let grant = store.lease().lease_grant(pb::LeaseGrantRequest { ttl: 10, id: 0 }).await;
    assert_eq!(grant.expect_err("no majority").code(), Code::Aborted);

    cluster.kill_node(1);
    cluster.start_node(1);
    eventually("it listens", SOON, async || http_get(&cluster.client_address(1), "/livez")).await;
    let store = Store::connect(&cluster.client_address(1)).await;
    let refused = store.watch().watch(watch_once()).await.expect_err("no majority");
    assert_eq!(text(&refused), "Unavailable: etcdserver: request timed out");
}
