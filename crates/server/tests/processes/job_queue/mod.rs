//! Runners, pauses, limits, schedules and increments, over real processes.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod commands;
mod increments;
mod limits;
mod monitoring;
mod runners;
mod schedules;

use std::time::Duration;

use atoll_client::{Keyspace, NewMessage, Retention, Stream, StreamOptions};

use crate::harness::{Cluster, without_stream_ids};

const LONG: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);
const WORK: StreamOptions = StreamOptions {
    retention: Retention::Work,
    max_age_ms: None,
    max_bytes: 1 << 30,
    max_messages: None,
};

/// Creates a work stream with so many messages.
async fn queue(keyspace: &Keyspace, name: &'static str, count: usize) -> Stream {
    let stream = keyspace.stream(name);
    stream.create(WORK).await.unwrap();
    if count > 0 {
        stream.publish_all(vec![NewMessage::default(); count]).await.unwrap();
    }
    stream
}

/// Runs a command, whose words `line` separates by spaces, and checks its exit code and output.
async fn expect(cluster: &Cluster, line: &str, code: i32, text: &str) -> String {
    let words: Vec<_> = line.split(' ').map(|word| word.replace('~', " ")).collect();
    let (ended, said) = cluster.run(&Vec::from_iter(words.iter().map(String::as_str))).await;
    let said = without_stream_ids(&said);
    assert!(ended == code && said.contains(text), "{line} ends with {ended} and says {said}");
    said
}
