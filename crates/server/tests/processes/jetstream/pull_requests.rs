//! Each pull request ends with its status (JETSTREAM-8), and delayed messages stop no consumer.

use std::time::Duration;

use atoll_client::{NewMessage, StreamOptions};

use serde_json::{Value, json};

use super::client::{Nats, bodies};
use super::{LONG, Nodes};
use crate::harness::done;

/// Connects, and leaves two pull requests open.
async fn waiting(nodes: &Nodes) -> Nats {
    let mut nats = nodes.connect(1).await;
    nats.add_stream("S", json!({})).await;
    nats.add_consumer("S.c", json!({})).await;
    nats.store("S.a", "", "1").await;
    assert_eq!(bodies(&nats.pull("S.c", json!({})).await), ["1"]);
    for _ in 0..2 {
        nats.ask("S.c", &json!({ "batch": 10 })).await;
    }
    assert_eq!(nats.must("CONSUMER.INFO.S.c", Value::Null).await["num_waiting"], 2);
    nats
}

/// Returns the headers of all messages for pull requests, up to the end of the connection.
async fn until_closed(nats: &mut Nats) -> Vec<String> {
    let mut all = Vec::new();
    while let Some(it) = nats.try_next("pull").await {
        all.push(it.headers);
    }
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_requests_get_one_status_each_when_their_node_stops() {
    let mut nodes = Nodes::start(1).await;
    let mut nats = waiting(&nodes).await;
    nodes.cluster.stop_node(1).await;
    assert_eq!(until_closed(&mut nats).await, [" 409 Server Shutdown"; 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_requests_get_one_status_each_when_an_operator_closes_their_connection() {
    let nodes = Nodes::start(1).await;
    let mut nats = waiting(&nodes).await;
    let listed = done(&nodes.cluster, &["clients", "--output=json"]).await;
    let clients: Vec<Value> = listed.lines().find_map(|it| serde_json::from_str(it).ok()).unwrap();
    let client = clients.iter().find(|it| it["apis"][0] == "nats").unwrap();
    done(&nodes.cluster, &["clients", "--close", client["client"].as_str().unwrap()]).await;
    assert_eq!(until_closed(&mut nats).await, [" 409 Server Shutdown"; 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_behind_a_stuck_ack_gets_its_status_when_the_node_is_cut_off() {
    let mut nodes = Nodes::start(3).await;
    let mut nats = waiting(&nodes).await;
    for node in [2, 3] {
        nodes.cluster.kill_node(node);
    }
    nats.publish("$JS.ACK.S.c.1.1.1.0.0", "", "", "-NAK").await;
    nats.ask("S.c", &json!({})).await;
    assert_eq!(until_closed(&mut nats).await, [" 409 Server Shutdown"; 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partly_served_request_ends_and_takes_no_later_message() {
    let nodes = Nodes::start(1).await;
    let mut nats = nodes.connect(1).await;
    nats.add_stream("S", json!({})).await;
    nats.add_consumer("S.c", json!({ "max_ack_pending": 1 })).await;
    for body in ["1", "2"] {
        nats.store("S.a", "", body).await;
    }
    let first = nats.pull("S.c", json!({ "batch": 5, "no_wait": true })).await;
    assert_eq!(bodies(&first), ["1", "404"]);
    nats.ack(&first[0], "+ACK").await;
    let info = nats.must("CONSUMER.INFO.S.c", Value::Null).await;
    assert_eq!([&info["num_waiting"], &info["num_pending"]], [0, 1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_messages_are_not_pending_and_come_when_they_are_due() {
    let mut nodes = Nodes::start(1).await;
    let stream = nodes.cluster.client(LONG).await.stream("mail");
    stream.create(StreamOptions::default()).await.unwrap();
    let message = |body: &'static str, delay: Duration| NewMessage {
        body: body.into(),
        delay_ms: delay.as_millis() as u64,
        ..NewMessage::default()
    };
    for _ in 0..3 {
        stream.publish_all(vec![message("later", LONG * 60); 1000]).await.unwrap();
    }
    stream.publish(message("now", Duration::ZERO)).await.unwrap();
    let mut nats = nodes.connect(1).await;
    nats.add_consumer("mail.c", json!({ "ack_wait": 3_600_000_000_000_u64 })).await;
    assert_eq!(bodies(&nats.pull("mail.c", json!({ "no_wait": true })).await), ["now"]);
    let info = nats.must("CONSUMER.INFO.mail.c", Value::Null).await;
    assert_eq!([&info["num_ack_pending"], &info["num_pending"]], [1, 0]);
    nats.ask("mail.c", &json!({})).await;
    stream.publish(message("soon", Duration::from_millis(500))).await.unwrap();
    assert_eq!(nats.next("pull").await.body, "soon");
    nodes.cluster.check_sound();
}
