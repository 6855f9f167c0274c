//! A shard recognizes a repeat for an hour. Then its leader removes the client's session.

use std::ops::Bound;

use atoll_api::increment::Increment;
use atoll_api::{Command, CommandId, Reply};
use atoll_base::{ClientId, NodeId, Sequence, Time};
use atoll_cluster::{RequestBody, ResponseBody};
use atoll_node::{Limits, Maintenance};
use atoll_state_machine::MachineLimits;
use atoll_storage::{Direction, Engine, Tree};

use crate::lanes::{Cluster, DATA, SECOND};

const NODE: NodeId = NodeId(1);
const ARCHIVE_TAG: u8 = 32;

/// Sends the only command of a client, and returns the number in its reply.
fn increment(cluster: &mut Cluster, client: u64) -> i64 {
    let id = CommandId {
        client: ClientId(client),
        sequence: Sequence(1),
        first_unacknowledged: Sequence(1),
        checksum: None,
    };
    let command = Command { id: Some(id), op: Increment::new("n", 1).into() };
    match cluster.ask_leader(DATA, &RequestBody::Command(command)) {
        Ok(ResponseBody::Command(Reply::Incremented { number, .. })) => number,
        other => panic!("{other:?}"),
    }
}

fn archived_buckets(cluster: &Cluster) -> usize {
    let shard = DATA.0.to_be_bytes();
    let [start, end] = [ARCHIVE_TAG, ARCHIVE_TAG + 1].map(|tag| [&shard[..], &[tag]].concat());
    let span = (Bound::Included(&start[..]), Bound::Excluded(&end[..]));
    let view = cluster.nodes[&NODE].engine.view();
    view.scan(Tree::Meta, span, Direction::Forward).count()
}

/// A lane sweeps only in its turns, so it gets a request now and then.
fn run_until_minute(cluster: &mut Cluster, minute: u64) {
    while cluster.now < Time::from_millis(minute * 60_000) {
        cluster.run(SECOND);
        cluster.status(NODE, DATA);
    }
}

#[test]
fn repeat_is_recognized_for_an_hour_and_then_its_record_goes() {
    let state_machine = MachineLimits { clients_max: 16, ..MachineLimits::default() };
    let limits = Limits { state_machine, ..Limits::default() };
    let mut cluster = Cluster::with_limits(1, Maintenance::default(), limits);
    for client in 1..=1000 {
        assert_eq!(increment(&mut cluster, client), client as i64);
    }
    let buckets = archived_buckets(&cluster);
    assert!(buckets > 512, "one sweep visits 256 buckets, and there are only {buckets}");

    run_until_minute(&mut cluster, 59);
    assert_eq!(archived_buckets(&cluster), buckets);
    assert_eq!(increment(&mut cluster, 1), 1);

    run_until_minute(&mut cluster, 70);
    assert_eq!(archived_buckets(&cluster), 0);
    let state_machine = cluster.nodes[&NODE].lane.state_machine(DATA).unwrap();
    assert_eq!(state_machine.session_count(), 1, "the repeat has begun another hour");
    assert_eq!(increment(&mut cluster, 1), 1);
    assert_eq!(increment(&mut cluster, 1001), 1001);
}
