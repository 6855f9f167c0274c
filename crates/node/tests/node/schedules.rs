//! The leader's batches of due schedules.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::time::Duration;

use atoll_api::control_op::ControlOp;
use atoll_api::schedule::{Missed, Schedule};
use atoll_api::{Command, NewMessage, Op, StreamOp, StreamOptions};
use atoll_base::NodeId;
use atoll_cluster::RequestBody;
use atoll_node::Maintenance;

use crate::lanes::{Cluster, DATA, SECOND};

const HOUR_MS: u64 = 3_600_000;

fn command(op: StreamOp) -> RequestBody {
    RequestBody::Command(Command::anonymous(Op::Stream(op)))
}

fn set(stream: &'static str, number: u64, schedule: Schedule) -> RequestBody {
    let op = ControlOp::SetSchedule(Box::new(schedule));
    command(StreamOp::Control { stream: stream.into(), name: number.to_string().into(), op })
}

/// A node with the streams `a` and `b`.
fn with_streams(options: StreamOptions) -> (Cluster, NodeId) {
    let mut cluster = Cluster::new(1, Maintenance::default());
    for stream in ["a", "b"] {
        let create = StreamOp::Create { stream: stream.into(), options };
        cluster.ask_leader(DATA, &command(create)).unwrap();
    }
    cluster.run(5 * SECOND);
    let node = cluster.leader(DATA);
    (cluster, node)
}

#[test]
fn slow_batches_lose_no_occurrence_and_hold_up_no_other_stream() {
    const COUNT: u64 = 3000;
    let (mut cluster, node) = with_streams(StreamOptions::default());
    let hourly = Schedule::every(Duration::from_millis(HOUR_MS), NewMessage::default());
    let hourly = hourly.missed(Missed::Skip).grace(SECOND);
    for number in 0..COUNT {
        cluster.ask(node, DATA, set("a", number, hourly.clone())).unwrap();
    }
    cluster.ask(node, DATA, set("b", 0, hourly)).unwrap();
    let wall = cluster.now.0 / 1_000_000 + cluster.clock_ahead_ms;
    cluster.clock_ahead_ms += HOUR_MS - wall % HOUR_MS - 10_000;
    cluster.run(9 * SECOND);
    let mut counts = Vec::new();
    for _ in 0..200 {
        cluster.now = cluster.now.after(SECOND / 5);
        cluster.round();
        let streams = cluster.nodes[&node].lane.streams(cluster.wall());
        counts.push([streams[0].messages, streams[1].messages]);
    }
    assert_eq!(counts.last(), Some(&[COUNT, 1]));
    assert!(counts.iter().all(|[a, b]| *a <= 500 || *b == 1), "{counts:?}");
    let rounds = counts.iter().filter(|[a, _]| (1..COUNT).contains(a)).count();
    assert!(rounds > 5, "the batches must take longer than the grace period");
}

#[test]
fn schedule_whose_message_is_too_large_is_counted_and_holds_up_no_other() {
    let options = StreamOptions { max_bytes: 2000, ..StreamOptions::default() };
    let (mut cluster, node) = with_streams(options);
    let large = NewMessage { body: vec![0; 4000].into(), ..NewMessage::default() };
    for (number, message) in [(0, large), (1, NewMessage::default())] {
        cluster.ask(node, DATA, set("a", number, Schedule::every(SECOND, message))).unwrap();
    }
    cluster.run(5 * SECOND);
    let report = cluster.nodes[&node].lane.streams(cluster.wall()).remove(0);
    assert_eq!(report.blocked_schedules, 1);
    assert!(report.messages >= 4);
}
