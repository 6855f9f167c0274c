//! A user's share of the buffers of subjects.

use atoll_transport::stub::v1::subjects_client::SubjectsClient;
use atoll_wire::v1 as pb;
use futures_util::{StreamExt as _, stream};
use pb::subjects_request::{Flush, Frame, Subscribe};

use super::grpc::Caller;
use super::{LONG, enable};
use crate::harness::{eventually, http_get};
use crate::jetstream::{Nats, Nodes};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_subscribers_of_one_user_leave_buffers_to_others() {
    let nodes = Nodes::start(1).await;
    enable(&nodes.cluster).await;
    let app = Caller::log_in(&nodes.cluster.client_address(1), "app").await;
    // Nine full buffers are more than the node has.
    let mut stalled = Vec::new();
    for _ in 0..9 {
        let subscribe = Subscribe { subscription: 1, pattern: "news".into(), ..Default::default() };
        let frames = [Frame::Subscribe(subscribe), Frame::Flush(Flush { flush: 1 })];
        let frames = frames.map(|frame| pb::SubjectsRequest { frame: Some(frame) });
        let request = app.request(stream::iter(frames).chain(stream::pending()));
        let opened = SubjectsClient::new(app.channel.clone()).open(request).await;
        let mut responses = opened.unwrap().into_inner();
        responses.message().await.unwrap().expect("the response to the flush");
        stalled.push(responses);
    }
    let mut guest = Nats::connect(&nodes.addresses[0], "guest").await;
    let body = "x".repeat(1_000_000);
    for _ in 0..40 {
        guest.send(&format!("PUB news {}\r\n{body}", body.len())).await;
    }
    guest.subscribe("own", "own").await;
    guest.send(&format!("PUB own {}\r\n{body}", body.len())).await;
    assert_eq!(guest.try_next("own").await.map(|it| it.body.len()), Some(body.len()));
    eventually("the user has its share of 128 MiB", LONG, async || {
        let (_, metrics) = http_get(&nodes.cluster.http_address(1), "/metrics").unwrap();
        let line = metrics.lines().find_map(|it| it.strip_prefix("atoll_subjects_buffered_bytes "));
        let mib = line.unwrap().parse::<u64>().unwrap() >> 20;
        if (100..150).contains(&mib) { Ok(()) } else { Err(format!("{mib} MiB")) }
    })
    .await;
    drop(stalled);
}
