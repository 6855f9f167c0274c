//! Under the rules of format 4 a stream knows every message id of its window (STREAM-1).
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::ops::Range;

use crate::support::Replica;
use atoll_api::{Command, NewMessage, Op, Reply, StreamOp, StreamOptions, StreamReply};
use atoll_base::{Code, Epoch, KeyspaceId};
use atoll_state_machine::MachineLimits;
use atoll_state_machine::stream::PUBLISH_BYTES_MAX;
use atoll_storage::Tree;
use bytes::Bytes;

const STREAM: Bytes = Bytes::from_static(b"s");
const MESSAGES: Tree = Tree::Messages(KeyspaceId::DEFAULT);
const WINDOW_MS: u64 = 120_000;

/// The stream keeps one message, so that all other records are of ids.
fn create(replica: &mut Replica) {
    let options = StreamOptions { max_messages: Some(1), ..StreamOptions::default() };
    replica.succeed(1, Op::Stream(StreamOp::Create { stream: STREAM, options }));
}

fn new() -> Replica {
    let mut replica = Replica::of_format_4(MachineLimits::default());
    create(&mut replica);
    replica
}

fn publish_op(ids: impl IntoIterator<Item = Bytes>) -> Op {
    let messages = ids.into_iter().map(|id| NewMessage { id: Some(id), ..NewMessage::default() });
    Op::Stream(StreamOp::Publish { stream: STREAM, messages: messages.collect() })
}

/// Returns, for each id, the earlier offset of which it is a duplicate.
fn publish(
    replica: &mut Replica,
    stamp: u64,
    ids: impl IntoIterator<Item = Bytes>,
) -> Vec<Option<u64>> {
    match replica.succeed(stamp, publish_op(ids)) {
        Reply::Stream(StreamReply::Published(all)) => {
            all.into_iter().map(|it| it.duplicate.then_some(it.offset)).collect()
        }
        other => panic!("{other:?}"),
    }
}

fn ids(numbers: Range<u64>) -> impl Iterator<Item = Bytes> {
    numbers.map(|number| number.to_string().into())
}

fn offsets(offsets: Range<u64>) -> Vec<Option<u64>> {
    offsets.map(Some).collect()
}

/// Applies the empty entries that a leader would propose at this time.
fn clean(replica: &mut Replica, now: u64) {
    while replica.state_machine.next_stream_cleaning().is_some_and(|at| at.0 <= now) {
        replica.apply(&[replica.entry(now, &[])]);
    }
    replica.check();
}

#[test]
fn more_ids_than_earlier_rules_keep_are_all_duplicates() {
    let mut replica = new();
    let pages = || (1..101_001).step_by(1000).map(|first| first..first + 1000);
    for page in pages() {
        assert_eq!(publish(&mut replica, 1, ids(page)), [None; 1000]);
    }
    clean(&mut replica, WINDOW_MS);
    for page in pages() {
        assert_eq!(publish(&mut replica, WINDOW_MS, ids(page.clone())), offsets(page));
    }
}

#[test]
fn ids_are_deleted_after_their_window() {
    let mut replica = new();
    publish(&mut replica, 1000, ids(1..301));
    publish(&mut replica, 2000, ids(301..401));
    clean(&mut replica, 999 + WINDOW_MS);
    assert_eq!(replica.records_in(MESSAGES), 1 + 2 * 400);
    // The expired record of this id is still there, and its deletion must spare the new one.
    assert_eq!(publish(&mut replica, 1000 + WINDOW_MS, ids(300..302)), [None, Some(301)]);
    replica = replica.reloaded();
    clean(&mut replica, 2000 + WINDOW_MS);
    assert_eq!(replica.records_in(MESSAGES), 1 + 2);
    assert_eq!(publish(&mut replica, 2000 + WINDOW_MS, ids(300..301)), [Some(401)]);
    clean(&mut replica, 1000 + 2 * WINDOW_MS);
    assert_eq!(replica.records_in(MESSAGES), 1);
}

#[test]
fn ids_are_deleted_with_their_stream() {
    let mut replica = new();
    publish(&mut replica, 1, ids(1..501));
    replica.succeed(1, Op::Stream(StreamOp::Delete { stream: STREAM }));
    replica.check();
    replica = replica.reloaded();
    clean(&mut replica, 1);
    assert_eq!(replica.records_in(MESSAGES), 0);
    create(&mut replica);
    assert_eq!(publish(&mut replica, 1, ids(1..501)), [None; 500]);
    replica.check();
}

#[test]
fn ids_survive_a_restart_a_snapshot_a_split_and_a_merge() {
    let mut left = new();
    publish(&mut left, 1, ids(1..201));
    let assert_known = |replica: &mut Replica| {
        assert_eq!(publish(replica, 2, ids(1..201)), offsets(1..201));
        replica.check();
    };
    left = left.reloaded();
    assert_known(&mut left);
    assert_eq!(left.installed().hash(), left.hash());
    let mut right = left.split(2, &"m".into(), Epoch(2));
    assert_known(&mut right.installed());
    assert_known(&mut right);
    left.merge(2, right, Epoch(3));
    assert_known(&mut left);
    clean(&mut left, 1 + WINDOW_MS);
    assert_eq!(left.records_in(MESSAGES), 1);
}

#[test]
fn ids_of_earlier_rules_stay_known_for_their_window() {
    let mut replica = Replica::new(MachineLimits::default()).upgraded_if_odd(1);
    create(&mut replica);
    publish(&mut replica, 1, ids(1..3));
    replica.succeed(2, Op::UseFormat4Rules);
    assert_eq!(publish(&mut replica, 2, ids(1..4)), [Some(1), Some(2), None]);
    replica = replica.installed();
    assert_eq!(publish(&mut replica, 1 + WINDOW_MS, ids(2..4)), [None, Some(3)]);
    clean(&mut replica, 1 + WINDOW_MS);
    assert_eq!(publish(&mut replica, 1 + WINDOW_MS, ids(1..3)), [None, Some(4)]);
    replica.check();
}

#[test]
fn long_ids_are_told_apart_up_to_the_size_of_a_publish() {
    let mut replica = new();
    let long = |bytes: usize, last: u8| Bytes::from([vec![7; bytes - 1], vec![last]].concat());
    let all = || [48, 49, 100_000].into_iter().flat_map(|bytes| [long(bytes, 7), long(bytes, 8)]);
    assert_eq!(publish(&mut replica, 1, all()), [None; 6]);
    assert_eq!(publish(&mut replica, 1, all()), offsets(1..7));
    let too_long = publish_op([long(PUBLISH_BYTES_MAX as usize + 1, 7)]);
    let reply = replica.run(1, Command::anonymous(too_long));
    assert!(matches!(reply, Reply::Failed(failure) if failure.code == Code::TooLarge));
    replica.check();
}
