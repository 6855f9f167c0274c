//! A user's share of subscriptions and their buffers.

use atoll_transport::limits::READS_DENIED;
use atoll_transport::stub::v1::subjects_client::SubjectsClient;
use atoll_wire::v1 as pb;
use futures_util::{StreamExt as _, stream};
use pb::subjects_request::{Flush, Frame, Subscribe, Unsubscribe};
use pb::subjects_response::Frame as Answer;

use super::grpc::Caller;
use super::{LONG, enable};
use crate::harness::{eventually, http_get};
use crate::jetstream::{Nats, Nodes};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_subscribers_of_one_user_leave_buffers_to_others() {
    let nodes = Nodes::start(1).await;
    super::open_subjects(&enable(&nodes.cluster).await).await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_user_leaves_subscriptions_to_others() {
    // So many patterns of 500 tokens are the share of one user.
    const SHARE: u64 = 1854;
    let nodes = Nodes::start(1).await;
    super::open_subjects(&enable(&nodes.cluster).await).await;
    let app = Caller::log_in(&nodes.cluster.client_address(1), "app").await;
    let pattern = ["a"; 500].join(".");
    let subscribe = |subscription| {
        Frame::Subscribe(Subscribe { subscription, pattern: pattern.clone(), ..Default::default() })
    };
    let mut frames: Vec<_> = (1..=SHARE + 1).map(subscribe).collect();
    frames.push(Frame::Unsubscribe(Unsubscribe { subscription: 1 }));
    frames.extend([subscribe(SHARE + 2), Frame::Flush(Flush { flush: 1 })]);
    let frames = frames.into_iter().map(|frame| pb::SubjectsRequest { frame: Some(frame) });
    let mut request = app.request(stream::iter(frames).chain(stream::pending()));
    request.metadata_mut().insert(READS_DENIED, 1_u16.into());
    let opened = SubjectsClient::new(app.channel.clone()).open(request).await;
    let mut responses = opened.unwrap().into_inner();
    let mut refused = Vec::new();
    while let Some(Answer::Denied(denied)) = responses.message().await.unwrap().unwrap().frame {
        assert!(denied.reason.contains("subscriptions of user app"), "{}", denied.reason);
        refused.push(denied.subscription);
    }
    assert_eq!(refused, [SHARE + 1]);
    let library = super::log_in(&nodes.cluster, "app").await;
    let refusal = library.subscribe(&pattern).start().await.err();
    assert_eq!(refusal.map(|it| it.code), Some(atoll_base::Code::Overloaded));

    let mut guest = Nats::connect(&nodes.addresses[0], "guest").await;
    let own = pattern.replace('a', "b");
    guest.subscribe(&own, "own").await;
    guest.send(&format!("PUB {own} 1\r\nx")).await;
    assert!(guest.try_next("own").await.is_some());
}
