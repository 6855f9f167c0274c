//! Logins and errors on the NATS port.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::TcpStream;

use atoll_client::NodeId;
use atoll_cluster::{MessagesQuery, ReadFrom, RequestBody, StreamQuery};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde_json::json;

use super::*;
use crate::harness::Ports;
use crate::jetstream::Nats;

pub(crate) const VIOLATION: &str = "-ERR 'Authorization Violation'";

/// Returns a connection and its INFO.
pub(crate) fn connect(address: &str) -> (TcpStream, String) {
    let mut stream = TcpStream::connect(address).expect("a connection");
    stream.set_read_timeout(Some(LONG)).expect("a timeout");
    let info = exchange(&mut stream, "");
    (stream, info)
}

/// Sends `text` and returns the next line.
pub(crate) fn exchange(stream: &mut (impl Read + Write), text: &str) -> String {
    stream.write_all(text.as_bytes()).expect("a write");
    let mut line = String::new();
    BufReader::with_capacity(1, stream).read_line(&mut line).expect("a line");
    line.trim_end().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_port_requires_a_password_or_token() {
    let mut ports = Ports::new();
    let address = format!("127.0.0.1:{}", ports.reserve());
    let cluster = Cluster::start(1, &[&format!("--nats-listen={address}")]).await;
    let (mut earlier, _) = connect(&address);
    assert_eq!(exchange(&mut earlier, "PING\r\n"), "PONG");
    let root = enable(&cluster).await;
    assert_eq!(exchange(&mut earlier, ""), VIOLATION);

    let token = grpc::Caller::log_in(&cluster.client_address(1), "guest").await.token;
    let mut admitted = Vec::new();
    for (first, expected) in [
        ("SUB a 1", VIOLATION),
        ("CONNECT {}", VIOLATION),
        (r#"CONNECT {"user":"guest","pass":"wrong"}"#, VIOLATION),
        (r#"CONNECT {"auth_token":"node"}"#, VIOLATION),
        (&format!(r#"CONNECT {{"user":"guest","pass":"{PASSWORD}"}}"#), "+OK"),
        (&format!(r#"CONNECT {{"auth_token":"{token}"}}"#), "+OK"),
    ] {
        let (mut stream, info) = connect(&address);
        assert!(info.contains(r#""auth_required":true"#), "{info}");
        assert_eq!(exchange(&mut stream, &format!("{first}\r\n")), expected, "{first}");
        admitted.extend((expected == "+OK").then_some(stream));
    }
    root.change_auth(&AuthChange::DeleteUser { user: "guest".into() }).await.unwrap();
    for mut stream in admitted {
        assert_eq!(exchange(&mut stream, ""), VIOLATION);
    }
}

/// Starts one node with users, and returns it with its NATS address and a client of `root`.
pub(super) async fn start(ports: &mut Ports) -> (Cluster, String, Client) {
    let address = format!("127.0.0.1:{}", ports.reserve());
    let cluster = Cluster::start(1, &[&format!("--nats-listen={address}")]).await;
    let root = enable(&cluster).await;
    (cluster, address, root)
}

pub(crate) fn login_line(user: &str) -> String {
    format!("CONNECT {{\"user\":\"{user}\",\"pass\":\"{PASSWORD}\",\"verbose\":false}}\r\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_clients_log_in_together_after_a_restart() {
    let mut ports = Ports::new();
    let (mut cluster, address, _) = start(&mut ports).await;
    cluster.kill_node(1);
    cluster.start_node(1);
    cluster.ready().await;
    // Far more than the logins that may wait, and within the usual limit of 1,024 open files.
    let mut clients: Vec<_> = (0..500).map(|_| connect(&address).0).collect();
    for (client, user) in clients.iter_mut().zip(["app", "guest"].iter().cycle()) {
        client.write_all(login_line(user).as_bytes()).unwrap();
    }
    for client in &mut clients {
        assert_eq!(exchange(client, "PING\r\n"), "PONG");
    }
    let wrong = login_line("app").replace(PASSWORD, "wrong");
    assert_eq!(exchange(&mut connect(&address).0, &wrong), VIOLATION);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_message_is_delivered_or_reported_and_counted() {
    let mut ports = Ports::new();
    let (cluster, address, root) = start(&mut ports).await;
    open_subjects(&root).await;
    let (mut client, _) = connect(&address);
    let spaced = login_line("guest") + "SUB a\u{3000}b.* 1\r\nPUB a\u{3000}b.c\u{a0}d 0\r\n\r\n";
    assert_eq!(exchange(&mut client, &spaced), "MSG a\u{3000}b.c\u{a0}d 1 0");
    assert_eq!(exchange(&mut client, ""), "");
    for (subject, cause) in [(&b"\xff"[..], "not UTF-8"), (&[b'a'; 2000], "2000 bytes, limit 1024")]
    {
        client.write_all(&[b"PUB ", subject, b" 0\r\n\r\n"].concat()).unwrap();
        let error = exchange(&mut client, "");
        assert!(
            error.starts_with("-ERR 'Permissions Violation") && error.contains(cause),
            "{error}"
        );
    }
    let metrics = crate::harness::http_get(&cluster.http_address(1), "/metrics").unwrap().1;
    assert!(metrics.contains("atoll_subjects_refused_total 2\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_client_that_reads_no_responses_is_disconnected() {
    let mut ports = Ports::new();
    let (_cluster, address, _) = start(&mut ports).await;
    let (mut client, _) = connect(&address);
    client.write_all(login_line("guest").as_bytes()).unwrap();
    // Each of these gets a longer response, so 100 MB of them overflow all buffers.
    let messages = format!("PUB {}. 0\r\n\r\n", "a".repeat(190)).repeat(5000);
    assert!((0..100).any(|_| client.write_all(messages.as_bytes()).is_err()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_pauses_between_reads_while_its_user_has_its_share_of_waiting_calls() {
    const SHARE: usize = 16_384;
    let mut ports = Ports::new();
    let (cluster, address, root) = start(&mut ports).await;
    let (start, end) = ("".into(), KeyEnd::ToEnd);
    let all = Permission { keyspace: "default".into(), start, end, action: Action::ReadWrite };
    grant_guest(&root, all).await;
    let mut admin = Nats::connect(&address, "root").await;
    admin.add_stream("S", json!({})).await;
    admin.add_consumer("S.c", json!({})).await;

    // One connection has no room for a call beyond the share.
    let shard = root.describe_keyspace("default").await.unwrap().shards[0].shard;
    let clients = [log_in(&cluster, "guest").await, log_in(&cluster, "guest").await];
    let wait = |client| {
        let (stream, from) = ("S".into(), ReadFrom::End);
        let query = MessagesQuery { stream, birth: None, from, limit: 1, waits: true };
        let body = RequestBody::Stream(StreamQuery::Messages(query));
        Client::ask_node(client, NodeId(1), shard, body, LONG)
    };
    let mut waiting: FuturesUnordered<_> =
        clients.iter().cycle().take(SHARE + 1).map(wait).collect();
    let refusal = waiting.next().await.unwrap().unwrap_err();
    assert!(refusal.message.contains("has 16384 waiting calls"), "{refusal}");

    let requests = || {
        let metrics = crate::harness::http_get(&cluster.http_address(1), "/metrics").unwrap().1;
        let line = metrics.lines().find_map(|it| it.strip_prefix("atoll_requests_total "));
        line.unwrap().parse::<u64>().unwrap()
    };
    let mut guest = Nats::connect(&address, "guest").await;
    let before = requests();
    // The pull request outlasts one round of five seconds.
    let received = guest.pull("S.c", json!({ "expires": 6_000_000_000_u64 })).await;
    assert_eq!(received[0].status(), Some("408"));
    let made = requests() - before;
    assert!(made < 100, "{made} requests");
}
