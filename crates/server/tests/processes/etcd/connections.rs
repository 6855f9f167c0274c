//! Many waiting or cancelled calls on one connection.

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use prost::Message as _;
use tonic::codegen::http;

use super::store::{SOON, put};
use crate::harness::{Cluster, within};

const WATCH: &str = "etcdserverpb.Watch/Watch";

async fn connect(cluster: &Cluster) -> SendRequest<Bytes> {
    let stream = tokio::net::TcpStream::connect(cluster.client_address(1)).await.expect("a node");
    let (sender, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
    tokio::spawn(connection);
    put_succeeds(&sender).await;
    sender
}

fn call(sender: &SendRequest<Bytes>, method: &str) -> (ResponseFuture, h2::SendStream<Bytes>) {
    let head = http::Request::post(format!("http://localhost/{method}"));
    let head = head.header("content-type", "application/grpc").body(()).expect("a request");
    sender.clone().send_request(head, false).expect("the connection is open")
}

async fn put_succeeds(sender: &SendRequest<Bytes>) {
    let message = put("key", "value").encode_to_vec();
    let (response, mut body) = call(sender, "etcdserverpb.KV/Put");
    let framed = [&[0, 0, 0, 0, message.len() as u8], &message[..]].concat();
    body.send_data(framed.into(), true).expect("the connection is open");
    let response = within("the put is answered", SOON, response).await.expect("a response");
    assert_eq!(response.headers().get("grpc-message"), None);
}

#[tokio::test]
async fn waiting_calls_leave_streams_for_other_calls() {
    let cluster = Cluster::start(1, &[]).await;
    let sender = connect(&cluster).await;
    let _waiting: Vec<_> = (0..12_288).map(|_| call(&sender, WATCH)).collect();
    let (response, _body) = call(&sender, WATCH);
    let refused = within("one more is refused", SOON, response).await.expect("a response");
    let status = tonic::Status::from_header_map(refused.headers()).expect("a status");
    assert!(status.message().ends_with("limit 12288"), "{status}");
    put_succeeds(&sender).await;
}

#[tokio::test]
async fn cancelled_calls_do_not_close_the_connection() {
    let cluster = Cluster::start(1, &[]).await;
    let sender = connect(&cluster).await;
    for _ in 0..500 {
        call(&sender, WATCH).1.send_reset(h2::Reason::CANCEL);
    }
    put_succeeds(&sender).await;
}
