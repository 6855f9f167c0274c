//! Each flag and header takes effect or is refused.

use crate::auth::expect;
use crate::harness::{Cluster, Turn};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jetstream_headers_are_checked_or_refused() {
    let _turn = Turn::among_others();
    let cluster = Cluster::start(1, &[]).await;
    expect(&cluster, "stream create orders --subjects new", 0, "created").await;
    for (header, response) in [
        ("Expected-Stream:other", "10060"),
        ("Expected-Last-Sequence:9", "10003"),
        ("Expected-Last-Subject-Sequence:9", "10003"),
        ("Expected-Last-Msg-Id:x", "10003"),
        ("Rollup:all", "10003"),
        ("TTL:5s", "10003"),
        ("Expected-Stream:orders", r#""seq":1"#),
    ] {
        expect(&cluster, &format!("request new x -H Nats-{header}"), 0, response).await;
    }
}
